//! `skep stop`, `start` and `restart` for services, and for whole applications.

use std::sync::Arc;

use futures::future::join_all;
use skep_api_types::application::{Application, ServiceState};
use skep_api_types::commands::ResolvedService;
use skep_api_types::service::Service;

use super::{RegistryAuthUpdate, post_update_with_query};
use crate::client::Client;
use crate::converge::release::{application_path, services, short_name};
use crate::converge::{self, ServiceChange, WaitArgs};
use crate::names::{Names, full_name};
use crate::output::{CollectedErrors, print_line};
use crate::watcher::{Interrupted, Watcher};

/// Time after which the client stops waiting for the tasks. The cluster still stops or starts them.
const START_TIMEOUT: &str = "5m";

/// A change of the state of containers or services.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Start,
    Stop,
    Restart,
}

impl Verb {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Restart => "restart",
        }
    }
}

/// Changes all services of an application, and prints their names. A service starts after its dependencies, and stops
/// before them. Continues after an error.
pub(crate) async fn change_application(client: &Client, name: &str, verb: Verb) -> anyhow::Result<()> {
    let application: Application = client.get(&application_path(name)).await?;
    let mut all = services(client, name).await?;
    anyhow::ensure!(!all.is_empty(), "application {name} is not deployed: 'skep up' starts it");
    all.retain(|service| takes_part(&application, service, verb));
    let mut stages = in_stages(all);
    if verb == Verb::Stop {
        stages.reverse();
    }

    let names = Names::within(client, name.to_owned());
    let mut failures = CollectedErrors::default();
    for stage in stages {
        // Ask for all services of a stage before waiting for one: it may need another without saying so.
        let requests = join_all(stage.iter().map(|service| request_change(client, &names, service, verb))).await;
        for service in requests.into_iter().filter_map(|request| failures.record(request)).collect::<Vec<_>>() {
            let result = match verb {
                Verb::Stop => await_stop(&Names::new(client), &service).await,
                Verb::Restart if has_restarted(client, &stage, &service).await => wait(client, &service).await,
                Verb::Restart if !service.stopped => restart(client, &service).await,
                Verb::Start | Verb::Restart => await_start(client, &service).await,
            };
            if result.as_ref().is_err_and(anyhow::Error::is::<Interrupted>) {
                return result;
            }
            if failures.record(result).is_some() {
                print_line(short_name(name, &service.name))?;
            }
        }
    }
    failures.finish()
}

/// Returns whether the restart of a dependency has already restarted a service. `before` has its earlier spec.
async fn has_restarted(client: &Client, before: &[Service], service: &ResolvedService) -> bool {
    let count = |service: &Service| service.spec.task_template.force_update;
    let earlier = before.iter().find(|earlier| earlier.spec.name == service.name);
    // The restart itself reports an error.
    let now = client.get::<Service>(&format!("/services/{}", service.id)).await.ok();
    earlier.zip(now).is_some_and(|(earlier, now)| count(earlier) != count(&now))
}

/// Returns whether a command for the whole application changes a service. It runs no job, such as a migration.
fn takes_part(application: &Application, service: &Service, verb: Verb) -> bool {
    if !service.spec.mode.is_job() {
        return true;
    }
    let status = application.services.iter().find(|status| status.name == service.spec.name);
    let has_ended = status.is_some_and(|status| matches!(status.state, ServiceState::Finished | ServiceState::Failed));
    match verb {
        Verb::Stop => service.spec.schedule.is_some() || !has_ended,
        Verb::Start | Verb::Restart => service.stopped && service.spec.schedule.is_some(),
    }
}

/// Groups services so that each comes after those that it depends on.
fn in_stages(mut rest: Vec<Service>) -> Vec<Vec<Service>> {
    rest.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let mut stages = Vec::new();
    while !rest.is_empty() {
        let names = Vec::from_iter(rest.iter().map(|service| service.spec.name.clone()));
        let waits = |service: &Service| service.spec.depends_on.iter().any(|other| names.contains(&other.service));
        let (waiting, free): (Vec<_>, Vec<_>) = rest.into_iter().partition(waits);
        if free.is_empty() {
            // The services depend on each other in a cycle.
            stages.push(waiting);
            break;
        }
        stages.push(free);
        rest = waiting;
    }
    stages
}

/// Asks the cluster to stop or start a service, and returns its earlier state. Restarts follow one after the other.
async fn request_change(
    client: &Client,
    names: &Names<'_>,
    service: &Service,
    verb: Verb,
) -> anyhow::Result<ResolvedService> {
    let service = names.service(&service.spec.name).await?;
    match verb {
        Verb::Stop => request_stop(client, &service).await?,
        Verb::Restart if !service.stopped => {}
        Verb::Start | Verb::Restart => request_start(client, &service).await?,
    }
    Ok(service)
}

/// Stops a service, and waits until its containers have ended.
pub(crate) async fn stop(client: &Client, names: &Names<'_>, service: &ResolvedService) -> anyhow::Result<()> {
    require_whole_service(service, "stop")?;
    request_stop(client, service).await?;
    await_stop(names, service).await
}

async fn request_stop(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    client.post(&format!("/skep/v1/services/{}/stop", service.id)).await
}

async fn await_stop(names: &Names<'_>, service: &ResolvedService) -> anyhow::Result<()> {
    Watcher::new("skep ps")
        .poll(async |_| {
            let now = names.service(&service.id).await?;
            if now.containers.is_empty() {
                return Ok(Some(()));
            }
            anyhow::ensure!(now.stopped, "service {} was started again while it was stopping", service.name);
            Ok(None)
        })
        .await
}

/// Starts a service, and waits until its tasks run.
pub(crate) async fn start(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    require_whole_service(service, "start")?;
    request_start(client, service).await?;
    await_start(client, service).await
}

async fn request_start(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    client.post(&format!("/skep/v1/services/{}/start", service.id)).await
}

/// Waits for a service unless it has already run. `service` is its state before the start.
async fn await_start(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    if !service.stopped && !service.containers.is_empty() {
        return Ok(());
    }
    wait(client, service).await
}

/// Replaces the tasks of a service in a rolling update, or starts the service if it is stopped.
pub(crate) async fn restart(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    let found: Service = client.get(&format!("/services/{}", service.id)).await?;
    if found.stopped {
        return start(client, service).await;
    }
    let name = &service.name;
    anyhow::ensure!(
        found.spec.schedule.is_none(),
        "cannot restart {name}, which is a scheduled job: run it now with 'skep service trigger {name}'"
    );
    let mut spec = found.spec.clone();
    Arc::make_mut(&mut spec.task_template).force_update += 1;
    post_update_with_query(client, &found, &spec, RegistryAuthUpdate::Keep, "&keepImage=1").await?;
    wait(client, service).await
}

fn require_whole_service(service: &ResolvedService, verb: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        service.replica.is_none(),
        "cannot {verb} the single replica {}: {verb} the whole service, or use 'skep service scale'",
        full_name(service)
    );
    Ok(())
}

async fn wait(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    let options = WaitArgs { timeout: Some(START_TIMEOUT.into()), change: ServiceChange::Start, ..WaitArgs::default() };
    converge::wait(client, &service.name, &options).await
}

#[cfg(test)]
mod tests {
    use skep_api_types::application::ServiceStatus;
    use skep_model::schedule::Schedule;
    use skep_model::service::Dependency;
    use skep_model::{ServiceMode, ServiceSpec};

    use super::*;

    fn service(name: &str, dependencies: &[&str]) -> Service {
        let dependency = |name: &&str| Dependency { service: (*name).to_owned(), ..Dependency::default() };
        let depends_on = dependencies.iter().map(dependency).collect();
        Service { spec: ServiceSpec { name: name.into(), depends_on, ..ServiceSpec::default() }, ..Service::default() }
    }

    #[test]
    fn services_come_after_their_dependencies() {
        let all = vec![
            service("web", &["api", "gone"]),
            service("api", &["db"]),
            service("db", &[]),
            service("cache", &[]),
            service("egg", &["hen"]),
            service("hen", &["egg"]),
        ];
        let names = |stage: Vec<Service>| Vec::from_iter(stage.into_iter().map(|service| service.spec.name)).join(" ");
        assert_eq!(Vec::from_iter(in_stages(all).into_iter().map(names)), ["cache db", "api", "web", "egg hen"]);
    }

    #[test]
    fn application_pauses_its_schedules_and_repeats_no_job() {
        for (is_scheduled, state, expected) in [
            (false, ServiceState::Finished, [false, false, false]),
            (false, ServiceState::Starting, [true, false, false]),
            (false, ServiceState::Stopped, [true, false, false]),
            (true, ServiceState::Scheduled, [true, false, false]),
            (true, ServiceState::Stopped, [true, true, true]),
        ] {
            let mut job = Service { stopped: state == ServiceState::Stopped, ..service("job", &[]) };
            job.spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
            job.spec.schedule = is_scheduled.then(Schedule::default);
            let status = ServiceStatus { name: "job".into(), state, ..ServiceStatus::default() };
            let application = Application { services: vec![status], ..Application::default() };
            let verbs = [Verb::Stop, Verb::Start, Verb::Restart];
            assert_eq!(verbs.map(|verb| takes_part(&application, &job, verb)), expected, "{state:?}");
        }
    }
}
