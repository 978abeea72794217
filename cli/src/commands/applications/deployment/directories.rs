//! Uploads the directories and large files that services mount read-only, such as `./static:/srv:ro`.
//!
//! Each becomes an image with one layer, which nodes fetch from each other like any other image. The
//! files have the time of the release that has last changed their directory. So an unchanged directory is not sent again,
//! and restarts no task. The first files of a writable directory reach its volume in the same way.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

use anyhow::Context as _;
use serde::Serialize;
use skep_api_types::service::Service;
use skep_compose::project::ComposeProject;
use skep_compose::value_files::ValueFiles;
use skep_dockerfile::ignore::IgnoreRules;
use skep_model::project::{FILES_REPOSITORY, FILES_SUBPATH};

use crate::client::Client;
use crate::file_tree::{self, HashWriter, TreeEntry, plain_header};
use crate::local_files::{LocalFiles, check_lfs_pointer, owner};
use crate::output::{bytes, print_line};
use crate::progress::for_each_message;

/// The start of the path of read-only files in their image. Their time follows, in seconds since 1970.
const DATED_SUBPATH: &str = "files-";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// Replaces the read-only bind mounts of the project's directories and large files with mounts of
/// images, and loads these images into the daemon. With `is_dry_run`, sends nothing.
///
/// Call it before `distribute_files`, which handles the remaining bind mounts.
pub(super) async fn upload(
    client: &Client,
    project: &mut ComposeProject,
    running: &[Service],
    is_dry_run: bool,
) -> anyhow::Result<()> {
    let now_secs = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    for source in project.read_only_sources(&LocalFiles) {
        let image = match FilesImage::read(
            &source,
            &project.value_files,
            &deployed_versions(project, running, &source),
            now_secs,
        ) {
            Ok(Some(image)) => image,
            Ok(None) => continue,
            // On another machine, a bind mount of the same path would not have these files.
            Err(error) if client.socket().is_none() && is_permission_denied(&error) => {
                return Err(error.context(format!("cannot upload {}", source.display())));
            }
            Err(error) => {
                project.warnings.push(format!("cannot upload {}: {error:#}", source.display()));
                continue;
            }
        };
        check_lfs_pointers(&image.entries)?;
        let name = image.name();
        let subpath = image.kind.subpath();
        if !is_dry_run && !client.exists(&format!("/images/{name}/json")).await? {
            print_line(&format!("Uploading {}", source.display()))?;
            load(client, image).await.with_context(|| format!("cannot upload {}", source.display()))?;
        }
        project.mount_image(&source, &name, &subpath);
    }
    Ok(())
}

fn is_permission_denied(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|cause| cause.kind() == std::io::ErrorKind::PermissionDenied)
}

/// Returns the images that the running services have in place of `source`, each with the time of its files.
fn deployed_versions(project: &ComposeProject, running: &[Service], source: &Path) -> BTreeMap<String, u64> {
    let mut versions = BTreeMap::new();
    for service in &project.services {
        let has_source_at = |target: &str| {
            service.mounts().iter().any(|mount| mount.target == target && Path::new(&mount.source) == source)
        };
        let deployed = running.iter().filter(|deployed| deployed.spec.name == service.spec.name);
        for mount in deployed.flat_map(|deployed| &deployed.spec.task_template.container.mounts) {
            let time = mount
                .image_options
                .as_ref()
                .and_then(|options| options.subpath.strip_prefix(DATED_SUBPATH)?.parse().ok());
            versions.extend(time.filter(|_| has_source_at(&mount.target)).map(|time| (mount.source.clone(), time)));
        }
    }
    versions
}

/// Loads an image with the content of a writable directory into the daemon, and returns its name.
pub(super) async fn upload_seed(
    client: &Client,
    source: &Path,
    kind: FilesKind,
    value_files: &ValueFiles,
) -> anyhow::Result<String> {
    let uploading = async {
        let entries = file_tree::list(source, Path::new(""), &IgnoreRules::default(), value_files)?;
        if matches!(kind, FilesKind::Checkout(_)) {
            check_lfs_pointers(&entries)?;
        }
        let size: u64 = entries.iter().map(|entry| entry.metadata.len()).sum();
        print_line(&format!("Uploading {} ({})", source.display(), bytes(size)))?;
        let image = FilesImage::new(entries, kind)?;
        let name = image.name();
        load(client, image).await.map(|()| name)
    };
    let hint = "stop the programs that write to it, or move it away to start with an empty volume";
    uploading.await.with_context(|| format!("cannot upload {}: {hint}", source.display()))
}

fn check_lfs_pointers(entries: &[TreeEntry]) -> std::io::Result<()> {
    entries.iter().try_for_each(|entry| check_lfs_pointer(&entry.path, &entry.metadata))
}

async fn load(client: &Client, image: FilesImage) -> anyhow::Result<()> {
    let name = image.name();
    let response = client.send_archive("/images/load", client.archive(move |to| image.write_layout(to))).await?;
    for_each_message(response, |_| Ok(())).await?;
    client.require_exists(&format!("/images/{name}/json")).await
}

/// An OCI image with the content of one directory or file.
struct FilesImage {
    entries: Vec<TreeEntry>,
    kind: FilesKind,
    layer: Descriptor,
    config: (Descriptor, String),
    manifest: (Descriptor, String),
}

/// The purpose of an image, which decides the modes, the owners and the times of its files.
#[derive(Clone, Copy)]
pub(super) enum FilesKind {
    /// Files that services only read. All have this time, in seconds since 1970.
    ReadOnly { time_secs: u64 },
    /// The first files of a volume, as they are on this host.
    Seed,
    /// The same from the cluster's own checkout. Git stores no owners, and nobody can run `chown` there.
    Checkout(Writer),
}

/// The user with which a service starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Writer {
    Root,
    Numeric {
        uid: u32,
        gid: u32,
    },
    /// Only the image knows the user's number, or services have different users.
    Unknown,
}

impl Writer {
    /// Parses `USER[:GROUP]`.
    pub(super) fn parse(text: &str) -> Self {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        match user.parse() {
            _ if ["", "0", "root"].contains(&user) => Self::Root,
            Ok(uid) => Self::Numeric { uid, gid: group.parse().unwrap_or(0) },
            Err(_) => Self::Unknown,
        }
    }
}

impl FilesKind {
    /// Returns the path of the files in their image.
    fn subpath(self) -> String {
        match self {
            Self::ReadOnly { time_secs } => format!("{DATED_SUBPATH}{time_secs}"),
            Self::Seed | Self::Checkout(_) => FILES_SUBPATH.to_owned(),
        }
    }

    fn header(self, entry: &TreeEntry) -> anyhow::Result<tar::Header> {
        match self {
            Self::ReadOnly { time_secs } => Ok(portable_header(entry, time_secs)),
            Self::Seed => exact_header(entry),
            Self::Checkout(writer) => writable_header(entry, writer),
        }
    }
}

/// A reference to a blob, as in the OCI image specification.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: &'static str,
    digest: String,
    size: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<&'static str, String>,
}

impl Descriptor {
    fn new(media_type: &'static str, content: HashWriter) -> Self {
        let size = content.len;
        Self { media_type, digest: format!("sha256:{}", content.finish()), size, annotations: BTreeMap::new() }
    }

    fn of_text(media_type: &'static str, text: String) -> anyhow::Result<(Self, String)> {
        let mut content = HashWriter::default();
        content.write_all(text.as_bytes())?;
        Ok((Self::new(media_type, content), text))
    }

    fn path(&self) -> String {
        format!("blobs/{}", self.digest.replace(':', "/"))
    }
}

impl FilesImage {
    /// Reads the files and computes the digests. Returns `None` if a copy cannot replace the source:
    /// an empty directory is probably filled later, and sockets only work on this host.
    ///
    /// Returns one of the `deployed` images if the files have not changed.
    fn read(
        source: &Path,
        value_files: &ValueFiles,
        deployed: &BTreeMap<String, u64>,
        now_secs: u64,
    ) -> anyhow::Result<Option<Self>> {
        let mut entries = file_tree::list(source, Path::new(""), &IgnoreRules::default(), value_files)?;
        let is_empty = source.is_dir() && file_tree::names_in(source)?.is_empty();
        if is_empty || entries.iter().any(TreeEntry::is_special) {
            return Ok(None);
        }
        for (name, &time_secs) in deployed {
            let image = Self::new(entries, FilesKind::ReadOnly { time_secs })?;
            if image.name() == *name {
                return Ok(Some(image));
            }
            entries = image.entries;
        }

        // Browsers only fetch a file again if its time has risen, whatever the clock of this host says.
        let time_secs = deployed.values().map(|time| time.saturating_add(1)).fold(now_secs, u64::max);
        Self::new(entries, FilesKind::ReadOnly { time_secs }).map(Some)
    }

    fn new(entries: Vec<TreeEntry>, kind: FilesKind) -> anyhow::Result<Self> {
        let mut content = HashWriter::default();
        write_layer(&entries, kind, &mut content)?;
        let layer = Descriptor::new("application/vnd.oci.image.layer.v1.tar", content);
        // Any change of these texts changes all digests, and so restarts the services.
        let rootfs = format!(r#"{{"type":"layers","diff_ids":["{}"]}}"#, layer.digest);
        let config = format!(r#"{{"architecture":"unknown","os":"linux","rootfs":{rootfs}}}"#);
        let config = Descriptor::of_text("application/vnd.oci.image.config.v1+json", config)?;
        let manifest = format!(
            r#"{{"schemaVersion":2,"mediaType":"{MANIFEST_TYPE}","config":{},"layers":[{}]}}"#,
            serde_json::to_string(&config.0)?,
            serde_json::to_string(&layer)?
        );
        Ok(Self { entries, kind, layer, config, manifest: Descriptor::of_text(MANIFEST_TYPE, manifest)? })
    }

    fn name(&self) -> String {
        format!("{FILES_REPOSITORY}@{}", self.manifest.0.digest)
    }

    /// Writes the image as a tar archive of an OCI image layout.
    fn write_layout(&self, to: &mut dyn Write) -> anyhow::Result<()> {
        let mut header = plain_header(self.layer.size);
        header.set_path(self.layer.path())?;
        header.set_cksum();
        to.write_all(header.as_bytes())?;
        // The layer is a tar archive itself, so it needs no padding. If the files have changed in the
        // meantime, the daemon finds that they do not match the digest.
        write_layer(&self.entries, self.kind, to)?;
        let annotations = [("io.containerd.image.name", self.name())].into();
        let entry = serde_json::to_string(&Descriptor { annotations, ..self.manifest.0.clone() })?;
        let mut archive = tar::Builder::new(to);
        for (path, text) in [
            (self.config.0.path(), self.config.1.as_str()),
            (self.manifest.0.path(), &self.manifest.1),
            ("index.json".to_owned(), &format!(r#"{{"schemaVersion":2,"manifests":[{entry}]}}"#)),
            ("oci-layout".to_owned(), r#"{"imageLayoutVersion":"1.0.0"}"#),
        ] {
            archive.append_data(&mut plain_header(text.len() as u64), path, text.as_bytes())?;
        }
        Ok(archive.finish()?)
    }
}

fn write_layer(entries: &[TreeEntry], kind: FilesKind, to: &mut dyn Write) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(to);
    for entry in entries {
        entry.append_to(&mut archive, &kind.subpath(), kind.header(entry)?)?;
    }
    Ok(archive.finish()?)
}

/// Describes a file without what differs between two checkouts: times, owners and the effect of the
/// umask. A file that not everybody may read, such as a private key, keeps its owner and mode.
fn portable_header(entry: &TreeEntry, time_secs: u64) -> tar::Header {
    let mut header = plain_header(0);
    let mode = entry.metadata.mode();
    if mode & 0o004 == 0 {
        header.set_mode(mode & 0o777);
        let (uid, gid) = owner(&entry.metadata);
        header.set_uid(uid.into());
        header.set_gid(gid.into());
    } else if mode & 0o100 != 0 {
        header.set_mode(0o755);
    }
    header.set_mtime(time_secs);
    header
}

/// Describes a file as a bind mount would show it.
fn exact_header(entry: &TreeEntry) -> anyhow::Result<tar::Header> {
    let mut header = plain_header(0);
    header.set_mode(entry.metadata.mode() & 0o7777);
    let (uid, gid) = owner(&entry.metadata);
    header.set_uid(uid.into());
    header.set_gid(gid.into());
    header.set_mtime(entry.metadata.mtime().max(0).try_into()?);
    Ok(header)
}

/// Describes a file so that its service can write to it.
fn writable_header(entry: &TreeEntry, writer: Writer) -> anyhow::Result<tar::Header> {
    let mut header = exact_header(entry)?;
    match writer {
        Writer::Numeric { uid, gid } => {
            header.set_uid(uid.into());
            header.set_gid(gid.into());
        }
        // MySQL and others ignore a configuration file that everybody can change.
        Writer::Root if !entry.metadata.is_dir() => {}
        // A program that starts as root often writes as another user, such as www-data.
        Writer::Root | Writer::Unknown => header.set_mode(header.mode()? | 0o222),
    }
    Ok(header)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn image(text: &str, mode: u32) -> (tempfile::TempDir, FilesImage) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("page"), text).unwrap();
        fs::set_permissions(dir.path().join("page"), fs::Permissions::from_mode(mode)).unwrap();
        let image = FilesImage::read(dir.path(), &ValueFiles::default(), &BTreeMap::new(), 100).unwrap().unwrap();
        (dir, image)
    }

    #[test]
    fn name_of_the_image_only_depends_on_the_content() {
        let name = |text, mode| image(text, mode).1.name();
        assert_eq!(name("one", 0o644), name("one", 0o664));
        for (text, mode) in [("two", 0o644), ("one", 0o755), ("one", 0o600)] {
            assert_ne!(name("one", 0o644), name(text, mode));
        }
    }

    #[test]
    fn files_keep_their_time_until_one_of_them_changes() {
        let (dir, first) = image("one", 0o644);
        let deployed = [(first.name(), 100)].into();
        let time_at = |now_secs| {
            let image = FilesImage::read(dir.path(), &ValueFiles::default(), &deployed, now_secs).unwrap().unwrap();
            image.kind.header(&image.entries[1]).unwrap().mtime().unwrap()
        };
        assert_eq!(time_at(200), 100);
        fs::write(dir.path().join("page"), "two").unwrap();
        assert_eq!([time_at(200), time_at(50)], [200, 101]);
    }

    #[test]
    fn blobs_of_the_archive_match_their_digests() {
        let (_dir, image) = image("one", 0o644);
        let mut bytes = Vec::new();
        image.write_layout(&mut bytes).unwrap();
        let mut archive = tar::Archive::new(bytes.as_slice());
        let is_named_by_digest = |entry: std::io::Result<tar::Entry<'_, &[u8]>>| {
            let (mut entry, mut content) = (entry.unwrap(), HashWriter::default());
            std::io::copy(&mut entry, &mut content).unwrap();
            entry.path().unwrap().ends_with(content.finish())
        };
        assert_eq!(
            Vec::from_iter(archive.entries().unwrap().map(is_named_by_digest)),
            [true, true, true, false, false]
        );
    }
}
