//! The leader's loop for certificates: sends the planned requests, and stores their results.

mod acme;
mod client;
mod name_check;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::FutureExt as _;
use skep_loops::Loop;
use skep_manager_core::routes::certificates::{AcmeError, Reply, Request, plan, record};
use skep_model::{ObjectKey, Timestamp, with_causes};
use skep_raft_store::{Commit, Store};
use tokio::sync::broadcast;
use tokio::task::JoinSet;

use crate::dispatcher::Dispatcher;

pub use self::acme::{Acme, AcmeFuture};
pub(crate) use self::client::AcmeClient;
pub use self::client::check_authority;

/// Maximum number of concurrent checks of names, and of concurrent requests to the CA. The others wait.
/// Both are counted separately, so that names that do not answer cannot delay orders.
const CHECKS_MAX: usize = 32;
const CA_REQUESTS_MAX: usize = 10;
/// It includes the wait for the servers of a DNS provider.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay before a failed write to the store is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Delay between a change and the next plan, which then covers all changes made during the delay.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Maximum time between plans, in case the clock is set forward.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);

/// Obtains and renews certificates until the future is dropped, which also cancels all requests.
pub(crate) async fn reconcile(store: &Store, dispatcher: &Dispatcher, acme: Arc<dyn Acme>, rounds: Loop) {
    let mut commits = store.watch();
    let mut running = RunningRequests::default();
    loop {
        // A request ends after its result is stored. The plan that follows therefore cannot repeat it.
        running.remove_finished();
        let now = Timestamp::from_system(SystemTime::now());
        let planned = store.update(|tables| Ok::<_, !>(plan(tables, &|node| dispatcher.applied_revision(node), now)));
        let Some(plan) = rounds.round(planned).await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        for request in plan.requests {
            running.try_start(store, &acme, request);
        }
        let delay = plan.wakeup.time().map_or(IDLE_INTERVAL, |at| at.since(now).min(IDLE_INTERVAL));
        tokio::select! {
            is_open = next_relevant_commit(&mut commits) => if !is_open { return },
            () = running.wait_for_any() => {}
            () = tokio::time::sleep(delay) => {}
        }
        if !store.view().certificates.is_empty() {
            tokio::time::sleep(DEBOUNCE).await;
        }
        commits = commits.resubscribe();
    }
}

/// Waits for a commit that may change the plan. Returns false if the store is closed.
async fn next_relevant_commit(commits: &mut broadcast::Receiver<Arc<Commit>>) -> bool {
    let is_relevant = |key| {
        matches!(
            key,
            ObjectKey::Service(_) | ObjectKey::Certificate(_) | ObjectKey::RouteSettings(_) | ObjectKey::DnsName(_)
        )
    };
    loop {
        match commits.recv().await {
            Ok(commit) if !commit.changes.iter().any(|change| is_relevant(change.key)) => {}
            Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => return true,
            Err(broadcast::error::RecvError::Closed) => return false,
        }
    }
}

/// The requests in progress: at most one for each name, and one for the account.
#[derive(Default)]
struct RunningRequests {
    /// Each task returns its key in `is_check`.
    tasks: JoinSet<Option<String>>,
    /// Whether the request is a check, by [`Request::host`].
    is_check: BTreeMap<Option<String>, bool>,
}

impl RunningRequests {
    fn try_start(&mut self, store: &Store, acme: &Arc<dyn Acme>, request: Request) {
        let key = request.host().map(str::to_owned);
        let is_check = matches!(request, Request::Check { .. });
        let count = self.is_check.values().filter(|&&other| other == is_check).count();
        if self.is_check.contains_key(&key) || count >= if is_check { CHECKS_MAX } else { CA_REQUESTS_MAX } {
            return;
        }
        self.is_check.insert(key.clone(), is_check);
        self.tasks.spawn(execute(store.clone(), acme.clone(), request).map(|()| key));
    }

    fn remove_finished(&mut self) {
        while let Some(Ok(key)) = self.tasks.try_join_next() {
            self.is_check.remove(&key);
        }
    }

    /// Waits until a request has finished. Waits forever if there is none.
    async fn wait_for_any(&mut self) {
        match self.tasks.join_next().await {
            Some(Ok(key)) => drop(self.is_check.remove(&key)),
            Some(Err(_)) | None => std::future::pending().await,
        }
    }
}

/// Sends a request and stores its result.
async fn execute(store: Store, acme: Arc<dyn Acme>, request: Request) {
    // Only a leader with a quorum may change DNS records. The next plan repeats the request.
    if matches!(request, Request::Complete { dns: Some(_), .. }) && store.read_index().await.is_err() {
        return tokio::time::sleep(RETRY_DELAY).await;
    }
    // instant-acme panics if the server's directory contains an invalid URL.
    let sent = AssertUnwindSafe(acme.send(&request)).catch_unwind();
    let result = match tokio::time::timeout(REQUEST_TIMEOUT, sent).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(AcmeError::Temporary("the CA sent an invalid response".to_owned())),
        Err(_) => Err(AcmeError::Temporary("the CA did not answer in time".to_owned())),
    };
    let host = request.host();
    let now = Timestamp::from_system(SystemTime::now());
    // A result that is not stored would cost another order, so keep trying while this manager leads.
    while store.update(|tables| Ok::<_, !>((record(tables, &request, &result, now), ()))).await.is_err() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    match result {
        Ok(Reply::Registered(account)) => tracing::info!(account = account.url, "registered an ACME account"),
        Ok(Reply::Ordered { url, .. }) => tracing::info!(host, order = url, "ordered a certificate"),
        Ok(Reply::Issued { validity, .. }) => {
            tracing::info!(host, until = %validity.not_after, "obtained a certificate")
        }
        Ok(Reply::Checked | Reply::InProgress | Reply::RenewalWindow { .. } | Reply::NoRenewalWindow) => {}
        Err(error) if matches!(request, Request::RenewalWindow { .. }) => {
            tracing::info!(host, error = with_causes(&error), "cannot ask the CA when to renew a certificate");
        }
        Err(error) => tracing::warn!(host, error = with_causes(&error), "cannot obtain a certificate"),
    }
}
