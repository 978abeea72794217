//! Decides which requests have failed, for charts, problems and releases alike.
//!
//! A request has failed if it gets status 5xx, or waits too long for a task. Time in which the proxy waits for the client
//! never counts. A release has further excuses: a failed request only counts against it if the page has worked at some time,
//! or is the start page of its route. A scanner asks for pages that never have.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_manager_core::applications::failing_requests::{RequestSample, Requests, SAMPLE_PERIOD, SAMPLES_MAX};
use skep_model::Timestamp;
use skep_proxy::RequestRecord;

/// The number of services that are counted. A further one replaces the one whose last request is the oldest.
const SERVICES_MAX: usize = 500;
/// A page is forgotten after between this many and twice as many other pages of its service have worked.
const PAGES_MAX: usize = 1000;
/// A request hangs if it waits this long for a task.
const HANG_TIME: Duration = Duration::from_secs(10);
/// It also hangs if its client gives up after it has waited this long.
const ABANDONED_WAIT_MIN: Duration = Duration::from_millis(900);
/// The status in the record of a request whose client has given up.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The recent requests of this node's routes. They are only kept in memory.
#[derive(Debug, Default)]
pub struct RequestTally(Mutex<Tallies>);

#[derive(Debug, Default)]
struct Tallies {
    /// By the name of the service.
    services: BTreeMap<String, ServiceTally>,
    /// The failures that no sample has yet, by `HOST[/PATH]`.
    failures: BTreeMap<String, RouteFailures>,
}

/// The failed requests of a route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteFailures {
    pub count: u64,
    /// The part of `count` whose clients have given up. The proxy has counted no response for them.
    pub abandoned: u64,
}

#[derive(Debug, Default)]
struct ServiceTally {
    /// The host name in the first request.
    host: String,
    working: RecentPages,
    /// The pages that take their time on purpose, as for long polling.
    slow: RecentPages,
    /// The periods with requests, each with its start, oldest first.
    samples: VecDeque<(Timestamp, RequestSample)>,
}

/// A bounded set of the hashes of pages.
#[derive(Debug, Default)]
struct RecentPages {
    newer: HashSet<u64>,
    older: HashSet<u64>,
}

impl RecentPages {
    fn insert(&mut self, page: u64) {
        if self.newer.len() >= PAGES_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(page);
    }

    fn contains(&self, page: u64) -> bool {
        self.newer.contains(&page) || self.older.contains(&page)
    }
}

impl RequestTally {
    fn tallies(&self) -> MutexGuard<'_, Tallies> {
        self.0.lock()
    }

    pub fn add(&self, records: &[RequestRecord]) {
        let mut tallies = self.tallies();
        let Tallies { services, failures } = &mut *tallies;
        for record in records.iter().filter(|record| !record.route.is_empty()) {
            if !services.contains_key(&record.service) {
                // A renamed service must serve the pages of its predecessor.
                let of_host = services.values().filter(|tally| tally.host == record.host);
                let mut tally = ServiceTally { host: record.host.clone(), ..ServiceTally::default() };
                of_host.flat_map(|other| &other.working.newer).for_each(|&page| tally.working.insert(page));
                services.insert(record.service.clone(), tally);
            }
            let tally = services.get_mut(&record.service).expect("the service has a tally");
            let Some(has_failed) = tally.judge(record) else { continue };
            tally.count_for_release(record, has_failed);
            if has_failed {
                let of_route = failures.entry(record.route.clone()).or_default();
                of_route.count += 1;
                of_route.abandoned += u64::from(record.status == CLIENT_CLOSED_REQUEST);
            }
        }
        while services.len() > SERVICES_MAX {
            let idle = services.iter().min_by_key(|(_, tally)| tally.samples.back().map(|&(start, _)| start));
            let name = idle.expect("the map is not empty").0.clone();
            services.remove(&name);
        }
    }

    /// Returns the failed requests since the last call, by `HOST[/PATH]`.
    pub fn take_failures(&self) -> BTreeMap<String, RouteFailures> {
        std::mem::take(&mut self.tallies().failures)
    }

    /// Returns the samples of a service, oldest first.
    #[must_use]
    pub fn samples(&self, service: &str, now: Timestamp) -> Vec<RequestSample> {
        let services = &self.tallies().services;
        // A period is in the future if the clock was set back.
        let samples =
            services.get(service).into_iter().flat_map(|tally| &tally.samples).filter(|(start, _)| *start <= now);
        samples.map(|&(start, sample)| RequestSample { age_secs: now.since(start).as_secs(), ..sample }).collect()
    }
}

impl ServiceTally {
    /// Returns whether a request has failed, or `None` if it says nothing about the service.
    fn judge(&mut self, record: &RequestRecord) -> Option<bool> {
        let wait = record.task_wait?;
        let page = page(record);
        match record.status {
            500.. => Some(true),
            CLIENT_CLOSED_REQUEST => (wait >= ABANDONED_WAIT_MIN && !self.slow.contains(page)).then_some(true),
            404 if is_start_page(record) && self.working.contains(page) => Some(true),
            400.. => None,
            _ if !record.is_from_task => None,
            _ if wait < HANG_TIME => {
                self.working.insert(page);
                Some(false)
            }
            _ if is_start_page(record) => Some(true),
            _ => {
                self.slow.insert(page);
                None
            }
        }
    }

    /// Adds a request to the samples by which the leader judges a release, unless the release has an excuse.
    fn count_for_release(&mut self, record: &RequestRecord, has_failed: bool) {
        let is_start_page = is_start_page(record);
        // This is how a program announces its own maintenance (RFC 9110, section 15.6.4).
        let is_maintenance = record.status == 503 && record.is_from_task;
        let has_never_worked = has_failed && !is_start_page && !self.working.contains(page(record));
        if !record.counts_for_release || is_maintenance || has_never_worked {
            return;
        }

        let is_open = |start: Timestamp| record.time.since(start).max(start.since(record.time)) < SAMPLE_PERIOD;
        if !self.samples.back().is_some_and(|&(start, _)| is_open(start)) {
            if self.samples.len() >= SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back((record.time, RequestSample::default()));
        }
        let (_, sample) = self.samples.back_mut().expect("a period is open");
        sample.has_plain_failure |= has_failed && is_plain(record);
        sample.start_page_served += u64::from(is_start_page && !has_failed);
        sample.start_page_failed += u64::from(is_start_page && has_failed && is_plain(record));
        let requests = if has_failed { &mut sample.failed } else { &mut sample.served };
        requests.add(Requests { count: 1, only_client: Some(record.client) });
    }
}

/// Returns whether a request has no query, body, cookie or password to provoke an error.
fn is_plain(record: &RequestRecord) -> bool {
    record.method == "GET" && !record.has_query && !record.has_credentials
}

fn is_start_page(record: &RequestRecord) -> bool {
    record.method == "GET" && !record.has_query && record.is_start_page
}

/// Returns a hash that is the same for `/orders/17?page=2` and `/orders/18?page=3`.
fn page(record: &RequestRecord) -> u64 {
    let is_id = |segment: &str| {
        segment.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
            && segment.bytes().any(|byte| byte.is_ascii_digit())
    };
    let mut hasher = DefaultHasher::new();
    (&record.method, record.has_query).hash(&mut hasher);
    // Below a wildcard, only some hosts have a start page.
    record.is_start_page.then_some(&record.host).hash(&mut hasher);
    for segment in record.path.split('?').next().unwrap_or_default().split('/') {
        Some(segment).filter(|segment| !is_id(segment)).hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(path: &str, status: u16, latency_secs: u64) -> RequestRecord {
        RequestRecord {
            time: Timestamp::NEVER,
            id: String::new(),
            client: [10, 0, 0, 1].into(),
            method: "GET".into(),
            host: "shop.test".into(),
            path: path.into(),
            status,
            latency: Duration::from_secs(latency_secs),
            service: "web".into(),
            counts_for_release: true,
            is_from_task: true,
            is_start_page: path.split('?').next() == Some("/"),
            has_query: path.contains('?'),
            has_credentials: false,
            route: "shop.test".into(),
            task_wait: Some(Duration::from_secs(latency_secs)),
        }
    }

    #[test]
    fn renamed_service_inherits_the_pages_of_its_host() {
        let tally = RequestTally::default();
        tally.add(&[request("/cart", 200, 0), RequestRecord { service: "api".into(), ..request("/cart", 500, 0) }]);
        assert_eq!(tally.samples("api", Timestamp::NEVER)[0].failed.count, 1);
    }

    #[test]
    fn cookie_may_have_provoked_a_failure() {
        let tally = RequestTally::default();
        tally.add(&[RequestRecord { has_credentials: true, ..request("/", 500, 0) }]);
        let sample = tally.samples("web", Timestamp::NEVER)[0];
        assert_eq!((sample.failed.count, sample.has_plain_failure, sample.start_page_failed), (1, false, 0));
    }

    #[test]
    fn missing_start_page_only_counts_if_its_host_had_one() {
        let tally = RequestTally::default();
        let of_other_host = RequestRecord { host: "other.shop.test".into(), ..request("/", 404, 0) };
        tally.add(&[request("/", 404, 0), request("/", 200, 0), of_other_host, request("/", 404, 0)]);
        let sample = tally.samples("web", Timestamp::NEVER)[0];
        assert_eq!((sample.failed.count, sample.start_page_served, sample.start_page_failed), (1, 1, 1));
    }

    #[test]
    fn route_counts_all_failures_apart_from_long_polls_and_stalled_uploads() {
        let tally = RequestTally::default();
        let upload = RequestRecord { task_wait: None, ..request("/upload", 499, 5) };
        tally.add(&[request("/poll", 200, 20), request("/poll", 499, 5), upload]);
        assert_eq!(tally.take_failures(), [].into());
        tally.add(&[request("/new", 500, 0), request("/", 499, 5)]);
        assert_eq!(tally.take_failures()["shop.test"], RouteFailures { count: 2, abandoned: 1 });
    }

    #[test]
    fn only_failures_of_pages_that_visitors_use_are_counted() {
        for (record, failed) in [
            (request("/", 500, 0), 1),
            (request("/orders/18", 500, 0), 1),
            (request("/", 200, 20), 1),
            (request("/orders/18", 200, 20), 0),
            (request("/orders/18", 499, 2), 1),
            (RequestRecord { is_from_task: false, ..request("/", 503, 0) }, 1),
            (request("/orders/18", 499, 0), 0),
            (RequestRecord { task_wait: None, ..request("/orders/18", 499, 2) }, 0),
            (request("/orders/18", 404, 0), 0),
            (request("/orders/1'--", 500, 0), 0),
            (request("/wp-login.php", 500, 0), 0),
            (request("/?id='", 500, 0), 0),
            (request("/", 503, 0), 0),
            (RequestRecord { counts_for_release: false, ..request("/", 500, 0) }, 0),
        ] {
            let tally = RequestTally::default();
            tally.add(&[request("/orders/17", 200, 0), record.clone()]);
            let sample = tally.samples("web", Timestamp::NEVER)[0];
            assert_eq!((sample.served.count, sample.failed.count), (1, failed), "{record:?}");
        }
    }
}
