//! Join tokens in Swarm's format: `SWMTKN-1-<digest of the root CA>-<secret>`.
//!
//! Both parts are in base 36. The digest has 50 characters, and the 16-byte secret has 25.

use std::fmt;
use std::str::FromStr;

use num_bigint::BigUint;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::ca::CaDigest;

/// A join token: the secret that allows a node to join, and the digest of the root CA that it must
/// trust.
#[derive(Clone)]
pub struct JoinToken {
    digest: CaDigest,
    secret: Zeroizing<[u8; 16]>,
}

/// The reason why a join token is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    #[error("invalid join token: expected SWMTKN-1-…-…; get it from 'swarm join-token' on a manager")]
    Malformed,
    #[error(
        "invalid join token: it is too short and may be incomplete; copy all of it from 'swarm join-token' on a manager"
    )]
    Incomplete,
    #[error("join tokens of version {0} are not supported: expected version 1")]
    Version(String),
}

const DIGEST_CHARS: usize = 50;
const SECRET_CHARS: usize = 25;

impl JoinToken {
    /// Generates a token for the swarm whose root CA has this digest.
    #[must_use]
    pub fn generate(digest: CaDigest) -> Self {
        Self { digest, secret: Zeroizing::new(rand::random()) }
    }

    #[must_use]
    pub const fn ca_digest(&self) -> CaDigest {
        self.digest
    }

    /// Compares two tokens in constant time.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        (self.secret.as_slice().ct_eq(other.secret.as_slice()) & self.digest.0.ct_eq(&other.digest.0)).into()
    }

    /// Returns the token as text.
    #[must_use]
    pub fn expose(&self) -> String {
        let secret = BigUint::from_bytes_be(self.secret.as_slice()).to_str_radix(36);
        format!("SWMTKN-1-{}-{secret:0>25}", self.digest)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({}, [secret])", self.digest)
    }
}

fn decode<const N: usize>(text: &str, chars: usize) -> Option<[u8; N]> {
    // `parse_bytes` would also accept upper case, signs and underscores.
    if text.len() != chars || !text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'z')) {
        return None;
    }
    let bytes = BigUint::parse_bytes(text.as_bytes(), 36)?.to_bytes_be();
    let mut padded = [0; N];
    padded.get_mut(N.checked_sub(bytes.len())?..)?.copy_from_slice(&bytes);
    Some(padded)
}

impl FromStr for JoinToken {
    type Err = JoinTokenError;

    fn from_str(text: &str) -> Result<Self, JoinTokenError> {
        let parts: Vec<&str> = text.trim().split('-').collect();
        match parts.as_slice() {
            ["SWMTKN", "1", rest @ ..] if rest.concat().len() < DIGEST_CHARS + SECRET_CHARS => {
                Err(JoinTokenError::Incomplete)
            }
            ["SWMTKN", "1", digest, secret] => {
                let digest = decode(digest, DIGEST_CHARS).ok_or(JoinTokenError::Malformed)?;
                let secret = decode(secret, SECRET_CHARS).ok_or(JoinTokenError::Malformed)?;
                Ok(Self { digest: CaDigest(digest), secret: Zeroizing::new(secret) })
            }
            ["SWMTKN", version, ..] if *version != "1" => Err(JoinTokenError::Version((*version).to_owned())),
            _ => Err(JoinTokenError::Malformed),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn tokens_round_trip_in_docker_format() {
        for _ in 0..100 {
            let token = JoinToken::generate(CaDigest(rand::random()));
            let text = token.expose();
            let lens: Vec<_> = text.split('-').map(str::len).collect();
            assert_eq!(lens, [6, 1, 50, 25], "{text}");
            assert!(text.parse::<JoinToken>().unwrap().matches(&token));
            assert!(!JoinToken::generate(token.digest).matches(&token));
        }
    }

    #[test]
    fn invalid_tokens_are_rejected() {
        for text in ["", "hello", &"SWMTKN-1-".repeat(20)] {
            assert_eq!(text.parse::<JoinToken>().unwrap_err(), JoinTokenError::Malformed, "{text}");
        }
        let high = format!("SWMTKN-1-{}-{}", "z".repeat(50), "z".repeat(25));
        assert_eq!(high.parse::<JoinToken>().unwrap_err(), JoinTokenError::Malformed);
        let separated = format!("SWMTKN-1-{:0>50}-{:0>25}", "1_0", "1_0");
        assert_eq!(separated.parse::<JoinToken>().unwrap_err(), JoinTokenError::Malformed);
        assert_matches!("SWMTKN-2-1-a-b".parse::<JoinToken>(), Err(JoinTokenError::Version(_)));
    }

    #[test]
    fn truncated_token_is_reported_as_incomplete() {
        let token = JoinToken::generate(CaDigest(rand::random())).expose();
        for text in [&token[..token.len() - 1], "SWMTKN-1-abc-def", "SWMTKN-1"] {
            assert_eq!(text.parse::<JoinToken>().unwrap_err(), JoinTokenError::Incomplete, "{text}");
        }
    }
}
