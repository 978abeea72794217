//! Measures the node, the containers of its tasks, and its routes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;
use std::{fs, io};

use parking_lot::Mutex;
use skep_api_types::monitoring::{MetricKind, MetricRange, MetricValues, Series};
use skep_engine::{ContainerState, Engine};
use skep_manager_core::routes::route_errors::{Responses, RouteTraffic};
use skep_proxy::RouteMetrics;
use skep_worker::SERVICE_NAME_LABEL;

use crate::history::History;
use crate::request_tally::RouteFailures;

/// The length of a tick in `/proc/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Values in the order of [`MetricKind`]. Those that become rates are totals here.
type Counters = [f64; 6];

/// The usage of a service on this node. Apart from the memory, these are totals since the daemon started.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ServiceTotals {
    pub cpu_seconds: f64,
    pub memory_bytes: f64,
    pub disk_bytes: f64,
    pub received_bytes: f64,
    pub sent_bytes: f64,
    pub restarts: f64,
}

/// Turns the counters of the kernel and of the proxy into samples.
#[derive(Debug)]
pub struct Collector {
    history: History,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The time of the last reading.
    at: Option<Instant>,
    /// The last reading of each container, each route and the node.
    readings: BTreeMap<(MetricKind, String), Counters>,
    services: BTreeMap<String, Counters>,
    node: Option<MetricValues>,
    /// The time and the responses of each route's samples in the last hour, oldest first.
    responses: BTreeMap<String, VecDeque<(u64, Responses)>>,
}

/// Returns whether a value is a level, such as the memory in use, and not a counter.
fn is_level(kind: MetricKind, index: usize) -> bool {
    matches!((kind, index), (MetricKind::Node, 1 | 2) | (MetricKind::Service, 1))
}

impl Collector {
    #[must_use]
    pub fn new(history: History) -> Self {
        Self { history, state: Mutex::default() }
    }

    #[must_use]
    pub const fn history(&self) -> &History {
        &self.history
    }

    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the latest sample of the node.
    #[must_use]
    pub fn node(&self) -> Option<MetricValues> {
        self.state().node
    }

    /// Returns the totals of the services that have containers on this node, by their names.
    #[must_use]
    pub fn services(&self) -> BTreeMap<String, ServiceTotals> {
        let totals = |[cpu_seconds, memory_bytes, disk_bytes, received_bytes, sent_bytes, restarts]: Counters| {
            ServiceTotals { cpu_seconds, memory_bytes, disk_bytes, received_bytes, sent_bytes, restarts }
        };
        self.state().services.iter().map(|(name, counters)| (name.clone(), totals(*counters))).collect()
    }

    /// Returns the recent responses of this node's routes, by `HOST[/PATH]`. `now` is in seconds since 1970.
    #[must_use]
    pub fn traffic(&self, now: u64) -> BTreeMap<String, RouteTraffic> {
        let mut all: BTreeMap<String, RouteTraffic> = BTreeMap::new();
        for (route, samples) in &self.state().responses {
            let traffic = all.entry(route.clone()).or_default();
            for &(time, responses) in samples {
                let age = now.saturating_sub(time);
                if age < 60 {
                    traffic.last_minute.add(responses);
                }
                if age < 300 { &mut traffic.last_five_minutes } else { &mut traffic.earlier }.add(responses);
            }
        }
        all
    }

    /// Returns the samples of a route that an earlier daemon has taken in the last hour.
    fn stored_responses(&self, route: &str, now: u64) -> VecDeque<(u64, Responses)> {
        let Series { start, step, points, .. } = self.history.read(MetricKind::Route, route, MetricRange::Hour, now);
        let count = |rate: f32| (rate * step as f32).round() as u64;
        let points = (0..).zip(points).filter_map(|(index, values)| Some((start + index * step, values?)));
        points.map(|(time, values)| (time, Responses { all: count(values[0]), errors: count(values[1]) })).collect()
    }

    /// Reads all counters, and stores their change since the last call. Blocks. `exits` are the tasks of
    /// each service that have ended since then, `failures` the failed requests of each route, and `now` is in seconds since 1970. `routes` is `None`
    /// if the proxy has not answered.
    pub fn sample(
        &self,
        engine: &Engine,
        routes: Option<&[RouteMetrics]>,
        exits: &BTreeMap<String, u64>,
        failures: &BTreeMap<String, RouteFailures>,
        now: u64,
    ) -> io::Result<()> {
        let readings = read_all(engine, routes.unwrap_or_default());
        let mut state = self.state();
        let before = std::mem::take(&mut state.readings);
        state.readings.extend(
            before
                .iter()
                .filter(|((kind, _), _)| routes.is_none() && *kind == MetricKind::Route)
                .map(|(key, it)| (key.clone(), *it)),
        );
        let seconds = state.at.replace(Instant::now()).map(|at| at.elapsed().as_secs_f64());
        let mut changes: BTreeMap<(MetricKind, String), Counters> = BTreeMap::new();
        for (kind, name, source, counters) in readings {
            let old = before.get(&(kind, source.clone())).copied().unwrap_or_default();
            for (index, change) in changes.entry((kind, name)).or_default().iter_mut().enumerate() {
                // A counter that falls has started again.
                let is_new = is_level(kind, index) || counters[index] < old[index] && kind == MetricKind::Route;
                *change += if is_new { counters[index] } else { (counters[index] - old[index]).max(0.0) };
            }
            state.readings.insert((kind, source), counters);
        }
        for (service, count) in exits {
            for key in [(MetricKind::Service, service.clone()), (MetricKind::Node, String::new())] {
                changes.entry(key).or_default()[5] += *count as f64;
            }
        }
        for (route, failures) in failures {
            let [requests, failed, ..] = changes.entry((MetricKind::Route, route.clone())).or_default();
            *failed = failures.count as f64;
            *requests = failed.max(*requests + failures.abandoned as f64);
        }
        for (_, route) in changes.keys().filter(|(kind, _)| *kind == MetricKind::Route) {
            state.responses.entry(route.clone()).or_insert_with(|| self.stored_responses(route, now));
        }
        let Some(seconds) = seconds else { return Ok(()) };
        let rates = |kind, change: &Counters| -> MetricValues {
            std::array::from_fn(|index| (change[index] / if is_level(kind, index) { 1.0 } else { seconds }) as f32)
        };
        state.node = changes.get(&(MetricKind::Node, String::new())).map(|change| rates(MetricKind::Node, change));
        for ((_, route), change) in changes.iter().filter(|((kind, _), _)| *kind == MetricKind::Route) {
            let responses = Responses { all: change[0] as u64, errors: change[1] as u64 };
            state.responses.entry(route.clone()).or_default().push_back((now, responses));
        }
        state.responses.retain(|_, samples| {
            samples.retain(|(time, _)| now.abs_diff(*time) < 3600);
            !samples.is_empty()
        });
        let totals = std::mem::take(&mut state.services);
        for ((_, name), change) in changes.iter().filter(|((kind, _), _)| *kind == MetricKind::Service) {
            let old = totals.get(name).copied().unwrap_or_default();
            let add =
                |index: usize| change[index] + if is_level(MetricKind::Service, index) { 0.0 } else { old[index] };
            state.services.insert(name.clone(), std::array::from_fn(add));
        }
        drop(state);
        changes.iter().try_for_each(|((kind, name), change)| self.history.add(*kind, name, now, rates(*kind, change)))
    }
}

/// Returns the counters of each source, with the object to which they belong and the source's own name.
fn read_all(engine: &Engine, routes: &[RouteMetrics]) -> Vec<(MetricKind, String, String, Counters)> {
    let mut all = vec![(MetricKind::Node, String::new(), String::new(), read_node(engine))];
    for container in engine.containers().list() {
        let Some(service) = container.config.labels.get(SERVICE_NAME_LABEL) else { continue };
        let ContainerState::Running(running) = &container.state else { continue };
        let Ok(usage) = engine.containers().counters(&container.id).map(|counters| counters.totals()) else { continue };
        let has_own_network = !matches!(
            container.config.network,
            skep_engine::NetworkMode::Host | skep_engine::NetworkMode::Container(_)
        );
        let [received, sent] = read_network(&running.pid.to_string(), |name| has_own_network && name != "lo");
        let counters =
            [usage.cpu_nanos as f64 / 1e9, usage.memory_bytes as f64, usage.disk_bytes as f64, received, sent, 0.0];
        all.push((MetricKind::Service, service.clone(), container.id.clone(), counters));
    }
    for RouteMetrics { route, service, status_classes, latency_sum, .. } in routes {
        let requests = status_classes.iter().sum::<u64>() as f64;
        let counters = [requests, 0.0, latency_sum.as_secs_f64(), 0.0, 0.0, 0.0];
        all.push((MetricKind::Route, route.clone(), format!("{route} {service}"), counters));
    }
    all
}

fn numbers(line: &str) -> Vec<f64> {
    line.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn read_node(engine: &Engine) -> Counters {
    let [stat, memory] = ["/proc/stat", "/proc/meminfo"].map(|path| fs::read_to_string(path).unwrap_or_default());
    // The fourth and fifth number are the idle time. Those after the eighth repeat others (proc(5)).
    let ticks = numbers(stat.lines().next().unwrap_or_default()).into_iter().take(8).enumerate();
    let busy: f64 = ticks.filter(|(index, _)| !matches!(index, 3 | 4)).map(|(_, ticks)| ticks).sum();
    let bytes =
        |name: &str| memory.lines().filter(|line| line.starts_with(name)).flat_map(numbers).sum::<f64>() * 1024.0;
    let is_physical = |name: &str| ["eth", "en", "wl", "ib", "venet"].iter().any(|prefix| name.starts_with(prefix));
    let [received, sent] = read_network("thread-self", |name| is_physical(name) && !name.contains('.'));
    let disk = skep_worker::disk_usage(engine.data_dir()).used.0 as f64;
    [busy / TICKS_PER_SECOND, bytes("MemTotal:") - bytes("MemAvailable:"), disk, received, sent, 0.0]
}

/// Returns the bytes that the selected interfaces of a process have received and sent.
fn read_network(process: &str, is_selected: impl Fn(&str) -> bool) -> [f64; 2] {
    let table = fs::read(format!("/proc/{process}/net/dev")).unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let rows = table.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| is_selected(name.trim()));
    let rows: Vec<Vec<f64>> = rows.map(|(_, counts)| numbers(counts)).collect();
    [0, 8].map(|column| rows.iter().filter_map(|row| row.get(column)).sum::<f64>() + 0.0)
}
