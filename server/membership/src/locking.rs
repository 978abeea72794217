//! Encryption of this manager's keys on disk while the swarm's autolock is on.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_manager::Manager;
use skep_model::{ObjectKey, SecretBytes};
use skep_pki::{KeyLock, NodeIdentity, UnlockKey};
use skep_raft_store::Commit;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::active::{ActiveNode, AutolockKeys};
use crate::state::LOCK_FILE;

/// Interval at which the unlock key is checked even if no change was reported.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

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

impl ActiveNode {
    /// Encrypts this manager's keys on disk. After a restart, the manager then needs the unlock key
    /// `key`. If `key` is empty, decrypts the keys on disk instead.
    pub(super) async fn lock_keys(&self, key: &SecretBytes) -> anyhow::Result<()> {
        let mut autolock = self.autolock.lock().await;
        let files =
            KeyFiles { identity: &self.tls.identity(), certificates: &self.certificates, raft: &self.raft_dir() };
        files.lock(&mut autolock, key)
    }

    /// Applies changes of the swarm's unlock key while this node is a manager.
    pub(super) async fn follow_autolock(self: Arc<Self>) {
        let mut managers = self.manager.subscribe();
        loop {
            let manager = managers.borrow_and_update().clone();
            let mut commits = manager.as_ref().map(|manager| manager.store().watch());
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = managers.changed() => if changed.is_ok() { continue } else { return },
                () = catch_up(manager.as_ref()) => {}
            }
            loop {
                let key = manager.as_ref().and_then(|manager| Some(manager.stale_view().cluster()?.unlock_key.clone()));
                if let Some(key) = key
                    && let Err(error) = self.lock_keys(&key).await
                {
                    tracing::error!(error = format!("{error:#}"), "cannot lock this manager's keys: trying again");
                }
                tokio::select! {
                    () = self.stop.cancelled() => return,
                    changed = managers.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return,
                    },
                    () = cluster_changed(&mut commits) => {}
                    () = tokio::time::sleep(CHECK_INTERVAL) => {}
                }
            }
        }
    }
}

/// Waits until the manager has applied all committed changes. After a crash, its state can be older
/// than the key files, which would then be locked with an old key or not at all.
async fn catch_up(manager: Option<&Manager>) {
    let Some(manager) = manager else { return };
    // A failed read has already waited for a leader.
    while manager.read().await.is_err() {}
}

/// Waits for a commit that changes the cluster's settings.
async fn cluster_changed(commits: &mut Option<Receiver<Arc<Commit>>>) {
    let Some(receiver) = commits else { return std::future::pending().await };
    loop {
        match receiver.recv().await {
            Ok(commit) if commit.changes.iter().any(|change| matches!(change.key, ObjectKey::Cluster(_))) => return,
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => return std::future::pending().await,
        }
    }
}
