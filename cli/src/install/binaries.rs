//! Finds the `skep` binary for a CPU architecture: among the user's files, as the running program, or in a release.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use tempfile::TempPath;

use super::architecture::Architecture;
use super::release::Release;
use crate::file_tree::HashWriter;
use crate::output::print_line;

/// Length of the part of an ELF header that names the CPU architecture.
const HEADER_LEN: u64 = 20;

#[derive(clap::Args)]
pub(crate) struct BinaryArgs {
    /// Skep binary for Linux to install; repeat it for each CPU architecture [default: the running binary if it
    /// fits the host, or else the one from its release]
    #[arg(long, value_name = "FILE")]
    program: Vec<PathBuf>,
}

/// A `skep` binary to install on hosts.
pub(crate) struct SkepBinary {
    source: Source,
    architecture: Architecture,
    /// SHA-256 of the file, in hexadecimal.
    pub(crate) digest: String,
}

enum Source {
    File(PathBuf),
    /// A verified download from a release.
    Release(TempPath),
}

impl Source {
    fn path(&self) -> &Path {
        match self {
            Self::File(path) => path,
            Self::Release(path) => path,
        }
    }
}

impl SkepBinary {
    fn read(source: Source) -> anyhow::Result<Self> {
        let path = source.path();
        let mut header = Vec::new();
        let mut hash = HashWriter::default();
        let mut read = || {
            let mut file = File::open(path)?;
            (&file).take(HEADER_LEN).read_to_end(&mut header)?;
            hash.write_all(&header)?;
            io::copy(&mut file, &mut hash)
        };
        read().with_context(|| format!("cannot read {}", path.display()))?;
        let architecture = Architecture::of_executable(&header).with_context(|| {
            format!("{} is not an executable for Linux on x86-64 or ARM64: specify the skep binary", path.display())
        })?;
        Ok(Self { source, architecture, digest: hash.finish() })
    }

    pub(super) fn path(&self) -> &Path {
        self.source.path()
    }

    /// Fails if a download has another version than this client, because older releases have valid signatures too.
    /// `reported` is the binary's output for `--version`.
    pub(super) fn check_version(&self, reported: &str) -> anyhow::Result<()> {
        let own = concat!("skep ", env!("CARGO_PKG_VERSION"));
        ensure!(
            matches!(self.source, Source::File(_)) || reported == own,
            "the release has {reported:?}, but this is {own}: use the client of that release, or set \
             SKEP_RELEASE_URL to the release of this version"
        );
        Ok(())
    }
}

/// The binaries that a command installs, at most one for each CPU architecture.
pub(crate) struct Binaries {
    found: BTreeMap<Architecture, SkepBinary>,
    /// Whether the user has named files. No others are used then, because they may have another version.
    are_chosen: bool,
}

impl Binaries {
    pub(crate) fn new(args: &BinaryArgs) -> anyhow::Result<Self> {
        let mut found = BTreeMap::new();
        for path in &args.program {
            let binary = SkepBinary::read(Source::File(path.clone()))?;
            if let Some(other) = found.insert(binary.architecture, binary) {
                bail!(
                    "{} and {} are both for {}: specify one",
                    other.path().display(),
                    path.display(),
                    other.architecture
                );
            }
        }
        Ok(Self { found, are_chosen: !args.program.is_empty() })
    }

    /// Returns the binary for the CPU architecture of `host`. Downloads it if necessary.
    pub(crate) fn get(&mut self, host: &str, architecture: Architecture) -> anyhow::Result<&SkepBinary> {
        if !self.found.contains_key(&architecture) {
            let source = self.find_source(host, architecture)?;
            self.found.insert(architecture, SkepBinary::read(source)?);
        }
        Ok(&self.found[&architecture])
    }

    fn find_source(&self, host: &str, architecture: Architecture) -> anyhow::Result<Source> {
        let remedy = format!(
            "Build one on Debian or Ubuntu with 'make build ARCH={}', and name it with --program FILE.",
            architecture.name()
        );
        if self.are_chosen {
            bail!("{host} needs a binary for {architecture}, but no file of --program is one\n{remedy}");
        }
        if cfg!(feature = "daemon") && Architecture::from_name(std::env::consts::ARCH) == Some(architecture) {
            return Ok(Source::File(std::env::current_exe()?));
        }
        let Some(release) = Release::find()? else {
            bail!(
                "{host} needs a binary for Linux on {architecture}. This skep is not one, and belongs to no release \
                 that it could download one from\n{remedy}"
            );
        };
        print_line(&format!("Downloading Skep for {architecture}"))?;
        match release.download(architecture) {
            Ok(path) => Ok(Source::Release(path)),
            Err(error) => bail!("cannot get the binary for {host}: {error:#}\n{remedy}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_gets_the_file_for_its_architecture() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &[&[u8]]| {
            std::fs::write(dir.path().join(name), content.concat()).unwrap();
            dir.path().join(name)
        };
        let intel = file("intel", &[b"\x7fELF\x02\x01", &[0; 12], &[62, 0]]);
        let arm = file("arm", &[b"\x7fELF\x02\x01", &[0; 12], &[183, 0]]);
        let mac = file("mac", &[b"\xcf\xfa\xed\xfe", &[0; 16]]);
        let choose = |files: &[&PathBuf], architecture| {
            let args = BinaryArgs { program: files.iter().copied().cloned().collect() };
            let chosen = Binaries::new(&args).and_then(|mut all| Ok(all.get("n1", architecture)?.path().to_owned()));
            chosen.map_err(|error| error.to_string())
        };
        assert_eq!(choose(&[&intel, &arm], Architecture::Arm64), Ok(arm.clone()));
        assert_eq!(choose(&[&intel, &arm], Architecture::X86_64), Ok(intel.clone()));
        for (files, architecture, want) in [
            (&[&intel][..], Architecture::Arm64, "make build ARCH=aarch64"),
            (&[&arm], Architecture::X86_64, "make build ARCH=x86_64"),
            (&[&arm, &arm], Architecture::Arm64, "are both for ARM64"),
            (&[&mac], Architecture::Arm64, "is not an executable for Linux"),
        ] {
            let error = choose(files, architecture).unwrap_err();
            assert!(error.contains(want), "{error}");
        }
    }

    #[test]
    fn release_of_another_version_is_refused() {
        let source = Source::Release(tempfile::NamedTempFile::new().unwrap().into_temp_path());
        let binary = SkepBinary { source, architecture: Architecture::Arm64, digest: String::new() };
        assert!(binary.check_version(concat!("skep ", env!("CARGO_PKG_VERSION"))).is_ok());
        assert!(binary.check_version("skep 0.0.1").is_err());
    }
}
