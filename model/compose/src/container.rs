//! Converts the container settings of a Compose service to a `ContainerSpec`.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use skep_model::container::options::{ContainerOptions, NamespaceMode, SharedMemoryMode};
use skep_model::container::{
    AppArmorMode, AppArmorOptions, ContainerSpec, DeviceMapping, DnsConfig, HealthConfig, Mount, MountKind, Privileges,
    SeccompMode, SeccompOptions, SelinuxContext, TmpfsOptions, Ulimit,
};

use crate::document::{YamlField, YamlMapReader, YamlValue};
use crate::environment::Dialect;
use crate::extra_settings::NOT_IN_STACKS;
use crate::scheduling::{gpus, reserved_devices};
use crate::scope::ComposeContext;
use crate::words::command;
use crate::{environment, extra_settings};

/// Permissions of a directory in which all users can create files, but only delete their own.
const SHARED_DIR_MODE: u32 = 0o1777;

/// Converts the container settings of a Compose service, except for `image` and `volumes`.
pub(crate) fn read(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<ContainerSpec> {
    let mut extra = Box::new(extra_settings::read(scope, keys)?);
    let mut container = ContainerSpec {
        hostname: keys.text("hostname")?.unwrap_or_default(),
        user: keys.text("user")?.unwrap_or_default(),
        dir: keys.text("working_dir")?.unwrap_or_default(),
        stop_signal: keys.text("stop_signal")?.unwrap_or_default(),
        isolation: keys.text("isolation")?.unwrap_or_default(),
        init: keys.take("init").map(|field| field.flag()).transpose()?,
        read_only: keys.flag("read_only")?,
        open_stdin: keys.flag("stdin_open")?,
        tty: keys.flag("tty")?,
        privileged: keys.flag("privileged")?,
        command: entrypoint(scope, keys)?,
        args: keys.take("command").map_or(Ok(Vec::new()), |field| command(scope, &field))?,
        stop_grace_period: keys.duration("stop_grace_period")?,
        oom_score_adj: keys.number("oom_score_adj")?.unwrap_or_default(),
        healthcheck: keys.take("healthcheck").map(|field| health(&field)).transpose()?,
        labels: scope.with_stack_label(labels(scope, keys)?),
        env: environment(scope, keys)?,
        sysctls: keys.labels("sysctls")?,
        capability_add: capabilities(keys, "cap_add")?,
        capability_drop: capabilities(keys, "cap_drop")?,
        groups: keys.texts("group_add")?,
        hosts: keys
            .take("extra_hosts")
            .map_or(Ok(Vec::new()), |field| hosts(&field))?
            .iter()
            .map(|(name, ip)| format!("{ip} {name}"))
            .collect(),
        ulimits: keys.take("ulimits").map_or(Ok(Vec::new()), |field| ulimits(&field))?,
        privileges: keys.take("security_opt").map(|field| privileges(scope, &field, &mut extra.options)).transpose()?,
        extra,
        ..ContainerSpec::default()
    };
    let dns = DnsConfig {
        nameservers: keys.texts("dns")?.into_iter().filter(|address| !address.is_empty()).collect(),
        search: keys.texts("dns_search")?,
        options: keys.texts("dns_opt")?,
    };
    container.dns = Some(dns).filter(|dns| *dns != DnsConfig::default());
    for field in keys.items("devices")? {
        container.devices.push(device(&field)?);
    }
    if let Some(field) = keys.take("gpus") {
        if let YamlValue::List(_) = field.node.kind {
            for request in field.items()? {
                container.devices.extend(reserved_devices(&request)?);
            }
        } else {
            container.devices.extend(gpus(&field, "", &field.text()?, &[])?);
        }
    }
    let ContainerOptions { ipc_mode, shared_memory, .. } = &container.extra.options;
    let has_own_shm = *ipc_mode == NamespaceMode::Private && *shared_memory != SharedMemoryMode::None;
    if let Some(size_bytes) = keys.bytes("shm_size")?.filter(|size| !size.is_zero() && has_own_shm) {
        let options = TmpfsOptions { size_bytes, mode: Some(SHARED_DIR_MODE) };
        let target = "/dev/shm".to_owned();
        let tmpfs_options = Some(options);
        container.mounts.push(Mount { kind: MountKind::Tmpfs, target, tmpfs_options, ..Mount::default() });
    }
    Ok(container)
}

/// Reads `entrypoint`. An empty one becomes `[""]`, which removes the image's entrypoint. A stack ignores it.
fn entrypoint(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<Vec<String>> {
    let Some(field) = keys.take("entrypoint") else { return Ok(Vec::new()) };
    let words = command(scope, &field)?;
    Ok(if words.is_empty() && scope.environment.dialect == Dialect::Compose { vec![String::new()] } else { words })
}

/// Returns the labels of `label_file` and `labels`.
fn labels(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    if let Some(field) = keys.take("label_file") {
        for file in field.texts()? {
            let entries = environment::read_file(
                scope.reader,
                &field.with_location(scope.variant.files.require(scope.reader, &field.resolve(&file), None))?,
                &|name| labels.get(name).cloned(),
                &mut scope.warnings.borrow_mut(),
            );
            labels.extend(field.with_location(entries)?.into_iter().filter_map(|(name, value)| Some((name, value?))));
        }
    }
    labels.extend(keys.labels("labels")?);
    Ok(labels)
}

/// Returns the environment variables of `env_file` and `environment`. A variable without a value is
/// looked up in the project's environment.
fn environment(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<Vec<String>> {
    let is_stack = scope.environment.dialect == Dialect::Stack;
    let mut own = BTreeMap::new();
    if let Some(field) = keys.take("environment") {
        for (name, value) in field.pairs()? {
            let variables = field.node.environment();
            let value = value.map(|value| variables.fill_empty(&name, value)).or_else(|| variables.use_value(&name));
            own.insert(name, value);
        }
    }
    let mut all: BTreeMap<String, Option<String>> = BTreeMap::new();
    // The variables in `all` that have the value of the main application.
    let mut shared: BTreeSet<String> = BTreeSet::new();
    let files = keys.take("env_file");
    let one_or_many = files.iter().map(|field| match &field.node.kind {
        YamlValue::List(_) => field.items(),
        YamlValue::Scalar(_) | YamlValue::Map(_) => Ok(vec![field.clone()]),
    });
    for field in one_or_many.collect::<anyhow::Result<Vec<_>>>()?.concat() {
        let mut path = None;
        let mut is_required = true;
        let mut is_raw = is_stack;
        if field.node.map().is_some() {
            let mut keys = field.keys()?;
            path = keys.take("path").map(|field| field.file_path()).transpose()?;
            is_required = keys.take("required").map_or(Ok(true), |field| field.flag())?;
            is_raw = match keys.text("format")?.as_deref() {
                None => is_raw,
                Some("raw") => true,
                Some(other) => return Err(field.error_here(format_args!("unknown format {other:?}: use raw"))),
            };
            keys.finish()?;
        } else if !field.node.is_null() {
            path = Some(field.file_path()?);
        }
        let path = path.ok_or_else(|| field.error_here("path is missing"))?;
        // `skep up --watch` also waits for a file that does not exist yet.
        if !scope.reader.exists(&path) {
            scope.track_file(&path);
        }
        for file in
            field.with_location(scope.variant.files.env_files(scope.reader, &path, Some(field.node), is_required))?
        {
            scope.track_file(&file.path);
            let lookup = |name: &str| {
                let earlier = own.get(name).or_else(|| all.get(name)).filter(|_| !is_stack);
                field.node.environment().use_value(name).or_else(|| earlier?.clone())
            };
            let entries = if is_raw {
                environment::read_raw_file(scope.reader, &file.path)
            } else {
                environment::read_file(scope.reader, &file.path, &lookup, &mut scope.warnings.borrow_mut())
            };
            let complete =
                |(name, value): (String, Option<String>)| value.or_else(|| lookup(&name)).map(|value| (name, value));
            let entries: Vec<_> = field.with_location(entries)?.into_iter().filter_map(complete).collect();
            for (name, value) in entries.into_iter().filter(|(name, _)| !file.replaced.contains(name)) {
                if file.is_shared && !value.is_empty() {
                    shared.insert(name.clone());
                } else {
                    shared.remove(&name);
                }
                let value = field.node.environment().fill_empty(&name, value);
                all.insert(name, Some(value));
            }
        }
    }

    let is_used = |name: &String| !own.contains_key(name) && !environment::is_setting(name);
    let mut usage = scope.environment.usage.lock();
    usage.shared.extend(shared.into_iter().filter(is_used));
    usage.from_env_files.extend(all.keys().filter(|name| is_used(name)).cloned());
    all.extend(own);
    all.remove("");
    Ok(all.into_iter().map(|(name, value)| value.map(|value| format!("{name}={value}")).unwrap_or(name)).collect())
}

/// Returns the full names of capabilities, with the prefix `CAP_`.
fn capabilities(keys: &mut YamlMapReader<'_>, key: &str) -> anyhow::Result<Vec<String>> {
    let full = |name: &String| {
        let name = name.to_uppercase();
        if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
    };
    let names: BTreeSet<String> = keys.texts(key)?.iter().map(full).collect();
    Ok(names.into_iter().collect())
}

/// Returns the names and addresses of `extra_hosts`.
pub(crate) fn hosts(field: &YamlField<'_>) -> anyhow::Result<Vec<(String, String)>> {
    let mut all = Vec::new();
    let mut add = |name: &str, addresses: &str| {
        for ip in addresses.split(',') {
            let host = (name.to_owned(), ip.trim_matches(['[', ']']).to_owned());
            if !all.contains(&host) {
                all.push(host);
            }
        }
    };
    if field.node.map().is_some() {
        for (name, field) in field.entries()? {
            add(name, &field.texts()?.join(","));
        }
        return Ok(all);
    }
    for field in field.items()? {
        let text = field.text()?;
        let parts = text.split_once('=').or_else(|| text.split_once(':'));
        let (name, ip) =
            parts.ok_or_else(|| field.error_here(format_args!("invalid host {text:?}: expected NAME:IP")))?;
        add(name, ip);
    }
    Ok(all)
}

fn ulimits(field: &YamlField<'_>) -> anyhow::Result<Vec<Ulimit>> {
    let limit = |(name, field): (&str, YamlField<'_>)| {
        let name = name.to_owned();
        if field.node.map().is_none() {
            let limit: i64 = field.number()?;
            return Ok(Ulimit { name, soft: limit, hard: limit });
        }
        let mut keys = field.keys()?;
        let soft = keys.number("soft")?.unwrap_or_default();
        let hard = keys.number("hard")?.unwrap_or_default();
        keys.finish()?;
        Ok(Ulimit { name, soft, hard })
    };
    field.entries()?.into_iter().map(limit).collect()
}

fn health(field: &YamlField<'_>) -> anyhow::Result<HealthConfig> {
    let mut keys = field.keys()?;
    let test = keys.take("test");
    let test = match (keys.flag("disable")?, test) {
        (true, _) => vec!["NONE".to_owned()],
        (false, None) => Vec::new(),
        (false, Some(test)) => match &test.node.kind {
            YamlValue::Scalar(_) => vec!["CMD-SHELL".to_owned(), test.text()?],
            YamlValue::List(_) | YamlValue::Map(_) => test.texts()?,
        },
    };
    let check = HealthConfig {
        test,
        interval: keys.duration("interval")?.unwrap_or_default(),
        timeout: keys.duration("timeout")?.unwrap_or_default(),
        retries: keys.number("retries")?.unwrap_or_default(),
        start_period: keys.duration("start_period")?.unwrap_or_default(),
        start_interval: keys.duration("start_interval")?.unwrap_or_default(),
    };
    keys.finish()?;
    Ok(check)
}

/// Parses a device: `PATH[:TARGET[:ACCESS]]` or a CDI name.
fn device(field: &YamlField<'_>) -> anyhow::Result<DeviceMapping> {
    if field.node.map().is_some() {
        let mut keys = field.keys()?;
        let device = DeviceMapping {
            path_on_host: keys.text("source")?.ok_or_else(|| field.error_here("source is missing"))?,
            path_in_container: keys.text("target")?.unwrap_or_default(),
            cgroup_permissions: keys.text("permissions")?.unwrap_or_default(),
        };
        keys.finish()?;
        return Ok(device);
    }
    let text = field.text()?;
    let mut parts = text.splitn(3, ':').map(str::to_owned);
    let mut next = || parts.next().unwrap_or_default();
    let path_on_host = next();
    let path_in_container = next();
    let cgroup_permissions = next();
    Ok(DeviceMapping { path_on_host, path_in_container, cgroup_permissions })
}

/// Reads `security_opt`. Those that Swarm's services lack go into `options`.
fn privileges(
    scope: &ComposeContext<'_>,
    field: &YamlField<'_>,
    options: &mut ContainerOptions,
) -> anyhow::Result<Privileges> {
    let is_stack = !scope.settings.follows_compose();
    let mut privileges = Privileges::default();
    for field in field.items()? {
        let text = field.text()?;
        match text.split_once(['=', ':']).unwrap_or((&text, "")) {
            ("no-new-privileges", "" | "1" | "true" | "True" | "TRUE") => privileges.no_new_privileges = Some(true),
            ("no-new-privileges", "0" | "false" | "False" | "FALSE") => privileges.no_new_privileges = Some(false),
            ("seccomp", mode) => {
                let (mode, profile) = match mode {
                    "unconfined" => (SeccompMode::Unconfined, String::new()),
                    "builtin" => (SeccompMode::Default, String::new()),
                    file => (SeccompMode::Custom, BASE64_STANDARD.encode(read_file(scope, &field, file)?)),
                };
                privileges.seccomp = Some(SeccompOptions { mode, profile });
            }
            ("apparmor", "unconfined") => {
                privileges.apparmor = Some(AppArmorOptions { mode: AppArmorMode::Disabled });
            }
            ("apparmor" | "systempaths", _) if is_stack => scope.warn(&field, NOT_IN_STACKS),
            ("apparmor", profile) => profile.clone_into(&mut options.apparmor),
            ("systempaths", "unconfined") => {
                options.masked_paths = Some(Vec::new());
                options.read_only_paths = Some(Vec::new());
            }
            ("writable-cgroups", _) => scope.warn(&field, "has no effect: use privileged"),
            ("label", label) if label.starts_with("filetype:") => {
                if !is_stack {
                    return Err(field.error_here("not supported: containers have no SELinux file type"));
                }
                scope.warn(&field, "has no effect: tasks have no SELinux file type");
            }
            ("label", label) => {
                let context = privileges.selinux.get_or_insert_with(SelinuxContext::default);
                set_label(&field, context, label)?;
            }
            _ => return Err(field.error_here(format_args!("unknown security option {text:?}"))),
        }
    }
    Ok(privileges)
}

fn read_file(scope: &ComposeContext<'_>, field: &YamlField<'_>, file: &str) -> anyhow::Result<Vec<u8>> {
    let path = field.resolve(file);
    scope.reader.read(&path).map_err(|error| field.error_here(format_args!("cannot read {}: {error}", path.display())))
}

fn set_label(field: &YamlField<'_>, context: &mut SelinuxContext, label: &str) -> anyhow::Result<()> {
    match label.split_once(':').unwrap_or((label, "")) {
        ("disable", "") => context.disable = true,
        ("user", value) => value.clone_into(&mut context.user),
        ("role", value) => value.clone_into(&mut context.role),
        ("type", value) => value.clone_into(&mut context.r#type),
        ("level", value) => value.clone_into(&mut context.level),
        _ => return Err(field.error_here(format_args!("unknown SELinux label {label:?}"))),
    }
    Ok(())
}
