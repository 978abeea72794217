//! Platforms of images: operating system, architecture and variant, such as `linux/arm/v7`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An operating system, an architecture and its variant, with the names of the OCI image
/// specification. The variant may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    pub os: String,
    pub architecture: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

const OPERATING_SYSTEMS: [&str; 7] = ["linux", "windows", "darwin", "freebsd", "openbsd", "netbsd", "solaris"];
const ARCHITECTURES: [&str; 12] =
    ["amd64", "arm64", "arm", "386", "ppc64", "ppc64le", "s390x", "riscv64", "mips64", "mips64le", "loong64", "wasm"];

/// The error for a string that is not a valid platform.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParsePlatformError {
    #[error("{0:?}: unknown operating system or architecture: invalid argument; use OS/ARCH, such as {host}", host = Platform::host())]
    UnknownName(String),
    #[error("{0:?} is an invalid component of {1:?}: use letters, digits and _.-, as in {host}", host = Platform::host())]
    InvalidComponent(String, String),
}

/// Returns this host's architecture as named in image manifests, such as `amd64`.
#[must_use]
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "x86" => "386",
        "aarch64" => "arm64",
        "powerpc64" if cfg!(target_endian = "little") => "ppc64le",
        "loongarch64" => "loong64",
        other => other,
    }
}

impl Platform {
    /// Returns the platform of this host.
    #[must_use]
    pub fn host() -> Self {
        Self { os: "linux".into(), architecture: architecture().into(), variant: String::new() }
    }

    /// Converts an architecture and its variant to their standard names: `armhf` becomes `arm` and
    /// `v7`. Returns `None` if the architecture is unknown.
    fn normalize_architecture(name: &str, variant: &str) -> Option<(String, String)> {
        let (name, standard_variant) = match name.to_ascii_lowercase().as_str() {
            "x86_64" | "x86-64" | "amd64" => ("amd64", if matches!(variant, "1" | "v1") { "" } else { variant }),
            "aarch64" | "arm64" => ("arm64", if matches!(variant, "8" | "v8") { "" } else { variant }),
            "i386" | "386" => ("386", variant),
            "armhf" => ("arm", "v7"),
            "armel" => ("arm", "v6"),
            "arm" => ("arm", if variant.is_empty() { "v7" } else { variant }),
            other => (*ARCHITECTURES.iter().find(|known| **known == other)?, variant),
        };
        let is_number = standard_variant.bytes().all(|byte| byte.is_ascii_digit()) && !standard_variant.is_empty();
        Some((name.into(), if is_number { format!("v{standard_variant}") } else { standard_variant.to_owned() }))
    }

    /// Returns the same platform with standard names: `linux/aarch64` becomes `linux/arm64`.
    #[must_use]
    pub fn normalized(&self) -> Self {
        let (architecture, variant) = Self::normalize_architecture(&self.architecture, &self.variant)
            .unwrap_or_else(|| (self.architecture.clone(), self.variant.clone()));
        Self { os: self.os.to_ascii_lowercase(), architecture, variant }
    }

    /// Returns how well an image for the platform `offered` fits this platform: 0 is best, and
    /// `None` means that the image cannot run here.
    ///
    /// CPUs can run images for older variants of their architecture. `amd64` also runs `386`,
    /// and `arm64` also runs `arm`. If `offered` has no operating system or no architecture, the
    /// result is 1000: the image may still run, but any known match is preferred.
    #[must_use]
    pub fn rank(&self, offered: &Self) -> Option<u32> {
        let wanted = self.normalized();
        let offered = offered.normalized();
        let version = |variant: &str, baseline: u32| {
            let digits = variant.trim_start_matches('v').split('.').next().unwrap_or_default();
            if variant.is_empty() { Some(baseline) } else { digits.parse::<u32>().ok() }
        };
        if offered.os.is_empty() || offered.architecture.is_empty() {
            return Some(1000);
        }
        if wanted.os != offered.os {
            return None;
        }
        let name = wanted.architecture.as_str();
        let other = offered.architecture.as_str();
        match (name, other) {
            ("amd64", "386") => Some(100),
            ("arm64", "arm") => {
                version(&offered.variant, 7).filter(|&number| number <= 8).map(|number| 100 + 8 - number)
            }
            _ if name != other => None,
            _ if wanted.variant == offered.variant => Some(0),
            ("amd64" | "arm64" | "arm", _) => {
                let baseline = if name == "arm64" { 8 } else { 1 };
                version(&wanted.variant, baseline)?.checked_sub(version(&offered.variant, baseline)?)
            }
            _ => (wanted.variant.is_empty() || wanted.variant == offered.variant).then_some(0),
        }
    }

    /// Parses platforms that are separated by commas. Drops duplicates.
    ///
    /// # Errors
    ///
    /// Fails if one of them is not a platform.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, ParsePlatformError> {
        let mut platforms = Vec::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let platform = part.parse()?;
            if !platforms.contains(&platform) {
                platforms.push(platform);
            }
        }
        Ok(platforms)
    }

    /// Returns whether an image for the platform `offered` can run on this platform.
    #[must_use]
    pub fn accepts(&self, offered: &Self) -> bool {
        self.rank(offered).is_some()
    }
}

impl FromStr for Platform {
    type Err = ParsePlatformError;

    /// Parses `OS[/ARCHITECTURE[/VARIANT]]` or `ARCHITECTURE`. The default operating system is
    /// `linux`, and the default architecture is this host's.
    fn from_str(text: &str) -> Result<Self, ParsePlatformError> {
        let unknown = || ParsePlatformError::UnknownName(text.to_owned());
        let parts: Vec<&str> = text.split('/').collect();
        let is_valid = |part: &&str| {
            !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
        };
        if let Some(part) = parts.iter().find(|part| !is_valid(part)) {
            return Err(ParsePlatformError::InvalidComponent((*part).to_owned(), text.to_owned()));
        }
        let system = |name: &str| {
            let name = if name.eq_ignore_ascii_case("macos") { "darwin".into() } else { name.to_ascii_lowercase() };
            OPERATING_SYSTEMS.contains(&name.as_str()).then_some(name)
        };
        let (os, name, variant) = match parts.as_slice() {
            [one] => match system(one) {
                Some(os) => (os, architecture(), ""),
                None => ("linux".into(), *one, ""),
            },
            // Accept an unknown OS or architecture in the form `OS/ARCHITECTURE`: an image may
            // exist for such a platform.
            [os, name] => (system(os).unwrap_or_else(|| os.to_ascii_lowercase()), *name, ""),
            [os, name, variant] => (system(os).unwrap_or_else(|| os.to_ascii_lowercase()), *name, *variant),
            _ => return Err(unknown()),
        };
        let known = Self::normalize_architecture(name, variant);
        let other = (parts.len() > 1).then(|| (name.to_ascii_lowercase(), variant.to_owned()));
        let (architecture, variant) = known.or(other).ok_or_else(unknown)?;
        Ok(Self { os, architecture, variant })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.variant.is_empty() { "" } else { "/" };
        write!(out, "{}/{}{slash}{}", self.os, self.architecture, self.variant)
    }
}

/// Returns the item whose platform fits `wanted` best, or `None` if no item fits. `platform_of`
/// returns the platform of an item. Items without a platform are ignored.
pub fn best<'a, T>(
    wanted: &Platform,
    offered: impl IntoIterator<Item = &'a T>,
    platform_of: impl Fn(&T) -> Option<Platform>,
) -> Option<&'a T> {
    let ranked = offered.into_iter().filter_map(|one| Some((wanted.rank(&platform_of(one)?)?, one)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, one)| one)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(text: &str) -> Platform {
        text.parse().unwrap()
    }

    #[test]
    fn platform_aliases_are_normalized() {
        for (text, full) in [
            ("linux/aarch64", "linux/arm64"),
            ("linux/arm64/v8", "linux/arm64"),
            ("arm64", "linux/arm64"),
            ("linux/arm", "linux/arm/v7"),
            ("armel", "linux/arm/v6"),
            ("linux/x86_64", "linux/amd64"),
            ("linux/amd64/1", "linux/amd64"),
            ("linux/arm/6", "linux/arm/v6"),
            ("windows/amd64", "windows/amd64"),
            ("plan9/sparc64", "plan9/sparc64"),
        ] {
            assert_eq!(platform(text).to_string(), full);
        }
        assert_eq!(platform("linux"), Platform::host());
        for wrong in ["", "plan9", "sparc64", "linux/amd64/v1/x", "linux/amd64/", "/", "linux/a b"] {
            assert!(wrong.parse::<Platform>().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn newest_compatible_variant_is_selected() {
        let offered = ["linux/arm/v5", "linux/arm/v6", "linux/386", "linux/amd64", "linux/arm64"].map(platform);
        let chosen = |wanted: &str| best(&platform(wanted), &offered, |one| Some(one.clone())).map(Platform::to_string);
        assert_eq!(chosen("linux/arm/v7").as_deref(), Some("linux/arm/v6"));
        assert_eq!(chosen("linux/arm/v5").as_deref(), Some("linux/arm/v5"));
        assert_eq!(chosen("linux/amd64/v3").as_deref(), Some("linux/amd64"));
        assert_eq!(chosen("linux/arm64").as_deref(), Some("linux/arm64"));
        assert_eq!(chosen("linux/s390x"), None);
        assert_eq!(chosen("windows/amd64"), None);
        assert!(platform("amd64").accepts(&platform("386")) && platform("arm64").accepts(&platform("arm")));
        assert!(
            !platform("amd64").accepts(&platform("linux/amd64/v3")),
            "the image may use instructions that the CPU does not have"
        );
        assert!(platform("amd64").accepts(&Platform::default()));
    }
}
