//! Changes the services of an application to match a spec.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::application::{ApplicationService, ApplicationSpec};
use skep_model::container::MountKind;
use skep_model::port::PortConfig;
use skep_model::{
    Application, CsiVolumeId, NetworkId, Owner, SecretBytes, Service, ServiceId, ServiceMode, ServiceSpec, TaskState,
};
use skep_orchestrator::allocator;
use skep_tables::Tables;

use super::internal_networks;
use crate::access::ownership::check_no_collision;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::queries::releases::{release, services_of};
use crate::routes;
use crate::services::service::{self, ServiceChange};
use crate::services::{csi_volume, network, service_state};

/// Whether services move to a new version or to an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    /// Changed jobs run again, and services wait for their dependencies.
    Forward,
    /// No job runs, no service waits, and services keep their registry credentials.
    Back,
}

/// Creates the missing networks and volumes of `spec`, removes the services `removed`, and creates
/// or updates those of `spec`. Returns the names of the created and updated services.
pub(super) fn apply(
    draft: &mut Draft<'_>,
    application: &Application,
    spec: &ApplicationSpec,
    removed: &[String],
    direction: Direction,
) -> Result<BTreeSet<String>, ControlError> {
    let owner = application.owner();
    ensure_networks_and_volumes(draft, owner, spec)?;
    internal_networks::switch(draft, owner, spec)?;
    for existing in services_of(draft.tables(), application).cloned().collect::<Vec<_>>() {
        let wanted = spec.service(&existing.spec.name).map(|wanted| &wanted.spec);
        // The mode of a service cannot change, so the service is created again.
        let has_other_mode = wanted.is_some_and(|wanted| wanted.mode.as_str() != existing.spec.mode.as_str());
        if has_other_mode || (wanted.is_none() && removed.contains(&existing.spec.name)) {
            draft.change(|tables, tx| service::remove(tables, tx, existing.id))?;
        } else if wanted.is_some() {
            free_moved_ports(draft, &existing, spec)?;
        }
    }
    let mut changed = BTreeSet::new();
    // Create services with fixed addresses first. Otherwise, another service could get such an address.
    let is_fixed =
        |spec: &ServiceSpec| spec.task_template.networks.iter().any(|network| matches!(network.address(), Ok(Some(_))));
    let (fixed, others): (Vec<_>, Vec<_>) = spec.services.iter().partition(|service| is_fixed(&service.spec));
    for ApplicationService { spec, .. } in fixed.into_iter().chain(others) {
        let name = &spec.name;
        let is_changed = apply_one(draft, application, spec.clone(), direction)
            .map_err(|error| ControlError::new(error.reason, format!("cannot deploy service {name}: {error}")))?;
        if is_changed {
            changed.insert(name.clone());
        }
    }

    for name in internal_networks::affected_services(draft, owner) {
        let Some(service) = draft.tables().service_of(owner, &name).cloned() else { continue };
        if !gets_new_tasks(draft, &service) && draft.base().services.contains(service.id) {
            restart(draft, &service)?;
            let restarted = service_state::load(draft.tables(), service.id)?;
            let awaits_dependencies = restarted.awaits_dependencies && direction == Direction::Forward;
            draft.put(Service { awaits_dependencies, ..restarted })?;
            changed.insert(name);
        }
    }
    Ok(changed)
}

/// Creates the networks and cluster volumes of `spec` that do not exist.
pub(super) fn ensure_networks_and_volumes(
    draft: &mut Draft<'_>,
    owner: Owner,
    spec: &ApplicationSpec,
) -> Result<(), ControlError> {
    for wanted in &spec.networks {
        match draft.tables().networks.by_name(&wanted.name) {
            Some(found) => check_no_collision(draft.tables(), "network", &wanted.name, owner, found.owner)?,
            None => drop(
                draft.change(|tables, tx| network::create(tables, tx, NetworkId::random(), owner, wanted.clone()))?,
            ),
        }
    }
    for wanted in &spec.volumes {
        match draft.tables().csi_volumes.by_name(&wanted.name) {
            Some(found) => check_no_collision(draft.tables(), "volume", &wanted.name, owner, found.owner)?,
            None => {
                drop(draft.change(|tables, tx| {
                    csi_volume::create(tables, tx, CsiVolumeId::random(), owner, wanted.clone())
                })?)
            }
        }
    }
    Ok(())
}

/// Fails if a service would have the files or a route of a service that the spec no longer has, but that stays.
/// That happens after a rename, and two databases would then destroy their data.
pub(super) fn check_orphans(
    before: &Tables,
    after: &Tables,
    application: &Application,
    spec: &ApplicationSpec,
) -> Result<(), ControlError> {
    let orphans = services_of(after, application).filter(|service| spec.service(&service.spec.name).is_none());
    for orphan in orphans {
        for new in spec.services.iter().map(|service| &service.spec) {
            let is_new = before.services.by_name(&new.name).is_none();
            let may_write = is_new && !orphan.stopped && !runs_once(&orphan.spec);
            let source = written(new).intersection(&written(&orphan.spec)).next().filter(|_| may_write).cloned();
            let route = orphan.served_routes().find(|old| new.routes.iter().any(|own| own.address() == old.address()));
            let conflict = match (source, route) {
                (Some(source), _) => format!("the new service {} would write to {source}", new.name),
                (None, Some(route)) => format!("service {} would serve the route {}", new.name, route.address()),
                (None, None) => continue,
            };
            let message = format!(
                "{conflict} while {} still does, which is not among the deployed services: add --remove-orphans if you \
                 have renamed it",
                orphan.spec.name
            );
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
    }
    Ok(())
}

/// Returns the volumes and the paths of hosts to which all replicas of a service can write.
pub(super) fn written(spec: &ServiceSpec) -> BTreeSet<String> {
    let mounts = spec.task_template.container.mounts.iter().filter(|mount| !mount.read_only);
    let shared = mounts.filter(|mount| matches!(mount.kind, MountKind::Volume | MountKind::Bind));
    let files = shared
        .filter(|other| !other.source.is_empty() && !other.source.contains("{{") && !other.source.ends_with(".sock"));
    files.map(|mount| mount.source.clone()).collect()
}

/// Frees the published ports of `existing` that another service of `spec` takes over. Two services
/// can then swap their ports.
fn free_moved_ports(draft: &mut Draft<'_>, existing: &Service, spec: &ApplicationSpec) -> Result<(), ControlError> {
    let publishes = |spec: &ServiceSpec, port: &PortConfig| {
        spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).any(|wanted| wanted.conflicts_with(port))
    };
    let (own, others): (Vec<_>, Vec<_>) = spec.services.iter().partition(|one| one.spec.name == existing.spec.name);
    if own.iter().any(|own| own.spec.endpoint_spec == existing.spec.endpoint_spec) {
        return Ok(());
    }
    let mut freed = existing.clone();
    freed.endpoint.ports.retain(|port| !others.iter().any(|other| publishes(&other.spec, port)));
    if freed.endpoint == existing.endpoint { Ok(()) } else { draft.put(freed) }
}

/// Creates or updates one service. Returns false if it already has this spec.
fn apply_one(
    draft: &mut Draft<'_>,
    application: &Application,
    mut spec: ServiceSpec,
    direction: Direction,
) -> Result<bool, ControlError> {
    let name = spec.name.clone();
    let owner = application.owner();
    service::set_labels(draft.tables(), owner, &mut spec);
    let before = draft.tables().services.by_name(&name).cloned();
    match &before {
        None => drop(draft.change(|tables, tx| service::create(tables, tx, ServiceId::random(), owner, spec))?),
        Some(before) if before.owner != owner => {
            let message =
                format!("a service of this name exists outside of application {}: rename one", application.name);
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
        Some(before) => {
            network::resolve(draft.tables(), &mut spec)?;
            keep_from_running_service(&mut spec, &before.spec, direction);
            service::keep_author(draft.tables(), before, &mut spec);
            if spec == before.spec && before.closed_frontends.is_empty() {
                return Ok(false);
            }
            // An unfinished release may have closed some routes and ports.
            let opened = Service { closed_frontends: BTreeSet::new(), ..Service::clone(before) };
            if spec == before.spec {
                put_with_ports(draft, opened)?;
            } else if opened == **before {
                update(draft, before, spec)?;
            } else {
                draft.put(opened)?;
                update(draft, &service_state::load(draft.tables(), before.id)?, spec)?;
            }
        }
    }
    if direction == Direction::Back
        && let Some(after) = draft.tables().services.by_name(&name)
    {
        let mut after = Service { awaits_dependencies: false, ..Service::clone(after) };
        match &before {
            Some(before) => after.job_status = before.job_status,
            None => after.stopped = runs_once(&after.spec),
        }
        draft.put(after)?;
    }
    Ok(true)
}

/// Updates a service as `service update` does. With an unchanged spec, that runs a job again or
/// resumes a paused update.
pub(super) fn update(draft: &mut Draft<'_>, before: &Service, spec: ServiceSpec) -> Result<(), ControlError> {
    apply_change(draft, before, ServiceChange::Spec(Box::new(spec)))
}

fn apply_change(draft: &mut Draft<'_>, before: &Service, change: ServiceChange) -> Result<(), ControlError> {
    draft.change(|tables, tx| service::update(tables, tx, before.id, before.meta.version, change))?;

    // The operation of the release stands for the updates of its services.
    let has_releases = draft.base().application(before.owner).is_some_and(|application| application.current > 0);
    let mut service = Service::clone(draft.tables().services.get(before.id).expect("it was just updated"));
    if let Some(status) = service.update_status.as_mut().filter(|_| has_releases)
        && status.operation != before.update_status.as_ref().and_then(|earlier| earlier.operation)
    {
        status.operation = None;
        draft.put(service)?;
    }
    Ok(())
}

/// Gives a service new tasks with the same settings. Under `skep up`, they keep their containers.
pub(super) fn restart(draft: &mut Draft<'_>, service: &Service) -> Result<(), ControlError> {
    apply_change(draft, service, ServiceChange::Restart(Box::new(forced_spec(service))))
}

/// Gives a service new tasks with the same settings, and new containers.
pub(super) fn recreate(draft: &mut Draft<'_>, service: &Service) -> Result<(), ControlError> {
    update(draft, service, forced_spec(service))
}

fn forced_spec(service: &Service) -> ServiceSpec {
    let mut spec = service.spec.clone();
    Arc::make_mut(&mut spec.task_template).force_update = spec.task_template.force_update.wrapping_add(1);
    spec
}

/// Returns whether `draft` gives an existing service new tasks.
pub(super) fn gets_new_tasks(draft: &Draft<'_>, service: &Service) -> bool {
    draft.base().services.get(service.id).is_some_and(|old| old.spec.task_template != service.spec.task_template)
}

/// Restarts the services whose `depends_on` has `restart: true` for a service that gets new tasks. Returns their names.
pub(crate) fn restart_dependents(draft: &mut Draft<'_>, owner: Owner) -> Result<BTreeSet<String>, ControlError> {
    let mut restarted = BTreeSet::new();
    while let Some(application) = draft.tables().application(owner) {
        let is_replaced = |name: &str| {
            let other = draft.tables().service_of(owner, name);
            other.is_some_and(|other| !other.spec.mode.is_job() && gets_new_tasks(draft, other))
        };
        let needs_restart = |service: &&Arc<Service>| {
            let runs = draft.base().services.contains(service.id) && !service.stopped && !service.spec.mode.is_job();
            let mut dependencies = service.spec.depends_on.iter();
            runs && !gets_new_tasks(draft, service)
                && dependencies.any(|other| other.restart && is_replaced(&other.service))
        };
        let Some(service) = services_of(draft.tables(), application).find(needs_restart).cloned() else { break };
        restart(draft, &service)?;
        restarted.insert(service.spec.name.clone());
    }
    Ok(restarted)
}

/// Stores a service whose routes or ports have changed, without an update of its tasks.
pub(super) fn put_with_ports(draft: &mut Draft<'_>, mut service: Service) -> Result<(), ControlError> {
    service.paused_routes = routes::pauses_for(draft.tables(), service.owner, &service.spec, draft.now());
    service.endpoint = draft.change(|tables, tx| allocator::endpoint(tables, tx, &service))?;
    draft.put(service)
}

/// Returns whether a service is a job that runs when it is deployed.
pub(super) fn runs_once(spec: &ServiceSpec) -> bool {
    spec.mode.is_job() && spec.schedule.is_none()
}

/// Copies the settings that are not part of a release.
fn keep_from_running_service(spec: &mut ServiceSpec, running: &ServiceSpec, direction: Direction) {
    // A rollback may leave an autoscaled service at 0 replicas.
    if direction == Direction::Forward || !spec.is_scaled_to_zero() {
        spec.keep_scaled_replicas(running.mode);
    }
    Arc::make_mut(&mut spec.task_template).force_update = running.task_template.force_update;
    if direction == Direction::Back {
        spec.keep_registry_auth(running);
    }
}

/// Stops the jobs of an application that would start or retry later. A job in its first attempt may
/// finish, because an interrupted migration can be worse than a complete one.
pub(super) fn stop_unfinished_jobs(draft: &mut Draft<'_>, application: &Application) -> Result<(), ControlError> {
    let tables = draft.tables();
    let is_unfinished = |job: &&Arc<Service>| {
        let run = job.job_status.map(|status| status.iteration);
        let mut tasks = tables.tasks_of_service(job.id).filter(|task| task.job_iteration == run).peekable();
        tasks.peek().is_none() || tasks.any(|task| !task.is_done() && task.status.state != TaskState::Running)
    };
    let jobs = services_of(tables, application).filter(|service| runs_once(&service.spec) && !service.stopped);
    let stopped: Vec<_> = jobs.filter(is_unfinished).map(|job| Service { stopped: true, ..(**job).clone() }).collect();
    stopped.into_iter().try_for_each(|job| draft.put(job))
}

/// Returns the services that an application has now, in the form of a release.
#[must_use]
pub fn running_spec(tables: &Tables, application: &Application) -> ApplicationSpec {
    let current = release(tables, application, application.current);
    snapshot(tables, application, &Vec::from_iter(current.map(|current| &*current.spec)))
}

/// Returns the spec of a release for the services that the application has now. `known` provides the
/// build digests of their images, and their networks and volumes.
pub(super) fn snapshot(tables: &Tables, application: &Application, known: &[&ApplicationSpec]) -> ApplicationSpec {
    let mut snapshot = ApplicationSpec::default();
    for service in services_of(tables, application) {
        let mut spec = service.served_spec();
        // The number that the autoscaler has chosen is not part of a release.
        spec.keep_scaled_replicas(ServiceMode::Replicated { replicas: 0 });
        let task = Arc::make_mut(&mut spec.task_template);
        task.force_update = 0;
        task.container.registry_auth = SecretBytes::default();
        for attachment in &mut task.networks {
            if let Some(network) = attachment.target.parse().ok().and_then(|id| tables.networks.get(id)) {
                attachment.target.clone_from(&network.spec.name);
            }
        }
        let mut earlier = known.iter().filter_map(|known| known.service(&spec.name));
        let built =
            earlier.find(|built| built.spec.task_template.container.image == spec.task_template.container.image);
        let build_digest = built.and_then(|built| built.build_digest.clone());
        snapshot.services.push(ApplicationService {
            spec,
            build_digest,
            built_by: built.and_then(|built| built.built_by),
        });
    }
    snapshot.services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let tasks = || snapshot.services.iter().map(|service| &service.spec.task_template);
    let networks = known.iter().flat_map(|known| &known.networks);
    let mut used: BTreeSet<&str> = tasks().flat_map(|task| &task.networks).map(|used| used.target.as_str()).collect();
    snapshot.networks = networks.filter(|network| used.remove(network.name.as_str())).cloned().collect();
    // A stack does not change an existing network, so the declared value may never have applied.
    for network in &mut snapshot.networks {
        if let Some(found) = tables.networks.by_name(&network.name) {
            network.internal = found.spec.internal;
        }
    }
    if let Some(first) = known.first() {
        snapshot.volumes.clone_from(&first.volumes);
        snapshot.values.clone_from(&first.values);
        snapshot.follows_compose = first.follows_compose;
        snapshot.decided_volumes.clone_from(&first.decided_volumes);
    }
    snapshot
}
