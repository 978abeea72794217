//! Diagnosis of network problems.

use axum::Json;
use serde::Deserialize;
use skep_api_types::monitoring::Finding;
use skep_docker_api::networks::find;
use skep_http::query::Query;
use skep_http::{ApiError, State};
use skep_raft_store::Tables;

#[derive(Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub(crate) struct DiagnoseQuery {
    #[serde(default)]
    name: String,
}

/// Diagnoses this node's networks and optionally a single network or service. This endpoint is not
/// part of Docker's API.
pub(crate) async fn diagnose(state: State, Query(query): Query<DiagnoseQuery>) -> Result<Json<Vec<Finding>>, ApiError> {
    let node = state.swarm.node().await?;
    let finding = |subject: &str, problem| Finding { subject: subject.to_owned(), problem };
    let mut found: Vec<_> =
        node.overlay().diagnose().await.into_iter().map(|f| finding(&f.subject, f.problem)).collect();
    if query.name.is_empty() {
        return Ok(Json(found));
    }
    let tables = state.swarm.manager().await?.read().await?;
    if let Ok(service) = skep_http::lookup::find_service(&tables, &query.name) {
        found.extend(
            service_findings(&tables, service).into_iter().map(|(subject, problem)| finding(&subject, problem)),
        );
    } else {
        let network = find(&state, &query.name).await?;
        let is_assigned = node.overlay().networks().iter().any(|assigned| assigned.id.to_string() == network.id());
        let subject = format!("network {} on this node", network.name());
        let absent = "not set up on this node, as no task here uses it".to_owned();
        found.push(finding(&subject, (!is_assigned).then_some(absent)));
    }
    Ok(Json(found))
}

/// Checks a service's tasks, addresses and ports. Returns one pair per check: what was checked, and
/// the problem that was found, if any.
fn service_findings(tables: &Tables, service: &skep_model::Service) -> Vec<(String, Option<String>)> {
    let name = &service.spec.name;
    let mut findings = Vec::new();
    let tasks: Vec<_> = tables.tasks_of_service(service.id).filter(|task| task.is_runnable()).collect();
    let serving = tasks.iter().filter(|task| task.status.state == skep_model::TaskState::Running).count();
    let waiting: Vec<String> =
        tasks.iter().filter(|t| !t.status.error.is_empty()).map(|t| t.status.error.clone()).collect();
    let none = format!("no task is running: {}", waiting.first().map_or("see 'skep why'", String::as_str));
    findings.push((format!("{serving} tasks of {name} accept connections"), (serving == 0).then_some(none)));
    for task in tasks.iter().filter(|task| task.status.state == skep_model::TaskState::Running) {
        let joined = task.networks.len();
        let wanted = task.named_networks().count() + usize::from(!task.mesh_ports.is_empty());
        let problem = (joined < wanted).then(|| format!("only {joined} of {wanted} addresses are assigned"));
        findings.push((format!("addresses of {}", task.name()), problem));
    }
    let mode = service.spec.endpoint_mode();
    for vip in &service.endpoint.virtual_ips {
        let network = tables.networks.get(vip.network).map_or("a removed network", |network| &network.spec.name);
        findings.push((format!("virtual address {} in {network}", vip.address), None));
    }
    if mode == skep_model::service::EndpointMode::Vip && service.endpoint.virtual_ips.is_empty() {
        findings.push((
            format!("networks of {name}"),
            Some("it is not connected to a network: add one with --network-add".into()),
        ));
    }
    findings
}
