//! Writes Skep's own keys.

use serde_json::Value;
use skep_model::ServiceSpec;
use skep_model::readiness::Probe;
use skep_model::route::Route;
use skep_model::schedule::{Schedule, Triggers};
use skep_model::volume_policy::{BackupPolicy, Retention};

use crate::entry::{Entry, duration, optional_duration, size};

/// Returns an entry of `x-routes`. `secret` and `service` return the keys of a secret and of a service.
pub(super) fn route(route: &Route, mut secret: impl FnMut(&str) -> String, service: impl Fn(&str) -> String) -> Value {
    let Route {
        host,
        path,
        port,
        redirect,
        strip_prefix,
        basic_auth,
        forward_auth,
        allow,
        request_headers,
        response_headers,
        max_body,
        response_timeout,
        idle_timeout,
        sticky_cookie,
        compress,
        http_only,
        certificate,
        container_https,
        rate_limit,
        concurrency_limit,
        drain_timeout,
        plain_prefix,
        no_rollback,
    } = route.clone();

    let forward_auth = forward_auth.as_ref().map(|auth| {
        let entry = Entry::default().with("service", service(&auth.service)).with("port", auth.port);
        entry.with("path", &*auth.path).with("headers", &auth.headers[..])
    });
    let settings = Entry::default()
        .with("redirect", &*redirect)
        .with("plain_prefix", plain_prefix)
        .with("strip_prefix", strip_prefix)
        .with("http_only", http_only)
        .with("no_rollback", no_rollback)
        .with("container_https", container_https)
        .with("certificate", certificate.as_ref().map(|it| secret(&it.name)))
        .with("basic_auth", basic_auth.as_ref().map(|it| secret(&it.name)))
        .with("forward_auth", forward_auth)
        .with("allow", allow.iter().map(ToString::to_string).collect::<Value>())
        .with("rate_limit", rate_limit.map(String::from))
        .with("concurrency_limit", concurrency_limit.map(u32::from))
        .with("request_headers", Entry::of(&request_headers))
        .with("response_headers", Entry::of(&response_headers))
        .with("max_body", max_body.and_then(size))
        .with("response_timeout", optional_duration(response_timeout))
        .with("idle_timeout", optional_duration(idle_timeout))
        .with("drain_timeout", optional_duration(drain_timeout))
        .with("sticky", &*sticky_cookie)
        .with("compress", compress);
    if settings.is_empty() {
        return format!("{}:{}", route.address(), port).into();
    }
    Entry::default().with("host", &*host).with("path", &*path).with("port", port).and(settings).into()
}

pub(super) fn add_to_service(entry: &mut Entry, spec: &ServiceSpec) {
    if let Some(schedule) = spec.schedule.as_ref().filter(|schedule| schedule.has_compose_rules()) {
        entry.set("triggers", triggers(schedule));
    } else if let Some(schedule) = &spec.schedule {
        let settings = Entry::default()
            .with("timezone", &*schedule.time_zone)
            .with("overlap", schedule.overlap)
            .with("timeout", optional_duration(schedule.timeout));
        if settings.is_empty() {
            entry.set("x-schedule", &*schedule.cron);
        } else {
            entry.set("x-schedule", Entry::default().with("cron", &*schedule.cron).and(settings));
        }
    }
    if let Some(autoscale) = &spec.autoscale {
        let limits = Entry::default().with("min", autoscale.min).with("max", autoscale.max);
        let cpu = autoscale.cpu_percent.map(|percent| format!("{percent}%"));
        entry.set("x-autoscale", limits.with("cpu", cpu).with("requests", autoscale.requests));
    }
    if let Some(check) = &spec.task_template.ready {
        let probe = match &check.probe {
            Probe::Http { port, path } => Entry::default().with("path", &**path).with("port", *port),
            Probe::Command(words) => Entry::default().with("test", &[&["CMD".to_owned()], &words[..]].concat()[..]),
        };
        let times =
            probe.with("interval", optional_duration(check.interval)).with("timeout", optional_duration(check.timeout));
        entry.set("x-ready", times.with("retries", check.retries));
    }
    entry.set("x-exclusive", spec.task_template.exclusive);
    entry.set("x-restart-unhealthy", spec.restart_unhealthy);
}

/// Returns the key `triggers` of an entry of `jobs`.
fn triggers(schedule: &Schedule) -> Entry {
    // Only `x-schedule` has a key for `overlap`.
    let Schedule { cron, time_zone, timeout, triggers, skips_while_busy, skips_missed, overlap: _ } = schedule;
    let settings = Entry::default()
        .with("timezone", &**time_zone)
        .with("concurrency", (!skips_while_busy).then_some("queue"))
        .with("missed_fires", skips_missed.then_some("skip"));
    let times: Value = if settings.is_empty() {
        cron.as_str().into()
    } else {
        Entry::default().with("cron", &**cron).and(settings).into()
    };

    let mut entry = Entry::default();
    if *triggers != Triggers::TimesAndUsers {
        entry.insert("manual", *triggers == Triggers::UsersOnly);
    }
    if *triggers != Triggers::UsersOnly {
        entry.insert("schedule", vec![times]);
    }
    entry.with("x-timeout", optional_duration(*timeout))
}

/// Adds the policies that the services have for a volume. `key` returns the key of a service.
pub(super) fn add_to_volume(entry: &mut Entry, services: &[ServiceSpec], volume: &str, key: impl Fn(&str) -> String) {
    let policies = || services.iter().flat_map(|spec| spec.volume_policies.iter().map(move |policy| (spec, policy)));
    let own = || policies().filter(|(_, policy)| policy.volume == volume);
    let has_hooks = |policy: &BackupPolicy| !policy.before.is_empty() || !policy.after.is_empty();
    let backups = own().filter_map(|(spec, policy)| Some((spec, policy.backup.as_ref()?)));
    match backups.max_by_key(|(_, policy)| has_hooks(policy)) {
        None => {}
        Some((_, policy)) if policy.disabled => entry.insert("x-backup", false),
        Some((spec, policy)) => {
            let settings = Entry::default()
                .with("schedule", policy.schedule.as_ref().map(|schedule| &*schedule.cron))
                .with("timezone", policy.schedule.as_ref().map(|schedule| &*schedule.time_zone))
                .with("keep", policy.keep.as_ref().map(retention))
                .with("live", policy.live)
                .with("max-pause", optional_duration(policy.max_pause))
                .with("service", has_hooks(policy).then(|| key(&spec.name)))
                .with("before", &policy.before[..])
                .with("after", &policy.after[..]);
            entry.set("x-backup", settings);
        }
    }
    if let Some(standby) = own().find_map(|(_, policy)| policy.standby.as_ref()) {
        let failover = Entry::default().with("max-loss", optional_duration(standby.failover_max_loss));
        let settings = Entry::default().with("every", duration(standby.every));
        entry.set(
            "x-standby",
            settings.with("max-pause", optional_duration(standby.max_pause)).with("failover", failover),
        );
    }
}

fn retention(keep: &Retention) -> Entry {
    let entry = Entry::default().with("last", keep.last).with("hourly", keep.hourly).with("daily", keep.daily);
    entry.with("weekly", keep.weekly).with("monthly", keep.monthly).with("yearly", keep.yearly)
}
