//! Says beforehand what a series of reboots will interrupt.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::dns::DnsControl;
use skep_model::list::shortened;
use skep_model::reboot::RebootOptions;
use skep_model::{Node, NodeId, ServiceId, Task, TaskState, Timestamp};
use skep_tables::Tables;

use super::commands::{broken_services, check};
use crate::managed_volumes::{bind_mounts, evacuation, mounts};
use crate::nodes::awaited;
use crate::nodes::quorum::Quorum;
use crate::outcome::ControlError;
use crate::routes::{self, dns, floating_ip};
use skep_orchestrator::overlaps_on_reboot;

/// The effects of a series of reboots, if the tasks stay where they are until then.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RebootPlan {
    /// The name of each node, and what its reboot interrupts.
    pub nodes: Vec<(String, Vec<String>)>,
    pub warnings: Vec<String>,
}

/// Returns what rebooting these nodes one after the other would interrupt. Changes nothing.
///
/// # Errors
///
/// Fails if the leader would refuse the reboots:
///
/// - Other reboots or an upgrade are running.
/// - The list of nodes is empty, too long or has duplicates, the command is too long, or the timeout is negative.
/// - One of the nodes does not exist or is down.
/// - Too many managers are down to keep the quorum during a reboot.
/// - `force` is not set, and another node is down, or the node is one of only one or two managers.
pub fn dry_run(
    tables: &Tables,
    quorum: &Quorum,
    ids: &[NodeId],
    options: &RebootOptions,
    now: Timestamp,
) -> Result<RebootPlan, ControlError> {
    let nodes = check(tables, quorum, ids, options)?;
    let mut plan = RebootPlan::default();
    for &node in &nodes {
        let mut effects = service_effects(tables, node, options);
        effects.extend(domain_effect(tables, node, now));
        if quorum.votes(node) && !quorum.can_spare_a_manager() {
            effects.push("the cluster takes no commands until the node is back".to_owned());
        }
        plan.nodes.push((node.display_name(), effects));
    }
    let broken = shortened(broken_services(tables, now).map(|service| service.spec.name.clone()));
    if !broken.is_empty() {
        let names = broken.join(", ");
        plan.warnings.push(format!("nothing waits for {names}, because they have problems already: see 'skep why'"));
    }
    if options.move_volumes && nodes.len() > 1 {
        plan.warnings
            .push("a volume that moves to a node that reboots later moves again, with another pause".to_owned());
    }
    if floating_ip::holder(tables).is_some_and(|holder| ids.contains(&holder.node)) {
        plan.warnings.push("each move of the floating address ends the connections that are open to it".to_owned());
    }
    let is_locked = tables.cluster().is_some_and(|cluster| cluster.spec.encryption_config.auto_lock_managers);
    if is_locked && nodes.iter().any(|node| node.raft.is_some()) {
        plan.warnings.push("the managers are locked: after its reboot, each waits for 'skep swarm unlock'".to_owned());
    }
    Ok(plan)
}

fn service_effects(tables: &Tables, node: &Node, options: &RebootOptions) -> Vec<String> {
    let moves = awaited::moves_off(tables, node);
    let volume_moves = evacuation::possible_moves(tables, node);
    let runs = |task: &Task| task.is_runnable() && task.status.state == TaskState::Running;
    let mut by_service: BTreeMap<ServiceId, Vec<&Task>> = BTreeMap::new();
    for task in awaited::tasks(tables, node).filter(|task| runs(task)) {
        by_service.entry(task.service_id).or_default().push(task);
    }

    let mut effects = BTreeSet::new();
    for (id, tasks) in by_service {
        let Some(service) = tables.services.get(id) else { continue };
        let name = &service.spec.name;
        let others: Vec<_> =
            tables.tasks_of_service(id).filter(|task| runs(task) && task.node_id != Some(node.id)).collect();
        let own_move = moves.iter().find(|planned| planned.task.service_id == id);
        let volume = tasks.iter().flat_map(|task| mounts::names(task)).next();
        let home = tasks.iter().find_map(|task| bind_mounts::home(tables, service, task.slot));
        effects.insert(match (own_move, volume, home) {
            _ if service.spec.mode.is_job() => format!("{name} is interrupted, if it still runs by then"),
            _ if others.iter().any(|task| task.is_ready()) => continue,
            (Some(own), ..) if own.interrupts && !overlaps_on_reboot(service) => {
                format!("{name} is away while it restarts on another node")
            }
            _ if !others.is_empty() && tasks.iter().any(|task| task.is_ready()) => {
                format!("{name} pauses until one of its standbys takes over")
            }
            (Some(_), ..) => continue,
            _ if !others.is_empty() => continue,
            (None, Some(volume), _) => match volume_moves.get(&volume) {
                Some(Ok(_)) if options.move_volumes => format!("{name} pauses while its volume {volume} moves"),
                Some(Ok(_)) => format!("{name} is away until the node is back, unless --move-volumes moves {volume}"),
                Some(Err(error)) if options.move_volumes => format!("{name} is away until the node is back: {error}"),
                Some(Err(_)) | None => format!("{name} is away until the node is back, which has its volume {volume}"),
            },
            (None, None, Some((_, source))) => format!("{name} is away until the node is back, which has {source}"),
            (None, None, None) => format!("{name} is away during the reboot: it cannot be moved to another node"),
        });
    }
    effects.into_iter().collect()
}

/// Returns the domains whose visitors still come to the node while it is away.
fn domain_effect(tables: &Tables, node: &Node, now: Timestamp) -> Option<String> {
    routes::proxies(tables).find(|proxy| proxy.node == node.id)?;
    let holds_alone = floating_ip::holder(tables).is_some_and(|holder| holder.node == node.id)
        && floating_ip::candidates(tables, now).iter().all(|other| other.id == node.id);
    if holds_alone || routes::proxies(tables).count() == 1 {
        return Some("all domains are away until the node is back".to_owned());
    }
    let fixed = dns::leading_to(tables, node)
        .into_iter()
        .filter(|(_, name)| name.control != DnsControl::Managed || name.error.is_some());
    let hosts = shortened(fixed.map(|(host, _)| host.to_owned()));
    (!hosts.is_empty()).then(|| {
        format!(
            "visitors of {} get errors, because Skep cannot change the DNS records: see 'skep dns ls'",
            hosts.join(", ")
        )
    })
}
