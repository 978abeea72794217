//! Digests identify image configurations, layers and manifests.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

const ALGORITHM: &str = "sha256:";
const HEX_LEN: usize = 64;

/// A SHA-256 digest as written in images: `sha256:` and 64 lower-case hex digits.
///
/// The image store uses digests as file names. Strings from registries, archives, requests and
/// stored files must be parsed into this type first, so that no such string can refer to a file
/// outside the store.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(String);

/// The error for a string that is not a digest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid digest {0:?}: must be \"sha256:\" and 64 lower-case hex digits")]
pub struct DigestError(String);

/// Maximum number of characters of an invalid digest that an error message shows.
const SHOWN_CHARS_MAX: usize = 100;

/// Computes a [`Digest`] incrementally. Many servers lack the CPU's SHA instructions, and without them, `ring` is much
/// faster than `sha2`.
#[derive(Clone)]
pub(crate) struct Sha256(ring::digest::Context);

impl Sha256 {
    pub(crate) fn new() -> Self {
        Self(ring::digest::Context::new(&ring::digest::SHA256))
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }
}

impl Digest {
    /// Returns the digest of some bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut hash = Sha256::new();
        hash.update(bytes);
        Self::finish(hash)
    }

    /// Returns the digest of the bytes that were written to a hasher.
    pub(crate) fn finish(hash: Sha256) -> Self {
        Self(format!("{ALGORITHM}{}", hex::encode(hash.0.finish())))
    }

    /// Returns the 64 hex digits.
    #[must_use]
    pub fn hex(&self) -> &str {
        &self.0[ALGORITHM.len()..]
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Digest {
    type Error = DigestError;

    fn try_from(text: String) -> Result<Self, DigestError> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let hex = text.strip_prefix(ALGORITHM);
        if hex.is_some_and(|hex| hex.len() == HEX_LEN && hex.bytes().all(is_digit)) {
            Ok(Self(text))
        } else {
            Err(DigestError(text.chars().take(SHOWN_CHARS_MAX).collect()))
        }
    }
}

impl FromStr for Digest {
    type Err = DigestError;

    fn from_str(text: &str) -> Result<Self, DigestError> {
        text.to_owned().try_into()
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.0
    }
}

impl Deref for Digest {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Digest {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sha256_digests_in_lower_case_are_accepted() {
        let hex = "0123456789abcdef".repeat(4);
        let good = format!("sha256:{hex}");
        assert_eq!(good.parse::<Digest>().unwrap().hex(), hex);
        assert_eq!(serde_json::to_string(&good.parse::<Digest>().unwrap()).unwrap(), format!("{good:?}"));
        let cases = [
            String::new(),
            "sha256:".into(),
            hex.clone(),
            format!("sha256:{}", &hex[1..]),
            format!("sha256:{hex}0"),
            format!("sha256:{}", hex.to_uppercase()),
            format!("sha512:{hex}{hex}"),
            format!("sha256:{}/../../../../etc", &hex[..46]),
            "sha256:../../../../etc".into(),
            format!("sha256:{}\n", &hex[1..]),
            format!("sha256:{}é", &hex[2..]),
        ];
        for text in cases {
            assert!(text.parse::<Digest>().is_err(), "{text:?}");
            assert!(serde_json::from_value::<Digest>(text.clone().into()).is_err(), "{text:?}");
        }
    }
}
