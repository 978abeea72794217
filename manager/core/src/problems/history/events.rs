//! Turns the changes of a commit into events.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_model::alert::AlertReceiver;
use skep_model::application::{Application, Release, ReleaseState};
use skep_model::git::{GitRunState, short_commit};
use skep_model::history::{EventKind, HistoryEvent, ReleaseSwitch};
use skep_model::problem::ProblemSubject;
use skep_model::reboot::MaintenancePhase;
use skep_model::task::{FailureKind, RestartCondition, Slot};
use skep_model::units::describe_duration;
use skep_model::volume_operation::{Phase, Request, VolumeOperation};
use skep_model::{
    Availability, GitSource, ManagedVolumeId, Node, NodeId, NodeState, Object, Owner, Service, ServiceMode, Task,
    TaskState,
};
use skep_tables::{Commit, Tables};

use crate::problems::effect::owner_of;

/// Texts are cut to this number of characters.
const TEXT_LEN_MAX: usize = 400;
/// A node that returns reports its interrupted tasks within this time.
const RETURN_REPORT_TIME: Duration = Duration::from_secs(60);

/// Returns the events of a commit. `tables` may be later than the commit, and only provides names.
#[must_use]
pub fn of_commit(tables: &Tables, commit: &Commit) -> Vec<HistoryEvent> {
    let mut recorder = Recorder { tables, commit, events: Vec::new() };
    for change in &commit.changes {
        if change.versions().any(|object| object.owner().is_some_and(|owner| tables.is_temporary(owner))) {
            continue;
        }
        match (&change.before, &change.after) {
            (Some(Object::Application(old)), Some(Object::Application(new))) => recorder.application(old.current, new),
            (None, Some(Object::Application(new))) => recorder.application(0, new),
            (Some(Object::Release(old)), Some(Object::Release(new))) => recorder.release(old, new),
            (Some(Object::Service(old)), Some(Object::Service(new))) => recorder.service(Some(old), new),
            (None, Some(Object::Service(new))) => recorder.service(None, new),
            (Some(Object::Task(old)), Some(Object::Task(new))) => {
                let known = old.status.past_failures.last().map_or(0, |failure| failure.number);
                for failure in new.status.past_failures.iter().filter(|failure| failure.number > known) {
                    recorder.task(old, &new.ended_by(failure));
                }
                recorder.task(old, new);
                if old.running_since.is_none() && new.running_since.is_some() {
                    recorder.replacement(new);
                }
            }
            (Some(Object::Node(old)), Some(Object::Node(new))) => recorder.node(old, new),
            (Some(Object::Node(old)), None) => recorder.about_node(old, "was removed from the cluster"),
            (Some(Object::VolumeOperation(old)), Some(Object::VolumeOperation(new))) => recorder.operation(old, new),
            (Some(Object::AlertReceiver(old)), Some(Object::AlertReceiver(new))) => recorder.alerts(old, new),
            (Some(Object::GitSource(old)), Some(Object::GitSource(new))) => recorder.repository(old, new),
            (Some(Object::RouteSettings(old)), Some(Object::RouteSettings(new))) => {
                if let Some(holder) = &new.floating_ip_holder
                    && old.floating_ip_holder.as_ref().is_none_or(|before| before.node != holder.node)
                {
                    let text =
                        format!("the floating address {} went to {}", holder.address, recorder.node_name(holder.node));
                    recorder.add(EventKind::Failover, text);
                }
            }
            _ => {}
        }
    }
    recorder.events
}

struct Recorder<'a> {
    tables: &'a Tables,
    commit: &'a Commit,
    events: Vec<HistoryEvent>,
}

impl<'a> Recorder<'a> {
    fn repository(&mut self, old: &GitSource, new: &GitSource) {
        let application = self.tables.application_name(Owner::Application(new.application)).unwrap_or_default();
        for (name, run) in new.branches.iter().filter_map(|(name, branch)| Some((name, branch.run.as_ref()?))) {
            if old.branches.get(name).and_then(|branch| branch.run.as_ref()) == Some(run) {
                continue;
            }
            let commit = short_commit(&run.commit);
            let (kind, text) = match (&run.state, &run.facts.replaces) {
                (GitRunState::Failed(error), _) => {
                    let cause = error.lines().next().unwrap_or_default();
                    (EventKind::Failure, format!("commit {commit} of branch {name} was not deployed: {cause}"))
                }
                (GitRunState::Succeeded(_), Some(old)) => {
                    (EventKind::Change, format!("a forced push to {name} replaced {} with {commit}", short_commit(old)))
                }
                _ => continue,
            };
            application.clone_into(&mut self.add(kind, text).application);
        }
    }

    fn add(&mut self, kind: EventKind, text: String) -> &mut HistoryEvent {
        self.events.push_mut(HistoryEvent::new(self.commit.at, kind, format!("{text:.TEXT_LEN_MAX$}")))
    }

    fn add_for(&mut self, owner: Owner, kind: EventKind, text: String) -> &mut HistoryEvent {
        let application = self.tables.application_name(owner).unwrap_or_default().to_owned();
        let event = self.add(kind, text);
        event.application = application;
        event
    }

    fn node_name(&self, id: NodeId) -> String {
        self.tables.nodes.get(id).map_or_else(|| id.to_string(), |node| node.display_name())
    }

    /// Returns the changes of the objects of one owner.
    fn changes_of(&self, owner: Owner) -> impl Iterator<Item = (Option<&'a Object>, &'a Object)> + use<'a> {
        let changes =
            self.commit.changes.iter().filter_map(|change| Some((change.before.as_ref(), change.after.as_ref()?)));
        changes.filter(move |(_, object)| object.owner() == Some(owner))
    }

    fn application(&mut self, from: u64, application: &Application) {
        let Application { name, current: to, .. } = application;
        if from == *to {
            return;
        }
        let mut created = None;
        let mut replaced = BTreeSet::new();
        for change in self.changes_of(application.owner()) {
            match change {
                (None, Object::Release(release)) => created = Some(release),
                (Some(Object::Release(old)), Object::Release(new)) if old.preparation.is_held && new.number == *to => {
                    created = Some(new);
                }
                (Some(Object::Service(old)), Object::Service(new))
                    if old.spec.task_template == new.spec.task_template && !new.removed => {}
                (_, Object::Service(service)) => {
                    replaced.insert(service.spec.name.clone());
                }
                _ => {}
            }
        }
        let text = match created {
            Some(release) => describe_release(name, release),
            None if *to == 0 => format!("{name} was removed"),
            None => format!("{name} returned to release {to}"),
        };
        let event = self.add(EventKind::Release, text);
        event.application.clone_from(name);
        event.switch = Some(ReleaseSwitch { from, to: *to, is_new: created.is_some(), replaced });
    }

    fn release(&mut self, old: &Release, new: &Release) {
        if let ReleaseState::Failed(failure) = &new.state
            && !matches!(old.state, ReleaseState::Failed(_))
        {
            let owner = Owner::Application(new.application);
            let name = self.tables.application_name(owner).unwrap_or_default();
            let text = format!("release {} of {name} failed: {}", new.number, failure.cause);
            let event = self.add_for(owner, EventKind::Failure, text);
            event.service = failure.service.clone().unwrap_or_default();
            event.task = failure.task.map(|id| id.to_string()).unwrap_or_default();
        }
    }

    fn service(&mut self, old: Option<&Service>, new: &Service) {
        let is_part_of_release = self.changes_of(new.owner).any(|change| match change {
            (Some(Object::Application(old)), Object::Application(new)) => old.current != new.current,
            (_, Object::Application(new)) => new.current > 0,
            _ => false,
        });
        if new.one_off.is_some() || is_part_of_release {
            return;
        }
        for (kind, text) in describe_service(old, new) {
            self.add_for(new.owner, kind, text).service.clone_from(&new.spec.name);
        }
    }

    fn task(&mut self, old: &Task, new: &Task) {
        let Some(service) = self.tables.services.get(new.service_id).filter(|_| !new.is_one_off) else { return };
        let node = new.node_id.map(|id| self.node_name(id)).unwrap_or_default();
        let name = &new.service_name;
        let status = &new.status;
        let has_ended = old.desired_state.is_wanted() && !old.status.state.is_terminal() && status.state.is_terminal();
        let should_keep_running =
            new.spec.restart_policy.as_ref().is_none_or(|policy| policy.condition == RestartCondition::Any);
        let (kind, text) = match (status.interruption, status.state) {
            _ if old.status.ready == Some(false) && status.ready == Some(true) && !service.has_no_standbys => {
                let replica = if let Slot::Replica(number) = new.slot { format!(".{number}") } else { String::new() };
                (EventKind::Failover, format!("{name}{replica} on {node} became ready, and serves now"))
            }
            _ if !has_ended => return,
            (Some(cause), _) => (EventKind::Restart, format!("{name} stopped on {node}: {}", cause.describe())),
            (None, TaskState::Failed | TaskState::Rejected) => {
                (EventKind::Crash, format!("{name} {}", describe_failure(new)))
            }
            (None, TaskState::Complete)
                if new.job_iteration.is_none() && should_keep_running && !new.has_ended_on_purpose() =>
            {
                (EventKind::Crash, format!("{name} exited with code 0"))
            }
            (None, _) => return,
        };
        let event = self.add_for(new.owner, kind, text);
        event.service.clone_from(name);
        event.node = node;
        event.task = new.id.to_string();
    }

    /// Records that a task has begun to run, if its predecessor was lost with its node.
    fn replacement(&mut self, task: &Task) -> Option<()> {
        if task.is_one_off || task.job_iteration.is_some() {
            return None;
        }
        let is_earlier = |other: &&Arc<Task>| other.slot == task.slot && other.meta.created_at < task.meta.created_at;
        let earlier = Vec::from_iter(self.tables.tasks_of_service(task.service_id).filter(is_earlier));
        let lost = earlier.iter().filter(|other| other.running_since.is_some()).max_by_key(|it| it.meta.created_at)?;
        let node = self.tables.nodes.get(lost.node_id?)?;
        let down_at = node.status.last_down_at?;

        // The first successor may never have run.
        let successors = earlier.iter().map(|other| other.meta.created_at).filter(|&at| at > lost.meta.created_at);
        let replaced_at = successors.fold(task.meta.created_at, Ord::min);
        let has_outlasted_outage =
            node.status.state == NodeState::Ready && replaced_at > node.status.since.plus(RETURN_REPORT_TIME);
        if lost.running_since? > down_at || replaced_at < down_at || has_outlasted_outage {
            return None;
        }

        let from = node.display_name();
        let to = self.node_name(task.node_id?);
        let change = if from == to { format!("runs on {to} again") } else { format!("moved from {from} to {to}") };
        let away = describe_duration(self.commit.at.since(down_at));
        let text = format!("{} {change}, and was away for {away}", task.slot_name());
        let event = self.add_for(task.owner, EventKind::Failover, text);
        event.service.clone_from(&task.service_name);
        event.node = to;
        Some(())
    }

    fn about_node(&mut self, node: &Node, text: &str) {
        self.add(EventKind::Node, format!("node {} {text}", node.display_name())).node = node.display_name();
    }

    fn node(&mut self, old: &Node, new: &Node) {
        let phase = |node: &Node| node.maintenance.as_ref().map(|reboot| reboot.phase);
        let is_down = |node: &Node| node.status.state == NodeState::Down;
        if old.description.hostname.is_empty() && !new.description.hostname.is_empty() {
            self.about_node(new, "joined the cluster");
        } else if is_down(new) && !is_down(old) {
            self.about_node(new, "went down");
        } else if old.description.boot.is_some() && old.description.boot != new.description.boot {
            self.about_node(new, "is back after a reboot");
        } else if is_down(old) && !is_down(new) {
            let away = describe_duration(self.commit.at.since(old.status.last_down_at.unwrap_or(old.status.since)));
            self.about_node(new, &format!("is back after {away}"));
        }
        if old.spec.role != new.spec.role {
            self.about_node(new, &format!("became a {}", new.spec.role.as_str()));
        }
        match new.spec.availability {
            availability if availability == old.spec.availability => {}
            Availability::Active => self.about_node(new, "was activated"),
            Availability::Pause => self.about_node(new, "was paused"),
            Availability::Drain => self.about_node(new, "was drained"),
        }
        match &new.maintenance {
            Some(reboot) if phase(old) == Some(reboot.phase) => {}
            Some(reboot) if reboot.is_restarting() => {
                self.about_node(new, &format!("began a planned {}", reboot.noun()))
            }
            Some(reboot) if reboot.phase == MaintenancePhase::Failed => {
                self.about_node(new, &format!("failed its planned {}: {}", reboot.noun(), reboot.message));
            }
            Some(_) | None => {}
        }
    }

    fn operation(&mut self, old: &VolumeOperation, new: &VolumeOperation) {
        if old.phase.has_ended() || !new.phase.has_ended() {
            return;
        }
        let volumes = new.volumes();
        let names = Vec::from_iter(volumes.iter().copied()).join(", ");
        let (kind, subject) = match &new.request {
            Request::BackUp { .. } => (EventKind::Backup, format!("the backup of {names}")),
            Request::BackUpCluster => (EventKind::Backup, "the backup of the cluster's state".to_owned()),
            Request::Verify => (EventKind::Backup, "the check of the backups".to_owned()),
            Request::Restore { .. } => (EventKind::Change, format!("the restore of {names}")),
            Request::Duplicate { volume, new_name, .. } => {
                (EventKind::Change, format!("the restore of {volume} as {new_name}"))
            }
            Request::Move { to, .. } => (EventKind::Change, format!("the move of {names} to {}", self.node_name(*to))),
            Request::Promote { .. } => (EventKind::Failover, format!("the switch to another copy of {names}")),
            Request::UpdateStandby { .. } if new.phase == Phase::Failed => {
                (EventKind::Failure, format!("the update of the standby copy of {names}"))
            }
            Request::UpdateStandby { .. }
            | Request::SetTarget { .. }
            | Request::Prune { .. }
            | Request::TestCommand(_) => {
                return;
            }
        };
        let owner = volumes
            .iter()
            .find_map(|name| self.tables.managed_volumes.get(ManagedVolumeId::of(name))?.owner)
            .unwrap_or_default();
        if self.tables.is_temporary(owner) {
            return;
        }
        match new.phase {
            Phase::Failed => self.add_for(owner, EventKind::Failure, format!("{subject} failed: {}", new.message)),
            _ => self.add_for(owner, kind, format!("{subject} succeeded")),
        };
    }

    fn alerts(&mut self, old: &AlertReceiver, new: &AlertReceiver) {
        let begun = new.open.iter().filter(|(key, _)| !old.open.contains_key(key)).map(|open| ("alert", open));
        let ended = old.open.iter().filter(|(key, _)| !new.open.contains_key(key)).map(|open| ("all-clear", open));
        for (message, (key, alert)) in begun.chain(ended) {
            let tables = self.tables;
            let text = format!("{} got the {message}: {}", new.spec.name, alert.title);
            let event = self.add_for(owner_of(tables, &key.subject).unwrap_or_default(), EventKind::Alert, text);
            if let ProblemSubject::Service(id) = key.subject
                && let Some(service) = tables.services.get(id)
            {
                event.service.clone_from(&service.spec.name);
            }
        }
    }
}

fn describe_release(application: &str, release: &Release) -> String {
    let origin = &release.origin;
    let subject = release.reason.describe().unwrap_or_else(|| origin.subject.clone());
    let reason = if subject.is_empty() { subject } else { format!(": {subject}") };
    let user = if origin.user.is_empty() { String::new() } else { format!(" by {}", origin.user) };
    format!("release {} of {application}{user}{reason}", release.number)
}

fn describe_service(old: Option<&Service>, new: &Service) -> Vec<(EventKind, String)> {
    let name = &new.spec.name;
    let change = |text: &str| (EventKind::Change, format!("{name} {text}"));
    let Some(old) = old else { return vec![change("was created")] };
    let mut events = Vec::new();
    if new.removed && !old.removed {
        events.push(change("was removed"));
    }
    if new.stopped != old.stopped {
        events.push(change(if new.stopped { "was stopped" } else { "was started" }));
    }

    let mut unscaled = old.spec.clone();
    if let (ServiceMode::Replicated { replicas: from }, ServiceMode::Replicated { replicas: to }) =
        (&old.spec.mode, &new.spec.mode)
        && from != to
    {
        let automatic = new.scaling.last_change.as_ref().filter(|_| new.scaling.changed_at != old.scaling.changed_at);
        let text = automatic.cloned().unwrap_or_else(|| format!("scaled from {from} to {to} replicas"));
        events.push((EventKind::Scaling, format!("{name} was {text}")));
        unscaled.mode = new.spec.mode;
    }
    let [before, after] = [old, new].map(|service| &service.spec.task_template);
    if before.container.image != after.container.image {
        events.push(change(&format!("got the image {}", after.container.image.split('@').next().unwrap_or_default())));
    } else if before.force_update != after.force_update {
        events.push(change("was restarted"));
    } else if unscaled != new.spec {
        events.push(change("was updated"));
    }

    for address in new.paused_routes.keys().filter(|address| !old.paused_routes.contains_key(*address)) {
        events.push((EventKind::Change, format!("{address} got a maintenance page")));
    }
    for address in old.paused_routes.keys().filter(|address| !new.paused_routes.contains_key(*address)) {
        events.push((EventKind::Change, format!("the maintenance page of {address} ended")));
    }
    for (address, errors) in new.failing_routes.iter().filter(|(it, _)| !old.failing_routes.contains_key(*it)) {
        events.push((EventKind::Failure, format!("{} % of the requests to {address} failed", errors.percent)));
    }
    for address in old.failing_routes.keys().filter(|address| !new.failing_routes.contains_key(*address)) {
        events.push((EventKind::Alert, format!("the errors of {address} ended")));
    }
    events
}

/// Returns the predicate of a sentence about a task that has failed.
fn describe_failure(task: &Task) -> String {
    let status = &task.status;
    match (status.failure, status.container_status.as_ref().map(|container| container.exit_code)) {
        _ if status.eviction.is_some() => format!("was stopped, because {}", status.error),
        (FailureKind::OutOfMemory, _) => "ran out of memory".to_owned(),
        (FailureKind::Unhealthy, _) => "failed its health check".to_owned(),
        (FailureKind::Other, Some(code)) if code != 0 => format!("exited with code {code}"),
        (FailureKind::Image | FailureKind::Start, _) => format!("could not start: {}", status.error),
        (FailureKind::Other, _) => format!("failed: {}", status.error),
    }
}
