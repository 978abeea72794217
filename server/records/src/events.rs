//! Appends the events of the cluster to this node's archive.

use parking_lot::Mutex;
use skep_log_archive::{Archive, Destination, LogKind, LogName, Source, Writer};
use skep_model::history::HistoryEvent;

/// The log with one [`HistoryEvent`] in JSON in each line.
#[derive(Debug)]
pub struct EventWriter(Mutex<Writer>);

impl EventWriter {
    #[must_use]
    pub fn new(archive: &Archive) -> Self {
        let log = LogName { kind: LogKind::History, ..LogName::default() };
        Self(Mutex::new(Writer::new(Destination { dir: archive.dir().to_owned(), log, source: Source::default() })))
    }

    /// Appends events. Does not wait for the disk.
    pub fn add(&self, events: impl IntoIterator<Item = HistoryEvent>) {
        let mut writer = self.0.lock();
        for event in events {
            let line = serde_json::to_string(&event).expect("an event is always JSON") + "\n";
            writer.add(false, line.as_bytes(), event.time.into());
        }
        writer.flush();
    }
}
