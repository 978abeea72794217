//! Keeps the node's copies of managed volumes in the state that the leader has ordered.

mod directories;
mod generations;
mod plan;
mod seeds;
mod sizes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use skep_engine::{ContainerMount, ContainerState, Engine, EngineError, LocalVolume, MountSource};
use skep_model::managed_volume::{CopyId, CopyReport, CopyState};
use skep_model::with_causes;
use skep_model::work::{CopyOrder, CopyOrigin, WorkError};
use skep_volume_copy::{CopyError, Observer};
use tokio::sync::{Notify, OwnedMutexGuard, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use self::generations::GenerationSchedule;
use self::plan::Change;
use self::sizes::SizeSchedule;
use crate::conversion::TASK_ID_LABEL;

/// The first and the longest delay before a change is tried again, for example while a container
/// still uses the volume.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));

/// The time after which a task reports that it waits for a copy.
const WAIT_REPORT_DELAY: Duration = Duration::from_secs(1);

/// The orders about copies. `None` until the first ones arrive.
type Orders = Option<Arc<[CopyOrder]>>;

/// The result of one attempt to fulfil the orders.
#[derive(Default)]
struct Outcome {
    orders: Orders,
    /// The reason why the current copy of a volume cannot be put in place, by the volume's name.
    problems: BTreeMap<String, String>,
    /// The orders whose copies have yet to be filled from their images.
    unseeded: Vec<CopyOrder>,
    /// Whether a change has failed, or has to wait.
    is_unfinished: bool,
}

/// The copies of this node.
pub(crate) struct CopyKeeper {
    engine: Arc<Engine>,
    orders: watch::Sender<Orders>,
    outcome: watch::Sender<Outcome>,
    /// Held while copies change places.
    changing: Arc<tokio::sync::Mutex<()>>,
    /// The copies that work uses. They are neither deleted nor put in place.
    busy: watch::Sender<BTreeSet<CopyId>>,
    /// The sizes to report, in bytes.
    sizes: watch::Sender<BTreeMap<CopyId, u64>>,
    schedule: Mutex<SizeSchedule>,
    rescheduled: Notify,
    generations: watch::Sender<GenerationSchedule>,
    /// The reason why each image could not fill a copy in the last attempt.
    seed_errors: watch::Sender<BTreeMap<String, String>>,
}

/// The exclusive use of copies by one work.
pub(crate) struct CopyClaim<'a> {
    keeper: &'a CopyKeeper,
    copies: Vec<CopyId>,
}

impl CopyKeeper {
    pub(crate) fn new(engine: Arc<Engine>) -> Self {
        Self {
            engine,
            orders: watch::Sender::default(),
            outcome: watch::Sender::default(),
            changing: Arc::default(),
            busy: watch::Sender::default(),
            sizes: watch::Sender::default(),
            schedule: Mutex::default(),
            rescheduled: Notify::new(),
            generations: watch::Sender::default(),
            seed_errors: watch::Sender::default(),
        }
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    pub(crate) fn set_orders(&self, orders: Vec<CopyOrder>) {
        self.orders.send_replace(Some(orders.into()));
    }

    pub(crate) fn order(&self, copy: CopyId) -> Option<CopyOrder> {
        self.orders.borrow().as_ref()?.iter().find(|order| order.id == copy).cloned()
    }

    /// Returns whether an operation is replacing this node's copy of a volume.
    pub(crate) fn is_being_replaced(&self, volume: &str) -> bool {
        self.orders
            .borrow()
            .iter()
            .flat_map(|orders| orders.iter())
            .any(|order| order.volume == volume && order.is_being_replaced)
    }

    /// Stops the tasks whose last writes the leader wants before a shutdown, and waits until it has them.
    pub(crate) async fn await_last_transfers(&self) {
        let awaited = |orders: &Orders| {
            let awaited = orders.iter().flat_map(|orders| orders.iter()).filter(|order| order.awaits_last_transfer);
            BTreeSet::from_iter(awaited.map(|order| order.volume.clone()))
        };
        let mut orders = self.orders.subscribe();
        let volumes = awaited(&orders.borrow());

        let is_awaited = |mount: &ContainerMount| matches!(&mount.source, MountSource::Volume { name, .. } if volumes.contains(name));
        for container in self.engine.containers().list() {
            let is_running_task = container.config.labels.contains_key(TASK_ID_LABEL)
                && matches!(container.state, ContainerState::Running(_));
            if is_running_task
                && container.config.mounts.iter().any(is_awaited)
                && let Err(error) = self.engine.containers().signal_shutdown(&container.id).await
            {
                tracing::warn!(
                    task = container.config.name,
                    error = with_causes(&error),
                    "cannot stop a task before the others"
                );
            }
        }
        drop(orders.wait_for(|orders| awaited(orders).is_empty()).await);
    }

    /// Returns this node's standby copy of the volume that `copy` belongs to.
    pub(crate) fn standby_beside(&self, copy: CopyId) -> Option<CopyId> {
        let volume = self.order(copy)?.volume;
        let orders = self.orders.borrow();
        let is_standby = |order: &&CopyOrder| order.volume == volume && order.state == CopyState::Standby;
        orders.as_ref()?.iter().find(is_standby).map(|order| order.id).filter(|&id| id != copy)
    }

    /// Returns the reports for the node's description.
    pub(crate) fn reports(&self) -> Vec<CopyReport> {
        let orders = self.orders.borrow().clone();
        let inventory = self.engine.volumes().copies().inventory();
        let orders = orders.as_deref().unwrap_or_default();
        let mut reports = plan::reports(orders, &inventory, &self.sizes.borrow());
        directories::add_to_reports(orders, &mut reports);
        reports
    }

    /// Returns a receiver that is notified when a size or a user's directory should be reported. The engine announces all
    /// other changes of the reports.
    pub(crate) fn sizes(&self) -> watch::Receiver<BTreeMap<CopyId, u64>> {
        self.sizes.subscribe()
    }

    /// Waits until the current copies of the volumes are in place, and have their latest generation. They stay there until the result is
    /// dropped. If that takes long, calls `on_wait` once with the name of a missing volume.
    pub(crate) async fn await_current(
        &self,
        volumes: &[String],
        on_wait: impl Fn(&str),
    ) -> Result<Option<OwnedMutexGuard<()>>, String> {
        let mut outcomes = self.outcome.subscribe();
        let mut report_at = Some(Instant::now() + WAIT_REPORT_DELAY);
        loop {
            if volumes.is_empty() || self.orders.borrow().is_none() {
                return Ok(None);
            }
            let guard = self.changing.clone().lock_owned().await;
            outcomes.mark_unchanged();
            let Some(orders) = self.orders.borrow().clone() else { continue };
            let is_ready = |name: &str| {
                let order = |id| orders.iter().find(|order| order.id == id && order.state == CopyState::Current);
                let is_current = |id| order(id).is_some_and(|order| !self.is_reverted(order));
                self.engine.volumes().get(name).is_ok_and(|it| it.has_device() || it.copy.is_some_and(is_current))
            };
            let missing: Vec<_> = volumes.iter().filter(|name| !is_ready(name)).collect();
            let Some(first) = missing.first() else {
                self.generations.send_modify(|schedule| schedule.handle_start(volumes, Instant::now()));
                return Ok(Some(guard));
            };
            drop(guard);
            {
                let outcome = outcomes.borrow();
                let is_latest = outcome.orders.as_ref().is_some_and(|tried| Arc::ptr_eq(tried, &orders));
                if let Some(problem) = missing.iter().find_map(|&name| outcome.problems.get(name)).filter(|_| is_latest)
                {
                    return Err(problem.clone());
                }
            }
            tokio::select! {
                _ = outcomes.changed() => {}
                () = tokio::time::sleep_until(report_at.unwrap_or_else(Instant::now).into()), if report_at.is_some() => {
                    on_wait(first);
                    // Damage to a volume's record raises no event, so wake `follow_orders` to check the disk again.
                    self.busy.send_modify(|_| {});
                    report_at = None;
                }
            }
        }
    }

    /// Waits until no other work uses the copies.
    pub(crate) async fn claim(&self, copies: Vec<CopyId>) -> CopyClaim<'_> {
        let mut changes = self.busy.subscribe();
        let try_claim = |busy: &mut BTreeSet<CopyId>| {
            let is_free = copies.iter().all(|copy| !busy.contains(copy));
            busy.extend(copies.iter().filter(|_| is_free));
            is_free
        };
        while !copies.is_empty() && !self.busy.send_if_modified(try_claim) {
            changes.changed().await.expect("the keeper has the sender");
        }
        CopyClaim { keeper: self, copies }
    }

    /// Returns the directory of an incomplete copy, and creates the copy if it is missing.
    pub(crate) async fn ensure_incomplete(&self, copy: CopyId) -> Result<PathBuf, WorkError> {
        let guard = self.changing.clone().lock_owned().await;
        let engine = self.engine.clone();
        let order = self.order(copy).filter(|order| order.state == CopyState::Incomplete).ok_or_else(|| WorkError {
            message: format!("the leader has not ordered this node to fill copy {copy}"),
            is_temporary: true,
        })?;
        let ensure = move || {
            let _guard = guard;
            let copies = engine.volumes().copies();
            match copies.find(copy) {
                Some((None, dir)) => return Ok(dir),
                Some((Some(name), _)) => copies.set_aside(&name, copy)?,
                None => copies.ensure_aside(copy, new_volume(&order))?,
            }
            copies.find(copy).map(|(_, dir)| dir).ok_or(EngineError::NoVolume(order.volume))
        };
        spawn_blocking(ensure).await.expect("creating a copy does not panic").map_err(|error| WorkError {
            message: with_causes(&error),
            is_temporary: matches!(error, EngineError::Conflict(_)),
        })
    }

    /// Fulfils the orders whenever they or the volumes change. Never returns.
    pub(crate) async fn follow_orders(self: &Arc<Self>) {
        let mut orders = self.orders.subscribe();
        let mut busy = self.busy.subscribe();
        let mut volumes = self.engine.volumes().changes();
        let mut delay = RETRY_DELAYS.0;
        loop {
            let guard = self.changing.clone().lock_owned().await;
            let keeper = self.clone();
            let latest = orders.borrow_and_update().clone();
            let reconcile = move || {
                let outcome = latest.map(|orders| keeper.reconcile(orders)).unwrap_or_default();
                let is_unfinished = outcome.is_unfinished;
                keeper.outcome.send_replace(outcome);
                drop(guard);
                is_unfinished
            };
            // The task only fails if the daemon is shutting down.
            let is_unfinished = spawn_blocking(reconcile).await.unwrap_or(true);
            tokio::select! {
                _ = orders.changed() => delay = RETRY_DELAYS.0,
                _ = busy.changed() => {}
                _ = volumes.changed() => {}
                () = tokio::time::sleep(delay), if is_unfinished => delay = (delay * 2).min(RETRY_DELAYS.1),
            }
        }
    }

    fn reconcile(&self, orders: Arc<[CopyOrder]>) -> Outcome {
        let copies = self.engine.volumes().copies();
        // If an older copy and the current one are both unconfirmed, the existing volume is the older one.
        let mut sorted: Vec<_> = orders.iter().collect();
        sorted.sort_by_key(|order| order.state == CopyState::Current);
        loop {
            let inventory = copies.inventory();
            let mut outcome = Outcome::default();
            // The volumes that the inventory no longer describes, or whose id is still undecided.
            let mut postponed = BTreeSet::new();
            let mut has_changed = false;
            for &order in &sorted {
                let change = match plan::next_change(order, &orders, &inventory) {
                    _ if postponed.contains(&order.volume) => continue,
                    Ok(None) => continue,
                    Ok(Some(Change::PutInPlace | Change::Delete)) if self.busy.borrow().contains(&order.id) => continue,
                    Ok(Some(Change::Seed)) => {
                        outcome.problems.extend(self.seed_error(order).map(|error| (order.volume.clone(), error)));
                        outcome.unseeded.push(order.clone());
                        continue;
                    }
                    Ok(Some(change)) => change,
                    Err(problem) => {
                        outcome.problems.insert(order.volume.clone(), problem);
                        continue;
                    }
                };
                let applied = self.apply(order, &change);
                if applied.is_ok() || change == Change::Assign {
                    postponed.insert(&order.volume);
                }
                has_changed |= applied.is_ok();
                outcome.is_unfinished |= applied.is_err();
                match applied {
                    Ok(()) => {
                        tracing::debug!(volume = order.volume, copy = %order.id, ?change, "changed a copy of a volume")
                    }
                    Err(EngineError::Conflict(_)) => {}
                    Err(error) if order.state == CopyState::Current || change == Change::Assign => {
                        outcome.problems.insert(order.volume.clone(), with_causes(&error));
                    }
                    Err(error) => {
                        tracing::warn!(volume = order.volume, copy = %order.id, error = with_causes(&error), "cannot change a copy of a volume");
                    }
                }
            }
            if !has_changed {
                let unlisted = inventory.tombstones.iter().filter(|&&id| orders.iter().all(|order| order.id != id));
                // A tombstone that stays is harmless.
                unlisted.for_each(|&id| drop(copies.remove_tombstone(id)));
                return Outcome { orders: Some(orders.clone()), ..outcome };
            }
        }
    }

    fn apply(&self, order: &CopyOrder, change: &Change) -> Result<(), EngineError> {
        let volumes = self.engine.volumes();
        let copies = self.engine.volumes().copies();
        match change {
            Change::Assign => copies.assign(&order.volume, order.id),
            Change::Create => volumes.create(new_volume(order)).map(drop),
            Change::Seed => unreachable!("`fill_from_seeds` makes this change"),
            Change::SetDirectory(directory) => copies.set_directory(&order.volume, directory),
            Change::SetAside { volume, copy } => copies.set_aside(volume, *copy).inspect(|()| {
                self.schedule().handle_work(*copy, Instant::now());
                self.rescheduled.notify_one();
            }),
            Change::PutInPlace => copies.put_in_place(order.id, &order.volume),
            Change::Delete => copies.delete(order.id),
            Change::RemoveTombstone => copies.remove_tombstone(order.id),
        }
    }

    fn schedule(&self) -> MutexGuard<'_, SizeSchedule> {
        self.schedule.lock()
    }

    /// Measures the copies from time to time. Never returns.
    pub(crate) async fn measure_sizes(&self, stop: &CancellationToken) {
        let mut volumes = self.engine.volumes().changes();
        volumes.mark_changed();
        loop {
            let next = self.schedule().next();
            let (due, copy) = next.unzip();
            tokio::select! {
                _ = volumes.changed() => {
                    let engine = self.engine.clone();
                    let ids = spawn_blocking(move || engine.volumes().copies().inventory().ids().collect()).await;
                    let ids: BTreeSet<CopyId> = ids.unwrap_or_default();
                    self.schedule().set_copies(&ids, Instant::now());
                    self.sizes.send_if_modified(|sizes| {
                        sizes.retain(|id, _| ids.contains(id));
                        false
                    });
                }
                () = self.rescheduled.notified() => {}
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {
                    self.measure(copy.expect("a due time belongs to a copy"), stop).await;
                }
            }
        }
    }

    async fn measure(&self, copy: CopyId, stop: &CancellationToken) {
        let start = Instant::now();
        let engine = self.engine.clone();
        let observer = UntilCancelled(stop.clone());
        let measure = move || {
            let (volume, dir) = engine.volumes().copies().find(copy)?;
            let log = |error: &CopyError| tracing::debug!(%copy, error = with_causes(error), "cannot measure a copy of a volume");
            skep_volume_copy::disk_usage(&dir, &observer).inspect_err(log).ok().map(|size| (size, volume.is_some()))
        };
        if let Ok(Some((size, is_in_use))) = spawn_blocking(measure).await {
            self.sizes.send_if_modified(|reported| {
                // People choose between the other copies by their exact sizes.
                let old = reported.get(&copy).copied();
                let has_changed = if is_in_use { sizes::is_worth_reporting(old, size) } else { old != Some(size) };
                if has_changed {
                    reported.insert(copy, size);
                }
                has_changed
            });
        }
        self.schedule().handle_measurement(copy, start.elapsed(), Instant::now());
    }
}

impl Drop for CopyClaim<'_> {
    fn drop(&mut self) {
        self.keeper.busy.send_modify(|busy| busy.retain(|copy| !self.copies.contains(copy)));
        self.copies.iter().for_each(|&copy| self.keeper.schedule().handle_work(copy, Instant::now()));
        self.keeper.rescheduled.notify_one();
    }
}

fn new_volume(order: &CopyOrder) -> LocalVolume {
    let CopyOrder { id, volume: name, labels, options, origin, .. } = order.clone();
    let directory = match origin {
        CopyOrigin::Directory(path, _) if order.state == CopyState::Current => Some(path.into()),
        CopyOrigin::Directory(..) | CopyOrigin::Image(_) | CopyOrigin::Empty => None,
    };
    LocalVolume { name, labels, options, directory, copy: Some(id), ..LocalVolume::default() }
}

/// An observer that ignores the progress.
struct UntilCancelled(CancellationToken);

impl Observer for UntilCancelled {
    fn is_cancelled(&self) -> bool {
        self.0.is_cancelled()
    }

    fn set_progress(&self, _: u64, _: u64) {}
}
