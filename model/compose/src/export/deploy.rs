//! Writes where and how often a service runs, and its ports.

use serde_json::Value;
use skep_model::generic_resource::GenericResource;
use skep_model::port::{PortConfig, Protocol, PublishMode};
use skep_model::scaling::Locality;
use skep_model::service::{EndpointMode, FailureAction, UpdateConfig, UpdateOrder};
use skep_model::task::Placement;
use skep_model::task::{ResourceRequirements, RestartCondition, RestartPolicy};
use skep_model::units::{NanoCpus, Nanos};
use skep_model::{ServiceMode, ServiceSpec};

use crate::entry::{Entry, duration, optional_duration, own_labels, size};

/// Docker's default for the delay before a restart, and for the time in which an update watches a task.
const DELAY_DEFAULT: Nanos = Nanos::from_secs(5);

/// Returns the restart policy without the values that are defaults.
fn policy(spec: &ServiceSpec) -> RestartPolicy {
    let policy = spec.task_template.restart_policy.clone().unwrap_or_default();
    RestartPolicy {
        condition: policy.condition,
        delay: policy.delay.filter(|delay| *delay != DELAY_DEFAULT),
        max_attempts: policy.max_attempts.filter(|attempts| *attempts != 0),
        window: policy.window.filter(|window| !window.is_zero()),
    }
}

fn has_details(policy: &RestartPolicy) -> bool {
    policy.delay.is_some() || policy.max_attempts.is_some() || policy.window.is_some()
}

/// Returns the value of `restart`, if that key is needed and is enough.
pub(super) fn restart(spec: &ServiceSpec) -> Option<&'static str> {
    let policy = policy(spec);
    match policy.condition {
        _ if has_details(&policy) => None,
        RestartCondition::Any => Some("always"),
        RestartCondition::OnFailure => spec.mode.is_job().then_some("on-failure"),
        RestartCondition::None => Some("no"),
    }
}

/// Returns the value of `platform`. A list of several comes from Docker's client, which copies it from the image.
pub(super) fn platform(spec: &ServiceSpec) -> Option<String> {
    let [only] = &spec.task_template.placement.platforms[..] else { return None };
    Some(format!("{}/{}", only.os, only.architecture))
}

pub(super) fn ports(spec: &ServiceSpec) -> Vec<Value> {
    let write = |port: &PortConfig| {
        let protocol = Some(port.protocol).filter(|protocol| *protocol != Protocol::Tcp).map(Protocol::as_str);
        let address = port.host_ip.map(|ip| ip.to_string());
        let is_on_host = port.publish_mode == PublishMode::Host;
        if is_on_host || !port.allow.is_empty() {
            let allowed = Vec::from_iter(port.allow.iter().map(ToString::to_string));
            let entry = Entry::default().with("target", port.target_port).with("published", port.published_port);
            return entry
                .with("protocol", protocol)
                .with("host_ip", address)
                .with("mode", is_on_host.then_some("host"))
                .with("x-allow", &allowed[..])
                .into();
        }
        let published = Some(port.published_port).filter(|number| *number != 0).map(|number| number.to_string());
        let published = published.or_else(|| address.is_some().then(String::new));
        let parts: Vec<String> =
            [address, published, Some(port.target_port.to_string())].into_iter().flatten().collect();
        Value::from(parts.join(":") + &protocol.map(|name| format!("/{name}")).unwrap_or_default())
    };
    spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).map(write).collect()
}

/// Returns the section `deploy`. `is_awaited` says whether another service waits until this one has completed.
pub(super) fn section(spec: &ServiceSpec, is_awaited: bool) -> Entry {
    let mut entry = Entry::default();
    let is_implied_job = is_awaited || spec.schedule.is_some();
    let replicas = match spec.mode {
        ServiceMode::Replicated { replicas } => spec.autoscale.as_ref().map_or(replicas, |_| 1),
        ServiceMode::ReplicatedJob { total_completions, .. } => {
            entry.set("mode", (!is_implied_job || total_completions != 1).then_some("replicated-job"));
            total_completions
        }
        ServiceMode::Global => {
            entry.set("mode", "global");
            1
        }
        ServiceMode::GlobalJob => {
            entry.set("mode", "global-job");
            1
        }
    };
    if replicas != 1 {
        entry.insert("replicas", replicas);
    }
    entry.set("endpoint_mode", (spec.endpoint_mode() == EndpointMode::Dnsrr).then_some("dnsrr"));

    // `platform` writes the first list of platforms. A deployment reads the second one from the image again.
    let Placement { constraints, preferences, max_replicas, platforms: _, image_platforms: _ } =
        &spec.task_template.placement;
    let preferences = preferences.iter().map(|it| Entry::default().with("spread", &*it.spread.spread_descriptor));
    let placement = Entry::default()
        .with("constraints", &constraints[..])
        .with("preferences", preferences.collect::<Vec<_>>())
        .with("max_replicas_per_node", *max_replicas);
    entry.set("placement", placement);
    entry.set("resources", resources(&spec.task_template.resources));
    entry.set("restart_policy", Some(policy(spec)).filter(has_details).as_ref().map(restart_policy));
    entry.set("update_config", spec.update_config.as_ref().map(update));
    entry.set("rollback_config", spec.rollback_config.as_ref().map(update));

    let mut labels = own_labels(&spec.labels);
    labels.set("skep.fresh-volumes", spec.fresh_volumes.then_some("true"));
    labels.set("skep.prefer", spec.prefer.map(|locality| if locality == Locality::Node { "node" } else { "zone" }));
    entry.with("labels", labels)
}

fn resources(resources: &ResourceRequirements) -> Entry {
    // `container::add_swap` writes the last two.
    let ResourceRequirements { limits, reservations, swap_bytes: _, memory_swappiness: _ } = resources;
    let cpus = |NanoCpus(nanos)| (nanos != 0).then(|| (nanos as f64 / 1e9).to_string());
    let limits = limits.clone().unwrap_or_default();
    let reserved = reservations.clone().unwrap_or_default();
    let generic = reserved.generic.iter().filter_map(|resource| {
        let GenericResource::Discrete { kind, value } = resource else { return None };
        let amount = Entry::default().with("kind", &**kind).with("value", *value);
        Some(Entry::default().with("discrete_resource_spec", amount))
    });
    let limits = Entry::default()
        .with("cpus", cpus(limits.nano_cpus))
        .with("memory", size(limits.memory_bytes))
        .with("pids", limits.pids);
    let reservations = Entry::default()
        .with("cpus", cpus(reserved.nano_cpus))
        .with("memory", size(reserved.memory_bytes))
        .with("generic_resources", generic.collect::<Vec<_>>());
    Entry::default().with("limits", limits).with("reservations", reservations)
}

fn restart_policy(policy: &RestartPolicy) -> Entry {
    let RestartPolicy { condition, delay, max_attempts, window } = policy.clone();

    let condition = match condition {
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
        RestartCondition::Any => "any",
    };
    Entry::default()
        .with("condition", condition)
        .with("delay", optional_duration(delay))
        .with("max_attempts", max_attempts)
        .with("window", optional_duration(window))
}

fn update(config: &UpdateConfig) -> Entry {
    let UpdateConfig { parallelism, delay, failure_action, monitor, max_failure_ratio, order, stop_first_if_full } =
        config.clone();

    let mut entry = Entry::default();
    if parallelism != 1 {
        entry.insert("parallelism", parallelism);
    }
    let failure_action = match failure_action {
        FailureAction::Pause => "",
        FailureAction::Continue => "continue",
        FailureAction::Rollback => "rollback",
    };
    // The leader chooses the order again.
    let is_chosen = order == UpdateOrder::StartFirst && !stop_first_if_full;
    entry
        .with("delay", duration(delay))
        .with("failure_action", failure_action)
        .with("monitor", optional_duration(monitor.filter(|monitor| *monitor != DELAY_DEFAULT)))
        .with("max_failure_ratio", max_failure_ratio.to_string().parse::<f64>().ok())
        .with("order", is_chosen.then_some("start-first"))
}
