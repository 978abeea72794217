//! Creates the temporary jobs of one-off containers, and renews their leases.

use std::sync::Arc;

use skep_model::container::HealthConfig;
use skep_model::one_off::{OneOff, OneOffSpec};
use skep_model::owner::{Author, NAMESPACE_LABEL};
use skep_model::service::{Endpoint, EndpointMode, EndpointSpec};
use skep_model::task::{ADDRESS_OPTION, RestartCondition, RestartPolicy, Slot};
use skep_model::units::{ByteSize, NanoCpus};
use skep_model::{Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec, Timestamp};
use skep_tables::{Tables, Transaction};

use super::service_state::load;
use crate::outcome::{ControlError, Outcome};

/// The job's name consists of at most this many characters of the service's name and of its own id.
const NAME_PART_LENS: (usize, usize) = (48, 10);

/// Creates the job of a one-off container with the settings of a deployed service.
pub(crate) fn create(
    tables: &Tables,
    tx: &mut Transaction,
    id: ServiceId,
    origin: &Service,
    author: Author,
    request: OneOffSpec,
) -> Result<(), ControlError> {
    super::service_state::check_manual_run(&origin.spec)?;
    let slot = choose_slot(tables, origin, request.replica)?;
    let author = if author == Author::Admin { origin.spec.author } else { author };
    let spec = ServiceSpec { author, ..job_spec(&origin.spec, id, request) };
    spec.validate()?;
    tx.create(Service {
        endpoint: Endpoint { spec: spec.endpoint_spec.clone().unwrap_or_default(), ..Endpoint::default() },
        one_off: Some(first_lease(origin.id, slot, tx.at)),
        ..Service::new(id, origin.owner, spec, tx.at)
    });
    Ok(())
}

/// Returns the spec of the job `id`, which runs a container of `service` once.
///
/// Without the labels, ports and virtual IPs of the service, nothing sends requests to the job, and it is not part of
/// a release.
pub(crate) fn job_spec(service: &ServiceSpec, id: ServiceId, request: OneOffSpec) -> ServiceSpec {
    let name = &service.name;
    let suffix = id.to_string();
    ServiceSpec {
        name: format!("{name:.0$}-run-{suffix:.1$}", NAME_PART_LENS.0, NAME_PART_LENS.1),
        task_template: Arc::new(TaskSpec { exclusive: false, ..task_spec(&service.task_template, request) }),
        author: service.author,
        mode: ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
        endpoint_spec: Some(EndpointSpec { mode: EndpointMode::Dnsrr, ports: Vec::new() }),
        ..ServiceSpec::default()
    }
}

/// Returns the state of a new job, to which no client has attached yet.
pub(crate) const fn first_lease(origin: ServiceId, slot: Slot, now: Timestamp) -> OneOff {
    OneOff { origin, slot, is_attached: false, renewed_at: now, is_overdue: false }
}

/// Returns the slot of the requested replica, by default the first that has a task.
pub(crate) fn choose_slot(tables: &Tables, service: &Service, replica: Option<u64>) -> Result<Slot, ControlError> {
    let tasks = || tables.tasks_of_service(service.id).filter(|task| matches!(task.slot, Slot::Replica(_)));
    let Some(number) = replica else {
        let first = tasks().min_by_key(|task| (!task.is_runnable(), task.slot));
        return Ok(first.map_or(Slot::Replica(1), |task| task.slot));
    };
    let slot = tasks().map(|task| task.slot).find(|slot| *slot == Slot::Replica(number));
    slot.ok_or_else(|| ControlError::invalid(format!("service {} has no replica {number}", service.spec.name)))
}

fn task_spec(template: &TaskSpec, request: OneOffSpec) -> TaskSpec {
    let mut task = template.clone();
    task.restart_policy = Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
    // The only node with the service's volumes may have no room for a second reservation.
    if let Some(reserved) = &mut task.resources.reservations {
        reserved.nano_cpus = NanoCpus(0);
        reserved.memory_bytes = ByteSize(0);
    }
    task.ready = None;
    for network in &mut task.networks {
        network.aliases.clear();
        network.driver_opts.remove(ADDRESS_OPTION);
    }
    let container = &mut task.container;
    container.labels.remove(NAMESPACE_LABEL);
    // Other containers would resolve the host name to this one.
    container.hostname.clear();
    container.healthcheck = Some(HealthConfig { test: vec!["NONE".into()], ..HealthConfig::default() });
    container.tty = request.tty;
    container.open_stdin = true;
    if !request.args.is_empty() || !request.entrypoint.is_empty() {
        container.args = request.args;
    }
    if !request.entrypoint.is_empty() {
        container.command = request.entrypoint;
    }
    container.env.retain(|old| !request.env.iter().any(|new| old.split('=').next() == new.split('=').next()));
    container.env.extend(request.env);
    if let Some(user) = request.user {
        container.user = user;
    }
    if let Some(dir) = request.working_dir {
        container.dir = dir;
    }
    task
}

/// Renews the lease of a one-off container. Lets it start if `is_attached` is set.
pub(crate) fn renew(
    tables: &Tables,
    tx: &mut Transaction,
    id: ServiceId,
    is_attached: bool,
) -> Result<Outcome, ControlError> {
    let mut service = load(tables, id)?;
    let one_off = service.one_off.as_mut().ok_or_else(|| ControlError::not_found("one-off container", id))?;
    one_off.renewed_at = tx.at;
    one_off.is_overdue = false;
    one_off.is_attached |= is_attached;
    tx.update(service);
    Ok(Outcome::Done)
}
