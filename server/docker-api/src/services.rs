//! Endpoints for services.

pub mod images;
pub mod platforms;
pub mod warnings;

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::Arc;

use axum::Json;
use axum::extract::Path;
use axum::http::HeaderMap;
use axum::response::Response;
use serde::Deserialize;
use skep_api_types::service as api;
use skep_host_net::port_use::{is_in_use, port_owner};
use skep_http::filters::Filters;
use skep_http::json::{JsonBody, parse_service};
use skep_http::lookup::find_service;
use skep_http::query::{Query, parse_flag};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::{Command, ServiceChange};
use skep_manager_core::outcome::Outcome;
use skep_manager_core::problems::{TaskCounts, task_counts};
use skep_manager_core::services::previous_version;
use skep_model::container::Mount;
use skep_model::owner::requested_application;
use skep_model::port::{PortConfig, Protocol};
use skep_model::service::UpdateConfig;
use skep_model::task::RestartPolicy;
use skep_model::units::Nanos;
use skep_model::{ClusterVersion, SecretBytes, Service, ServiceSpec};
use skep_raft_store::Tables;

use super::images::registry_auth;
use super::nodes::VersionQuery;
use crate::image_scope::ImageScope;
use crate::logs::LogParams;
use crate::services::warnings::trust_warnings;
use crate::setting_labels;

#[derive(Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
    #[serde(default)]
    status: String,
}

pub(super) async fn list(state: State, Query(query): Query<ListQuery>) -> Result<Json<Vec<api::Service>>, ApiError> {
    let known = ["id", "label", "mode", "name", "runtime"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let tables = state.swarm.manager().await?.read().await?;
    let matching = tables.services.iter().filter(|service| {
        !service.removed
            && filters.any("id", |id| service.id.to_string().starts_with(id))
            && filters.any("name", |name| service.spec.name.starts_with(name))
            && filters.labels("label", &service.spec.labels)
            && filters.any("mode", |mode| mode == service.spec.mode.as_str())
            && filters.any("runtime", |runtime| runtime == "container")
    });
    let shows_status = parse_flag("status", &query.status)?;
    let described = |service: &Arc<Service>| api::Service {
        service_status: shows_status.then(|| status(service, &tables)),
        ..describe(service)
    };
    Ok(Json(skep_raft_store::compute(|| matching.map(described).collect())))
}

/// Converts a stored service to the form in which the Engine API returns it.
fn describe(service: &Service) -> api::Service {
    let mut described = api::Service::from(service);
    for spec in std::iter::once(&mut described.spec).chain(&mut described.previous_spec) {
        "container".clone_into(&mut Arc::make_mut(&mut spec.task_template).runtime);
    }
    described
}

/// Returns the numbers of running and desired tasks, and for jobs also of completed tasks.
pub fn status(service: &Service, tables: &Tables) -> api::ServiceStatus {
    let TaskCounts { running, desired, completed } = task_counts(tables, service);
    api::ServiceStatus { running_tasks: running, desired_tasks: desired, completed_tasks: completed }
}

/// Stores the registry credentials from the request in the spec, so that workers can pull the
/// image.
fn set_registry_auth(spec: &mut ServiceSpec, auth: SecretBytes) {
    Arc::make_mut(&mut spec.task_template).container.registry_auth = auth;
}

/// Parses the spec in a request, and names its anonymous volumes if it belongs to a stack.
fn read_spec(body: &JsonBody) -> Result<ServiceSpec, ApiError> {
    let mut spec = parse_service(body)?;
    spec.name_anonymous_volumes(&[]).map_err(ApiError::bad_request)?;
    Ok(spec)
}

/// Checks that the ports that a service publishes through the routing mesh are free on this host. Skips the ports that
/// a spec in `before` already publishes.
///
/// # Errors
///
/// Returns a conflict if a container, the cluster itself or another program uses one of the ports.
pub fn check_ports(state: &State, spec: &ServiceSpec, before: &[&ServiceSpec]) -> Result<(), ApiError> {
    let is_new = |port: &&PortConfig| {
        let mut existing = before.iter().flat_map(|spec| spec.ingress_ports());
        port.published_port != 0 && !existing.any(|old| old.published_port == port.published_port)
    };
    for port in spec.ingress_ports().filter(is_new) {
        let number = port.published_port;
        if let Some(name) = container_on_port(state, port) {
            return Err(ApiError::conflict(format!("port {number} is used by container {name} on this host")));
        }
        let is_reserved = state.engine.networks().cluster_ports().is_some_and(|ports| ports.udp.contains(&number));
        if port.protocol == Protocol::Udp && is_reserved {
            return Err(ApiError::conflict(format!(
                "port {number}/udp is used by the cluster: choose another published port"
            )));
        }
        check_published(port.protocol, port.host_ip, number).map_err(ApiError::conflict)?;
    }
    Ok(())
}

/// Checks that all nodes know the settings of a service. The store does that too, but an older leader would already
/// lose them when it decodes the command.
///
/// # Errors
///
/// Returns a conflict that names the nodes to upgrade.
pub fn check_version(tables: &Tables, spec: &ServiceSpec) -> Result<(), ApiError> {
    tables.require_version_for(spec).map_err(|error| ApiError::conflict(error.to_string()))
}

/// Returns the name of a running container on this host that publishes the same port.
fn container_on_port(state: &State, port: &PortConfig) -> Option<String> {
    for container in state.engine.containers().list() {
        let skep_engine::ContainerState::Running(running) = &container.state else { continue };
        // A task may still hold the port while its service changes from host mode to ingress.
        if container.config.labels.contains_key(skep_worker::TASK_ID_LABEL) {
            continue;
        }
        if running.ports.iter().any(|used| used.protocol == port.protocol && used.host_port == port.published_port) {
            return Some(container.config.name.clone());
        }
    }
    None
}

/// Handles `POST /services/create`. Answers when the service is stored, before it has any tasks.
pub(super) async fn create(
    state: State,
    caller: Caller,
    headers: HeaderMap,
    body: JsonBody,
) -> Result<(axum::http::StatusCode, Json<api::CreateResponse>), ApiError> {
    let mut spec = read_spec(&body)?;
    // Docker's clients can only give Skep's own settings as labels.
    setting_labels::apply_to_service(&mut spec)?;
    set_registry_auth(&mut spec, registry_auth(&headers)?);
    check_ports(&state, &spec, &[])?;

    // Replace the image's tag with a digest, so that all nodes run the same image.
    let application = requested_application(&spec.labels);
    let scope = ImageScope::of(&state, &caller, application.as_deref().unwrap_or_default()).await?.for_name(&spec.name);
    let mut warnings = Vec::from_iter(images::pin(&state, &scope, &mut spec).await?);

    // These checks only warn, so a state that may be slightly outdated is good enough.
    warnings.extend(warnings::for_spec(&state, &spec, None));
    let manager = state.swarm.manager().await?;
    let before = manager.stale_view();
    check_version(&before, &spec)?;
    warnings.extend(skep_manager_core::managed_volumes::empty_start_warnings(&before, &spec));
    let stored_application = application.as_ref().and_then(|name| before.applications.by_name(name));
    let owner = stored_application.map(|application| application.owner()).unwrap_or_default();
    warnings.extend(skep_manager_core::problems::socket_warning(&before, owner, &spec));
    warnings.extend(skep_manager_core::problems::exclusive_warning(&before, &spec));

    // Keep the tasks away from nodes whose CPU architecture the image does not support.
    platforms::restrict(&state, &[], &mut spec).await?;

    // The leader validates the spec, checks the caller's rights, and stores the service.
    let outcome = manager.execute(caller.principal(), Command::CreateService { application, spec }).await?;
    warnings.extend(trust_warnings(&before, &*manager.read().await?));
    Ok((axum::http::StatusCode::CREATED, Json(api::CreateResponse { id: created(outcome), warnings })))
}

/// Returns the ID of the object that a command has created, or an empty string if it has created none.
pub fn created(outcome: Outcome) -> String {
    match outcome {
        Outcome::Created(id) => id,
        Outcome::Done => String::new(),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct InspectQuery {
    #[serde(default)]
    insert_defaults: String,
    /// Whether to add the numbers of tasks, as in a list. Not part of Docker's API.
    #[serde(default)]
    status: String,
}

pub(super) async fn inspect(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<InspectQuery>,
) -> Result<Json<api::Service>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let found = find_service(&tables, &id)?;
    let service_status = parse_flag("status", &query.status)?.then(|| status(found, &tables));
    let mut service = api::Service { service_status, ..describe(found) };
    if parse_flag("insertDefaults", &query.insert_defaults)? {
        insert_defaults(&mut service);
    }
    Ok(Json(service))
}

/// Adds the default values of missing settings.
fn insert_defaults(service: &mut api::Service) {
    const MONITOR: Nanos = Nanos::from_secs(5);
    const RESTART_DELAY: Nanos = Nanos::from_secs(5);
    const STOP_GRACE_PERIOD: Nanos = Nanos::from_secs(10);
    if service.job_status.is_none() {
        let default = || UpdateConfig { monitor: Some(MONITOR), ..UpdateConfig::ABSENT };
        service.spec.update_config.get_or_insert_with(default);
        service.spec.rollback_config.get_or_insert_with(default);
    }
    let template = Arc::make_mut(&mut service.spec.task_template);
    template.restart_policy.get_or_insert_with(|| RestartPolicy {
        delay: Some(RESTART_DELAY),
        max_attempts: Some(0),
        ..RestartPolicy::default()
    });
    template.container.stop_grace_period.get_or_insert(STOP_GRACE_PERIOD);
}

pub(super) async fn remove(state: State, caller: Caller, Path(id): Path<String>) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let id = find_service(&*manager.read().await?, &id)?.id;
    manager.execute(caller.principal(), Command::RemoveService { id }).await?;
    Ok(())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
pub(super) struct UpdateQuery {
    rollback: String,
    /// Which spec to take the credentials from if the request has none: `spec` or `previous-spec`.
    registry_auth_from: String,
    /// The fields of Skep that are removed if the spec does not have them, separated by commas, such as `Routes,Schedule`.
    /// A client that knows all fields passes `All`. Not part of Docker's API.
    remove: String,
    /// Whether a forced update only restarts the tasks, without looking for new local images. Not
    /// part of Docker's API.
    keep_image: String,
}

/// Copies the fields that only Skep has from `before`, unless `spec` has them or `removed` lists
/// them. Docker's clients leave out the fields that they do not know.
fn keep_own_fields(spec: &mut ServiceSpec, before: &ServiceSpec, removed: &str) {
    let removed = RemovedFields(removed);
    removed.keep("Schedule", &mut spec.schedule, &before.schedule);
    removed.keep("Routes", &mut spec.routes, &before.routes);
    removed.keep("FreshVolumes", &mut spec.fresh_volumes, &before.fresh_volumes);
    removed.keep("RestartUnhealthy", &mut spec.restart_unhealthy, &before.restart_unhealthy);
    removed.keep("Autoscale", &mut spec.autoscale, &before.autoscale);
    removed.keep("Prefer", &mut spec.prefer, &before.prefer);
    removed.keep("DependsOn", &mut spec.depends_on, &before.depends_on);
    for (new, old) in
        [(&mut spec.update_config, &before.update_config), (&mut spec.rollback_config, &before.rollback_config)]
    {
        if let (Some(new), Some(old)) = (new, old)
            && new.order == old.order
        {
            removed.keep("StopFirstIfFull", &mut new.stop_first_if_full, &old.stop_first_if_full);
        }
    }
    if !removed.contains("PortLimits") {
        keep_port_limits(spec, before);
    }

    let task = Arc::make_mut(&mut spec.task_template);
    let old = &before.task_template;
    removed.keep("Ready", &mut task.ready, &old.ready);
    removed.keep("Exclusive", &mut task.exclusive, &old.exclusive);
    removed.keep("ColocatedWith", &mut task.colocated_with, &old.colocated_with);
    removed.keep("Privileged", &mut task.container.privileged, &old.container.privileged);
    removed.keep("Devices", &mut task.container.devices, &old.container.devices);
    removed.keep("Extra", &mut task.container.extra, &old.container.extra);

    // No client can set this field.
    task.is_isolated = old.is_isolated;

    // These fields describe mounts, and end with them.
    let mounts = &task.container.mounts;
    if mounts.iter().any(Mount::binds_host_files) {
        removed.keep("FilesNode", &mut task.files_node, &old.files_node);
    }
    let mut policies = before.volume_policies.clone();
    policies.retain(|policy| mounts.iter().any(|mount| mount.source == policy.volume));
    removed.keep("VolumePolicies", &mut spec.volume_policies, &policies);
}

/// The value of [`UpdateQuery::remove`].
struct RemovedFields<'a>(&'a str);

impl RemovedFields<'_> {
    fn contains(&self, field: &str) -> bool {
        self.0.split(',').any(|name| name == field || name == "All")
    }

    /// Gives a field its `old` value, unless the client has set it or removes it.
    fn keep<T: Clone + Default + PartialEq>(&self, field: &str, new: &mut T, old: &T) {
        if *new == T::default() && !self.contains(field) {
            new.clone_from(old);
        }
    }
}

/// Copies the host address and the allowlist of each published port from `before`, unless `spec` has its own.
/// Otherwise, any update with Docker's client would open the port to everybody.
fn keep_port_limits(spec: &mut ServiceSpec, before: &ServiceSpec) {
    for port in spec.endpoint_spec.iter_mut().flat_map(|endpoint| &mut endpoint.ports) {
        let is_same = |old: &&PortConfig| {
            // The number 0 asks for any free port, so such ports can only be told apart by their targets.
            let has_same_target = port.published_port != 0 || old.target_port == port.target_port;
            old.protocol == port.protocol && old.published_port == port.published_port && has_same_target
        };
        let Some(old) = before.ports().find(is_same) else { continue };
        port.host_ip = port.host_ip.or(old.host_ip);
        if port.allow.is_empty() {
            port.allow.clone_from(&old.allow);
        }
    }
}

/// Returns the spec that the parameter `registryAuthFrom` names.
fn auth_source<'a>(service: &'a Service, name: &str) -> Result<&'a ServiceSpec, ApiError> {
    match (name, &service.previous_spec) {
        ("" | "spec", _) => Ok(&service.spec),
        ("previous-spec", Some(previous)) => Ok(previous),
        ("previous-spec", None) => Err(ApiError::bad_request("service has no previous spec to take credentials from")),
        (other, _) => {
            Err(ApiError::bad_request(format!("unknown registryAuthFrom={other}: use spec or previous-spec")))
        }
    }
}

pub(super) async fn update(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    (Query(version), Query(query)): (Query<VersionQuery>, Query<UpdateQuery>),
    headers: HeaderMap,
    body: JsonBody,
) -> Result<Json<api::UpdateResponse>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let before = find_service(&tables, &id)?;
    let id = before.id;
    let mut warnings = Vec::new();
    let change = match query.rollback.as_str() {
        "" | "none" => {
            let mut spec = read_spec(&body)?;
            keep_own_fields(&mut spec, &before.spec, &query.remove);
            check_version(&tables, &spec)?;
            setting_labels::apply_to_service(&mut spec)?;

            // Without new credentials, the service keeps its old ones.
            let provided = registry_auth(&headers)?;
            let has_auth = !provided.is_empty();
            set_registry_auth(&mut spec, provided);
            if !has_auth {
                spec.keep_registry_auth(auth_source(before, &query.registry_auth_from)?);
            }
            check_ports(&state, &spec, &[&before.spec])?;

            // The leader checks the rights too, but the steps below already use the service's credentials.
            if let skep_http::Identity::User(user) = &caller.identity {
                let subject = format!("service {}", before.spec.name);
                skep_manager_core::access::check_change(&tables, user, before.owner, &subject)
                    .map_err(ApiError::forbidden)?;
            }

            // A forced update looks for a newer local image with the same tag.
            let scope = ImageScope::new(
                &state,
                tables.clone(),
                &caller,
                tables.application_name(before.owner).unwrap_or_default(),
            )?;
            let is_forced = spec.task_template.force_update != before.spec.task_template.force_update;
            let is_restart = is_forced && parse_flag("keepImage", &query.keep_image)?;
            if is_forced && !is_restart {
                let chosen_at = images::image_chosen_at(&tables, before);
                warnings.extend(images::follow_local_tags(&state, &scope, chosen_at, &mut spec, &before.spec).await?);
            }
            // Only add a digest if the update changes the image.
            if spec.task_template.container.image != before.spec.task_template.container.image || scope.is_confined() {
                warnings.extend(images::pin(&state, &scope, &mut spec).await?);
                images::require_obtainable(&state, &scope, before, &spec).await?;
            }
            platforms::update(&state, &before.spec, &mut spec).await?;
            warnings.extend(warnings::for_spec(&state, &spec, Some(&before.spec)));
            warnings.extend(warnings::no_task_starts(before, &spec));
            // While the cluster is being upgraded, the leader may not know restarts yet.
            if is_restart && tables.require_version(ClusterVersion::COMPOSE_CONTAINERS, "a restart").is_ok() {
                ServiceChange::Restart(Box::new(spec))
            } else {
                ServiceChange::Spec(Box::new(spec))
            }
        }
        "previous" => {
            if let Some(restored) = previous_version::restored_spec(before)
                && let Some(previous) = &before.previous_spec
                && (restored.routes != previous.routes || restored.ports().ne(previous.ports()))
            {
                let kept = "a rollback leaves routes, their authentication and allowlists as they are";
                warnings.push(format!("{kept}: to change them, update the service"));
            }
            ServiceChange::RollBack
        }
        other => return Err(ApiError::bad_request(format!("unknown rollback={other}: use none or previous"))),
    };
    manager.execute(caller.principal(), Command::UpdateService { id, version: version.version, change }).await?;
    warnings.extend(trust_warnings(&tables, &*manager.read().await?));
    Ok(Json(api::UpdateResponse { warnings }))
}

pub(super) async fn logs(
    state: State,
    Path(id): Path<String>,
    Query(params): Query<LogParams>,
) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let service = find_service(&tables, &id)?.id;
    let tasks = tables.tasks_of_service(service).cloned().collect();
    let more = params.follows().then_some(service);
    crate::task_logs::collect(&state, manager, tasks, &params, more)
}

/// Returns an error if another program on this host listens on a port that a service is about to
/// publish. The routing mesh would take that program's connections, for example those of the SSH
/// server. With an `address`, programs on other addresses are no conflict, such as systemd-resolved on 127.0.0.53.
fn check_published(protocol: Protocol, address: Option<Ipv4Addr>, port: u16) -> Result<(), String> {
    let socket = (address.unwrap_or(Ipv4Addr::UNSPECIFIED), port);
    let bound = match protocol {
        Protocol::Tcp => TcpListener::bind(socket).map(drop),
        Protocol::Udp => UdpSocket::bind(socket).map(drop),
        Protocol::Sctp => Ok(()),
    };
    // Only look for the owner if the port is in use. That reads the open files of all processes, which is slow.
    if !is_in_use(&bound) {
        return Ok(());
    }
    let name = protocol.as_str();
    // Ignore `skep-forward`, which serves the published ports of containers, and `skep-proxy`. The
    // leader refuses a port that a route needs.
    let is_own = |owner: &String| owner.starts_with("skep-forward") || owner.starts_with("skep-proxy");
    match port_owner(name, port).filter(|owner| !is_own(owner)) {
        Some(owner) => {
            Err(format!("port {port}/{name} is used by {owner} on this host: choose another published port"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_on_one_address_does_not_conflict_with_a_program_on_another() {
        let resolver = UdpSocket::bind("127.0.0.53:0").unwrap();
        let port = resolver.local_addr().unwrap().port();
        assert!(check_published(Protocol::Udp, None, port).is_err());
        assert!(check_published(Protocol::Udp, Some(Ipv4Addr::new(127, 0, 0, 53)), port).is_err());
        assert_eq!(check_published(Protocol::Udp, Some(Ipv4Addr::new(127, 0, 0, 54)), port), Ok(()));
    }

    /// Tests that a client can read a spec and send it back without changing the service. Any
    /// difference in the task template would replace all tasks.
    #[test]
    fn spec_stays_equal_when_a_client_sends_it_back() {
        let requests = [
            r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"a"}}}"#,
            r#"{"Name":"web","TaskTemplate":{"Runtime":"container","ContainerSpec":{"Image":"a","Env":[],"Mounts":null},
                "Resources":{"Limits":{}},"Placement":{},"Networks":[{"Target":"n"}],"LogDriver":{"Name":"local"},
                "RestartPolicy":{}},"Mode":{"Global":{}},"EndpointSpec":{"Ports":[{"TargetPort":80}]}}"#,
        ];
        for request in requests {
            let spec = parse_service(request.as_bytes()).unwrap();
            let service = Service::new(
                skep_model::ServiceId::from_u128(1),
                skep_model::Owner::Cluster,
                spec.clone(),
                skep_model::Timestamp::NEVER,
            );
            let mut described = describe(&service);
            let returned = |described: &api::Service| parse_service(&serde_json::to_vec(&described.spec).unwrap());
            assert_eq!(returned(&described).unwrap(), spec);
            insert_defaults(&mut described);
            assert!(returned(&described).is_ok());
        }
    }

    #[test]
    fn routes_are_kept_unless_the_client_removes_them() {
        let before = ServiceSpec { routes: vec!["shop.test:80".parse().unwrap()], ..ServiceSpec::default() };
        for (removed, count) in [("", 1), ("Schedule", 1), ("Routes,Schedule", 0)] {
            let mut spec = ServiceSpec::default();
            keep_own_fields(&mut spec, &before, removed);
            assert_eq!(spec.routes.len(), count, "{removed}");
        }
    }

    #[test]
    fn devices_privileges_limits_and_dependencies_are_kept_unless_the_client_removes_them() {
        let mut before = ServiceSpec { depends_on: vec![Default::default()], ..ServiceSpec::default() };
        let task = Arc::make_mut(&mut before.task_template);
        task.colocated_with.push("db".to_owned());
        task.container.privileged = true;
        task.container.extra.limits.cpu_quota_micros = 5000;
        task.container.devices.push(Default::default());

        for (removed, want) in [("", &before), ("All", &ServiceSpec::default())] {
            let mut spec = ServiceSpec::default();
            keep_own_fields(&mut spec, &before, removed);
            assert_eq!(spec, *want, "{removed}");
        }
    }

    #[test]
    fn protection_of_data_is_kept_unless_the_client_removes_it() {
        let read = |text: &str| serde_json::from_str::<ServiceSpec>(text).unwrap();
        let before = read(r#"{"TaskTemplate":{"Exclusive":true},"VolumePolicies":[{"Volume":"a"},{"Volume":"b"}]}"#);
        // The new spec only mounts `a`, so the policy of `b` goes in any case. Expected: (exclusive, number of policies).
        for (removed, want) in [("Routes", (true, 1)), ("VolumePolicies,Exclusive", (false, 0))] {
            let mut spec = read(r#"{"TaskTemplate":{"ContainerSpec":{"Mounts":[{"Type":"volume","Source":"a"}]}}}"#);
            keep_own_fields(&mut spec, &before, removed);
            assert_eq!((spec.task_template.exclusive, spec.volume_policies.len()), want, "{removed}");
        }
    }

    #[test]
    fn credentials_are_only_kept_for_the_same_registry() {
        let spec = |image: &str| {
            let mut spec = ServiceSpec::default();
            Arc::make_mut(&mut spec.task_template).container.image = image.into();
            set_registry_auth(&mut spec, SecretBytes::new(b"password".to_vec()));
            spec
        };
        let pinned = format!("corp.example/app:1@sha256:{}", "0".repeat(64));
        for (old, new, is_kept) in [
            (pinned.as_str(), "corp.example/other:2", true),
            ("team/app", "docker.io/team/app:2", true),
            (pinned.as_str(), "other.example/app", false),
            ("corp.example/app", "corp.example:5000/app", false),
            ("corp.example/app", "nginx", false),
        ] {
            let mut updated = spec(new);
            set_registry_auth(&mut updated, SecretBytes::default());
            updated.keep_registry_auth(&spec(old));
            assert_eq!(!updated.task_template.container.registry_auth.is_empty(), is_kept, "{old} to {new}");
        }
    }
}
