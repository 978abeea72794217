//! Installs Skep on a host: chooses the binary for its CPU architecture, copies it there, and runs `skep setup`.

mod architecture;
mod binaries;
mod release;

use std::fs::File;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow, ensure};
use skep_model::reboot::{INSTALLED, STAGED};

pub(crate) use self::architecture::Architecture;
use self::binaries::SkepBinary;
pub(crate) use self::binaries::{Binaries, BinaryArgs};
use crate::remote::RootShell;

/// Maximum difference between the clocks of two hosts. A host whose clock is behind would reject
/// new certificates as not yet valid.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(60);

/// A binary that has been copied to a host, and runs there. Dropping it deletes the copy.
pub(crate) struct StagedBinary<'a> {
    shell: &'a RootShell,
    path: &'static str,
    is_temporary: bool,
    /// SHA-256 of the file, in hexadecimal.
    pub(crate) digest: String,
    /// The output of `skep --version`.
    pub(crate) version: String,
}

impl<'a> StagedBinary<'a> {
    /// Copies a binary to a host, unless it is installed there. Does not change what the host runs.
    pub(crate) fn copy(shell: &'a RootShell, binary: &SkepBinary) -> anyhow::Result<Self> {
        let digest = binary.digest.clone();
        let is_installed =
            shell.run(&format!("sha256sum 2>/dev/null <{INSTALLED} || true"), None)?.starts_with(&digest);
        if !is_installed {
            // A lost connection truncates the input, so the script verifies the digest. A lost
            // connection can also send a signal to the shell. The script traps such signals so that
            // its EXIT trap still runs and removes the incomplete file. An upgrade also needs the copy after a power cut.
            let script = format!(
                "set -e; mkdir -p /usr/local/bin; trap 'rm -f {STAGED}.$$' EXIT; trap 'exit 1' HUP INT TERM PIPE; \
                 cat >{STAGED}.$$; [ \"$(sha256sum <{STAGED}.$$ | cut -d' ' -f1)\" = {digest} ] || \
                 {{ echo 'the copy is incomplete' >&2; exit 1; }}; chmod 755 {STAGED}.$$; mv -f {STAGED}.$$ {STAGED}; \
                 sync {STAGED} /usr/local/bin"
            );
            shell.run(&script, Some(File::open(binary.path())?))?;
        }
        let path = if is_installed { INSTALLED } else { STAGED };
        let mut staged = Self { shell, path, is_temporary: !is_installed, digest, version: String::new() };
        // The binary of `cargo install` needs shared libraries, which the host may not have in the same versions.
        let version = staged.run("--version").map_err(|error| {
            anyhow!(
                "the binary does not run on the host, so nothing was installed: {error:#}\nBuild a static one with 'make \
                 build', and name it with --program FILE."
            )
        })?;
        version.trim().clone_into(&mut staged.version);
        binary.check_version(&staged.version)?;
        Ok(staged)
    }

    /// Runs the binary with these arguments, and returns its output.
    pub(crate) fn run(&self, arguments: &str) -> anyhow::Result<String> {
        self.shell.run(&format!("{} {arguments}", self.path), None)
    }

    /// Leaves the copy on the host, for the daemon to install.
    pub(crate) fn keep(mut self) {
        self.is_temporary = false;
    }

    /// Installs the binary, and starts its daemon.
    pub(crate) fn install(self) -> anyhow::Result<()> {
        self.run("setup").map(drop)
    }
}

impl Drop for StagedBinary<'_> {
    fn drop(&mut self) {
        if self.is_temporary {
            // Ignore errors: the next installation replaces the file.
            drop(self.shell.run(&format!("rm -f {STAGED}"), None));
        }
    }
}

/// Checks that a host can become a node, and copies the binary for its CPU architecture to it.
pub(crate) fn prepare<'a>(shell: &'a RootShell, host: &str, args: &BinaryArgs) -> anyhow::Result<StagedBinary<'a>> {
    let architecture = Architecture::of_host(shell, host)?;
    check_clock(shell, host)?;
    let mut binaries = Binaries::new(args)?;
    let binary = binaries.get(host, architecture)?;
    StagedBinary::copy(shell, binary).with_context(|| format!("cannot install Skep on {host}"))
}

/// Returns the node ID that the host reports, which may be false. Returns `None` if the host is not
/// in a cluster, or if Skep is not installed.
pub(crate) fn reported_id(shell: &RootShell) -> anyhow::Result<Option<String>> {
    reported(shell, ".Swarm.NodeID")
}

/// Returns a field of `skep info` on the host, or `None` if it is empty or no daemon answers.
pub(crate) fn reported(shell: &RootShell, field: &str) -> anyhow::Result<Option<String>> {
    let script = format!("command -v skep >/dev/null && skep info --format '{{{{{field}}}}}' 2>/dev/null || true");
    Ok(Some(shell.run(&script, None)?.trim().to_owned()).filter(|value| !value.is_empty()))
}

/// Fails if the host's clock is too far off for certificates to be valid.
fn check_clock(shell: &RootShell, host: &str) -> anyhow::Result<()> {
    let seconds = shell.run("date +%s", None)?.trim().parse().ok();
    let time = seconds.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
    let time = time.context("cannot parse the output of date on the remote host")?;
    let (difference, direction) = match SystemTime::now().duration_since(time) {
        Ok(late) => (late, "behind"),
        Err(early) => (early.duration(), "ahead of"),
    };
    ensure!(
        difference < CLOCK_DIFFERENCE_MAX,
        "the clock of {host} is {} s {direction} this host's: correct it, for example with 'timedatectl set-ntp true'",
        difference.as_secs()
    );
    Ok(())
}
