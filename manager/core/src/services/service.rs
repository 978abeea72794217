//! Creates, updates and removes services.

use std::sync::Arc;

use skep_model::container::Privileges;
use skep_model::managed_volume::VolumeUser;
use skep_model::owner::{Author, NAMESPACE_LABEL, requested_application};
use skep_model::service::UpdateState;
use skep_model::task::Slot;
use skep_model::{
    Extensible, Node, Owner, SecretBytes, Service, ServiceId, ServiceMode, ServiceSpec, TaskState, Timestamp,
};
use skep_tables::{Tables, Transaction};

use super::{network, previous_version, service_state};
use crate::access::{confinement, ownership};
use crate::managed_volumes::choice::{self, CopyChoice, violated_constraint};
use crate::managed_volumes::{Catalog, mounts};
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::routes;
use crate::services::references::check_references;
use skep_orchestrator::allocator::endpoint;
use skep_orchestrator::{resume_rollback, roll_back, start_update};

/// Length of a generated service name: the first characters of the service's id.
const GENERATED_NAME_LEN: usize = 12;

/// Adds the creation of a service to `tx`, with its VIPs and published ports. The orchestrator creates the tasks later.
///
/// # Errors
///
/// - `Invalid` or `Unsupported` if the spec is not valid.
/// - `Conflict` if another service has the name.
/// - Another [`ControlError`] if the spec names a secret, config or network that does not exist, if its constraints
///   exclude the node with its volume, if a volume belongs to another application, or if a port, a route or an address
///   is not available.
pub fn create(
    tables: &Tables,
    tx: &mut Transaction,
    id: ServiceId,
    owner: Owner,
    mut spec: ServiceSpec,
) -> Result<Outcome, ControlError> {
    if spec.name.is_empty() {
        spec.name = id.to_string().chars().take(GENERATED_NAME_LEN).collect();
    }

    // Complete the spec, and check it against the rest of the cluster.
    set_labels(tables, owner, &mut spec);
    spec.validate()?;
    spec.keep_scaled_replicas(spec.mode);
    routes::resolve_secrets(tables, &mut spec)?;
    check_references(tables, &spec)?;
    network::resolve(tables, &mut spec)?;
    check_volumes(tables, None, &spec)?;
    if let Some(other) = tables.services.by_name(&spec.name) {
        return Err(ControlError::new(
            ControlErrorKind::Conflict,
            format!(
                "name conflicts with an existing object: service {} already exists; choose another name",
                other.spec.name
            ),
        ));
    }

    // Reserve what the service needs, in the same transaction.
    let mut service = Service::new(id, owner, spec, tx.at);
    service.endpoint = endpoint(tables, tx, &service)?;
    ownership::claim_volumes(tables, tx, owner, &service.spec)?;
    service.paused_routes = routes::pauses_for(tables, owner, &service.spec, tx.at);
    tx.create(service);
    Ok(Outcome::Created(id.to_string()))
}

/// Fails if a replicated service could not run on the nodes that have its local volumes, or if it is unclear which
/// nodes have the data of a new service. `service` is the stored service, if `spec` is for an update.
fn check_volumes(tables: &Tables, service: Option<&Arc<Service>>, spec: &ServiceSpec) -> Result<(), ControlError> {
    let is_unchanged = service.is_some_and(|service| {
        let (before, after) = (&service.spec.task_template, &spec.task_template);
        before.placement.constraints == after.placement.constraints
            && before.files_node == after.files_node
            && before.container.mounts == after.container.mounts
    });
    if is_unchanged || spec.fresh_volumes || !matches!(spec.mode, ServiceMode::Replicated { .. }) {
        return Ok(());
    }

    let tasks: Vec<_> = match service {
        Some(service) => tables.tasks_of_service(service.id).filter(|task| task.is_runnable()).collect(),
        None => Vec::new(),
    };
    let catalog = std::cell::LazyCell::new(|| Catalog::new(tables));
    let first_replica = VolumeUser { service: spec.name.clone(), slot: Slot::Replica(1) };
    let mut unclear_reason = None;
    let mut has_known_copy = false;
    for volume in &mounts::names_in_spec(spec) {
        // Find the nodes with the volume's data: those of the replicas that use it, or else those in the catalog.
        let users = tasks.iter().filter(|task| mounts::names(task).contains(volume));
        let mut nodes: Vec<_> = users.filter_map(|task| tables.nodes.get(task.node_id?)).collect();
        let is_in_use = !nodes.is_empty();
        if !is_in_use {
            match choice::choose(&catalog, volume, spec, &first_replica) {
                CopyChoice::OneOf(ids) => nodes.extend(ids.into_iter().filter_map(|id| tables.nodes.get(id))),
                CopyChoice::Unclear { nodes, reason } if !nodes.is_empty() => unclear_reason = Some(reason),
                // The volume is new, or the task waits for a restore or a promotion, which may be on its way.
                CopyChoice::Any { .. } | CopyChoice::Unclear { .. } => {}
            }
        }
        has_known_copy |= !nodes.is_empty();
        check_files_node(tables, spec, volume, &nodes)?;
        check_constraints(spec, volume, &nodes, is_in_use)?;
    }

    match unclear_reason {
        Some(reason) if service.is_none() && !has_known_copy => Err(ControlError::invalid(reason)),
        // The orchestrator decides. If a task has to wait, it shows the reason.
        _ => Ok(()),
    }
}

/// Fails if the constraints of a service keep it away from its volume, which is on `nodes`.
///
/// If replicas use the volume, each needs its own copy, so the constraints must allow all of these nodes. Otherwise,
/// one allowed node is enough.
fn check_constraints(
    spec: &ServiceSpec,
    volume: &str,
    nodes: &[&Arc<Node>],
    is_in_use: bool,
) -> Result<(), ControlError> {
    let excluded: Vec<_> = nodes.iter().filter_map(|node| Some((node, violated_constraint(spec, node)?))).collect();
    match excluded.first() {
        Some((node, constraint)) if is_in_use || excluded.len() == nodes.len() => {
            Err(excluded_volume(volume, node, constraint))
        }
        _ => Ok(()),
    }
}

/// Fails if the bind mounts of a service are on another node than its volume, which is on `nodes`.
fn check_files_node(
    tables: &Tables,
    spec: &ServiceSpec,
    volume: &str,
    nodes: &[&Arc<Node>],
) -> Result<(), ControlError> {
    let files_node = spec.task_template.files_node.and_then(|id| tables.nodes.get(id));
    let (Some(files_node), Some(first)) = (files_node, nodes.first()) else { return Ok(()) };
    if nodes.iter().any(|node| node.id == files_node.id) {
        return Ok(());
    }
    let host = first.display_name();
    let other = files_node.display_name();
    Err(ControlError::invalid(format!(
        "volume {volume:?} is on node {host}, but the bind mounts are on node {other}: deploy on {host}, or run \
         'skep volume move {volume} {other}'"
    )))
}

/// Returns the error for a volume on a node that `constraint` excludes.
fn excluded_volume(volume: &str, node: &Node, constraint: &str) -> ControlError {
    ControlError::invalid(format!(
        "volume {volume:?} is on node {}, which the constraint {constraint:?} excludes: remove the constraint (you can \
         then use 'skep volume move'), or set the service's label skep.fresh-volumes=true to start with an empty volume",
        node.display_name()
    ))
}

/// Adds a new spec or a rollback of a service to `tx`. `version` is the version of the service that the client has
/// read.
pub(crate) fn update(
    tables: &Tables,
    tx: &mut Transaction,
    id: ServiceId,
    version: u64,
    change: ServiceChange,
) -> Result<Outcome, ControlError> {
    let before = find(tables, id)?;
    ControlError::check_version("service", version, &before.meta)?;
    let mut service = (**before).clone();
    let is_restart = matches!(change, ServiceChange::Restart(_));
    match change {
        ServiceChange::RollBack => {
            let restored = previous_version::restored_spec(before).filter(|_| !has_failed_previous_spec(before));
            let Some(restored) = restored else {
                return Err(ControlError::invalid(format!(
                    "service {} was never updated, or has already rolled itself back: there is nothing to roll back to",
                    service.spec.name
                )));
            };
            previous_version::check(tables, before, &restored)?;
            previous_version::check_secrets(tables, before, &restored)?;
            service.awaits_dependencies = false;
            roll_back(&mut service, restored, tx.at, "manually requested rollback");
        }
        ServiceChange::Spec(mut spec) | ServiceChange::Restart(mut spec) => {
            check_same_application(tables, before, &spec)?;
            set_labels(tables, service.owner, &mut spec);
            spec.validate()?;
            routes::resolve_secrets(tables, &mut spec)?;
            check_references(tables, &spec)?;
            check_unchangeable(&service.spec, &spec)?;
            network::resolve(tables, &mut spec)?;
            check_volumes(tables, Some(before), &spec)?;
            service.awaits_dependencies = !spec.depends_on.is_empty();
            keep_default_privileges(&service.spec, &mut spec);
            keep_author(tables, before, &mut spec);
            let forced = before.spec.task_template.force_update;
            if spec.task_template.force_update != forced {
                service.restarted_since = is_restart.then(|| before.restarted_since.unwrap_or(forced));
            }
            // An unfinished update casts no doubt on the spec if it only moves tasks, or only waits for nodes.
            let is_proven = !before.moving.is_empty() || only_lacks_nodes(tables, before);
            replace_spec(&mut service, *spec, is_proven, tx.at);
            forget_removed_credentials(&mut service);
        }
    }
    if service.spec.task_template.container.mounts != before.spec.task_template.container.mounts {
        ownership::claim_volumes(tables, tx, service.owner, &service.spec)?;
    }
    service.paused_routes = routes::pauses_for(tables, service.owner, &service.spec, tx.at);
    service_state::after_update(before, &mut service, tx.at);
    service.endpoint = endpoint(tables, tx, &service)?;
    tx.update(service);
    Ok(Outcome::Done)
}

/// Makes the label `com.docker.stack.namespace` name the service's application. The service always gets the label. Its
/// containers and volumes only get the new value if they already have the label.
pub(crate) fn set_labels(tables: &Tables, owner: Owner, spec: &mut ServiceSpec) {
    ownership::set_label(tables, owner, &mut spec.labels);
    let Some(name) = tables.application_name(owner) else { return };
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    let of_volumes =
        container.mounts.iter_mut().flat_map(|mount| &mut mount.volume_options).map(|options| &mut options.labels);
    for label in of_volumes.chain([&mut container.labels]).filter_map(|labels| labels.get_mut(NAMESPACE_LABEL)) {
        name.clone_into(label);
    }
}

/// Fails if an update asks for another owner.
fn check_same_application(tables: &Tables, service: &Service, spec: &ServiceSpec) -> Result<(), ControlError> {
    let Some(wanted) = requested_application(&spec.labels) else { return Ok(()) };
    if tables.application_name(service.owner).is_some_and(|name| name.eq_ignore_ascii_case(&wanted)) {
        return Ok(());
    }
    let name = &service.spec.name;
    Err(ControlError::invalid(format!(
        "service {name} cannot move to application {wanted}: remove it, and create it again"
    )))
}

/// Keeps the old author of a service if `spec` has the same settings, so that a new author alone does not count as a
/// change.
///
/// The exception is an admin who deploys a trusted application. The new author then records that an admin has confirmed
/// what a deployer chose.
pub(crate) fn keep_author(tables: &Tables, before: &Service, spec: &mut ServiceSpec) {
    let is_confirmed = spec.author == Author::Admin && !tables.is_confined(before.owner);
    let author = before.spec.author;
    if !is_confirmed && confinement::has_same_settings(&before.spec, &ServiceSpec { author, ..spec.clone() }) {
        spec.author = author;
    }
}

/// Copies the container privileges from `before` into `spec` if both mean "use the defaults".
///
/// The `docker` and `skep` clients encode the defaults differently, and that difference must not
/// restart tasks.
fn keep_default_privileges(before: &ServiceSpec, spec: &mut ServiceSpec) {
    let [before, after] = [before, spec].map(|spec| &spec.task_template.container.privileges);
    if before != after && [before, after].into_iter().all(|options| Privileges::are_default(options.as_ref())) {
        Arc::make_mut(&mut spec.task_template).container.privileges = before.clone();
    }
}

/// Returns whether the current spec has replaced all older tasks and runs, while some of its tasks
/// wait for a node. The update does not complete then, possibly for a long time.
fn only_lacks_nodes(tables: &Tables, service: &Service) -> bool {
    let live = || tables.tasks_of_service(service.id).filter(|task| task.is_runnable());
    let has = |state| live().any(|task| task.status.state == state);
    has(TaskState::Running) && has(TaskState::Pending) && live().all(|task| task.spec == service.spec.task_template)
}

/// Returns whether the previous spec comes from an update that failed and was rolled back automatically.
fn has_failed_previous_spec(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|status| status.is_automatic_rollback)
}

/// Replaces the spec of a service. Starts a rolling update if the new spec requires new tasks.
///
/// `is_proven` says that the current spec works, even if the update to it has not finished.
fn replace_spec(service: &mut Service, mut spec: ServiceSpec, is_proven: bool, now: Timestamp) {
    let before = service.spec.clone();
    let state = service.update_status.as_ref().map(|status| status.state);
    if is_same(&before, &spec) {
        // An update with the same spec resumes a paused update, like in Docker.
        match state {
            Some(UpdateState::Paused) => start_update(service, now),
            Some(UpdateState::RollbackPaused) => resume_rollback(service, now),
            Some(UpdateState::Updating | UpdateState::RollbackStarted) | None => {}
            // Clear the status of the last, completed update. Otherwise, clients would mistake it
            // for the result of the current request.
            Some(UpdateState::Completed | UpdateState::RollbackCompleted) => {
                if has_failed_previous_spec(service) {
                    service.previous_spec = None;
                }
                service.update_status = None;
            }
        }
        service.spec = spec;
        return;
    }
    let uses_ingress = |spec: &ServiceSpec| spec.mesh_ports().next().is_some();
    let replaces_tasks = *spec.task_template != *before.task_template
        || spec.host_ports().ne(before.host_ports())
        || uses_ingress(&spec) != uses_ingress(&before);
    // Choose the spec that a later rollback restores. Normally, that is the spec being replaced.
    // But if the update to that spec never finished, the spec may be broken. In that case, take the
    // task template, ports and routes from the existing `previous_spec`, and all other settings, such as
    // the number of replicas, from the new spec.
    let is_doubtful = state == Some(UpdateState::Paused) || (state == Some(UpdateState::Updating) && !is_proven);
    let last_good = service.previous_spec.take().filter(|_| is_doubtful);
    service.previous_spec = Some(match last_good {
        Some(ServiceSpec { task_template, endpoint_spec, routes, author, chosen_by, .. }) => ServiceSpec {
            task_template,
            endpoint_spec,
            routes,
            author: author.max(spec.author),
            chosen_by,
            ..spec.clone()
        },
        None => before.clone(),
    });
    if replaces_tasks {
        start_update(service, now);
    } else {
        // The task template is unchanged. Reuse the old `Arc`, which existing tasks share, so that
        // the orchestrator can compare templates by pointer.
        spec.task_template = before.task_template.clone();
        // An update that is in progress or paused keeps its state.
        if !matches!(state, Some(state) if state.is_in_progress() || state.is_paused()) {
            service.update_status = None;
            // Docker replaces the tasks when published ports change, so tools wait for a completed update. Give them
            // one, although it has nothing to replace.
            if spec.ingress_ports().ne(before.ingress_ports()) {
                start_update(service, now);
            }
        }
    }
    service.spec = spec;
}

/// Removes the registry credentials from the previous spec if the current one has none for the same
/// registry. Otherwise, a rollback would send them to nodes again.
fn forget_removed_credentials(service: &mut Service) {
    let registry = |image: &str| image.split_once('/').map(|(first, _)| first.to_owned());
    let current = &service.spec.task_template.container;
    let Some(previous) = service.previous_spec.as_mut().map(|spec| &mut spec.task_template) else { return };
    let were_removed = current.registry_auth.is_empty() && !previous.container.registry_auth.is_empty();
    if were_removed && registry(&previous.container.image) == registry(&current.image) {
        Arc::make_mut(previous).container.registry_auth = SecretBytes::default();
    }
}

/// Returns whether two specs are the same, apart from the registry credentials, which clients send
/// with each update.
fn is_same(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let mut before = before.clone();
    let registry_auth = after.task_template.container.registry_auth.clone();
    Arc::make_mut(&mut before.task_template).container.registry_auth = registry_auth;
    before == *after
}

fn check_unchangeable(before: &ServiceSpec, after: &ServiceSpec) -> Result<(), ControlError> {
    if before.name != after.name {
        return Err(ControlError::new(
            ControlErrorKind::Unsupported,
            format!("renaming services is not supported: {} cannot become {}", before.name, after.name),
        ));
    }
    if std::mem::discriminant(&before.mode) != std::mem::discriminant(&after.mode) {
        return Err(ControlError::new(
            ControlErrorKind::Unsupported,
            format!("service mode change is not allowed: remove service {} and create it again", before.name),
        ));
    }
    Ok(())
}

/// Marks the service as removed, which hides it from all lists. The orchestrator deletes the
/// service once its last task is deleted.
pub(crate) fn remove(tables: &Tables, tx: &mut Transaction, id: ServiceId) -> Result<Outcome, ControlError> {
    let mut service = (**find(tables, id)?).clone();
    service.removed = true;
    tx.update(service);
    Ok(Outcome::Done)
}

fn find(tables: &Tables, id: ServiceId) -> Result<&Arc<Service>, ControlError> {
    let service = tables.services.get(id).filter(|service| !service.removed);
    service.ok_or_else(|| ControlError::not_found("service", id))
}

/// The change that an update makes to a service.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum ServiceChange {
    Spec(Box<ServiceSpec>),
    /// Restores the spec that the service had before its last update.
    RollBack,
    /// Like `Spec`, but a raised `force_update` keeps the containers of `skep up`.
    Restart(Box<ServiceSpec>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{Command, RequestId, change};

    /// Executes a command, and returns the only service.
    fn execute(tables: &mut Tables, command: Command) -> Service {
        let (transaction, _) = change(
            tables,
            &crate::nodes::quorum::Quorum::default(),
            RequestId::random(),
            skep_model::user::Principal::Root,
            command,
            Timestamp::from_nanos(1),
        )
        .unwrap();
        tables.apply_for_test(tables.index + 1, transaction).unwrap();
        tables.services.iter().next().unwrap().as_ref().clone()
    }

    #[test]
    fn further_changes_keep_the_update_state_and_the_rollback_spec() {
        use UpdateState::{Completed, Paused, Updating};
        let mut tables = Tables::default();
        let spec = |version: u64, replicas| {
            let mode = ServiceMode::Replicated { replicas };
            let mut spec = ServiceSpec { name: "web".into(), mode, ..ServiceSpec::default() };
            Arc::make_mut(&mut spec.task_template).container.image = format!("web:{version}");
            spec
        };
        let mut service = execute(&mut tables, Command::CreateService { application: None, spec: spec(1, 1) });
        // Each row is one update of the same service. A spec is written as (version of the image, replicas). Columns:
        // the state into which the running update is put first, the new spec, the expected state, and the spec that
        // a rollback would restore.
        for (state, change, expected, previous) in [
            // Scaling starts no update, but a new image does.
            (None, (1, 2), None, (1, 1)),
            (None, (2, 2), Some(Updating), (1, 2)),
            // Scaling leaves a running or paused update as it is.
            (None, (2, 3), Some(Updating), (1, 3)),
            (Some(Paused), (2, 4), Some(Paused), (1, 4)),
            // The same spec resumes a paused update.
            (None, (2, 4), Some(Updating), (1, 4)),
            // Image 2 never worked, so image 1 stays the target of a rollback until image 3 has been rolled out.
            (Some(Paused), (3, 4), Some(Updating), (1, 4)),
            (Some(Completed), (3, 4), None, (1, 4)),
            (None, (3, 5), None, (3, 4)),
            (None, (4, 5), Some(Updating), (3, 5)),
        ] {
            if let Some(state) = state {
                service.update_status.as_mut().unwrap().state = state;
                let mut written = Transaction::new(Timestamp::from_nanos(1));
                written.update(service.clone());
                tables.apply_for_test(tables.index + 1, written).unwrap();
                service = tables.services.get(service.id).unwrap().as_ref().clone();
            }
            let update = ServiceChange::Spec(Box::new(spec(change.0, change.1)));
            let update = Command::UpdateService { id: service.id, version: service.meta.version, change: update };
            service = execute(&mut tables, update);
            assert_eq!(service.update_status.as_ref().map(|status| status.state), expected, "{change:?}");
            assert_eq!(service.previous_spec, Some(spec(previous.0, previous.1)), "{change:?}");
        }
    }

    #[test]
    fn spec_that_only_lacks_a_node_is_the_target_of_the_next_rollback() {
        let mut tables = Tables::default();
        let spec = |version: u64| {
            let mut spec = ServiceSpec { name: "web".into(), ..ServiceSpec::default() };
            Arc::make_mut(&mut spec.task_template).container.image = format!("web:{version}");
            spec
        };
        let update = |tables: &mut Tables, service: Service, version| {
            let change = ServiceChange::Spec(Box::new(spec(version)));
            execute(tables, Command::UpdateService { id: service.id, version: service.meta.version, change })
        };
        let created = execute(&mut tables, Command::CreateService { application: None, spec: spec(1) });
        let service = update(&mut tables, created, 2);
        let mut tasks = Transaction::new(Timestamp::from_nanos(1));
        for (id, state) in [(1, TaskState::Running), (2, TaskState::Pending)] {
            let mut task = skep_model::fixtures::task(id, 1, 1);
            (task.service_id, task.spec, task.status.state) = (service.id, service.spec.task_template.clone(), state);
            tasks.create(task);
        }
        tables.apply_for_test(tables.index + 1, tasks).unwrap();
        assert_eq!(update(&mut tables, service, 3).previous_spec, Some(spec(2)));
    }

    #[test]
    fn rollback_to_a_removed_secret_suggests_an_update() {
        use skep_model::container::{FileTarget, SecretReference};
        let mut tables = Tables::default();
        let mut spec =
            ServiceSpec { name: "web".into(), mode: ServiceMode::Replicated { replicas: 1 }, ..ServiceSpec::default() };
        Arc::make_mut(&mut spec.task_template).container.image = "web:1".into();
        let service = execute(&mut tables, Command::CreateService { application: None, spec: spec.clone() });
        let secret = SecretReference {
            file: FileTarget::default(),
            secret_id: skep_model::SecretId::from_u128(1),
            secret_name: "key".into(),
        };
        Arc::make_mut(&mut spec.task_template).container.secrets.push(secret);
        let (id, now) = (service.id, Timestamp::from_nanos(1));
        let mut written = Transaction::new(now);
        written.update(Service { previous_spec: Some(spec), ..service });
        tables.apply_for_test(tables.index + 1, written).unwrap();
        let version = tables.services.get(id).unwrap().meta.version;
        let error = update(&tables, &mut Transaction::new(now), id, version, ServiceChange::RollBack).unwrap_err();
        assert!(error.message.contains("use 'service update'"), "{error}");
    }

    #[test]
    fn concurrent_services_cannot_publish_the_same_port_in_different_modes() {
        use skep_model::port::{PortConfig, PublishMode};
        let (mut tables, cluster) = (Tables::default(), skep_model::fixtures::cluster());
        let mut first = Transaction::new(Timestamp::from_nanos(1));
        first.create(network::build_network(&[], &[].into(), &cluster, skep_model::NetworkSpec::ingress()).unwrap());
        tables.apply_for_test(1, first).unwrap();
        let [host, ingress] =
            [("host", PublishMode::Host), ("ingress", PublishMode::Ingress)].map(|(name, publish_mode)| {
                let mut spec = ServiceSpec { name: name.into(), ..ServiceSpec::default() };
                Arc::make_mut(&mut spec.task_template).container.image = "web".into();
                let port = PortConfig { target_port: 80, published_port: 80, publish_mode, ..PortConfig::default() };
                spec.endpoint_spec.get_or_insert_default().ports.push(port);
                change(
                    &tables,
                    &crate::nodes::quorum::Quorum::default(),
                    RequestId::random(),
                    skep_model::user::Principal::Root,
                    Command::CreateService { application: None, spec },
                    Timestamp::from_nanos(1),
                )
                .unwrap()
                .0
            });
        tables.apply_for_test(2, host).unwrap();
        assert!(tables.apply_for_test(3, ingress).is_err());
    }

    #[test]
    fn rollback_does_not_restore_removed_credentials() {
        let spec = |image: &str, auth: &[u8]| {
            let mut spec = ServiceSpec { name: "web".into(), ..ServiceSpec::default() };
            let container = &mut Arc::make_mut(&mut spec.task_template).container;
            (container.image, container.registry_auth) = (image.into(), SecretBytes::new(auth.to_vec()));
            spec
        };
        for (image, is_kept) in [("corp.example/web:2", false), ("other.example/web:2", true)] {
            let mut tables = Tables::default();
            let old = execute(
                &mut tables,
                Command::CreateService { application: None, spec: spec("corp.example/web:1", b"password") },
            );
            let change = ServiceChange::Spec(Box::new(spec(image, b"")));
            let new = execute(&mut tables, Command::UpdateService { id: old.id, version: old.meta.version, change });
            assert_eq!(!new.previous_spec.unwrap().task_template.container.registry_auth.is_empty(), is_kept);
        }
    }
}
