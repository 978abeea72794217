//! Removes from responses what a user may not see: variables, commands, labels, options and the like.
//!
//! Each function copies the fields that are allowed, so a new field stays hidden.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_api_types::Created;
use skep_api_types::application::{Changes, FieldChange};
use skep_api_types::managed_volume::ManagedVolumeList;
use skep_api_types::network::Network;
use skep_api_types::payload::Payload;
use skep_api_types::service::Service;
use skep_api_types::system::Info;
use skep_api_types::task::Task;
use skep_api_types::volume::{Volume, VolumeList};
use skep_manager_core::access::{application_of, owner};
use skep_model::anonymous_volumes::NAMESPACE_LABEL;
use skep_model::container::ContainerSpec;
use skep_model::route::Route;
use skep_model::{ServiceSpec, TaskSpec, User};
use skep_raft_store::Tables;

use crate::read_only::fields::PublicFields as _;
use crate::{ApiError, State};

/// The settings whose old and new values anybody may see.
const VISIBLE_FIELDS: [&str; 7] =
    ["image", "deploy.replicas", "deploy.mode", "deploy.resources.", "deploy.placement.", "ports.", "update_config."];

/// The type of a response, if it has to be looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Redaction {
    None,
    Info,
    Service,
    Services,
    Task,
    Tasks,
    Network,
    Networks,
    Volumes,
    ManagedVolumes,
    Payload,
    Payloads,
    Differences,
    /// The response is not changed, but the exec is recorded as the user's.
    NewExec,
}

impl Redaction {
    pub(super) async fn apply(self, state: &State, user: &User, response: Response) -> Result<Response, ApiError> {
        let tables = state.swarm.manager().await?.stale_view();
        let view = View { tables: &tables, user };
        match self {
            Self::None => Ok(response),
            Self::Info => map(response, |it| Some(info(it))).await,
            Self::Service => map(response, |it| Some(view.service(it))).await,
            Self::Services => map_list(response, |it| Some(view.service(it))).await,
            Self::Task => map(response, |it| Some(view.task(it))).await,
            Self::Tasks => map_list(response, |it| Some(view.task(it))).await,
            Self::Network => map(response, |it| Some(network(it))).await,
            Self::Networks => map_list(response, |it| Some(network(it))).await,
            Self::Volumes => map(response, |it| Some(volumes(it))).await,
            Self::ManagedVolumes => map(response, |it| Some(managed_volumes(it))).await,
            Self::Payload => map(response, |it| view.payload(it)).await,
            Self::Payloads => map_list(response, |it| view.payload(it)).await,
            Self::Differences => map(response, |it| Some(differences(it))).await,
            Self::NewExec => {
                map(response, |it: Created| Some(it).inspect(|it| state.exec_owners.add(it.id.clone(), user.id))).await
            }
        }
    }
}

async fn map<T: Serialize + DeserializeOwned>(
    response: Response,
    change: impl FnOnce(T) -> Option<T>,
) -> Result<Response, ApiError> {
    let (mut head, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await.map_err(ApiError::internal)?;
    let value = change(skep_api_types::json::read(&bytes).map_err(ApiError::internal)?);
    let value = value.ok_or_else(|| ApiError::forbidden("it is not part of your applications"))?;
    head.headers.remove(axum::http::header::CONTENT_LENGTH);
    Ok(Response::from_parts(head, serde_json::to_vec(&value).map_err(ApiError::internal)?.into()))
}

async fn map_list<T: Serialize + DeserializeOwned>(
    response: Response,
    change: impl Fn(T) -> Option<T>,
) -> Result<Response, ApiError> {
    map(response, move |list: Vec<T>| Some(list.into_iter().filter_map(change).collect())).await
}

/// A deployer sees everything of its own applications.
struct View<'a> {
    tables: &'a Tables,
    user: &'a User,
}

impl View<'_> {
    fn owns_service(&self, id: &str) -> bool {
        let service = id.parse().ok().and_then(|id| self.tables.services.get(id));
        service.and_then(|it| application_of(self.tables, it)).is_some_and(|name| self.user.spec.may_change(name))
    }

    fn service(&self, service: Service) -> Service {
        if self.owns_service(&service.id) {
            return service;
        }
        let spec = service.spec.clone();
        let route =
            |route: &Route| Route { port: route.port, http_only: route.http_only, ..Route::at(&route.address()) };
        let spec = ServiceSpec {
            name: spec.name,
            labels: namespace(spec.labels),
            task_template: task_spec(&spec.task_template),
            mode: spec.mode,
            update_config: spec.update_config,
            endpoint_spec: spec.endpoint_spec,
            depends_on: spec.depends_on,
            schedule: spec.schedule,
            routes: spec.routes.iter().map(route).collect(),
            ..ServiceSpec::default()
        };
        let Service { update_status, job_status, stopped, next_run, .. } = service.clone();
        Service { spec, update_status, job_status, stopped, next_run, ..service.public_fields() }
    }

    fn task(&self, task: Task) -> Task {
        if self.owns_service(&task.service_id) {
            return task;
        }
        let Task { labels, spec, status, job_iteration, .. } = task.clone();
        let labels = namespace(labels);
        Task {
            labels,
            spec: task_spec(&spec),
            status,
            job_iteration,
            networks_attachments: Vec::new(),
            ..task.public_fields()
        }
    }

    fn payload(&self, payload: Payload) -> Option<Payload> {
        let application = owner(self.tables, &payload.spec.name, &payload.spec.labels);
        application.is_some_and(|name| self.user.spec.may_change(name)).then_some(payload)
    }
}

fn namespace(mut labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    labels.retain(|key, _| key == NAMESPACE_LABEL);
    labels
}

fn task_spec(spec: &TaskSpec) -> Arc<TaskSpec> {
    Arc::new(TaskSpec {
        container: ContainerSpec { image: spec.container.image.clone(), ..ContainerSpec::default() },
        resources: spec.resources.clone(),
        restart_policy: spec.restart_policy.clone(),
        placement: spec.placement.clone(),
        runtime: spec.runtime.clone(),
        ..TaskSpec::default()
    })
}

fn info(info: Info) -> Info {
    let (nodes, managers) = (info.swarm.nodes, info.swarm.managers);
    let mut public = info.public_fields();
    (public.swarm.nodes, public.swarm.managers) = (nodes, managers);
    public
}

fn network(network: Network) -> Network {
    Network { labels: namespace(network.labels.clone()), ..network.public_fields() }
}

fn volumes(list: VolumeList) -> VolumeList {
    let volume = |Volume { name, driver, labels, scope, node, node_id, services, .. }| Volume {
        name,
        driver,
        labels: namespace(labels),
        scope,
        node,
        node_id,
        services,
        ..Volume::default()
    };
    VolumeList { volumes: list.volumes.into_iter().map(volume).collect(), warnings: Vec::new() }
}

fn managed_volumes(mut list: ManagedVolumeList) -> ManagedVolumeList {
    for volume in &mut list.volumes {
        (volume.labels, volume.options) = (BTreeMap::new(), BTreeMap::new());
        for backup in volume.policies.values_mut().filter_map(|policy| policy.backup.as_mut()) {
            (backup.before, backup.after) = Default::default();
        }
    }
    list
}

fn differences(mut changes: Changes) -> Changes {
    for service in &mut changes.services {
        for change in &mut service.fields {
            let is_visible =
                |name: &&str| change.field == *name || name.ends_with('.') && change.field.starts_with(name);
            if !VISIBLE_FIELDS.iter().any(is_visible) {
                let (field, hidden) = (change.field.split('.').next().unwrap_or_default(), Some("(hidden)".to_owned()));
                *change =
                    FieldChange { field: field.to_owned(), before: hidden.clone(), after: hidden, is_hidden: true };
            }
        }
        service.fields.dedup();
    }
    changes
}
