//! Encryption of a manager's private keys on disk, if autolock is enabled (`--autolock`).
//!
//! Each manager has its own random key, the [`KeyLock`], to encrypt its key files. The [`KeyLock`]
//! is stored in another file, encrypted with the [`UnlockKey`] that users enter. A new unlock key
//! therefore only requires replacing one file, which happens atomically.
//!
//! A crash while autolock is being enabled or disabled can leave some files encrypted and others
//! not. Both kinds can be read.
//!
//! A manager that was stopped while the unlock key changed needs the old one for its next start. Enabling autolock does
//! not change the key of the log, because that would not protect a copy of the disk that was made before.

use std::fs;
use std::path::Path;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use skep_model::SecretBytes;
use zeroize::Zeroizing;

use crate::cipher::{Cipher, KEY_LEN};
use crate::identity_error::IdentityError;

const PREFIX: &str = "SWMKEY-1-";
const HEADER: &str = "skep-locked 1";
/// The encryption context for the file with the [`KeyLock`].
const LOCK: &str = "lock";

/// The reason why data cannot be decrypted.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("expected {PREFIX} followed by 43 characters: get it from 'swarm unlock-key' on another manager")]
    InvalidKey,
    #[error("cannot decrypt {0}: the key is wrong, or the file was modified")]
    Decrypt(String),
    #[error(transparent)]
    File(#[from] IdentityError),
}

/// The key that users enter to unlock a manager after a restart. All managers of a swarm have the
/// same unlock key.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlockKey(Zeroizing<[u8; KEY_LEN]>);

impl UnlockKey {
    #[must_use]
    pub fn generate() -> Self {
        Self(Zeroizing::new(rand::random()))
    }

    /// Returns the key as text.
    #[must_use]
    pub fn expose(&self) -> SecretBytes {
        SecretBytes::new(format!("{PREFIX}{}", BASE64_STANDARD_NO_PAD.encode(*self.0)).into_bytes())
    }
}

impl std::fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("UnlockKey([secret])")
    }
}

impl FromStr for UnlockKey {
    type Err = LockError;

    fn from_str(text: &str) -> Result<Self, LockError> {
        let encoded = text.trim().strip_prefix(PREFIX).ok_or(LockError::InvalidKey)?;
        let bytes = Zeroizing::new(BASE64_STANDARD_NO_PAD.decode(encoded).map_err(|_| LockError::InvalidKey)?);
        let bytes = bytes.as_slice().try_into().map_err(|_| LockError::InvalidKey)?;
        Ok(Self(Zeroizing::new(bytes)))
    }
}

/// The key that encrypts a manager's key files.
#[derive(Clone)]
pub struct KeyLock(Zeroizing<[u8; KEY_LEN]>);

impl std::fmt::Debug for KeyLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyLock([secret])")
    }
}

impl KeyLock {
    #[must_use]
    pub fn generate() -> Self {
        Self(Zeroizing::new(rand::random()))
    }

    /// Reads the lock from the file at `path`, and decrypts it with `key`.
    ///
    /// # Errors
    ///
    /// - [`LockError::File`] if the file cannot be read.
    /// - [`LockError::Decrypt`] if `key` is wrong, or the file was modified.
    pub fn load(path: &Path, key: &UnlockKey) -> Result<Self, LockError> {
        let text = fs::read_to_string(path).map_err(|cause| IdentityError::Io { path: path.to_owned(), cause })?;
        let inner = open(&key.0, LOCK, &text)?;
        let inner = inner.expose().try_into().map_err(|_| LockError::Decrypt(LOCK.into()))?;
        Ok(Self(Zeroizing::new(inner)))
    }

    /// Encrypts the lock with `key` and writes it to the file at `path`.
    ///
    /// # Errors
    ///
    /// [`LockError::File`] if the file cannot be written.
    pub fn save(&self, path: &Path, key: &UnlockKey) -> Result<(), LockError> {
        let sealed = seal(&key.0, LOCK, &*self.0);
        let written = skep_durable_file::write(path, sealed.as_bytes(), 0o600);
        Ok(written.map_err(|cause| IdentityError::Io { path: path.to_owned(), cause })?)
    }

    /// Encrypts the content of a file called `name`.
    #[must_use]
    pub fn seal(&self, name: &str, plain: &[u8]) -> String {
        seal(&self.0, name, plain)
    }

    /// Decrypts the content of a file called `name`. Returns unencrypted content unchanged.
    ///
    /// # Errors
    ///
    /// [`LockError::Decrypt`] if the content is encrypted and `lock` is missing or wrong. The same if the content was
    /// modified, or was encrypted under another `name`.
    pub fn open(lock: Option<&Self>, name: &str, text: SecretBytes) -> Result<SecretBytes, LockError> {
        match (std::str::from_utf8(text.expose()), lock) {
            (Ok(locked), Some(lock)) if locked.starts_with(HEADER) => open(&lock.0, name, locked),
            (Ok(locked), None) if locked.starts_with(HEADER) => Err(LockError::Decrypt(name.to_owned())),
            _ => Ok(text),
        }
    }
}

fn seal(key: &[u8; KEY_LEN], name: &str, plain: &[u8]) -> String {
    let sealed = Cipher::new(key).seal(name.as_bytes(), plain);
    format!("{HEADER}\n{}\n", BASE64_STANDARD_NO_PAD.encode(sealed))
}

fn open(key: &[u8; KEY_LEN], name: &str, text: &str) -> Result<SecretBytes, LockError> {
    let opened = || {
        let (header, body) = text.split_once('\n')?;
        let sealed = BASE64_STANDARD_NO_PAD.decode(body.trim()).ok().filter(|_| header == HEADER)?;
        Cipher::new(key).open(name.as_bytes(), &sealed)
    };
    opened().map(|plain| SecretBytes::new(plain.to_vec())).ok_or_else(|| LockError::Decrypt(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_the_same_key_and_file_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let (key, other) = (UnlockKey::generate(), UnlockKey::generate());
        let text = String::from_utf8(key.expose().expose().to_vec()).unwrap();
        assert_eq!((text.len(), text.parse::<UnlockKey>().unwrap() == key), (PREFIX.len() + 43, true));
        let lock = KeyLock::generate();
        lock.save(&path, &key).unwrap();
        assert!(KeyLock::load(&path, &other).is_err());
        let again = KeyLock::load(&path, &key).unwrap();
        let sealed = || SecretBytes::new(lock.seal("a", b"plain").into_bytes());
        assert_eq!(KeyLock::open(Some(&again), "a", sealed()).unwrap().expose(), b"plain");
        assert!(KeyLock::open(Some(&again), "b", sealed()).is_err(), "the file name differs");
        assert!(KeyLock::open(None, "a", sealed()).is_err());
        assert!(!sealed().expose().windows(5).any(|part| part == b"plain"));
        let plain = SecretBytes::new(b"plain".to_vec());
        assert_eq!(KeyLock::open(Some(&again), "a", plain.clone()).unwrap(), plain, "not locked yet");
        // The same lock can be encrypted with another unlock key.
        lock.save(&path, &other).unwrap();
        assert!(KeyLock::load(&path, &key).is_err());
        assert_eq!(*KeyLock::load(&path, &other).unwrap().0, *lock.0);
        for wrong in ["", "SWMKEY-1-", "SWMKEY-1-AAAA", "SWMTKN-1-a-b"] {
            assert!(wrong.parse::<UnlockKey>().unwrap_err().to_string().contains("SWMKEY-1-"), "{wrong}");
        }
    }
}
