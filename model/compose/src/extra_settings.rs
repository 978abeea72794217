//! Reads and writes the keys of a service that `docker compose` applies, but `docker stack deploy` does not.

use serde_json::Value;
use skep_model::container::options::{
    BlockIoLimit, BlockIoLimitKind, CgroupLimits, ContainerOptions, NamespaceMode, SharedMemoryMode,
};
use skep_model::container::{ExtraSettings, LifecycleHook};

use crate::document::{YamlField, YamlMapReader};
use crate::entry::Entry;
use crate::scope::ComposeContext;
use crate::words::{command, mode};

/// The reason why a stack ignores a setting.
pub(crate) const NOT_IN_STACKS: &str = "has no effect in a stack, as with Docker: use 'skep up'";

/// The keys of `blkio_config` that list devices.
const BLOCK_IO_KEYS: [(&str, BlockIoLimitKind); 5] = [
    ("weight_device", BlockIoLimitKind::Weight),
    ("device_read_bps", BlockIoLimitKind::ReadBytes),
    ("device_write_bps", BlockIoLimitKind::WriteBytes),
    ("device_read_iops", BlockIoLimitKind::ReadOperations),
    ("device_write_iops", BlockIoLimitKind::WriteOperations),
];

/// The keys of a service, as far as they apply to its kind of deployment.
struct Keys<'k, 'a> {
    scope: &'k ComposeContext<'k>,
    keys: &'k mut YamlMapReader<'a>,
}

impl<'a> Keys<'_, 'a> {
    /// Converts the value of a key. Returns the default if the key is missing or empty, and with a warning in a stack.
    fn read<T: Default>(
        &mut self,
        key: &str,
        convert: impl FnOnce(&YamlField<'a>) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        // An unset variable becomes an empty text.
        let field = self.keys.take(key).filter(|field| !field.text().is_ok_and(|text| text.is_empty()));
        match field {
            Some(field) if self.scope.settings.follows_compose() => return convert(&field),
            Some(field) => self.scope.warn(&field, NOT_IN_STACKS),
            None => {}
        }
        Ok(T::default())
    }
}

/// Reads the extra settings, apart from those within `security_opt` and `tmpfs`.
pub(crate) fn read(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<ExtraSettings> {
    let mut keys = Keys { scope, keys };
    keys.read::<()>("storage_opt", |field| {
        Err(field.error_here("not supported: the size of a container's file system cannot be limited"))
    })?;

    let (ipc_mode, shared_memory) = keys.read("ipc", |field| ipc(scope, field))?;
    let options = ContainerOptions {
        domainname: keys.read("domainname", YamlField::text)?,
        umask: keys.read("umask", |field| mode(field).map(Some))?,
        pid_mode: keys.read("pid", |field| shared_namespace(scope, field))?,
        ipc_mode,
        shared_memory,
        uts_mode: keys.read("uts", own_or_host)?,
        cgroup_mode: keys.read("cgroup", own_or_host)?,
        cgroup_parent: keys.read("cgroup_parent", YamlField::text)?,
        host_users: keys.read("userns_mode", own_or_host)? == NamespaceMode::Host,
        device_rules: keys.read("device_cgroup_rules", YamlField::texts)?,
        annotations: keys.read("annotations", YamlField::labels)?,
        // `security_opt` sets these.
        apparmor: String::new(),
        masked_paths: None,
        read_only_paths: None,
    };

    let (blkio_weight, block) = keys.read("blkio_config", block_io)?;
    let limits = CgroupLimits {
        cpu_shares: keys.read("cpu_shares", YamlField::number)?,
        cpu_period_micros: keys.read("cpu_period", YamlField::number)?,
        // -1 stands for no limit.
        cpu_quota_micros: keys.read("cpu_quota", YamlField::number::<i64>)?.max(0),
        cpuset_cpus: keys.read("cpuset", YamlField::text)?,
        // Compose has no key for this.
        cpuset_mems: String::new(),
        blkio_weight,
        block,
        oom_kill_disable: keys.read("oom_kill_disable", YamlField::flag)?,
    };

    let hooks = |field: &YamlField<'_>| field.items()?.iter().map(|field| hook(scope, field)).collect();
    Ok(ExtraSettings {
        options,
        limits,
        runtime: keys.read("runtime", YamlField::text)?,
        post_start: keys.read("post_start", hooks)?,
        pre_stop: keys.read("pre_stop", hooks)?,
        // `tmpfs` sets this.
        tmpfs_options: [].into(),
    })
}

/// Parses `private` or `host`.
fn own_or_host(field: &YamlField<'_>) -> anyhow::Result<NamespaceMode> {
    match field.text()?.as_str() {
        "private" => Ok(NamespaceMode::Private),
        "host" => Ok(NamespaceMode::Host),
        other => Err(field.error_here(format_args!("invalid mode {other:?}: use host, or remove the key"))),
    }
}

/// Like [`own_or_host`], but also accepts `service:NAME` and `container:NAME`.
fn shared_namespace(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<NamespaceMode> {
    match scope.provider_in(field)? {
        Some(key) => Ok(NamespaceMode::Container(scope.service_name(&key))),
        None => own_or_host(field),
    }
}

fn ipc(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<(NamespaceMode, SharedMemoryMode)> {
    match field.text()?.as_str() {
        "shareable" => Ok((NamespaceMode::Private, SharedMemoryMode::Shareable)),
        "none" => Ok((NamespaceMode::Private, SharedMemoryMode::None)),
        _ => Ok((shared_namespace(scope, field)?, SharedMemoryMode::Private)),
    }
}

/// Converts `blkio_config` to the weight for all devices, and the limits for single devices.
fn block_io(field: &YamlField<'_>) -> anyhow::Result<(u16, Vec<BlockIoLimit>)> {
    let mut keys = field.keys()?;
    let weight = keys.number("weight")?.unwrap_or_default();
    let mut limits = Vec::new();
    for (key, kind) in BLOCK_IO_KEYS {
        for device in keys.items(key)? {
            let mut keys = device.keys()?;
            let path = keys.text("path")?.ok_or_else(|| device.error_here("path is missing"))?;
            let amount_key = if kind == BlockIoLimitKind::Weight { "weight" } else { "rate" };
            let amount = keys.bytes(amount_key)?;
            let amount = amount.ok_or_else(|| device.error_here(format_args!("{amount_key} is missing")))?;
            keys.finish()?;
            limits.push(BlockIoLimit::new(kind, path, amount.0.unsigned_abs()));
        }
    }
    keys.finish()?;
    Ok((weight, limits))
}

/// Converts an entry of `post_start` or `pre_stop`.
fn hook(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<LifecycleHook> {
    let mut keys = field.keys()?;
    let words = keys.take("command").ok_or_else(|| field.error_here("command is missing"))?;
    let mut env = Vec::new();
    if let Some(variables) = keys.take("environment") {
        for (name, value) in variables.pairs()? {
            let value = value.or_else(|| variables.node.environment().use_value(&name));
            env.extend(value.map(|value| format!("{name}={value}")));
        }
    }
    let hook = LifecycleHook {
        command: command(scope, &words)?,
        user: keys.text("user")?.unwrap_or_default(),
        dir: keys.text("working_dir")?.unwrap_or_default(),
        privileged: keys.flag("privileged")?,
        env,
    };
    keys.finish()?;
    Ok(hook)
}

/// Adds the keys of the extra settings. `service_key` returns the key of a service.
pub(crate) fn write(entry: &mut Entry, extra: &ExtraSettings, service_key: impl Fn(&str) -> String) {
    // `Writer::service` writes the options of a tmpfs with its mount.
    let ExtraSettings { options, limits, runtime, post_start, pre_stop, tmpfs_options: _ } = extra;
    entry.set("runtime", &**runtime);
    write_options(entry, options, service_key);
    write_limits(entry, limits);
    entry.set("post_start", post_start.iter().map(write_hook).collect::<Vec<_>>());
    entry.set("pre_stop", pre_stop.iter().map(write_hook).collect::<Vec<_>>());
}

fn write_options(entry: &mut Entry, options: &ContainerOptions, service_key: impl Fn(&str) -> String) {
    let ContainerOptions {
        domainname,
        umask,
        pid_mode,
        ipc_mode,
        shared_memory,
        uts_mode,
        cgroup_mode,
        cgroup_parent,
        host_users,
        device_rules,
        annotations,
        // These are part of `security_opt`.
        apparmor: _,
        masked_paths: _,
        read_only_paths: _,
    } = options.clone();
    let namespace = |mode: NamespaceMode| match mode {
        NamespaceMode::Private => String::new(),
        NamespaceMode::Host => "host".to_owned(),
        NamespaceMode::Container(service) => format!("service:{}", service_key(&service)),
    };

    entry.set("domainname", domainname);
    entry.set("umask", umask.map(|umask| format!("{umask:04o}")));
    entry.set("pid", namespace(pid_mode));
    match shared_memory {
        SharedMemoryMode::Private => entry.set("ipc", namespace(ipc_mode)),
        SharedMemoryMode::Shareable => entry.set("ipc", "shareable"),
        SharedMemoryMode::None => entry.set("ipc", "none"),
    }
    entry.set("uts", namespace(uts_mode));
    entry.set("cgroup", namespace(cgroup_mode));
    entry.set("cgroup_parent", cgroup_parent);
    entry.set("userns_mode", host_users.then_some("host"));
    entry.set("device_cgroup_rules", device_rules);
    entry.set("annotations", Entry::of(&annotations));
}

fn write_limits(entry: &mut Entry, limits: &CgroupLimits) {
    let CgroupLimits {
        cpu_shares,
        cpu_period_micros,
        cpu_quota_micros,
        cpuset_cpus,
        blkio_weight,
        block,
        oom_kill_disable,
        // Compose has no key for this.
        cpuset_mems: _,
    } = limits.clone();
    entry.set("cpu_shares", cpu_shares);
    entry.set("cpu_period", cpu_period_micros);
    entry.set("cpu_quota", cpu_quota_micros);
    entry.set("cpuset", cpuset_cpus);
    entry.set("oom_kill_disable", oom_kill_disable);

    let mut block_io = Entry::default().with("weight", blkio_weight);
    for (key, kind) in BLOCK_IO_KEYS {
        let mut devices = Vec::new();
        for limit in block.iter().filter(|limit| limit.kind == kind) {
            let mut device = Entry::default().with("path", &*limit.path);
            device.insert(if kind == BlockIoLimitKind::Weight { "weight" } else { "rate" }, limit.amount);
            devices.push(device);
        }
        block_io.set(key, devices);
    }
    entry.set("blkio_config", block_io);
}

fn write_hook(hook: &LifecycleHook) -> Value {
    let LifecycleHook { command: words, user, dir, env, privileged } = hook;
    Entry::default()
        .with("command", Entry::command(words))
        .with("user", &**user)
        .with("working_dir", &**dir)
        .with("environment", Entry::environment(env))
        .with("privileged", *privileged)
        .into()
}
