//! Log drivers for cloud services. Lines are collected in batches and sent from a separate thread,
//! because requests take a long time.
//!
//! Lines are dropped if too many are waiting, or if the service rejects them repeatedly. The local
//! log files still contain them.

pub(crate) mod aws;
pub(crate) mod google;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, channel, sync_channel};
use std::time::{Duration, Instant};

use regex::Regex;
use skep_errors::with_causes;
use skep_units::Timestamp;
use tokio::runtime::Runtime;

use super::protocol::Line;
use crate::LINE_LEN_MAX;

/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of attempts to send a batch. The delay between them doubles up to
/// `BACKOFF_MAX`.
const ATTEMPTS: u32 = 8;
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The maximum total length of waiting lines in bytes. Further lines are dropped.
const WAITING_LEN_MAX: usize = 16 << 20;
/// The maximum time to wait for queued lines to be sent after the container has exited.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// A log entry for a cloud service: a single line, or a multi-line message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CloudEntry {
    pub(crate) at: Timestamp,
    pub(crate) text: String,
}

/// An error returned by a cloud service.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct CloudError {
    reason: String,
    /// Whether the error is temporary, so that the request should be retried.
    is_temporary: bool,
}

impl CloudError {
    fn permanent(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), is_temporary: false }
    }

    fn temporary(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), is_temporary: true }
    }
}

impl From<reqwest::Error> for CloudError {
    fn from(error: reqwest::Error) -> Self {
        Self::temporary(with_causes(&error))
    }
}

/// A client that writes entries to a cloud logging service.
pub(crate) trait CloudLog: Send + 'static {
    /// The maximum number of entries in one request.
    const ENTRIES_MAX: usize;
    /// The maximum length of one request in bytes.
    const BATCH_LEN_MAX: usize;
    /// The overhead per entry, in bytes, that counts toward the request size limit.
    const ENTRY_LEN: usize;
    /// The maximum length of an entry's text in bytes.
    const TEXT_LEN_MAX: usize;

    /// Creates the log if necessary, and checks that it accepts entries.
    async fn open(&mut self) -> Result<(), CloudError>;

    /// Sends entries, which are sorted by time.
    async fn put(&mut self, entries: &[CloudEntry]) -> Result<(), CloudError>;
}

/// Returns an HTTP client for cloud services.
fn client() -> reqwest::Result<reqwest::Client> {
    skep_http_client::builder().timeout(REQUEST_TIMEOUT).build()
}

pub(crate) fn runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Settings for collecting entries in batches.
#[derive(Clone, Debug)]
pub(crate) struct BatchConfig {
    /// The maximum time that an entry is queued before its batch is sent.
    pub(crate) interval: Duration,
    /// The maximum number of waiting entries.
    pub(crate) waiting_max: usize,
    /// Matches the first line of each entry. `None` makes each line an entry.
    pub(crate) first_line: Option<Regex>,
}

/// Sends log lines to a cloud service in batches.
pub(crate) struct BatchSender {
    /// The queue to the sending thread. `None` after the last line.
    entries: Option<SyncSender<CloudEntry>>,
    /// The total length of waiting entries in bytes.
    waiting_len: Arc<AtomicUsize>,
    /// Incomplete lines that arrived in several parts, by stream.
    partial_lines: [String; 2],
    text_len_max: usize,
    /// A channel that closes when the sending thread has finished.
    done: Receiver<()>,
}

impl BatchSender {
    pub(crate) fn new<L: CloudLog>(
        log: impl FnOnce() -> reqwest::Result<L> + Send + 'static,
        batch_config: BatchConfig,
    ) -> Self {
        let (entries, queue) = sync_channel(batch_config.waiting_max);
        let (running, done) = channel::<()>();
        let waiting_len = Arc::<AtomicUsize>::default();
        let queued_len = waiting_len.clone();
        std::thread::spawn(move || {
            let _running = running;
            let Ok(runtime) = runtime() else { return };
            // HTTP clients must be created within a Tokio runtime.
            let Ok(log) = runtime.block_on(async { log() }) else { return };
            send_batches(log, Batcher { queue, waiting_len: queued_len, batch_config, open: None }, &runtime);
        });
        Self {
            entries: Some(entries),
            waiting_len,
            partial_lines: Default::default(),
            text_len_max: L::TEXT_LEN_MAX,
            done,
        }
    }

    /// Queues a line. Drops it if too many lines are waiting.
    pub(crate) fn send(&mut self, line: &Line<'_>) {
        let partial_lines = &mut self.partial_lines[line.stream as usize];
        partial_lines.push_str(&String::from_utf8_lossy(line.text));
        let continues = line.part.is_some_and(|part| !part.is_last);
        if continues && partial_lines.len() + LINE_LEN_MAX <= self.text_len_max {
            return;
        }
        let text = std::mem::take(partial_lines);
        // Cloud services reject a whole request if one of its entries is empty.
        if let Some(entries) = self.entries.as_ref().filter(|_| !text.is_empty()) {
            let len = text.len();
            if self.waiting_len.fetch_add(len, Ordering::Relaxed) + len > WAITING_LEN_MAX
                || entries.try_send(CloudEntry { at: line.at, text }).is_err()
            {
                self.waiting_len.fetch_sub(len, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for BatchSender {
    fn drop(&mut self) {
        self.entries = None;
        // Give the sending thread a limited time to flush its log entries. After a timeout, the
        // thread keeps running until the shim exits.
        let _ = self.done.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn send_batches<L: CloudLog>(mut log: L, mut batcher: Batcher, runtime: &Runtime) {
    while let Some(batch) = batcher.next::<L>() {
        let mut delay = BACKOFF_MIN;
        for _ in 0..ATTEMPTS {
            match runtime.block_on(log.put(&batch)) {
                Err(error) if error.is_temporary => {
                    std::thread::sleep(delay);
                    delay = (delay * 2).min(BACKOFF_MAX);
                }
                Ok(()) | Err(_) => break,
            }
        }
    }
}

/// Collects entries until a request is full or the first entry has waited long enough.
struct Batcher {
    queue: Receiver<CloudEntry>,
    waiting_len: Arc<AtomicUsize>,
    batch_config: BatchConfig,
    /// The multi-line entry that is still being assembled, with the time of its first line.
    open: Option<(Instant, CloudEntry)>,
}

impl Batcher {
    /// Returns the next batch, or `None` after the last one.
    fn next<L: CloudLog>(&mut self) -> Option<Vec<CloudEntry>> {
        let interval = self.batch_config.interval;
        let mut batch = Vec::new();
        let mut len = 0;
        let mut until = self.open.as_ref().map(|(since, _)| *since + interval);
        while batch.len() < L::ENTRIES_MAX && len + L::TEXT_LEN_MAX + L::ENTRY_LEN <= L::BATCH_LEN_MAX {
            let received = match until {
                Some(until) => self.queue.recv_timeout(until.saturating_duration_since(Instant::now())),
                None => self.queue.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            let complete = match received {
                Ok(entry) => {
                    self.waiting_len.fetch_sub(entry.text.len(), Ordering::Relaxed);
                    self.take(entry, L::TEXT_LEN_MAX)
                }
                Err(reason) => {
                    let is_closed = reason == RecvTimeoutError::Disconnected;
                    let is_old = |(since, _): &mut (Instant, CloudEntry)| is_closed || since.elapsed() >= interval;
                    batch.extend(self.open.take_if(is_old).map(|(_, entry)| entry));
                    if is_closed || !batch.is_empty() {
                        break;
                    }
                    until = self.open.as_ref().map(|(since, _)| *since + interval);
                    continue;
                }
            };
            until.get_or_insert_with(|| Instant::now() + interval);
            len += complete.as_ref().map_or(0, |entry| entry.text.len() + L::ENTRY_LEN);
            batch.extend(complete);
        }
        batch.sort_by_key(|entry| entry.at);
        Some(batch).filter(|batch| !batch.is_empty())
    }

    /// Groups lines into entries, and returns an entry once it is complete.
    ///
    /// Without a `first_line` pattern, returns `line` itself. Otherwise appends `line` to the open
    /// entry and returns `None`. If `line` matches the pattern or would make the entry longer than
    /// `text_len_max`, it starts a new entry instead, and the previous one is returned.
    fn take(&mut self, line: CloudEntry, text_len_max: usize) -> Option<CloudEntry> {
        let Some(first_line) = &self.batch_config.first_line else { return Some(line) };
        match &mut self.open {
            Some((_, open)) if !first_line.is_match(&line.text) && open.text.len() + line.text.len() < text_len_max => {
                open.text.push('\n');
                open.text.push_str(&line.text);
                None
            }
            open => open.replace((Instant::now(), line)).map(|(_, entry)| entry),
        }
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;

    use super::*;
    use crate::Stream;
    use crate::drivers::protocol::LinePart;

    /// A fake cloud logging service that rejects the first request.
    #[derive(Clone, Default)]
    struct FakeCloudLog {
        batches: Arc<Mutex<Vec<Vec<String>>>>,
        failure: bool,
    }

    impl CloudLog for FakeCloudLog {
        const ENTRIES_MAX: usize = 3;
        const BATCH_LEN_MAX: usize = 1 << 20;
        const ENTRY_LEN: usize = 26;
        const TEXT_LEN_MAX: usize = 40 << 10;

        async fn open(&mut self) -> Result<(), CloudError> {
            Ok(())
        }

        async fn put(&mut self, entries: &[CloudEntry]) -> Result<(), CloudError> {
            if !std::mem::replace(&mut self.failure, true) {
                return Err(CloudError::temporary("later"));
            }
            self.batches.lock().push(entries.iter().map(|entry| entry.text.clone()).collect());
            Ok(())
        }
    }

    fn batched(first_line: Option<&str>, lines: &[(&str, Option<LinePart>)]) -> Vec<Vec<String>> {
        let cache_options = FakeCloudLog::default();
        let log = cache_options.clone();
        let first_line = first_line.map(|text| Regex::new(text).unwrap());
        let batch_config = BatchConfig { interval: Duration::from_secs(60), waiting_max: 100, first_line };
        let mut sender = BatchSender::new(move || Ok(log), batch_config);
        for (at, (text, part)) in (0..).zip(lines) {
            let at = Timestamp::from_nanos(at);
            sender.send(&Line { stream: Stream::Stdout, text: text.as_bytes(), at, part: *part });
        }
        drop(sender);
        let batches = cache_options.batches.lock();
        batches.clone()
    }

    #[test]
    fn lines_are_sent_in_batches_and_retried() {
        let lines = ["a", "", "b", "c", "d"].map(|text| (text, None));
        assert_eq!(batched(None, &lines), [vec!["a", "b", "c"], vec!["d"]]);
    }

    #[test]
    fn slow_service_does_not_exhaust_memory() {
        let cache_options = FakeCloudLog { failure: true, ..FakeCloudLog::default() };
        let (log, (sent, all_sent)) = (cache_options.clone(), channel::<()>());
        let batch_config = BatchConfig { interval: Duration::from_millis(1), waiting_max: 4096, first_line: None };
        let slow = move || {
            all_sent.recv().unwrap();
            Ok(log)
        };
        let mut sender = BatchSender::new(slow, batch_config);
        let line = "x".repeat(LINE_LEN_MAX);
        for at in 0..4096 {
            let at = Timestamp::from_nanos(at);
            sender.send(&Line { stream: Stream::Stdout, text: line.as_bytes(), at, part: None });
        }
        assert_eq!(sender.waiting_len.load(Ordering::Relaxed), WAITING_LEN_MAX);
        sent.send(()).unwrap();
        wait_until_empty(&sender);
        sender.send(&Line { stream: Stream::Stdout, text: b"later", at: Timestamp::from_nanos(5000), part: None });
        drop(sender);
        assert_eq!(cache_options.batches.lock().last().unwrap().last().unwrap(), "later");
    }

    fn wait_until_empty(sender: &BatchSender) {
        let start = Instant::now();
        while sender.waiting_len.load(Ordering::Relaxed) > 0 {
            assert!(start.elapsed() < Duration::from_secs(20), "the entries were not sent");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn lines_are_combined_to_entries() {
        let lines = ["1 a", "  at b", "  at c", "2 d"].map(|text| (text, None));
        assert_eq!(batched(Some("^[0-9]"), &lines), [["1 a\n  at b\n  at c", "2 d"]]);
    }

    #[test]
    fn parts_of_a_long_line_are_joined_up_to_the_maximum_length() {
        let chunk = "x".repeat(LINE_LEN_MAX);
        let part = |ordinal, is_last| Some(LinePart { id: 1, ordinal, is_last });
        let lines =
            [(&*chunk, part(1, false)), (&*chunk, part(2, false)), (&*chunk, part(3, false)), ("end", part(4, true))];
        let received = batched(None, &lines).concat();
        assert_eq!(received.iter().map(String::len).collect::<Vec<_>>(), [2 * LINE_LEN_MAX, LINE_LEN_MAX + 3]);
    }
}
