//! Checks and starts an adoption, and undoes it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use skep_model::adoption::{AdoptedCopy, AdoptionPhase, DataSource, SourceKind};
use skep_model::application::ApplicationSpec;
use skep_model::container::{Mount, MountKind};
use skep_model::expansion::TemplateContext;
use skep_model::managed_volume::{CopyState, TrashId, VolumeUser};
use skep_model::route::PROXY_PORTS;
use skep_model::task::Slot;
use skep_model::units::Nanos;
use skep_model::user::Principal;
use skep_model::{
    Adoption, AdoptionId, ClusterVersion, Meta, NodeId, NodeState, ObjectKey, SecretBytes, ServiceMode, ServiceSpec,
    Timestamp, encoding,
};
use skep_tables::{Key, Tables};

use super::steps::{enter, go_back};
use super::takeover::{self, AdoptionRequest};
use crate::applications::{self, DryRun};
use crate::managed_volumes::{Catalog, bind_mounts, edit, new_copy, stored};
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::plan::draft::Draft;
use crate::queries::releases::services_of;

/// The effect of an adoption.
#[derive(Debug)]
pub struct AdoptionPlan {
    pub copies: Vec<AdoptedCopy>,
    pub warnings: Vec<String>,
    /// The cluster right after the deployment of each application.
    pub deployed: Vec<DryRun>,
}

fn conflict(message: String) -> ControlError {
    ControlError::new(ControlErrorKind::Conflict, message)
}

/// Fails while an application moves between Docker and the cluster.
fn require_none_running(tables: &Tables, name: &str) -> Result<(), ControlError> {
    match tables.adoption_of(name).filter(|adoption| !adoption.phase.has_ended()) {
        Some(_) => Err(conflict(format!("{name} is moving between Docker and Skep: see 'skep adopt'"))),
        None => Ok(()),
    }
}

/// Checks an adoption as the leader would, without changing anything.
///
/// # Errors
///
/// - The application is already being adopted, or already has services.
/// - A node with Docker's containers does not exist or is down, or another adoption has the same containers.
/// - A volume or bind mount cannot be taken over on the node that has its files.
/// - The deployment would be refused: see [`dry_run`](crate::applications::dry_run()).
pub fn dry_run(tables: &Tables, request: &AdoptionRequest, now: Timestamp) -> Result<AdoptionPlan, ControlError> {
    add_copies(&mut Draft::new(tables, now), &with_files_nodes(request))
}

pub(crate) fn start(draft: &mut Draft<'_>, id: AdoptionId, request: &AdoptionRequest) -> Result<Outcome, ControlError> {
    let request = &with_files_nodes(request);
    let AdoptionPlan { copies, .. } = add_copies(draft, request)?;
    for part in request.parts() {
        if let Some(earlier) = draft.tables().adoption_of(&part.deployment.application) {
            draft.delete(ObjectKey::Adoption(earlier.id))?;
        }
    }
    let adoption = Adoption {
        id,
        meta: Meta::default(),
        application: request.deployment.application.clone(),
        others: request.others.iter().map(|other| other.deployment.application.clone()).collect(),
        waiting_services: BTreeSet::new(),
        phase: AdoptionPhase::Copying,
        since: draft.now(),
        docker: request.all_of_docker(),
        copies,
        request: SecretBytes::new(encoding::encode(request)),
        steps: BTreeMap::new(),
        last_step: 0,
        blocker: String::new(),
        error: None,
        stopped_at: Timestamp::NEVER,
        is_open: false,
        is_undoing: false,
        downtime: Nanos::default(),
    };
    enter(draft, adoption, AdoptionPhase::Copying)?;
    Ok(Outcome::Created(id.to_string()))
}

/// Lets Docker run an application again, with all that have moved together with it. Does nothing if it is on its way there.
/// The outcome is the ID of the operation.
pub(crate) fn undo(draft: &mut Draft<'_>, name: &str) -> Result<Outcome, ControlError> {
    let unknown = || ControlError::invalid(format!("{name} was not adopted from Docker: see 'skep adopt'"));
    let mut adoption = Adoption::clone(draft.tables().adoption_of(name).ok_or_else(unknown)?);
    match adoption.phase {
        AdoptionPhase::Copying | AdoptionPhase::Stopping | AdoptionPhase::Finishing | AdoptionPhase::Starting => {
            go_back(draft, adoption.clone(), None)?;
        }
        AdoptionPhase::Adopted => {
            require_free_ports(draft.tables(), &adoption)?;
            adoption.error = None;
            adoption.is_undoing = true;
            enter(draft, adoption.clone(), AdoptionPhase::Checking)?;
        }
        AdoptionPhase::Checking | AdoptionPhase::Removing | AdoptionPhase::Returning | AdoptionPhase::Returned => {}
    }
    Ok(Outcome::Created(crate::operations::adoption_id(&adoption).to_string()))
}

/// Fails if a service of another application has a port that Docker needs again.
fn require_free_ports(tables: &Tables, adoption: &Adoption) -> Result<(), ControlError> {
    let owners = Vec::from_iter(super::applications_of(tables, adoption).map(|application| application.owner()));
    for port in adoption.docker.hosts.values().flat_map(|host| &host.ports) {
        let has_it = |spec: &ServiceSpec| {
            spec.ingress_ports().any(|other| other.conflicts_with(port))
                || !spec.routes.is_empty() && PROXY_PORTS.contains(&port.published_port)
        };
        let mut others = tables.services.iter().filter(|service| !service.removed && !owners.contains(&service.owner));
        if let Some(other) = others.find(|service| has_it(&service.spec)) {
            return Err(conflict(format!(
                "Docker needs port {} again, but Skep's service {} has it: first give that back to Docker, or remove it",
                port.published_port, other.spec.name
            )));
        }
    }
    Ok(())
}

fn check_start(tables: &Tables, request: &AdoptionRequest) -> Result<(), ControlError> {
    let version = tables.require_version(ClusterVersion::COMPOSE_CONTAINERS, "an adoption");
    version.map_err(|error| ControlError::invalid(error.to_string()))?;
    let mut names = BTreeSet::new();
    for name in request.parts().map(|part| &part.deployment.application) {
        if !names.insert(name) {
            return Err(ControlError::invalid(format!("two applications have the name {name}")));
        }
        require_none_running(tables, name)?;
        if tables.applications.by_name(name).is_some_and(|found| services_of(tables, found).next().is_some()) {
            return Err(conflict(format!(
                "Skep already runs {name}: remove it with 'skep down -p {name}', or choose another name with --project-name"
            )));
        }
    }

    let docker = request.all_of_docker();
    for id in docker.hosts.keys() {
        let node = tables.nodes.get(*id).ok_or_else(|| ControlError::not_found("node", id))?;
        if node.status.state == NodeState::Down {
            return Err(ControlError::invalid(format!("node {} is down", node.display_name())));
        }
    }

    // The new record replaces those with the same names, so it must not take the way back from another application.
    let wanted = BTreeSet::from_iter(docker.ids());
    for other in tables.adoptions.iter().filter(|adoption| adoption.phase != AdoptionPhase::Returned) {
        let Some(kept) = other.applications().find(|name| !names.contains(name)) else { continue };
        if let Some(name) = other.applications().find(|name| names.contains(name)) {
            return Err(conflict(format!(
                "{name} was adopted together with {kept}: choose another name with --project-name"
            )));
        }
        if other.docker.ids().any(|id| wanted.contains(id)) {
            return Err(conflict(format!("a part of it was adopted as {kept}: see 'skep adopt --undo -p {kept}'")));
        }
    }
    Ok(())
}

/// Deploys all applications in a copy of the cluster's state.
fn try_deployments(mut trial: Draft<'_>, request: &AdoptionRequest) -> Result<Vec<DryRun>, ControlError> {
    let mut all = Vec::new();
    for part in request.parts() {
        takeover::prepare(&mut trial, part)?;
        all.push(applications::dry_run(trial.tables(), Principal::Root, &part.deployment, trial.now())?);
        takeover::deploy(&mut trial, &part.deployment)?;
    }
    Ok(all)
}

/// Adds an incomplete copy for each directory that becomes a volume, and tries the rest of the adoption out.
fn add_copies(draft: &mut Draft<'_>, request: &AdoptionRequest) -> Result<AdoptionPlan, ControlError> {
    check_start(draft.tables(), request)?;

    // Only the deployment knows the names of its volumes.
    let mut copies = Vec::new();
    let mut warnings = Vec::new();
    for (part, deployed) in request.parts().zip(try_deployments(draft.clone(), request)?) {
        warnings.extend(add_copies_of(draft, &mut copies, part, &deployed)?);
    }

    let mut trial = draft.clone();
    takeover::switch(&mut trial, &copies, TrashId::from_u128(0))?;
    let deployed = try_deployments(trial, request)?;
    warnings.extend(deployed.iter().flat_map(|one| one.notes.warnings.iter().cloned()));
    warnings.sort();
    warnings.dedup();
    Ok(AdoptionPlan { copies, warnings, deployed })
}

/// Adds the copies of one application. Returns warnings.
fn add_copies_of(
    draft: &mut Draft<'_>,
    copies: &mut Vec<AdoptedCopy>,
    request: &AdoptionRequest,
    deployed: &DryRun,
) -> Result<Vec<String>, ControlError> {
    let specs = &deployed.after;
    let mut warnings = Vec::new();
    for source in &request.sources {
        let Some(spec) = specs.service(&source.service).map(|service| &service.spec) else { continue };
        let mut mounts = spec.task_template.container.mounts.iter();
        let Some(mount) = mounts.find(|mount| Path::new(&mount.target) == Path::new(&source.target)) else {
            let is_lost = source.kind == SourceKind::Volume && !spec.mode.is_job();
            warnings.extend(
                is_lost.then(|| format!("service {} no longer mounts what it has at {}", spec.name, source.target)),
            );
            continue;
        };
        let is_volume = mount.local_volume().is_some() && source.kind != SourceKind::Device;
        if is_volume && !is_in_a_bind_mount(source, specs, request) {
            warnings.extend(add_copy(draft, copies, request, source, spec, mount)?);
        } else if source.kind != SourceKind::Volume && mount.kind != MountKind::Image {
            if !is_volume {
                check_nodes(&deployed.tables, request, source, spec)?;
            } else if request.deployment.host_node != Some(source.node) {
                return Err(ControlError::invalid(format!(
                    "{} is in another mount: adopt it on its own node",
                    source.path
                )));
            }
            let is_written = !mount.read_only && !source.path.ends_with(".sock");
            let text = format!("{} is not copied: Skep writes to the same files after Docker has stopped", source.path);
            warnings.extend(is_written.then_some(text));
        } else if source.kind == SourceKind::Volume {
            warnings.push(format!("service {} does not get the data that it has at {}", spec.name, source.target));
        }
    }
    Ok(warnings)
}

/// Keeps each service that uses files of one host on that host. The client only knows its own.
fn with_files_nodes(request: &AdoptionRequest) -> AdoptionRequest {
    let mut request =
        AdoptionRequest { others: request.others.iter().map(with_files_nodes).collect(), ..request.clone() };
    let project = request.deployment.project.clone();
    let is_directory = |path: &str| {
        project
            .directories
            .iter()
            .any(|directory| Path::new(path).starts_with(Path::new(&project.path).join(&directory.path)))
    };
    for service in &mut request.deployment.services {
        let mounts = &service.spec.task_template.container.mounts;
        let stays = |source: &&DataSource| {
            let is_bound = |mount: &Mount| {
                mount.target == source.target && mount.binds_host_files() && !is_directory(&mount.source)
            };
            source.service == service.spec.name && (source.kind == SourceKind::Device || mounts.iter().any(is_bound))
        };
        let nodes: BTreeSet<NodeId> = request.sources.iter().filter(stays).map(|source| source.node).collect();
        let is_global = matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
        // A later deployment keeps the node of a service without constraints.
        let is_placed = !service.spec.task_template.placement.constraints.is_empty() && !service.needs_host_files;
        service.needs_host_files &= nodes.is_empty();
        service.files_node = nodes.first().copied().filter(|_| nodes.len() == 1 && !is_global && !is_placed);
    }
    request
}

/// Returns whether another mount shows the same files, and stays a bind mount. A copy would part from it.
fn is_in_a_bind_mount(source: &DataSource, specs: &ApplicationSpec, request: &AdoptionRequest) -> bool {
    let is_parent = |other: &&DataSource| other.node == source.node && Path::new(&source.path).starts_with(&other.path);
    let stays = |other: &DataSource| {
        let mounts =
            specs.service(&other.service).map_or(&[][..], |service| &service.spec.task_template.container.mounts);
        let inner = Path::new(&source.path).strip_prefix(&other.path).map(|rest| Path::new(&other.target).join(rest));
        let mount_at =
            |target: &Path| mounts.iter().find(|mount| Path::new(&mount.target) == target).map(|mount| mount.kind);
        mount_at(Path::new(&other.target)) == Some(MountKind::Bind)
            && inner.is_ok_and(|inner| mount_at(&inner) != Some(MountKind::Volume))
    };
    source.kind == SourceKind::Bind && request.sources.iter().filter(is_parent).any(stays)
}

/// Fails if a service could run on a node that lacks the files which it keeps using in place.
fn check_nodes(
    tables: &Tables,
    request: &AdoptionRequest,
    source: &DataSource,
    spec: &ServiceSpec,
) -> Result<(), ControlError> {
    let same = request.sources.iter().filter(|other| other.service == source.service && other.target == source.target);
    let with_files: BTreeSet<NodeId> = same.map(|other| other.node).collect();
    let mut allowed = tables.nodes.iter().filter(|node| bind_mounts::allows(tables, &spec.task_template, node));
    let is_global = matches!(spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
    match allowed.find(|node| !with_files.contains(&node.id)).filter(|_| !is_global) {
        None => Ok(()),
        Some(node) => Err(ControlError::invalid(format!(
            "service {} could start on node {}, which may not have its {}: give it constraints for the nodes on which it \
             runs now",
            spec.name,
            node.display_name(),
            source.path
        ))),
    }
}

/// Adds the copy for one mount of one replica, unless `copies` has it. May return a warning.
fn add_copy(
    draft: &mut Draft<'_>,
    copies: &mut Vec<AdoptedCopy>,
    request: &AdoptionRequest,
    source: &DataSource,
    spec: &ServiceSpec,
    mount: &Mount,
) -> Result<Option<String>, ControlError> {
    let tables = draft.base();
    let node = tables.nodes.get(source.node).filter(|_| request.docker.hosts.contains_key(&source.node));
    let node = node.ok_or_else(|| ControlError::not_found("node", source.node))?;
    let name = volume_name(spec, mount, source.replica)?;
    if let Some(user) = tables.services.find(Key::Mounts(name.clone())).find(|service| !service.removed) {
        let user = &user.spec.name;
        return match mount.read_only {
            true => Ok(Some(format!("volume {name} is not copied: Skep's service {user} already has it"))),
            false => Err(conflict(format!("Skep's service {user} uses another volume with the name {name}"))),
        };
    }
    if let Some(other) = Catalog::new(tables).unrecorded(&name).first() {
        let other = other.display_name();
        return Err(conflict(format!(
            "Skep has a volume {name} on node {other}: remove it with 'skep volume rm {name}'"
        )));
    }

    // A path in a directory of the project is mounted as a part of that directory's volume.
    let options = mount.volume_options.clone().unwrap_or_default();
    let depth = if source.kind == SourceKind::Bind { Path::new(&options.subpath).components().count() } else { 0 };
    let dir = Path::new(&source.path).ancestors().nth(depth).filter(|dir| dir.is_absolute() && dir.parent().is_some());
    let dir = dir.ok_or_else(|| ControlError::invalid(format!("invalid source {:?}", source.path)))?;
    let is_global = matches!(spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
    let slot = if is_global { Slot::Node(node.id) } else { Slot::Replica(source.replica) };
    let user = VolumeUser { service: spec.name.clone(), slot };
    if let Some(known) = copies.iter_mut().find(|copy| copy.volume == name && copy.node == node.id) {
        if Path::new(&known.source) != dir {
            let both = format!("{} and {}", known.source, dir.display());
            return Err(ControlError::invalid(format!("volume {name} cannot get the data of both {both}")));
        }
        known.users.insert(user);
        return Ok(None);
    }

    let copy = new_copy(tables, &name, node, CopyState::Incomplete);
    let source = dir.display().to_string();
    copies.push(AdoptedCopy { node: node.id, source, volume: name.clone(), copy: copy.id, users: [user].into() });
    edit(draft, &name, |volume| {
        if !volume.has_data() {
            volume.labels = options.labels;
            volume.options = options.driver_config.unwrap_or_default().options;
        }
        volume.copies.push(copy);
    })?;
    let is_replaced = stored(tables, &name).is_some_and(|volume| volume.has_data());
    Ok(is_replaced.then(|| format!("Docker's data replaces what Skep has in volume {name}, which goes into the trash")))
}

/// Returns the name that the volume of a mount has in one replica.
fn volume_name(spec: &ServiceSpec, mount: &Mount, replica: u64) -> Result<String, ControlError> {
    if !mount.source.contains("{{") {
        return Ok(mount.source.clone());
    }
    let context = TemplateContext::sample(&spec.name, &spec.labels).with_slot(replica);
    let is_lasting =
        [".Node", ".Task.ID", ".Task.Name", ".Service.ID"].iter().all(|field| !mount.source.contains(field));
    let name = context.expand_payload(&mount.source, &|_, _| None).ok().filter(|_| is_lasting);
    name.ok_or_else(|| {
        ControlError::invalid(format!(
            "the name of volume {} of service {} would differ in Skep: use a plain name, or {{{{.Task.Slot}}}}",
            mount.source, spec.name
        ))
    })
}
