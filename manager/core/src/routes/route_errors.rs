//! Decides when the share of failed requests on a route has risen so much that it is a problem, and when that ends.
//!
//! The counts stay on the nodes. The store only has the decision, in [`Service::failing_routes`].

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::route::RouteErrors;
use skep_model::{NodeState, Service, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::outcome::Outcome;
use crate::routes;

/// The share of errors, in percent, that is a problem: three times the usual one, within these bounds.
const THRESHOLD_MIN: u64 = 5;
const THRESHOLD_MAX: u64 = 50;
/// The number of errors in one minute, or in five, below which the share may be chance.
const ERRORS_PER_MINUTE_MIN: u64 = 10;
const ERRORS_PER_FIVE_MINUTES_MIN: u64 = 5;
/// The lowest share, in percent, at which so few errors count.
const QUIET_THRESHOLD_MIN: u64 = 20;
/// The change of the share that is stored. Each change is an entry in Raft's log.
const PERCENT_STEP: u8 = 10;
/// The time after which [`RouteTraffic::last_minute`] has no request from before.
const MINUTE_WITH_MARGIN: Duration = Duration::from_secs(75);

/// The responses of a route in some period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub struct Responses {
    pub all: u64,
    /// The number of requests that have failed: they got status 5xx, or waited too long for a task.
    pub errors: u64,
}

impl Responses {
    pub const fn add(&mut self, other: Self) {
        self.all = self.all.saturating_add(other.all);
        self.errors = self.errors.saturating_add(other.errors);
    }

    fn percent(self) -> u64 {
        (self.errors.saturating_mul(100) / self.all.max(1)).min(100)
    }
}

/// The recent responses of a route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub struct RouteTraffic {
    pub last_minute: Responses,
    /// Includes `last_minute`.
    pub last_five_minutes: Responses,
    /// The rest of the last hour.
    pub earlier: Responses,
    /// Whether a node that serves the route has not reported its share.
    pub is_incomplete: bool,
}

impl RouteTraffic {
    pub const fn add(&mut self, other: Self) {
        self.last_minute.add(other.last_minute);
        self.last_five_minutes.add(other.last_five_minutes);
        self.earlier.add(other.earlier);
    }

    /// Returns the state of a route after this measurement.
    fn judge(self, before: Option<RouteErrors>, now: Timestamp) -> Option<RouteErrors> {
        let Self { last_minute: minute, last_five_minutes: five, earlier, is_incomplete } = self;
        let usual = before.map_or_else(|| earlier.percent(), |errors| errors.usual_percent.into());
        let threshold = (3 * usual).clamp(THRESHOLD_MIN, THRESHOLD_MAX);
        let latest = if minute.all >= ERRORS_PER_MINUTE_MIN { minute } else { five };
        if latest.percent() < threshold / 2 {
            // The proxy of a silent node may still answer the requests that the others do not see.
            return before.filter(|_| is_incomplete && latest.all < ERRORS_PER_MINUTE_MIN);
        }
        // On a quiet route, the errors of an outage would count for five minutes after its end.
        if minute.errors == 0 && minute.all >= ERRORS_PER_FIVE_MINUTES_MIN && !is_incomplete {
            return None;
        }
        let is_busy_and_bad = minute.errors >= ERRORS_PER_MINUTE_MIN && minute.percent() >= threshold;
        let is_quiet_and_bad = minute.errors > 0
            && five.errors >= ERRORS_PER_FIVE_MINUTES_MIN
            && five.percent() >= threshold.max(QUIET_THRESHOLD_MIN);
        let new = RouteErrors {
            since: now,
            percent: latest.percent() as u8,
            usual_percent: usual as u8,
            is_from_outage: false,
        };
        match before {
            Some(old) if old.percent.abs_diff(new.percent) >= PERCENT_STEP => {
                Some(RouteErrors { since: old.since, ..new })
            }
            Some(old) => Some(old),
            None => (is_busy_and_bad || is_quiet_and_bad).then_some(new),
        }
    }

    /// Like [`Self::judge`], but the errors of an outage end with it. `up_for` is `None` while no task runs.
    fn judge_with_outage(
        self,
        before: Option<RouteErrors>,
        up_for: Option<Duration>,
        now: Timestamp,
    ) -> Option<RouteErrors> {
        let Some(up_for) = up_for else {
            return self.judge(before, now).map(|errors| RouteErrors { is_from_outage: true, ..errors });
        };
        match before.filter(|errors| errors.is_from_outage) {
            Some(_) if up_for < MINUTE_WITH_MARGIN => before,
            Some(_) => Self { last_five_minutes: self.last_minute, ..self }.judge(None, now),
            None => self.judge(before, now),
        }
    }
}

/// Returns the time for which a service has had a running task.
fn up_for(tables: &Tables, service: &Service, now: Timestamp) -> Option<Duration> {
    let starts = tables.tasks_of_service(service.id).filter_map(|task| {
        let node = tables.nodes.get(task.node_id?).filter(|node| node.status.state == NodeState::Ready)?;
        Some(task.up_since()?.max(node.status.since))
    });
    starts.min().map(|start| now.since(start))
}

/// Updates the failing routes of all services. `traffic` has the sums of all nodes, by `HOST[/PATH]`.
pub(crate) fn observe(tables: &Tables, tx: &mut Transaction, traffic: &BTreeMap<String, RouteTraffic>) -> Outcome {
    for service in tables.services.iter().filter(|service| !service.removed) {
        let mut failing = BTreeMap::new();
        for address in service.served_routes().filter(|_| !service.stopped).map(|route| route.address()) {
            let before = service.failing_routes.get(&address).copied();
            let judge =
                |traffic: &RouteTraffic| traffic.judge_with_outage(before, up_for(tables, service, tx.at), tx.at);
            if let Some(errors) = traffic.get(&address).and_then(judge) {
                failing.insert(address, errors);
            }
        }
        if failing != service.failing_routes {
            tx.update(Service { failing_routes: failing, ..Service::clone(service) });
        }
    }
    Outcome::Done
}

/// Returns a problem for each failing route.
pub(crate) fn problems(tables: &Tables) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (service, route) in routes::all(tables).filter(|(service, _)| !service.failing_routes.is_empty()) {
        let address = route.address();
        let Some(errors) = service.failing_routes.get(&address).filter(|errors| !errors.is_from_outage) else {
            continue;
        };
        let name = &service.spec.name;
        let host = &route.host;
        let problem = Problem {
            evidence: vec![format!("in the hour before, it was {} %", errors.usual_percent)],
            services: vec![name.clone()],
            remedy: Remedy::run("Read the logs", format!("skep logs --since 10m {name}"))
                .then(format!("skep route logs --since 10m {host}")),
            ..Problem::new(format!("{} % of the requests to {address} fail", errors.percent))
        };
        let title = format!("requests to {address} fail");
        problems.push(problem.about(ProblemSubject::Service(service.id), ProblemKind::RouteErrors(address), title));
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each pair has the errors and all responses: of the last minute, the last five, and before.
    fn traffic(counts: [(u64, u64); 3]) -> RouteTraffic {
        let [last_minute, last_five_minutes, earlier] = counts.map(|(errors, all)| Responses { all, errors });
        RouteTraffic { last_minute, last_five_minutes, earlier, is_incomplete: false }
    }

    #[test]
    fn only_a_clear_rise_begins_a_problem_and_only_a_clear_fall_ends_it() {
        let open =
            RouteErrors { since: Timestamp::from_nanos(1), percent: 30, usual_percent: 0, is_from_outage: false };
        for (counts, begins, lasts) in [
            ([(30, 100), (30, 500), (0, 5000)], true, true),
            ([(2, 3), (6, 12), (0, 100)], true, true),
            // One visitor on a quiet site; a large site; a route that always has some errors.
            ([(2, 2), (2, 2), (0, 0)], false, true),
            ([(20, 10_000), (20, 50_000), (0, 500_000)], false, false),
            ([(12, 100), (55, 500), (500, 5000)], false, true),
            // A share just below the threshold; a recovery; no more visitors.
            ([(12, 300), (100, 1500), (0, 5000)], false, true),
            ([(1, 100), (300, 500), (0, 5000)], false, false),
            ([(0, 6), (40, 50), (0, 100)], false, false),
            ([(0, 0), (9, 10), (0, 0)], false, true),
            ([(0, 0), (0, 0), (9, 10)], false, false),
        ] {
            let now = Timestamp::from_nanos(2);
            assert_eq!(traffic(counts).judge(None, now).is_some(), begins, "{counts:?}");
            let since = traffic(counts).judge(Some(open), now).map(|errors| errors.since);
            assert_eq!(since, lasts.then_some(open.since), "{counts:?}");
        }
        let judge = |traffic: RouteTraffic| traffic.judge(Some(open), Timestamp::from_nanos(2)).map(|it| it.percent);
        assert_eq!(judge(RouteTraffic { is_incomplete: true, ..RouteTraffic::default() }), Some(30));
        assert_eq!(judge(traffic([(99, 100), (150, 500), (0, 0)])), Some(99));
    }

    #[test]
    fn errors_of_an_outage_are_no_problem_after_its_end() {
        let now = Timestamp::from_nanos(2);
        let failing = traffic([(6, 6), (9, 10), (0, 100)]);
        let during = failing.judge_with_outage(None, None, now);
        assert!(during.unwrap().is_from_outage);
        assert_eq!(failing.judge_with_outage(during, Some(Duration::from_secs(30)), now), during);

        let later = Some(MINUTE_WITH_MARGIN);
        assert_eq!(traffic([(0, 1), (9, 11), (0, 100)]).judge_with_outage(during, later, now), None);
        assert!(!failing.judge_with_outage(during, later, now).unwrap().is_from_outage);
    }
}
