//! Compares two specs of an application, and describes the differences in the terms of Compose files.
//!
//! The differences end up in the logs of CI systems. Any free text can contain a password, from an
//! `env_file` or from a `${VARIABLE}`. So only the values of settings that are known to be harmless are
//! shown, unless an admin asks for all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;
use skep_api_types::application::{FieldChange, ServiceAction, ServiceChange};
use skep_model::anonymous_volumes::REPLICA_SUFFIX;
use skep_model::application::{ApplicationService, ApplicationSpec};
use skep_model::container::{ContainerSpec, MountKind};
use skep_model::port::{PortRange, service_ranges};
use skep_model::route::Route;
use skep_model::units::Nanos;
use skep_model::volume_policy::VolumePolicy;
use skep_model::{ServiceMode, ServiceSpec};

/// The label with the name of a service's image in its Compose file.
const IMAGE_LABEL: &str = "com.docker.stack.image";

/// The text in place of a value that may be a password.
const HIDDEN: &str = "(hidden)";
/// The beginnings of the names of settings whose texts are shown. Numbers and flags always are.
const HARMLESS_TEXTS: [&str; 26] = [
    "blkio_config",
    "capability_",
    "cgroup",
    "cpu",
    "depends_on",
    "deploy.endpoint_mode",
    "deploy.labels.skep.",
    "deploy.placement.",
    "deploy.resources.",
    "deploy.restart_policy.",
    "domainname",
    "groups",
    "image",
    "ipc",
    "logging.name",
    "pid",
    "rollback_config.",
    "runtime",
    "schedule.",
    "stop_signal",
    "ulimits",
    "update_config.",
    "user",
    "uts",
    "working_dir",
    "x-routes.",
];
/// The endings of the settings whose numbers are nanoseconds.
const DURATION_ENDINGS: [&str; 6] = ["timeout", "interval", "period", "delay", "monitor", "window"];
/// Number of characters that are shown of a digest or an id.
const SHORT_LEN: usize = 12;
/// Names of the Engine API, each with its name in Compose files. Other names are converted to snake case.
const COMPOSE_NAMES: [(&str, &str); 27] = [
    ("task_template.container_spec.args", "command"),
    ("task_template.container_spec.command", "entrypoint"),
    ("task_template.container_spec.dir", "working_dir"),
    ("task_template.container_spec.hosts", "extra_hosts"),
    ("task_template.container_spec.extra.limits.block", "blkio_config"),
    ("task_template.container_spec.extra.limits.cpu_quota_micros", "cpu_quota"),
    ("task_template.container_spec.extra.limits.", ""),
    ("task_template.container_spec.extra.options.cgroup_mode", "cgroup"),
    ("task_template.container_spec.extra.options.ipc_mode", "ipc"),
    ("task_template.container_spec.extra.options.pid_mode", "pid"),
    ("task_template.container_spec.extra.options.shared_memory", "ipc.shared_memory"),
    ("task_template.container_spec.extra.options.uts_mode", "uts"),
    ("task_template.container_spec.extra.options.", ""),
    ("task_template.container_spec.extra.", ""),
    ("task_template.container_spec.", ""),
    ("task_template.log_driver", "logging"),
    ("task_template.exclusive", "x-exclusive"),
    ("restart_unhealthy", "x-restart-unhealthy"),
    ("task_template.ready.probe.command", "x-ready.test"),
    ("task_template.ready.probe.http", "x-ready"),
    ("task_template.ready.probe", "x-ready"),
    ("task_template.ready", "x-ready"),
    ("task_template.isolated", "networks.internal"),
    ("task_template.", "deploy."),
    ("labels", "deploy.labels"),
    ("autoscale", "x-autoscale"),
    ("endpoint_spec.mode", "deploy.endpoint_mode"),
];

/// The value of a setting, and the text that is shown for it.
#[derive(PartialEq)]
struct Setting {
    value: String,
    shown: String,
    /// Whether the text is only shown with [`Values::All`].
    is_private: bool,
}

/// The values that a comparison shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Values {
    Harmless,
    All,
}

type Settings = BTreeMap<String, Setting>;

/// Returns the change of each service that is in either spec, sorted by name.
pub(super) fn compare(before: &ApplicationSpec, after: &ApplicationSpec, values: Values) -> Vec<ServiceChange> {
    let fields = |before: &Settings, after: &Settings| fields(before, after, values);
    let names: BTreeSet<&String> = before.services.iter().chain(&after.services).map(|it| &it.spec.name).collect();
    let change = |name: &String| {
        let (action, fields) = match (before.service(name), after.service(name)) {
            (Some(old), Some(new)) if old.spec == new.spec => (ServiceAction::Keep, Vec::new()),
            (Some(old), Some(new)) => (ServiceAction::Update, fields(&settings(&old.spec), &settings(&new.spec))),
            (None, new) => (ServiceAction::Create, fields(&Settings::new(), &route_settings(new))),
            (old, None) => (ServiceAction::Remove, fields(&route_settings(old), &Settings::new())),
        };
        ServiceChange { name: name.clone(), action, fields, ..ServiceChange::default() }
    };
    names.into_iter().map(change).collect()
}

fn fields(before: &Settings, after: &Settings, values: Values) -> Vec<FieldChange> {
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let change = |name: &String| {
        let (before, after) = (before.get(name), after.get(name));
        let is_hidden = values == Values::Harmless && before.into_iter().chain(after).any(|it| it.is_private);
        let shown = |setting: &Setting| if is_hidden { HIDDEN.to_owned() } else { setting.shown.clone() };
        FieldChange { field: name.clone(), before: before.map(shown), after: after.map(shown), is_hidden }
    };
    names.into_iter().filter(|&name| before.get(name) != after.get(name)).map(change).collect()
}

fn add(settings: &mut Settings, name: String, value: String) {
    let shown = shorten_digest(&hide_url_password(&value));
    settings.insert(name, Setting { value, shown, is_private: false });
}

fn add_private(settings: &mut Settings, name: String, value: String) {
    settings.insert(name, Setting { shown: value.clone(), value, is_private: true });
}

/// Lists all settings of a service. The common ones get a short form, and the rest is converted from
/// JSON, so that no setting is ever missing.
fn settings(spec: &ServiceSpec) -> Settings {
    let mut all = Settings::new();
    let mut rest = spec.clone();
    rest.labels.remove(IMAGE_LABEL);
    match std::mem::take(&mut rest.mode) {
        ServiceMode::Replicated { replicas } => add(&mut all, "deploy.replicas".into(), replicas.to_string()),
        ServiceMode::ReplicatedJob { max_concurrent, total_completions } => {
            add(&mut all, "deploy.mode".into(), format!("job, {total_completions} runs, {max_concurrent} at a time"));
        }
        other => add(&mut all, "deploy.mode".into(), other.as_str().to_owned()),
    }
    let ports = std::mem::take(&mut rest.endpoint_spec.get_or_insert_default().ports);
    for PortRange { kind: port, published, target } in service_ranges(&ports) {
        let host = port.host_ip.map(|ip| format!("{ip}:")).unwrap_or_default();
        let name = format!("ports.{host}{published}:{target}/{}", port.protocol.as_str());
        let allowed = String::from_iter(port.allow.iter().map(|range| format!(", allow {range}")));
        add(&mut all, name, format!("{:?}{allowed}", port.publish_mode).to_lowercase());
    }
    for route in std::mem::take(&mut rest.routes) {
        add_route(&mut all, route);
    }
    for policy in std::mem::take(&mut rest.volume_policies) {
        add_policy(&mut all, policy);
    }
    let task = Arc::make_mut(&mut rest.task_template);
    for network in std::mem::take(&mut task.networks) {
        let options = network.driver_opts.iter().map(|(name, value)| format!("{name}={value}"));
        let words: Vec<String> = network.aliases.iter().cloned().chain(options).collect();
        add(&mut all, format!("networks.{}", network.target), words.join(", "));
    }
    let platforms = task.placement.allowed_platforms().to_vec();
    task.placement.platforms.clear();
    if !platforms.is_empty() {
        add(&mut all, "platform".into(), skep_docker_api::services::platforms::describe(&platforms));
    }
    take_container_settings(&mut all, &mut task.container);
    flatten(&mut all, "", &serde_json::to_value(&rest).unwrap_or_default());
    all
}

/// Lists the routes of a service. They are also shown if the whole service is created or removed.
fn route_settings(service: Option<&ApplicationService>) -> Settings {
    let mut all = Settings::new();
    for route in service.into_iter().flat_map(|service| &service.spec.routes) {
        add_route(&mut all, route.clone());
    }
    all
}

fn add_route(all: &mut Settings, mut route: Route) {
    let name = format!("x-routes.{}", route.address());
    let target = match std::mem::take(&mut route.port) {
        0 => format!("redirect to {}", std::mem::take(&mut route.redirect)),
        port => format!("port {port}"),
    };
    add(all, name.clone(), target);
    for (key, secret) in [("basic_auth", route.basic_auth.take()), ("certificate", route.certificate.take())] {
        let Some(secret) = secret else { continue };
        let version = secret.id.map(|id| format!(", version {}", &id.to_string()[..SHORT_LEN])).unwrap_or_default();
        add(all, format!("{name}.{key}"), format!("secret {}{version}", secret.name));
    }
    // Any header can be a credential.
    for (key, headers) in
        [("request_headers", &mut route.request_headers), ("response_headers", &mut route.response_headers)]
    {
        for (header, value) in std::mem::take(headers) {
            add_private(all, format!("{name}.{key}.{header}"), value);
        }
    }
    route.path.clear();
    flatten(all, &name, &serde_json::to_value(&route).unwrap_or_default());
    all.remove(&format!("{name}.host"));
}

fn add_policy(all: &mut Settings, VolumePolicy { volume, backup, standby }: VolumePolicy) {
    let mut add_duration = |name: String, duration: Option<Nanos>| {
        duration.into_iter().for_each(|duration| add(all, name.clone(), format!("{:?}", duration.duration())));
    };
    if let Some(standby) = standby {
        add_duration(format!("x-standby.{volume}.every"), Some(standby.every));
        add_duration(format!("x-standby.{volume}.max-pause"), standby.max_pause);
        add_duration(format!("x-standby.{volume}.failover.max-loss"), standby.failover_max_loss);
    }
    let Some(mut backup) = backup else { return };
    let name = format!("x-backup.{volume}");
    add_duration(format!("{name}.max-pause"), backup.max_pause.take());
    if backup.disabled {
        return add(all, name, "false".to_owned());
    }
    let schedule = backup.schedule.take().map(|it| format!("{} {}", it.cron, it.time_zone).trim_end().to_owned());
    add(all, format!("{name}.schedule"), schedule.unwrap_or_else(|| "daily".to_owned()));
    flatten(all, &name, &serde_json::to_value(&backup).unwrap_or_default());
    all.retain(|key, setting| !key.starts_with(&format!("{name}.keep.")) || setting.value != "0");
}

fn take_container_settings(all: &mut Settings, container: &mut ContainerSpec) {
    for variable in std::mem::take(&mut container.env) {
        let (name, value) = variable.split_once('=').unwrap_or((&variable, ""));
        add_private(all, format!("environment.{name}"), value.to_owned());
    }
    let secrets = std::mem::take(&mut container.secrets).into_iter();
    let secrets = secrets.map(|it| ("secrets", it.file, it.secret_id.to_string()));
    let configs = std::mem::take(&mut container.configs).into_iter();
    for (kind, file, id) in secrets.chain(configs.map(|it| ("configs", it.file, it.config_id.to_string()))) {
        let is_default = (file.uid.as_str(), file.gid.as_str()) == ("0", "0") && file.mode == 0o444;
        let owner = if is_default { String::new() } else { format!(" ({}:{}, {:o})", file.uid, file.gid, file.mode) };
        add(all, format!("{kind}.{}", file.name), format!("version {}{owner}", &id[..SHORT_LEN]));
    }
    for mount in std::mem::take(&mut container.mounts) {
        let name = mount.source.replace(REPLICA_SUFFIX, " for each replica");
        let source = if mount.kind == MountKind::Tmpfs { "tmpfs" } else { &name };
        let shown = format!("{}{}", shorten_digest(source), if mount.read_only { ":ro" } else { "" });
        all.insert(
            format!("volumes.{}", mount.target),
            Setting { value: format!("{mount:?}"), shown, is_private: false },
        );
    }
}

/// Adds each value below `value` with its path. A list counts as one value.
fn flatten(all: &mut Settings, path: &str, value: &Value) {
    let Value::Object(members) = value else {
        let renamed = COMPOSE_NAMES.iter().find_map(|(api, name)| Some(format!("{name}{}", path.strip_prefix(api)?)));
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let name = renamed.unwrap_or_else(|| path.to_owned());
        if let Some(nanos) = value.as_i64().filter(|_| DURATION_ENDINGS.iter().any(|ending| name.ends_with(ending))) {
            return add(all, name, format!("{:?}", Nanos(nanos).duration()));
        }
        let has_text = value.is_string() || value.is_array();
        if has_text && !HARMLESS_TEXTS.iter().any(|start| name.starts_with(start)) {
            return add_private(all, name, text);
        }
        return add(all, name, text);
    };
    // The keys of these maps are the user's.
    let is_map = ["annotations", "labels", "options", "sysctls"].iter().any(|name| path.ends_with(name));
    for (key, member) in members {
        let key = if is_map { key.clone() } else { snake_case(key) };
        flatten(all, &if path.is_empty() { key } else { format!("{path}.{key}") }, member);
    }
}

fn snake_case(name: &str) -> String {
    let mut converted = String::new();
    let mut previous = 'A';
    for letter in name.chars() {
        if letter.is_uppercase() && previous.is_lowercase() {
            converted.push('_');
        }
        converted.push(letter.to_ascii_lowercase());
        previous = letter;
    }
    converted
}

/// Hides the password in a text such as `postgres://user:password@db`.
fn hide_url_password(text: &str) -> String {
    let hidden = text.split_once("://").and_then(|(scheme, rest)| {
        let (credentials, host) = rest.rsplit_once('@')?;
        let user = credentials.split_once(':').map_or("", |(user, _)| user);
        Some(format!("{scheme}://{user}:{HIDDEN}@{host}"))
    });
    hidden.unwrap_or_else(|| text.to_owned())
}

fn shorten_digest(text: &str) -> String {
    match text.split_once("@sha256:") {
        Some((name, hex)) if hex.len() == 64 => format!("{name}@{}", hex.get(..SHORT_LEN).unwrap_or(hex)),
        Some(_) | None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_have_the_names_of_compose_and_show_no_passwords() {
        let spec = |container: &str, rest: &str| {
            let json = format!(r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{{container}}}}}{rest}}}"#);
            let service =
                ApplicationService { spec: serde_json::from_str(&json).unwrap(), build_digest: None, built_by: None };
            ApplicationSpec { services: vec![service], ..ApplicationSpec::default() }
        };
        let before = spec(
            r#""Image":"web:1","Env":["DB_PASSWORD=old","URL=pg://me:old@db","SAME=1"]"#,
            r#","Routes":[{"Host":"a.test","Port":80}]"#,
        );
        let after = spec(
            r#""Image":"web:2","Env":["DB_PASSWORD=new","URL=pg://me:new@db2","SAME=1","STRIPE_SK=sk"],"Args":["sk"],
                "ReadOnly":true,"Labels":{"auth":"sk"},"Healthcheck":{"Test":["CMD","sk"]},"User":"me""#,
            r#","Mode":{"Replicated":{"Replicas":3}},
                "VolumePolicies":[{"Volume":"v","Backup":{"Keep":{"Daily":7},"Before":["sk"]},"Standby":{"Every":60000000000}}],
                "Routes":[{"Host":"a.test","Port":81,"Compress":true,"RequestHeaders":{"X-Id":"sesame"}}]"#,
        );
        let lines = |values| -> Vec<String> {
            let fields = compare(&before, &after, values).remove(0).fields.into_iter();
            fields
                .map(|it| format!("{}: {} -> {}", it.field, it.before.unwrap_or_default(), it.after.unwrap()))
                .collect()
        };
        let expected = [
            "command:  -> (hidden)",
            "deploy.replicas: 1 -> 3",
            "environment.DB_PASSWORD: (hidden) -> (hidden)",
            "environment.STRIPE_SK:  -> (hidden)",
            "environment.URL: (hidden) -> (hidden)",
            "healthcheck.test:  -> (hidden)",
            "image: web:1 -> web:2",
            "labels.auth:  -> (hidden)",
            "read_only:  -> true",
            "user:  -> me",
            "x-backup.v.before:  -> (hidden)",
            "x-backup.v.keep.daily:  -> 7",
            "x-backup.v.schedule:  -> daily",
            "x-routes.a.test: port 80 -> port 81",
            "x-routes.a.test.compress:  -> true",
            "x-routes.a.test.request_headers.X-Id:  -> (hidden)",
            "x-standby.v.every:  -> 60s",
        ];
        assert_eq!(lines(Values::Harmless), expected);
        let all = lines(Values::All).join("\n");
        assert!(all.contains("environment.DB_PASSWORD: old -> new") && !all.contains(HIDDEN), "{all}");
        assert_eq!(compare(&after, &after, Values::All)[0].action, ServiceAction::Keep);
    }
}
