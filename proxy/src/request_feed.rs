//! Passes answered requests on to those who follow them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_model::{Extensible, Timestamp};
use tokio::sync::broadcast;

/// The number of records that wait for a follower. A slower one misses the oldest.
const BACKLOG_MAX: usize = 1024;
/// Longer texts in a record are truncated.
const TEXT_CHARS_MAX: usize = 1024;

/// A request that the proxy has answered.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct RequestRecord {
    pub time: Timestamp,
    pub client: IpAddr,
    pub method: String,
    pub host: String,
    /// The path without the query, which may contain credentials.
    pub path: String,
    pub status: u16,
    /// The time until the headers of the response.
    pub latency: Duration,
    /// Empty if no route matched.
    pub service: String,
}

/// Returns untrusted text in a form that is safe for logs and terminals.
pub(crate) fn printable(text: &str) -> String {
    let replace = |char: char| if char.is_control() { char::REPLACEMENT_CHARACTER } else { char };
    text.chars().take(TEXT_CHARS_MAX).map(replace).collect()
}

/// The channel for the records of all threads.
pub(crate) struct RequestFeed {
    records: broadcast::Sender<Arc<RequestRecord>>,
    /// Each follower has a clone. Unlike the channel's own count, this one needs no lock.
    followers: Arc<()>,
}

/// The receiving end of a [`RequestFeed`].
pub(crate) struct Follower {
    records: broadcast::Receiver<Arc<RequestRecord>>,
    _counted: Arc<()>,
}

impl RequestFeed {
    pub(crate) fn new() -> Self {
        Self { records: broadcast::Sender::new(BACKLOG_MAX), followers: Arc::new(()) }
    }

    pub(crate) fn is_followed(&self) -> bool {
        Arc::strong_count(&self.followers) > 1
    }

    pub(crate) fn publish(&self, record: RequestRecord) {
        // The last follower may have just left.
        drop(self.records.send(Arc::new(record)));
    }

    pub(crate) fn follow(&self) -> Follower {
        Follower { records: self.records.subscribe(), _counted: Arc::clone(&self.followers) }
    }
}

impl Follower {
    /// Returns the next record for `host`, which may be a wildcard, or empty for all hosts.
    pub(crate) async fn next(&mut self, host: &str) -> Option<RequestRecord> {
        let is_selected = |name: &str| match host.strip_prefix("*.") {
            Some(parent) => name.split_once('.').is_some_and(|(_, rest)| rest == parent),
            None => host.is_empty() || name == host,
        };
        loop {
            match self.records.recv().await {
                Ok(record) if is_selected(&record.host) => return Some(Arc::unwrap_or_clone(record)),
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    }
}
