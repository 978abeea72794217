//! Downloads a binary from a release, and verifies it as `packaging/install.sh` does.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use ring::signature::{ED25519, UnparsedPublicKey};
use tempfile::{NamedTempFile, TempPath};

use super::architecture::Architecture;
use crate::endpoint::from_environment;
use crate::file_tree::HashWriter;

/// The bytes before an Ed25519 key in a `SubjectPublicKeyInfo` (RFC 8410).
const KEY_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
/// The path of the binary in an archive.
const BINARY_PATH: &str = "usr/bin/skep";
/// Seconds after which a download fails if it receives nothing.
const IDLE_SECONDS: &str = "30";

/// The files that `scripts/dist` has written and signed.
pub(super) struct Release {
    /// A directory, or the URL of one.
    location: String,
    /// The Ed25519 key that verifies the signature of the checksums.
    key: Vec<u8>,
}

impl Release {
    /// Returns the release that the environment names, or else the one that this program was built for.
    pub(super) fn find() -> anyhow::Result<Option<Self>> {
        let setting = |name: &str, built_in: Option<&str>| {
            from_environment(&[name]).or_else(|| built_in.filter(|value| !value.is_empty()).map(str::to_owned))
        };
        let Some(location) = setting("SKEP_RELEASE_URL", option_env!("SKEP_RELEASE_URL")) else { return Ok(None) };
        let key = setting("SKEP_RELEASE_KEY", option_env!("SKEP_RELEASE_KEY")).unwrap_or_default();
        Self::new(&location, &key).map(Some)
    }

    fn new(location: &str, key: &str) -> anyhow::Result<Self> {
        let decoded = base64::engine::general_purpose::STANDARD.decode(key.trim()).unwrap_or_default();
        let key = decoded.strip_prefix(KEY_PREFIX).with_context(|| {
            format!("cannot verify the release at {location}: set SKEP_RELEASE_KEY to PUBLIC_KEY of its install.sh")
        })?;
        Ok(Self { location: location.trim_end_matches('/').to_owned(), key: key.to_owned() })
    }

    /// Returns a temporary file with the verified binary for a CPU architecture.
    pub(super) fn download(&self, architecture: Architecture) -> anyhow::Result<TempPath> {
        let checksums = fs::read(self.fetch("SHA256SUMS")?)?;
        let signature = fs::read(self.fetch("SHA256SUMS.sig")?)?;
        let is_signed = UnparsedPublicKey::new(&ED25519, &self.key).verify(&checksums, &signature).is_ok();
        ensure!(is_signed, "the signature of SHA256SUMS is wrong: the download may have been changed");

        let name = format!("skep-linux-{}.tar.gz", architecture.name());
        let checksums = String::from_utf8_lossy(&checksums);
        let checksum = checksums.lines().find_map(|line| line.strip_suffix(&name)?.strip_suffix("  "));
        let checksum = checksum.with_context(|| format!("the release at {} has no {name}", self.location))?;
        let mut archive = File::open(self.fetch(&name)?)?;
        let mut hash = HashWriter::default();
        io::copy(&mut archive, &mut hash)?;
        ensure!(hash.finish() == checksum, "the checksum of {name} is wrong: try again");

        archive.rewind()?;
        for entry in tar::Archive::new(flate2::read::GzDecoder::new(archive)).entries()? {
            let mut entry = entry?;
            if entry.path()? == Path::new(BINARY_PATH) {
                let mut binary = NamedTempFile::new()?;
                io::copy(&mut entry, &mut binary).with_context(|| format!("cannot unpack {name}"))?;
                return Ok(binary.into_temp_path());
            }
        }
        bail!("{name} does not contain {BINARY_PATH}")
    }

    /// Copies a file of the release to a temporary file.
    fn fetch(&self, name: &str) -> anyhow::Result<TempPath> {
        let source = format!("{}/{name}", self.location);
        let mut copy = NamedTempFile::new()?;
        if !source.starts_with("https://") && !source.starts_with("http://") {
            let copied = File::open(&source).and_then(|mut file| io::copy(&mut file, &mut copy));
            copied.with_context(|| format!("cannot read {source}"))?;
            return Ok(copy.into_temp_path());
        }
        // curl knows the user's proxy and certificate authorities.
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--show-error", "--location"]);
        curl.args(["--connect-timeout", IDLE_SECONDS, "--speed-time", IDLE_SECONDS]);
        let output = curl.arg("--output").arg(copy.path()).arg(&source).output();
        let output = output.context("cannot run curl: check that it is installed")?;
        ensure!(
            output.status.success(),
            "cannot download {source}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(copy.into_temp_path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Signs a release for ARM64 with `scripts/dist`, and prints its key.
    const PUBLISH: &str = r#"
        export SKEP_SIGNING_KEY=key.pem DIST_DIR=. RELEASE_URL=
        openssl genpkey -algorithm ed25519 -out key.pem
        mkdir -p usr/bin && echo genuine >usr/bin/skep && tar -czf skep-linux-aarch64.tar.gz usr
        "$0" sign >/dev/null && "$0" key
    "#;
    const FORGE: &str = "echo forged >usr/bin/skep && tar -czf skep-linux-aarch64.tar.gz usr";

    /// Publishes a release, changes it with a shell command, and returns the content of the downloaded binary.
    fn download(change: &str, architecture: Architecture) -> anyhow::Result<String> {
        let dir = tempfile::tempdir()?;
        let (script, dist) = (format!("{PUBLISH}{change}"), concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/dist"));
        let output = Command::new("sh").args(["-ec", &script, dist]).current_dir(&dir).output()?;
        assert!(output.status.success(), "{output:?}");
        let release = Release::new(dir.path().to_str().unwrap(), &String::from_utf8(output.stdout)?)?;
        Ok(fs::read_to_string(release.download(architecture)?)?)
    }

    #[test]
    fn only_a_signed_binary_is_used() {
        assert_eq!(download("", Architecture::Arm64).unwrap(), "genuine\n");
        for (change, architecture, want) in [
            ("", Architecture::X86_64, "has no skep-linux-x86_64.tar.gz"),
            (FORGE, Architecture::Arm64, "checksum of skep-linux-aarch64.tar.gz is wrong"),
            (
                &format!("{FORGE}; sha256sum skep-* >SHA256SUMS"),
                Architecture::Arm64,
                "signature of SHA256SUMS is wrong",
            ),
            ("rm SHA256SUMS.sig", Architecture::Arm64, "SHA256SUMS.sig"),
        ] {
            let error = download(change, architecture).unwrap_err().to_string();
            assert!(error.contains(want), "{change}: {error}");
        }
        assert!(Release::new("https://example.com", "").is_err());
    }
}
