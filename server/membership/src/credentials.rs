//! The certificate and the keys of a running node, in memory and on disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use skep_manager::Manager;
use skep_model::node::TlsInfo;
use skep_model::{NodeId, NodeRole, SecretBytes};
use skep_pki::{CaDigest, KeyLock, NodeIdentity, PendingIdentity, TlsIdentity};
use tokio::sync::watch;

use crate::locking::{AutolockKeys, KeyFiles};

/// The identity of this node. Only this type writes its files while the node runs.
pub(super) struct Credentials {
    dir: PathBuf,
    /// The directory of the store, whose key autolock also encrypts.
    raft_dir: PathBuf,
    pub(super) tls: Arc<TlsIdentity>,
    /// The keys that encrypt this manager's key files. `None` if autolock is off. The mutex is held
    /// while key files are written.
    autolock: tokio::sync::Mutex<Option<AutolockKeys>>,
    /// The certificate details that the agent reports to the managers.
    tls_info: watch::Sender<TlsInfo>,
}

impl Credentials {
    pub(super) fn new(
        dir: PathBuf,
        raft_dir: PathBuf,
        identity: NodeIdentity,
        autolock: Option<AutolockKeys>,
    ) -> anyhow::Result<Self> {
        let tls_info = watch::Sender::new(tls_info(&identity)?);
        Ok(Self { dir, raft_dir, tls: TlsIdentity::new(identity)?, autolock: autolock.into(), tls_info })
    }

    pub(super) fn node(&self) -> NodeId {
        self.tls.peer().node()
    }

    /// Returns the role in the certificate, whether or not a manager runs.
    pub(super) fn role(&self) -> NodeRole {
        self.tls.peer().role()
    }

    /// Returns whether the node's certificate is invalid by the node's own clock.
    pub(super) fn has_expired(&self) -> bool {
        !self.tls.peer().is_valid_at(SystemTime::now())
    }

    /// Replaces the certificate of a manager by one that it signs itself, with the key of the CA in its store.
    pub(super) async fn issue_own_certificate(
        &self,
        manager: &Manager,
        pending: PendingIdentity,
        generation: u32,
    ) -> anyhow::Result<()> {
        let issued = manager.issue_own_certificate(pending.request_pem()?, generation);
        let issued = issued.map_err(|status| anyhow::anyhow!("cannot renew the certificate: {}", status.message()))?;
        let [certificate, root] = [issued.certificate_pem, issued.root_certificate_pem].map(String::from_utf8);
        let identity = pending.certified(&certificate?, &root?)?;
        self.replace_identity(|_| identity).await?;
        Ok(())
    }

    pub(super) fn tls_info(&self) -> watch::Receiver<TlsInfo> {
        self.tls_info.subscribe()
    }

    /// Replaces the trusted root certificate. All later TLS handshakes use the new one.
    pub(super) async fn trust_root_certificate(&self, root_pem: &str) -> anyhow::Result<()> {
        if self.tls.identity().root_pem == root_pem {
            return Ok(());
        }
        self.replace_identity(|before| before.with_root(root_pem)).await?;
        tracing::info!(root = %CaDigest::from_pem(root_pem), "changed the trusted root certificate");
        Ok(())
    }

    /// Replaces the node's identity, first on disk and then in memory.
    pub(super) async fn replace_identity(
        &self,
        change: impl FnOnce(NodeIdentity) -> NodeIdentity,
    ) -> anyhow::Result<()> {
        let autolock = self.autolock.lock().await;
        let identity = change(self.tls.identity());
        let tls_info = tls_info(&identity)?;
        identity.save(&self.dir, autolock.as_ref().map(AutolockKeys::lock))?;
        self.tls.replace(identity)?;
        self.tls_info.send_replace(tls_info);
        Ok(())
    }

    /// Encrypts this manager's keys on disk. After a restart, the manager then needs the unlock key
    /// `key`. If `key` is empty, decrypts the keys on disk instead.
    pub(super) async fn lock_keys(&self, key: &SecretBytes) -> anyhow::Result<()> {
        let mut autolock = self.autolock.lock().await;
        let files = KeyFiles { identity: &self.tls.identity(), certificates: &self.dir, raft: &self.raft_dir };
        files.lock(&mut autolock, key)
    }

    /// Returns the key that encrypts the key files, if autolock is on.
    pub(super) async fn key_lock(&self) -> Option<KeyLock> {
        self.autolock.lock().await.as_ref().map(|autolock| autolock.lock().clone())
    }

    /// Takes the keys of autolock from a stopped node, so that its successor needs no unlock key.
    pub(super) async fn take_autolock(&self) -> Option<AutolockKeys> {
        self.autolock.lock().await.take()
    }
}

/// Returns the certificate details that a node reports to the managers.
pub(super) fn tls_info(identity: &NodeIdentity) -> anyhow::Result<TlsInfo> {
    let issuer = identity.issuer()?;
    Ok(TlsInfo {
        expires: Some(identity.peer.not_after),
        key: Some(identity.peer.key),
        trust_root: identity.root_pem.clone(),
        cert_issuer_subject: issuer.subject,
        cert_issuer_public_key: issuer.public_key,
    })
}
