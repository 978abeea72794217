//! Encrypts values with [age](https://age-encryption.org/v1), so that they can be kept in a repository.
//!
//! A sealed value is `SEALED[…]`, with an age file in Base64 between the brackets. It may be part of a longer text.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::hmac;

const START: &str = "SEALED[";
/// The beginning of each age file, `age-encryption.org`, in Base64. Other text after [`START`] is left alone.
const AGE_HEADER: &str = "YWdlLWVuY3J5cHRpb24ub3Jn";

/// The reason why a sealed value cannot be opened.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("it was sealed with another key")]
    OtherKey,
    #[error("it is incomplete or damaged")]
    Damaged,
}

/// An X25519 identity of age.
pub struct SealingKey(age::x25519::Identity);

impl std::fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SealingKey").field(&self.recipient()).finish()
    }
}

impl SealingKey {
    /// Returns the key for one purpose. It reveals neither `root` nor the key for another purpose.
    #[must_use]
    pub fn derive(root: &[u8], purpose: &str) -> Self {
        let secret = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, root), purpose.as_bytes());
        let prefix = bech32::Hrp::parse_unchecked("AGE-SECRET-KEY-");
        let text = bech32::encode_upper::<bech32::Bech32>(prefix, secret.as_ref()).expect("32 bytes fit into Bech32");
        Self(text.parse().expect("any 32 bytes are an identity"))
    }

    /// Returns the public key for `age --recipient`.
    #[must_use]
    pub fn recipient(&self) -> String {
        self.0.to_public().to_string()
    }

    /// Returns `SEALED[…]` for a value.
    #[must_use]
    pub fn seal(&self, value: &[u8]) -> String {
        let file = age::encrypt(&self.0.to_public(), value).expect("encryption in memory cannot fail");
        format!("{START}{}]", BASE64_STANDARD.encode(file))
    }

    /// Replaces each sealed value in a text. If the text is one sealed value and a line break, as in a file,
    /// returns only the value.
    pub fn open_all(&self, text: &[u8]) -> Result<Vec<u8>, OpenError> {
        let mut opened = Vec::new();
        let mut rest = text;
        while let Some(start) = find(rest) {
            let is_first_word = start == 0 && rest.len() == text.len();
            opened.extend(&rest[..start]);

            let encoded = &rest[start + START.len()..];
            let end = encoded.iter().position(|&byte| byte == b']').ok_or(OpenError::Damaged)?;
            opened.extend(self.open(&encoded[..end])?);

            rest = &encoded[end + 1..];
            if is_first_word && rest.trim_ascii().is_empty() {
                return Ok(opened);
            }
        }
        opened.extend(rest);
        Ok(opened)
    }

    fn open(&self, encoded: &[u8]) -> Result<Vec<u8>, OpenError> {
        let file = BASE64_STANDARD.decode(encoded).map_err(|_| OpenError::Damaged)?;
        age::decrypt(&self.0, &file).map_err(|error| match error {
            age::DecryptError::NoMatchingKeys => OpenError::OtherKey,
            _ => OpenError::Damaged,
        })
    }
}

/// Returns whether a text contains a sealed value.
#[must_use]
pub fn is_in(text: &[u8]) -> bool {
    find(text).is_some()
}

fn find(text: &[u8]) -> Option<usize> {
    let marker = [START, AGE_HEADER].concat();
    text.windows(marker.len()).position(|window| window == marker.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_opened_wherever_they_are_and_only_with_their_key() {
        let key = SealingKey::derive(b"root", "shop");
        let sealed = key.seal(b"p\xffss");
        let open = |text: String| key.open_all(text.as_bytes());
        assert_eq!(open(format!("{sealed}\n")).unwrap(), b"p\xffss");
        assert_eq!(open(format!("db://a:{sealed}@b/{sealed}\n")).unwrap(), b"db://a:p\xffss@b/p\xffss\n");
        assert_eq!(open("SEALED[fate]".to_owned()).unwrap(), b"SEALED[fate]");
        assert_eq!(open(sealed[..sealed.len() - 1].to_owned()), Err(OpenError::Damaged));
        assert_eq!(open(format!("{}]", &sealed[..sealed.len() - 9])), Err(OpenError::Damaged));

        for other in [SealingKey::derive(b"root", "blog"), SealingKey::derive(b"other", "shop")] {
            assert_eq!(other.open_all(sealed.as_bytes()), Err(OpenError::OtherKey));
        }
    }

    #[test]
    fn fuzz_sealed_values() {
        let key = SealingKey::derive(b"root", "shop");
        let key = std::panic::AssertUnwindSafe(&key);
        bolero::check!().with_iterations(100).for_each(|bytes: &[u8]| {
            drop(key.open_all(&[START.as_bytes(), AGE_HEADER.as_bytes(), bytes].concat()));
        });
    }
}
