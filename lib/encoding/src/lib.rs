//! The encoding used on disk, in Raft entries and in messages between nodes.
//!
//! A value is encoded as one byte with the format version, followed by bincode 2 with a fixed
//! configuration (little endian, variable-length integers).
//!
//! New fields and enum variants do not need a new format version (see [`extensible`]). Any other
//! change of a type does. Data with another version is rejected.
//!
//! This is the only crate that uses bincode, which is no longer maintained. All other code uses
//! the traits and derive macros that this crate exports.
//!
//! `docs/design/store.md` explains the design.

// The code that the derive macros generate refers to this crate as `skep_encoding`.
extern crate self as skep_encoding;

pub mod extensible;

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
pub use bincode::de::Decode;
pub use bincode::enc::Encode;
pub use skep_encoding_derive::{Decode, Encode, Extensible};

/// The types that implementations of `Encode` and `Decode` need.
pub mod codec {
    pub use bincode::de::Decoder;
    pub use bincode::enc::Encoder;
    pub use bincode::error::{DecodeError, EncodeError};
}

/// The format version that this build reads and writes. Lower ones were only used before the
/// first release.
pub const FORMAT_VERSION: u8 = 10;

/// Maximum size of a decoded value in bytes. Limits the memory that a length in invalid data can
/// allocate.
pub const DECODED_LEN_MAX: usize = 64 << 20;

const CONFIG: Configuration<LittleEndian, Varint, Limit<DECODED_LEN_MAX>> =
    bincode::config::standard().with_limit::<DECODED_LEN_MAX>();

/// The reason why data cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("the data is empty")]
    Empty,
    #[error("the data has format {found}, this version of skep reads {FORMAT_VERSION}: upgrade skep on this node")]
    Newer { found: u8 },
    #[error("the data has format {found}, which only development builds before Skep 0.1 can read")]
    Older { found: u8 },
    #[error("the data is damaged")]
    Damaged(#[source] bincode::error::DecodeError),
    #[error("the data has {0} trailing bytes")]
    Trailing(usize),
}

/// Encodes a value.
pub fn encode<T: Encode>(value: &T) -> Vec<u8> {
    let mut bytes = vec![FORMAT_VERSION];
    bincode::encode_into_std_write(value, &mut bytes, bincode::config::standard())
        .expect("writing to memory does not fail");
    bytes
}

/// Encodes a list item by item. The result is the same as that of [`encode`] for a `Vec` of all
/// items.
#[derive(Debug, Default)]
pub struct ListEncoder {
    items: Vec<u8>,
    count: u64,
}

impl ListEncoder {
    pub fn push<T: Encode>(&mut self, item: &T) {
        bincode::encode_into_std_write(item, &mut self.items, bincode::config::standard())
            .expect("writing to memory does not fail");
        self.count += 1;
    }

    /// Returns the total size of the encoded items in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.items.len()
    }

    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        let mut bytes = encode(&self.count);
        bytes.extend_from_slice(&self.items);
        bytes
    }
}

/// Decodes a value encoded by [`encode`].
pub fn decode<T: Decode<()>>(bytes: &[u8]) -> Result<T, DecodeError> {
    let body = body(bytes)?;
    let (value, len) = bincode::decode_from_slice(body, CONFIG).map_err(DecodeError::Damaged)?;
    reject_trailing_bytes(value, body.len() - len)
}

/// Encodes a value whose type only supports serde, such as the types of the Raft library.
pub fn encode_serde<T: serde::Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = vec![FORMAT_VERSION];
    bincode::serde::encode_into_std_write(value, &mut bytes, bincode::config::standard())
        .expect("writing to memory does not fail");
    bytes
}

/// Decodes a value encoded by [`encode_serde`].
pub fn decode_serde<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let body = body(bytes)?;
    let (value, len) = bincode::serde::decode_from_slice(body, CONFIG).map_err(DecodeError::Damaged)?;
    reject_trailing_bytes(value, body.len() - len)
}

fn body(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty),
        Some((&FORMAT_VERSION, body)) => Ok(body),
        Some((&found, _)) if found < FORMAT_VERSION => Err(DecodeError::Older { found }),
        Some((&found, _)) => Err(DecodeError::Newer { found }),
    }
}

fn reject_trailing_bytes<T>(value: T, left: usize) -> Result<T, DecodeError> {
    if left == 0 { Ok(value) } else { Err(DecodeError::Trailing(left)) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn newer_format_asks_for_an_upgrade() {
        let error = decode::<u64>(&[FORMAT_VERSION + 1, 0]).unwrap_err();
        assert!(error.to_string().contains("upgrade skep"), "{error}");
    }

    #[test]
    fn formats_of_development_builds_are_refused() {
        for format in 1..FORMAT_VERSION {
            assert_matches!(decode::<u64>(&[format, 0]), Err(DecodeError::Older { found }) if found == format);
        }
    }

    #[test]
    fn list_encoder_produces_the_same_bytes_as_a_vec() {
        for count in [0, 1, 250, 251, 70_000] {
            let items: Vec<(u32, String)> = (0..count).map(|n| (n, n.to_string())).collect();
            let mut list = ListEncoder::default();
            items.iter().for_each(|item| list.push(item));
            assert!(list.len_bytes() >= items.len());
            assert!(list.finish() == encode(&items), "{count} items");
        }
    }

    #[test]
    fn truncated_data_and_trailing_bytes_are_rejected() {
        let mut bytes = encode(&("web".to_owned(), 7u64));
        bytes.push(0);
        assert_matches!(decode::<(String, u64)>(&bytes), Err(DecodeError::Trailing(1)));
        bytes.truncate(3);
        assert_matches!(decode::<(String, u64)>(&bytes), Err(DecodeError::Damaged(_)));
        assert_matches!(decode::<u8>(&[]), Err(DecodeError::Empty));
    }

    #[test]
    fn a_length_beyond_the_limit_allocates_nothing() {
        let huge = [FORMAT_VERSION, 253, 0, 0, 0, 0, 0, 0, 0, 1];
        assert!(decode::<Vec<u8>>(&huge).is_err());
    }

    #[test]
    fn fixed_types_are_encoded_without_a_length() {
        #[derive(Debug, PartialEq, Encode, Decode)]
        enum Message<T> {
            Empty,
            Pair { number: u16, value: T },
        }
        let messages = vec![Message::Empty, Message::Pair { number: 300, value: true }];
        let bytes = [FORMAT_VERSION, 2, 0, 1, 251, 44, 1, 1];
        assert_eq!(encode(&messages), bytes);
        assert_eq!(decode::<Vec<Message<bool>>>(&bytes).unwrap(), messages);
    }
}
