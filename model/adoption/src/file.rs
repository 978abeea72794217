//! Makes a Compose file of what runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use skep_compose::export::Export;
use skep_model::adoption::SourceKind;
use skep_model::container::{FileTarget, Mount, MountKind, SecretReference, VolumeOptions};
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::{SecretId, ServiceMode, ServiceSpec};

use crate::containers::is_anonymous;
use crate::plan::{Plan, PlannedService};

/// The directory into which Compose mounts the files of secrets.
const SECRETS_DIR: &str = "/run/secrets/";
/// A constraint that all nodes satisfy.
const ANY_NODE: &str = "node.platform.os==linux";

/// Returns the content of a file for a plan. `local_dir` is the file's directory, if it is on the host of the containers.
#[must_use]
pub fn compose_file(plan: &Plan<'_>, local_dir: Option<&Path>) -> Export {
    let mut export = Export { name: plan.application.clone(), dir: local_dir.map(Path::to_owned), ..Export::default() };
    for service in plan.services.iter().filter(|service| !plan.is_idle(service)) {
        let mut spec = service.spec.clone();
        let container = &mut Arc::make_mut(&mut spec.task_template).container;
        if service.member.service.is_none() {
            container.escape_templates();
        }
        if container.image.starts_with("sha256:") || skep_model::id::is_container_id(&container.image) {
            container.image = format!("{}-{}", plan.application, service.member.key).to_lowercase();
        }
        for mount in std::mem::take(&mut container.mounts) {
            let secret =
                mount.target.strip_prefix(SECRETS_DIR).filter(|_| local_dir.is_some() && is_file(service, &mount));
            if let Some(key) = secret.filter(|key| mount.read_only && !key.contains('/')) {
                let mut name = format!("{}_{key}", plan.application);
                if export.secret_files.get(&name).is_some_and(|other| *other != mount.source) {
                    name = format!("{}-{key}", service.spec.name);
                }
                export.secret_files.insert(name.clone(), mount.source.clone());
                let file = FileTarget { name: key.to_owned(), ..FileTarget::default() };
                container.secrets.push(SecretReference { file, secret_id: SecretId::from_u128(0), secret_name: name });
            } else {
                container.mounts.extend(portable_mount(plan, service, mount, local_dir));
            }
        }
        if plan.replaced.is_some() {
            container.labels.retain(|key, _| !key.starts_with("traefik."));
            spec.labels.retain(|key, _| !key.starts_with("traefik."));
        }
        add_constraints(plan, service, &mut spec, local_dir);

        for name in spec.task_template.networks.iter().map(|network| &network.target) {
            if let Some(network) = plan.network(name).filter(|it| !plan.neighbours.uses_network(name, &it.id)) {
                export.networks.insert(name.clone(), Plan::new_network(network));
            }
        }
        export.services.push(spec);
    }
    export
}

fn is_file(service: &PlannedService<'_>, mount: &Mount) -> bool {
    let replica = service.member.first().filter(|_| service.member.service.is_none());
    mount.kind == MountKind::Bind && replica.is_some_and(|it| !it.host.docker.directories.contains(&mount.source))
}

fn volume(plan: &Plan<'_>, key: &str, old: Mount) -> Mount {
    let labels = BTreeMap::from([(NAMESPACE_LABEL.to_owned(), plan.application.clone())]);
    let key = key.trim_matches('/').replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
    Mount {
        source: format!("{}_{key}", plan.application),
        volume_options: Some(VolumeOptions {
            labels,
            no_copy: old.kind == MountKind::Bind,
            ..VolumeOptions::default()
        }),
        kind: MountKind::Volume,
        bind_options: None,
        ..old
    }
}

/// Returns a mount as the file has it, or `None` if it comes from the image.
fn portable_mount(
    plan: &Plan<'_>,
    service: &PlannedService<'_>,
    mount: Mount,
    local_dir: Option<&Path>,
) -> Option<Mount> {
    let Some(replica) = service.member.first() else { return Some(mount) };
    let points = || {
        plan.services
            .iter()
            .filter_map(|it| Some((it, it.member.first()?)))
            .flat_map(|(service, replica)| replica.container.mounts.iter().map(move |point| (service, point)))
    };
    if mount.is_anonymous_volume() {
        // Services that share a volume, as with `volumes_from`, need a name for it.
        let own =
            replica.container.mounts.iter().find(|point| point.destination == mount.target && is_anonymous(point));
        let users: Vec<_> = points().filter(|(_, point)| own.is_some_and(|own| own.name == point.name)).collect();
        if let [(first, point), _, ..] = users[..] {
            return Some(volume(plan, &format!("{}{}", first.member.key, point.destination), mount));
        }
        return Some(mount)
            .filter(|mount| replica.image().is_none_or(|image| !image.volumes.contains_key(&mount.target)));
    }

    // In a file next to it, `./data` would become a volume. Elsewhere, it needs a name for that.
    let dir =
        replica.label("com.docker.compose.project.working_dir").map(Path::new).filter(|dir| Some(*dir) != local_dir);
    let source = Path::new(&mount.source);
    let rest = dir.and_then(|dir| source.strip_prefix(dir).ok()).filter(|rest| !rest.is_empty());
    let binds = || points().map(|(_, point)| point).filter(|point| point.kind == "bind");
    let is_written = binds().any(|point| point.rw && point.source == mount.source);
    let overlaps = |other: &Path| {
        other != source && (other.starts_with(source) || source.starts_with(other) && other.parent().is_some())
    };
    match rest.filter(|_| mount.kind == MountKind::Bind && is_written && !is_file(service, &mount)) {
        Some(rest) if !binds().any(|point| overlaps(Path::new(&point.source))) => {
            Some(volume(plan, &format!("dir_{}", rest.display()), mount.clone()))
        }
        _ => Some(mount),
    }
}

/// Keeps a service on its nodes if it needs something of them that does not move.
fn add_constraints(plan: &Plan<'_>, service: &PlannedService<'_>, spec: &mut ServiceSpec, local_dir: Option<&Path>) {
    let task = &spec.task_template;
    // `skep up` takes care of the files in the project.
    let is_host_file = |mount: &Mount| {
        mount.binds_host_files() && local_dir.is_none_or(|dir| !Path::new(&mount.source).starts_with(dir))
    };
    let is_of_host = task.container.privileged
        || !task.container.devices.is_empty()
        || task.container.extra.trusted_setting().is_some()
        || !task.container.extra.limits.block.is_empty()
        || task.networks.iter().any(|it| it.target == "host");
    let has_device = plan.sources().iter().any(|(it, _)| it.service == spec.name && it.kind == SourceKind::Device);
    let has_host_files = task.container.mounts.iter().any(is_host_file);
    let needs_node = has_device || has_host_files || service.member.service.is_none() && is_of_host;
    if !needs_node || plan.fleet.nodes.len() < 2 || matches!(spec.mode, ServiceMode::Global | ServiceMode::GlobalJob) {
        return;
    }
    let used: BTreeSet<&str> = service.member.replicas.iter().map(|replica| replica.host.name.as_str()).collect();
    let others = plan.fleet.nodes.values().filter(|name| !used.contains(name.as_str()));
    let added = match Vec::from_iter(&used)[..] {
        _ if service.member.keeps_placement() && !has_device => Vec::new(),
        [] => return,
        [only] => vec![format!("node.hostname=={only}")],
        _ => others.map(|name| format!("node.hostname!={name}")).collect(),
    };
    let constraints = &mut Arc::make_mut(&mut spec.task_template).placement.constraints;
    for constraint in added {
        if constraints.iter().all(|known| known.replace(' ', "") != constraint) {
            constraints.push(constraint);
        }
    }
    // Without any constraint, `skep up` would move all replicas to the node on which it is run.
    if constraints.is_empty() {
        constraints.push(ANY_NODE.to_owned());
    }
}
