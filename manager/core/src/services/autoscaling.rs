//! Adjusts the number of replicas of services to their load.
//!
//! The rule is that of Kubernetes' horizontal pod autoscaler: a service needs as many replicas as bring
//! its average load down to the target. It grows at once, and shrinks only after [`SHRINK_DELAY`].

use std::time::Duration;

use skep_model::scaling::{Autoscale, ScalingStatus};
use skep_model::{Extensible, Service, ServiceId, ServiceMode, TaskState, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::outcome::Outcome;

/// A load that differs from the target by at most this share changes nothing.
const TOLERANCE: f64 = 0.1;
/// Time for which a service must have needed fewer replicas before it shrinks.
const SHRINK_DELAY: Duration = Duration::from_secs(5 * 60);
/// Time for which all tasks must have run before the load counts. Samples take 15 s, and many programs
/// are busy while they start.
const WARM_UP: Duration = Duration::from_secs(30);
/// A service at most doubles in one step, but may always grow by this number.
const STEP_MIN: u64 = 4;

/// The load of all tasks of a service together.
#[derive(Clone, Copy, Debug, PartialEq, Extensible)]
pub struct ServiceLoad {
    pub service: ServiceId,
    /// The number of CPUs in use.
    pub cpus: f32,
    /// The requests per second of its routes.
    pub requests: f32,
    /// False if a node has not answered. The load may then be higher.
    pub is_complete: bool,
}

/// Writes the services whose number of replicas or whose [`ScalingStatus`] changes.
pub(crate) fn scale(tables: &Tables, tx: &mut Transaction, loads: &[ServiceLoad]) -> Outcome {
    for load in loads {
        let Some(service) = tables.services.get(load.service).filter(|service| !service.removed && !service.stopped)
        else {
            continue;
        };
        let (Some(limits), ServiceMode::Replicated { replicas }) = (service.spec.autoscale, service.spec.mode) else {
            continue;
        };
        let Some(can_grow) = is_measurable(tables, service, replicas, tx.at) else { continue };
        let (count, scaling) =
            decide(&limits, replicas, can_grow, &need(service, &limits, load), &service.scaling, tx.at);
        if (count, &scaling) != (replicas, &service.scaling) {
            let mut service = Service { scaling, ..Service::clone(service) };
            service.spec.mode = ServiceMode::Replicated { replicas: count };
            tx.update(service);
        }
    }
    Outcome::Done
}

/// Returns `None` if the load says nothing about the service at the moment, or if a user has scaled it to
/// zero. Otherwise returns whether all its replicas run.
fn is_measurable(tables: &Tables, service: &Service, replicas: u64, now: Timestamp) -> Option<bool> {
    let application = tables.application(service.owner);
    let is_changing = service.update_status.as_ref().is_some_and(|update| update.state.is_in_progress())
        || application.is_some_and(|application| application.rollout.is_some());
    let running = tables
        .tasks_of_service(service.id)
        .filter(|task| task.is_runnable() && task.status.state == TaskState::Running);
    let starts: Vec<Timestamp> = running.filter_map(|task| task.running_since).collect();
    let is_warm = starts.iter().max().is_some_and(|&newest| now.end_of_wait(newest, WARM_UP).is_none());
    (replicas > 0 && is_warm && !is_changing).then_some(starts.len() as u64 >= replicas)
}

/// The number of replicas at which the load would be exactly the target.
struct Need {
    replicas: f64,
    /// The load and the target, for users.
    reason: String,
    is_complete: bool,
}

/// Returns the higher need of the two targets.
fn need(service: &Service, limits: &Autoscale, load: &ServiceLoad) -> Need {
    let resources = &service.spec.task_template.resources;
    let sizes =
        [Some(resources.reserved().nano_cpus.0), resources.limits.as_ref().map(|resources| resources.nano_cpus.0)];
    let size = sizes.into_iter().flatten().find(|&nanos| nanos > 0).map_or(1.0, |nanos| nanos as f64 / 1e9);
    let cpus = f64::from(load.cpus);
    let requests = f64::from(load.requests);
    let by_cpu = limits.cpu_percent.map(|percent| {
        let target = size * percent / 100.0;
        (cpus / target, format!("it used {cpus:.3} CPUs, and the target is {target:.3} per task"))
    });
    let by_requests = limits.requests.map(|target| {
        (requests / target, format!("it got {requests:.0} requests per second, and the target is {target} per task"))
    });
    let (replicas, reason) =
        by_cpu.into_iter().chain(by_requests).max_by(|a, b| a.0.total_cmp(&b.0)).unwrap_or_default();
    Need { replicas, reason, is_complete: load.is_complete && replicas.is_finite() }
}

/// Returns the new number of replicas, and the new status.
fn decide(
    limits: &Autoscale,
    replicas: u64,
    can_grow: bool,
    need: &Need,
    before: &ScalingStatus,
    now: Timestamp,
) -> (u64, ScalingStatus) {
    let is_near = (need.replicas / replicas as f64 - 1.0).abs() <= TOLERANCE;
    let needed = if is_near { replicas } else { need.replicas.ceil() as u64 };
    let wanted = needed.min(replicas + replicas.max(STEP_MIN)).clamp(limits.min, limits.max);
    let mut status = ScalingStatus { surplus: None, blocker: None, ..before.clone() };
    let mut count = replicas;
    if !(limits.min..=limits.max).contains(&replicas) || (wanted > replicas && can_grow) {
        count = wanted;
    } else if wanted > replicas {
        status.blocker = Some("it needs more replicas, but some of the present ones do not run".to_owned());
    } else if needed > limits.max {
        status.blocker = Some("it needs more replicas than its maximum".to_owned());
    } else if !need.is_complete {
        status.blocker = Some("it does not shrink, because a node has not reported its load".to_owned());
    } else if wanted < replicas {
        let (since, peak) = before.surplus.map_or((now, wanted), |(since, peak)| (since, peak.max(wanted)));
        match now.end_of_wait(since, SHRINK_DELAY) {
            Some(_) => status.surplus = Some((since, peak)),
            None => count = peak.min(replicas),
        }
    }
    if count != replicas {
        status.last_change = Some(format!("scaled from {replicas} to {count} replicas, because {}", need.reason));
        status.changed_at = now;
    }
    (count, status)
}

/// Explains the number of replicas of an autoscaled service. The list is empty for other services.
#[must_use]
pub fn explain(service: &Service, now: Timestamp) -> Vec<String> {
    let Some(Autoscale { min, max, cpu_percent, requests }) = service.spec.autoscale else { return Vec::new() };
    let targets = [
        cpu_percent.map(|target| format!("{target} % CPU")),
        requests.map(|target| format!("{target} requests per second")),
    ];
    let targets = Vec::from_iter(targets.into_iter().flatten()).join(" and ");
    let name = &service.spec.name;
    let status = &service.scaling;
    let mut lines = vec![format!("service {name} scales between {min} and {max} replicas, for {targets} per task")];
    if service.spec.mode == (ServiceMode::Replicated { replicas: 0 }) {
        lines.push("autoscaling is paused while the service has 0 replicas".to_owned());
    }
    if let Some(change) = &status.last_change {
        lines.push(format!("{} min ago, it was {change}", now.since(status.changed_at).as_secs() / 60));
    }
    lines.extend(status.surplus.map(|(since, peak)| {
        let minutes = since.plus(SHRINK_DELAY).since(now).as_secs().div_ceil(60);
        format!("it shrinks to {peak} in {minutes} min, if the load stays low")
    }));
    lines.extend(status.blocker.clone());
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the numbers of replicas after each of `needs`, which are one minute apart.
    fn run(mut replicas: u64, needs: &[f64], is_complete: bool) -> Vec<u64> {
        let (limits, mut status) = ("min=2,max=20,cpu=70".parse().unwrap(), ScalingStatus::default());
        let steps = (1..).zip(needs).map(|(minute, &need)| {
            let (need, now) = (
                Need { replicas: need, reason: String::new(), is_complete },
                Timestamp::NEVER.plus(minute * Duration::from_secs(60)),
            );
            (replicas, status) = decide(&limits, replicas, true, &need, &status, now);
            replicas
        });
        steps.collect()
    }

    #[test]
    fn service_grows_at_once_in_limited_steps_and_ignores_small_differences() {
        assert_eq!(run(2, &[2.1, 2.5, 100.0, 100.0, 100.0], true), [2, 3, 7, 14, 20]);
    }

    #[test]
    fn service_shrinks_to_the_highest_need_of_the_last_five_minutes() {
        assert_eq!(run(10, &[1.0, 5.5, 1.0, 1.0, 1.0, 1.0, 0.0], true), [10, 10, 10, 10, 10, 6, 6]);
        assert_eq!(run(10, &[1.0, 1.0, 1.0, 10.0, 1.0, 1.0, 1.0], true), [10; 7]);
        assert_eq!(run(3, &[0.0; 6], true), [3, 3, 3, 3, 3, 2]);
    }

    #[test]
    fn service_does_not_shrink_without_the_load_of_all_nodes() {
        assert_eq!(run(10, &[1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 15.0], false), [10, 10, 10, 10, 10, 10, 15]);
    }
}
