//! The containers of one host. They keep running when the daemon is killed, but not after a power
//! cut.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use parking_lot::{Mutex, MutexGuard};
use skep_model::TaskId;
use skep_model::reboot::BootId;
use tokio::sync::watch;

use crate::leases::{LEASE_ENDED, Leases};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Container {
    Running,
    Exited(i32),
}

/// Exit code of a container whose host lost power.
const POWER_LOSS_EXIT_CODE: i32 = 255;

/// The current boot of a host.
#[derive(Default)]
pub(crate) struct Boot {
    count: AtomicU32,
    is_reboot_requested: AtomicBool,
    /// The digest of the binary that the host is installing, or has installed.
    pub(crate) new_binary: watch::Sender<String>,
    /// The digest of the binary that its daemon runs.
    pub(crate) binary: watch::Sender<String>,
    /// The results of the tests that the host makes of itself.
    pub(crate) conditions: watch::Sender<skep_model::condition::Conditions>,
}

impl Boot {
    pub(crate) fn id(&self) -> BootId {
        BootId::from_u128(u128::from(self.count.load(Ordering::Relaxed)) + 1)
    }

    /// Asks for a reboot, unless the order is for an earlier boot.
    pub(crate) fn request_reboot(&self, boot: BootId) {
        self.is_reboot_requested.fetch_or(boot == self.id(), Ordering::Relaxed);
    }

    pub(crate) fn is_reboot_requested(&self) -> bool {
        self.is_reboot_requested.load(Ordering::Relaxed)
    }
}

#[derive(Clone)]
pub(crate) struct Containers {
    all: Arc<Mutex<BTreeMap<TaskId, watch::Sender<Container>>>>,
    pub(crate) leases: Leases,
    pub(crate) boot: Arc<Boot>,
}

impl Containers {
    pub(crate) fn new() -> Self {
        Self { all: Arc::default(), leases: Leases::new(), boot: Arc::default() }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<TaskId, watch::Sender<Container>>> {
        self.all.lock()
    }

    pub(crate) fn start(&self, task: TaskId) {
        self.all().entry(task).or_insert_with(|| watch::channel(Container::Running).0);
    }

    pub(crate) fn watch(&self, task: TaskId) -> Option<watch::Receiver<Container>> {
        self.all().get(&task).map(watch::Sender::subscribe)
    }

    /// Ends a container if it is running.
    pub(crate) fn exit(&self, task: TaskId, code: i32) {
        if let Some(container) = self.all().get(&task) {
            container.send_if_modified(|state| {
                let is_running = *state == Container::Running;
                *state = if is_running { Container::Exited(code) } else { *state };
                is_running
            });
        }
    }

    /// Returns the exit code of a container, or `None` if it is running or does not exist.
    pub(crate) fn exit_code(&self, task: TaskId) -> Option<i32> {
        match *self.all().get(&task)?.borrow() {
            Container::Running => None,
            Container::Exited(code) => Some(code),
        }
    }

    pub(crate) fn running(&self) -> Vec<TaskId> {
        self.all().iter().filter(|(_, state)| *state.borrow() == Container::Running).map(|(&task, _)| task).collect()
    }

    pub(crate) fn cut_power(&self) {
        self.boot.count.fetch_add(1, Ordering::Relaxed);
        self.boot.is_reboot_requested.store(false, Ordering::Relaxed);
        for task in self.running() {
            self.exit(task, POWER_LOSS_EXIT_CODE);
        }
    }

    /// Kills a container when its lease ends.
    pub(crate) async fn enforce_lease(self, task: TaskId) {
        while let Some(end) = self.leases.end(task) {
            tokio::time::sleep_until(end).await;
        }
        self.exit(task, LEASE_ENDED);
    }
}
