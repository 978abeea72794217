//! `skep build --output`: exports the result of a build to the client.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, bail, ensure};
use hyper::Method;
use skep_image_spec::name::with_default_tag;

use crate::client::{Client, escape};
use crate::commands::values::pairs;
use crate::pipes::{read_body_with, refuse_terminal, write_to};

/// A value of `--output`. An archive without a path goes to standard output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BuildOutput {
    /// The files of the image, in a directory.
    Directory(PathBuf),
    /// The files of the image, in a tar archive.
    FileArchive(Option<PathBuf>),
    /// The image, in the format of `skep save`, which is both an OCI layout and Docker's format.
    ImageArchive(Option<PathBuf>),
    /// The image in the daemon's store, where each build leaves it anyway.
    Stored,
}

impl BuildOutput {
    /// Parses a value in the syntax of buildx: `DIRECTORY`, `-`, or `type=TYPE,dest=PATH`.
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        if text == "-" {
            return Ok(Self::FileArchive(None));
        }
        if !text.contains("type=") {
            return Ok(Self::Directory(text.into()));
        }

        let mut kind = "";
        let mut destination = None;
        for (key, value) in pairs(text) {
            match key {
                "type" => kind = value,
                "dest" => destination = Some(value),
                other => bail!("option {other:?} is not supported: use type and dest, --tag, or 'skep push'"),
            }
        }
        let path = destination.filter(|&path| path != "-").map(PathBuf::from);
        match kind {
            "local" => Ok(Self::Directory(path.context("type=local needs dest=DIRECTORY")?)),
            "tar" => Ok(Self::FileArchive(path)),
            "docker" | "image" if destination.is_none() => Ok(Self::Stored),
            "docker" | "oci" => Ok(Self::ImageArchive(path)),
            "image" => bail!("type=image has no dest: use type=oci for an archive"),
            other => bail!("type {other:?} is not supported: use local, tar, oci or docker, or 'skep push'"),
        }
    }

    pub(super) const fn uses_stdout(&self) -> bool {
        matches!(self, Self::FileArchive(None) | Self::ImageArchive(None))
    }

    /// Exports the built image `id`, which has the names `tags`.
    pub(super) async fn write(&self, client: &Client, id: &str, tags: &[String]) -> anyhow::Result<()> {
        let files = format!("/images/{id}/export");
        match self {
            Self::Directory(dir) => {
                let dir = dir.clone();
                read_body_with(client.send(Method::GET, &files).await?, move |archive| unpack(archive, &dir)).await
            }
            Self::FileArchive(path) => write_to(client.send(Method::GET, &files).await?, path.as_deref()).await,
            Self::ImageArchive(path) => {
                // A name without a tag would select all images of its repository.
                let tags = Vec::from_iter(tags.iter().map(|name| with_default_tag(name)));
                let names = if tags.is_empty() { id.to_owned() } else { tags.join(",") };
                let response = client.send(Method::GET, &format!("/images/get?names={}", escape(&names))).await?;
                write_to(response, path.as_deref()).await
            }
            Self::Stored => Ok(()),
        }
    }
}

/// Fails before the build if its result could not be exported.
pub(super) fn check(outputs: &[BuildOutput], platforms: &str, tags: &[String]) -> anyhow::Result<()> {
    match outputs.iter().filter(|output| output.uses_stdout()).count() {
        0 => {}
        1 => refuse_terminal()?,
        _ => bail!("only one --output can use standard output: give the others dest=PATH"),
    }
    if !platforms.contains(',') {
        return Ok(());
    }
    for output in outputs {
        match output {
            BuildOutput::Directory(_) | BuildOutput::FileArchive(_) => {
                bail!("cannot export the files of several platforms: select one platform, or use --output type=oci")
            }
            // Only a name joins the images of several platforms.
            BuildOutput::ImageArchive(_) => ensure!(!tags.is_empty(), "an archive of several platforms needs --tag"),
            BuildOutput::Stored => {}
        }
    }
    Ok(())
}

/// Adds the files of an archive to `dir`. They belong to the user, and lose their setuid and setgid bits. The crate
/// `tar` refuses paths and links through which the archive could write outside of `dir`.
fn unpack(archive: &mut dyn io::Read, dir: &Path) -> anyhow::Result<()> {
    let mut unpack_all = || {
        fs::create_dir_all(dir)?;
        let dir = dir.canonicalize()?;
        let mut archive = tar::Archive::new(&mut *archive);
        let mut directories = Vec::new();
        for entry in archive.entries()? {
            let mut entry = entry?;
            make_room(&dir, &entry.path()?)?;
            if entry.header().entry_type().is_dir() {
                directories.push(entry);
            } else {
                entry.unpack_in(&dir)?;
            }
        }
        // Directories come last, the deepest first, because their modes may forbid writing.
        directories.into_iter().rev().try_for_each(|mut entry| entry.unpack_in(&dir).map(drop))
    };
    unpack_all().with_context(|| format!("cannot write to {}", dir.display()))
}

/// Deletes the file that an earlier export has left at `path` below `dir`, or makes such a directory writable.
fn make_room(dir: &Path, path: &Path) -> io::Result<()> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
    let Some(parent) = dir.join(parent).canonicalize().ok().filter(|parent| parent.starts_with(dir)) else {
        return Ok(());
    };
    let path = parent.join(name);
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            fs::set_permissions(&path, fs::Permissions::from_mode(found.permissions().mode() | 0o700))
        }
        Ok(_) => fs::remove_file(&path),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::BuildOutput::{Directory, FileArchive, ImageArchive, Stored};
    use super::*;

    #[test]
    fn outputs_are_parsed_or_rejected() {
        for (text, want) in [
            ("out", Some(Directory("out".into()))),
            ("dest=out,type=local", Some(Directory("out".into()))),
            ("-", Some(FileArchive(None))),
            ("type=tar,dest=-", Some(FileArchive(None))),
            ("type=oci", Some(ImageArchive(None))),
            ("type=docker,dest=a.tar", Some(ImageArchive(Some("a.tar".into())))),
            ("type=docker", Some(Stored)),
            ("type=local", None),
            ("type=registry", None),
            ("type=image,push=true", None),
        ] {
            assert_eq!(BuildOutput::parse(text).ok(), want, "{text}");
        }
    }

    #[test]
    fn second_export_replaces_hard_links() {
        let dir = tempfile::tempdir().unwrap();
        for content in ["old", "new"] {
            let mut archive = tar::Builder::new(Vec::new());
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_size(3);
            archive.append_data(&mut header, "bin/file", content.as_bytes()).unwrap();
            header.set_entry_type(tar::EntryType::Link);
            header.set_size(0);
            archive.append_link(&mut header, "bin/link", "bin/file").unwrap();

            unpack(&mut archive.into_inner().unwrap().as_slice(), dir.path()).unwrap();
            assert_eq!(fs::read_to_string(dir.path().join("bin/link")).unwrap(), content);
        }
    }

    #[test]
    fn several_platforms_need_a_named_image_archive() {
        let platforms = "linux/amd64,linux/arm64";
        let archive = [ImageArchive(Some("a.tar".into()))];
        check(&archive, platforms, &["shop".into()]).unwrap();
        assert!(check(&archive, platforms, &[]).is_err());
        assert!(check(&[Directory("out".into())], platforms, &["shop".into()]).is_err());
    }
}
