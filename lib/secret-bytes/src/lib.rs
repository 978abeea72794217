//! Secret bytes, which are erased from memory on drop and omitted from debug output.

mod sealed;

use std::fmt;

use base64::prelude::BASE64_STANDARD;
use base64::{DecodeError, Engine as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_encoding::{Decode, Encode, codec};
use zeroize::Zeroizing;

pub use self::sealed::sealed_values;

/// The content of a secret, or a private key. Encoded as Base64 in JSON, as in the Engine API.
#[derive(Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(with = "String"))]
pub struct SecretBytes(Zeroizing<Vec<u8>>);

impl SecretBytes {
    #[must_use]
    pub fn new(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Returns the bytes. The caller must not log them or store them in plain text.
    #[must_use]
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

impl Serialize for SecretBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(self.expose()))
    }
}

impl<'de> Deserialize<'de> for SecretBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        BASE64_STANDARD.decode(text).map(Self::new).map_err(|error| match error {
            // Some clients look for this exact message.
            DecodeError::InvalidByte(offset, _) => {
                serde::de::Error::custom(format!("illegal base64 data at input byte {offset}"))
            }
            other => serde::de::Error::custom(other),
        })
    }
}

impl Encode for SecretBytes {
    fn encode<E: codec::Encoder>(&self, encoder: &mut E) -> Result<(), codec::EncodeError> {
        self.0.as_slice().encode(encoder)
    }
}

impl<C> Decode<C> for SecretBytes {
    fn decode<D: codec::Decoder<Context = C>>(decoder: &mut D) -> Result<Self, codec::DecodeError> {
        Vec::<u8>::decode(decoder).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_never_printed() {
        assert_eq!(format!("{:?}", SecretBytes::new(b"hunter2".to_vec())), "[secret]");
    }
}
