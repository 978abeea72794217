//! Builds the OCI runtime spec of a container from its configuration.
//!
//! The defaults of `Spec`, `Root`, `Process`, `Linux` and `LinuxCapabilities` are not empty: they
//! describe an example container. This module overwrites every field that they fill in.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{
    Box as ConsoleSize, BoxBuilder, Capabilities, Capability, Hook, IOPriorityClass, Linux, LinuxCapabilities,
    LinuxIOPriority, LinuxIOPriorityBuilder, LinuxNamespace, LinuxNamespaceType, LinuxResources, Mount, PosixRlimit,
    PosixRlimitBuilder, PosixRlimitType, Process, Root, Spec, User,
};
use nix::sys::resource::{Resource, getrlimit};
use serde::Deserialize as _;
use serde::de::value::{Error as NameError, StrDeserializer};

use crate::container::cgroup::{self, Cgroup, has_cgroups_v2};
use crate::container::config::{ContainerConfig, FileMount, MountSource, NamespaceMode, NetworkMode, SharedMemoryMode};
use crate::container::id_map::UserRemap;
use crate::container::limits::resources;
use crate::container::mount_setup::covers_working_dir;
use crate::container::oci::{self, list};
use crate::container::seccomp::{self, SeccompProfile};
use crate::container::targets::{self, PlannedMount};
use crate::container::user::ResolvedUser;
use crate::container::{cdi, devices, late_mounts};

/// The name of the file in the bundle to which the mount hook writes its errors.
pub(crate) const MOUNT_ERRORS: &str = "complaints";

/// The names of all capabilities without `CAP_`. The index is the kernel's number.
const ALL_CAPABILITIES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// The names of all resource limits (rlimits) that Linux supports.
const RESOURCES: [Resource; 16] = [
    Resource::RLIMIT_AS,
    Resource::RLIMIT_CORE,
    Resource::RLIMIT_CPU,
    Resource::RLIMIT_DATA,
    Resource::RLIMIT_FSIZE,
    Resource::RLIMIT_LOCKS,
    Resource::RLIMIT_MEMLOCK,
    Resource::RLIMIT_MSGQUEUE,
    Resource::RLIMIT_NICE,
    Resource::RLIMIT_NOFILE,
    Resource::RLIMIT_NPROC,
    Resource::RLIMIT_RSS,
    Resource::RLIMIT_RTPRIO,
    Resource::RLIMIT_RTTIME,
    Resource::RLIMIT_SIGPENDING,
    Resource::RLIMIT_STACK,
];

/// The file mode creation mask of processes, the same as in Docker.
const UMASK_DEFAULT: u32 = 0o022;
/// The group that owns terminals by convention (`tty`).
pub(crate) const TTY_GROUP: u32 = 5;
/// The default capabilities of containers, the same as in Docker.
const DEFAULT_CAPABILITIES: [&str; 14] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FSETID",
    "CAP_FOWNER",
    "CAP_MKNOD",
    "CAP_NET_RAW",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETFCAP",
    "CAP_SETPCAP",
    "CAP_NET_BIND_SERVICE",
    "CAP_SYS_CHROOT",
    "CAP_KILL",
    "CAP_AUDIT_WRITE",
];

/// The inputs of an OCI runtime spec that do not come from the container's configuration.
pub(crate) struct OciSpecInputs<'a> {
    pub(crate) rootfs: &'a Path,
    /// The directory that contains `config.json`, at a path where the container's root can write.
    pub(crate) bundle: &'a Path,
    /// The container's network namespace. `None` means that the container uses the host's network.
    pub(crate) netns: Option<&'a Path>,
    pub(crate) cgroup: &'a Cgroup,
    /// Files to mount: `/etc/hosts`, `/etc/hostname`, `/etc/resolv.conf`, secrets and configs.
    pub(crate) files: &'a [FileMount],
    /// The data directories of volumes, by name.
    pub(crate) volumes: &'a BTreeMap<String, PathBuf>,
    /// The sources of image mounts and of mounts with a subpath, by mount target.
    pub(crate) subpath_sources: &'a BTreeMap<String, PathBuf>,
    pub(crate) user: &'a ResolvedUser,
    /// The name of a loaded AppArmor profile. `None` means unconfined.
    pub(crate) apparmor: Option<&'a str>,
    /// The directory to mount at `/dev/shm`, shared with other containers. `None` if the container
    /// shares no memory with other containers.
    pub(crate) shared_memory: Option<&'a Path>,
    /// The process ids of the containers whose namespaces are joined, by container id.
    pub(crate) peers: &'a BTreeMap<String, i32>,
    /// The user namespace mapping. `None` means no user namespace.
    pub(crate) remap: Option<&'a UserRemap>,
    /// The init program and its arguments, which precede the command. Empty without an init.
    pub(crate) init_args: &'a [&'a str],
}

/// Returns the capabilities of a container.
pub(crate) fn capabilities(config: &ContainerConfig) -> BTreeSet<String> {
    let name = |text: &String| {
        let upper = text.to_ascii_uppercase();
        if upper.starts_with("CAP_") { upper } else { format!("CAP_{upper}") }
    };
    if config.privileged {
        return all_capabilities();
    }
    let drop: BTreeSet<_> = config.cap_drop.iter().map(name).collect();
    let add: BTreeSet<_> = config.cap_add.iter().map(name).collect();
    let mut set: BTreeSet<String> = if add.contains("CAP_ALL") {
        all_capabilities()
    } else if drop.contains("CAP_ALL") {
        BTreeSet::new()
    } else {
        DEFAULT_CAPABILITIES.iter().map(|&c| c.to_owned()).collect()
    };
    set.retain(|capability| !drop.contains(capability));
    set.extend(add.into_iter().filter(|capability| capability != "CAP_ALL"));
    // With forged ARP packets, it would get the traffic of other containers on its bridge.
    if config.is_confined && matches!(config.network, NetworkMode::Bridge | NetworkMode::Container(_)) {
        set.remove("CAP_NET_RAW");
    }
    // A packet socket would bypass the rules in its network namespace.
    if config.budget.is_some() {
        set.remove("CAP_NET_RAW");
    }
    set
}

/// Returns whether a capability of this name exists. The name has no `CAP_` prefix.
#[must_use]
pub fn is_capability(name: &str) -> bool {
    ALL_CAPABILITIES.contains(&name)
}

/// Returns the daemon's own capabilities, which are the most that a container can get.
pub(crate) fn all_capabilities() -> BTreeSet<String> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let own = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    let own = own.unwrap_or(0);
    let given = ALL_CAPABILITIES.iter().enumerate().filter(|(bit, _)| own & (1 << bit) != 0);
    given.map(|(_, name)| format!("CAP_{name}")).collect()
}

/// Converts the names of capabilities to the type of the OCI runtime spec. Fails if a name is
/// unknown.
pub(crate) fn parse_capabilities(names: &BTreeSet<String>) -> io::Result<Capabilities> {
    let parse = |name: &String| {
        Capability::deserialize(StrDeserializer::<NameError>::new(name))
            .map_err(|_| io::Error::other(format!("unknown capability {name:?}")))
    };
    names.iter().map(parse).collect()
}

/// Returns the capability sets of a process. Only root starts with the capabilities in `bounding`.
pub(crate) fn capability_sets(bounding: Capabilities, is_root: bool) -> LinuxCapabilities {
    let active = if is_root { bounding.clone() } else { Capabilities::new() };
    let mut sets = LinuxCapabilities::default();
    sets.set_bounding(Some(bounding))
        .set_effective(Some(active.clone()))
        .set_permitted(Some(active))
        .set_inheritable(Some(Capabilities::new()))
        .set_ambient(Some(Capabilities::new()));
    sets
}

/// Builds the content of `config.json`, with the CDI devices that are defined in `cdi_dirs`. Fails
/// if a symlink redirects a mount target to a forbidden path, such as one in `/proc`.
pub(crate) fn build(config: &ContainerConfig, inputs: &OciSpecInputs<'_>, cdi_dirs: &[PathBuf]) -> io::Result<Spec> {
    let mut spec = base_spec(config, inputs)?;
    cdi::apply(&config.cdi_devices, cdi_dirs, &mut spec).map_err(io::Error::other)?;
    if config.runtime.is_none() {
        devices::check_paths(spec.linux().iter().flat_map(|linux| linux.devices().iter().flatten()))?;
    }
    let mounts = list(spec.mounts_mut());
    let planned = mounts.iter().map(|mount| PlannedMount {
        target: oci::mount_target(mount),
        source: mount.source().as_deref().filter(|_| oci::is_bind(mount)),
    });
    let nested = targets::check_in_root(&planned.collect::<Vec<_>>(), inputs.rootfs)?;
    if let Some(hook) = mount_hook(config, inputs, mounts, nested) {
        // The hooks of CDI devices expect that everything is mounted.
        list(spec.hooks_mut().get_or_insert_default().create_container_mut()).insert(0, hook);
    }
    Ok(spec)
}

/// Builds the spec without CDI devices and hooks.
fn base_spec(config: &ContainerConfig, inputs: &OciSpecInputs<'_>) -> io::Result<Spec> {
    let capabilities = capabilities(config);
    let mut root = Root::default();
    root.set_path(inputs.rootfs.to_owned()).set_readonly(Some(config.read_only));
    let mut spec = Spec::default();
    spec.set_version("1.0.2".into())
        .set_hostname((config.options.uts_mode != NamespaceMode::Host).then(|| config.hostname.clone()))
        .set_domainname((!config.options.domainname.is_empty()).then(|| config.options.domainname.clone()))
        .set_annotations(Some(config.options.annotations.clone().into_iter().collect()))
        .set_root(Some(root))
        .set_process(Some(process(config, inputs, &capabilities)?))
        .set_mounts(Some(mounts(config, inputs)))
        .set_linux(Some(linux(config, inputs, &capabilities)?));
    Ok(spec)
}

/// Returns the class whose requests wait for those of all others, if the disk has a scheduler. See `ioprio_set(2)`.
fn idle_io_priority() -> LinuxIOPriority {
    LinuxIOPriorityBuilder::default().class(IOPriorityClass::IoprioClassIdle).build().expect(oci::COMPLETE)
}

fn process(
    config: &ContainerConfig,
    inputs: &OciSpecInputs<'_>,
    capabilities: &BTreeSet<String>,
) -> io::Result<Process> {
    let mut args = config.command();
    args.splice(0..0, inputs.init_args.iter().map(|&word| word.to_owned()));
    let cwd = if config.working_dir.is_empty() { "/" } else { &config.working_dir };
    let oom_score_adj = i32::try_from(config.oom_score_adj)
        .map_err(|_| io::Error::other(format!("invalid OOM score adjustment {}", config.oom_score_adj)))?;
    let mut user = User::default();
    user.set_uid(inputs.user.uid)
        .set_gid(inputs.user.gid)
        .set_additional_gids(Some(inputs.user.groups.clone()))
        .set_umask(Some(config.options.umask.unwrap_or(UMASK_DEFAULT)));
    let mut process = Process::default();
    process
        .set_terminal(Some(config.tty))
        .set_console_size(config.terminal_size().map(console_size))
        .set_user(user)
        .set_args(Some(args))
        .set_env(Some(environment(config, inputs.user)))
        .set_cwd(cwd.into())
        .set_capabilities(Some(capability_sets(parse_capabilities(capabilities)?, inputs.user.uid == 0)))
        .set_rlimits(Some(resource_limits(config)?))
        // Omit this field unless it is true. Even `false` makes libcontainer load the seccomp
        // filter after dropping the capabilities, which fails.
        .set_no_new_privileges(config.has_no_new_privileges().then_some(true))
        .set_io_priority(config.is_background.then(idle_io_priority))
        .set_oom_score_adj(Some(oom_score_adj))
        .set_apparmor_profile(inputs.apparmor.map(str::to_owned));
    Ok(process)
}

/// Moves the mounts that the built-in runtime (libcontainer) cannot make correctly from `mounts` to
/// a hook. `deferred` has the targets that are nested in other mounts. External runtimes need no hook.
fn mount_hook(
    config: &ContainerConfig,
    inputs: &OciSpecInputs<'_>,
    mounts: &mut Vec<Mount>,
    mut deferred: BTreeSet<String>,
) -> Option<Hook> {
    if config.runtime.is_some() {
        return None;
    }
    if let Some(root) = root_propagation(config).filter(|&root| root != "private") {
        deferred.extend(late_mounts::binds_without_propagation(mounts, root));
    }
    let is_mount_point = config.mounts.iter().any(|mount| Path::new(&mount.target) == Path::new(&config.working_dir));
    let working_dir = (covers_working_dir(config) && !is_mount_point).then_some(config.working_dir.as_str());
    late_mounts::take_hook(mounts, &deferred, working_dir, inputs.rootfs, &inputs.bundle.join(MOUNT_ERRORS))
}

/// Returns the resource limits (rlimits) of the container's processes. Limits that the
/// configuration does not set are copied from the daemon. The result lists every limit, so that
/// later execs get the same values even if the daemon's limits have changed.
fn resource_limits(config: &ContainerConfig) -> io::Result<Vec<PosixRlimit>> {
    let configured: BTreeMap<String, (u64, u64)> = config
        .ulimits
        .iter()
        .map(|configured| {
            let name = format!("RLIMIT_{}", configured.name.to_ascii_uppercase());
            let [soft, hard] =
                [configured.soft, configured.hard].map(|amount| u64::try_from(amount).unwrap_or(u64::MAX));
            (name, (soft, hard))
        })
        .collect();
    let own = RESOURCES.iter().filter_map(|&resource| Some((format!("{resource:?}"), getrlimit(resource).ok()?)));
    let own: Vec<_> = own.filter(|(name, _)| !configured.contains_key(name)).collect();
    let limit = |(name, (soft, hard)): (String, (u64, u64))| {
        let kind: PosixRlimitType = name.parse().map_err(|_| io::Error::other(format!("unknown ulimit {name}")))?;
        Ok(PosixRlimitBuilder::default().typ(kind).soft(soft).hard(hard).build().expect(oci::COMPLETE))
    };
    configured.into_iter().chain(own).map(limit).collect()
}

/// Returns a terminal size in the format of the OCI runtime spec.
pub(crate) fn console_size([rows, columns]: [u16; 2]) -> ConsoleSize {
    BoxBuilder::default().height(rows).width(columns).build().expect(oci::COMPLETE)
}

fn environment(config: &ContainerConfig, user: &ResolvedUser) -> Vec<String> {
    let mut env: Vec<String> = config.env.iter().filter(|var| var.contains('=')).cloned().collect();
    // An entry without `=`, such as `PATH`, asks to leave the variable unset. It counts as set
    // here, so that no default value is added.
    let is_set = |name: &str| config.env.iter().any(|var| var.split('=').next() == Some(name));
    for (name, value) in [
        ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
        ("HOSTNAME", &config.hostname),
        ("TERM", if config.tty { "xterm" } else { "" }),
    ] {
        if !value.is_empty() && !is_set(name) {
            env.push(format!("{name}={value}"));
        }
    }
    ensure_home(&mut env, &user.home);
    env
}

/// Sets `HOME` to `home` if the variable is missing or empty, as runc does.
///
/// `HOME` must be set for security: without it, libcontainer looks up the home directory through
/// the C library, which would run code from the image (NSS modules) before the process is confined.
pub(crate) fn ensure_home(env: &mut Vec<String>, home: &str) {
    let is_home = |var: &String| var.split('=').next() == Some("HOME");
    // If a variable is set several times, the last entry counts.
    let is_set = env.iter().rfind(|var| is_home(var)).is_some_and(|var| var.len() > "HOME=".len());
    if !is_set {
        env.retain(|var| !is_home(var));
        env.push(format!("HOME={home}"));
    }
}

fn mounts(config: &ContainerConfig, inputs: &OciSpecInputs<'_>) -> Vec<Mount> {
    let mut mounts = system_mounts(config, inputs);
    let mut own = config.mounts.clone();
    // Mount outer directories first, so that they do not hide inner ones.
    own.sort_by_key(|mount| mount.target.split('/').filter(|part| !part.is_empty()).count());
    for own in &own {
        let mut options = vec![if own.read_only { "ro".to_owned() } else { "rw".to_owned() }];
        let (kind, source) = match &own.source {
            MountSource::Bind { path, propagation, non_recursive, writable_submounts } => {
                // `rro` also makes submounts read-only. Only use it with the built-in runtime,
                // because external runtimes may be too old to support it.
                if own.read_only && !writable_submounts && config.runtime.is_none() {
                    options.push("rro".into());
                }
                options.push(if *non_recursive { "bind".into() } else { "rbind".into() });
                options.push(bind_propagation(&own.target, propagation));
                ("bind", path.clone())
            }
            MountSource::Volume { name, .. } => {
                options.push("rbind".into());
                let part = inputs.subpath_sources.get(&own.target);
                ("bind", part.unwrap_or_else(|| &inputs.volumes[name]).display().to_string())
            }
            MountSource::Image { .. } => {
                options.push("rbind".into());
                (
                    "bind",
                    inputs.subpath_sources.get(&own.target).map(|part| part.display().to_string()).unwrap_or_default(),
                )
            }
            MountSource::Tmpfs { size_bytes, mode, options: own } => {
                let defaults =
                    ["nosuid", "nodev", "noexec"].into_iter().filter(|option| !own.contains(&option[2..].to_owned()));
                options.extend(defaults.map(str::to_owned));
                options.extend(own.iter().cloned());
                options.extend(size_bytes.map(|size| format!("size={size}")));
                // Always pass a mode. Otherwise, the runtime copies the mount point's mode, which is often 755.
                options.push(format!("mode={:o}", mode.unwrap_or(0o1777)));
                ("tmpfs", "tmpfs".to_owned())
            }
        };
        mounts.push(oci::mount(&own.target, kind, source, &options));
    }
    let is_own = |target: &str| own.iter().any(|mount| mount.target == target);
    for file in inputs.files.iter().filter(|file| !is_own(&file.target)) {
        let access = if file.read_only { "ro" } else { "rw" };
        mounts.push(oci::mount(&file.target, "bind", &file.source, &["bind", access, "rprivate", "nosuid", "nodev"]));
    }
    mounts
}

/// Returns the propagation option of a bind mount. Mounts at `/dev` and `/proc` are never shared,
/// because the runtime's mounts inside them would hide the host's terminals and kernel settings.
fn bind_propagation(target: &str, requested: &str) -> String {
    match requested {
        "" => "rprivate".into(),
        _ if matches!(target, "/dev" | "/proc") => requested.replace("shared", "slave"),
        _ => requested.into(),
    }
}

/// Returns the paths to mask and the paths to make read-only.
///
/// The runtime does both with mounts, which would reach the host if they were inside a shared bind
/// mount. Cgroups stay writable if the user has mounted them that way.
fn protected_paths(config: &ContainerConfig) -> [Vec<String>; 2] {
    let is_in_bind = |path: &str, or_writable: bool| {
        config.mounts.iter().filter(|mount| Path::new(path).starts_with(&mount.target)).any(|mount| {
            let MountSource::Bind { propagation, .. } = &mount.source else { return false };
            bind_propagation(&mount.target, propagation).ends_with("shared") || (or_writable && !mount.read_only)
        })
    };
    let cgroups = || cgroup_mounts().into_iter().filter(|path| !is_in_bind(path, true));
    let read_only = config.read_only_paths().map(|paths| cgroups().chain(paths).collect::<Vec<_>>());
    let is_needed = |path: &String| Path::new(path).exists() && !is_in_bind(path, false);
    [config.masked_paths(), read_only].map(|paths| paths.into_iter().flatten().filter(is_needed).collect())
}

/// Returns the mounts that show a container its own cgroups. `access` is `ro` or `rw`.
fn own_cgroup_mounts(config: &ContainerConfig, own: &Cgroup, access: &str) -> Vec<Mount> {
    let joins_processes = matches!(config.options.pid_mode, NamespaceMode::Container(_));
    if has_cgroups_v2() || config.runtime.is_some() || !joins_processes {
        return vec![oci::mount(cgroup::ROOT, "cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", access])];
    }

    // With cgroup v1, libcontainer looks up the container's process id in the host's `/proc`. That only works reliably for
    // the id 1. So bind the hierarchies in which programs look for their limits.
    let mut mounts = vec![oci::mount(cgroup::ROOT, "tmpfs", "tmpfs", &["nosuid", "noexec", "nodev", "mode=755"])];
    for controller in ["cpu", "cpuacct", "cpuset", "memory", "pids"] {
        if cgroup::has_cgroup_controller(controller) {
            let hierarchy = format!("{}/{controller}", cgroup::ROOT);
            mounts.push(oci::mount(&hierarchy, "bind", own.dir(Path::new(&hierarchy)), &["rbind", access]));
        }
    }
    mounts
}

/// Returns the default mounts, except those that the container's own mounts replace.
fn system_mounts(config: &ContainerConfig, inputs: &OciSpecInputs<'_>) -> Vec<Mount> {
    let mount =
        |destination: &str, kind: &str, source: &str, options: &[&str]| oci::mount(destination, kind, source, options);
    let access = if config.privileged { "rw" } else { "ro" };
    let terminal_group = format!("gid={TTY_GROUP}");
    let mut mounts = vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", &terminal_group],
        ),
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", access]),
    ];
    let own_mount = |target: &str| config.mounts.iter().any(|mount| mount.target.trim_end_matches('/') == target);
    if !own_mount(cgroup::ROOT) {
        mounts.extend(own_cgroup_mounts(config, inputs.cgroup, access));
    }
    if config.options.ipc_mode == NamespaceMode::Host {
        mounts.push(match Path::new("/dev/mqueue").exists() {
            true => mount("/dev/mqueue", "bind", "/dev/mqueue", &["rbind"]),
            // The host has no `/dev/mqueue` to bind. A new mqueue mount shows the same queues,
            // because the container shares the host's IPC namespace.
            false => mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        });
        mounts.push(mount("/dev/shm", "bind", "/dev/shm", &["rbind"]));
    } else {
        // An mqueue mount shows the queues of the current IPC namespace, so it also works for
        // `--ipc=container:NAME`.
        mounts.push(mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]));
        if let Some(shared) = inputs.shared_memory {
            mounts.push(mount(
                "/dev/shm",
                "bind",
                &shared.display().to_string(),
                &["rbind", "nosuid", "noexec", "nodev"],
            ));
        } else if config.options.shared_memory != SharedMemoryMode::None {
            let size = format!("size={}", config.shm_size_bytes());
            mounts.push(mount("/dev/shm", "tmpfs", "shm", &["nosuid", "noexec", "nodev", "mode=1777", &size]));
        }
    }
    mounts.retain(|mount| {
        let target = oci::mount_target(mount);
        match own_mount("/dev") {
            // The user mounts over `/dev`. Keep the default `/dev` and `/dev/pts` only for the
            // built-in runtime, which creates device nodes there before the user's mount is made.
            true if matches!(target, "/dev" | "/dev/pts") => config.runtime.is_none(),
            true if target.starts_with("/dev/") => false,
            _ => !own_mount(target),
        }
    });
    mounts
}

fn linux(config: &ContainerConfig, inputs: &OciSpecInputs<'_>, capabilities: &BTreeSet<String>) -> io::Result<Linux> {
    let [masked, read_only] = protected_paths(config);
    let mut resources = resources(config);
    let mut cgroup = inputs.cgroup.spec_path().to_owned();
    if inputs.cgroup.is_managed_by_systemd() && config.runtime.is_none() {
        // The shim creates the scope, and sets the limits once only the container is in it.
        cgroup = inputs.cgroup.path();
        resources = LinuxResources::default();
        resources.set_devices(Some(devices::rules(config)));
    }
    let seccomp = if !config.seccomp_profile.is_null() && !config.privileged {
        Some(seccomp::for_capabilities(&config.seccomp_profile, capabilities)?)
    } else if config.uses_default_seccomp() && !config.uses_precompiled_seccomp() {
        Some(SeccompProfile::new(capabilities).to_oci())
    } else {
        None
    };
    let mut linux = Linux::default();
    linux
        .set_cgroups_path(Some(cgroup))
        .set_namespaces(Some(namespaces(config, inputs)))
        .set_masked_paths(Some(masked))
        .set_readonly_paths(Some(read_only))
        .set_sysctl(Some(sysctls(config, inputs).into_iter().collect()))
        .set_devices(Some(devices::nodes(config)))
        .set_resources(Some(resources))
        .set_rootfs_propagation(root_propagation(config).map(str::to_owned))
        .set_seccomp(seccomp);
    if let Some([users, groups]) = inputs.remap.map(UserRemap::mappings) {
        linux.set_uid_mappings(Some(vec![users])).set_gid_mappings(Some(vec![groups]));
    }
    Ok(linux)
}

/// Returns the container's sysctls: the configured ones plus defaults. The defaults let all users
/// bind to any port and use `ping`, and only apply if the container has its own network namespace.
fn sysctls(config: &ContainerConfig, inputs: &OciSpecInputs<'_>) -> BTreeMap<String, String> {
    let mut all = config.sysctls.clone();
    if inputs.netns.is_none() || matches!(config.network, NetworkMode::Container(_)) {
        return all;
    }
    let mut defaults = vec![("net.ipv4.ip_unprivileged_port_start", "0")];
    if inputs.remap.is_none() {
        // Allow `ping` for all groups. This is skipped with user namespace remapping, where the
        // kernel rejects a range with unmapped group ids.
        defaults.push(("net.ipv4.ping_group_range", "0 2147483647"));
    }
    for (name, value) in defaults {
        if Path::new("/proc/sys").join(name.replace('.', "/")).exists() {
            all.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
    all
}

/// Returns the mount propagation of the root file system that the container's bind mounts require.
fn root_propagation(config: &ContainerConfig) -> Option<&'static str> {
    let has = |wanted: &str| {
        config.mounts.iter().any(|mount| {
            matches!(&mount.source, MountSource::Bind { propagation, .. } if propagation.trim_start_matches('r') == wanted)
        })
    };
    if has("shared") {
        Some("shared")
    } else if has("slave") {
        Some("slave")
    } else {
        // libcontainer ignores the propagation of single mounts, and its default is `slave`. Later
        // mounts of the host would then appear in bind mounts, writable even in read-only ones.
        config.runtime.is_none().then_some("private")
    }
}

fn namespaces(config: &ContainerConfig, inputs: &OciSpecInputs<'_>) -> Vec<LinuxNamespace> {
    let namespace = |kind: LinuxNamespaceType, path: Option<PathBuf>| {
        let mut namespace = LinuxNamespace::default();
        namespace.set_typ(kind).set_path(path);
        namespace
    };
    let mut namespaces = vec![namespace(LinuxNamespaceType::Mount, None)];
    for (kind, file, mode) in [
        (LinuxNamespaceType::Pid, "pid", &config.options.pid_mode),
        (LinuxNamespaceType::Ipc, "ipc", &config.options.ipc_mode),
        (LinuxNamespaceType::Uts, "uts", &config.options.uts_mode),
        (LinuxNamespaceType::Cgroup, "cgroup", &config.options.cgroup_mode),
    ] {
        match mode {
            NamespaceMode::Private => namespaces.push(namespace(kind, None)),
            NamespaceMode::Host => {}
            NamespaceMode::Container(id) => {
                let pid = inputs.peers.get(id).copied().unwrap_or_default();
                namespaces.push(namespace(kind, Some(format!("/proc/{pid}/ns/{file}").into())));
            }
        }
    }
    if let Some(remap) = inputs.remap {
        namespaces.push(namespace(LinuxNamespaceType::User, Some(remap.user_namespace())));
    }
    if let Some(netns) = inputs.netns {
        namespaces.push(namespace(LinuxNamespaceType::Network, Some(netns.to_owned())));
    }
    namespaces
}

/// Returns the paths in the container where cgroups are mounted. libcontainer always mounts them
/// writable, so the spec has to list them as read-only paths. Otherwise, the container could change
/// its own limits and, with cgroups v1, allow itself any device.
fn cgroup_mounts() -> Vec<String> {
    let root = Path::new("/sys/fs/cgroup");
    let mut mounts = vec![root.display().to_string()];
    if !has_cgroups_v2() {
        let entries = std::fs::read_dir(root).into_iter().flatten().flatten();
        let hierarchies = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        mounts.extend(hierarchies.map(|entry| entry.path().display().to_string()));
    }
    mounts
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::container::config::ContainerOptions;

    #[test]
    fn spec_contains_none_of_the_defaults_of_the_library() {
        let config = ContainerConfig {
            args: vec!["true".into()],
            cap_drop: vec!["ALL".into()],
            options: ContainerOptions {
                uts_mode: NamespaceMode::Host,
                masked_paths: Some(Vec::new()),
                ..ContainerOptions::default()
            },
            ..ContainerConfig::default()
        };
        let inputs = OciSpecInputs {
            rootfs: Path::new("/rootfs"),
            bundle: Path::new("/bundle"),
            netns: None,
            cgroup: &Cgroup::default(),
            files: &[],
            volumes: &BTreeMap::new(),
            subpath_sources: &BTreeMap::new(),
            user: &ResolvedUser { uid: 7, gid: 8, groups: vec![9], home: "/home".into() },
            apparmor: None,
            shared_memory: None,
            peers: &BTreeMap::new(),
            remap: None,
            init_args: &[],
        };
        let spec = serde_json::to_value(base_spec(&config, &inputs).unwrap()).unwrap();
        let keys = |part: &serde_json::Value| {
            let keys: BTreeSet<_> = part.as_object().unwrap().keys().map(String::as_str).collect();
            Vec::from_iter(keys).join(" ")
        };
        assert_eq!(keys(&spec), "annotations linux mounts ociVersion process root");
        assert_eq!(spec["root"], json!({"path": "/rootfs", "readonly": false}));
        let (process, linux) = (&spec["process"], &spec["linux"]);
        assert_eq!(keys(process), "args capabilities cwd env oomScoreAdj rlimits terminal user");
        assert_eq!(process["user"], json!({"uid": 7, "gid": 8, "additionalGids": [9], "umask": 0o022}));
        let none = json!({"bounding": [], "effective": [], "permitted": [], "inheritable": [], "ambient": []});
        assert_eq!(process["capabilities"], none);
        assert_eq!(process["rlimits"].as_array().unwrap().len(), RESOURCES.len());
        assert_eq!(
            linux["namespaces"],
            json!([{"type": "mount"}, {"type": "pid"}, {"type": "ipc"}, {"type": "cgroup"}])
        );
        assert_eq!(linux["maskedPaths"], json!([]));
    }

    #[test]
    fn all_capabilities_keep_their_names_in_the_spec() {
        for name in ALL_CAPABILITIES.map(|name| format!("CAP_{name}")) {
            assert_eq!(json!(parse_capabilities(&[name.clone()].into()).unwrap()), json!([name]));
        }
    }

    #[test]
    fn capabilities_can_be_named_with_and_without_prefix() {
        let config = |add: &[&str], drop: &[&str]| ContainerConfig {
            cap_add: add.iter().map(|&c| c.into()).collect(),
            cap_drop: drop.iter().map(|&c| c.into()).collect(),
            ..ContainerConfig::default()
        };
        assert_eq!(capabilities(&config(&[], &[])).len(), 14);
        assert_eq!(capabilities(&config(&["net_admin"], &["ALL"])), ["CAP_NET_ADMIN".to_owned()].into());
        assert!(!capabilities(&config(&[], &["CAP_CHOWN"])).contains("CAP_CHOWN"));
        assert!(
            !capabilities(&ContainerConfig { is_confined: true, ..config(&["NET_RAW"], &[]) }).contains("CAP_NET_RAW")
        );
    }
}
