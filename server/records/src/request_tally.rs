//! Counts the requests by which the leader judges a release (ADR 83).
//!
//! A failed request only counts if its page has worked at some time, or is the start page of its route. A scanner asks
//! for pages that never have.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use skep_manager_core::applications::failing_requests::{RequestSample, Requests, SAMPLE_PERIOD, SAMPLES_MAX};
use skep_model::Timestamp;
use skep_proxy::RequestRecord;

/// The number of services that are counted. A further one replaces the one whose last request is the oldest.
const SERVICES_MAX: usize = 500;
/// A page is forgotten after between this many and twice as many other pages of its service have worked.
const PAGES_MAX: usize = 1000;
/// A request hangs if its response takes this long.
const HANG_TIME: Duration = Duration::from_secs(10);
/// It also hangs if its client gives up after at least this long.
const PATIENCE_MIN: Duration = Duration::from_millis(900);
/// The status in the record of a request whose client has given up.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The recent requests of this node's routes, by the name of their service. They are only kept in memory.
#[derive(Debug, Default)]
pub struct RequestTally(Mutex<BTreeMap<String, ServiceTally>>);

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
    fn services(&self) -> MutexGuard<'_, BTreeMap<String, ServiceTally>> {
        self.0.lock().expect("no thread panics while holding the lock")
    }

    pub fn add(&self, records: &[RequestRecord]) {
        let mut services = self.services();
        for record in records.iter().filter(|record| record.counts_for_release) {
            match services.get_mut(&record.service) {
                Some(tally) => tally.add(record),
                None => {
                    // A renamed service must serve the pages of its predecessor.
                    let of_host = services.values().filter(|tally| tally.host == record.host);
                    let mut tally = ServiceTally { host: record.host.clone(), ..ServiceTally::default() };
                    of_host.flat_map(|other| &other.working.newer).for_each(|&page| tally.working.insert(page));
                    tally.add(record);
                    services.insert(record.service.clone(), tally);
                }
            }
        }
        while services.len() > SERVICES_MAX {
            let idle = services.iter().min_by_key(|(_, tally)| tally.samples.back().map(|&(start, _)| start));
            let name = idle.expect("the map is not empty").0.clone();
            services.remove(&name);
        }
    }

    /// Returns the samples of a service, oldest first.
    #[must_use]
    pub fn samples(&self, service: &str, now: Timestamp) -> Vec<RequestSample> {
        let services = self.services();
        // A period is in the future if the clock was set back.
        let samples =
            services.get(service).into_iter().flat_map(|tally| &tally.samples).filter(|(start, _)| *start <= now);
        samples.map(|&(start, sample)| RequestSample { age_secs: now.since(start).as_secs(), ..sample }).collect()
    }
}

impl ServiceTally {
    fn add(&mut self, record: &RequestRecord) {
        let page = page(record);
        let is_plain = record.method == "GET" && !record.has_query;
        let is_start_page = is_plain && record.is_start_page;
        let is_lost = is_start_page && record.status == 404 && self.working.contains(page);
        let Some(has_failed) = has_failed(record).or_else(|| is_lost.then_some(true)) else { return };
        if !has_failed {
            self.working.insert(page);
        } else if !is_start_page {
            if record.status < 400 {
                self.slow.insert(page);
            }
            if !self.working.contains(page) || record.status < 500 && self.slow.contains(page) {
                return;
            }
        }

        let is_open = |start: Timestamp| record.time.since(start).max(start.since(record.time)) < SAMPLE_PERIOD;
        if !self.samples.back().is_some_and(|&(start, _)| is_open(start)) {
            if self.samples.len() >= SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back((record.time, RequestSample::default()));
        }
        let (_, sample) = self.samples.back_mut().expect("a period is open");
        sample.has_plain_failure |= has_failed && is_plain;
        sample.start_page_served += u64::from(is_start_page && !has_failed);
        sample.start_page_failed += u64::from(is_start_page && has_failed);
        let requests = if has_failed { &mut sample.failed } else { &mut sample.served };
        requests.add(Requests { count: 1, only_client: Some(record.client) });
    }
}

/// Returns whether a request has failed or hung, or `None` if it says nothing about the service.
fn has_failed(record: &RequestRecord) -> Option<bool> {
    match record.status {
        // This is how a program announces its own maintenance (RFC 9110, section 15.6.4).
        503 if record.is_from_task => None,
        500.. => Some(true),
        CLIENT_CLOSED_REQUEST if record.latency >= PATIENCE_MIN => Some(true),
        // The time of other methods includes the client's upload.
        ..400 if record.is_from_task => Some(record.latency >= HANG_TIME && record.method == "GET"),
        _ => None,
    }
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
        }
    }

    #[test]
    fn renamed_service_inherits_the_pages_of_its_host() {
        let tally = RequestTally::default();
        tally.add(&[request("/cart", 200, 0), RequestRecord { service: "api".into(), ..request("/cart", 500, 0) }]);
        assert_eq!(tally.samples("api", Timestamp::NEVER)[0].failed.count, 1);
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
    fn only_failures_of_pages_that_visitors_use_are_counted() {
        for (record, failed) in [
            (request("/", 500, 0), 1),
            (request("/orders/18", 500, 0), 1),
            (request("/", 200, 20), 1),
            (request("/orders/18", 200, 20), 0),
            (request("/orders/18", 499, 2), 1),
            (RequestRecord { is_from_task: false, ..request("/", 503, 0) }, 1),
            (request("/orders/18", 499, 0), 0),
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
