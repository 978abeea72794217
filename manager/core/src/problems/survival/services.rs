//! The consequences for services, and whether their tasks fit on the other nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_model::cluster::OrchestrationConfig;
use skep_model::remedy::Remedy;
use skep_model::survival::{Consequence, Effect, Topic};
use skep_model::task::Slot;
use skep_model::units::describe_duration;
use skep_model::volume_policy::{LEASE_PERIOD, LEASE_WAIT};
use skep_model::{NodeState, Service, ServiceMode, Task, TaskState};
use skep_tables::Tables;

use super::{Loss, consequence};
use crate::managed_volumes::{bind_mounts, failover_after_loss, mounts};
use crate::problems::services::task_counts;

/// The time until the leader takes a silent node as down.
const DETECTION_TIME: Duration = Duration::from_secs(3);

/// The future of one task of the lost node.
enum Fate {
    /// A new task runs on this node.
    Replaced(String),
    /// The standby copy of its volume takes over on this node.
    FailedOver(String),
    /// The task belongs to a global service.
    Dropped,
    NeedsVolume(String),
    NeedsPath(String),
    /// The scheduler finds no node, for this reason.
    NoRoom(String),
    NoQuorum,
}

pub(super) fn consequences(loss: &Loss<'_>) -> Vec<Consequence> {
    let mut consequences = Vec::new();
    let mut unplaced = Vec::new();
    let mut replaced = 0;
    for service in lasting(loss.before) {
        let name = &service.spec.name;
        let running = loss.before.tasks_of_service(service.id).map(AsRef::as_ref).filter(|task| runs(loss, task));
        let (own, others): (Vec<&Task>, Vec<&Task>) = running.partition(|task| task.node_id == Some(loss.node.id));
        if service.spec.task_template.exclusive && !loss.keeps_quorum && !others.is_empty() {
            let text = format!(
                "{name} is exclusive, and would be killed after {} without a quorum",
                describe_duration(LEASE_PERIOD)
            );
            consequences.push(consequence(Topic::Service, name, Effect::Fails, text, Remedy::say("Keep the quorum")));
        } else if !own.is_empty() {
            let fates: Vec<Fate> = own.iter().map(|task| fate(loss, service, task)).collect();
            replaced += fates.iter().filter(|fate| matches!(fate, Fate::Replaced(_))).count();
            unplaced.extend(fates.iter().find_map(|fate| match fate {
                Fate::NoRoom(reason) => Some((name, reason.clone())),
                _ => None,
            }));
            consequences.push(of_service(loss, service, &own, &others, &fates));
        }
    }

    for (name, reason) in &unplaced {
        let text = format!("a task of {name} would not fit: {reason}");
        let remedy = Remedy::say("Add a node, or lower the reservations or relax the constraints of the service");
        consequences.push(consequence(Topic::Capacity, name, Effect::Degrades, text, remedy));
    }
    if unplaced.is_empty() && replaced > 0 {
        let text = "the tasks that can move would fit on the other nodes, going by their reservations".to_owned();
        consequences.push(consequence(Topic::Capacity, "", Effect::Survives, text, Remedy::default()));
    }
    consequences
}

/// Returns the names of the services that should run, but have no task that does.
pub(super) fn away(tables: &Tables) -> impl Iterator<Item = String> {
    let is_away = |service: &&Service| {
        let counts = task_counts(tables, service);
        counts.running == 0 && counts.desired > 0
    };
    lasting(tables).filter(is_away).map(|service| service.spec.name.clone())
}

fn lasting(tables: &Tables) -> impl Iterator<Item = &Service> {
    let services = tables.services.iter().map(AsRef::as_ref);
    services.filter(|service| !service.removed && !service.spec.mode.is_job() && !tables.is_temporary(service.owner))
}

fn runs(loss: &Loss<'_>, task: &Task) -> bool {
    let node = task.node_id.and_then(|node| loss.before.nodes.get(node));
    let is_up = node.is_some_and(|node| {
        (node.status.state == NodeState::Ready && crate::nodes::taints::fault(loss.before, node, loss.now).is_none())
            || node.id == loss.node.id
    });
    task.is_runnable() && task.status.state == TaskState::Running && is_up
}

fn fate(loss: &Loss<'_>, service: &Service, task: &Task) -> Fate {
    let slot = loss.after.tasks_of_service(service.id).filter(|other| other.slot == task.slot && other.is_runnable());
    let successor = slot.filter(|other| other.node_id != Some(loss.node.id)).max_by_key(|other| other.status.state);
    let new_node = successor.and_then(|task| loss.after.nodes.get(task.node_id?));
    // A task that shares the network or the volumes of another service has that service's volumes in its way.
    let providers = task.spec.providers().filter_map(|name| loss.before.service_of(service.owner, name));
    let next_to = providers
        .flat_map(|service| loss.before.tasks_of_service(service.id))
        .filter(|other| other.node_id == task.node_id);
    let volumes: BTreeSet<String> = next_to.map(AsRef::as_ref).chain([task]).flat_map(mounts::names).collect();
    let standbys: Option<Vec<_>> =
        volumes.iter().map(|name| failover_after_loss(&loss.after, name, loss.now)).collect();
    match (new_node, volumes.first(), bind_mounts::home(loss.before, service, task.slot)) {
        _ if matches!(task.slot, Slot::Node(_)) => Fate::Dropped,
        (Some(_), ..) if !loss.keeps_quorum => Fate::NoQuorum,
        (Some(node), ..) => Fate::Replaced(node.display_name()),
        (None, _, Some((_, source))) => Fate::NeedsPath(source.to_owned()),
        (None, Some(volume), None) => match standbys.as_ref().and_then(|all| all.first()) {
            Some(_) if !loss.keeps_quorum => Fate::NoQuorum,
            Some(failover) => Fate::FailedOver(failover.standby.node_name.clone()),
            None => Fate::NeedsVolume(volume.clone()),
        },
        (None, None, None) => Fate::NoRoom(successor.map(|task| task.status.error.clone()).unwrap_or_default()),
    }
}

/// Describes a service with the tasks `own` on the lost node, and the tasks `others` elsewhere.
fn of_service(loss: &Loss<'_>, service: &Service, own: &[&Task], others: &[&Task], fates: &[Fate]) -> Consequence {
    let name = &service.spec.name;
    let result = |effect, text: String, remedy: Remedy| consequence(Topic::Service, name, effect, text, remedy);
    let is_back = |fate: &&Fate| matches!(fate, Fate::Replaced(_) | Fate::FailedOver(_));
    let returning = fates.iter().filter(is_back).count();
    let total = match service.spec.mode {
        ServiceMode::Replicated { replicas } => {
            usize::try_from(replicas).unwrap_or(usize::MAX).max(own.len() + others.len())
        }
        _ => own.len() + others.len(),
    };

    // Assume that three or more replicas with volumes need a quorum, like etcd.
    let left = others.len() + returning;
    let has_data = own.iter().flat_map(|task| mounts::names(task)).next().is_some();
    if has_data && total >= 3 && !others.is_empty() && left <= total / 2 {
        let text = format!("{name} would have {left} of {total} replicas, and stop if they need a majority");
        return result(Effect::Fails, text, Remedy::say("Run all of its replicas, each on another node"));
    }

    if !others.is_empty() {
        let needs_standby = own.iter().any(|task| task.is_ready()) && !others.iter().any(|task| task.is_ready());
        return match (needs_standby, loss.keeps_quorum) {
            (true, true) => result(
                Effect::Pauses,
                format!("{name} would pause until one of its standbys takes over"),
                Remedy::default(),
            ),
            (true, false) => {
                let text = format!("{name} would be away: without a quorum, its address cannot follow a standby");
                result(Effect::Fails, text, Remedy::say("Keep the quorum"))
            }
            (false, _) if returning == own.len() || matches!(fates, [Fate::Dropped]) => {
                result(Effect::Survives, format!("{name} would keep serving from other nodes"), Remedy::default())
            }
            (false, _) => {
                result(Effect::Degrades, format!("{name} would go on with {left} of {total} tasks"), Remedy::default())
            }
        };
    }

    let spec = loss.before.cluster().map(|cluster| &cluster.spec.orchestration);
    let delay =
        spec.and_then(|config| config.node_down_delay).unwrap_or(OrchestrationConfig::NODE_DOWN_DELAY).duration();
    let delay = if service.spec.task_template.exclusive { delay.max(LEASE_WAIT) } else { delay };
    let pause = describe_duration(DETECTION_TIME + delay);
    match fates.iter().find(is_back).or_else(|| fates.first()) {
        Some(Fate::Replaced(node)) => {
            let remedy = if service.spec.task_template.exclusive {
                Remedy::default()
            } else {
                Remedy::say("Run two replicas, on different nodes")
            };
            result(Effect::Pauses, format!("{name} would be away for {pause}, and then start on {node}"), remedy)
        }
        Some(Fate::FailedOver(node)) => result(
            Effect::Pauses,
            format!("{name} would be away for {pause}, and then start with the standby copy on {node}"),
            Remedy::default(),
        ),
        Some(Fate::NeedsVolume(volume)) => result(
            Effect::Fails,
            format!("{name} would stay away, because it needs volume {volume}"),
            Remedy::say("Let the service replicate its data, as in examples/postgresql-ha")
                .or(Remedy::say("Give the volume x-standby with a failover")),
        ),
        Some(Fate::NeedsPath(source)) => result(
            Effect::Fails,
            format!("{name} would stay away, because it needs the bind mount {source}"),
            Remedy::say("Replace the bind mount with a volume or a config"),
        ),
        Some(Fate::NoQuorum) => result(
            Effect::Fails,
            format!("{name} would stay away, because no leader could replace it"),
            Remedy::say("Keep the quorum"),
        ),
        Some(Fate::NoRoom(_) | Fate::Dropped) | None => result(
            Effect::Fails,
            format!("{name} would stay away, because no other node can run it"),
            Remedy::say("Add a node that can, or relax the service's constraints"),
        ),
    }
}
