//! Turns the deployment of an application into that of a preview.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::preview::{Preview, PreviewData, PreviewLimits, VISITOR};
use skep_model::route::{Route, RouteSecret};
use skep_model::units::Nanos;
use skep_model::{Application, Owner, SecretBytes, SecretSpec, ServiceMode, ServiceSpec};
use skep_tables::Tables;

use super::directories::volume_at;
use super::request::{Deployment, Notes};
use crate::access::preview_limits;
use crate::applications::choices::{Orphans, Questions, TrustChange};
use crate::outcome::{ControlError, ControlErrorKind};

/// If a node runs out of memory, the kernel kills the tasks of previews before those of other applications.
const OOM_SCORE_ADJ: i64 = 900;

/// The longest time for which a task that should stop keeps its memory and its addresses.
const GRACE_PERIOD_MAX: Nanos = Nanos::from_secs(30);
/// The longest time for which that period is delayed for open requests.
const DRAIN_TIMEOUT: Nanos = Nanos::from_secs(5);

/// Returns the preview with this application name, if it can take a deployment.
pub(super) fn find(tables: &Tables, name: &str) -> Result<Arc<Application>, ControlError> {
    let found = tables.applications.by_name(name);
    let reason = match found.and_then(|found| Some((found, found.preview()?))) {
        None => "it has expired, or was removed",
        Some((_, preview)) if preview.is_removing() => "it is being removed",
        Some((found, _)) if found.test_run().is_some() => "its data is still being prepared",
        Some((_, Preview { stop_reason: Some(reason), .. })) => reason,
        Some((_, Preview { data: PreviewData::Failed(_), .. })) => "it has not received its data",
        Some((found, _)) => return Ok(found.clone()),
    };
    Err(ControlError::new(ControlErrorKind::Conflict, format!("cannot deploy the preview {name}: {reason}")))
}

/// Returns the deployment with the changes for a preview, or `None` for any other application.
pub(super) fn adapt(
    tables: &Tables,
    application: &Application,
    deployment: &Deployment,
    notes: &mut Notes,
) -> Result<Option<Deployment>, ControlError> {
    let Some(preview) = application.preview() else { return Ok(None) };
    if deployment.trust == TrustChange::Grant {
        return Err(ControlError::invalid("a preview cannot be trusted"));
    }
    let mut adapted =
        Deployment { orphans: Orphans::Remove, host_node: None, questions: Questions::Warn, ..deployment.clone() };

    // Its volumes are deleted with it, so none may be a directory of the user, or a copy of live data.
    for directory in &mut adapted.project.directories {
        let place = directory.on_node.take();
        directory.has_files &= place.is_none_or(|place| volume_at(tables, &place).is_none());
    }

    adapted.services.retain(|service| service.spec.schedule.is_none());
    let limits = preview_limits::of(tables, application).cloned().unwrap_or_default();
    // The check of the transaction would only find this after all services have got their addresses.
    if adapted.services.len() > limits.tasks as usize {
        return Err(ControlError::forbidden(preview_limits::refusal(
            adapted.services.len(),
            "tasks",
            limits.tasks,
            "tasks",
        )));
    }
    let names: BTreeSet<String> = adapted.services.iter().map(|service| service.spec.name.clone()).collect();
    for service in &mut adapted.services {
        service.needs_host_files = false;
        service.spec.depends_on.retain(|dependency| names.contains(&dependency.service));
        shrink(&mut service.spec, &limits);
    }

    move_routes(&mut adapted, application, preview, notes);
    fill_secrets(&mut adapted, preview);
    Ok(Some(adapted))
}

/// Fails if a command for a single service would give a preview what its deployments leave out.
pub(crate) fn check_service(tables: &Tables, owner: Owner, spec: &ServiceSpec) -> Result<(), ControlError> {
    let Some(application) = tables.application(owner).filter(|application| application.preview().is_some()) else {
        return Ok(());
    };
    let password = preview_limits::password_secret(application);
    let is_open = |route: &Route| route.basic_auth.as_ref().is_none_or(|secret| secret.name != password);
    if application.preview().is_some_and(|preview| !preview.password.is_empty()) && spec.routes.iter().any(is_open) {
        return Err(ControlError::forbidden(format!("all routes of {} must ask for its password", application.name)));
    }

    let mut allowed = spec.clone();
    shrink(&mut allowed, &preview_limits::of(tables, application).cloned().unwrap_or_default());
    if allowed == *spec && spec.schedule.is_none() {
        return Ok(());
    }
    Err(ControlError::forbidden(format!(
        "{} is a preview, which has no further replicas, ports, labels or resources: use 'skep preview up'",
        application.name
    )))
}

/// Leaves a service one replica, and removes whatever it would take from other applications.
fn shrink(spec: &mut ServiceSpec, limits: &PreviewLimits) {
    spec.mode = match spec.mode {
        ServiceMode::Replicated { replicas } => ServiceMode::Replicated { replicas: replicas.min(1) },
        ServiceMode::Global => ServiceMode::Replicated { replicas: 1 },
        ServiceMode::ReplicatedJob { total_completions, .. } => {
            ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: total_completions.min(1) }
        }
        ServiceMode::GlobalJob => ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
    };
    spec.autoscale = None;
    for route in spec.routes.iter_mut().filter(|route| route.redirect.is_empty()) {
        route.drain_timeout = Some(DRAIN_TIMEOUT);
    }
    spec.volume_policies.clear();
    spec.endpoint_spec.iter_mut().for_each(|endpoint| endpoint.ports.clear());

    let task = Arc::make_mut(&mut spec.task_template);
    task.resources.reservations = None;
    let at_most = |wanted: i64, allowed: i64| if wanted > 0 { wanted.min(allowed) } else { allowed };
    let own = task.resources.limits.get_or_insert_default();
    own.memory_bytes.0 = at_most(own.memory_bytes.0, limits.memory.0);
    own.pids = at_most(own.pids, limits.processes.into());
    task.resources.swap_bytes = Some(0);
    task.container.extra.limits.remove_weights();
    task.placement.constraints.retain(|constraint| !limits.constraints.contains(constraint));
    task.placement.constraints.extend(limits.constraints.iter().cloned());
    task.log_driver.take_if(|driver| driver.name != "none");
    // The node would send the queries to these servers, past the preview's firewall.
    task.container.dns.iter_mut().for_each(|dns| dns.nameservers.clear());
    task.container.stop_grace_period.iter_mut().for_each(|period| period.0 = period.0.min(GRACE_PERIOD_MAX.0));
    task.container.oom_score_adj = task.container.oom_score_adj.max(OOM_SCORE_ADJ);
    // With the labels of the original, a proxy such as Traefik would send it real visitors.
    for labels in [&mut spec.labels, &mut task.container.labels] {
        labels.retain(|key, _| key.starts_with("com.docker."));
    }
}

/// Gives the routes the hosts of the preview and its password, and hides them from search engines.
fn move_routes(deployment: &mut Deployment, application: &Application, preview: &Preview, notes: &mut Notes) {
    let password = (!preview.password.is_empty()).then(|| SecretSpec {
        name: preview_limits::password_secret(application),
        data: htpasswd_line(&preview.password),
        ..SecretSpec::default()
    });

    for service in &mut deployment.services {
        for wildcard in service.spec.routes.extract_if(.., |route| route.host.starts_with("*.")) {
            notes.warnings.push(format!("the preview has no host for {}", wildcard.host));
        }
        service.spec.routes.retain(|route| route.redirect.is_empty());
    }

    let routes = deployment.services.iter().flat_map(|service| &service.spec.routes);
    let hosts = preview_hosts(&routes.map(|route| route.host.as_str()).collect(), &preview.host);
    for route in deployment.services.iter_mut().flat_map(|service| &mut service.spec.routes) {
        route.host.clone_from(&hosts[&route.host]);
        route.certificate = None;
        route.response_headers.retain(|name, _| !name.eq_ignore_ascii_case("x-robots-tag"));
        route.response_headers.insert("X-Robots-Tag".to_owned(), "noindex, nofollow".to_owned());
        if let Some(secret) = &password {
            route.basic_auth = Some(RouteSecret { name: secret.name.clone(), id: None });
        }
    }

    if let Some(secret) = password {
        deployment.secrets.retain(|other| other.name != secret.name);
        deployment.generated_secrets.remove(&secret.name);
        deployment.secrets.push(secret);
    }
}

/// Returns the preview's host for each original host. The shortest one becomes `main`, and `api.example.com` becomes
/// `api.MAIN`. The hosts that are already those of the preview stay.
fn preview_hosts(hosts: &BTreeSet<&str>, main: &str) -> BTreeMap<String, String> {
    let first_label = |host: &str| host.split('.').next().unwrap_or_default().to_owned();
    let is_own = |host: &str| skep_model::owner::domain_covers(&format!("*.{main}"), host);
    // Among hosts of the same depth, people open any other before one of these.
    let is_secondary = |host: &str| ["admin", "api", "auth", "cdn", "static"].contains(&first_label(host).as_str());
    let rank = |host: &&&str| (**host != main, host.matches('.').count(), is_secondary(host));
    let shortest = hosts.iter().filter(|host| !is_own(host)).min_by_key(rank);

    let preview_host = |host: &&str| {
        let label = first_label(host);
        if Some(host) == shortest {
            main.to_owned()
        } else if is_own(host) {
            (*host).to_owned()
        } else if hosts.iter().any(|other| other != host && first_label(other) == label) {
            format!("{}.{main}", host.replace('.', "-"))
        } else {
            format!("{label}.{main}")
        }
    };
    hosts.iter().map(|host| ((*host).to_owned(), preview_host(host))).collect()
}

/// Gives the generated secrets their values.
fn fill_secrets(deployment: &mut Deployment, preview: &Preview) {
    let routes: Vec<&Route> = deployment.services.iter().flat_map(|service| &service.spec.routes).collect();
    for secret in deployment.secrets.iter_mut().filter(|secret| deployment.generated_secrets.contains(&secret.name)) {
        let value = preview.generated_secret(&secret.name);
        let has_users =
            routes.iter().filter_map(|route| route.basic_auth.as_ref()).any(|other| other.name == secret.name);
        secret.data = if has_users { htpasswd_line(&value) } else { value };
    }
}

/// Returns a list of users for basic authentication that has only [`VISITOR`].
fn htpasswd_line(password: &SecretBytes) -> SecretBytes {
    SecretBytes::new([VISITOR.as_bytes(), b":", password.expose()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_gets_its_own_preview_host() {
        let check = |hosts: &str, expected: &str| {
            let found = preview_hosts(&hosts.split(' ').collect(), "x.p.test");
            assert_eq!(hosts.split(' ').map(|host| &*found[host]).collect::<Vec<_>>().join(" "), expected);
        };
        check("api.a.test shop.a.test", "api.x.p.test x.p.test");
        check("www.a.test a.test www.b.test", "www-a-test.x.p.test x.p.test www-b-test.x.p.test");
        check("a.test x.p.test mail.x.p.test", "a.x.p.test x.p.test mail.x.p.test");
    }
}
