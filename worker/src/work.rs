//! Carries out the leader's orders about volumes, backups and reboots. The work continues when the session or
//! the leader changes, and ends when the orders no longer list it.

mod adoption;
mod context;
mod joint_pause;
mod reboot;
mod streams;
mod transfer;
mod writers;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

pub use context::WorkContext;
use futures::FutureExt as _;
use futures::future::BoxFuture;
pub use reboot::Rebooter;
use skep_engine::Engine;
use skep_model::id::OperationId;
use skep_model::managed_volume::CopyId;
use skep_model::reboot::BootId;
use skep_model::work::{Action, Peer, Progress, VolumeOrders, Work, WorkError, WorkId, WorkOutput, WorkResult};
use skep_model::{NodeId, encoding};
pub use streams::{PeerConnector, PeerStream};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::joint_pause::PauseChannel;
use self::transfer::CopyReceiver;
use crate::copies::CopyKeeper;
use crate::images::{ImagePeerFinder, ImagePuller};

/// How long a stream waits for its order. The leader sends the orders to both nodes at the same time.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of streams that can wait for one work. Further ones are closed.
const WAITING_STREAMS_MAX: usize = 16;
/// The highest length of an error message in a result, in bytes.
const MESSAGE_LEN_MAX: usize = 4096;

/// Does the work that uses a repository of backups.
pub trait BackupRunner: Send + Sync + 'static {
    /// Runs one action. The future is never dropped early, and must return soon after the work is
    /// cancelled: later work on the same copies waits for it.
    ///
    /// # Errors
    ///
    /// Fails if the repository or a copy cannot be read or written, or if the work is cancelled.
    /// [`WorkError::is_temporary`] says whether another attempt may succeed.
    fn run(&self, action: Action, context: WorkContext) -> BoxFuture<'_, Result<WorkOutput, WorkError>>;
}

/// The copies of volumes on this node, and the work on them.
#[derive(Clone)]
pub struct VolumeWork(Arc<Shared>);

struct Shared {
    engine: Arc<Engine>,
    copies: Arc<CopyKeeper>,
    peers: Arc<dyn PeerConnector>,
    images: ImagePuller,
    receiver: CopyReceiver,
    backups: Arc<dyn BackupRunner>,
    adopter: adoption::Adopter,
    rebooter: Rebooter,
    listed: Mutex<BTreeMap<WorkId, ListedWork>>,
    new_orders: watch::Sender<()>,
    new_result: Notify,
    stop: CancellationToken,
    tasks: TaskTracker,
}

struct ListedWork {
    context: WorkContext,
    /// The node that may open streams for this work, and the queue for them.
    client: Option<(NodeId, mpsc::Sender<Box<dyn PeerStream>>)>,
    /// The encoded result, once the work has ended, or else the latest report about its pause.
    result: Option<Vec<u8>>,
    /// Whether the result was sent in the current session.
    is_reported: bool,
}

impl fmt::Debug for VolumeWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeWork").finish_non_exhaustive()
    }
}

impl VolumeWork {
    #[must_use]
    pub fn new(
        engine: Arc<Engine>,
        peers: Arc<dyn PeerConnector>,
        image_peers: Arc<dyn ImagePeerFinder>,
        backups: Arc<dyn BackupRunner>,
        rebooter: Rebooter,
    ) -> Self {
        let images = ImagePuller::new(image_peers);
        Self(Arc::new(Shared {
            copies: Arc::new(CopyKeeper::new(engine.clone())),
            engine,
            peers,
            receiver: CopyReceiver::new(images.clone()),
            images,
            backups,
            adopter: adoption::Adopter::default(),
            rebooter,
            listed: Mutex::default(),
            new_orders: watch::Sender::default(),
            new_result: Notify::new(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }))
    }

    /// Maintains the copies until `stop` is cancelled. Then cancels all work, and waits for its end.
    pub async fn run(self, stop: CancellationToken) {
        tokio::select! {
            () = self.0.copies.follow_orders() => {}
            () = self.0.copies.fill_from_seeds(&self.0.images) => {}
            () = self.0.copies.measure_sizes(&stop) => {}
            () = self.0.copies.raise_generations() => {}
            () = self.0.copies.watch_directories() => {}
            () = crate::tracking::clean_up(&self.0.engine) => {}
            () = stop.cancelled() => {}
        }
        self.0.stop.cancel();
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }

    /// Returns the progress of this node's latest work for an operation, if it has any. A node that
    /// only serves another one has none.
    #[must_use]
    pub fn progress(&self, operation: OperationId) -> Option<Progress> {
        let listed = self.listed();
        let (_, work) = listed.iter().rfind(|(id, work)| id.operation == operation && work.client.is_none())?;
        Some(*work.context.progress.borrow())
    }

    /// Passes a stream from the node `peer` to the work `id`. Closes the stream and returns false
    /// unless the orders allow that node to connect.
    pub async fn accept(&self, peer: NodeId, id: WorkId, stream: Box<dyn PeerStream>) -> bool {
        let mut orders = self.0.new_orders.subscribe();
        let client = orders.wait_for(|()| self.listed().contains_key(&id)).map(drop);
        drop(tokio::time::timeout(ORDER_TIMEOUT, client).await);
        let client = self.listed().get(&id).and_then(|work| work.client.clone());
        client.is_some_and(|(node, queue)| node == peer && queue.try_send(stream).is_ok())
    }

    #[must_use]
    pub fn boot(&self) -> BootId {
        self.0.rebooter.boot
    }

    pub(crate) fn copies(&self) -> &Arc<CopyKeeper> {
        &self.0.copies
    }

    fn listed(&self) -> MutexGuard<'_, BTreeMap<WorkId, ListedWork>> {
        self.0.listed.lock()
    }

    /// Replaces the orders.
    pub(crate) fn apply(&self, VolumeOrders { copies, work }: VolumeOrders) {
        let mut listed = self.listed();
        for (_, old) in listed.extract_if(.., |id, _| work.iter().all(|work| work.id != *id)) {
            old.context.cancelled.cancel();
        }
        self.0.copies.set_orders(copies);
        for work in work {
            match listed.entry(work.id) {
                Entry::Occupied(entry) => pass_pause_order(&entry.get().context, &work.action),
                Entry::Vacant(entry) => {
                    entry.insert(self.start(work));
                }
            }
        }
        drop(listed);
        self.0.new_orders.send_replace(());
    }

    fn start(&self, Work { id, action }: Work) -> ListedWork {
        let (queue, incoming) = mpsc::channel(WAITING_STREAMS_MAX);
        let cancelled = self.0.stop.child_token();
        let context = WorkContext {
            id,
            engine: self.0.engine.clone(),
            pause: Arc::new(PauseChannel::new(cancelled.clone())),
            cancelled,
            copies: self.0.copies.clone(),
            peers: self.0.peers.clone(),
            progress: watch::Sender::default(),
            incoming: Arc::new(incoming.into()),
        };
        pass_pause_order(&context, &action);
        let peer = match &action {
            Action::Send { to: peer, .. } | Action::ServeRepository { client: peer, .. } => Some(peer.clone()),
            _ => None,
        };
        let client = peer.as_ref().map(|peer| (peer.node, queue));
        let this = self.clone();
        let own = context.clone();
        self.0.tasks.spawn(async move {
            let outcome = tokio::select! {
                outcome = AssertUnwindSafe(this.perform_with_generations(action, &own)).catch_unwind() => outcome,
                never = this.forward_pause_reports(&own) => match never {},
                never = stay_reachable(&own, peer.as_ref()) => match never {},
            };
            let crashed = |_| Err(WorkError { message: "the work has crashed".into(), is_temporary: false });
            this.report(&own, outcome.unwrap_or_else(crashed));
        });
        ListedWork { context, client, result: None, is_reported: false }
    }

    async fn forward_pause_reports(&self, context: &WorkContext) -> ! {
        let mut reports = context.pause.report.subscribe();
        loop {
            let pause_report = *reports.borrow_and_update();
            if pause_report.is_some() {
                self.report(context, Ok(WorkOutput { pause_report, ..WorkOutput::default() }));
            }
            reports.changed().await.expect("the context has the sender");
        }
    }

    /// Checks the generations of the copies that work reads, and raises those of the copies that it has used.
    async fn perform_with_generations(&self, action: Action, context: &WorkContext) -> Result<WorkOutput, WorkError> {
        let (read, filled): (Vec<CopyId>, Vec<CopyId>) = match &action {
            Action::Send { copies, .. } => (copies.clone(), Vec::new()),
            Action::BackUp { copies, .. } => (copies.iter().map(|(copy, _)| *copy).collect(), Vec::new()),
            Action::Receive { copies, .. } => (Vec::new(), copies.clone()),
            Action::Restore { copies, .. } => (Vec::new(), copies.iter().map(|(copy, _)| *copy).collect()),
            Action::Adopt(work) => (Vec::new(), work.copies.iter().map(|(copy, _)| *copy).collect()),
            Action::Duplicate { to, .. } => (Vec::new(), vec![*to]),
            _ => (Vec::new(), Vec::new()),
        };
        self.0.copies.require_latest(&read)?;
        let output = self.perform(action, context).await?;
        if !read.is_empty() {
            self.0.copies.handle_read();
        }
        if !filled.is_empty() && !context.cancelled.is_cancelled() {
            self.0.copies.handle_filled(filled).await?;
        }
        Ok(output)
    }

    async fn perform(&self, action: Action, context: &WorkContext) -> Result<WorkOutput, WorkError> {
        let claimed: Vec<CopyId> = match &action {
            // A transfer reads the standby copies, so they must not be promoted or deleted meanwhile.
            Action::Receive { copies, .. } => {
                copies.iter().flat_map(|&copy| [Some(copy), self.0.copies.standby_beside(copy)]).flatten().collect()
            }
            Action::BackUp { copies, .. } => copies.iter().map(|(copy, _)| *copy).collect(),
            Action::Restore { copies, .. } => copies.iter().map(|(copy, _)| *copy).collect(),
            Action::Adopt(work) => work.copies.iter().map(|(copy, _)| *copy).collect(),
            Action::Duplicate { from, to } => vec![*from, *to],
            _ => Vec::new(),
        };
        let Some(_claim) = context.cancelled.run_until_cancelled(self.0.copies.claim(claimed)).await else {
            return Ok(WorkOutput::default());
        };
        match action {
            Action::Send { copies, consistency, rate, .. } => {
                transfer::send(context, &copies, consistency, rate).await;
                Ok(WorkOutput::default())
            }
            Action::Receive { from, copies, images } => self.0.receiver.receive(context, &from, &copies, &images).await,
            Action::Duplicate { from, to } => transfer::duplicate(context, from, to).await,
            Action::Adopt(work) => self.0.adopter.run(context, &work).await.map(|()| WorkOutput::default()),
            Action::RunOnHost(command) => self.0.rebooter.run(context, &command).await.map(|()| WorkOutput::default()),
            Action::Install { digest, unlock_key } => {
                self.0.rebooter.install(context, &digest, &unlock_key).await.map(|()| WorkOutput::default())
            }
            Action::Reboot(boot) => {
                let ordered = context.cancelled.run_until_cancelled(self.0.rebooter.reboot(boot)).await;
                ordered.unwrap_or(Ok(())).map(|()| WorkOutput::default())
            }
            other => self.0.backups.run(other, context.clone()).await,
        }
    }

    /// Queues the result of work for the leader, unless the work was cancelled or only serves another node.
    fn report(&self, context: &WorkContext, mut outcome: Result<WorkOutput, WorkError>) {
        let mut listed = self.listed();
        let work =
            listed.get_mut(&context.id).filter(|work| work.client.is_none() && !context.cancelled.is_cancelled());
        let Some(work) = work else { return };
        if let Err(WorkError { message, .. }) = &mut outcome {
            message.truncate(message.floor_char_boundary(MESSAGE_LEN_MAX));
        }
        work.result = Some(encoding::encode(&WorkResult { id: context.id, outcome }));
        work.is_reported = false;
        self.0.new_result.notify_one();
    }

    /// Queues all results again, because the previous leader may not have stored them.
    pub(crate) fn begin_session(&self) {
        self.listed().values_mut().for_each(|work| work.is_reported = false);
        self.0.new_result.notify_one();
    }

    /// Waits for the next encoded result to send. Cancelling this call loses no result.
    pub(crate) async fn next_result(&self) -> Vec<u8> {
        loop {
            for work in self.listed().values_mut().filter(|work| !work.is_reported) {
                if let Some(result) = &work.result {
                    work.is_reported = true;
                    return result.clone();
                }
            }
            self.0.new_result.notified().await;
        }
    }
}

async fn stay_reachable(context: &WorkContext, client: Option<&Peer>) -> ! {
    match client {
        Some(client) => context.peers.stay_reachable(client).await,
        None => std::future::pending().await,
    }
}

fn pass_pause_order(context: &WorkContext, action: &Action) {
    if let Action::BackUp { pause, .. } = action {
        context.pause.order.send_replace(*pause);
    }
}
