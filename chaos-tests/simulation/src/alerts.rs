//! Lets a problem begin and end while leaders are killed and hosts are disconnected, and checks the alerts.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skep_loops::Loops;
use skep_manager::alerts::{self, AlertSender};
use skep_manager_core::control::Command;
use skep_manager_core::problems::alerts::{AlertCommand, Message};
use skep_model::alert::ReceiverSpec;
use skep_model::units::Nanos;
use skep_model::user::Principal;
use tokio::time::Instant;

use crate::certificates::{inject_fault, pause};
use crate::checks::MISPLACED_SERVICE;
use crate::cluster::Cluster;
use crate::host::Host;
use crate::{faults, services};

const FAULTS: u64 = 2;
/// Time in which a message must arrive after the faults have ended.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A receiver that is sometimes down. It counts the messages about the begin and the end of the problem.
#[derive(Default)]
struct Inbox(Mutex<[u64; 2]>);

impl Inbox {
    fn counts(&self) -> [u64; 2] {
        *self.0.lock()
    }
}

impl AlertSender for Inbox {
    fn send<'a>(&'a self, _: &'a ReceiverSpec, message: &'a Message) -> BoxFuture<'a, alerts::SendResult> {
        Box::pin(async {
            if rand::random_ratio(1, 4) {
                return Err("the receiver is down".to_owned().into());
            }
            let mut counts = self.0.lock();
            counts[0] += u64::from(message.begun.iter().any(|problem| is_the_problem(&problem.title)));
            counts[1] += u64::from(message.ended.values().any(|alert| is_the_problem(&alert.title)));
            Ok(Vec::new())
        })
    }

    fn log_in<'a>(&'a self, _: &'a ReceiverSpec) -> BoxFuture<'a, Result<(), alerts::SendError>> {
        Box::pin(async { Ok(()) })
    }
}

/// Returns whether a cause says that [`MISPLACED_SERVICE`] lacks tasks. A receiver does not know the IDs of services.
fn is_the_problem(title: &str) -> bool {
    title.starts_with(&format!("service {MISPLACED_SERVICE} runs "))
}

/// Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let inbox = Inbox::default();
    let watchers = futures::future::join_all(cluster.hosts.iter().map(|host| watch(host, &inbox)));
    tokio::select! {
        result = begin_and_end(cluster, &inbox) => result.map(|()| 4 * FAULTS),
        _ = watchers => unreachable!("the watchers never return"),
    }
}

/// Sends the alerts of each manager that runs on a host, as the daemon does.
async fn watch(host: &Host, inbox: &Inbox) {
    loop {
        if let Some((manager, killed)) = host.manager() {
            tokio::select! {
                _ = killed.run_until_cancelled(async {
                    alerts::watch(&manager, inbox, &mut Default::default(), Loops::default().add("alerts")).await;
                }) => {}
                () = manager.stopped() => {}
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn begin_and_end(cluster: &Cluster, inbox: &Inbox) -> Result<(), String> {
    let spec = ReceiverSpec { name: "hook".into(), delay: Nanos::from_secs(1), ..ReceiverSpec::default() };
    execute(cluster, Command::Alerts { command: AlertCommand::Add { spec } }).await?;
    let mut spec = services::service(MISPLACED_SERVICE, 1);
    Arc::make_mut(&mut spec.task_template).placement.constraints = vec!["node.labels.disk==ssd".into()];
    execute(cluster, Command::CreateService { application: None, spec }).await?;
    await_message(cluster, inbox, true).await?;
    let tables = cluster.checks.tables();
    let service = tables.services.by_name(MISPLACED_SERVICE).ok_or("the service is missing")?;
    execute(cluster, Command::RemoveService { id: service.id }).await?;
    await_message(cluster, inbox, false).await?;
    let id = tables.alert_receivers.iter().next().ok_or("the receiver is missing")?.id;
    execute(cluster, Command::Alerts { command: AlertCommand::Remove { id } }).await
}

async fn execute(cluster: &Cluster, command: Command) -> Result<(), String> {
    cluster
        .first_manager()
        .await?
        .execute(Principal::Root, command)
        .await
        .map(drop)
        .map_err(|error| format!("cannot set up alerts: {error}"))
}

/// Checks that the receiver is told, and that further leaders do not tell it again once that is stored.
async fn await_message(cluster: &Cluster, inbox: &Inbox, is_open: bool) -> Result<(), String> {
    cause_faults(cluster).await?;
    let deadline = Instant::now() + TIMEOUT;
    while cluster
        .checks
        .tables()
        .alert_receivers
        .iter()
        .any(|it| it.open.values().any(|alert| is_the_problem(&alert.title)) != is_open)
    {
        if Instant::now() > deadline {
            return Err(format!("no alert was stored after {TIMEOUT:?}: {:?}", inbox.counts()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let counts = inbox.counts();
    cause_faults(cluster).await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let is_right = inbox.counts() == counts && counts[0] > 0 && (counts[1] == 0) == is_open;
    is_right.ok_or_else(|| format!("wrong numbers of alerts: {counts:?}, and later {:?}", inbox.counts()))
}

async fn cause_faults(cluster: &Cluster) -> Result<(), String> {
    for _ in 0..FAULTS {
        pause().await;
        inject_fault(cluster);
        pause().await;
        faults::end(cluster);
    }
    cluster.recover().await
}
