//! Writes the settings of a service's containers.

use serde_json::Value;
use skep_model::container::{AppArmorMode, ContainerSpec, HealthConfig, Privileges, SeccompMode};
use skep_model::task::ResourceRequirements;
use skep_model::units::{ByteSize, Nanos};

use crate::entry::{Entry, duration, optional_duration, own_labels, size};

const STOP_GRACE_PERIOD_DEFAULT: Nanos = Nanos::from_secs(10);

/// Returns the keys that a reader looks for first.
pub(super) fn first_keys(container: &ContainerSpec) -> Entry {
    // The release keeps the digest.
    let image = match container.image.split_once('@') {
        Some((name, _)) if name.rsplit('/').next().is_some_and(|last| last.contains(':')) => name,
        _ => &container.image,
    };
    let mut entry = Entry::default().with("image", image.trim_suffix(":latest"));
    if container.command == [""] {
        entry.insert("entrypoint", Vec::<String>::new());
    } else {
        entry.set("entrypoint", Entry::command(&container.command));
    }
    entry.with("command", Entry::command(&container.args)).with("environment", Entry::environment(&container.env))
}

pub(super) fn add_other_keys(entry: &mut Entry, container: &ContainerSpec) {
    let ContainerSpec {
        labels,
        hostname,
        dir,
        user,
        groups,
        privileges,
        init,
        tty,
        open_stdin,
        read_only,
        stop_signal,
        stop_grace_period,
        healthcheck,
        hosts,
        dns,
        sysctls,
        capability_add,
        capability_drop,
        ulimits,
        oom_score_adj,
        privileged,
        devices,
        // `extra_settings` writes those that are not part of `security_opt`.
        extra,
        // `first_keys` writes these.
        image: _,
        command: _,
        args: _,
        env: _,
        // `Writer::service` writes these, with their top-level sections.
        mounts: _,
        secrets: _,
        configs: _,
        // A file has no credentials, and Linux has only one kind of isolation.
        registry_auth: _,
        isolation: _,
    } = container.clone();

    entry.set("healthcheck", healthcheck.as_ref().map(health));
    entry.set("hostname", &*hostname);
    entry.set("user", &*user);
    entry.set("group_add", &groups[..]);
    entry.set("working_dir", &*dir);
    entry.set("init", init);
    entry.set("tty", tty);
    entry.set("stdin_open", open_stdin);
    entry.set("read_only", read_only);
    entry.set("stop_signal", &*stop_signal);
    entry.set("stop_grace_period", optional_duration(stop_grace_period.filter(|it| *it != STOP_GRACE_PERIOD_DEFAULT)));

    let mut extra_hosts = Vec::new();
    for line in &hosts {
        let mut words = line.split_whitespace();
        let address = words.next().unwrap_or_default();
        extra_hosts.extend(words.map(|name| format!("{name}={address}")));
    }
    entry.set("extra_hosts", extra_hosts);
    let dns = dns.unwrap_or_default();
    entry.set("dns", dns.nameservers);
    entry.set("dns_search", dns.search);
    entry.set("dns_opt", dns.options);

    let short = |names: &[String]| names.iter().map(|name| name.trim_start_matches("CAP_")).collect::<Value>();
    entry.set("privileged", privileged);
    entry.set("cap_add", short(&capability_add));
    entry.set("cap_drop", short(&capability_drop));
    let mut security = Vec::from_iter(privileges.iter().flat_map(security_options).map(str::to_owned));
    if !extra.options.apparmor.is_empty() {
        security.push(format!("apparmor={}", extra.options.apparmor));
    }
    if extra.options.masked_paths.is_some_and(|paths| paths.is_empty()) {
        security.push("systempaths=unconfined".to_owned());
    }
    entry.set("security_opt", security);
    let devices = devices.iter().map(|it| [&*it.path_on_host, &it.path_in_container, &it.cgroup_permissions].join(":"));
    entry.set("devices", devices.map(|text| text.trim_end_matches(':').to_owned()).collect::<Value>());
    entry.set("sysctls", Entry::of(&sysctls));
    let mut limits = Entry::default();
    for limit in &ulimits {
        let mut both = Entry::default();
        both.insert("soft", limit.soft);
        both.insert("hard", limit.hard);
        limits.insert(&limit.name, if limit.soft == limit.hard { Value::from(limit.soft) } else { both.into() });
    }
    entry.set("ulimits", limits);
    entry.set("oom_score_adj", oom_score_adj);

    entry.set("labels", own_labels(&labels));
}

/// Adds the limits of swap, which Compose does not have in the section `deploy`.
pub(super) fn add_swap(entry: &mut Entry, resources: &ResourceRequirements) {
    let memory = resources.limits.as_ref().map_or(0, |limits| limits.memory_bytes.0);
    match resources.swap_bytes {
        Some(-1) => entry.set("memswap_limit", -1),
        Some(swap) => entry.set("memswap_limit", size(ByteSize(memory.saturating_add(swap)))),
        None => {}
    }
    entry.set("mem_swappiness", resources.memory_swappiness);
}

fn health(check: &HealthConfig) -> Entry {
    let entry = match &check.test[..] {
        [kind, ..] if kind == "NONE" => return Entry::default().with("disable", true),
        [kind, line] if kind == "CMD-SHELL" => Entry::default().with("test", &**line),
        words => Entry::default().with("test", words),
    };
    entry
        .with("interval", duration(check.interval))
        .with("timeout", duration(check.timeout))
        .with("retries", check.retries)
        .with("start_period", duration(check.start_period))
        .with("start_interval", duration(check.start_interval))
}

fn security_options(privileges: &Privileges) -> Vec<&'static str> {
    let seccomp = privileges.seccomp.as_ref().map(|seccomp| seccomp.mode);
    let options = [
        ("no-new-privileges", privileges.no_new_privileges == Some(true)),
        ("seccomp=unconfined", seccomp == Some(SeccompMode::Unconfined)),
        // A deployment then asks for this file, instead of running the service without its profile.
        ("seccomp=seccomp-profile.json", seccomp == Some(SeccompMode::Custom)),
        ("apparmor=unconfined", privileges.apparmor.as_ref().is_some_and(|it| it.mode == AppArmorMode::Disabled)),
        ("label=disable", privileges.selinux.as_ref().is_some_and(|context| context.disable)),
    ];
    options.into_iter().filter(|(_, is_set)| *is_set).map(|(text, _)| text).collect()
}
