//! The changes that make an application of Docker one of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::adoption::{AdoptedCopy, DataSource, DockerParts};
use skep_model::application::HostNames;
use skep_model::managed_volume::{CopyState, TrashId, TrashReason, VolumeSharing};
use skep_model::owner::Author;
use skep_model::task::Slot;
use skep_model::user::Principal;
use skep_model::{
    Application, ConfigId, ConfigSpec, Extensible, NetworkId, NetworkSpec, Node, NodeId, Owner, SecretBytes, SecretId,
    SecretSpec, Service, ServiceMode,
};

use crate::access::ownership;
use crate::applications::Deployment;
use crate::applications::choices::OnConflict;
use crate::applications::deployment::transaction_for;
use crate::managed_volumes::{edit, stored};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::routes::certificates;
use crate::services::{network, payload};
use skep_orchestrator::host_names;

/// A request to adopt applications.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct AdoptionRequest {
    pub deployment: Deployment,
    pub docker: DockerParts,
    pub sources: Vec<DataSource>,
    pub node_labels: BTreeMap<NodeId, BTreeMap<String, String>>,
    /// The objects that the deployment takes as external. The missing ones are created.
    pub networks: Vec<NetworkSpec>,
    pub secrets: Vec<SecretSpec>,
    pub configs: Vec<ConfigSpec>,
    /// The names of the secrets and configs that belong to the cluster, because other applications use them, too.
    pub shared: BTreeSet<String>,
    /// Chains with their private keys in PEM format, by host name.
    pub certificates: BTreeMap<String, SecretBytes>,
    /// The further applications, which have no `others`.
    #[added]
    pub others: Vec<Self>,
}

impl AdoptionRequest {
    /// Returns the request of each application, in the order of their deployment.
    pub(super) fn parts(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.others)
    }

    /// Returns what Docker stops for all applications.
    pub(super) fn all_of_docker(&self) -> DockerParts {
        let mut all = DockerParts::default();
        self.parts().for_each(|part| all.merge(part.docker.clone()));
        all
    }
}

/// Creates everything that the deployment expects to exist, except for volumes.
pub(super) fn prepare(draft: &mut Draft<'_>, request: &AdoptionRequest) -> Result<(), ControlError> {
    for (id, labels) in &request.node_labels {
        let Some(before) = draft.tables().nodes.get(*id) else { continue };
        let mut node = Node::clone(before);
        for (key, value) in labels {
            if node.spec.labels.entry(key.clone()).or_insert_with(|| value.clone()) != value {
                let name = before.display_name();
                return Err(ControlError::invalid(format!(
                    "node {name} has another value for the label {key} than in Docker: change one of them"
                )));
            }
        }
        if node != **before {
            draft.put(node)?;
        }
    }
    for spec in &request.networks {
        if draft.tables().networks.by_name(&spec.name).is_none() {
            draft
                .change(|tables, tx| network::create(tables, tx, NetworkId::random(), Owner::Cluster, spec.clone()))?;
        }
    }

    let application = ownership::ensure_application(draft, &request.deployment.application)?;
    let owner_of = |name: &String| if request.shared.contains(name) { Owner::Cluster } else { application.owner() };
    let differs = |kind: &str, name: &str| {
        ControlError::invalid(format!("{kind} {name} exists with another value than in Docker: see 'skep {kind} rm'"))
    };
    for spec in &request.secrets {
        match draft.tables().secrets.by_name(&spec.name) {
            Some(found) if found.spec.data == spec.data => {}
            Some(_) => return Err(differs("secret", &spec.name)),
            None => drop(draft.change(|tables, tx| {
                payload::create_secret(
                    tables,
                    tx,
                    SecretId::random(),
                    owner_of(&spec.name),
                    Author::Admin,
                    spec.clone(),
                )
            })?),
        }
    }
    for spec in &request.configs {
        match draft.tables().configs.by_name(&spec.name) {
            Some(found) if found.spec.data == spec.data => {}
            Some(_) => return Err(differs("config", &spec.name)),
            None => drop(draft.change(|tables, tx| {
                payload::create_config(
                    tables,
                    tx,
                    ConfigId::random(),
                    owner_of(&spec.name),
                    Author::Admin,
                    spec.clone(),
                )
            })?),
        }
    }
    for (host, pem) in &request.certificates {
        draft.change(|tables, tx| {
            certificates::import(tables, tx, host, pem);
            Ok(())
        })?;
    }
    Ok(())
}

/// Makes the filled copies the current ones. Earlier data of their volumes goes into the trash.
pub(super) fn switch(draft: &mut Draft<'_>, copies: &[AdoptedCopy], trash: TrashId) -> Result<(), ControlError> {
    let now = draft.now();
    for adopted in copies {
        let state = stored(draft.tables(), &adopted.volume).and_then(|volume| Some(volume.copy(adopted.copy)?.state));
        if state != Some(CopyState::Incomplete) {
            return Err(ControlError::invalid(format!("the copy of volume {} was removed", adopted.volume)));
        }
        edit(draft, &adopted.volume, |volume| {
            // The deployment decides again, because Docker's swarm may have several copies.
            volume.sharing = VolumeSharing::Undecided;
            for copy in &mut volume.copies {
                let has_data = matches!(copy.state, CopyState::Current | CopyState::Standby | CopyState::Outdated);
                if copy.id == adopted.copy {
                    copy.set_state(CopyState::Current);
                    copy.users.clone_from(&adopted.users);
                } else if has_data && copies.iter().all(|other| other.copy != copy.id) {
                    copy.put_in_trash(trash, TrashReason::Replaced, now);
                }
            }
        })?;
    }
    Ok(())
}

/// Deploys the application. The deployment sees the earlier changes of `draft` as the state of the cluster.
pub(super) fn deploy(draft: &mut Draft<'_>, deployment: &Deployment) -> Result<(), ControlError> {
    // The adoption itself holds the claim on the application.
    let deployment = &Deployment { on_conflict: OnConflict::Replace, ..deployment.clone() };
    draft.change(|tables, tx| {
        (*tx, _) = transaction_for(tables, Principal::Root, skep_model::ReleaseId::random(), deployment, tx.at)?;
        Ok(())
    })
}

/// Gives the deployed services the host names of Docker's containers, and records the ports that these have opened.
pub(super) fn inherit(draft: &mut Draft<'_>, request: &AdoptionRequest) -> Result<(), ControlError> {
    let application = ownership::ensure_application(draft, &request.deployment.application)?;
    let mut names = BTreeMap::new();
    for replica in &request.docker.replicas {
        let Some(service) = draft.tables().service_of(application.owner(), &replica.service) else { continue };
        let slot = if service.spec.mode == ServiceMode::Global {
            Slot::Node(replica.node)
        } else {
            Slot::Replica(replica.number)
        };
        names.insert((host_names::key(&application, &replica.service), slot), replica.host_name.clone());
        if service.original_ports.is_none() {
            draft.put(Service { original_ports: replica.listening_ports.clone(), ..Service::clone(service) })?;
        }
    }
    draft.put(Application { host_names: HostNames::PerReplica(names), ..Application::clone(&application) })
}
