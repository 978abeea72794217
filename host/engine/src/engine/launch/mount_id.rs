//! Tells cAdvisor where the writable layer of a container is. It ignores a container for which it cannot find that out.
//!
//! cAdvisor reads `image/DRIVER/layerdb/mounts/CONTAINER/mount-id` in the data directory, and then measures
//! `DRIVER/MOUNT_ID/diff`. Here, `mounts` is a link to the directory of the containers, so the file is deleted with its container.

use std::os::unix::fs::symlink;
use std::{fs, io};

use skep_model::with_causes;

use super::Launcher;
use crate::engine::container::Container;

impl Launcher {
    /// Only logs an error, because the container does not need the file.
    pub(in crate::engine) fn write_mount_id(&self, container: &Container) {
        let write = || -> io::Result<()> {
            let database =
                self.config.data_dir.join("image").join(self.images.storage_driver().as_str()).join("layerdb");
            if !database.join("mounts").is_symlink() {
                fs::create_dir_all(&database)?;
                // A relative link also works below cAdvisor's `/rootfs`. Another start may have created it meanwhile.
                drop(symlink("../../../containers", database.join("mounts")));
            }
            let file = container.dirs.data.join("mount-id");
            let text = format!("../containers/{}", container.id);
            if fs::read(&file).is_ok_and(|old| old == text.as_bytes()) { Ok(()) } else { fs::write(file, text) }
        };
        if let Err(error) = write() {
            tracing::debug!(container = %container.id, error = with_causes(&error), "cannot write the file for cAdvisor");
        }
    }
}
