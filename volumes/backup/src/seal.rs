//! Encrypts the cluster's state inside a repository.
//!
//! Nodes that make backups have the repository's master key, but must neither read nor forge the
//! cluster's secrets. The state is therefore encrypted once more, with the user's key.
//!
//! The format is a version byte, a random salt, and the records as frames in ChaCha20-Poly1305.

use chacha20poly1305::aead::Aead as _;
use chacha20poly1305::{ChaCha20Poly1305, KeyInit as _, Nonce};
use skep_model::SecretBytes;
use zeroize::Zeroizing;

use crate::frames;

const FORMAT: u8 = 1;
const SALT_LEN: usize = 32;
/// The parameters log2(N), r and p of scrypt. The key may be a weak password, so guessing it must
/// take about as long as with restic's key file. They need 32 MiB of memory.
const SCRYPT_COST: (u8, u32, u32) = (15, 8, 4);

/// Encrypts records. Blocks for about half a second.
#[must_use]
pub fn seal(key: &SecretBytes, records: &[SecretBytes]) -> Vec<u8> {
    let mut plain = Zeroizing::new(Vec::with_capacity(records.iter().map(|record| record.len() + 4).sum()));
    for record in records {
        frames::write(&mut *plain, record.expose()).expect("a record is shorter than 4 GiB");
    }
    let salt: [u8; SALT_LEN] = rand::random();
    // Each salt gives another key, so the nonce can be fixed.
    let sealed = cipher(key, &salt).encrypt(&Nonce::default(), plain.as_slice()).expect("the state fits into memory");
    [&[FORMAT], &salt[..], &sealed].concat()
}

/// Returns the records, or `None` if they were not sealed with this key. Blocks like [`seal`].
#[must_use]
pub fn unseal(key: &SecretBytes, sealed: &[u8]) -> Option<Vec<SecretBytes>> {
    let (salt, sealed) = sealed.strip_prefix(&[FORMAT])?.split_at_checked(SALT_LEN)?;
    let plain = Zeroizing::new(cipher(key, salt).decrypt(&Nonce::default(), sealed).ok()?);
    let mut rest = plain.as_slice();
    let mut records = Vec::new();
    while !rest.is_empty() {
        records.push(SecretBytes::new(frames::read(&mut rest, plain.len()).ok()?));
    }
    Some(records)
}

fn cipher(key: &SecretBytes, salt: &[u8]) -> ChaCha20Poly1305 {
    let (log_n, r, p) = SCRYPT_COST;
    let params = scrypt::Params::new(log_n, r, p);
    let mut derived = Zeroizing::new([0; 32]);
    let params = params.expect("the parameters are valid");
    scrypt::scrypt(key.expose(), salt, &params, &mut *derived).expect("the length of the key is valid");
    ChaCha20Poly1305::new((&*derived).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_unseals() {
        let [key, other, secret] = ["key", "other", "hunter2"].map(|text| SecretBytes::new(text.into()));
        let records = [SecretBytes::default(), secret];
        let sealed = seal(&key, &records);
        assert!(!sealed.windows(7).any(|window| window == b"hunter2"));
        assert_eq!(unseal(&key, &sealed).unwrap(), records);
        assert_eq!(unseal(&other, &sealed), None);
        assert_eq!(unseal(&key, &sealed[..SALT_LEN]), None);
    }
}
