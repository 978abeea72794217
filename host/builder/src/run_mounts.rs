//! Implements `RUN --mount`. Mounted files never become part of the layer.
//!
//! Bind mounts contain copies of files from the context, a stage or an image. Cache mounts persist
//! between builds. Secret files are only kept in memory. A secret in an environment variable is
//! part of the container's configuration, which is on disk while the step runs.
//!
//! Bind mounts are copied each time that the step runs. Mounted layers would need code for each storage driver, and
//! id-mapped mounts would not show them. The context itself has the files that `.dockerignore` excludes, and a step
//! could change it.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use sha2::{Digest as _, Sha256};
use skep_dockerfile::parse::Instruction;
use skep_dockerfile::words;
use skep_engine::{BuildCache, ContainerConfig, ContainerMount, InMemoryFile, MountSource};
use skep_host_files::root::{self, clean};
use skep_images::keyed_mutex::KeyGuard;
use skep_model::with_causes;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use crate::builder::StageBuilder;
use crate::cache::cache_key;
use crate::copy_step::CopyFromLocation;
use crate::error::BuildError;
use crate::file_copy::{self, CopyOptions};
use crate::run_flags::{self, CACHE_MODE, CacheSharing, RunMount, RunMountKind};
use crate::stage_state::StageState;

/// Temporary files, locks and agent connections for the mounts of a running command. Released on
/// drop.
#[derive(Default)]
pub(super) struct MountResources {
    copies: Vec<PathBuf>,
    cache_guards: Vec<KeyGuard>,
    agents: Vec<AbortOnDropHandle<()>>,
}

impl Drop for MountResources {
    fn drop(&mut self) {
        for copy in &self.copies {
            if let Err(error) = skep_host_files::removal::remove_tree(copy) {
                tracing::warn!(error = with_causes(&error), "cannot delete the temporary files of a build");
            }
        }
    }
}

/// The file name of an SSH agent's socket in its temporary directory.
const SOCKET: &str = "agent";
/// The maximum number of concurrent connections to an SSH agent. Further connections wait.
const CONNECTIONS_MAX: usize = 64;

/// The file name of the copied source of a bind mount, in its temporary directory.
const COPY_NAME: &str = "it";

impl StageBuilder {
    /// Parses the mounts of an instruction.
    pub(super) fn mounts(&self, stage: &StageState, instruction: &Instruction) -> Result<Vec<RunMount>, BuildError> {
        let working_dir = if stage.config_builder.config.working_dir.is_empty() {
            "/"
        } else {
            &stage.config_builder.config.working_dir
        };
        let read = |(_, text): &(String, String)| {
            let text = words::expand(text, self.plan.escape, &|name| Self::lookup(stage, name))?;
            run_flags::parse_mount(&text, working_dir)
                .map_err(|reason| format!("line {}: --mount={text}: {reason}", instruction.line))
        };
        let mounts = instruction.flags.iter().filter(|(flag, _)| flag == "mount").map(read);
        mounts.collect::<Result<_, _>>().map_err(BuildError::Dockerfile)
    }

    /// Returns a cache key for everything in the mounts that can affect the step's layer.
    pub(super) async fn mounts_key(&self, mounts: &[RunMount]) -> Result<String, BuildError> {
        for mount in mounts {
            match &mount.kind {
                RunMountKind::Bind { from, source, .. } => self.plan.require_source(from, source)?,
                RunMountKind::Cache { from, source, .. } if !from.is_empty() => {
                    self.plan.require_source(from, source)?
                }
                _ => {}
            }
        }

        let mut parts = Vec::new();
        for mount in &self.with_content_ids(mounts).await? {
            parts.push(format!("{mount:?}"));
            let RunMountKind::Bind { from, source, .. } = &mount.kind else { continue };
            // Only the mounted files count. For a whole stage or image, the digests of its layers say the same, and are faster.
            let layers = match from.as_str() {
                "" => None,
                _ if !clean(source).is_empty() => None,
                from => match self.origin(from).await? {
                    CopyFromLocation::Layers(layers) => Some(layers),
                    CopyFromLocation::Files(_) => None,
                },
            };
            parts.push(if let Some(layers) = layers {
                layers.join(" ")
            } else {
                let opened = self.open(from).await?;
                let mut hash = Sha256::new();
                let hashed = opened.sources(&self.plan.context).hash(&clean(source), &mut hash);
                hashed.map_err(|error| failed(mount, &error))?;
                hex::encode(hash.finalize())
            });
        }
        Ok(cache_key(&parts.iter().map(String::as_str).collect::<Vec<_>>()))
    }

    /// Prepares the mounts and adds them to the configuration of the command's container.
    pub(super) async fn mount(
        &self,
        mounts: &[RunMount],
        config: &mut ContainerConfig,
    ) -> Result<MountResources, BuildError> {
        let mut resources = MountResources::default();
        let mounts = self.with_content_ids(mounts).await?;
        self.lock_caches(&mounts, &mut resources).await;
        for mount in &mounts {
            let target = mount.target.clone();
            let (source, read_only) = match &mount.kind {
                RunMountKind::Bind { from, source, writable } => {
                    let copied = self.copy_mount_source(from, source, &mut resources).await;
                    (copied.map_err(|error| failed(mount, &error))?, !writable)
                }
                RunMountKind::Cache { id, sharing, owner, mode, read_only, from, source } => {
                    let dir = self.cache(id, *sharing, &mut resources);
                    let prepare = || if self.ignores_cache() && dir.exists() { retire_cache(&dir) } else { Ok(()) };
                    self.plan.cache_mounts.add(&dir, prepare).map_err(|error| failed(mount, &error))?;
                    let result = if from.is_empty() || dir.exists() {
                        create_cache(&dir, *owner, *mode)
                    } else {
                        self.create_cache_from(&dir, from, source, &mut resources).await
                    };
                    result.and_then(|()| BuildCache::touch(&dir)).map_err(|error| failed(mount, &error))?;
                    (dir, *read_only)
                }
                RunMountKind::Tmpfs { size_bytes } => {
                    let source = MountSource::Tmpfs { size_bytes: *size_bytes, mode: None, options: Vec::new() };
                    config.mounts.push(ContainerMount { source, target, read_only: false });
                    continue;
                }
                RunMountKind::Secret { .. } => {
                    self.mount_secret(mount, config).await?;
                    continue;
                }
                RunMountKind::Ssh { .. } => match self.mount_agent(mount, config, &mut resources).await? {
                    Some(socket) => (socket, false),
                    None => continue,
                },
            };
            let path = self.plan.engine.containers().id_mapped_path(config, &source)?.display().to_string();
            let source =
                MountSource::Bind { path, propagation: String::new(), non_recursive: true, writable_submounts: false };
            config.mounts.push(ContainerMount { source, target, read_only });
        }
        Ok(resources)
    }

    /// Copies the source of a bind mount, because the command must not change the original files.
    async fn copy_mount_source(&self, from: &str, source: &str, resources: &mut MountResources) -> io::Result<PathBuf> {
        let engine = &self.plan.engine;
        let dir = engine.images().store().create_staging_dir()?;
        resources.copies.push(dir.clone());
        let opened = self.open(from).await.map_err(io::Error::other)?;
        let sources = opened.sources(&self.plan.context);
        let options = CopyOptions {
            keeps_owners: sources.has_owners(),
            spares_reserve: self.plan.rights.budget().is_some(),
            ..CopyOptions::default()
        };
        tokio::task::block_in_place(|| {
            let paths = sources.find(source)?;
            file_copy::copy(sources, &paths, &dir, COPY_NAME, &options)
        })?;
        let copied = dir.join(COPY_NAME);
        // The runtime would resolve a symlink on the host.
        if copied.is_symlink() {
            return Err(io::Error::other(format!("{source} is a symlink")));
        }
        Ok(copied)
    }

    /// Returns a copy of `mounts` in which each cache ID is combined with the cache's owner, mode
    /// and initial content. Mounts that differ in any of these do not share a cache.
    async fn with_content_ids(&self, mounts: &[RunMount]) -> Result<Vec<RunMount>, BuildError> {
        let mut mounts = mounts.to_vec();
        let namespace = self.plan.options.build_args.get("BUILDKIT_CACHE_MOUNT_NS").cloned().flatten();
        for mount in &mut mounts {
            let RunMountKind::Cache { id, from, source, owner, mode, .. } = &mut mount.kind else { continue };
            *id = self.plan.rights.own_key(id);
            if let Some(namespace) = &namespace {
                *id = cache_key(&[id, namespace]);
            }
            if (*owner, *mode) != ((0, 0), CACHE_MODE) {
                *id = cache_key(&[id, &format!("{owner:?} {mode:o}")]);
            }
            if from.is_empty() {
                continue;
            }
            let base = match self.origin(from).await? {
                CopyFromLocation::Layers(layers) => layers.join(" "),
                CopyFromLocation::Files(_) => from.clone(),
            };
            *id = cache_key(&[id, &base, source]);
        }
        Ok(mounts)
    }

    /// Creates the directory of a cache mount, with the initial content given by its `from` option.
    async fn create_cache_from(
        &self,
        dir: &Path,
        from: &str,
        source: &str,
        resources: &mut MountResources,
    ) -> io::Result<()> {
        let copied = self.copy_mount_source(from, source, resources).await?;
        if !copied.is_dir() {
            return Err(io::Error::other(format!("{source} is not a directory")));
        }
        fs::create_dir_all(dir.parent().unwrap_or_else(|| Path::new("/")))?;
        match fs::rename(copied, dir) {
            // Another build has created the cache in the meantime.
            Err(_) if dir.exists() => Ok(()),
            renamed => renamed,
        }
    }

    /// Locks the caches with `sharing=locked`. Each is locked once and in alphabetical order, to
    /// prevent deadlocks between builds.
    async fn lock_caches(&self, mounts: &[RunMount], resources: &mut MountResources) {
        let locked = mounts.iter().filter_map(|mount| match &mount.kind {
            RunMountKind::Cache { id, sharing: CacheSharing::Locked, .. } => Some(cache_name(id, 0)),
            _ => None,
        });
        for name in locked.collect::<BTreeSet<_>>() {
            // Wait until the client receives this stage's output. Otherwise, the stage could block on
            // its full output queue while holding a cache that an earlier stage needs. The wait
            // only fails if the client has disconnected.
            drop(self.shown_stage.clone().wait_for(|&shown| shown >= self.number).await);
            resources.cache_guards.push(self.plan.engine.images().caches().lock(&name).await);
        }
    }

    /// Returns the directory of a cache. For `sharing=private`, reserves a directory that no other
    /// build is using.
    fn cache(&self, id: &str, sharing: CacheSharing, resources: &mut MountResources) -> PathBuf {
        let engine = &self.plan.engine;
        let name = match sharing {
            CacheSharing::Shared | CacheSharing::Locked => cache_name(id, 0),
            CacheSharing::Private => {
                let free = |name: String| engine.images().caches().try_lock(&name).map(|guard| (name, guard));
                let found = (0..).find_map(|number| free(cache_name(id, number)));
                let (name, guard) = found.expect("the numbers do not run out");
                resources.cache_guards.push(guard);
                name
            }
        };
        engine.images().store().cache_mounts().join(name)
    }

    /// Creates a socket that forwards connections to the client's SSH agent. Returns `None` if the
    /// client provides no agent and the mount is optional.
    async fn mount_agent(
        &self,
        mount: &RunMount,
        config: &mut ContainerConfig,
        resources: &mut MountResources,
    ) -> Result<Option<PathBuf>, BuildError> {
        let RunMountKind::Ssh { id, required, owner: (uid, gid), mode } = &mount.kind else { return Ok(None) };
        let client = &self.plan.options.client;
        if !client.has_agent(id).await {
            return match required {
                false => Ok(None),
                true => Err(BuildError::Dockerfile(format!("SSH agent {id}: not found: add --ssh {id}"))),
            };
        }
        let mut opened = || {
            let dir = self.plan.engine.images().store().create_staging_dir()?;
            resources.copies.push(dir.clone());
            // Use a short path to the directory, because socket paths are limited to 107 bytes.
            let short = fs::File::open(&dir)?;
            let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET}", short.as_raw_fd()))?;
            let socket = dir.join(SOCKET);
            chown(&socket, Some(*uid), Some(*gid))?;
            fs::set_permissions(&socket, fs::Permissions::from_mode(*mode))?;
            Ok((listener, socket))
        };
        let (listener, socket) = opened().map_err(|error: io::Error| failed(mount, &error))?;
        let client = client.clone();
        let id = id.clone();
        resources.agents.push(AbortOnDropHandle::new(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((connection, _)) = listener.accept().await {
                if connections.len() >= CONNECTIONS_MAX {
                    connections.join_next().await;
                }
                let client = client.clone();
                let id = id.clone();
                connections.spawn(async move { client.connect_agent(&id, connection).await });
            }
        })));
        if !config.env.iter().any(|var| var.starts_with("SSH_AUTH_SOCK=")) {
            config.env.push(format!("SSH_AUTH_SOCK={}", mount.target));
        }
        Ok(Some(socket))
    }

    async fn mount_secret(&self, mount: &RunMount, config: &mut ContainerConfig) -> Result<(), BuildError> {
        let RunMountKind::Secret { id, variable, required, owner: (uid, gid), mode } = &mount.kind else {
            return Ok(());
        };
        let received = self.plan.options.client.secret(id).await;
        let Some(secret) = received.map_err(|reason| BuildError::Dockerfile(format!("secret {id}: {reason}")))? else {
            return match required {
                false => Ok(()),
                true => Err(BuildError::Dockerfile(format!("secret {id}: not found: add --secret id={id},src=FILE"))),
            };
        };
        if !variable.is_empty() {
            config.env.push(format!("{variable}={}", String::from_utf8_lossy(secret.expose())));
        }
        if !mount.target.is_empty() {
            let target = mount.target.clone();
            let bytes = secret.clone();
            config.payloads.push(InMemoryFile { target, bytes, uid: *uid, gid: *gid, mode: *mode });
        }
        Ok(())
    }
}

/// Returns the directory name of a cache mount. `number` is 0, except for the additional
/// directories that concurrent builds get with `sharing=private`.
fn cache_name(id: &str, number: u32) -> String {
    cache_key(&[id, &number.to_string()])
}

fn failed(mount: &RunMount, error: &io::Error) -> BuildError {
    let source = match &mount.kind {
        RunMountKind::Bind { from, source, .. } if !from.is_empty() => format!("{source} of {from} on "),
        RunMountKind::Bind { source, .. } => format!("{source} of the context on "),
        _ => String::new(),
    };
    BuildError::Step { step: format!("mounting {source}{}", mount.target), reason: error.to_string() }
}

/// Gives a cache a name that no build asks for. The next cleanup deletes it.
fn retire_cache(dir: &Path) -> io::Result<()> {
    let retired = dir.with_file_name(cache_name(&format!("{dir:?} {:?}", SystemTime::now()), 0));
    fs::rename(dir, &retired)?;
    fs::File::open(retired)?.set_modified(SystemTime::UNIX_EPOCH)
}

fn create_cache(dir: &Path, (uid, gid): (u32, u32), mode: u32) -> io::Result<()> {
    fs::create_dir_all(dir.parent().unwrap_or_else(|| Path::new("/")))?;
    match fs::DirBuilder::new().mode(mode).create(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result.and_then(|()| chown(dir, Some(uid), Some(gid))),
    }
}

/// Removes empty files and directories from a new layer if they were only created as mount points.
/// Keeps them if they also exist in a lower layer.
pub(super) fn remove_mount_points(changed: &Path, layers: &[PathBuf], mounts: &[RunMount]) {
    for mount in mounts {
        let mut inside = clean(&mount.target);
        while !inside.is_empty() {
            let below = layers.iter().any(|layer| root::open_in_root(layer, &inside).is_ok());
            // Stop removing parent directories at the first path that exists in a lower layer
            // (`below`), is missing, or is not empty.
            if below || remove_empty(changed, &inside).is_err() {
                break;
            }
            inside.pop();
        }
    }
}

/// Removes an empty file or directory. Opens its parent directory first, because a symbolic link in
/// the path could otherwise lead to a file outside of the root.
fn remove_empty(root: &Path, inside: &Path) -> io::Result<()> {
    let (Some(dir), Some(name)) = (inside.parent(), inside.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let dir = root::open_in_root(root, dir)?;
    let at = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
    let meta = fs::symlink_metadata(&at)?;
    match (meta.is_dir(), meta.is_file() && meta.len() == 0) {
        (true, _) => fs::remove_dir(&at),
        (_, true) => fs::remove_file(&at),
        _ => Err(io::ErrorKind::DirectoryNotEmpty.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mount_points_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (changed, layer, outside) = (dir.path().join("changed"), dir.path().join("layer"), dir.path().join("host"));
        for path in ["changed/made/deep", "changed/kept", "changed/full/deep", "layer/kept", "host/empty"] {
            fs::create_dir_all(dir.path().join(path)).unwrap();
        }
        fs::write(changed.join("full/file"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, changed.join("link")).unwrap();
        let mount = |target: &str| RunMount { target: target.into(), kind: RunMountKind::Tmpfs { size_bytes: None } };
        let mounts = ["/made/deep", "/kept", "/full/deep", "/link/empty"].map(mount);
        remove_mount_points(&changed, &[layer], &mounts);
        assert!(!changed.join("made").exists() && !changed.join("full/deep").exists());
        assert!(changed.join("kept").exists() && changed.join("full/file").exists());
        assert!(outside.join("empty").exists(), "the removal followed a link out of the root");
    }
}
