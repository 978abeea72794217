//! Checks that planned work does no harm, whatever else runs at the same time. It reads the phases, not the claims.

use skep_model::NodeRole;
use skep_model::reboot::MaintenancePhase;
use skep_model::volume_operation::Request;
use skep_raft_store::Tables;

pub(crate) fn check(tables: &Tables) -> Result<(), String> {
    let managers = tables.nodes.iter().filter(|node| node.spec.role == NodeRole::Manager).count();
    let is_restarting =
        |node: &skep_model::Node| node.maintenance.as_ref().is_some_and(|reboot| reboot.is_restarting());
    let restarting = tables.nodes.iter().filter(|node| node.raft.is_some() && is_restarting(node)).count();
    let is_shrinking = tables.nodes.iter().any(|node| node.raft.is_some() && node.spec.role == NodeRole::Worker);
    if restarting + usize::from(is_shrinking) > 1 {
        return Err("a manager restarts while another one restarts or leaves".to_owned());
    }
    for node in tables.nodes.iter().filter(|node| node.is_rebooting()) {
        let name = node.display_name();
        let has_order = node.maintenance.as_ref().is_some_and(|reboot| reboot.phase == MaintenancePhase::Rebooting);
        if has_order && node.spec.role == NodeRole::Manager && managers < 3 && tables.nodes.len() > 1 {
            return Err(format!("the reboot of {name} costs the quorum: only {managers} managers are left"));
        }
        for operation in tables
            .volume_operations
            .iter()
            .filter(|operation| operation.phase.stops_users() && operation.node == Some(node.id))
        {
            if !matches!(operation.request, Request::Promote { .. }) {
                return Err(format!(
                    "a service is stopped that cannot start before {name} has rebooted: {:?}",
                    operation.request
                ));
            }
        }
        if tables
            .adoptions
            .iter()
            .any(|adoption| !adoption.phase.has_ended() && adoption.docker.hosts.contains_key(&node.id))
        {
            return Err(format!("{name} reboots in the middle of an adoption"));
        }
    }
    for node in tables.nodes.iter().filter(|node| node.spec.availability == skep_model::Availability::Drain) {
        let mut stopping = tables
            .volume_operations
            .iter()
            .filter(|operation| operation.phase.stops_users() && operation.node == Some(node.id));
        if stopping.any(|operation| matches!(operation.request, Request::Move { .. })) {
            return Err(format!("a volume moves to {}, which is drained", node.display_name()));
        }
    }
    Ok(())
}
