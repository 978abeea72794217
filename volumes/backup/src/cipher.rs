//! Encrypts and decrypts the files and blobs of a repository, as restic's design document describes it.
//!
//! `rustic_core` keeps this to itself, and only reads a blob from one of the places that the index names.

use std::io::Read as _;

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::Aead as _;
use rustic_core::repofile::MasterKey;
use serde::de::DeserializeOwned;
use skep_model::SecretBytes;
use zeroize::Zeroizing;

use crate::outcome::{Result, permanent};

const NONCE_LEN: usize = 16;
/// The number of bytes that the encryption adds: a nonce and a tag.
pub(crate) const OVERHEAD_LEN: usize = 32;
/// The first byte of a file whose JSON is compressed.
pub(crate) const COMPRESSED: u8 = 2;

/// The master key of a repository.
pub(crate) struct Cipher(Zeroizing<[u8; 64]>);

impl Default for Cipher {
    fn default() -> Self {
        Self(Zeroizing::new([0; 64]))
    }
}

impl Cipher {
    /// Parses a key in restic's JSON format.
    pub(crate) fn new(master_key: &SecretBytes) -> Result<Self> {
        let invalid = || permanent("the master key is invalid");
        let MasterKey { encrypt, mac } = serde_json::from_slice(master_key.expose()).map_err(|_| invalid())?;
        let key = Zeroizing::new([encrypt, mac.k, mac.r].concat());
        Ok(Self(Zeroizing::new(key.as_slice().try_into().map_err(|_| invalid())?)))
    }

    fn aead(&self) -> Aes256CtrPoly1305Aes {
        Aes256CtrPoly1305Aes::new((&*self.0).into())
    }

    pub(crate) fn encrypt(&self, plain: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let sealed = self.aead().encrypt((&nonce).into(), plain).expect("the data fits into memory");
        [&nonce[..], &sealed].concat()
    }

    /// Returns `None` if the data is damaged.
    pub(crate) fn decrypt(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = stored.split_first_chunk::<NONCE_LEN>()?;
        self.aead().decrypt(nonce.into(), sealed).ok()
    }

    /// Decodes a snapshot or an index file. Returns `None` if it is damaged, or if it expands to more than
    /// `len_max` bytes.
    pub(crate) fn decode_file<T: DeserializeOwned>(&self, stored: &[u8], len_max: usize) -> Option<T> {
        let plain = self.decrypt(stored)?;
        let json = match plain.split_first()? {
            (&COMPRESSED, compressed) => decompress(compressed, len_max)?,
            (b'{', _) => plain,
            _ => return None,
        };
        serde_json::from_slice(&json).ok()
    }
}

/// Returns `None` if the data is damaged, or expands to more than `len_max` bytes.
pub(crate) fn decompress(compressed: &[u8], len_max: usize) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    let decoder = zstd::Decoder::with_buffer(compressed).ok()?;
    decoder.take(len_max as u64 + 1).read_to_end(&mut plain).ok()?;
    (plain.len() <= len_max).then_some(plain)
}
