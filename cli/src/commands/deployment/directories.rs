//! Uploads the directories and large files that services mount read-only, such as `./static:/srv:ro`.
//!
//! Each becomes an image with one layer, which nodes fetch from each other like any other image. The
//! client computes its digest from the content, so an unchanged directory is not sent again and
//! restarts no task. The first files of a writable directory reach its volume in the same way.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;
use skep_compose::project::ComposeProject;
use skep_dockerfile::ignore::IgnoreRules;
use skep_model::project::{FILES_REPOSITORY, FILES_SUBPATH};

use crate::client::Client;
use crate::file_tree::{self, HashWriter, TreeEntry, plain_header};
use crate::local_files::{LocalFiles, owner};
use crate::output::{bytes, print_line};
use crate::pipes::streamed_body;
use crate::progress::for_each_message;

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// Replaces the read-only bind mounts of the project's directories and large files with mounts of
/// images, and loads these images into the daemon. With `is_dry_run`, sends nothing.
///
/// Call it before `distribute_files`, which handles the remaining bind mounts.
pub(super) async fn upload(client: &Client, project: &mut ComposeProject, is_dry_run: bool) -> anyhow::Result<()> {
    for source in project.read_only_sources(&LocalFiles) {
        let image = match FilesImage::read(&source) {
            Ok(Some(image)) => image,
            Ok(None) => continue,
            Err(error) => {
                project.warnings.push(format!("cannot upload {}: {error:#}", source.display()));
                continue;
            }
        };
        let name = image.name();
        if !is_dry_run && !client.exists(&format!("/images/{name}/json")).await? {
            print_line(&format!("Uploading {}", source.display()))?;
            load(client, image).await.with_context(|| format!("cannot upload {}", source.display()))?;
        }
        project.mount_image(&source, &name, FILES_SUBPATH);
    }
    Ok(())
}

/// Loads an image with the content of a writable directory into the daemon, and returns its name.
pub(super) async fn upload_seed(client: &Client, source: &Path) -> anyhow::Result<String> {
    let uploading = async {
        let entries = file_tree::list(source, Path::new(""), &IgnoreRules::default())?;
        let size: u64 = entries.iter().map(|entry| entry.metadata.len()).sum();
        print_line(&format!("Uploading {} ({})", source.display(), bytes(size)))?;
        let image = FilesImage::new(entries, exact_header)?;
        let name = image.name();
        load(client, image).await.map(|()| name)
    };
    let hint = "stop the programs that write to it, or move it away to start with an empty volume";
    uploading.await.with_context(|| format!("cannot upload {}: {hint}", source.display()))
}

async fn load(client: &Client, image: FilesImage) -> anyhow::Result<()> {
    let name = image.name();
    let response = client.send_archive("/images/load", streamed_body(move |to| image.write_layout(to))).await?;
    for_each_message(response, |_| Ok(())).await?;
    client.require_exists(&format!("/images/{name}/json")).await
}

/// An OCI image with the content of one directory or file.
struct FilesImage {
    entries: Vec<TreeEntry>,
    header: HeaderOf,
    layer: Descriptor,
    config: (Descriptor, String),
    manifest: (Descriptor, String),
}

/// A function that returns the mode, the owner and the time that a file has in an image.
type HeaderOf = fn(&TreeEntry) -> anyhow::Result<tar::Header>;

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
    fn read(source: &Path) -> anyhow::Result<Option<Self>> {
        let entries = file_tree::list(source, Path::new(""), &IgnoreRules::default())?;
        if matches!(&entries[..], [root] if root.metadata.is_dir()) || entries.iter().any(TreeEntry::is_special) {
            return Ok(None);
        }
        Self::new(entries, portable_header).map(Some)
    }

    fn new(entries: Vec<TreeEntry>, header: HeaderOf) -> anyhow::Result<Self> {
        let mut content = HashWriter::default();
        write_layer(&entries, header, &mut content)?;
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
        Ok(Self { entries, header, layer, config, manifest: Descriptor::of_text(MANIFEST_TYPE, manifest)? })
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
        write_layer(&self.entries, self.header, to)?;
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

fn write_layer(entries: &[TreeEntry], header: HeaderOf, to: &mut dyn Write) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(to);
    for entry in entries {
        entry.append_to(&mut archive, FILES_SUBPATH, header(entry)?)?;
    }
    Ok(archive.finish()?)
}

/// Describes a file without what differs between two checkouts: times, owners and the effect of the
/// umask. A file that not everybody may read, such as a private key, keeps its owner and mode.
fn portable_header(entry: &TreeEntry) -> anyhow::Result<tar::Header> {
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
    header.set_mtime(time_from_content(entry)?);
    Ok(header)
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

/// Returns a Unix time in the years 2001 to 2010 that depends on the content of a file. Web servers
/// derive `ETag` from the time, so with a fixed one, browsers would keep outdated files.
fn time_from_content(entry: &TreeEntry) -> anyhow::Result<u64> {
    const START_SECS: u64 = 1_000_000_000;
    /// Seven hexadecimal digits cover 8.5 years.
    const DIGITS: usize = 7;
    let mut content = HashWriter::default();
    std::io::copy(&mut entry.content()?, &mut content)?;
    Ok(START_SECS + u64::from_str_radix(&content.finish()[..DIGITS], 16)?)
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
        let image = FilesImage::read(dir.path()).unwrap().unwrap();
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
