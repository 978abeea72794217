//! Counts the responses of each route.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::StatusCode;
use skep_model::Extensible;

/// The upper bounds of the buckets of [`RouteMetrics::latency_buckets`], in milliseconds.
pub const LATENCY_BOUNDS_MILLIS: [u64; 12] = [1, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000];

/// The counters of one route since the proxy started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct RouteMetrics {
    /// `HOST[/PATH]`.
    pub route: String,
    pub service: String,
    /// Number of responses with status 1xx to 5xx.
    pub status_classes: [u64; 5],
    /// Number of responses by the time until their headers. Not cumulative. The last has no bound.
    pub latency_buckets: [u64; 13],
    pub latency_sum: Duration,
}

/// The counters behind [`RouteMetrics`], which all threads update.
#[derive(Default)]
pub(crate) struct Counters {
    status_classes: [AtomicU64; 5],
    latency_buckets: [AtomicU64; 13],
    latency_sum_micros: AtomicU64,
}

impl Counters {
    pub(crate) fn record(&self, status: StatusCode, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let class = usize::from(status.as_u16() / 100).clamp(1, 5) - 1;
        let bucket = LATENCY_BOUNDS_MILLIS.partition_point(|bound| bound * 1000 < micros);
        self.status_classes[class].fetch_add(1, Ordering::Relaxed);
        self.latency_buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.latency_sum_micros.fetch_add(micros, Ordering::Relaxed);
    }

    pub(crate) fn read(&self, route: String, service: String) -> RouteMetrics {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        RouteMetrics {
            route,
            service,
            status_classes: self.status_classes.each_ref().map(load),
            latency_buckets: self.latency_buckets.each_ref().map(load),
            latency_sum: Duration::from_micros(load(&self.latency_sum_micros)),
        }
    }
}
