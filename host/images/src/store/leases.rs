//! Leases, which keep `image prune` from deleting an image that an operation still needs.
//!
//! For example, a build stores its image first and names it later. Until then, the image looks like
//! a dangling one.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;

use super::ImageStore;
use crate::digest::Digest;

/// A claim on an image, which ends when the value is dropped.
#[derive(Debug)]
#[must_use]
pub struct ImageLease {
    _count: Arc<()>,
}

impl ImageStore {
    fn leases(&self) -> MutexGuard<'_, BTreeMap<Digest, Weak<()>>> {
        self.leases.lock()
    }

    /// Protects an image from pruning. The image need not be stored yet, and may have just been
    /// deleted: take the lease first, then store the image or look it up.
    pub fn lease(&self, id: &Digest) -> ImageLease {
        let lease = self.lease_for_container(id);
        self.last_uses().insert(id.clone(), Instant::now());
        lease
    }

    /// Like [`lease`](Self::lease), but the image stays [idle](Self::idle_time). The last task of a release must not
    /// look like a new deployment.
    pub fn lease_for_container(&self, id: &Digest) -> ImageLease {
        let mut leases = self.leases();
        leases.retain(|_, lease| lease.strong_count() > 0);
        let count = leases.get(id).and_then(Weak::upgrade).unwrap_or_default();
        leases.insert(id.clone(), Arc::downgrade(&count));
        ImageLease { _count: count }
    }

    pub(super) fn last_uses(&self) -> MutexGuard<'_, BTreeMap<Digest, Instant>> {
        self.last_uses.lock()
    }

    /// Returns the time since an image's last lease began.
    pub fn idle_time(&self, id: &Digest) -> Duration {
        self.last_uses().get(id).unwrap_or(&self.opened_at).elapsed()
    }

    /// Runs `prune` unless the image has a lease. New leases wait until it returns.
    pub fn unless_leased<T>(&self, id: &Digest, prune: impl FnOnce() -> Option<T>) -> Option<T> {
        let leases = self.leases();
        if leases.get(id).is_some_and(|lease| lease.strong_count() > 0) { None } else { prune() }
    }
}
