//! Finds the key shares in a `ClientHello` (RFC 8446, section 4.1.2), which rustls does not reveal.
//!
//! rustls has already validated the message. A wrong result here could only cost a round trip.

use rustls::NamedGroup;

const HANDSHAKE_RECORD: u8 = 22;
const KEY_SHARE_EXTENSION: u16 = 51;
/// The type and length of the message, the legacy version, and the random value.
const FIXED_FIELDS_LEN: usize = 1 + 3 + 2 + 32;

/// Returns the groups for which the client has sent a key share, in its order of preference.
/// `records` are the first bytes of the connection.
pub(crate) fn key_shares(records: &[u8]) -> Option<Vec<NamedGroup>> {
    // The message can be split into several records.
    let mut records = Reader(records);
    let mut message = Vec::new();
    while let Some([HANDSHAKE_RECORD, _, _]) = records.take(3) {
        message.extend_from_slice(records.long_field()?.0);
    }

    let mut hello = Reader(&message);
    hello.take(FIXED_FIELDS_LEN)?;
    let _session_id = hello.short_field()?;
    let _cipher_suites = hello.long_field()?;
    let _compression_methods = hello.short_field()?;
    let mut extensions = hello.long_field()?;
    while extensions.number()? != KEY_SHARE_EXTENSION {
        extensions.long_field()?;
    }

    let mut shares = extensions.long_field()?.long_field()?;
    let mut groups = Vec::new();
    while let Some(group) = shares.number() {
        groups.push(group.into());
        shares.long_field()?;
    }
    Some(groups)
}

/// The bytes that are still to be read.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn number(&mut self) -> Option<u16> {
        self.take(2)?.try_into().ok().map(u16::from_be_bytes)
    }

    /// Reads a field that starts with its length in one byte.
    fn short_field(&mut self) -> Option<Self> {
        let len = *self.take(1)?.first()?;
        self.take(len.into()).map(Self)
    }

    /// Reads a field that starts with its length in two bytes.
    fn long_field(&mut self) -> Option<Self> {
        let len = self.number()?;
        self.take(len.into()).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use rustls::crypto::CryptoProvider;
    use rustls::crypto::ring::kx_group::{SECP256R1, X25519};
    use rustls::{ClientConfig, ClientConnection, RootCertStore};

    use super::*;

    /// Returns the first bytes of a client that supports two groups, and sends a share for P-256.
    fn hello(max_fragment_size: Option<usize>) -> Vec<u8> {
        #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
        let provider =
            CryptoProvider { kx_groups: vec![SECP256R1, X25519], ..rustls::crypto::ring::default_provider() };
        let builder = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions();
        let mut config = builder.unwrap().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        config.max_fragment_size = max_fragment_size;
        let mut client = ClientConnection::new(config.into(), "a.test".try_into().unwrap()).unwrap();
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        bytes
    }

    #[test]
    fn shares_are_found_in_one_or_several_records() {
        for max_fragment_size in [None, Some(40)] {
            assert_eq!(key_shares(&hello(max_fragment_size)), Some(vec![NamedGroup::secp256r1]));
        }
    }

    #[test]
    fn fuzz_client_hello() {
        let valid = hello(None);
        bolero::check!().with_iterations(2_000).with_type::<Vec<(u8, u8)>>().for_each(|changes| {
            let mut bytes = valid.clone();
            for &(index, value) in changes {
                bytes[usize::from(index) % valid.len()] = value;
            }
            drop(key_shares(&bytes));
        });
    }
}
