//! Options of `skep run` and `skep create`, and their conversion to an API request.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use skep_api_types::Empty;
use skep_api_types::container::{
    ContainerConfig, CreateRequest, DeviceMapping, DeviceRequest, EndpointIpamConfig, EndpointSettings, HostConfig,
    HostSettings, LogConfig, NetworkingConfig, PortBinding, RestartPolicy, ThrottleDevice, WeightDevice,
};
use skep_model::container::Ulimit;

use crate::client::escape;
use crate::commands::command_line::CommandLine;
use crate::commands::values::{
    HealthArgs, environment, file_lines, mount, optional_size, parse_network, replace, size, size_or_unlimited, to_map,
};
use crate::streams::AttachedStreams;

#[derive(clap::Args)]
pub(crate) struct ContainerCreateArgs {
    /// Print help (-h sets the host name of the container)
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Assign a name to the container [default: a random name]
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    pub(crate) interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub(crate) tty: bool,
    /// Attach to STDIN, STDOUT or STDERR (repeatable)
    #[arg(short, long, value_name = "STREAM", ignore_case = true)]
    attach: Vec<StdStream>,
    /// Automatically remove the container when it exits
    #[arg(long)]
    pub(crate) rm: bool,
    /// Set an environment variable; without a value, the client's value is used (repeatable)
    #[arg(short, long = "env", value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables (repeatable)
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// Set metadata on the container (repeatable)
    #[arg(short, long = "label", value_name = "KEY[=VALUE]")]
    labels: Vec<String>,
    /// Read in a line delimited file of labels (repeatable)
    #[arg(long = "label-file", value_name = "FILE")]
    label_files: Vec<PathBuf>,
    /// Add an annotation, which is passed to the OCI runtime (repeatable)
    #[arg(long = "annotation", value_name = "KEY=VALUE")]
    annotations: Vec<String>,
    /// Write the container ID to the file, which must not exist
    #[arg(long, value_name = "FILE")]
    pub(crate) cidfile: Option<PathBuf>,
    /// Bind mount a volume, such as data:/data, /host/path:/data:ro or /data (repeatable)
    #[arg(short, long = "volume", value_name = "[SOURCE:]TARGET[:OPTIONS]")]
    volumes: Vec<String>,
    /// Attach a filesystem mount to the container, such as
    /// type=bind,source=/host/path,target=/data,readonly (repeatable)
    #[arg(long = "mount", value_name = "MOUNT")]
    mounts: Vec<String>,
    /// Mount volumes from the specified container, given as CONTAINER[:ro] (repeatable)
    #[arg(long, value_name = "CONTAINER")]
    volumes_from: Vec<String>,
    /// Volume driver for the volumes of the container
    #[arg(long, value_name = "DRIVER", default_value = "", hide_default_value = true)]
    volume_driver: String,
    /// Mount a tmpfs directory (repeatable)
    #[arg(long, value_name = "TARGET[:OPTIONS]")]
    tmpfs: Vec<String>,
    /// Publish a container's port to the host, as [[IP:]HOST_PORT:]CONTAINER_PORT[/PROTOCOL]
    /// (repeatable)
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<String>,
    /// Publish all exposed ports to random ports
    #[arg(short = 'P', long)]
    publish_all: bool,
    /// Expose a port or a range of ports (repeatable)
    #[arg(long, value_name = "PORT[/PROTOCOL]")]
    expose: Vec<String>,
    /// Connect the container to a network: bridge, host, none, container:NAME, a network name, or
    /// name=NETWORK followed by comma-separated options (alias, ip, ip6, mac-address,
    /// link-local-ip, driver-opt, gw-priority) (repeatable)
    #[arg(long = "network", visible_alias = "net", value_name = "NETWORK")]
    networks: Vec<String>,
    /// Add a network-scoped alias for the container (repeatable)
    #[arg(long = "network-alias", visible_alias = "net-alias", value_name = "NAME")]
    aliases: Vec<String>,
    /// IPv4 address, such as 172.30.100.104
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    ip: String,
    /// IPv6 address, such as 2001:db8::33
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    ip6: String,
    /// Container MAC address, such as 92:d0:c6:0a:29:33
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    mac_address: String,
    /// Additional link-local address of 169.254.0.0/16 (repeatable)
    #[arg(long = "link-local-ip", value_name = "ADDRESS")]
    link_local: Vec<String>,
    /// Container host name
    #[arg(short = 'h', long, default_value = "", hide_default_value = true)]
    hostname: String,
    /// Container NIS domain name
    #[arg(long, default_value = "", hide_default_value = true)]
    domainname: String,
    /// Add a link to another container (repeatable)
    #[arg(long = "link", value_name = "CONTAINER[:ALIAS]")]
    links: Vec<String>,
    /// Add a custom host-to-IP mapping to /etc/hosts (repeatable)
    #[arg(long = "add-host", value_name = "NAME:IP")]
    hosts: Vec<String>,
    /// Set a custom DNS server (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,
    /// Set a DNS option (repeatable)
    #[arg(long, visible_alias = "dns-opt", value_name = "OPTION")]
    dns_option: Vec<String>,
    /// Set a custom DNS search domain (repeatable)
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Username or UID, with an optional group name or GID
    #[arg(short, long, value_name = "USER[:GROUP]", default_value = "", hide_default_value = true)]
    user: String,
    /// Add an additional group to join (repeatable)
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    workdir: String,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long)]
    entrypoint: Option<String>,
    /// Restart policy to apply when the container exits: no, always, unless-stopped or
    /// on-failure[:MAX_RETRIES]
    #[arg(long, default_value = "no")]
    restart: String,
    #[command(flatten)]
    ignored: IgnoredDockerArgs,
    #[command(flatten)]
    limits: ResourceLimitArgs,
    #[command(flatten)]
    health: HealthArgs,
    /// Size of /dev/shm, such as 64m
    #[arg(long, value_name = "SIZE")]
    shm_size: Option<String>,
    /// Run an init inside the container that forwards signals and reaps processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    init: Option<bool>,
    /// Mount the container's root filesystem as read only
    #[arg(long)]
    read_only: bool,
    /// Give extended privileges to the container, with all capabilities and devices
    #[arg(long)]
    privileged: bool,
    /// Add a Linux capability (repeatable)
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop a Linux capability (repeatable)
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Security option: no-new-privileges, seccomp=FILE|unconfined, apparmor=PROFILE|unconfined or
    /// systempaths=unconfined (repeatable)
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Add a host device to the container, as HOST_PATH[:CONTAINER_PATH[:rwm]] or a CDI name such
    /// as nvidia.com/gpu=all (repeatable)
    #[arg(long = "device", value_name = "DEVICE")]
    devices: Vec<String>,
    /// Add a rule to the cgroup allowed devices list, such as 'c 1:3 r' (repeatable)
    #[arg(long = "device-cgroup-rule", value_name = "RULE")]
    device_rules: Vec<String>,
    /// NVIDIA GPUs to add to the container: all, a number, or device=ID[,ID]
    #[arg(long, value_name = "REQUEST")]
    gpus: Option<String>,
    /// PID namespace to use: host or container:NAME
    #[arg(long, default_value = "", hide_default_value = true)]
    pid: String,
    /// IPC mode to use: private, shareable, host, none or container:NAME
    #[arg(long, default_value = "", hide_default_value = true)]
    ipc: String,
    /// UTS namespace to use: host
    #[arg(long, default_value = "", hide_default_value = true)]
    uts: String,
    /// User namespace to use: host
    #[arg(long, default_value = "", hide_default_value = true)]
    userns: String,
    /// Cgroup namespace to use: private or host
    #[arg(long, default_value = "", hide_default_value = true)]
    cgroupns: String,
    /// Optional parent cgroup for the container
    #[arg(long, value_name = "PATH", default_value = "", hide_default_value = true)]
    cgroup_parent: String,
    /// File mode creation mask of the container's processes, such as 027
    #[arg(long, value_name = "OCTAL", value_parser = |text: &str| u32::from_str_radix(text, 8))]
    umask: Option<u32>,
    /// Ulimit option, as NAME=SOFT[:HARD] (repeatable)
    #[arg(long = "ulimit", value_name = "ULIMIT")]
    ulimits: Vec<Ulimit>,
    /// Sysctl option (repeatable)
    #[arg(long = "sysctl", value_name = "NAME=VALUE")]
    sysctls: Vec<String>,
    /// Storage driver option for the container (repeatable)
    #[arg(long = "storage-opt", value_name = "NAME=VALUE")]
    storage_opts: Vec<String>,
    /// Tune the host's OOM preferences (-1000 to 1000)
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, allow_hyphen_values = true)]
    oom_score_adj: i64,
    /// Runtime to use for this container
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    runtime: String,
    /// Logging driver for the container
    #[arg(long, default_value = "", hide_default_value = true)]
    log_driver: String,
    /// Log driver option (repeatable)
    #[arg(long = "log-opt", value_name = "NAME=VALUE")]
    log_opts: Vec<String>,
    /// Signal to stop the container
    #[arg(long, default_value = "", hide_default_value = true)]
    stop_signal: String,
    /// Timeout (in seconds) to stop a container
    #[arg(long, value_name = "SECONDS")]
    stop_timeout: Option<i64>,
    /// Set the target platform, such as linux/arm64
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) platform: String,
    /// Suppress the pull output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Pull image before running: always, missing or never
    #[arg(long, default_value = "missing")]
    pub(crate) pull: String,
    #[command(flatten)]
    pub(crate) line: CommandLine,
}

/// A standard stream of the container.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum StdStream {
    Stdin,
    Stdout,
    Stderr,
}

/// Options that are accepted for compatibility with docker and have no effect: content trust is not
/// supported, Linux has only one isolation technology, and kernels no longer limit kernel memory.
#[derive(clap::Args)]
struct IgnoredDockerArgs {
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    disable_content_trust: Option<bool>,
    #[arg(long, hide = true)]
    isolation: Option<String>,
    #[arg(long, hide = true)]
    kernel_memory: Option<String>,
}

impl ContainerCreateArgs {
    /// Returns the streams that `skep run` attaches to.
    pub(crate) fn streams(&self, detached: bool) -> anyhow::Result<AttachedStreams> {
        anyhow::ensure!(
            !detached || self.attach.is_empty(),
            "conflicting options: cannot specify both --attach and --detach"
        );
        let attaches_to = |stream| self.attach.is_empty() || self.attach.contains(&stream);
        Ok(AttachedStreams {
            tty: self.tty,
            interactive: self.interactive && !detached && attaches_to(StdStream::Stdin),
            outputs: [attaches_to(StdStream::Stdout), attaches_to(StdStream::Stderr)],
        })
    }

    /// Returns the container's network mode, and its endpoint settings by network.
    fn networks(&self) -> anyhow::Result<(String, BTreeMap<String, EndpointSettings>)> {
        let mut first = None;
        let mut endpoints = BTreeMap::new();
        for text in &self.networks {
            let (name, endpoint) = parse_network(text)?;
            first.get_or_insert_with(|| name.clone());
            anyhow::ensure!(
                endpoints.insert(name.clone(), endpoint).is_none(),
                "network {name} is specified more than once"
            );
        }
        let first = first.unwrap_or_else(|| "default".to_owned());
        let endpoint = endpoints.entry(first.clone()).or_default();
        let mut addresses = endpoint.ipam_config.take().unwrap_or_default();
        set_once("--network-alias", &mut endpoint.aliases, &self.aliases)?;
        set_once("--mac-address", &mut endpoint.mac_address, &self.mac_address)?;
        set_once("--link-local-ip", &mut addresses.link_local_ips, &self.link_local)?;
        set_once("--ip", &mut addresses.ipv4_address, &self.ip)?;
        set_once("--ip6", &mut addresses.ipv6_address, &self.ip6)?;
        endpoint.ipam_config = Some(addresses).filter(|addresses| *addresses != EndpointIpamConfig::default());
        Ok((first, endpoints))
    }
}

/// Applies an option such as `--ip`, if given. Fails if `--network` also contains that setting.
fn set_once<T: Default + PartialEq + Clone>(option: &str, setting: &mut T, given: &T) -> anyhow::Result<()> {
    if *given != T::default() {
        anyhow::ensure!(*setting == T::default(), "conflicting options: {option} is also set in --network");
        setting.clone_from(given);
    }
    Ok(())
}

/// Returns the query parameters and the body of the request to create the container.
pub(crate) fn create_request(args: &ContainerCreateArgs) -> anyhow::Result<(String, CreateRequest)> {
    let port_bindings = ports(&args.publish)?;
    let exposed_ports = port_bindings.keys().cloned().chain(args.expose.iter().map(|port| with_protocol(port)));
    let mut config = ContainerConfig {
        image: args.line.name.clone(),
        env: environment(&[file_lines(&args.env_files)?, args.env.clone()].concat()),
        labels: to_map(&[file_lines(&args.label_files)?, args.labels.clone()].concat()),
        hostname: args.hostname.clone(),
        domainname: args.domainname.clone(),
        user: args.user.clone(),
        working_dir: args.workdir.clone(),
        tty: args.tty,
        open_stdin: args.interactive,
        stdin_once: args.interactive,
        attach_stdin: args.interactive,
        stop_signal: args.stop_signal.clone(),
        stop_timeout: args.stop_timeout,
        volumes: anonymous_volumes(args).map(|target| (target.clone(), Empty {})).collect(),
        exposed_ports: exposed_ports.map(|port| (port, Empty {})).collect(),
        cmd: args.line.command.clone(),
        entrypoint: args.entrypoint.iter().cloned().collect(),
        ..ContainerConfig::default()
    };
    args.health.apply(&mut config.healthcheck)?;
    let (network_mode, endpoints_config) = args.networks()?;
    let host_config = HostConfig { network_mode, port_bindings, ..host_config(args)? };
    let is_simple = endpoints_config.len() == 1
        && endpoints_config.values().all(|endpoint| *endpoint == EndpointSettings::default());
    let networking_config = if is_simple { NetworkingConfig::default() } else { NetworkingConfig { endpoints_config } };
    let query = format!("name={}&platform={}", escape(&args.name), escape(&args.platform));
    Ok((query, CreateRequest { config, host: HostSettings { host_config, networking_config } }))
}

/// Returns the container paths of anonymous volumes.
fn anonymous_volumes(args: &ContainerCreateArgs) -> impl Iterator<Item = &String> {
    args.volumes.iter().filter(|volume| !volume.contains(':'))
}

/// Builds the container's `HostConfig`, except for networks and ports.
fn host_config(args: &ContainerCreateArgs) -> anyhow::Result<HostConfig> {
    let tmpfs = args.tmpfs.iter().map(|text| text.split_once(':').unwrap_or((text, "")));
    // CDI device names such as nvidia.com/gpu=all are not paths.
    let (names, paths): (Vec<_>, Vec<_>) =
        args.devices.iter().partition(|text| !text.starts_with('/') && text.contains('='));
    let binds = args.volumes.iter().filter(|volume| volume.contains(':'));
    let mut host_config = HostConfig {
        binds: binds.map(|volume| absolute(volume)).collect::<anyhow::Result<_>>()?,
        tmpfs: tmpfs.map(|(target, options)| (target.to_owned(), options.to_owned())).collect(),
        publish_all_ports: args.publish_all,
        mounts: all(&args.mounts, mount)?,
        volumes_from: args.volumes_from.clone(),
        volume_driver: args.volume_driver.clone(),
        auto_remove: args.rm,
        restart_policy: restart_policy(&args.restart)?,
        init: args.init,
        readonly_rootfs: args.read_only,
        shm_size: optional_size(args.shm_size.as_deref())?,
        privileged: args.privileged,
        cap_add: args.cap_add.clone(),
        cap_drop: args.cap_drop.clone(),
        extra_hosts: args.hosts.clone(),
        links: args.links.clone(),
        dns: args.dns.clone(),
        dns_options: args.dns_option.clone(),
        dns_search: args.dns_search.clone(),
        group_add: args.group_add.clone(),
        pid_mode: args.pid.clone(),
        ipc_mode: args.ipc.clone(),
        uts_mode: args.uts.clone(),
        userns_mode: args.userns.clone(),
        cgroupns_mode: args.cgroupns.clone(),
        cgroup_parent: args.cgroup_parent.clone(),
        runtime: args.runtime.clone(),
        umask: args.umask,
        ulimits: args.ulimits.clone(),
        sysctls: to_map(&args.sysctls),
        storage_opt: to_map(&args.storage_opts),
        oom_score_adj: args.oom_score_adj,
        annotations: to_map(&args.annotations),
        device_cgroup_rules: args.device_rules.clone(),
        log_config: LogConfig { driver: args.log_driver.clone(), config: to_map(&args.log_opts) },
        devices: paths.into_iter().map(|text| device(text)).collect(),
        device_requests: device_requests(names, args.gpus.as_deref())?,
        console_size: crate::streams::terminal_size(args.tty).unwrap_or_default(),
        ..HostConfig::default()
    };
    args.limits.apply(&mut host_config)?;
    add_security_options(&args.security_opt, &mut host_config)?;
    Ok(host_config)
}

fn device_requests(cdi_names: Vec<&String>, gpus: Option<&str>) -> anyhow::Result<Vec<DeviceRequest>> {
    let cdi = DeviceRequest {
        driver: "cdi".to_owned(),
        device_ids: cdi_names.into_iter().cloned().collect(),
        ..DeviceRequest::default()
    };
    let gpus = gpus.map(gpu_request).transpose()?;
    Ok(Some(cdi).filter(|request| !request.device_ids.is_empty()).into_iter().chain(gpus).collect())
}

/// Parses the value of `--gpus`, such as `all`, `2` or `"device=0,1",capabilities=utility`.
fn gpu_request(text: &str) -> anyhow::Result<DeviceRequest> {
    let mut request = DeviceRequest { capabilities: vec![vec!["gpu".to_owned()]], ..DeviceRequest::default() };
    let mut count = None;
    let mut key = "count";
    for field in text.split(',').map(|field| field.trim_matches('"')) {
        // A field without a key continues the list of the field before it.
        let value;
        (key, value) = field.split_once('=').unwrap_or((key, field));
        match (key, value) {
            ("count", "all") => count = Some(-1),
            ("count", _) if let Ok(number) = value.parse() => count = Some(number),
            ("device", _) => request.device_ids.push(value.to_owned()),
            ("driver", _) => value.clone_into(&mut request.driver),
            ("capabilities", _) => request.capabilities[0].push(value.to_owned()),
            _ => anyhow::bail!("invalid --gpus {text:?}: use all, a number, or device=ID"),
        }
    }
    request.count = count.unwrap_or_else(|| request.device_ids.is_empty().into());
    Ok(request)
}

/// Parses all values of a repeatable option.
fn all<T>(texts: &[String], read: impl Fn(&str) -> anyhow::Result<T>) -> anyhow::Result<Vec<T>> {
    texts.iter().map(|text| read(text)).collect()
}

pub(crate) fn with_protocol(port: &str) -> String {
    if port.contains('/') { port.to_owned() } else { format!("{port}/tcp") }
}

pub(crate) fn restart_policy(text: &str) -> anyhow::Result<RestartPolicy> {
    let (name, count) = text.split_once(':').unwrap_or((text, "0"));
    let count: u32 =
        count.parse().with_context(|| format!("invalid restart policy {text:?}: {count:?} is not a number"))?;
    Ok(RestartPolicy { name: name.to_owned(), maximum_retry_count: count.into() })
}

fn add_security_options(options: &[String], host_config: &mut HostConfig) -> anyhow::Result<()> {
    /// The security option that exposes the masked and read-only paths in `/proc` and `/sys`. The
    /// API expects empty `MaskedPaths` and `ReadonlyPaths` instead.
    const UNMASKED_PATHS: &str = "systempaths=unconfined";
    let one = |option: &String| match option.split_once('=') {
        // Send the content of the profile, because the daemon may run on another host.
        Some(("seccomp", path)) if !matches!(path, "unconfined" | "builtin") => {
            let text = std::fs::read_to_string(path).with_context(|| format!("cannot read seccomp profile {path}"))?;
            Ok(format!("seccomp={text}"))
        }
        _ => Ok(option.clone()),
    };
    if options.iter().any(|option| option == UNMASKED_PATHS) {
        host_config.masked_paths = Some(Vec::new());
        host_config.readonly_paths = Some(Vec::new());
    }
    let sent = options.iter().filter(|&option| option != UNMASKED_PATHS).map(one);
    host_config.security_opt = sent.collect::<anyhow::Result<_>>()?;
    Ok(())
}

/// Parses `HOST_PATH[:CONTAINER_PATH][:PERMISSIONS]`.
fn device(text: &str) -> DeviceMapping {
    let is_permissions = |part: &str| !part.is_empty() && part.chars().all(|c| "rwm".contains(c));
    let mut parts = text.split(':').peekable();
    let host = parts.next().unwrap_or_default();
    DeviceMapping {
        path_on_host: host.to_owned(),
        path_in_container: parts.next_if(|part| !is_permissions(part)).unwrap_or(host).to_owned(),
        cgroup_permissions: parts.next().unwrap_or("rwm").to_owned(),
    }
}

/// Converts a relative host path in a `--volume` value to an absolute one.
fn absolute(volume: &str) -> anyhow::Result<String> {
    match volume.split_once(':') {
        Some((source, rest)) if source.starts_with('.') => {
            // The source need not exist yet, because the daemon creates missing directories.
            let path = std::fs::canonicalize(source).or_else(|_| std::path::absolute(source));
            let path = path.with_context(|| format!("cannot resolve {source}"))?;
            Ok(format!("{}:{rest}", path.display()))
        }
        _ => Ok(volume.to_owned()),
    }
}

/// Parses `[[IP:]HOST:]CONTAINER[/PROTOCOL]`, where both ports can be ranges. Returns the port
/// bindings by port of the container.
fn ports(texts: &[String]) -> anyhow::Result<BTreeMap<String, Vec<PortBinding>>> {
    let mut bindings = BTreeMap::new();
    let mut publish = |key: &str, ip: &str, port: &str| {
        let binding = PortBinding { host_ip: ip.to_owned(), host_port: port.to_owned() };
        bindings.entry(key.to_owned()).or_insert_with(Vec::new).push(binding);
    };
    for text in texts {
        let invalid = || format!("invalid port {text:?}: expected [[IP:]HOST_PORT:]CONTAINER_PORT[/PROTOCOL]");
        let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let parts: Vec<&str> = numbers.rsplitn(3, ':').collect();
        let (container, host, ip) = match parts.as_slice() {
            [container] => (*container, "", ""),
            [container, host] => (*container, *host, ""),
            [container, host, ip] => (*container, *host, ip.trim_matches(['[', ']'])),
            _ => anyhow::bail!(invalid()),
        };
        let containers = range(container).with_context(invalid)?;
        let hosts = if host.is_empty() { None } else { Some(range(host).with_context(invalid)?) };
        if hosts.as_ref().is_some_and(|hosts| containers.len() == 1 && hosts.len() > 1) {
            // The daemon chooses a free port of the range.
            publish(&format!("{container}/{protocol}"), ip, host);
            continue;
        }
        anyhow::ensure!(hosts.as_ref().is_none_or(|hosts| hosts.len() == containers.len()), invalid());
        for (at, port) in containers.enumerate() {
            let key = format!("{port}/{protocol}");
            let number = hosts.as_ref().and_then(|hosts| hosts.clone().nth(at)).map(|port| port.to_string());
            publish(&key, ip, &number.unwrap_or_default());
        }
    }
    Ok(bindings)
}

fn range(text: &str) -> anyhow::Result<std::ops::Range<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (first.parse()?, last.parse()?);
    anyhow::ensure!(first > 0 && first <= last, "{text} is not a port range");
    Ok(u32::from(first)..u32::from(last) + 1)
}

/// Resource limits of `skep run`, `skep create` and `skep update`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ResourceLimitArgs {
    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "SIZE")]
    memory: Option<String>,
    /// Swap limit equal to memory plus swap; -1 to enable unlimited swap
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    memory_swap: Option<String>,
    /// Memory soft limit
    #[arg(long, value_name = "SIZE")]
    memory_reservation: Option<String>,
    /// Tune container memory swappiness (0 to 100)
    #[arg(long, value_name = "PERCENT")]
    memory_swappiness: Option<i64>,
    /// Disable OOM killer
    #[arg(long)]
    oom_kill_disable: bool,
    /// Number of CPUs, such as 1.5
    #[arg(long)]
    cpus: Option<f64>,
    /// CPU shares (relative weight)
    #[arg(short, long, value_name = "N")]
    cpu_shares: Option<i64>,
    /// Limit CPU CFS (Completely Fair Scheduler) period, in microseconds
    #[arg(long, value_name = "N")]
    cpu_period: Option<i64>,
    /// Limit CPU CFS (Completely Fair Scheduler) quota, in microseconds per period
    #[arg(long, value_name = "N")]
    cpu_quota: Option<i64>,
    /// CPUs in which to allow execution, such as 0-3 or 0,1
    #[arg(long, value_name = "CPUS")]
    cpuset_cpus: Option<String>,
    /// Memory nodes (NUMA) in which to allow execution, such as 0-3 or 0,1
    #[arg(long, value_name = "NODES")]
    cpuset_mems: Option<String>,
    /// Tune container pids limit; -1 for unlimited
    #[arg(long, value_name = "N")]
    pids_limit: Option<i64>,
    /// Block IO relative weight (10 to 1000)
    #[arg(long, value_name = "N")]
    blkio_weight: Option<u16>,
    /// Block IO weight for a device (repeatable)
    #[arg(long, value_name = "PATH:N")]
    blkio_weight_device: Vec<String>,
    /// Limit read rate (bytes per second) from a device, such as /dev/sda:1mb (repeatable)
    #[arg(long, value_name = "PATH:BYTES")]
    device_read_bps: Vec<String>,
    /// Limit write rate (bytes per second) to a device, such as /dev/sda:1mb (repeatable)
    #[arg(long, value_name = "PATH:BYTES")]
    device_write_bps: Vec<String>,
    /// Limit read rate (IO per second) from a device, such as /dev/sda:1000 (repeatable)
    #[arg(long, value_name = "PATH:N")]
    device_read_iops: Vec<String>,
    /// Limit write rate (IO per second) to a device, such as /dev/sda:1000 (repeatable)
    #[arg(long, value_name = "PATH:N")]
    device_write_iops: Vec<String>,
}

impl ResourceLimitArgs {
    /// Copies the limits given on the command line to `to`, and keeps its other limits.
    pub(crate) fn apply(&self, to: &mut HostConfig) -> anyhow::Result<()> {
        replace(&mut to.memory, size_or_unlimited(self.memory.as_ref())?);
        replace(&mut to.memory_swap, size_or_unlimited(self.memory_swap.as_ref())?);
        replace(&mut to.memory_reservation, size_or_unlimited(self.memory_reservation.as_ref())?);
        to.memory_swappiness = self.memory_swappiness.or(to.memory_swappiness);
        to.oom_kill_disable |= self.oom_kill_disable;
        replace(&mut to.nano_cpus, self.cpus.map(nano_cpus));
        replace(&mut to.cpu_shares, self.cpu_shares);
        replace(&mut to.cpu_period, self.cpu_period);
        replace(&mut to.cpu_quota, self.cpu_quota);
        replace(&mut to.cpuset_cpus, self.cpuset_cpus.clone());
        replace(&mut to.cpuset_mems, self.cpuset_mems.clone());
        to.pids_limit = self.pids_limit.or(to.pids_limit);
        replace(&mut to.blkio_weight, self.blkio_weight);
        let weight = |(path, weight): (String, &str)| Ok(WeightDevice { path, weight: weight.parse()? });
        if let Some(weights) = device_limits(&self.blkio_weight_device, weight)? {
            to.blkio_weight_device = Some(weights);
        }
        for (limits, given) in [
            (&mut to.blkio_device_read_bps, &self.device_read_bps),
            (&mut to.blkio_device_write_bps, &self.device_write_bps),
            (&mut to.blkio_device_read_iops, &self.device_read_iops),
            (&mut to.blkio_device_write_iops, &self.device_write_iops),
        ] {
            let rate = |(path, rate): (String, &str)| Ok(ThrottleDevice { path, rate: size(rate)?.cast_unsigned() });
            if let Some(rates) = device_limits(given, rate)? {
                *limits = Some(rates);
            }
        }
        Ok(())
    }
}

/// Parses limits of the form `PATH:AMOUNT`. Returns `None` if there are none.
fn device_limits<T>(
    texts: &[String],
    limit: impl Fn((String, &str)) -> anyhow::Result<T>,
) -> anyhow::Result<Option<Vec<T>>> {
    let read = |text: &String| {
        let parts = text.rsplit_once(':').filter(|(path, _)| path.starts_with('/'));
        let parsed = parts.context("expected PATH:AMOUNT, such as /dev/sda:1mb");
        parsed
            .and_then(|(path, amount)| limit((path.to_owned(), amount)))
            .with_context(|| format!("invalid device limit {text:?}"))
    };
    if texts.is_empty() { Ok(None) } else { texts.iter().map(read).collect::<anyhow::Result<_>>().map(Some) }
}

/// Converts a number of CPUs to billionths of a CPU.
#[expect(clippy::cast_possible_truncation, reason = "a number of CPUs is small")]
fn nano_cpus(cpus: f64) -> i64 {
    (cpus * 1e9) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, want: &str) {
        let got = ports(&[text.to_owned()])
            .map_or_else(|error| format!("{error:#}"), |bindings| serde_json::to_string(&bindings).unwrap());
        assert!(got.contains(want), "{got} should contain {want}");
    }

    #[test]
    fn ports_are_parsed_as_in_docker() {
        check("80", r#"{"80/tcp":[{"HostIp":"","HostPort":""}]}"#);
        check("8080:80/udp", r#"{"80/udp":[{"HostIp":"","HostPort":"8080"}]}"#);
        check("127.0.0.1:8080:80", r#""HostIp":"127.0.0.1","HostPort":"8080""#);
        check("9000-9001:80-81", r#""81/tcp":[{"HostIp":"","HostPort":"9001"}]"#);
        check("9000-9002:80-81", "invalid port");
        check("9000-9002:80", r#"{"80/tcp":[{"HostIp":"","HostPort":"9000-9002"}]}"#);
        check("[::1]:8080:80", r#"{"HostIp":"::1","HostPort":"8080"}"#);
        check("web:80", "invalid port");
    }

    #[test]
    fn restart_policies_are_parsed_or_rejected() {
        assert_eq!(restart_policy("on-failure:3").unwrap().maximum_retry_count, 3);
        assert!(restart_policy("on-failure:x").is_err());
    }

    #[test]
    fn device_permissions_do_not_require_a_container_path() {
        for (text, want) in [("/a", ["/a", "rwm"]), ("/a:r", ["/a", "r"]), ("/a:/b:rw", ["/b", "rw"])] {
            let device = device(text);
            assert_eq!([device.path_in_container, device.cgroup_permissions], want, "{text}");
        }
    }

    #[test]
    fn limits_are_parsed_or_rejected() {
        let limits = ResourceLimitArgs {
            memory: Some("64m".into()),
            memory_swap: Some("-1".into()),
            ..ResourceLimitArgs::default()
        };
        let mut changed = HostConfig { cpu_shares: 5, ..HostConfig::default() };
        limits.apply(&mut changed).unwrap();
        let want = HostConfig { memory: 64 << 20, memory_swap: -1, cpu_shares: 5, ..HostConfig::default() };
        assert_eq!(changed, want, "only the given limits are changed");
        assert!(ResourceLimitArgs { memory: Some("much".into()), ..limits }.apply(&mut changed).is_err());
    }
}
