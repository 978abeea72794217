//! The swarm events that `docker events` shows. Managers derive them from changes of the cluster
//! state and keep the latest ones.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use skep_model::{CsiVolumeSpec, Object, ServiceMode, Timestamp};
use skep_raft_store::{Change, Commit};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// The maximum number of events that are kept. Older events are dropped.
const EVENTS_MAX: usize = 1024;
/// A subscriber that is further behind misses commits.
const QUEUED_COMMITS_MAX: usize = 1024;

/// A change of an object in the cluster state.
#[derive(Clone, Debug)]
pub struct SwarmEvent {
    pub kind: &'static str,
    pub action: &'static str,
    pub id: String,
    /// The object's name, and changed values such as `replicas.old` and `replicas.new`.
    pub attributes: BTreeMap<String, String>,
    pub at: Timestamp,
}

impl SwarmEvent {
    /// Returns the events for a commit.
    pub fn from_commit(commit: &Commit) -> Vec<Self> {
        commit.changes.iter().filter_map(|change| event(change, commit.at)).collect()
    }
}

fn event(change: &Change, at: Timestamp) -> Option<SwarmEvent> {
    let is_removed = |object: &Object| matches!(object, Object::Service(service) if service.removed);
    let action = match (&change.before, &change.after) {
        (None, Some(_)) => "create",
        (Some(before), Some(after)) if is_removed(after) && !is_removed(before) => "remove",
        (Some(before), _) if is_removed(before) => return None,
        (Some(_), Some(_)) => "update",
        (Some(_), None) => "remove",
        (None, None) => return None,
    };
    let object = change.after.as_ref().or(change.before.as_ref())?;
    let (kind, id, name) = match object {
        Object::Service(service) => ("service", service.id.to_string(), service.spec.name.clone()),
        Object::Node(node) => ("node", node.id.to_string(), node.description.hostname.clone()),
        Object::Secret(secret) => ("secret", secret.id.to_string(), secret.spec.name.clone()),
        Object::Config(config) => ("config", config.id.to_string(), config.spec.name.clone()),
        Object::Network(network) => {
            // Updates of a network only change its allocation state, not what users configured.
            if action == "update" {
                return None;
            }
            ("network", network.id.to_string(), network.spec.name.clone())
        }
        Object::CsiVolume(volume) => {
            // Ignore status updates by the CSI driver.
            if action == "update" && volume_spec(change.before.as_ref()) == volume_spec(change.after.as_ref()) {
                return None;
            }
            ("volume", volume.id.to_string(), volume.spec.name.clone())
        }
        _ => return None,
    };
    let mut attributes = BTreeMap::from([("name".to_owned(), name)]);
    if let (Some(before), Some(after), "update") = (&change.before, &change.after, action) {
        attributes.extend(differences(before, after));
    }
    Some(SwarmEvent { kind, action, id, attributes, at })
}

fn volume_spec(object: Option<&Object>) -> Option<&CsiVolumeSpec> {
    match object {
        Some(Object::CsiVolume(volume)) => Some(&volume.spec),
        _ => None,
    }
}

/// Returns the old and new values of the attributes that an update changed.
fn differences(before: &Object, after: &Object) -> BTreeMap<String, String> {
    let (before, after) = (tracked_attributes(before), tracked_attributes(after));
    let mut attributes = BTreeMap::new();
    for (what, new) in after {
        let old = before.iter().find(|(other, _)| *other == what).map(|(_, old)| old);
        if old != Some(&new) {
            attributes.extend(old.map(|old| (format!("{what}.old"), old.clone())));
            attributes.insert(format!("{what}.new"), new);
        }
    }
    attributes
}

/// Returns the attributes whose old and new values are included in update events.
fn tracked_attributes(object: &Object) -> Vec<(&'static str, String)> {
    match object {
        Object::Service(service) => {
            let mut attributes = vec![("image", service.spec.task_template.container.image.clone())];
            if let ServiceMode::Replicated { replicas } = service.spec.mode {
                attributes.push(("replicas", replicas.to_string()));
            }
            attributes
                .extend(service.update_status.as_ref().map(|update| ("updatestate", update.state.as_str().to_owned())));
            attributes
        }
        Object::Node(node) => vec![
            ("availability", node.spec.availability.as_str().to_owned()),
            ("role", node.spec.role.as_str().to_owned()),
            ("state", node.status.state.as_str().to_owned()),
        ],
        _ => Vec::new(),
    }
}

/// A log of the most recent events. All clones share its content.
#[derive(Clone)]
pub struct EventLog {
    past: Arc<Mutex<VecDeque<SwarmEvent>>>,
    commits: tokio::sync::broadcast::Sender<Arc<Commit>>,
}

impl Default for EventLog {
    fn default() -> Self {
        Self { past: Arc::default(), commits: tokio::sync::broadcast::Sender::new(QUEUED_COMMITS_MAX) }
    }
}

impl std::fmt::Debug for EventLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventLog").finish_non_exhaustive()
    }
}

impl EventLog {
    /// Subscribes to the commits of each manager that runs on this node, now or later.
    #[must_use]
    pub fn commits(&self) -> Receiver<Arc<Commit>> {
        self.commits.subscribe()
    }

    /// Records events until the manager's store closes.
    pub(super) async fn follow(self, mut commits: Receiver<Arc<Commit>>) {
        loop {
            match commits.recv().await {
                Ok(commit) => {
                    self.record(SwarmEvent::from_commit(&commit));
                    // There may be no subscriber yet.
                    drop(self.commits.send(commit));
                }
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn record(&self, events: Vec<SwarmEvent>) {
        let mut past = self.past.lock();
        past.extend(events);
        let too_many = past.len().saturating_sub(EVENTS_MAX);
        past.drain(..too_many);
    }

    /// Returns the recorded events since a time.
    pub fn since(&self, at: Timestamp) -> Vec<SwarmEvent> {
        let past = self.past.lock();
        past.iter().filter(|event| event.at >= at).cloned().collect()
    }
}
