//! Decides whether clearly more requests fail since a release than before it.
//!
//! The nodes only count the requests for pages that have worked at some time, so the inventions of a scanner do not
//! appear here. The counts stay on the nodes. The store only has the finding, in
//! [`MonitoringWindow::failing_requests`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_model::application::{FailingRequests, MonitoringWindow, ReleaseState};
use skep_model::{
    Application, Extensible, NodeState, Owner, Service, ServiceId, ServiceMode, Task, TaskState, Timestamp,
};
use skep_tables::{Key, Tables, Transaction};

use crate::outcome::Outcome;
use crate::queries::releases::{release, releases, services_of};
use skep_orchestrator::listening::{self, Novelty};

/// The length of a [`RequestSample`].
pub const SAMPLE_PERIOD: Duration = Duration::from_secs(5);
/// The number of samples that a node keeps for a service. A further one replaces the oldest.
pub const SAMPLES_MAX: usize = 720;

/// The number of failed requests that cause a rollback.
const FAILED_MIN: u64 = 10;
/// The number of periods over which they must be spread. A short burst causes no rollback.
const PERIODS_MIN: usize = 4;
/// The number of requests just before the release that show whether an outage had begun.
const LAST_REQUESTS: u64 = 20;
/// The rise of the share of failed requests, in percent, that counts if none failed before.
const RISE_MIN: u64 = 10;

/// The requests that a service has got in one [`SAMPLE_PERIOD`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub struct RequestSample {
    /// The time since the start of the period. Unlike a date, it does not depend on the node's clock.
    pub age_secs: u64,
    pub served: Requests,
    /// The requests that got status 5xx, or no answer in time.
    pub failed: Requests,
    /// Whether a plain `GET` has failed, which has no query, body, cookie or password to provoke an error.
    pub has_plain_failure: bool,
    /// The part of `served` that are plain requests for the start page of a route.
    pub start_page_served: u64,
    /// The same for `failed`.
    pub start_page_failed: u64,
}

/// A number of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub struct Requests {
    pub count: u64,
    /// Present if all of them came from this address.
    pub only_client: Option<IpAddr>,
}

impl Requests {
    pub fn add(&mut self, other: Self) {
        if self.count == 0 {
            *self = other;
        } else if other.count > 0 {
            self.count = self.count.saturating_add(other.count);
            self.only_client.take_if(|client| Some(*client) != other.only_client);
        }
    }
}

impl RequestSample {
    fn add(&mut self, other: Self) {
        self.served.add(other.served);
        self.failed.add(other.failed);
        self.has_plain_failure |= other.has_plain_failure;
        self.start_page_served = self.start_page_served.saturating_add(other.start_page_served);
        self.start_page_failed = self.start_page_failed.saturating_add(other.start_page_failed);
    }

    const fn count(self) -> u64 {
        self.served.count.saturating_add(self.failed.count)
    }

    fn failed_percent(self) -> u64 {
        self.failed.count.saturating_mul(100) / self.count().max(1)
    }
}

/// Returns the monitoring window in which the requests of an application count.
fn current_monitoring_window(application: &Application) -> Option<&MonitoringWindow> {
    let current = application.monitoring_windows.iter().find(|window| window.release == application.current);
    current.filter(|window| application.rollout.is_none() && window.fallback.is_some())
}

/// Returns the services whose requests the leader needs. An unchanged service counts, too: it may pass its requests on.
pub fn watched_services(tables: &Tables) -> Vec<&Arc<Service>> {
    let monitored = tables.applications.iter().filter(|application| current_monitoring_window(application).is_some());
    let services = monitored.flat_map(|application| services_of(tables, application));
    services.filter(|service| !service.spec.routes.is_empty()).collect()
}

/// Stores the findings for the current releases. `samples` are those of all nodes, in any order.
pub(crate) fn observe(
    tables: &Tables,
    tx: &mut Transaction,
    samples: &BTreeMap<ServiceId, Vec<RequestSample>>,
) -> Outcome {
    for application in tables.applications.iter() {
        let Some(window) = current_monitoring_window(application) else { continue };
        let judge =
            |service: &Arc<Service>| judge(tables, application, window, service, samples.get(&service.id)?, tx.at);
        let finding = services_of(tables, application).find_map(judge);
        if finding != window.failing_requests {
            let mut changed = Application::clone(application);
            for current in changed.monitoring_windows.iter_mut().filter(|other| other.release == window.release) {
                current.failing_requests.clone_from(&finding);
            }
            tx.update(changed);
        }
    }
    Outcome::Done
}

fn judge(
    tables: &Tables,
    application: &Application,
    window: &MonitoringWindow,
    service: &Service,
    samples: &[RequestSample],
    now: Timestamp,
) -> Option<FailingRequests> {
    let released_at = release(tables, application, window.release)?.meta.created_at;
    let failing = &window.fallback.as_ref()?.failing;
    let blamed_since = window.started_at.max(undisturbed_since(tables, service, failing, released_at, now)?);
    let mut failed_releases = releases(tables, application);
    failed_releases.retain(|release| matches!(release.state, ReleaseState::Failed(_)));

    // Add up the samples of the nodes, the latest period first. A failed release is no standard for this one.
    let mut before: BTreeMap<u64, RequestSample> = BTreeMap::new();
    let mut after: BTreeMap<u64, RequestSample> = BTreeMap::new();
    for sample in samples {
        let age = Duration::from_secs(sample.age_secs);
        let period = sample.age_secs / SAMPLE_PERIOD.as_secs();
        let ends_before = |time| age >= now.since(time) + SAMPLE_PERIOD;
        let starts_after = |time| age < now.since(time);
        if starts_after(blamed_since) {
            after.entry(period).or_default().add(*sample);
        } else if ends_before(released_at)
            && failed_releases
                .iter()
                .all(|failed| ends_before(failed.meta.created_at) || starts_after(failed.meta.updated_at))
        {
            before.entry(period).or_default().add(*sample);
        }
    }

    let before = baseline(before.into_values());
    let after = Vec::from_iter(after.into_values());
    let recent = rise(before, &after)?;
    let name = &service.spec.name;
    let cause = format!(
        "{} of the last {} requests to service {name} have failed or hung ({} %), and {} of {} before the release",
        recent.failed.count,
        recent.count(),
        recent.failed_percent(),
        before.failed.count,
        before.count()
    );
    Some(FailingRequests { service: name.clone(), cause, is_outage: recent.served.count == 0 })
}

/// Returns all requests before a release, or the last ones if more of these have failed.
fn baseline(latest_first: impl Iterator<Item = RequestSample>) -> RequestSample {
    let mut all = RequestSample::default();
    let mut last = RequestSample::default();
    for sample in latest_first {
        all.add(sample);
        if last.count() < LAST_REQUESTS {
            last.add(sample);
        }
    }
    if last.failed_percent() > all.failed_percent() { last } else { all }
}

/// Returns the latest requests if enough of them have failed, and if their share is clearly higher than `before`.
fn rise(before: RequestSample, latest_first: &[RequestSample]) -> Option<RequestSample> {
    // A service that has recovered was only warming up. The latest period is not complete yet.
    latest_first.iter().take(2).find(|sample| sample.failed.count > 0)?;

    let mut recent = RequestSample::default();
    let mut periods = 0;
    let mut samples = latest_first.iter();
    while recent.failed.count < FAILED_MIN || periods < PERIODS_MIN {
        let sample = samples.next()?;
        recent.add(*sample);
        periods += usize::from(sample.failed.count > 0);
    }

    // The only client with errors provokes them if all others are content, or if only its own input fails.
    let client = recent.failed.only_client;
    // Behind a CDN, all visitors can have one address, while a monitor with another one gets its own page.
    let has_lost_start_page =
        before.start_page_served > 0 && recent.start_page_failed > 0 && recent.start_page_served == 0;
    let are_others_content = recent.served.count > 0 && recent.served.only_client != client && !has_lost_start_page;
    let is_provoked = client.is_some() && (are_others_content || !recent.has_plain_failure);
    let usual = before.failed_percent();
    let threshold = RISE_MIN + (2 * usual).min(u64::midpoint(usual, 100));
    (!is_provoked && recent.failed_percent() >= threshold).then_some(recent)
}

/// Returns the possible dependencies of an owner's services. Most files do not declare all dependencies, so each
/// service in the application and its networks counts.
pub(super) fn reachable_services(tables: &Tables, owner: Owner) -> impl Iterator<Item = &Arc<Service>> {
    tables.services.iter().filter(move |other| {
        let is_joined =
            |network: &String| other.spec.task_template.networks.iter().any(|joined| joined.target == *network);
        let reaches = |own: &Arc<Service>| {
            own.spec.task_template.networks.iter().any(|network| is_joined(&network.target))
                || own.spec.routes.iter().any(|route| route.is_authenticated_by(&other.spec.name))
        };
        other.owner == owner || tables.services.find(Key::Owner(owner)).any(reaches)
    })
}

/// Returns the time since which everything that a service can reach has been running, or `None` if something is down.
/// `failing` are the services that were failing before the release.
fn undisturbed_since(
    tables: &Tables,
    service: &Service,
    failing: &BTreeSet<String>,
    released_at: Timestamp,
    now: Timestamp,
) -> Option<Timestamp> {
    let mut since = Timestamp::NEVER;
    for other in reachable_services(tables, service.owner).filter(|other| !other.spec.mode.is_job()) {
        let tasks = || tables.tasks_of_service(other.id);
        // The restarts of these services are no news.
        let was_failing = failing.contains(&other.spec.name);
        let is_periodic =
            tables.runs_of_service(other.id).filter(|run| run.status.state == TaskState::Complete).count() >= 2;
        if was_failing || is_periodic {
            continue;
        }

        let up_since = |task: &Arc<Task>| {
            let node = tables.nodes.get(task.node_id?).filter(|node| node.status.state == NodeState::Ready)?;
            let is_up = task.is_runnable()
                && task.is_serving()
                && listening::closed_port(&other.spec, other.previous_spec.as_ref(), task, Novelty::Spec, now)
                    .is_none();
            is_up.then(|| task.meta.updated_at.max(node.status.since))
        };
        let is_off = other.stopped || other.spec.mode == ServiceMode::Replicated { replicas: 0 };
        let has_finished = !is_off
            && tasks()
                .max_by_key(|task| task.meta.created_at)
                .is_some_and(|task| task.status.state == TaskState::Complete);
        let has_changed = other.meta.updated_at > released_at
            || tasks().any(|task| task.meta.updated_at > released_at || task.status.state == TaskState::Running);
        match tasks().filter_map(up_since).min() {
            Some(start) => since = since.max(start),
            // The release before has done without this service, too.
            None if has_finished || !has_changed => {}
            None => return None,
        }
    }
    Some(since)
}
