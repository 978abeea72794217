//! Compares the reported results of operations with the hosts' actions.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::managed_volume::CopyState;
use skep_model::operation::{OperationKind, OperationResult, OperationState, Resource};
use skep_model::volume_operation::{Phase, Request};
use skep_model::{Availability, ManagedVolumeId, NodeId, Operation, OperationId, Owner, Task, VolumeOperation};
use skep_raft_store::Tables;

use crate::images::{BAD_IMAGE, is_in_production, schema_of};
use crate::storage::Storage;

/// A record of the hosts' actions, independent of the store.
#[derive(Default)]
pub(crate) struct Facts {
    /// The operations for which each node has completed some work.
    pub(crate) work: BTreeSet<(OperationId, NodeId)>,
    /// The images of all containers that have started.
    pub(crate) images: BTreeSet<String>,
    /// The key of the CA that has renewed the certificate of each node.
    pub(crate) issuers: BTreeMap<NodeId, String>,
    /// The applications of all containers that have started.
    pub(crate) owners: BTreeSet<Owner>,
    /// If present, the only images that production may start.
    rehearsed: Option<BTreeSet<String>>,
}

impl Facts {
    /// From now on, production may only start a new image that has worked in a copy.
    pub(crate) fn require_rehearsals(&mut self) {
        self.rehearsed = Some(self.images.iter().filter(|image| *image != BAD_IMAGE).cloned().collect());
    }

    /// Notes that a container has started. Fails if its image lacks a rehearsal.
    pub(crate) fn add_start(&mut self, task: &Task) -> Result<(), String> {
        let image = &task.spec.container.image;
        self.owners.insert(task.owner);
        self.images.insert(image.clone());
        match &mut self.rehearsed {
            Some(rehearsed) if is_in_production(task) && !rehearsed.contains(image) => {
                return Err(format!("{image} runs in production without a pass"));
            }
            Some(rehearsed) if image != BAD_IMAGE => drop(rehearsed.insert(image.clone())),
            Some(_) | None => {}
        }
        Ok(())
    }
}

pub(crate) fn check(before: &Tables, after: &Tables, facts: &Facts, storage: &Storage) -> Result<(), String> {
    let lost = OperationState::Ended(OperationResult::Failed(Operation::LOST_RESULT.to_owned()));
    if let Some(header) = after.operations.iter().find(|header| header.state == lost) {
        return Err(format!("the last step of the {} has stored no result", header.title));
    }
    // With entries in between, a later operation may have undone the effect.
    if before.index + 1 != after.index {
        return Ok(());
    }
    for operation in after.volume_operations.iter() {
        if let Some(old) = before.volume_operations.get(operation.id).filter(|old| old.phase != operation.phase) {
            check_copies(after, old.phase, operation)?;
        }
    }
    for old in before.operations.iter().filter(|old| !old.has_ended()) {
        let state = after.operations.get(old.id).map(|new| &new.state);
        if state == Some(&OperationState::Ended(OperationResult::Succeeded))
            && !has_happened(before, old, facts, storage)
            && !has_happened(after, old, facts, storage)
        {
            return Err(format!("the {} is reported as a success, but has not happened", old.title));
        }
    }
    Ok(())
}

/// Checks that a success has made the new copies current, and that an early failure has not.
fn check_copies(tables: &Tables, last_phase: Phase, operation: &VolumeOperation) -> Result<(), String> {
    let switches =
        matches!(operation.request, Request::Move { .. } | Request::Restore { .. } | Request::Promote { .. });
    let should_be_current = match operation.phase {
        Phase::Succeeded if switches => true,
        Phase::Failed if switches && last_phase < Phase::Starting => false,
        _ => return Ok(()),
    };
    for part in &operation.parts {
        let copy = part.new.and_then(|id| tables.managed_volumes.get(ManagedVolumeId::of(&part.volume))?.copy(id));
        if copy.is_some_and(|copy| (copy.state == CopyState::Current) != should_be_current) {
            return Err(format!(
                "{:?} has ended as {:?}, but its copy is {copy:?}",
                operation.request, operation.phase
            ));
        }
    }
    Ok(())
}

fn has_happened(tables: &Tables, header: &Operation, facts: &Facts, storage: &Storage) -> bool {
    let has_worked = |node| facts.work.contains(&(header.id, node));
    let node = tables.nodes.iter().find(|node| header.claims.contains_key(&Resource::Node(node.id)));
    match header.kind {
        OperationKind::Release => {
            let releases = tables.releases.iter().filter(|release| release.id.to_bytes() == header.id.to_bytes());
            releases.flat_map(|release| &release.spec.services).all(|service| {
                let task = &service.spec.task_template;
                facts.images.contains(&task.container.image)
                    && schema_of(task).is_none_or(|version| storage.has_had_schema(version))
            })
        }
        OperationKind::Volume => tables.volume_operations.get(header.id).is_some_and(|operation| {
            matches!(operation.request, Request::Promote { .. }) || operation.node.is_some_and(has_worked)
        }),
        OperationKind::Upgrade => tables.nodes.iter().all(|node| has_worked(node.id)),
        // A power cut can stand in for the reboot itself, but not for its command.
        OperationKind::Reboot => facts.work.iter().any(|(id, _)| *id == header.id),
        OperationKind::CaRotation => {
            let root = tables
                .cluster()
                .and_then(|cluster| skep_pki::IssuerInfo::from_pem(&cluster.root_ca.certificate_pem).ok());
            root.is_some_and(|root| {
                tables.nodes.iter().all(|node| facts.issuers.get(&node.id) == Some(&root.public_key))
            })
        }
        OperationKind::Drain => node.is_none_or(|node| node.spec.availability == Availability::Drain),
        OperationKind::NodeRemoval => node.is_none(),
        OperationKind::Demotion => node.is_none_or(|node| node.raft.is_none()),
        OperationKind::Adoption => node.is_none_or(|node| facts.work.iter().any(|(_, id)| *id == node.id)),
        OperationKind::BackupTest => facts
            .owners
            .iter()
            .any(|owner| matches!(owner, Owner::Application(copy) if copy.to_bytes() == header.id.to_bytes())),
        OperationKind::Down => tables.services.iter().all(|service| service.owner != header.owner || service.removed),
        // The scenarios compare these with the containers when the cluster has recovered.
        OperationKind::Update | OperationKind::GitRun => true,
    }
}
