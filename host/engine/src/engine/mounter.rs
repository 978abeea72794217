//! Mounts the file systems of containers.

use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use skep_model::with_causes;
use skep_process::helper::HelperProgram;

use super::container::Container;
use super::error::{EngineError, disk_error};
use super::images::Images;
use crate::container::config::MountSource;
use crate::container::mount_setup::create_working_dir;
use crate::container::state::ContainerState;

/// The mounts that both the start of a container and the access to its files need.
pub(super) struct RootfsMounter {
    /// Held while the mounts for a user namespace mapping are created.
    id_map_lock: Mutex<()>,
    helper: Arc<HelperProgram>,
    images: Arc<Images>,
}

impl RootfsMounter {
    pub(super) fn new(helper: Arc<HelperProgram>, images: Arc<Images>) -> Self {
        Self { id_map_lock: Mutex::default(), helper, images }
    }

    /// Mounts a container's file system unless the container is running. The caller must hold the
    /// container's `operation` lock.
    pub(super) fn mount_rootfs(&self, container: &Arc<Container>) -> Result<RootfsGuard, EngineError> {
        let unmounts_on_drop = container.require_running().is_err();
        if unmounts_on_drop {
            self.ensure_id_map_mounts(container).map_err(disk_error("creating id-mapped mounts"))?;
            let operation = format!("mounting the files of container {}", container.id);
            let mounted =
                self.images.layer_dirs(&container.layers).and_then(|layers| container.dirs.mount_root(&layers));
            let mounted = mounted.and_then(|()| self.mount_images(container));
            let config = container.config();
            let result = mounted.and_then(|()| match container.state() {
                // The container has never started, so its working directory may still have to be
                // created.
                ContainerState::Created => {
                    let root = container.dirs.rootfs();
                    container.dirs.as_root(|| create_working_dir(&config, &root))
                }
                _ => Ok(()),
            });
            result.map_err(disk_error(operation))?;
        }
        Ok(RootfsGuard { container: container.clone(), unmounts_on_drop })
    }

    /// Sets up the mounts for a container's user namespace mapping, if it has one.
    pub(super) fn ensure_id_map_mounts(&self, container: &Container) -> io::Result<()> {
        let Some(remap) = &container.dirs.remap else { return Ok(()) };
        let _guard = self.id_map_lock.lock();
        tokio::task::block_in_place(|| remap.ensure(&self.helper))
    }

    /// Mounts the images of `--mount type=image`, each with a writable layer of this container on
    /// top.
    pub(super) fn mount_images(&self, container: &Container) -> io::Result<()> {
        for (number, mount) in container.config().mounts.iter().enumerate() {
            if let MountSource::Image { layers, .. } = &mount.source {
                let dirs = container.dirs.for_image_mount(number);
                fs::create_dir_all(&dirs.data)?;
                dirs.mount_root(&self.images.layer_dirs(layers)?)?;
            }
        }
        Ok(())
    }
}

/// A guard that keeps a container's file system mounted until the guard is dropped.
pub(super) struct RootfsGuard {
    container: Arc<Container>,
    /// Whether to unmount the file system on drop. False for a running container, which still needs
    /// its file system.
    unmounts_on_drop: bool,
}

impl Drop for RootfsGuard {
    fn drop(&mut self) {
        if self.unmounts_on_drop
            && let Err(error) = self.container.dirs.unmount()
        {
            tracing::warn!(container = %self.container.id, error = with_causes(&error), "cannot unmount the file system of a container");
        }
    }
}
