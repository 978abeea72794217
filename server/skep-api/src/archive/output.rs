//! The output of services: the endpoints behind `skep logs` and the dashboard's search.

use std::collections::BTreeSet;

use axum::Json;
use axum::response::Response;
use serde::Deserialize;
use skep_api_types::commands::TaskLogLine;
use skep_api_types::monitoring::Histogram;
use skep_http::names::split_replica;
use skep_http::query::{Query, is_on};
use skep_http::{ApiError, Caller, DaemonState, Identity, State, node_calls};
use skep_log_archive::{Line, LogKind, LogName, Selection};
use skep_model::Timestamp;
use skep_model::suggestion::suggest;
use skep_monitoring::archive::search::{ClusterSearch, Found, respond};
use skep_monitoring::history;
use skep_raft_store::Tables;

use super::params::{SearchParams, validated};

const BUCKETS: usize = 72;
/// Maximum number of names in the answer of a node.
const NAMES_MAX: usize = 100_000;

/// The tasks whose output a client wants. Without any parameter, these are all tasks.
#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub(crate) struct OutputParams {
    /// The name of an application, which may have been removed.
    application: String,
    /// Names of services or replicas, separated by commas. They are full names, or short names in `application`.
    services: String,
    /// Whether `services` can only name the services of `application`.
    #[serde(rename = "ownOnly")]
    own_only: String,
    /// If set, only the task with this ID is selected.
    task: String,
    /// If set, only the lines of this release of the application are selected.
    release: Option<u64>,
    /// Whether to add the attributes of the log driver.
    details: String,
    /// Whether to select the logs of deployments from Git instead. `task` is then the ID of a run.
    git: String,
}

/// The names of an application and of one of its services.
type ServiceName = (String, String);

impl OutputParams {
    async fn select(&self, state: &DaemonState, caller: &Caller, tables: &Tables) -> Result<Selection, ApiError> {
        let sees = |application: &str| match &caller.identity {
            Identity::User(user) if user.spec.previews_only => {
                tables.applications.by_name(application).is_some_and(|found| user.is_deployer_of(found))
            }
            Identity::User(_) | Identity::Root => true,
        };
        if (self.services.is_empty() || is_on(&self.git)) && !sees(&self.application) {
            return Err(ApiError::forbidden(format!(
                "{} may only see previews: name one with --project-name",
                caller.name()
            )));
        }
        if is_on(&self.git) {
            let application = Some(self.application.clone()).filter(|name| !name.is_empty());
            let task = Some(self.task.clone()).filter(|id| !id.is_empty());
            return Ok(Selection { kind: LogKind::Git, application, task, ..Selection::default() });
        }
        let is_own_only = is_on(&self.own_only) && !self.services.is_empty();
        let is_in_scope = |(owner, _): &ServiceName| sees(owner) && (!is_own_only || *owner == self.application);
        let mut known = existing(tables);
        known.retain(is_in_scope);
        let resolved = match self.resolve(&known) {
            Ok(resolved) => resolved,
            Err(_) => {
                known.extend(archived(state, tables).await.filter(is_in_scope));
                self.resolve(&known)?
            }
        };
        let mut selection = Selection {
            kind: LogKind::Output,
            application: Some(self.application.clone())
                .filter(|name| !name.is_empty() && (resolved.is_empty() || is_own_only)),
            services: resolved.iter().map(|((_, service), replica)| (service.clone(), *replica)).collect(),
            task: Some(self.task.clone()).filter(|id| !id.is_empty()),
            periods: None,
        };
        if let Some(number) = self.release {
            let mut applications: BTreeSet<&String> =
                resolved.iter().map(|((application, _), _)| application).collect();
            applications.extend(&selection.application);
            let application = applications.first().filter(|name| applications.len() == 1 && !name.is_empty());
            let application =
                application.ok_or_else(|| ApiError::bad_request("--release needs the services of one application"))?;
            selection.periods = Some(history::periods(state, tables, application, number).await?);
        }
        Ok(selection)
    }

    /// Returns the named services, each with the number of a replica. Fails if a name is not `known`.
    fn resolve(&self, known: &BTreeSet<ServiceName>) -> Result<Vec<(ServiceName, Option<u64>)>, ApiError> {
        let application = &self.application;
        if self.services.is_empty() && !application.is_empty() && known.iter().all(|(name, _)| name != application) {
            let hint = suggest(application, known.iter().map(|(name, _)| name.as_str()));
            return Err(ApiError::not_found(format!(
                "application {application} is not deployed, and has no logs{hint}"
            )));
        }
        let find = |text: &str| {
            let (name, replica) = split_replica(text);
            let found = [format!("{application}_{name}"), name.to_owned()]
                .into_iter()
                .find_map(|full| known.iter().find(|(_, service)| *service == full));
            let hint = || suggest(name, known.iter().map(|(_, service)| service.as_str()));
            let missing = || ApiError::not_found(format!("No such container or service: {name}{}", hint()));
            Ok((found.ok_or_else(missing)?.clone(), replica))
        };
        self.services.split_terminator(',').map(find).collect()
    }
}

fn existing(tables: &Tables) -> BTreeSet<ServiceName> {
    let application = |owner| tables.application_name(owner).unwrap_or_default().to_owned();
    tables.services.iter().map(|service| (application(service.owner), service.spec.name.clone())).collect()
}

/// Returns the services of which some node has output.
async fn archived(state: &DaemonState, tables: &Tables) -> impl Iterator<Item = ServiceName> + use<> {
    let nodes = tables.nodes.iter().cloned().collect();
    let answers = node_calls::ask_all::<LogName>(state, nodes, "/skep/v1/logs/names", NAMES_MAX).await;
    let logs = answers.into_iter().filter_map(|(_, logs)| logs).flatten();
    logs.filter(|log| log.kind == LogKind::Output).map(|log| (log.application, log.service))
}

/// Streams the logs with one [`TaskLogLine`] in JSON per line. Past lines are in order of time, and `tail` counts
/// them across all tasks. New lines follow as they arrive, until the services are removed.
pub(crate) async fn logs(
    state: State,
    caller: Caller,
    Query(output): Query<OutputParams>,
    Query(params): Query<SearchParams>,
) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    // The state need not be current. This way, the logs also work while there is no leader.
    let selection = output.select(&state, &caller, &manager.stale_view()).await?;
    let search = ClusterSearch { daemon: state.0, manager, query: params.query(selection.clone())? };
    let found = search.start(move |tables| {
        let log = |(application, service)| LogName { application, service, ..LogName::default() };
        !existing(tables).into_iter().any(|name| selection.has_log(&log(name)))
    });

    let has_details = is_on(&output.details);
    Ok(respond(found, move |found| match found {
        Found::Line(node, line) => Some(describe(&node, line, has_details)),
        Found::Warning(text) => {
            let text = format!("warning: {text}\n");
            Some(TaskLogLine { text, time: Timestamp::NEVER, is_warning: true, ..TaskLogLine::default() })
        }
        Found::Counts(_) => None,
    }))
}

fn describe(node: &str, line: Line, has_details: bool) -> TaskLogLine {
    let source = &line.author.source;
    TaskLogLine {
        service: line.author.log.service.clone(),
        replica: source.replica,
        node: node.to_owned(),
        time: line.time.timestamp(),
        details: if has_details { source.details.clone() } else { String::new() },
        task: source.task.clone(),
        text: line.text + "\n",
        is_warning: false,
        is_context: line.is_context,
        follows_omission: line.follows_omission,
    }
}

/// Counts the matching lines between `since` and `until`.
pub(crate) async fn histogram(
    state: State,
    caller: Caller,
    Query(output): Query<OutputParams>,
    Query(params): Query<SearchParams>,
) -> Result<Json<Histogram>, ApiError> {
    let manager = state.swarm.manager().await?;
    let query = params.query(output.select(&state, &caller, &manager.stale_view()).await?)?;
    let query = validated(skep_log_archive::Query { buckets: Some(BUCKETS), tail: None, follow: false, ..query })?;
    let mut answers = ClusterSearch { daemon: state.0, manager, query }.start(|_| true);
    let mut histogram = Histogram { counts: vec![0; BUCKETS], warnings: Vec::new() };
    while let Some(found) = answers.recv().await {
        match found {
            Found::Counts(counts) => {
                histogram.counts.iter_mut().zip(counts).for_each(|(sum, count)| *sum = sum.saturating_add(count));
            }
            Found::Warning(text) => histogram.warnings.push(text),
            Found::Line(..) => {}
        }
    }
    Ok(Json(histogram))
}
