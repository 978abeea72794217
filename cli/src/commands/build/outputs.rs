//! `skep build --output`: exports the result of a build to the client.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use hyper::Method;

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
fn unpack(archive: &mut dyn std::io::Read, dir: &Path) -> anyhow::Result<()> {
    tar::Archive::new(archive).unpack(dir).with_context(|| format!("cannot write to {}", dir.display()))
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
    fn several_platforms_need_a_named_image_archive() {
        let platforms = "linux/amd64,linux/arm64";
        let archive = [ImageArchive(Some("a.tar".into()))];
        check(&archive, platforms, &["shop".into()]).unwrap();
        assert!(check(&archive, platforms, &[]).is_err());
        assert!(check(&[Directory("out".into())], platforms, &["shop".into()]).is_err());
    }
}
