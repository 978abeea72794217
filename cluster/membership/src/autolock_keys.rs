//! The keys that a manager holds in memory while autolock is on.

use skep_model::SecretBytes;
use skep_pki::KeyLock;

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
