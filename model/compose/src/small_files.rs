//! Distributes the bind-mounted files of a Compose project to other nodes.
//!
//! A bind mount such as `./nginx.conf:/etc/nginx/nginx.conf` refers to a file of this host. If the
//! cluster has other nodes, small files become configs, which the managers send to every node that
//! needs them. The client uploads read-only directories and large files as images, and writable
//! directories [are volumes](crate::project::directories). Services that need other files run on this host.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use sha2::{Digest as _, Sha256};
use skep_api_types::payload::PayloadSpec;
use skep_model::SecretBytes;
use skep_model::config::CONFIG_LEN_MAX;
use skep_model::container::{FileTarget, ImageOptions, Mount, MountKind};
use skep_model::name::fit_object_name;

use crate::host::{FileKind, FileReader};
use crate::mounts::LocalBindMount;
use crate::project::{ComposeProject, StackObject};
use crate::references::SecretOrConfigMount;
use crate::scope::NAMESPACE_LABEL;
use crate::service::ComposeService;

/// Read-only files with more bytes than this are uploaded as images, to keep the cluster's store
/// small.
const READ_ONLY_CONFIG_LEN_MAX: u64 = 100 << 10;
/// The label that marks a config created from a bind-mounted file. Its value is the file's path.
pub const FILE_LABEL: &str = "skep.file";
/// The number of characters of the content's hash in the name of a config.
const HASH_LEN: usize = 16;

/// The inputs for deciding whether a bind mount is kept, or its files are sent to other nodes as
/// swarm configs.
#[derive(Clone, Debug, Default)]
pub struct BindMountContext {
    /// Whether this host is the only node.
    pub is_only_node: bool,
    /// Whether this host is a node on which services stay if they need its files.
    pub is_on_node: bool,
    /// The writable bind mounts of the previous deployment, as service name and target path. Their
    /// files stay on this host, because they may contain data.
    pub previous_writable_binds: BTreeSet<(String, String)>,
}

/// The result of [`ComposeProject::distribute_files`].
#[derive(Debug, Default)]
pub struct Distribution {
    /// The missing sources of bind mounts, which the caller must create as directories. Each has the name of its
    /// service.
    pub missing: Vec<(String, PathBuf)>,
    /// The names of the services that need files of a host, each with a warning about that.
    pub warnings: Vec<(String, String)>,
}

/// A bind-mounted file that is small enough to be distributed as a swarm config.
struct BindMountedFile {
    content: Vec<u8>,
    target: FileTarget,
}

impl ComposeProject {
    /// Prepares the mounts for a client that cannot use the files of a node. Those that a service only reads count as part
    /// of the project if they are in its `repository`, such as `../conf:ro`. The sources in `bound` stay bind mounts.
    pub fn send_files_of(&mut self, reader: &dyn FileReader, repository: &Path, bound: &BTreeSet<PathBuf>) {
        for service in &mut self.services {
            let mut binds = std::mem::take(&mut service.local_binds);
            for bind in
                binds.iter_mut().filter(|bind| bind.source.starts_with(repository) && !bound.contains(&bind.source))
            {
                bind.is_in_project |=
                    reader.is_file(&bind.source) || reader.is_dir(&bind.source) && is_read_only(service, bind);
            }
            service.local_binds = binds;
        }
    }

    /// Returns the directories and large files of the project that services only read. The caller
    /// may replace them with [`Self::mount_image`] before it calls [`Self::distribute_files`].
    pub fn read_only_sources(&self, reader: &dyn FileReader) -> BTreeSet<PathBuf> {
        let binds =
            self.services.iter().flat_map(|service| service.local_binds.iter().map(move |bind| (service, bind)));
        let (read_only, writable): (Vec<_>, Vec<_>) = binds.partition(|(service, bind)| is_read_only(service, bind));
        // A copy would miss what another service writes.
        let is_written = |source: &Path| {
            let dirs = writable.iter().map(|(_, bind)| &bind.source).filter(|dir| !reader.is_file(dir));
            dirs.chain(&self.directories).any(|dir| dir.starts_with(source) || source.starts_with(dir))
        };
        let needs_image = |source: &Path| {
            reader.metadata(source).is_ok_and(|file| match (file.kind, file.len_bytes) {
                (FileKind::Directory, _) => true,
                // A config cannot be empty.
                (FileKind::File, 0) => writable.iter().all(|(_, bind)| bind.source != source),
                (FileKind::File | FileKind::Special, len) => len > READ_ONLY_CONFIG_LEN_MAX,
            })
        };
        let sources = read_only.iter().filter(|(_, bind)| bind.is_in_project).map(|(_, bind)| &bind.source);
        sources.filter(|source| needs_image(source) && !is_written(source)).cloned().collect()
    }

    /// Replaces the read-only bind mounts of `source` with mounts of the path `subpath` in an image.
    pub fn mount_image(&mut self, source: &Path, image: &str, subpath: &str) {
        for service in &mut self.services {
            let binds = std::mem::take(&mut service.local_binds).into_iter();
            let replaced: Vec<_>;
            (replaced, service.local_binds) =
                binds.partition(|bind| bind.source == source && is_read_only(service, bind));
            for LocalBindMount { location, target, .. } in &replaced {
                service
                    .remarks
                    .push(format!("{location}: {target} is a copy, whose world-readable files belong to root"));
            }
            let mounts = service.task_mut().container.mounts.iter_mut();
            for mount in mounts.filter(|mount| replaced.iter().any(|bind| bind.target == mount.target)) {
                *mount = Mount {
                    kind: MountKind::Image,
                    source: image.to_owned(),
                    target: mount.target.clone(),
                    read_only: true,
                    image_options: Some(ImageOptions { subpath: subpath.to_owned() }),
                    ..Mount::default()
                };
            }
        }
    }

    /// Replaces bind mounts of small files with swarm configs, unless this host is the only node.
    pub fn distribute_files(&mut self, reader: &dyn FileReader, to: &BindMountContext) -> anyhow::Result<Distribution> {
        let mut result = Distribution::default();
        let mut services = std::mem::take(&mut self.services);
        for service in &mut services {
            let has_placement = service.has_placement();
            let mut remaining_bytes = CONFIG_LEN_MAX;
            for file in std::mem::take(&mut service.local_binds) {
                let is_pinned = to.is_on_node && (to.is_only_node || file.is_in_project || !has_placement);
                file.check_source(reader, is_pinned)?;
                self.value_files.record_bind_mount(reader, &file.source);
                if is_pinned && !reader.exists(&file.source) {
                    result.missing.push((service.name().to_owned(), file.source.clone()));
                }
                match read(reader, service, &file, &mut remaining_bytes, to) {
                    Ok(small) if !to.is_only_node => {
                        if !is_read_only(service, &file) {
                            self.warnings.push(format!(
                                "{}: service {} gets a read-only copy of {}: add :ro, or mount its directory if the \
                                 service writes to it",
                                file.location,
                                service.key,
                                file.source.display()
                            ));
                        }
                        self.replace_mount(service, &file, small);
                    }
                    Err(reason) if !to.is_only_node => {
                        let warning = Self::keep_mount(service, &file, &reason, has_placement, to);
                        result.warnings.push((service.name().to_owned(), warning));
                    }
                    small => {
                        pin_to_local_node(service, &file, has_placement, to);
                        small.into_iter().for_each(|small| add_hash_label(service, &file, &small));
                    }
                }
            }
        }
        self.services = services;
        self.share_constraints();
        Ok(result)
    }

    /// Replaces a bind mount with a swarm config that contains the mounted file.
    fn replace_mount(&mut self, service: &mut ComposeService, file: &LocalBindMount, small: BindMountedFile) {
        service.task_mut().container.mounts.retain(|mount| mount.target != file.target);
        let name = fit_object_name(format!("{}_{}", self.name, small.hash()));
        if !self.configs.iter().any(|config| config.name == name) {
            let labels = [(NAMESPACE_LABEL, self.name.clone()), (FILE_LABEL, file.source.display().to_string())];
            let labels = labels.map(|(key, value)| (key.to_owned(), value)).into();
            let data = SecretBytes::new(small.content);
            let spec = PayloadSpec { name: name.clone(), labels, data, templating: None };
            self.configs.push(StackObject { name: name.clone(), request: Some(spec) });
        }
        service.configs.push(SecretOrConfigMount { name, target: small.target });
    }

    /// Handles a bind mount that cannot be replaced with swarm configs. Returns a warning that the service
    /// depends on local files.
    fn keep_mount(
        service: &mut ComposeService,
        file: &LocalBindMount,
        reason: &anyhow::Error,
        has_placement: bool,
        to: &BindMountContext,
    ) -> String {
        let location = &file.location;
        let source = file.source.display();
        let key = &service.key;
        let warning = match (to.is_on_node, file.is_in_project) {
            (true, true) => format!("{location}: service {key} can only run on this node, as {source} {reason:#}"),
            (true, false) if !has_placement => format!(
                "{location}: service {key} can only run on this node, as other nodes may not have {source}: if they \
                 have it, choose nodes with deploy.placement"
            ),
            (false, true) => {
                format!("{location}: every node that runs service {key} must have {source}, as it {reason:#}")
            }
            _ => format!("{location}: every node that runs service {key} must have {source}"),
        };
        if file.is_in_project || !has_placement {
            pin_to_local_node(service, file, has_placement, to);
        }
        warning
    }
}

impl BindMountedFile {
    /// Returns the first [`HASH_LEN`] characters of the hash of the file's content.
    fn hash(&self) -> String {
        let hash: String = Sha256::digest(&self.content).iter().map(|byte| format!("{byte:02x}")).collect();
        hash[..HASH_LEN].to_owned()
    }
}

/// Ties a service to this host, so that it stays here when nodes are added.
fn pin_to_local_node(service: &mut ComposeService, file: &LocalBindMount, has_placement: bool, to: &BindMountContext) {
    service.needs_host_files |= to.is_on_node && (file.is_in_project || !has_placement);
}

/// Adds a label with the hash of a mounted file, so that a deployment restarts the service if the
/// file has changed.
fn add_hash_label(service: &mut ComposeService, file: &LocalBindMount, small: &BindMountedFile) {
    service.task_mut().container.labels.insert(format!("{FILE_LABEL}:{}", file.target), small.hash());
}

fn is_read_only(service: &ComposeService, file: &LocalBindMount) -> bool {
    service.mounts().iter().any(|mount| mount.target == file.target && mount.read_only)
}

/// Reads the file of a bind mount and subtracts its size from `remaining_bytes`.
///
/// Fails if the file cannot become a config. The error messages have no subject ("is empty"),
/// because the caller puts them in a sentence about the mount's source path.
fn read(
    reader: &dyn FileReader,
    service: &ComposeService,
    file: &LocalBindMount,
    remaining_bytes: &mut usize,
    to: &BindMountContext,
) -> anyhow::Result<BindMountedFile> {
    ensure!(file.is_in_project, "is not in the directory of the project");
    ensure!(reader.exists(&file.source), "does not exist yet");
    let metadata = reader.metadata(&file.source).context("cannot be read")?;
    let is_read_only = is_read_only(service, file);
    ensure!(
        metadata.kind != FileKind::Directory || is_read_only,
        "is a directory that cannot be a volume: it has files that the deployment reads, a symbolic link in its path, \
         or bind options (add :ro if the service only reads it)"
    );
    ensure!(
        metadata.kind != FileKind::Directory,
        "is empty, has unreadable or special files, or is written to by another service"
    );
    ensure!(metadata.kind == FileKind::File, "is not a regular file");
    ensure!(
        is_read_only || !to.previous_writable_binds.contains(&(service.name().to_owned(), file.target.clone())),
        "may contain data of the service (add :ro if it only reads the file)"
    );
    ensure!(metadata.len_bytes > 0, "is empty (add :ro if the service only reads it)");
    let left = usize::try_from(metadata.len_bytes).ok().and_then(|len| remaining_bytes.checked_sub(len));
    let left = left.with_context(|| format!("is larger than {} KiB", CONFIG_LEN_MAX.div_ceil(1024)))?;
    let content = reader.read(&file.source).context("cannot be read")?;
    ensure!(
        is_read_only || !content.contains(&0),
        "is a binary file that the service can write to (add :ro if it only reads)"
    );
    *remaining_bytes = left;
    // Give the config the file's owner and permissions, as a bind mount would.
    let (uid, gid) = (metadata.uid.to_string(), metadata.gid.to_string());
    Ok(BindMountedFile { content, target: FileTarget { name: file.target.clone(), uid, gid, mode: metadata.mode } })
}
