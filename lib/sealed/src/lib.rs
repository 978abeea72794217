//! Encrypts values with libsodium's [sealed box], so that they can be kept in a repository.
//!
//! A sealed value is `SEALED[box1.<key ID>.<sealed box in Base64>]`. It may be part of a longer text.
//!
//! [sealed box]: https://doc.libsodium.org/public-key_cryptography/sealed_boxes

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use crypto_box::aead::OsRng;
use ring::hmac;
use skep_secret_bytes::sealed_values;

/// The start of the only kind of sealed value that this version knows.
const START: &str = "SEALED[box1.";
/// The number of characters of the public key that form the key ID.
const KEY_ID_LEN: usize = 8;

/// The reason why a sealed value cannot be opened.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("it was sealed with another key")]
    OtherKey,
    #[error("it is incomplete or damaged")]
    Damaged,
    #[error("it has a format that this version of Skep does not know")]
    UnknownKind,
}

/// An X25519 private key.
pub struct SealingKey(crypto_box::SecretKey);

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
        Self(crypto_box::SecretKey::from_slice(secret.as_ref()).expect("any 32 bytes are a key"))
    }

    /// Returns the public key in Base64.
    #[must_use]
    pub fn recipient(&self) -> String {
        BASE64_STANDARD.encode(self.0.public_key())
    }

    /// Returns the start of the public key. It protects nothing: it only tells a wrong key from a damaged value.
    fn id(&self) -> String {
        self.recipient()[..KEY_ID_LEN].to_owned()
    }

    /// Returns `SEALED[…]` for a value.
    #[must_use]
    pub fn seal(&self, value: &[u8]) -> String {
        let sealed_box = self.0.public_key().seal(&mut OsRng, value).expect("encryption in memory cannot fail");
        format!("{START}{}.{}]", self.id(), BASE64_STANDARD.encode(sealed_box))
    }

    /// Replaces each sealed value in a text. If the text is one sealed value and a line break, as in a file,
    /// returns only the value.
    pub fn open_all(&self, text: &[u8]) -> Result<Vec<u8>, OpenError> {
        self.open_all_with(None, text, |value| value)
    }

    /// Like [`open_all`](Self::open_all), for a text in which some values may have the key from before a rotation.
    /// `quote` turns each value into the syntax of the text.
    pub fn open_all_with(
        &self,
        previous: Option<&Self>,
        text: &[u8],
        quote: fn(Vec<u8>) -> Vec<u8>,
    ) -> Result<Vec<u8>, OpenError> {
        // Without this check, the encrypted text would be deployed as the password.
        if sealed_values(text).any(|value| !value.starts_with(START.as_bytes())) {
            return Err(OpenError::UnknownKind);
        }

        let mut opened = Vec::new();
        let mut rest = text;
        while let Some(start) = find(rest, START) {
            let is_first_word = start == 0 && rest.len() == text.len();
            opened.extend(&rest[..start]);

            let encoded = &rest[start + START.len()..];
            let end = encoded.iter().position(|&byte| byte == b']').ok_or(OpenError::Damaged)?;
            let key = previous.filter(|key| encoded.starts_with(key.id().as_bytes())).unwrap_or(self);
            opened.extend(quote(key.open(&encoded[..end])?));

            rest = &encoded[end + 1..];
            if is_first_word && rest.trim_ascii().is_empty() {
                return Ok(opened);
            }
        }
        opened.extend(rest);
        Ok(opened)
    }

    fn open(&self, encoded: &[u8]) -> Result<Vec<u8>, OpenError> {
        let Some((key_id, [b'.', base64 @ ..])) = encoded.split_at_checked(KEY_ID_LEN) else {
            return Err(OpenError::Damaged);
        };
        if key_id != self.id().as_bytes() {
            return Err(OpenError::OtherKey);
        }
        let sealed_box = BASE64_STANDARD.decode(base64).map_err(|_| OpenError::Damaged)?;
        self.0.unseal(&sealed_box).map_err(|_| OpenError::Damaged)
    }
}

/// Returns whether a text contains a sealed value of any kind.
#[must_use]
pub fn is_in(text: &[u8]) -> bool {
    sealed_values(text).next().is_some()
}

fn find(text: &[u8], marker: &str) -> Option<usize> {
    text.windows(marker.len()).position(|window| window == marker.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// "hunter2" for the key of "root" and "shop", from libsodium's `crypto_box_seal` through PyNaCl.
    const FROM_LIBSODIUM: &str = "SEALED[box1.0ajmLzGz.\
        +H49lSs3lnDWgwNFDg+v0oDNrdX76r2yfBz8jO79P3+vzPmRvMmzwoePZ6Sq2suJX+m8iAsHoQ==]";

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
    fn keys_and_values_are_those_of_libsodium() {
        let key = SealingKey::derive(b"root", "shop");
        assert_eq!(key.recipient(), "0ajmLzGzkuyeCzdSRQlQswWBGk++1ivSIE9CAor8AWk=");
        assert_eq!(key.open_all(FROM_LIBSODIUM.as_bytes()).unwrap(), b"hunter2");
    }

    #[test]
    fn equal_values_look_different() {
        let key = SealingKey::derive(b"root", "shop");
        assert_ne!(key.seal(b"hunter2"), key.seal(b"hunter2"));
    }

    #[test]
    fn changing_the_key_id_does_not_give_a_value_to_another_application() {
        let shop = SealingKey::derive(b"root", "shop");
        let blog = SealingKey::derive(b"root", "blog");
        let stolen = FROM_LIBSODIUM.replace(&shop.id(), &blog.id());
        assert_eq!(blog.open_all(stolen.as_bytes()), Err(OpenError::Damaged));
    }

    #[test]
    fn changed_and_shortened_values_are_refused() {
        let key = SealingKey::derive(b"root", "shop");
        for index in START.len()..FROM_LIBSODIUM.len() - 1 {
            let mut changed = FROM_LIBSODIUM.as_bytes().to_vec();
            changed[index] ^= 1;
            assert!(key.open_all(&changed).is_err(), "changed at {index}");

            let shortened = format!("{}]", &FROM_LIBSODIUM[..index]);
            assert_eq!(key.open_all(shortened.as_bytes()), Err(OpenError::Damaged), "{shortened}");
        }
    }

    #[test]
    fn values_of_an_unknown_kind_are_refused_instead_of_used_as_text() {
        let key = SealingKey::derive(b"root", "shop");
        for start in ["SEALED[box2.", "SEALED[other.box1.", "SEALED["] {
            let unknown = FROM_LIBSODIUM.replace(START, start);
            for text in [format!("db://{FROM_LIBSODIUM}:{unknown}@db"), unknown] {
                assert!(is_in(text.as_bytes()), "{text}");
                assert_eq!(key.open_all(text.as_bytes()), Err(OpenError::UnknownKind), "{text}");
            }
        }
    }

    #[test]
    fn fuzz_sealed_values() {
        let key = SealingKey::derive(b"root", "shop");
        let key = std::panic::AssertUnwindSafe(&key);
        bolero::check!().with_iterations(100).for_each(|bytes: &[u8]| {
            drop(key.open_all(&[START.as_bytes(), bytes].concat()));
            drop(key.open_all(format!("{START}{}.{}]", key.id(), BASE64_STANDARD.encode(bytes)).as_bytes()));
        });
    }
}
