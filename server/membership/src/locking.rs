//! Encryption of this manager's keys on disk while the swarm's autolock is on.

use std::path::Path;

use skep_manager::Manager;
use skep_model::SecretBytes;
use skep_pki::{KeyLock, NodeIdentity, UnlockKey};

use crate::state::LOCK_FILE;

/// The two keys of autolock: `lock` encrypts this manager's key files, and the user's unlock key
/// encrypts `lock`.
pub(super) struct AutolockKeys {
    pub(super) lock: KeyLock,
    /// The unlock key as text, in the form that users enter.
    pub(super) key: SecretBytes,
    /// Whether all keys on disk are encrypted.
    pub(super) complete: bool,
}

impl AutolockKeys {
    pub(super) const fn new(lock: KeyLock, key: SecretBytes) -> Self {
        Self { lock, key, complete: false }
    }

    pub(super) const fn lock(&self) -> &KeyLock {
        &self.lock
    }
}

/// The files with a manager's keys.
pub(super) struct KeyFiles<'a> {
    pub(super) identity: &'a NodeIdentity,
    pub(super) certificates: &'a Path,
    pub(super) raft: &'a Path,
}

impl KeyFiles<'_> {
    /// Encrypts the files for the unlock key `key`, or decrypts them if it is empty. `autolock` holds
    /// the current encryption keys, and is updated.
    pub(super) fn lock(&self, autolock: &mut Option<AutolockKeys>, key: &SecretBytes) -> anyhow::Result<()> {
        let file = self.certificates.join(LOCK_FILE);
        if key.is_empty() {
            if let Some(current) = autolock.as_ref() {
                self.write_keys(Some(&current.lock), None)?;
                skep_durable_file::remove(&file)?;
                *autolock = None;
                tracing::info!("unlocked this manager's keys");
            }
            return Ok(());
        }
        if autolock.as_ref().is_some_and(|current| current.key == *key && current.complete) {
            return Ok(());
        }
        let unlock_key: UnlockKey = std::str::from_utf8(key.expose())?.parse()?;
        let lock = autolock.as_ref().map_or_else(KeyLock::generate, |current| current.lock.clone());
        if autolock.as_ref().is_none_or(|current| current.key != *key) {
            // Save the encryption key before encrypting any key files with it. Otherwise, a crash
            // could leave keys that cannot be decrypted.
            lock.save(&file, &unlock_key)?;
        }
        let current = autolock.insert(AutolockKeys::new(lock, key.clone()));
        self.write_keys(Some(&current.lock), Some(&current.lock))?;
        current.complete = true;
        tracing::info!("locked this manager's keys");
        Ok(())
    }

    fn write_keys(&self, before: Option<&KeyLock>, after: Option<&KeyLock>) -> anyhow::Result<()> {
        self.identity.save(self.certificates, after)?;
        if self.raft.exists() {
            Manager::lock_store(self.raft, before, after)?;
        }
        Ok(())
    }
}
