//! The CPU architectures for which Skep is built.

use std::fmt;

use anyhow::Context as _;

use crate::remote::RootShell;

/// The architecture of a host or a binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Architecture {
    X86_64,
    Arm64,
}

impl Architecture {
    /// Returns the CPU architecture of a host. Fails if Skep cannot run there.
    pub(crate) fn of_host(shell: &RootShell, host: &str) -> anyhow::Result<Self> {
        let system = shell.run("uname -sm", None)?;
        let system = system.trim();
        let found = system.strip_prefix("Linux ").and_then(Self::from_name);
        found.with_context(|| format!("{host} runs {system}, but Skep needs Linux on x86-64 or ARM64"))
    }

    /// Returns the CPU architecture of a Linux executable, from the first 20 bytes of its ELF header.
    pub(super) fn of_executable(header: &[u8]) -> Option<Self> {
        // The magic number is followed by "64 bits" and "little endian". The field e_machine is at offset 18.
        match header.strip_prefix(b"\x7fELF\x02\x01")?.get(12..14)? {
            [62, 0] => Some(Self::X86_64),
            [183, 0] => Some(Self::Arm64),
            _ => None,
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        [Self::X86_64, Self::Arm64].into_iter().find(|architecture| architecture.name() == name)
    }

    /// Returns the name that `uname -m` prints.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::X86_64 => "x86-64",
            Self::Arm64 => "ARM64",
        })
    }
}
