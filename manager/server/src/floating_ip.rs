//! The leader's loops for the floating address: one chooses its holder, and one runs the hook.

use std::time::{Duration, SystemTime};

use skep_loops::Loop;
use skep_manager_core::routes::floating_ip::{self, HookCall};
use skep_model::{Node, Timestamp, with_causes};
use skep_raft_store::{Store, Tables};

use crate::dispatcher::Dispatcher;

/// Interval at which the leader looks whether the holder still answers.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const HOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a failed hook runs again. It doubles with each failure, up to [`HOOK_RETRY_DELAY_MAX`].
const HOOK_RETRY_DELAY: Duration = Duration::from_secs(1);
const HOOK_RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}

/// Waits for the next check. While the cluster has no floating address, that is after a change of the store. Returns false
/// if the store is closed.
async fn next_check(store: &Store) -> bool {
    let mut applied = store.applied();
    applied.mark_unchanged();
    let is_used = |tables: &Tables| {
        tables.route_settings.iter().any(|it| it.spec.floating_ip.is_some() || it.floating_ip_holder.is_some())
    };
    if !is_used(&store.view()) && applied.changed().await.is_err() {
        return false;
    }
    tokio::time::sleep(CHECK_INTERVAL).await;
    true
}

pub(crate) async fn choose_holder(store: &Store, dispatcher: &Dispatcher, rounds: Loop) {
    while next_check(store).await {
        let contact = |node: &Node| dispatcher.contact(node);
        let transaction = floating_ip::plan(&store.view(), &contact, now());
        // If the store rejects the transaction, the next check makes a new one.
        if rounds.round(crate::writes::propose(store, &transaction)).await.is_some() && !transaction.is_empty() {
            let node = floating_ip::holder(&store.view()).map(|holder| holder.node.to_string());
            tracing::info!(node, "the floating address has a new holder");
        }
    }
}

/// Runs one hook at a time, so that the provider hears of the holders in their order.
pub(crate) async fn run_hooks(store: &Store, rounds: Loop) {
    let mut failed: Option<(HookCall, tokio::time::Instant, Duration)> = None;
    while next_check(store).await {
        let Some(call) = floating_ip::due_hook(&store.view()) else { continue };
        let last_failure = failed.as_ref().filter(|(last, ..)| *last == call).map(|&(_, at, delay)| (at, delay));
        // A leader that is cut off must not announce a holder that the next one may have replaced.
        if last_failure.is_some_and(|(at, delay)| at.elapsed() < delay) || store.read_index().await.is_err() {
            continue;
        }
        let env: Vec<(&str, &str)> = call.env.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let ran = rounds.step(skep_process::script::run(call.script.expose(), &[], &env, HOOK_TIMEOUT)).await;
        let result = ran.map(drop).map_err(|error| with_causes(&error));
        if let Err(error) = &result {
            tracing::warn!(node = %call.node, error, "the hook of the floating address has failed");
        }
        // If this fails, the hook runs again.
        drop(store.update(|tables| Ok::<_, !>((floating_ip::record_hook(tables, &call, &result, now()), ()))).await);
        let delay = last_failure.map_or(HOOK_RETRY_DELAY, |(_, delay)| (delay * 2).min(HOOK_RETRY_DELAY_MAX));
        failed = result.is_err().then(|| (call, tokio::time::Instant::now(), delay));
    }
}
