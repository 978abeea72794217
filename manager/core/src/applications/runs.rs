//! Runs a service once (`skep service run`), as it is deployed or as a Compose file describes it.
//!
//! A run creates no release, and changes no service. It creates the networks, volumes, secrets and configs that its
//! container lacks. [`Rights::finish`] checks its access, as for every command.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::application::{ApplicationService, ApplicationSpec};
use skep_model::one_off::OneOffSpec;
use skep_model::owner::Author;
use skep_model::project::directory_volume;
use skep_model::risk::RiskKind;
use skep_model::task::Slot;
use skep_model::version::ClusterVersion;
use skep_model::{Application, Service, ServiceId, ServiceMode, ServiceSpec};
use skep_tables::{Key, Tables};

use super::deployment::find_risks;
use super::request::{self, Deployment, Notes};
use super::{directories, predecessors, services, sharing, versions};
use crate::access::ownership::ensure_application;
use crate::access::{self, Rights, owned_images};
use crate::applications::choices::{Dialect, Questions};
use crate::managed_volumes::stored;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::plan::draft::Draft;
use crate::queries::releases::{follows_compose, release, services_of};
use crate::risks::mounts::written_volumes;
use crate::services::{one_off, service, service_state};

/// Creates the job `new`, which runs a container of a deployed service.
pub(crate) fn of_service(
    draft: &mut Draft<'_>,
    rights: &Rights,
    new: u128,
    service: ServiceId,
    request: OneOffSpec,
) -> Result<Outcome, ControlError> {
    let tables = draft.base();
    let origin = service_state::load(tables, service)?;
    if follows_compose(tables, origin.owner) {
        check_no_second_replica(tables, &origin, &origin.spec, &request)?;
    }
    let id = ServiceId::from_u128(new);
    draft.change(|tables, tx| one_off::create(tables, tx, id, &origin, rights.author(), request))?;
    Ok(Outcome::Created(id.to_string()))
}

/// Creates the job `new`, which runs a container of the only service of a deployment.
pub(crate) fn of_deployment(
    draft: &mut Draft<'_>,
    rights: &Rights,
    new: u128,
    deployment: &Deployment,
    request: &OneOffSpec,
) -> Result<Outcome, ControlError> {
    let id = ServiceId::from_u128(new);
    let mut notes = Notes::default();
    create(draft, rights, id, deployment, request, &mut notes)?;
    if notes.needs_client() {
        return Err(ControlError::invalid("the cluster has changed in the meantime: run the command again"));
    }
    Ok(Outcome::Created(id.to_string()))
}

/// Like [`of_deployment`], but leaves what it needs from the client in `notes`.
pub(super) fn create(
    draft: &mut Draft<'_>,
    rights: &Rights,
    id: ServiceId,
    deployment: &Deployment,
    request: &OneOffSpec,
    notes: &mut Notes,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let application = ensure_application(draft, &deployment.application)?;
    let owner = application.owner();
    rights.require(tables, owner, &format!("application {}", application.name))?;
    check_application(tables, &application)?;
    let mut deployment = for_one_run(tables, deployment)?;

    // Make the choices of `skep up` for the service.
    let mut spec = request::complete(tables, &application, &deployment, rights, notes)?;
    sharing::separate(tables, &deployment, &mut spec);
    owned_images::record(draft, application.id, &deployment.images)?;
    if rights.author() == Author::Admin && spec.services[0].build_digest.is_some() {
        access::grant_image(draft, owner, &spec.services[0].spec.task_template.container.image)?;
    }
    versions::resolve_all(draft, owner, rights.author(), &mut spec, &deployment.secrets, &deployment.configs)?;
    let kept = predecessors::resolve(draft, &application, &deployment, &spec, rights.author(), notes)?;
    let wanted = spec.services[0].spec.clone();
    let deployed = tables.service_of(owner, &wanted.name);

    service_state::check_manual_run(&wanted)?;

    // Check it against the services that keep running.
    check_no_orphan_writes(tables, &application, &deployment, &wanted)?;
    for other in services_of(tables, &application).filter(|other| has_same_program(&other.spec, &wanted)) {
        check_no_second_replica(tables, other, &wanted, request)?;
    }
    warn_about_dependencies(tables, &application, &wanted, notes);
    add_risks(draft, &application, &deployment, &spec, notes);

    // Create an ordinary job first: a one-off container does not count when the leader chooses the node of a volume.
    let job = one_off::job_spec(&wanted, id, request.clone());
    services::ensure_networks_and_volumes(draft, owner, &spec)?;
    draft
        .change(|tables, tx| service::create(tables, tx, id, owner, job.clone()))
        .map_err(|error| ControlError::new(error.reason, format!("cannot run service {}: {error}", wanted.name)))?;

    // Give the volumes their data, but leave those of deployed services as they are.
    let is_in_use = |volume: &str| tables.services.find(Key::Mounts(volume.to_owned())).any(|it| it.one_off.is_none());
    kept.directories.iter().try_for_each(|(volume, place)| directories::adopt(draft, volume, place))?;
    deployment.project.directories.retain(|found| !is_in_use(&directory_volume(&application.name, &found.path)));
    directories::settle(draft, &application, &deployment, notes)?;
    let mounts = &mut Arc::make_mut(&mut spec.services[0].spec.task_template).container.mounts;
    mounts.retain(|mount| !is_in_use(&mount.of_first_replica().source));
    sharing::settle(draft, &application, &deployment, &spec, rights.author(), notes)?;

    // With the same mounts, the container visits the data of a deployed replica. Otherwise, it finds its own node.
    let has_same_mounts = |deployed: &&Arc<Service>| {
        let [old, new] = [&deployed.spec.task_template, &wanted.task_template];
        old.container.mounts == new.container.mounts && old.files_node == new.files_node
    };
    let (origin, slot) = match deployed.filter(has_same_mounts) {
        Some(deployed) => (deployed.id, one_off::choose_slot(tables, deployed, request.replica)?),
        None if request.replica.is_none_or(|number| number == 1) => (id, Slot::Replica(1)),
        None => return Err(ControlError::invalid(format!("no replica of {} has these mounts", wanted.name))),
    };
    let mut created = service_state::load(draft.tables(), id)?;
    created.spec.labels = job.labels;
    created.one_off = Some(one_off::first_lease(origin, slot, draft.now()));
    draft.put(created)
}

fn check_application(tables: &Tables, application: &Application) -> Result<(), ControlError> {
    // An older leader cannot read the command.
    tables
        .require_version(ClusterVersion::COMPOSE_CONTAINERS, "running a service that is not deployed")
        .map_err(|error| ControlError::new(ControlErrorKind::Conflict, error))?;

    let name = &application.name;
    if application.removal.is_some() {
        return Err(ControlError::new(ControlErrorKind::Conflict, format!("application {name} is being removed")));
    }
    if services_of(tables, application).next().is_some() && !follows_compose(tables, application.owner()) {
        return Err(ControlError::invalid(format!(
            "application {name} does not come from 'skep up', so only its deployed services can run"
        )));
    }
    Ok(())
}

/// Returns a deployment without what a one-off container does not use: ports, routes, and other networks.
fn for_one_run(tables: &Tables, deployment: &Deployment) -> Result<Deployment, ControlError> {
    let mut deployment = Deployment { dialect: Dialect::Compose, questions: Questions::Ask, ..deployment.clone() };
    let [service] = &mut deployment.services[..] else {
        return Err(ControlError::invalid("a run needs exactly one service"));
    };
    service.spec.endpoint_spec = None;
    service.spec.routes.clear();
    let used = &service.spec.task_template.networks;
    deployment.networks.retain(|network| used.iter().any(|used| used.target == network.name));

    if deployment.answers.values().any(Option::is_some) {
        return Err(ControlError::invalid("a run cannot rename a volume: use 'skep up --keep-data'"));
    }
    for name in deployment.networks.iter().filter(|network| network.internal).map(|network| &network.name) {
        if tables.networks.by_name(name).is_some_and(|found| !found.spec.internal) {
            let message = format!("network {name} is not internal yet: run 'skep up' first");
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
    }
    Ok(deployment)
}

/// Returns whether two specs are of the same service, or run the same command in the same image.
fn has_same_program(deployed: &ServiceSpec, wanted: &ServiceSpec) -> bool {
    let [old, new] = [deployed, wanted].map(|spec| &spec.task_template.container);
    let name_of = |image: &str| image.split('@').next().map(str::to_owned);
    deployed.name == wanted.name
        || name_of(&old.image) == name_of(&new.image) && old.command == new.command && old.args == new.args
}

/// Fails if the run would start the program of a running service again, on the files that one replica writes to.
///
/// With another command, the container is a tool such as `pg_dump`, and the user has chosen what it does.
fn check_no_second_replica(
    tables: &Tables,
    deployed: &Service,
    wanted: &ServiceSpec,
    request: &OneOffSpec,
) -> Result<(), ControlError> {
    let container = &wanted.task_template.container;
    let has_own_command = (request.args.is_empty() || request.args == container.args)
        && (request.entrypoint.is_empty() || request.entrypoint == container.command);
    let is_running = !deployed.stopped && tables.tasks_of_service(deployed.id).any(|task| task.is_runnable());
    if !has_own_command || !is_running || deployed.spec.mode.is_job() {
        return Ok(());
    }

    // The user has said that several replicas may write to a volume, or they already do.
    let current = tables.application(deployed.owner).and_then(|found| release(tables, found, found.current));
    let has_several = matches!(deployed.spec.mode, ServiceMode::Replicated { replicas: 2.. });
    let allows_several = |volume: &str| {
        let is_decided = current.is_some_and(|current| current.spec.decided_volumes.contains(volume));
        stored(tables, volume).is_some_and(|found| found.is_shared()) && (is_decided || has_several)
    };
    let written = BTreeSet::from_iter(written_volumes(&deployed.spec));
    let mut mounts = container.mounts.iter().filter(|mount| !mount.read_only);
    let Some(mount) =
        mounts.find(|mount| mount.local_volume().is_some_and(|name| written.contains(name) && !allows_several(name)))
    else {
        return Ok(());
    };

    let name = &deployed.spec.name;
    let volume = mount.of_first_replica().source;
    let message = format!(
        "nothing was run. A second {name} would write to the same files in volume {volume}, which destroys a database. \
         Give another command, or run 'skep stop {name}' first. If it is safe, set 'x-per-replica: false' on the volume"
    );
    Err(ControlError::new(ControlErrorKind::Conflict, message))
}

/// Fails if the run would write to the files of a service that the Compose files no longer have, as after a rename.
fn check_no_orphan_writes(
    tables: &Tables,
    application: &Application,
    deployment: &Deployment,
    wanted: &ServiceSpec,
) -> Result<(), ControlError> {
    let written = services::written(wanted);
    for orphan in services_of(tables, application).filter(|service| !deployment.contains(&service.spec.name)) {
        let may_write = !orphan.stopped && !services::runs_once(&orphan.spec);
        if let Some(source) = services::written(&orphan.spec).intersection(&written).next().filter(|_| may_write) {
            let message = format!(
                "nothing was run. Service {} would write to {source} while {} still does, which is not in the Compose \
                 files: run 'skep up --remove-orphans' if you have renamed it",
                wanted.name, orphan.spec.name
            );
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
    }
    Ok(())
}

/// Names the dependencies that do not run. Starting them would need a release.
fn warn_about_dependencies(tables: &Tables, application: &Application, wanted: &ServiceSpec, notes: &mut Notes) {
    for name in wanted.depends_on.iter().filter(|dependency| !dependency.optional).map(|it| &it.service) {
        if tables.service_of(application.owner(), name).is_none_or(|service| service.stopped) {
            notes.warnings.push(format!("{} depends on {name}, which does not run: 'skep up' starts it", wanted.name));
        }
    }
}

/// Adds the risks that come from the wrong files. A run takes nothing away, so it has none of the others.
fn add_risks(
    draft: &Draft<'_>,
    application: &Application,
    deployment: &Deployment,
    spec: &ApplicationSpec,
    notes: &mut Notes,
) {
    let running = services::running_spec(draft.base(), application);
    let is_kept = |service: &&ApplicationService| spec.service(&service.spec.name).is_none();
    let services = running.services.iter().filter(is_kept).chain(&spec.services).cloned().collect();
    notes.risks = find_risks(draft, application, deployment, &running, &ApplicationSpec { services, ..spec.clone() });
    notes.risks.retain(|risk| {
        matches!(risk.kind, RiskKind::OtherRepository | RiskKind::OtherEnvironment | RiskKind::SharedValue)
    });
}
