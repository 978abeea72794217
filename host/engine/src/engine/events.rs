//! The events of this host, for `docker events`.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use skep_images::familiar;
use skep_model::Timestamp;
use tokio::sync::broadcast;

use super::container::Container;
use super::now;

/// The number of past events that are kept. A subscriber that falls behind by more than this number
/// misses events.
const EVENTS_MAX: usize = 1024;

/// An event in the format of the Engine API, such as the start of a container.
#[derive(Clone, Debug)]
pub struct EngineEvent {
    /// The type of the object, such as `container` or `image`.
    pub kind: &'static str,
    /// The action as the Engine API names it, such as `start` or `die`.
    pub action: String,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
    pub at: Timestamp,
}

/// The latest events of an engine, and the subscribers to future ones.
#[derive(Debug)]
pub struct Events {
    sender: broadcast::Sender<EngineEvent>,
    past: Mutex<VecDeque<EngineEvent>>,
}

impl Events {
    pub(super) fn new() -> Self {
        Self { sender: broadcast::channel(EVENTS_MAX).0, past: Mutex::default() }
    }

    pub(super) fn emit(&self, kind: &'static str, action: &str, id: &str, attributes: BTreeMap<String, String>) {
        let event = EngineEvent { kind, action: action.to_owned(), id: id.to_owned(), attributes, at: now() };
        let mut past = self.past.lock();
        if past.len() >= EVENTS_MAX {
            past.pop_front();
        }
        past.push_back(event.clone());
        // Sending fails if there are no subscribers, which is fine.
        drop(self.sender.send(event));
    }

    /// Emits an event about the daemon itself, such as `reload`.
    pub fn emit_for_daemon(&self, action: &str, id: &str, attributes: BTreeMap<String, String>) {
        self.emit("daemon", action, id, attributes);
    }

    pub(super) fn emit_for_container(&self, container: &Container, action: &str, more: &[(&str, String)]) {
        let config = container.config();
        let mut attributes = config.labels.clone();
        attributes.insert("image".into(), familiar(&config.image).to_owned());
        attributes.insert("name".into(), config.name.clone());
        attributes.extend(more.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
        self.emit("container", action, &container.id, attributes);
    }

    /// Returns the stored events from the time `since` on, and a receiver of future events. If
    /// `since` is `None`, returns no stored events.
    #[must_use]
    pub fn subscribe(&self, since: Option<Timestamp>) -> (Vec<EngineEvent>, broadcast::Receiver<EngineEvent>) {
        // Hold the lock while copying past events and subscribing, so that no event is missed or
        // returned twice.
        let past = self.past.lock();
        let wanted = past.iter().filter(|event| since.is_some_and(|since| event.at >= since));
        (wanted.cloned().collect(), self.sender.subscribe())
    }
}
