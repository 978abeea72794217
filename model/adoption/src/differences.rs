//! Compares Compose files with what Docker runs.

use std::collections::{BTreeMap, BTreeSet};

use skep_api_types::image::ImageConfig;
use skep_compose::export::is_generated_label;
use skep_compose::project::ComposeProject;
use skep_compose::service::ComposeService;
use skep_image_spec::name::{familiar, with_default_tag};
use skep_model::ServiceSpec;
use skep_model::container::{ContainerSpec, Mount, MountKind};
use skep_model::expansion::TemplateContext;

use crate::containers::remove_defaults;
use crate::plan::{Plan, PlannedService};

/// One setting of a service.
#[derive(PartialEq)]
enum Setting {
    Shown(String),
    /// A value that may be a password.
    Hidden(String),
}

/// Returns a sentence for each difference. None of them has the value of a variable, a label or a command.
#[must_use]
pub fn differences(plan: &Plan<'_>, project: &ComposeProject) -> Vec<String> {
    let mut found = Vec::new();
    for running in &plan.services {
        let key = &running.member.key;
        match project.services.iter().find(|service| service.spec.name == running.spec.name) {
            Some(_) if running.member.has_finished() => {
                found.push(format!("{key}: has ended in Docker, and would run again"))
            }
            Some(written) => found.extend(compare(running, written).into_iter().map(|text| format!("{key}: {text}"))),
            None if running.member.has_finished() => {}
            None if !running.member.is_running() && project.unselected().any(|name| name == running.spec.name) => {}
            None => found.push(format!("{key}: is in Docker, but not in the files")),
        }
    }
    // After `docker compose down`, the files are all that there is.
    let is_missing = |key: &String| !plan.services.is_empty() && plan.services.iter().all(|it| it.member.key != *key);
    let is_replaced = |key: &String| plan.replaced.is_some_and(|member| member.key == *key);
    for key in project.services.iter().map(|service| &service.key).filter(|key| is_missing(key) && !is_replaced(key)) {
        found.push(format!("{key}: is in the files, but not in Docker"));
    }
    found
}

fn compare(running: &PlannedService<'_>, written: &ComposeService) -> Vec<String> {
    let no_image = ImageConfig::default();
    let image = running.member.first().and_then(|replica| replica.image()).unwrap_or(&no_image);
    let is_swarm = running.member.service.is_some();
    let mut old = running.spec.task_template.container.clone();
    let mut new = written.spec.task_template.container.clone();
    if !is_swarm {
        old.escape_foreign_templates(&TemplateContext::sample(&written.spec.name, &written.spec.labels));
        // Compose mounts the files of secrets and configs.
        let secrets = written.secrets.iter().map(|it| std::path::Path::new("/run/secrets").join(&it.target.name));
        let configs = written.configs.iter().map(|it| std::path::Path::new("/").join(&it.target.name));
        let targets: BTreeSet<_> = secrets.chain(configs).collect();
        old.mounts.retain(|mount| !targets.contains(std::path::Path::new(&mount.target)));
    }
    if running.member.first().is_some_and(|replica| !replica.container.host_config.volumes_from.is_empty()) {
        old.mounts.retain(|mount| written.spec.has_mount_at(&mount.target));
    }
    if written.build.is_some() {
        new.image.clone_from(&old.image);
    }
    remove_defaults(&mut old, image);
    remove_defaults(&mut new, image);
    // The options of an external volume are not in the files.
    for mount in &mut old.mounts {
        if new.mounts.iter().any(|it| it.source == mount.source && !it.is_declared_volume()) {
            mount.volume_options.get_or_insert_default().driver_config = None;
        }
    }

    let mut old = settings(&running.spec, &old);
    let mut new = settings(&written.spec, &new);
    if is_swarm {
        let used = &running.spec.task_template.container;
        let shown =
            |kind: &str, target: &str, name: &str| (format!("{kind} {target}"), Setting::Shown(name.to_owned()));
        old.extend(used.secrets.iter().map(|it| shown("secret", &it.file.name, &it.secret_name)));
        old.extend(
            used.configs.iter().map(|it| shown("config", it.file.name.trim_start_matches('/'), &it.config_name)),
        );
        new.extend(written.secrets.iter().map(|it| shown("secret", &it.target.name, &it.name)));
        new.extend(written.configs.iter().map(|it| shown("config", it.target.name.trim_start_matches('/'), &it.name)));
    }
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let describe = |name: &String| match (old.get(name), new.get(name)) {
        (old, new) if old == new => None,
        (Some(Setting::Shown(old)), Some(Setting::Shown(new))) => {
            Some(format!("{name} is {old} in Docker, but {new} in the files"))
        }
        (Some(_), Some(_)) => Some(format!("{name} differs")),
        (Some(_), None) => Some(format!("{name} is only in Docker")),
        (None, _) => Some(format!("{name} is only in the files")),
    };
    names.into_iter().filter_map(describe).chain(lost_name(running, written)).collect()
}

/// Describes a name that Compose has given to a container, if others use it and the files do not keep it.
fn lost_name(running: &PlannedService<'_>, written: &ComposeService) -> Option<String> {
    let name =
        running.member.first().filter(|replica| replica.has_numbered_name() && replica.is_named_by_others())?.name();
    let mut aliases = written.spec.task_template.networks.iter().flat_map(|network| &network.aliases);
    aliases
        .all(|alias| alias != name)
        .then(|| format!("other containers use its name {name}, which is no alias in the files"))
}

/// Returns the settings that decide what a service does, by their names for people.
fn settings(spec: &ServiceSpec, container: &ContainerSpec) -> BTreeMap<String, Setting> {
    let mut all = BTreeMap::new();
    let mut show = |name: String, value: String| {
        if !value.is_empty() {
            all.insert(name, Setting::Shown(value));
        }
    };
    let image = container.image.split('@').next().unwrap_or_default();
    show("image".into(), familiar(&with_default_tag(image)).to_owned());
    show("user".into(), container.user.clone());
    show("working_dir".into(), container.dir.clone());
    if !spec.mode.is_job() {
        let replicas = if let skep_model::ServiceMode::Replicated { replicas } = spec.mode { replicas } else { 1 };
        show("replicas".into(), if replicas == 1 { String::new() } else { replicas.to_string() });
    }
    let limits = spec.task_template.resources.limits.clone().unwrap_or_default();
    show(
        "the memory limit".into(),
        if limits.memory_bytes.is_zero() { String::new() } else { limits.memory_bytes.to_string() },
    );
    for (name, is_set) in [("privileged", container.privileged), ("read_only", container.read_only)] {
        show(name.into(), if is_set { "true".into() } else { String::new() });
    }
    container.capability_add.iter().for_each(|name| show(format!("cap_add {name}"), "set".into()));
    container.capability_drop.iter().for_each(|name| show(format!("cap_drop {name}"), "set".into()));
    container.devices.iter().for_each(|device| show(format!("device {}", device.path_on_host), "set".into()));
    spec.task_template.networks.iter().for_each(|network| show(format!("network {}", network.target), "set".into()));
    for port in spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports) {
        let address = port.host_ip.filter(|ip| !ip.is_unspecified()).map(|ip| format!("{ip}:")).unwrap_or_default();
        show(
            format!("port {address}{}:{}/{}", port.published_port, port.target_port, port.protocol.as_str()),
            "set".into(),
        );
    }
    for mount in container.mounts.iter().filter(|mount| mount.kind != MountKind::Tmpfs && !mount.source.is_empty()) {
        show(format!("the mount at {}", mount.target.trim_end_matches('/')), describe_mount(mount));
    }

    let variables = container.env.iter().filter_map(|variable| variable.split_once('='));
    all.extend(variables.map(|(name, value)| (format!("variable {name}"), Setting::Hidden(value.to_owned()))));
    let labels = container.labels.iter().chain(&spec.labels).filter(|(key, _)| !is_generated_label(key));
    all.extend(labels.map(|(key, value)| (format!("label {key}"), Setting::Hidden(value.clone()))));
    let test = container.healthcheck.as_ref().map_or(&[][..], |check| &check.test);
    for (name, words) in [("entrypoint", &container.command[..]), ("command", &container.args), ("healthcheck", test)] {
        all.extend((!words.is_empty()).then(|| (name.to_owned(), Setting::Hidden(format!("{words:?}")))));
    }
    all
}

fn describe_mount(mount: &Mount) -> String {
    let options = mount.volume_options.clone().unwrap_or_default();
    let device = options.driver_config.and_then(|driver| driver.options.get("device").cloned());
    let mut text = mount.source.trim_end_matches('/').to_owned();
    text.extend((!options.subpath.is_empty()).then(|| format!("/{}", options.subpath)));
    text.extend(device.map(|device| format!(" on {device}")));
    text.extend(mount.read_only.then_some(" (read-only)"));
    text
}
