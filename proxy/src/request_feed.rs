//! Keeps the records of answered requests until the daemon fetches them.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use http::{HeaderName, HeaderValue};
use parking_lot::{Mutex, MutexGuard};
use skep_encoding::Extensible;
use skep_model::Timestamp;
use tokio::sync::Notify;

/// The header with which an application can name a request in its own log.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const REQUEST_ID_LEN_MAX: usize = 128;
/// The number of records that wait for the daemon. Further ones are dropped.
const BACKLOG_MAX: usize = 20_000;
/// The number of records in one message.
const BATCH_LEN_MAX: usize = 500;
/// The number of unused buffers from which no more are kept.
const BUFFERS_MAX: usize = 6000;
/// The time for which records are collected, so that a request does not cost a message.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Longer texts are truncated to this number of bytes.
const TEXT_LEN_MAX: usize = 1024;

/// A request that the proxy has answered.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct RequestRecord {
    pub time: Timestamp,
    /// The value of `X-Request-Id`.
    pub id: String,
    pub client: IpAddr,
    pub method: String,
    pub host: String,
    /// The path. It only has the query, which may contain credentials, if the settings ask for it.
    pub path: String,
    pub status: u16,
    /// The time until the headers of the response.
    pub latency: Duration,
    /// Empty if no route matched.
    pub service: String,
    /// Whether the request says something about the service's release. A maintenance page does not, for example.
    pub counts_for_release: bool,
    /// Whether the response came from a task, and not from the proxy itself.
    pub is_from_task: bool,
    /// Whether the request is for the address of its route, without a further path.
    pub is_start_page: bool,
    pub has_query: bool,
    /// The `HOST[/PATH]` of the route. Empty if none matched, or if the client got the maintenance page.
    pub route: String,
    /// The time for which the request had been waiting for a task when it ended, or got the headers of its response.
    /// `None` if the proxy was waiting for the client's upload.
    pub task_wait: Option<Duration>,
    /// Whether the request has a cookie or a password.
    #[added]
    pub has_credentials: bool,
}

/// The next records of a proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct RequestBatch {
    pub records: Vec<RequestRecord>,
    /// The times of the first and the last record that the proxy has dropped since the last batch.
    pub dropped: Option<(Timestamp, Timestamp)>,
    /// Whether a successor has taken over. This proxy only completes the requests that it has.
    pub is_draining: bool,
}

pub(crate) fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_LEN_MAX)]
}

/// The buffers of the texts of records that were sent. New records use them again, and so allocate nothing.
#[derive(Default)]
pub(crate) struct Buffers(Vec<String>);

impl Buffers {
    pub(crate) fn join<const N: usize>(&mut self, parts: [&str; N]) -> String {
        let mut text = self.0.pop().unwrap_or_default();
        text.clear();
        text.extend(parts);
        text
    }
}

/// Returns untrusted text in a form that is safe for logs and terminals.
pub(crate) fn printable(text: &str) -> String {
    truncated(text).replace(char::is_control, "\u{fffd}")
}

/// Returns the ID that a trusted proxy has given to a request, or else a new one.
pub(crate) fn request_id(given: Option<&HeaderValue>) -> HeaderValue {
    let is_usable = |id: &&HeaderValue| {
        (1..=REQUEST_ID_LEN_MAX).contains(&id.len()) && id.as_bytes().iter().all(u8::is_ascii_graphic)
    };
    let new =
        || HeaderValue::try_from(format!("{:016x}", rand::random::<u64>())).expect("digits are valid in a header");
    given.filter(is_usable).cloned().unwrap_or_else(new)
}

/// The records of all threads.
#[derive(Default)]
pub(crate) struct RequestFeed {
    backlog: Mutex<Backlog>,
    /// Notified when the backlog stops being empty.
    filled: Notify,
}

#[derive(Default)]
struct Backlog {
    records: VecDeque<RequestRecord>,
    dropped: Option<(Timestamp, Timestamp)>,
    buffers: Buffers,
}

impl RequestFeed {
    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock()
    }

    pub(crate) fn publish(&self, write: impl FnOnce(&mut Buffers) -> RequestRecord) {
        let mut backlog = self.backlog();
        let record = write(&mut backlog.buffers);
        if backlog.records.is_empty() {
            self.filled.notify_one();
        }
        if backlog.records.len() < BACKLOG_MAX {
            backlog.records.push_back(record);
        } else {
            backlog.dropped.get_or_insert((record.time, record.time)).1 = record.time;
        }
    }

    /// Keeps the buffers of a batch that was sent.
    pub(crate) fn recycle(&self, batch: RequestBatch) {
        let Buffers(buffers) = &mut self.backlog().buffers;
        if buffers.len() < BUFFERS_MAX {
            let texts = |it: RequestRecord| [it.route, it.service, it.path, it.host, it.method, it.id];
            buffers.extend(batch.records.into_iter().flat_map(texts));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.backlog().records.is_empty()
    }

    /// Waits until there is something to take. This method is cancel safe.
    pub(crate) async fn wait(&self) {
        while self.is_empty() {
            self.filled.notified().await;
            tokio::time::sleep(BATCH_DELAY).await;
        }
    }

    pub(crate) fn take(&self) -> RequestBatch {
        let mut backlog = self.backlog();
        let len = backlog.records.len().min(BATCH_LEN_MAX);
        RequestBatch {
            records: backlog.records.drain(..len).collect(),
            dropped: backlog.dropped.take(),
            is_draining: false,
        }
    }
}
