//! Object IDs: 128 random bits, formatted as 25 characters in base 36, as in Swarm.
//!
//! Each kind of object has its own ID type, so that the compiler detects mix-ups.

/// Length of an ID in text form.
pub const ID_CHARS: usize = 25;

const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// The error for text that is not an ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID {0:?}: must be 25 characters of 0-9 and a-z")]
pub struct ParseIdError(pub String);

/// Formats `value` in base 36, most significant digit first, padded to 25 characters.
pub(crate) fn to_base36(mut value: u128) -> [u8; ID_CHARS] {
    let mut text = [b'0'; ID_CHARS];
    for digit in text.iter_mut().rev() {
        *digit = DIGITS[(value % 36) as usize];
        value /= 36;
    }
    text
}

pub(crate) fn from_base36(text: &str) -> Option<u128> {
    if text.len() != ID_CHARS {
        return None;
    }
    text.bytes().try_fold(0u128, |value, byte| {
        let digit = DIGITS.iter().position(|&d| d == byte)?;
        value.checked_mul(36)?.checked_add(digit as u128)
    })
}

/// Returns whether `text` has the form of the ID of a container or an exec: 64 hexadecimal digits.
#[must_use]
pub fn is_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Defines ID types.
macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, crate::encoding::Encode, crate::encoding::Decode)]
        pub struct $name(u128);

        impl $name {
            /// Generates a random ID.
            #[must_use]
            pub fn random() -> Self {
                Self(rand::random())
            }

            /// Creates an ID from a number, for tests and reproducible simulations.
            #[must_use]
            pub const fn from_u128(value: u128) -> Self {
                Self(value)
            }

            /// Returns the bytes of the ID, for [`from_bytes`](Self::from_bytes).
            #[must_use]
            pub const fn to_bytes(self) -> [u8; 16] {
                self.0.to_be_bytes()
            }

            /// Creates an ID from its bytes. Returns `None` unless there are 16.
            #[must_use]
            pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
                bytes.try_into().ok().map(|bytes| Self(u128::from_be_bytes(bytes)))
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(std::str::from_utf8(&crate::id::to_base36(self.0)).map_err(|_| std::fmt::Error)?)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(self, f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = crate::id::ParseIdError;
            fn from_str(text: &str) -> Result<Self, crate::id::ParseIdError> {
                crate::id::from_base36(text).map(Self).ok_or_else(|| crate::id::ParseIdError(text.to_owned()))
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}
pub(crate) use ids;

ids! {
    /// The ID of a cluster, used as organization (O) in its certificates.
    ClusterId,
    /// The ID of a node, used as common name (CN) in its certificate.
    NodeId,
    /// The ID of a receiver of alerts.
    AlertReceiverId,
    /// The ID of an operation.
    OperationId,
    /// The ID of a service.
    ServiceId,
    /// The ID of a task. Never reused.
    TaskId,
    /// The ID of a secret.
    SecretId,
    /// The ID of a config.
    ConfigId,
    /// The ID of a network.
    NetworkId,
    /// The ID of the attachment of a standalone container to a network.
    AttachmentId,
    /// The ID of a cluster volume.
    CsiVolumeId,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ids_round_trip(value: u128) {
            let id = NodeId::from_u128(value);
            prop_assert_eq!(id.to_string().len(), ID_CHARS);
            prop_assert_eq!(id.to_string().parse::<NodeId>(), Ok(id));
            prop_assert_eq!(NodeId::from_bytes(&id.to_bytes()), Some(id));
        }
    }

    #[test]
    fn invalid_ids_are_rejected() {
        for text in ["", "abc", "0123456789012345678901234A", "zzzzzzzzzzzzzzzzzzzzzzzzz"] {
            assert!(text.parse::<TaskId>().is_err(), "{text:?}");
        }
    }
}
