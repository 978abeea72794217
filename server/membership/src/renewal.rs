//! Renews the node's certificate: before it expires, when the leader asks for that, and for a new role.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_manager::transport::Channels;
use skep_model::NodeRole;
use skep_model::node_key::KeyId;
use skep_overlay_net::Overlay;
use skep_pki::PendingIdentity;
use skep_worker::VolumeWork;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::admission;
use crate::credentials::Credentials;
use crate::local_manager::LocalManager;
use crate::session::SessionStatus;

/// Timeout for obtaining a certificate for a new role. Several attempts can be necessary, because
/// some managers may not know the new role yet.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const ROLE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest sleep before a renewal. A sleep does not notice that the clock was set, or that the host was suspended.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RENEW_RETRY: Duration = Duration::from_secs(30);
/// Maximum random delay before renewing the certificate after a rotation of the root CA.
const REISSUE_JITTER: Duration = Duration::from_millis(500);
/// Delay between attempts to get a certificate from a new root CA.
const REISSUE_RETRY: Duration = Duration::from_secs(2);

/// The leader's requirements for the node's certificate.
pub(super) struct CertificateRequirements {
    /// The public key of the CA that should sign the certificate.
    pub(super) issuer_public_key: String,
    /// A key that another host has too.
    pub(super) key_to_renew: Option<KeyId>,
}

pub(super) struct Renewal {
    pub(super) credentials: Arc<Credentials>,
    pub(super) manager: Arc<LocalManager>,
    pub(super) session: Arc<SessionStatus>,
    pub(super) channels: Channels,
    pub(super) overlay: Arc<Overlay>,
    pub(super) work: VolumeWork,
    /// `None` before the first session.
    pub(super) requirements: watch::Sender<Option<CertificateRequirements>>,
    /// Serializes renewals. Of two keys with the same generation, the cluster accepts only the first.
    pub(super) turn: tokio::sync::Mutex<()>,
    pub(super) stop: CancellationToken,
}

impl Renewal {
    /// Renews the certificate before it expires, and when the leader asks for that.
    pub(super) async fn run(self: Arc<Self>) {
        let mut wanted = self.requirements.subscribe();
        let mut retry = Duration::ZERO;
        let jitter = rand::random();
        loop {
            let due = match self.must_renew() {
                // Choose a random delay, so that the nodes do not all renew their certificates at
                // the same moment after a change of the root CA.
                true => REISSUE_JITTER.mul_f64(rand::random()),
                false if self.credentials.has_expired() => Duration::ZERO,
                false => self.credentials.tls.identity().renew_after(SystemTime::now(), jitter),
            };
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = wanted.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    retry = retry.min(REISSUE_RETRY);
                    continue;
                }
                () = tokio::time::sleep(due.min(EXPIRY_CHECK_INTERVAL).max(retry)) => {}
            }
            retry = Duration::ZERO;
            if due > EXPIRY_CHECK_INTERVAL {
                continue;
            }
            // Only the host with the node's session may renew.
            if !self.credentials.has_expired()
                && (!self.session.has_connected() || self.session.rejection_reason().is_some())
            {
                retry = REISSUE_RETRY;
                continue;
            }
            let is_urgent = self.must_renew();
            if let Err(error) = self.renew(None).await {
                tracing::warn!(error = format!("{error:#}"), "cannot renew the certificate: trying again later");
                retry = if self.credentials.has_expired() && self.credentials.role() == NodeRole::Manager {
                    EXPIRY_CHECK_INTERVAL
                } else {
                    RENEW_RETRY
                };
            }
            if !is_urgent
                && retry.is_zero()
                && self.credentials.tls.identity().renew_after(SystemTime::now(), jitter).is_zero()
            {
                // This node's clock is far ahead of the issuer's, so the new certificate is already due.
                retry = RENEW_RETRY;
            }
            if is_urgent && self.must_renew() {
                // Retry soon, because the manager that issued the certificate may not know the new
                // root CA yet.
                retry = REISSUE_RETRY;
            }
        }
    }

    /// Changes the node's role whenever the leader says so. A newer role ends the waits of the last change.
    pub(super) async fn follow_role(self: Arc<Self>, mut wanted: watch::Receiver<Option<NodeRole>>) {
        while let Some(Ok(())) = self.stop.run_until_cancelled(wanted.changed()).await {
            let Some(role) = *wanted.borrow_and_update() else { continue };
            if let Err(error) = self.manager.change_role(role, self.ensure_certificate_for(role)).await
                && *wanted.borrow() == Some(role)
            {
                tracing::error!(role = role.as_str(), error = format!("{error:#}"), "cannot change the node's role");
            }
        }
    }

    /// Obtains a certificate for `role`, unless the node has one.
    async fn ensure_certificate_for(&self, role: NodeRole) -> anyhow::Result<()> {
        if self.credentials.role() == role {
            return Ok(());
        }
        let deadline = tokio::time::Instant::now() + ROLE_CHANGE_TIMEOUT;
        while let Err(error) = self.renew(Some(role)).await {
            let is_wanted = *self.manager.wanted_role.borrow() == Some(role);
            anyhow::ensure!(
                is_wanted && tokio::time::Instant::now() < deadline && !self.stop.is_cancelled(),
                "{error:#}"
            );
            tokio::time::sleep(ROLE_RETRY_DELAY).await;
        }
        tracing::info!(role = role.as_str(), "received a certificate for the new role");
        Ok(())
    }

    async fn renew(&self, role: Option<NodeRole>) -> anyhow::Result<()> {
        let _guard = self.turn.lock().await;
        if let Some(manager) = self.manager.get().filter(|_| self.credentials.has_expired()) {
            tracing::warn!("the certificate of this manager is not valid at this time: it issues a new one");
            // Keep the key. A new key would let an old copy of this disk take the node's place.
            let pending = PendingIdentity::with_key_of(&self.credentials.tls.identity())?;
            return self
                .credentials
                .issue_own_certificate(&manager, pending, self.credentials.tls.peer().key.generation)
                .await;
        }
        let root_pem = self.credentials.tls.identity().root_pem;
        let mut managers = self.manager.known_managers();
        if role.is_some() {
            // Ask this node's own manager last. It may not know the new role yet, for example
            // because it has no connection to the leader.
            managers.reverse();
        }
        let identity = admission::renew(&self.channels, &managers, &root_pem, role, self.work.boot()).await?;

        // A copy of this disk also has the key of the tunnels. Change it first, so that a crash cannot skip that.
        let changed = if self.is_key_shared() { self.overlay.replace_key() } else { self.overlay.rotate_key() };
        changed.map_err(|error| anyhow::anyhow!("cannot change the WireGuard key: {error}"))?;
        self.credentials.replace_identity(|_| identity).await?;
        Ok(())
    }

    /// Returns whether the certificate must be renewed, because the root CA has changed or another host has its key.
    fn must_renew(&self) -> bool {
        let has_old_issuer = self.requirements.borrow().as_ref().is_some_and(|required| {
            required.issuer_public_key != self.credentials.tls_info().borrow().cert_issuer_public_key
        });
        has_old_issuer || self.is_key_shared()
    }

    /// Returns whether the leader knows of another host that may have this node's key.
    fn is_key_shared(&self) -> bool {
        self.requirements
            .borrow()
            .as_ref()
            .is_some_and(|required| required.key_to_renew == Some(self.credentials.tls.peer().key.id))
    }
}
