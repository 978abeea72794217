//! Tells receivers when a problem begins, and when it ends.
//!
//! The store has the problems that each receiver knows, so a new leader neither repeats nor forgets a
//! message. The leader writes them after it has sent a message. If it fails in between, the message is
//! sent twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::{BoxFuture, join_all};
use skep_loops::Loop;
use skep_manager_core::outcome::ControlError;
use skep_manager_core::problems;
use skep_manager_core::problems::alerts::{Message, Observations};
use skep_model::alert::{AlertFormat, OpenAlert, ReceiverSpec};
use skep_model::condition::ConditionKind;
use skep_model::problem::{Problem, ProblemKey, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::{AlertReceiver, AlertReceiverId, Timestamp, with_causes};
use skep_raft_store::{Tables, Transaction};
use tokio::time::Instant;

use crate::manager::Manager;

/// The range of the time between two checks of the problems. It is a tenth of the shortest delay.
const CHECK_INTERVALS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// The longest time before a failed message is sent again. After each permanent error, it doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY: Duration = Duration::from_secs(30);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
/// The time between two tests of the login at a mail server.
const LOGIN_INTERVAL: Duration = Duration::from_hours(24);

/// The recipients that were refused although others got a message, each with the reason.
pub type SendResult = Result<Vec<String>, SendError>;

/// A failure to deliver a message to any recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SendError {
    /// Never contains the receiver's URL.
    pub reason: String,
    /// Whether the server has said that it will refuse the message again.
    pub is_permanent: bool,
}

impl From<String> for SendError {
    fn from(reason: String) -> Self {
        Self { reason, is_permanent: false }
    }
}

/// Delivers messages. The daemon implements it with HTTP and SMTP.
pub trait AlertSender: Send + Sync {
    /// Sends a message, or a heartbeat if that is the receiver's format. Must time out by itself.
    fn send<'a>(&'a self, receiver: &'a ReceiverSpec, message: &'a Message) -> BoxFuture<'a, SendResult>;

    /// Logs in to a mail server, and sends nothing. A webhook can only be tested with a message, so it passes.
    fn log_in<'a>(&'a self, receiver: &'a ReceiverSpec) -> BoxFuture<'a, Result<(), SendError>>;
}

/// The alerts about a manager's own node that the store cannot have. They outlast a restart of the manager.
#[derive(Debug)]
pub struct OwnAlerts {
    observations: Observations,
    /// The open alerts of each receiver.
    open: BTreeMap<AlertReceiverId, BTreeMap<ProblemKey, OpenAlert>>,
}

impl Default for OwnAlerts {
    fn default() -> Self {
        Self { observations: Observations::new(Instant::now().into_std()), open: BTreeMap::new() }
    }
}

/// Sends the cluster's alerts while `manager` is the leader, and its own while it has no quorum or no working disk. That also
/// works after the manager has stopped. Never returns.
pub async fn watch(manager: &Manager, sender: &dyn AlertSender, own: &mut OwnAlerts, rounds: Loop) {
    let mut watcher = Watcher {
        manager,
        sender,
        of_cluster: None,
        own,
        paused_until: BTreeMap::new(),
        refusals: BTreeMap::new(),
        logins: BTreeMap::new(),
    };
    let mut applied = manager.store().applied();
    loop {
        applied.mark_unchanged();
        let shortest = manager.stale_view().alert_receivers.iter().map(|it| it.spec.delay.duration()).min();
        match shortest {
            Some(delay) => {
                rounds.step(watcher.check()).await;
                tokio::time::sleep((delay / 10).clamp(CHECK_INTERVALS.0, CHECK_INTERVALS.1)).await;
            }
            None if applied.changed().await.is_err() => std::future::pending().await,
            None => tokio::time::sleep(CHECK_INTERVALS.0).await,
        }
    }
}

struct Watcher<'a> {
    manager: &'a Manager,
    sender: &'a dyn AlertSender,
    /// `None` unless this manager is the leader.
    of_cluster: Option<Observations>,
    own: &'a mut OwnAlerts,
    /// The time before which a receiver gets nothing, after a heartbeat or a failure.
    paused_until: BTreeMap<AlertReceiverId, Instant>,
    /// The number of permanent errors in a row.
    refusals: BTreeMap<AlertReceiverId, u32>,
    /// The last contact with each receiver, unless it is older than [`LOGIN_INTERVAL`].
    logins: BTreeMap<AlertReceiverId, Instant>,
}

impl Watcher<'_> {
    async fn check(&mut self) {
        // Even a heartbeat would do harm: it hides a failure of the real cluster.
        if self.manager.stale_view().is_drill() {
            return;
        }
        let current = self.manager.read().await;
        let tables = self.manager.stale_view();
        self.paused_until.retain(|_, until| *until > Instant::now());
        let problem = self.own_problem(&tables, current.as_ref().err().map(ToString::to_string));
        let can_store = problem.is_none();
        self.announce_own(&tables, problem).await;
        match current {
            Ok(tables) if self.manager.is_leader() && can_store => self.check_cluster(&tables).await,
            _ => self.of_cluster = None,
        }
    }

    /// Returns the problem of this manager's disk or quorum. `error` is the reason why reading the store has failed.
    fn own_problem(&self, tables: &Tables, error: Option<String>) -> Option<Problem> {
        let node = tables.nodes.get(self.manager.node())?;
        for (kind, condition) in self.manager.own_conditions() {
            let blocks_leader = condition.blocks_data_root() && self.manager.is_leader();
            let explains_error = error.is_some() && (kind.is_disk_fault() || kind == ConditionKind::DiskFull);
            if blocks_leader || explains_error {
                return Some(problems::of_condition(node, kind, &condition));
            }
        }
        let name = node.display_name();
        let title = format!("manager {name} has no quorum");
        let problem =
            Problem::new("it does not reach a majority of the managers, so it cannot change or repair anything")
                .with_remedy(
                    Remedy::say("Bring the other managers back")
                        .and(Remedy::run(format!("See the details on {name}"), "skep status")),
                );
        Some(Problem {
            evidence: vec![error?],
            node: name,
            ..problem.about(ProblemSubject::Node(node.id), ProblemKind::Quorum, title)
        })
    }

    async fn announce_own(&mut self, tables: &Tables, problem: Option<Problem>) {
        self.own.observations.update(Vec::from_iter(problem), Instant::now().into_std());
        for receiver in tables.alert_receivers.iter().filter(|it| it.spec.format != AlertFormat::Heartbeat) {
            let open = self.own.open.entry(receiver.id).or_default();
            let message = self.own.observations.message(open, receiver.spec.delay.duration());
            if message.is_empty() || self.paused_until.contains_key(&receiver.id) {
                continue;
            }
            match self.sender.send(&receiver.spec, &message).await {
                Ok(_) => message.apply(open),
                Err(error) => {
                    tracing::warn!(receiver = receiver.spec.name, error = error.reason, "cannot send an alert");
                    self.pause(receiver, Err(error));
                }
            }
        }
    }

    /// Sets the time for which a receiver gets no other message, after the `result` of one.
    fn pause(&mut self, receiver: &AlertReceiver, result: Result<(), SendError>) {
        let delay = receiver.spec.delay.duration();
        let is_heartbeat = receiver.spec.format == AlertFormat::Heartbeat;
        let refusals = self.refusals.remove(&receiver.id).unwrap_or(0);
        let pause = match result {
            Ok(()) if is_heartbeat => delay,
            Ok(()) => Duration::ZERO,
            // A missing heartbeat raises an alarm elsewhere.
            Err(error) if error.is_permanent && !is_heartbeat => {
                self.refusals.insert(receiver.id, refusals.saturating_add(1));
                delay.min(RETRY_DELAY).saturating_mul(2_u32.saturating_pow(refusals)).min(RETRY_DELAY_MAX)
            }
            Err(_) => delay.min(RETRY_DELAY),
        };
        self.paused_until.insert(receiver.id, Instant::now() + pause);
    }

    async fn check_cluster(&mut self, tables: &Tables) {
        let found =
            problems::lasting(tables, &self.manager.reachable().await, Timestamp::from_system(SystemTime::now()));
        let observations = self.of_cluster.get_or_insert_with(|| Observations::new(Instant::now().into_std()));
        observations.update(found, Instant::now().into_std());
        observations.undecided = problems::Undecided::find(tables, Timestamp::from_system(SystemTime::now()));
        // A successful `alert test` ends the wait after permanent errors.
        for receiver in tables.alert_receivers.iter().filter(|receiver| receiver.error.is_none()) {
            if self.refusals.remove(&receiver.id).is_some() {
                self.paused_until.remove(&receiver.id);
            }
        }
        let due = tables.alert_receivers.iter().filter(|receiver| !self.paused_until.contains_key(&receiver.id));
        self.logins.retain(|_, time| time.elapsed() < LOGIN_INTERVAL);
        let needs_login = |receiver: &AlertReceiver| {
            receiver.spec.format == AlertFormat::Email
                && (receiver.error.is_some() || !self.logins.contains_key(&receiver.id))
        };
        let messages = due.map(|receiver| (receiver, observations.message_for(receiver)));
        let messages =
            Vec::from_iter(messages.filter(|(receiver, message)| message.is_some() || needs_login(receiver)));
        let results =
            join_all(messages.iter().map(|(receiver, message)| self.deliver(receiver, message.as_ref()))).await;
        for ((receiver, _), result) in messages.iter().zip(results) {
            self.logins.insert(receiver.id, Instant::now());
            self.pause(receiver, result);
        }
    }

    /// Sends a message, or without one tests the login, and stores the result.
    async fn deliver(&self, receiver: &Arc<AlertReceiver>, message: Option<&Message>) -> Result<(), SendError> {
        let sent = match message {
            Some(message) => self.sender.send(&receiver.spec, message).await,
            None => self.sender.log_in(&receiver.spec).await.map(|()| Vec::new()),
        };
        let record = |tables: &Tables| {
            let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
            if let Some(before) = tables.alert_receivers.get(receiver.id) {
                let error = sent.as_ref().err().map(|error| error.reason.clone());
                let mut after = AlertReceiver { error, ..AlertReceiver::clone(before) };
                if let (Ok(refused), Some(message)) = (&sent, message) {
                    message.apply(&mut after.open);
                    after.events.retain(|event| !message.events.contains(event));
                    after.refused_recipients.clone_from(refused);
                }
                if after != **before {
                    transaction.update(after);
                }
            }
            Ok::<_, ControlError>((transaction, ()))
        };
        let stored = self.manager.store().update(record).await.map_err(crate::writes::to_control_error);
        let stored = stored.map_err(|error| with_causes(&error));
        if let Err(error) = &stored {
            tracing::warn!(receiver = receiver.spec.name, error, "cannot store that an alert was sent");
        }
        sent?;
        Ok(stored?)
    }
}
