//! Converts the `deploy` section and the resource limits of a Compose service.

use std::collections::BTreeMap;

use skep_image_spec::platform::Platform as ImagePlatform;
use skep_model::container::DeviceMapping;
use skep_model::generic_resource::GenericResource;
use skep_model::mode::ServiceMode;
use skep_model::resources::Resources;
use skep_model::service::{EndpointMode, EndpointSpec, FailureAction, UpdateConfig, UpdateOrder};
use skep_model::task::{
    Limits, PlacementPreference, ResourceRequirements, RestartCondition, RestartPolicy, SpreadOver,
};
use skep_model::units::{ByteSize, NanoCpus};
use skep_model::{ServiceSpec, TaskSpec};

use crate::document::{YamlField, YamlMapReader};

/// The names of the service modes.
const MODES: &str = "replicated, global, replicated-job, global-job";

/// Applies the `deploy` section. Returns the labels of the service.
pub(crate) fn apply_deploy(
    spec: &mut ServiceSpec,
    task: &mut TaskSpec,
    mut keys: YamlMapReader<'_>,
) -> anyhow::Result<BTreeMap<String, String>> {
    let labels = keys.labels("labels")?;
    spec.mode = mode(keys.take("mode").as_ref(), keys.take("replicas").as_ref())?;
    if let Some(field) = keys.take("endpoint_mode") {
        let mode = match field.text()?.as_str() {
            "" | "vip" => EndpointMode::Vip,
            "dnsrr" => EndpointMode::Dnsrr,
            other => return Err(field.error_here(format_args!("invalid endpoint mode {other:?}: use vip or dnsrr"))),
        };
        spec.endpoint_spec = Some(EndpointSpec { mode, ..EndpointSpec::default() });
    }
    spec.update_config = keys.take("update_config").map(|field| update_config(&field)).transpose()?;
    spec.rollback_config = keys.take("rollback_config").map(|field| update_config(&field)).transpose()?;
    task.restart_policy = keys.take("restart_policy").map(|field| restart_policy(&field)).transpose()?;
    if let Some(field) = keys.take("placement") {
        let mut keys = field.keys()?;
        task.placement.constraints = keys.texts("constraints")?;
        task.placement.preferences = keys.items("preferences")?.iter().map(spread).collect::<anyhow::Result<_>>()?;
        task.placement.max_replicas = keys.number("max_replicas_per_node")?.unwrap_or_default();
        keys.finish()?;
    }
    if let Some(field) = keys.take("resources") {
        let mut keys = field.keys()?;
        if let Some(field) = keys.take("limits") {
            let mut keys = field.keys()?;
            let (nano_cpus, memory_bytes) = cpu_and_memory(&mut keys)?;
            let pids = keys.number::<i64>("pids")?.unwrap_or_default().max(0);
            keys.finish()?;
            task.resources.limits = Some(Limits { nano_cpus, memory_bytes, pids });
        }
        if let Some(field) = keys.take("reservations") {
            let mut keys = field.keys()?;
            let (nano_cpus, memory_bytes) = cpu_and_memory(&mut keys)?;
            let generic = keys.items("generic_resources")?;
            let generic = generic.iter().map(generic_resource).collect::<anyhow::Result<_>>()?;
            for field in keys.items("devices")? {
                task.container.devices.extend(reserved_devices(&field)?);
            }
            keys.finish()?;
            task.resources.reservations = Some(Resources { nano_cpus, memory_bytes, generic });
        }
        keys.finish()?;
    }
    keys.finish()?;
    Ok(labels)
}

/// Applies `scale`, `platform` and the resource limits outside of the `deploy` section.
pub(crate) fn apply_service_keys(
    spec: &mut ServiceSpec,
    task: &mut TaskSpec,
    keys: &mut YamlMapReader<'_>,
) -> anyhow::Result<()> {
    if let Some(field) = keys.take("scale") {
        match &mut spec.mode {
            ServiceMode::Replicated { replicas } => *replicas = field.number()?,
            ServiceMode::Global | ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => {
                return Err(field.error_here("'scale' requires a replicated service: remove 'scale' or 'deploy.mode'"));
            }
        }
    }
    if let Some(field) = keys.take("platform").filter(|field| !field.text().is_ok_and(|text| text.is_empty())) {
        let platforms = ImagePlatform::parse_list(&field.text()?).map_err(|error| field.error_here(error))?;
        for ImagePlatform { os, architecture, .. } in platforms {
            task.placement.platforms.push(skep_model::resources::Platform { os, architecture });
        }
    }
    let resources = &mut task.resources;
    let cpus = keys.take("cpus");
    let memory = keys.bytes("mem_limit")?;
    let pids = keys.number("pids_limit")?;
    if cpus.is_some() || memory.is_some() || pids.is_some() {
        let limits = resources.limits.get_or_insert_with(Limits::default);
        limits.nano_cpus = cpus.map(|field| nano_cpus(&field)).transpose()?.unwrap_or(limits.nano_cpus);
        limits.memory_bytes = memory.unwrap_or(limits.memory_bytes);
        // -1 stands for no limit.
        limits.pids = pids.map_or(limits.pids, |pids: i64| pids.max(0));
    }
    if let Some(bytes) = keys.bytes("mem_reservation")? {
        resources.reservations.get_or_insert_with(Resources::default).memory_bytes = bytes;
    }
    resources.limits.take_if(|limits| *limits == Limits::default());
    apply_swap(resources, keys)
}

/// Converts `memswap_limit` and `mem_swappiness`. In Compose files, the limit is the sum of memory
/// and swap; in the service spec, it is only the swap.
fn apply_swap(resources: &mut ResourceRequirements, keys: &mut YamlMapReader<'_>) -> anyhow::Result<()> {
    // Compose treats 0 like a missing value.
    resources.memory_swappiness = keys.number("mem_swappiness")?.filter(|percent| *percent != 0);
    let Some(field) = keys.take("memswap_limit") else { return Ok(()) };
    let memory = resources.limits.as_ref().map(|limits| limits.memory_bytes.0).filter(|&bytes| bytes > 0);
    if field.bytes()?.is_zero() {
        resources.swap_bytes = (field.text()? == "-1" && memory.is_some()).then_some(-1);
        return Ok(());
    }
    let memory = memory.ok_or_else(|| field.error_here("requires mem_limit or deploy.resources.limits.memory"))?;
    let swap_bytes = field.bytes()?.0 - memory;
    if swap_bytes < 0 {
        return Err(field.error_here("must not be less than the memory limit: this is the sum of memory and swap"));
    }
    resources.swap_bytes = Some(swap_bytes);
    Ok(())
}

/// Converts `mode` and `replicas`.
fn mode(mode: Option<&YamlField<'_>>, replicas: Option<&YamlField<'_>>) -> anyhow::Result<ServiceMode> {
    let name = mode.map(YamlField::text).transpose()?.filter(|name| !name.is_empty());
    let name = name.unwrap_or_else(|| "replicated".to_owned());
    let count = replicas.map(|field| field.number::<u64>()).transpose()?;
    match (name.as_str(), replicas) {
        ("replicated", _) => Ok(ServiceMode::Replicated { replicas: count.unwrap_or(1) }),
        ("replicated-job", _) => {
            let count = count.unwrap_or(1);
            Ok(ServiceMode::ReplicatedJob { max_concurrent: count, total_completions: count })
        }
        ("global" | "global-job", Some(field)) => {
            Err(field
                .error_here(format_args!("a {name} service cannot have replicas: remove replicas or change the mode")))
        }
        ("global", None) => Ok(ServiceMode::Global),
        ("global-job", None) => Ok(ServiceMode::GlobalJob),
        _ => {
            let reason = format!("unknown mode {name:?}: use one of {MODES}");
            Err(mode.map_or_else(|| anyhow::anyhow!("{reason}"), |field| field.error_here(&reason)))
        }
    }
}

fn spread(field: &YamlField<'_>) -> anyhow::Result<PlacementPreference> {
    let mut keys = field.keys()?;
    let by = keys.text("spread")?;
    let spread_descriptor =
        by.ok_or_else(|| field.error_here("invalid placement preference: expected spread: node.labels.KEY"))?;
    keys.finish()?;
    Ok(PlacementPreference { spread: SpreadOver { spread_descriptor } })
}

fn cpu_and_memory(keys: &mut YamlMapReader<'_>) -> anyhow::Result<(NanoCpus, ByteSize)> {
    let nano_cpus = keys.take("cpus").map(|field| nano_cpus(&field)).transpose()?;
    Ok((nano_cpus.unwrap_or_default(), keys.bytes("memory")?.unwrap_or_default()))
}

fn nano_cpus(field: &YamlField<'_>) -> anyhow::Result<NanoCpus> {
    #[expect(clippy::cast_possible_truncation, reason = "the number of CPUs is small")]
    let nanos = (field.number::<f64>()? * 1e9).round() as i64;
    Ok(NanoCpus(nanos))
}

/// Converts an entry of `generic_resources`.
fn generic_resource(field: &YamlField<'_>) -> anyhow::Result<GenericResource> {
    let mut keys = field.keys()?;
    let missing =
        || field.error_here("invalid generic resource: expected discrete_resource_spec: {kind: KIND, value: NUMBER}");
    let spec = keys.take("discrete_resource_spec").ok_or_else(missing)?;
    keys.finish()?;
    let mut keys = spec.keys()?;
    let kind = keys.text("kind")?.ok_or_else(missing)?;
    let value = keys.number("value")?.ok_or_else(missing)?;
    keys.finish()?;
    Ok(GenericResource::Discrete { kind, value })
}

/// Converts an entry of `resources.reservations.devices`. Only NVIDIA GPUs are supported.
pub(crate) fn reserved_devices(field: &YamlField<'_>) -> anyhow::Result<Vec<DeviceMapping>> {
    let mut keys = field.keys()?;
    let driver = keys.text("driver")?;
    let count = keys.text("count")?;
    let ids = keys.texts("device_ids")?;
    keys.ignore("capabilities");
    keys.ignore("options");
    keys.finish()?;
    gpus(field, driver.as_deref().unwrap_or_default(), count.as_deref().unwrap_or("all"), &ids)
}

/// Returns the CDI devices for the GPUs with these `ids`, or else for any `count` GPUs. `count` may be `all`.
pub(crate) fn gpus(
    field: &YamlField<'_>,
    driver: &str,
    count: &str,
    ids: &[String],
) -> anyhow::Result<Vec<DeviceMapping>> {
    let invalid = |_| field.error_here(format_args!("invalid number of GPUs {count:?}: use all or a number"));
    let count = if count == "all" { -1 } else { count.parse().map_err(invalid)? };
    let names = skep_model::device::requested_names(driver, count, ids).map_err(|error| field.error_here(error))?;
    Ok(names.into_iter().map(|path_on_host| DeviceMapping { path_on_host, ..DeviceMapping::default() }).collect())
}

fn restart_policy(field: &YamlField<'_>) -> anyhow::Result<RestartPolicy> {
    let mut keys = field.keys()?;
    let condition = keys.take("condition").map(|field| match field.text()?.as_str() {
        "none" | "no" => Ok(RestartCondition::None),
        "on-failure" => Ok(RestartCondition::OnFailure),
        "" | "any" | "always" | "unless-stopped" => Ok(RestartCondition::Any),
        other => Err(field.error_here(format_args!("invalid condition {other:?}: use none, on-failure or any"))),
    });
    let policy = RestartPolicy {
        condition: condition.transpose()?.unwrap_or_default(),
        delay: keys.duration("delay")?,
        max_attempts: keys.number("max_attempts")?,
        window: keys.duration("window")?,
    };
    keys.finish()?;
    Ok(policy)
}

/// Converts `update_config` or `rollback_config`.
fn update_config(field: &YamlField<'_>) -> anyhow::Result<UpdateConfig> {
    let mut keys = field.keys()?;
    let failure_action = keys.take("failure_action").map(|field| match field.text()?.as_str() {
        "pause" => Ok(FailureAction::Pause),
        "continue" => Ok(FailureAction::Continue),
        "rollback" => Ok(FailureAction::Rollback),
        other => Err(field.error_here(format_args!("invalid action {other:?}: use pause, continue or rollback"))),
    });
    let order = keys.take("order").map(|field| match field.text()?.as_str() {
        "stop-first" => Ok(UpdateOrder::StopFirst),
        "start-first" => Ok(UpdateOrder::StartFirst),
        other => Err(field.error_here(format_args!("invalid order {other:?}: use stop-first or start-first"))),
    });
    let config = UpdateConfig {
        parallelism: keys.number("parallelism")?.unwrap_or(1),
        delay: keys.duration("delay")?.unwrap_or_default(),
        failure_action: failure_action.transpose()?.unwrap_or_default(),
        monitor: keys.duration("monitor")?,
        max_failure_ratio: keys.number("max_failure_ratio")?.unwrap_or_default(),
        order: order.transpose()?.unwrap_or_default(),
        ..UpdateConfig::ABSENT
    };
    keys.finish()?;
    Ok(config)
}
