//! Chooses the node that builds the images of an application.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use skep_model::build_settings::BuildSettings;
use skep_model::{Availability, Cluster, Node, NodeId, NodeState};
use skep_tables::{Tables, Transaction};

use crate::outcome::{ControlError, Outcome};

/// The lowest limit for the memory of a build, in bytes.
const MEMORY_MIN: i64 = 16 << 20;

pub(crate) fn update_settings(
    tables: &Tables,
    tx: &mut Transaction,
    builds: BuildSettings,
) -> Result<Outcome, ControlError> {
    if builds.memory.is_some_and(|size| size.0 < MEMORY_MIN) {
        return Err(ControlError::invalid("the memory for builds must be at least 16m"));
    }
    let cluster = tables.cluster().ok_or_else(ControlError::no_leader)?;
    tx.update(Cluster { builds, ..Cluster::clone(cluster) });
    Ok(Outcome::Done)
}

/// Returns the other node that runs a build which the manager `own` has received, or `None` if `own` runs it.
///
/// An application and its previews always get the same one of the available nodes, which therefore has their cache
/// (rendezvous hashing).
///
/// # Errors
///
/// Returns a message if an admin has chosen nodes for builds, and each of them is removed, down, drained, about to
/// reboot, or has another CPU architecture than `own`.
pub fn choose_node<'a>(tables: &'a Tables, own: NodeId, application: &str) -> Result<Option<&'a Arc<Node>>, String> {
    let Some(chosen) = tables.cluster().map(|cluster| &cluster.builds.nodes).filter(|nodes| !nodes.is_empty()) else {
        return Ok(None);
    };
    let original =
        tables.applications.by_name(application).and_then(|found| tables.applications.get(found.original()?));
    let name = original.map_or(application, |original| &original.name);
    let platform = tables.nodes.get(own).map(|node| &node.description.platform);

    let mut available = Vec::new();
    let mut refusals = Vec::new();
    for id in chosen {
        let Some(node) = tables.nodes.get(*id) else {
            refusals.push(format!("{id} was removed"));
            continue;
        };
        let refusal = if node.status.state != NodeState::Ready {
            "is down"
        } else if node.spec.availability == Availability::Drain || node.is_rebooting() {
            "is drained"
        } else if Some(&node.description.platform) != platform {
            "has another CPU architecture than this manager"
        } else {
            available.push(node);
            continue;
        };
        refusals.push(format!("{} {refusal}", node.display_name()));
    }

    let rank = |node: &&Arc<Node>| Sha256::new().chain_update(node.id.to_bytes()).chain_update(name).finalize();
    match available.into_iter().max_by_key(rank) {
        Some(node) => Ok(Some(node).filter(|node| node.id != own)),
        None => Err(format!("no node can build ({}): choose others with 'skep settings'", refusals.join("; "))),
    }
}
