//! Encryption at rest with XChaCha20-Poly1305.
//!
//! Each manager has its own data key, in a separate file next to the store. If the swarm uses
//! autolock (managers need an unlock key to start), that file is encrypted too. A record can only
//! be decrypted with the table name and lookup key it was stored under, so records cannot be
//! swapped.

use std::fs;
use std::path::{Path, PathBuf};

use skep_model::SecretBytes;
use skep_pki::{Cipher, KeyLock, LockError};
use zeroize::Zeroizing;

const KEY_LEN: usize = 32;
const PLAIN_HEADER: &str = "skep-data-key 1 plain";
/// The name that identifies the data key when [`KeyLock`] encrypts or decrypts the key's file.
const KEY_NAME: &str = "data.key";

/// The reason why the data key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataKeyError {
    #[error("cannot read or write data key {path}")]
    Io {
        path: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    #[error(
        "data key {0} is damaged: restore it from a backup. If other managers run, you can instead use \
         'node rm' on one of them, then 'swarm leave --force' here, and join again"
    )]
    Damaged(PathBuf),
    #[error("data key {path} is locked")]
    Locked {
        path: PathBuf,
        #[source]
        cause: LockError,
    },
}

/// The key that encrypts a manager's log and snapshots.
#[derive(Clone)]
pub struct DataKey(Zeroizing<[u8; KEY_LEN]>);

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataKey([secret])")
    }
}

impl DataKey {
    #[must_use]
    pub fn generate() -> Self {
        Self(Zeroizing::new(rand::random()))
    }

    /// Reads the data key from the file at `path`. If the file does not exist, generates a key and
    /// writes it with mode 0600.
    ///
    /// If `lock` is given, it is used to decrypt an existing file or to encrypt a new one.
    ///
    /// # Errors
    ///
    /// - [`DataKeyError::Io`] if the file cannot be read or created.
    /// - [`DataKeyError::Locked`] if the file is encrypted, and `lock` is missing or cannot decrypt it.
    /// - [`DataKeyError::Damaged`] if the file does not contain a key.
    pub fn load_or_create(path: &Path, lock: Option<&KeyLock>) -> Result<Self, DataKeyError> {
        match fs::read(path) {
            Ok(text) => {
                let locked = |cause| DataKeyError::Locked { path: path.to_owned(), cause };
                let text = KeyLock::open(lock, KEY_NAME, SecretBytes::new(text)).map_err(locked)?;
                let text = std::str::from_utf8(text.expose()).ok();
                text.and_then(Self::parse).ok_or_else(|| DataKeyError::Damaged(path.to_owned()))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let key = Self::generate();
                key.save(path, lock)?;
                Ok(key)
            }
            Err(cause) => Err(DataKeyError::Io { path: path.to_owned(), cause }),
        }
    }

    /// Atomically writes the key to `path`. If `lock` is given, encrypts the file with it.
    ///
    /// # Errors
    ///
    /// [`DataKeyError::Io`] if the file cannot be written, for example because its directory does not exist.
    pub fn save(&self, path: &Path, lock: Option<&KeyLock>) -> Result<(), DataKeyError> {
        let io = |cause| DataKeyError::Io { path: path.to_owned(), cause };
        let plain = Zeroizing::new(format!("{PLAIN_HEADER}\n{}\n", hex::encode(*self.0)));
        let text = lock.map_or_else(|| plain.clone(), |lock| Zeroizing::new(lock.seal(KEY_NAME, plain.as_bytes())));
        skep_durable_file::write(path, text.as_bytes(), 0o600).map_err(io)
    }

    fn parse(text: &str) -> Option<Self> {
        let (header, key) = text.split_once('\n')?;
        let mut bytes = Zeroizing::new([0; KEY_LEN]);
        hex::decode_to_slice(key.trim(), &mut *bytes).ok()?;
        (header == PLAIN_HEADER).then_some(Self(bytes))
    }
}

/// The error if a record cannot be decrypted, because it was modified or encrypted with another
/// key.
#[derive(Debug, thiserror::Error)]
#[error("cannot decrypt record {location} of the store: it was modified, or encrypted with another data key")]
pub(crate) struct DecryptError {
    location: String,
}

/// Encrypts and decrypts records.
#[derive(Clone)]
pub(crate) struct RecordCipher(Cipher);

impl RecordCipher {
    pub(crate) fn new(key: &DataKey) -> Self {
        Self(Cipher::new(&key.0))
    }

    pub(crate) fn seal(&self, tree: &str, key: &[u8], plain: &[u8]) -> Vec<u8> {
        self.0.seal(&associated_data(tree, key), plain)
    }

    pub(crate) fn open(&self, tree: &str, key: &[u8], sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let opened = self.0.open(&associated_data(tree, key), sealed);
        let mut plain = opened.ok_or_else(|| DecryptError { location: format!("{tree}/{}", hex::encode(key)) })?;
        Ok(std::mem::take(&mut *plain))
    }
}

fn associated_data(tree: &str, key: &[u8]) -> Vec<u8> {
    [tree.as_bytes(), b"/", key].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modified_or_swapped_records_cannot_be_decrypted() {
        let dir = tempfile::tempdir().unwrap();
        let key = DataKey::load_or_create(&dir.path().join("key"), None).unwrap();
        let again = DataKey::load_or_create(&dir.path().join("key"), None).unwrap();
        let sealed = RecordCipher::new(&key).seal("log", &[1], b"plain");
        assert_eq!(RecordCipher::new(&again).open("log", &[1], &sealed).unwrap(), b"plain");
        assert!(!sealed.windows(5).any(|w| w == b"plain"));
        assert!(RecordCipher::new(&key).open("log", &[2], &sealed).is_err(), "the record has another key");
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(RecordCipher::new(&key).open("log", &[1], &changed).is_err(), "byte {at} is modified");
        }
        assert!(RecordCipher::new(&key).open("log", &[1], &sealed[..7]).is_err(), "the record is truncated");
    }

    #[test]
    fn locked_data_key_requires_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let key = DataKey::load_or_create(&path, None).unwrap();
        let lock = KeyLock::generate();
        key.save(&path, Some(&lock)).unwrap();
        assert!(!fs::read_to_string(&path).unwrap().contains(&hex::encode(*key.0)));
        assert_eq!(*DataKey::load_or_create(&path, Some(&lock)).unwrap().0, *key.0);
        for other in [None, Some(&KeyLock::generate())] {
            assert!(DataKey::load_or_create(&path, other).unwrap_err().to_string().contains("is locked"));
        }
    }

    #[test]
    fn damaged_data_key_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(&path, "skep-data-key 1 plain\nzz\n").unwrap();
        assert!(DataKey::load_or_create(&path, None).unwrap_err().to_string().contains("damaged"));
    }
}
