//! The leader's loop for DNS records: sends the planned requests, and stores their results.

mod client;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use skep_loops::Loop;
use skep_manager_core::routes::dns::{DnsAction, DnsPlanner, DnsReply, DnsRequest, record};
use skep_model::{ObjectKey, Timestamp};
use skep_raft_store::{Commit, Store};
use tokio::sync::broadcast;

pub(crate) use self::client::DnsClient;
pub use self::client::check;

/// Maximum number of names that are checked or changed at the same time. The others wait.
const REQUESTS_MAX: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay between a change and the next plan, which then covers all changes made during the delay.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Maximum time between plans, in case the clock is set forward.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);

/// A client of DNS providers and resolvers. The simulation replaces it.
pub trait Dns: Send + Sync {
    /// Carries out a request, and returns the records of the name afterwards.
    ///
    /// # Errors
    ///
    /// Returns a message for users if the provider or the resolver cannot be reached, or refuses the request.
    fn send<'a>(&'a self, request: &'a DnsRequest) -> BoxFuture<'a, Result<DnsReply, String>>;
}

fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}

/// Maintains the records until the future is dropped, which also cancels all requests.
pub(crate) async fn reconcile(store: &Store, dns: &dyn Dns, rounds: Loop) {
    let mut commits = store.watch();
    let mut planner = DnsPlanner::default();
    let mut running = FuturesUnordered::new();
    let mut busy = BTreeSet::new();
    let mut next_plan = tokio::time::Instant::now();
    loop {
        let ended: Option<(DnsRequest, bool)> = tokio::select! {
            Some(ended) = running.next() => Some(ended),
            is_open = next_relevant_commit(&mut commits) => if is_open { None } else { return },
            () = tokio::time::sleep_until(next_plan) => {
                let now = now();
                let (transaction, plan) = planner.plan(&store.view(), now);
                // If the store rejects the transaction, the next plan makes a new one.
                let is_settled = rounds.round(crate::writes::propose(store, &transaction)).await.is_some();
                for request in plan.requests {
                    if busy.len() < REQUESTS_MAX && busy.insert(request.host.clone()) {
                        running.push(execute(store, dns, request));
                    }
                }
                let delay = plan.wakeup.time().map_or(IDLE_INTERVAL, |at| at.since(now).min(IDLE_INTERVAL));
                next_plan = tokio::time::Instant::now() + if is_settled { delay } else { DEBOUNCE };
                continue;
            }
        };
        if let Some((request, has_succeeded)) = ended {
            busy.remove(&request.host);
            planner.handle_end(request, has_succeeded, now());
        }
        next_plan = next_plan.min(tokio::time::Instant::now() + DEBOUNCE);
    }
}

/// Waits for a commit that may change the plan. Returns false if the store is closed.
async fn next_relevant_commit(commits: &mut broadcast::Receiver<Arc<Commit>>) -> bool {
    loop {
        match commits.recv().await {
            Ok(commit) if commit.changes.iter().all(|change| matches!(change.key, ObjectKey::Task(_))) => {}
            Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => return true,
            Err(broadcast::error::RecvError::Closed) => return false,
        }
    }
}

/// Sends a request and stores its result. Returns the request, and whether both have succeeded.
async fn execute(store: &Store, dns: &dyn Dns, request: DnsRequest) -> (DnsRequest, bool) {
    // A leader that is cut off sees all other nodes as down, and must not act on that.
    if request.action != DnsAction::Resolve && store.read_index().await.is_err() {
        return (request, false);
    }
    let sent = tokio::time::timeout(REQUEST_TIMEOUT, dns.send(&request)).await;
    let result = sent.unwrap_or_else(|_| Err("the provider did not answer in time".to_owned()));
    let stored = store.update(|tables| {
        let transaction = record(tables, &request, &result, now());
        let has_changed = !transaction.is_empty();
        Ok::<_, !>((transaction, has_changed))
    });
    let stored = stored.await;
    match (&result, &stored) {
        (Ok(DnsReply { control, addresses }), Ok(true)) => {
            tracing::info!(host = request.host, ?control, ?addresses, "the DNS records of a route have changed");
        }
        (Err(error), Ok(true)) => tracing::warn!(host = request.host, error, "cannot update DNS records"),
        (_, Ok(false) | Err(_)) => {}
    }
    let has_succeeded = result.is_ok() && stored.is_ok();
    (request, has_succeeded)
}
