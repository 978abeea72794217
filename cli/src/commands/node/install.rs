//! Copies the `skep` binary to a host and installs it there.

use std::fs::File;
use std::path::PathBuf;

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};

use crate::remote::RootShell;

/// A `skep` binary to install on other hosts.
pub(crate) struct SkepBinary {
    path: PathBuf,
    /// SHA-256 of the file, in hexadecimal.
    digest: String,
}

impl SkepBinary {
    /// Reads the binary at `path`, by default the running one.
    pub(crate) fn read(path: Option<PathBuf>) -> anyhow::Result<Self> {
        let path = path.map_or_else(std::env::current_exe, Ok)?;
        let content = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        anyhow::ensure!(
            content.starts_with(b"\x7fELF"),
            "{} is not a Linux executable: specify the skep binary",
            path.display()
        );
        let digest = Sha256::digest(&content).iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Self { path: std::path::absolute(path)?, digest })
    }

    pub(crate) fn path(&self) -> &std::path::Path {
        &self.path
    }
}

/// Installs a binary and starts the daemon. Skips the copy if the host already has this binary.
pub(crate) fn install(shell: &RootShell, program: &SkepBinary) -> anyhow::Result<()> {
    let digest = &program.digest;
    if shell.run("sha256sum </usr/local/bin/skep 2>/dev/null || true", None)?.starts_with(digest) {
        return shell.run("/usr/local/bin/skep setup", None).map(drop);
    }
    // A lost connection truncates the input, so the script verifies the digest before it runs the
    // binary. A lost connection can also send a signal to the shell. The script traps such signals
    // so that its EXIT trap still runs and removes the temporary file.
    let script = format!(
        "set -e; mkdir -p /usr/local/bin; new=/usr/local/bin/.skep-new; trap 'rm -f \"$new\"' EXIT; \
         trap 'exit 1' HUP INT TERM PIPE; cat >\"$new\"; \
         [ \"$(sha256sum <\"$new\" | cut -d' ' -f1)\" = {digest} ] || {{ echo 'the copy is incomplete' >&2; exit 1; }}; \
         chmod 755 \"$new\"; \"$new\" setup"
    );
    shell.run(&script, Some(File::open(&program.path)?)).map(drop)
}
