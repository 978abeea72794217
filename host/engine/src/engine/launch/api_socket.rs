//! Bind mounts of the daemon's API socket and of its logs, which tools such as Traefik and Promtail need.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use skep_host_files::bind::{self, Bind, MountRecursion};
use skep_host_files::root;
use skep_model::with_causes;

use super::Launcher;
use crate::container::config::{ContainerConfig, ContainerMount, MountSource};
use crate::engine::config::EngineConfig;
use crate::engine::container::Container;

/// The paths at which Docker's clients expect the daemon's socket.
const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// The directory in which log collectors expect the logs of containers.
const DOCKER_CONTAINERS: &str = "/var/lib/docker/containers";

fn is_docker_socket(path: &str) -> bool {
    DOCKER_SOCKETS.iter().any(|socket| Path::new(socket) == Path::new(path))
}

/// Returns whether `path` is Docker's socket, or in the directory of its containers. On a host without Docker, containers
/// that mount it get this daemon's.
#[must_use]
pub fn is_path_of_docker(path: &str) -> bool {
    is_docker_socket(path) || Path::new(path).starts_with(DOCKER_CONTAINERS)
}

/// Redirects the bind mounts of Docker's socket and of its containers' directory to those of this daemon.
pub(in crate::engine) fn replace_paths_of_docker(engine: &EngineConfig, config: &mut ContainerConfig) {
    for mount in &mut config.mounts {
        let MountSource::Bind { path, non_recursive, .. } = &mut mount.source else { continue };
        let own = match Path::new(path).strip_prefix(DOCKER_CONTAINERS) {
            Ok(rest) => {
                // Copies of the containers' root mounts would keep these in use after a stop.
                *non_recursive = true;
                Some(engine.data_dir.join("containers").join(rest))
            }
            Err(_) => engine.api_sockets.first().filter(|_| is_docker_socket(path)).cloned(),
        };
        if let Some(own) = own {
            *path = own.display().to_string();
        }
    }
}

impl Launcher {
    /// Calls [`replace_paths_of_docker`], unless the host has a Docker.
    pub(super) fn stand_in_for_docker(&self, config: &mut ContainerConfig) {
        let uses_docker =
            |mount: &ContainerMount| matches!(&mount.source, MountSource::Bind { path, .. } if is_path_of_docker(path));
        let is_of_docker =
            |path: &Path| is_socket(path) && !self.config.api_sockets.iter().any(|own| is_same_file(own, path));
        if !config.mounts.iter().any(uses_docker) || DOCKER_SOCKETS.map(Path::new).into_iter().any(is_of_docker) {
            return;
        }
        // An earlier bind mount may have created an empty directory in place of the missing socket.
        DOCKER_SOCKETS.iter().for_each(|path| drop(fs::remove_dir(path)));
        replace_paths_of_docker(&self.config, config);
    }

    /// Mounts this daemon's API sockets in a container that kept running during a restart of the
    /// daemon. The sockets that the container got from the previous daemon no longer accept
    /// connections.
    pub(in crate::engine) fn renew_api_sockets(&self, container: &Container, pid: i32) {
        let mut config = ContainerConfig::clone(&container.config());
        self.stand_in_for_docker(&mut config);
        let id = container.id.clone();
        for mount in config.mounts {
            let MountSource::Bind { path, .. } = &mount.source else { continue };
            if !self.config.api_sockets.iter().any(|own| is_same_file(own, Path::new(path))) {
                continue;
            }
            let id = id.clone();
            let path = path.clone();
            self.tasks.spawn_blocking(move || {
                if let Err(error) = replace_socket(pid, &mount, Path::new(&path)) {
                    let target = mount.target;
                    tracing::warn!(container = %id, %target, error = with_causes(&error), "cannot mount the new API socket in a running container: restart the container");
                }
            });
        }
    }
}

fn is_socket(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|meta| meta.file_type().is_socket())
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let id = |path| fs::metadata(path).map(|meta| (meta.dev(), meta.ino()));
    matches!((id(one), id(other)), (Ok(one), Ok(other)) if one == other)
}

/// Mounts `socket` at the mount's target in the container of process `pid`. Does nothing unless the
/// file mounted there is a socket that has been deleted on the host.
fn replace_socket(pid: i32, mount: &ContainerMount, socket: &Path) -> io::Result<()> {
    let private = (libc::MS_PRIVATE, MountRecursion::NonRecursive);
    let options = Bind {
        depth: MountRecursion::NonRecursive,
        read_only: mount.read_only.then_some(MountRecursion::NonRecursive),
        propagation: private,
    };
    let view = bind::detached_bind(socket, options)?;
    let root = File::open(format!("/proc/{pid}/root"))?;
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    let descriptors = File::open("/proc/self/fd")?;
    let replace = || {
        // Give this thread its own root and working directory. `setns` refuses to enter a mount
        // namespace while they are shared with other threads.
        unshare(CloneFlags::CLONE_FS)?;
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        nix::unistd::fchdir(&root)?;
        nix::unistd::chroot(".")?;
        let mount_point = || root::open_path_in_root(Path::new("/"), Path::new(mount.target.trim_start_matches('/')));
        let old = mount_point()?;
        let meta = old.metadata()?;
        if !meta.file_type().is_socket() || meta.nlink() > 0 {
            return Ok(());
        }
        // Unmount the old API socket through its file descriptor, because its path may now refer to
        // another file. If unmounting fails, the new socket is mounted on top of the old one.
        nix::unistd::fchdir(&descriptors)?;
        let _ = umount2(old.as_raw_fd().to_string().as_str(), MntFlags::MNT_DETACH);
        bind::attach_mount(&view, &mount_point()?)
    };
    std::thread::scope(|scope| scope.spawn(replace).join().expect("mounting does not panic"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_paths_of_docker_s_socket_are_known() {
        for (path, want) in [
            ("/var/run/docker.sock", true),
            ("/run//docker.sock/", true),
            ("/run/docker", false),
            ("/srv/run/docker.sock", false),
        ] {
            assert_eq!(is_docker_socket(path), want, "{path}");
        }
    }
}
