//! The text of `inspect --pretty`. It has the lines of Docker's client, because scripts search it.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde::Serialize;
use skep_api_types::node::Node;
use skep_api_types::payload::Payload;
use skep_api_types::service::Service;
use skep_model::container::ContainerSpec;
use skep_model::service::UpdateConfig;
use skep_model::units::{ByteSize, NanoCpus, Nanos};
use skep_model::{ServiceMode, TaskSpec, Timestamp};

use super::{ago, capitalize, escape_controls, print_line};

/// Lines of names and values. The values cannot control the terminal.
#[derive(Default)]
pub(crate) struct Outline(Vec<String>);

impl Outline {
    pub(crate) fn print(&self) -> anyhow::Result<()> {
        print_line(&self.0.join("\n"))
    }

    /// Adds a line. `name` includes the indentation, and the space before the value.
    fn add(&mut self, name: &str, value: impl Display) {
        self.0.push(format!("{name}{}", escape_controls(&value.to_string())));
    }

    fn add_unless_empty(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.add(name, value);
        }
    }

    fn heading(&mut self, name: &str) {
        self.add(name, "");
    }

    /// Adds a heading and a line for each entry, unless there is none.
    fn add_map(&mut self, heading: &str, indent: &str, separator: &str, entries: &BTreeMap<String, String>) {
        if !entries.is_empty() {
            self.heading(heading);
        }
        for (key, value) in entries {
            self.add(indent, if value.is_empty() { key.clone() } else { format!("{key}{separator}{value}") });
        }
    }

    fn add_text(&mut self, text: &str) {
        for line in text.lines() {
            self.0.push(line.split('\t').map(escape_controls).collect::<Vec<_>>().join("\t"));
        }
    }
}

/// Returns the word that stands for a variant in the API.
fn word(variant: impl Serialize) -> String {
    serde_json::to_string(&variant).unwrap_or_default().trim_matches('"').to_owned()
}

fn time(at: Timestamp) -> String {
    let text = at.to_string().replace('T', " ");
    format!("{} +0000 utc", text.trim_end_matches(['Z']).trim_end_matches('0').trim_end_matches('.'))
}

/// Formats a duration as Go does: `1m30s`, `1.5s`, `20ms`.
fn duration(nanos: Nanos) -> String {
    let duration = nanos.duration();
    let seconds = duration.as_secs();
    let rest = std::time::Duration::new(seconds % 60, duration.subsec_nanos()).as_secs_f64();
    match seconds {
        0 if duration.is_zero() => "0s".to_owned(),
        0 => format!("{duration:?}"),
        1..60 => format!("{rest}s"),
        60..3600 => format!("{}m{rest}s", seconds / 60),
        3600.. => format!("{}h{}m{rest}s", seconds / 3600, seconds / 60 % 60),
    }
}

/// Formats a size with at most four digits: `512MiB`, `23.47GiB`.
#[expect(clippy::cast_precision_loss, reason = "only four digits are printed")]
fn size(bytes: ByteSize) -> String {
    let mut number = bytes.0 as f64;
    let mut units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"].as_slice();
    while number >= 1024.0 && units.len() > 1 {
        number /= 1024.0;
        units = &units[1..];
    }
    let decimals = [1000.0, 100.0, 10.0].iter().filter(|&&limit| number < limit).count();
    let rounded: f64 = format!("{number:.decimals$}").parse().unwrap_or(number);
    format!("{rounded}{}", units[0])
}

#[expect(clippy::cast_precision_loss, reason = "no host has that many CPUs")]
fn cpus(count: NanoCpus) -> f64 {
    count.0 as f64 / 1e9
}

pub(crate) fn secret(secret: &Payload) -> Outline {
    payload(secret, |outline| outline.heading("Driver:"))
}

pub(crate) fn config(config: &Payload) -> Outline {
    let mut outline = payload(config, |_| ());
    outline.heading("Data:");
    outline.add_text(&String::from_utf8_lossy(config.spec.data.expose()));
    outline
}

fn payload(payload: &Payload, add_details: fn(&mut Outline)) -> Outline {
    let mut outline = Outline::default();
    outline.add("ID:\t\t\t", &payload.id);
    outline.add("Name:\t\t\t", &payload.spec.name);
    outline.add_map("Labels:", " - ", "=", &payload.spec.labels);
    add_details(&mut outline);
    outline.add("Created at:\t\t", time(payload.created_at));
    outline.add("Updated at:\t\t", time(payload.updated_at));
    outline
}

pub(crate) fn node(node: &Node) -> Outline {
    let description = &node.description;
    let mut outline = Outline::default();
    outline.add("ID:\t\t\t", &node.id);
    outline.add_unless_empty("Name:\t\t\t", &node.spec.name);
    outline.add_map("Labels:", " - ", "=", &node.spec.labels);
    outline.add("Hostname:\t\t", &description.hostname);
    outline.add("Joined at:\t\t", time(node.created_at));

    outline.heading("Status:");
    outline.add(" State:\t\t\t", capitalize(&node.status.state));
    outline.add_unless_empty(" Message:\t\t", &capitalize(&node.status.message));
    outline.add(" Availability:\t\t", capitalize(node.spec.availability.as_str()));
    outline.add_unless_empty(" Address:\t\t", &node.status.addr);
    if let Some(manager) = &node.manager_status {
        outline.heading("Manager Status:");
        outline.add(" Address:\t\t", &manager.addr);
        outline.add(" Raft Status:\t\t", capitalize(&manager.reachability));
        outline.add(" Leader:\t\t", if manager.leader { "Yes" } else { "No" });
    }

    outline.heading("Platform:");
    outline.add(" Operating System:\t", &description.platform.os);
    outline.add(" Architecture:\t\t", &description.platform.architecture);
    outline.heading("Resources:");
    outline.add(" CPUs:\t\t\t", cpus(description.resources.nano_cpus).trunc());
    outline.add(" Memory:\t\t", size(description.resources.memory_bytes));
    let mut plugins: BTreeMap<String, String> = BTreeMap::new();
    for plugin in &description.engine.plugins {
        let names = plugins.entry(plugin.kind.clone()).or_default();
        names.push_str(if names.is_empty() { "" } else { ", " });
        names.push_str(&plugin.name);
    }
    outline.add_map("Plugins:", " ", ": ", &plugins);
    outline.add("Engine Version:\t\t", &description.engine.engine_version);
    outline.add_map("Engine Labels:", " - ", "=", &description.engine.labels);

    let tls = &description.tls_info;
    if !tls.trust_root.is_empty() {
        outline.heading("TLS Info:");
        outline.heading(" TrustRoot:");
        outline.add_text(&tls.trust_root);
        outline.add(" Issuer Subject:\t", &tls.cert_issuer_subject);
        outline.add(" Issuer Public Key:\t", &tls.cert_issuer_public_key);
    }
    outline
}

/// `networks` are the names of the service's networks. Routes and the schedule, which Docker does not know, come last.
pub(crate) fn service(service: &Service, networks: &[String]) -> Outline {
    let spec = &service.spec;
    let task = &spec.task_template;
    let mut outline = Outline::default();
    outline.heading("");
    outline.add("ID:\t\t", &service.id);
    outline.add("Name:\t\t", &spec.name);
    outline.add_map("Labels:", " ", "=", &spec.labels);
    match spec.mode {
        ServiceMode::Replicated { replicas } => {
            outline.add("Service Mode:\t", "Replicated");
            outline.add(" Replicas:\t", replicas);
        }
        ServiceMode::Global => outline.add("Service Mode:\t", "Global"),
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => outline.heading("Service Mode:"),
    }
    if let Some(update) = &service.update_status {
        outline.heading("UpdateStatus:");
        outline.add(" State:\t\t", word(update.state));
        outline.add_unless_empty(" Started:\t", &ago(update.started_at));
        outline.add_unless_empty(" Completed:\t", &update.completed_at.map(ago).unwrap_or_default());
        outline.add(" Message:\t", &update.message);
    }

    add_placement(&mut outline, task);
    spec.update_config.iter().for_each(|config| add_update_config(&mut outline, "Update", config));
    spec.rollback_config.iter().for_each(|config| add_update_config(&mut outline, "Rollback", config));
    add_container(&mut outline, &task.container);
    if let Some(driver) = &task.log_driver {
        outline.heading("Log Driver:");
        outline.add_unless_empty(" Name:\t\t", &driver.name);
        outline.add_map(" LogOpts:", "  ", ": ", &driver.options);
    }
    add_resources(&mut outline, task);

    outline.add_unless_empty("Networks: ", &networks.join(" "));
    outline
        .add("Endpoint Mode:\t", spec.endpoint_spec.as_ref().map(|endpoint| word(endpoint.mode)).unwrap_or_default());
    if !service.endpoint.ports.is_empty() {
        outline.heading("Ports:");
    }
    for port in &service.endpoint.ports {
        outline.add(" PublishedPort = ", port.published_port);
        outline.add("  Protocol = ", word(port.protocol));
        outline.add("  TargetPort = ", port.target_port);
        outline.add("  PublishMode = ", word(port.publish_mode));
    }
    if let Some(check) = &task.container.healthcheck {
        outline.heading(" Healthcheck:");
        outline.add("  Interval = ", duration(check.interval));
        outline.add("  Retries = ", check.retries);
        outline.add("  StartPeriod =\t", duration(check.start_period));
        outline.add("  Timeout =\t", duration(check.timeout));
        if !check.test.is_empty() {
            outline.heading("  Tests:");
        }
        check.test.iter().for_each(|part| outline.add("\t Test = ", part));
    }

    outline.add_unless_empty("Routes:\t\t", &spec.routes.iter().map(|route| route.url()).collect::<Vec<_>>().join(" "));
    spec.schedule.iter().for_each(|schedule| outline.add_unless_empty("Schedule:\t", &schedule.cron));
    outline
}

fn add_placement(outline: &mut Outline, task: &TaskSpec) {
    let placement = &task.placement;
    outline.heading("Placement:");
    if !placement.constraints.is_empty() {
        outline.add(" Constraints:\t", format_args!("[{}]", placement.constraints.join(" ")));
    }
    if !placement.preferences.is_empty() {
        let spreads =
            placement.preferences.iter().map(|preference| format!("spread={}", preference.spread.spread_descriptor));
        outline.add(" Preferences:\t", format_args!("[{}]", spreads.collect::<Vec<_>>().join(" ")));
    }
    if placement.max_replicas > 0 {
        outline.add(" Max Replicas Per Node:\t", placement.max_replicas);
    }
}

/// `kind` is `Update` or `Rollback`.
fn add_update_config(outline: &mut Outline, kind: &str, config: &UpdateConfig) {
    outline.heading(&format!("{kind}Config:"));
    outline.add(" Parallelism:\t", config.parallelism);
    if config.delay.0 > 0 {
        outline.add(" Delay:\t\t", duration(config.delay));
    }
    outline.add(" On failure:\t", word(config.failure_action));
    if let Some(monitor) = config.monitor.filter(|monitor| monitor.0 > 0) {
        outline.add(" Monitoring Period: ", duration(monitor));
    }
    outline.add(" Max failure ratio: ", config.max_failure_ratio);
    outline.add(&format!(" {kind} order:\t"), word(config.order));
}

fn add_container(outline: &mut Outline, container: &ContainerSpec) {
    outline.heading("ContainerSpec:");
    outline.add(" Image:\t\t", &container.image);
    outline.add_unless_empty(" Args:\t\t", &container.args.join(" "));
    outline.add_unless_empty(" Env:\t\t", &container.env.join(" "));
    outline.add_unless_empty(" Dir:\t\t", &container.dir);
    container.init.iter().for_each(|init| outline.add(" Init:\t\t", init));
    outline.add_unless_empty(" User: ", &container.user);

    if !container.capability_add.is_empty() || !container.capability_drop.is_empty() {
        outline.heading("Capabilities:");
    }
    outline.add_unless_empty(" Add: ", &container.capability_add.join(", "));
    outline.add_unless_empty(" Drop: ", &container.capability_drop.join(", "));
    outline.add_map("SysCtls:", " ", ": ", &container.sysctls);
    let ulimits = container.ulimits.iter().map(|limit| (limit.name.clone(), format!("{}:{}", limit.soft, limit.hard)));
    outline.add_map("Ulimits:", " ", ": ", &ulimits.collect());

    if !container.mounts.is_empty() {
        outline.heading("Mounts:");
    }
    for mount in &container.mounts {
        outline.add(" Target:\t", &mount.target);
        outline.add("  Source:\t", &mount.source);
        outline.add("  ReadOnly:\t", mount.read_only);
        outline.add("  Type:\t\t", word(mount.kind));
    }
    let configs = Vec::from_iter(container.configs.iter().map(|config| (&config.file.name, &config.config_name)));
    let secrets = Vec::from_iter(container.secrets.iter().map(|secret| (&secret.file.name, &secret.secret_name)));
    for (heading, files) in [("Configs:", configs), ("Secrets:", secrets)] {
        if !files.is_empty() {
            outline.heading(heading);
        }
        for (target, source) in files {
            outline.add(" Target:\t", target);
            outline.add("  Source:\t", source);
        }
    }
}

fn add_resources(outline: &mut Outline, task: &TaskSpec) {
    let reservations = task.resources.reservations.as_ref().map(|all| (all.nano_cpus, all.memory_bytes, 0));
    let limits = task.resources.limits.as_ref().map(|all| (all.nano_cpus, all.memory_bytes, all.pids));
    outline.heading("Resources:");
    for (heading, amounts) in [(" Reservations:", reservations), (" Limits:", limits)] {
        let Some((count, memory, pids)) = amounts else { continue };
        if count.0 > 0 || memory.0 > 0 || pids > 0 {
            outline.heading(heading);
        }
        if count.0 > 0 {
            outline.add("  CPU:\t\t", cpus(count));
        }
        if memory.0 > 0 {
            outline.add("  Memory:\t", size(memory));
        }
        if pids > 0 {
            outline.add("  PIDs:\t\t", pids);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn durations_and_sizes_are_written_as_in_docker() {
        let durations = [0, 20_000_000, 1_500_000_000, 90_000_000_000, 3_600_000_000_000].map(Nanos).map(duration);
        assert_eq!(durations, ["0s", "20ms", "1.5s", "1m30s", "1h0m0s"]);
        assert_eq!([512 << 20, 25_200_000_000, 1000].map(ByteSize).map(size), ["512MiB", "23.47GiB", "1000B"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn text_of_users_cannot_control_the_terminal(text in r"[\x00-\x20a\x7f-\x9f\[]{0,20}") {
            let mut payload = Payload::default();
            payload.spec.name.clone_from(&text);
            payload.spec.labels.insert(text.clone(), text.clone());
            payload.spec.data = skep_model::SecretBytes::new(text.clone().into());
            let mut service = Service::default();
            service.spec.labels.insert(text.clone(), text.clone());
            let container = &mut std::sync::Arc::make_mut(&mut service.spec.task_template).container;
            container.env.push(text.clone());
            container.args.push(text.clone());
            let problem = skep_model::problem::Problem { evidence: vec![text.clone()], log: vec![text], ..Default::default() };

            let lines = [config(&payload).0, super::service(&service, &[]).0, crate::output::problems::details(&problem)];
            for line in lines.concat() {
                prop_assert!(!line.contains(|letter: char| letter.is_control() && letter != '\t'), "{line:?}");
            }
        }
    }
}
