//! Lists everything in a Compose file that becomes a service of the cluster: its services, the entries of `jobs`, and the
//! steps of `pre_start`.
//!
//! A step of `pre_start` becomes a job that its service waits for, as if the user had written a migration with
//! `service_completed_successfully`. Releases, rollbacks, logs and previews then need no rules for it.

use std::collections::BTreeMap;

use crate::document::{YamlField, YamlNode, YamlValue};
use crate::merge::merge;
use crate::scope::ComposeConversionSettings;

/// The keys of a service that its steps of `pre_start` do not inherit. They describe the program that keeps running, or
/// how others reach it.
const NOT_INHERITED: [&str; 16] = [
    "attach",
    "command",
    "container_name",
    "develop",
    "expose",
    "healthcheck",
    "hostname",
    "mac_address",
    "ports",
    "post_start",
    "pre_start",
    "pre_stop",
    "restart",
    "scale",
    "stdin_open",
    "tty",
];
/// The keys that only fit the image of the service.
const OF_IMAGE: [&str; 4] = ["build", "entrypoint", "platform", "user"];

/// A service, a job or a step of `pre_start`, with the keys of a service.
pub(crate) struct Workload {
    pub(crate) key: String,
    pub(crate) kind: WorkloadKind,
    /// The YAML path, such as `jobs.backup`.
    path: String,
    node: YamlNode,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WorkloadKind {
    Service,
    /// An entry of the section `jobs`.
    Job,
    /// A step of `pre_start` of the service with this key.
    PreStart(String),
}

impl Workload {
    fn new(key: &str, kind: WorkloadKind, field: &YamlField<'_>) -> Self {
        Self { key: key.to_owned(), kind, path: field.path.clone(), node: field.node.clone() }
    }

    pub(crate) fn field(&self) -> YamlField<'_> {
        YamlField { path: self.path.clone(), node: &self.node }
    }
}

/// Returns the workloads for the entries of the sections `services` and `jobs`.
pub(crate) fn list(
    settings: &ComposeConversionSettings,
    services: &[(&str, YamlField<'_>)],
    jobs: &[(&str, YamlField<'_>)],
) -> anyhow::Result<Vec<Workload>> {
    let require_up = |field: &YamlField<'_>| {
        if settings.follows_compose() {
            Ok(())
        } else {
            Err(field.error_here("not supported in a stack: use 'skep up'"))
        }
    };
    let mut all = Vec::new();
    for (key, field) in services {
        let mut service = Workload::new(key, WorkloadKind::Service, field);
        let mut previous = None;
        for (index, step) in field.keys()?.items("pre_start")?.iter().enumerate() {
            require_up(step)?;
            let step_key = format!("{key}-pre-start-{}", index + 1);
            let mut job = Workload::new(&step_key, WorkloadKind::PreStart((*key).to_owned()), step);
            job.node = wait_for(inherit(field, step)?, previous.as_deref());
            all.push(job);
            previous = Some(step_key);
        }
        service.node = wait_for(service.node, previous.as_deref());
        if let Some(keys) = service.node.map_mut() {
            keys.remove("pre_start");
        }
        all.push(service);
    }

    for (key, field) in jobs {
        require_up(field)?;
        all.push(Workload::new(key, WorkloadKind::Job, field));
    }
    for (index, workload) in all.iter().enumerate() {
        if let Some(other) = all[..index].iter().find(|other| other.key == workload.key) {
            return Err(workload.field().error_here(format_args!("has the same name as {}: rename one", other.path)));
        }
    }
    Ok(all)
}

/// Returns the keys of a step of `pre_start`, completed with those of its service.
fn inherit(service: &YamlField<'_>, step: &YamlField<'_>) -> anyhow::Result<YamlNode> {
    let mut keys = step.keys()?;
    if let Some(field) = keys.take("per_replica")
        && field.flag()?
    {
        return Err(field.error_here("not supported, as in docker compose: a step runs once for all replicas"));
    }
    let image = keys.text("image")?;
    let has_other_image = image.is_some() && image != service.keys()?.text("image")?;
    if !has_other_image && keys.take("command").or_else(|| keys.take("entrypoint")).is_none() {
        return Err(step.error_here("command is missing: the step would run the service's own program"));
    }

    let mut inherited = service.node.map().cloned().unwrap_or_default();
    inherited.retain(|key, _| !NOT_INHERITED.contains(&key.as_str()) && !key.starts_with("x-"));
    if has_other_image {
        inherited.retain(|key, _| !OF_IMAGE.contains(&key.as_str()));
    }
    if let Some(deploy) = inherited.get_mut("deploy").and_then(YamlNode::map_mut) {
        deploy.retain(|key, _| key == "placement" || key == "resources");
        // The only node with the service's volumes may have no room for a second reservation.
        if let Some(reserved) = member_mut(deploy.get_mut("resources"), "reservations").and_then(YamlNode::map_mut) {
            reserved.retain(|key, _| key == "devices");
        }
    }
    inherited.remove("mem_reservation");
    // The step joins the networks, but takes neither the aliases nor the addresses of the service.
    for network in inherited.get_mut("networks").and_then(YamlNode::map_mut).into_iter().flat_map(BTreeMap::values_mut)
    {
        network.kind = YamlValue::Map(BTreeMap::new());
    }
    let no_check = map_of(step.node, "disable", step.node.with_kind(YamlValue::Scalar(true.into())));
    inherited.insert("healthcheck".to_owned(), no_check);

    let mut own = step.node.clone();
    if let Some(keys) = own.map_mut() {
        keys.remove("per_replica");
    }
    let mut merged = merge(&["services", ""], service.node.with_kind(YamlValue::Map(inherited)), own);
    crate::merge::settle(&["services", ""], &mut merged);
    Ok(merged)
}

/// Adds a dependency on the completion of the job `key`, if there is one.
fn wait_for(node: YamlNode, key: Option<&str>) -> YamlNode {
    let Some(key) = key else { return node };
    let condition = node.with_kind(YamlValue::Scalar("service_completed_successfully".into()));
    let dependency = map_of(&node, key, map_of(&node, "condition", condition));
    let added = map_of(&node, "depends_on", dependency);
    merge(&["services", ""], node, added)
}

/// Returns a map with one entry, at the position of `origin` in the files.
fn map_of(origin: &YamlNode, key: &str, value: YamlNode) -> YamlNode {
    origin.with_kind(YamlValue::Map(BTreeMap::from([(key.to_owned(), value)])))
}

fn member_mut<'a>(node: Option<&'a mut YamlNode>, key: &str) -> Option<&'a mut YamlNode> {
    node?.map_mut()?.get_mut(key)
}
