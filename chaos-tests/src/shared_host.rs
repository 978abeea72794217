//! One daemon for several tests.

use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::{Host, TestCluster};

static CURRENT: Mutex<Weak<TestCluster>> = Mutex::new(Weak::new());

/// A host with a running daemon and a busybox image, which other tests use at the same time. The
/// last of them removes it, also if it fails.
///
/// A test must give its containers, images, volumes, networks and files names that no other test uses.
/// It must not restart the daemon, create a swarm, prune, or expect that a list has only its own objects.
#[derive(Debug)]
pub struct SharedHost(Arc<TestCluster>);

impl SharedHost {
    /// Returns the host that other tests are using, or else creates one.
    #[must_use]
    pub fn acquire() -> Self {
        // Ignore poisoning: if a daemon did not start, the next test tries again.
        let mut current = CURRENT.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cluster) = current.upgrade() {
            return Self(cluster);
        }
        let cluster = Arc::new(TestCluster::new(1));
        cluster.host(1).start_daemon();
        cluster.host(1).import_busybox();
        *current = Arc::downgrade(&cluster);
        Self(cluster)
    }
}

impl Deref for SharedHost {
    type Target = Host;

    fn deref(&self) -> &Host {
        self.0.host(1)
    }
}

impl Drop for SharedHost {
    fn drop(&mut self) {
        // For the last test, the cluster prints the log.
        if std::thread::panicking() && Arc::strong_count(&self.0) > 1 {
            self.print_log();
        }
    }
}
