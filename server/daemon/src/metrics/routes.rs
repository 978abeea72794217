//! Metrics of routes: the requests that this node's proxy has answered, and the certificates.

use std::fmt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use skep_manager::Manager;
use skep_manager_core::routes::{self, certificates};
use skep_model::{Timestamp, with_causes};
use skep_proxy::{LATENCY_BOUNDS_MILLIS, RouteMetrics};

/// Time-out for reading the proxy's counters. Otherwise, the response only has the others.
const PROXY_TIMEOUT: Duration = Duration::from_secs(2);
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Registers the end of each certificate that a route uses.
pub(super) fn register_certificates(manager: &Manager, registry: &mut Registry) {
    let tables = manager.stale_view();
    let now = Timestamp::from_system(SystemTime::now());
    let ends = Family::<[(&str, String); 1], Gauge>::default();
    for route in routes::served(&tables) {
        if let Some(end) = certificates::status(&tables, route, now).not_after {
            ends.get_or_create(&[("host", route.host.clone())]).set(end.as_nanos() / 1_000_000_000);
        }
    }
    registry.register("skep_certificate_expiry_timestamp_seconds", "End of the certificate of a host", ends);
}

/// Registers the counters of the proxy in `dir`, if one runs.
pub(super) async fn register_requests(dir: &Path, registry: &mut Registry) {
    let counters = tokio::time::timeout(PROXY_TIMEOUT, skep_proxy::metrics(dir)).await;
    match counters.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(routes) if routes.is_empty() => {}
        Ok(routes) => registry.register_collector(Box::new(RequestCounters(routes))),
        Err(error) => tracing::warn!(error = with_causes(&error), "cannot read the metrics of the proxy"),
    }
}

#[derive(Debug)]
struct RequestCounters(Vec<RouteMetrics>);

impl Collector for RequestCounters {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Requests that this node has answered.";
        let mut requests = encoder.encode_descriptor("skep_route_requests", help, None, MetricType::Counter)?;
        for RouteMetrics { route, service, status_classes, .. } in &self.0 {
            for (status, count) in STATUS_CLASSES.into_iter().zip(status_classes) {
                let labels = [("route", route.as_str()), ("service", service.as_str()), ("status", status)];
                requests.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(count, None)?;
            }
        }
        let name = "skep_route_request_duration_seconds";
        let help = "Time until the headers of the response.";
        let mut durations = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        let bounds = LATENCY_BOUNDS_MILLIS.map(|millis| Duration::from_millis(millis).as_secs_f64());
        for RouteMetrics { route, service, latency_buckets, latency_sum, .. } in &self.0 {
            let buckets: Vec<_> = bounds.into_iter().chain([f64::INFINITY]).zip(*latency_buckets).collect();
            let labels = [("route", route.as_str()), ("service", service.as_str())];
            let sum = latency_sum.as_secs_f64();
            let count = latency_buckets.iter().sum();
            durations.encode_family(&labels)?.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_status_and_duration() {
        let mut route = RouteMetrics { route: "a.test/b".into(), service: "web".into(), ..RouteMetrics::default() };
        (route.status_classes[1], route.latency_buckets[0], route.latency_buckets[12]) = (3, 2, 1);
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(RequestCounters(vec![route])));
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        assert!(text.contains(r#"skep_route_requests_total{route="a.test/b",service="web",status="2xx"} 3"#), "{text}");
        let has_bucket = |bound: &str, count: &str| text.lines().any(|it| it.contains(bound) && it.ends_with(count));
        assert!(has_bucket(r#"le="0.005""#, " 2") && has_bucket(r#"le="+Inf""#, " 3"), "{text}");
    }
}
