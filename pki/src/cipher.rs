//! Authenticated encryption of data at rest, with XChaCha20-Poly1305.

use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use zeroize::Zeroizing;

/// Length of a key in bytes.
pub(crate) const KEY_LEN: usize = 32;
const NONCE_LEN: usize = 24;

/// A key for encrypting and decrypting data.
#[derive(Clone)]
pub struct Cipher(XChaCha20Poly1305);

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Cipher([secret])")
    }
}

impl Cipher {
    #[must_use]
    pub fn new(key: &[u8; KEY_LEN]) -> Self {
        Self(XChaCha20Poly1305::new(key.into()))
    }

    /// Encrypts `plain`. Returns a random nonce followed by the ciphertext.
    ///
    /// `context` identifies the data, for example by its file name. It is not part of the result,
    /// but decryption fails with a different context. This prevents attackers from swapping
    /// encrypted files.
    #[must_use]
    pub fn seal(&self, context: &[u8], plain: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let payload = Payload { msg: plain, aad: context };
        let sealed = self.0.encrypt(&XNonce::from(nonce), payload).expect("the cipher allows 256 GB");
        [nonce.as_slice(), &sealed].concat()
    }

    /// Decrypts the result of [`seal`](Self::seal). Returns `None` if the data was changed, or if
    /// the key or the context is wrong.
    #[must_use]
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let payload = Payload { msg: body, aad: context };
        self.0.decrypt(&XNonce::from(*nonce), payload).ok().map(Zeroizing::new)
    }
}
