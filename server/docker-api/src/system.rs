//! Endpoints for the daemon itself: ping, version and info.

use std::collections::BTreeMap;

use axum::Json;
use axum::http::{HeaderMap, HeaderValue};
use skep_api_types::Empty;
use skep_api_types::node::Plugin;
use skep_api_types::system::{
    Component, DeviceInfo, IndexConfig, Info, PeerNode, PlatformName, Plugins, RegistryConfig, Runtime, SwarmInfo,
    VersionInfo,
};
use skep_config::Listener;
use skep_engine::{
    ContainerState, can_limit_swap, has_apparmor, has_cgroup_controller, has_cgroups_v2, host_name, memory_total,
};
use skep_host_files::mounts::file_system_type;
use skep_host_net::host_link::forwards;
use skep_host_net::nftables::Family;
use skep_http::filters::Filters;
use skep_http::query::Query;
use skep_http::state::{DaemonState, ReloadableSettings};
use skep_http::{API_VERSION, ApiError, DOCKER_VERSION, State};
use skep_log_drivers::config::LogDriver;
use skep_membership::Inactive;
use skep_model::{NodeRole, Timestamp, VERSION};
use skep_raft_store::DataLoss;

const NETWORK_DRIVERS: [&str; 5] = ["bridge", "host", "macvlan", "null", "overlay"];
const VOLUME_DRIVERS: [&str; 1] = ["local"];
/// The oldest supported API version.
const MIN_API_VERSION: &str = "1.24";

pub(super) async fn ping(state: State) -> (HeaderMap, &'static str) {
    let mut headers = HeaderMap::new();
    let swarm = match state.swarm.active().await {
        None if state.swarm.is_locked() => "locked",
        None => "inactive",
        Some(node) if node.manager().is_some() => "active/manager",
        Some(_) => "active/worker",
    };
    for (name, value) in [
        ("builder-version", "1"),
        ("swarm", swarm),
        ("cache-control", "no-cache, no-store, must-revalidate"),
        ("pragma", "no-cache"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    (headers, "OK")
}

pub async fn version() -> Json<VersionInfo> {
    let details = [
        ("ApiVersion", API_VERSION.to_owned()),
        ("MinAPIVersion", MIN_API_VERSION.to_owned()),
        ("Os", "linux".to_owned()),
        ("Arch", skep_images::architecture().to_owned()),
        ("KernelVersion", kernel_version()),
    ];
    let own = Component { name: "Skep".into(), version: VERSION.into(), details: BTreeMap::new() };
    let engine = Component {
        name: "Engine".into(),
        version: DOCKER_VERSION.into(),
        details: details.map(|(name, value)| (name.to_owned(), value)).into(),
    };
    Json(VersionInfo {
        platform: PlatformName { name: "Skep".into() },
        components: vec![engine, own],
        version: DOCKER_VERSION.into(),
        api_version: API_VERSION.into(),
        min_api_version: MIN_API_VERSION.into(),
        os: "linux".into(),
        arch: skep_images::architecture().to_owned(),
        kernel_version: kernel_version(),
        ..VersionInfo::default()
    })
}

fn kernel_version() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default().trim().to_owned()
}

/// Returns a proxy's URL with its credentials masked.
fn masked(url: Option<&String>) -> String {
    let url = url.map_or("", String::as_str);
    let Some((start, host)) = url.rsplit_once('@') else { return url.to_owned() };
    let scheme = start.split_once("://").map(|(scheme, _)| format!("{scheme}://")).unwrap_or_default();
    format!("{scheme}xxxxx:xxxxx@{host}")
}

pub(super) async fn info(state: State) -> Json<Info> {
    let containers = state.engine.containers().list();
    let running = containers.iter().filter(|c| matches!(c.state, ContainerState::Running(_))).count();
    let paused =
        containers.iter().filter(|c| matches!(&c.state, ContainerState::Running(running) if running.paused)).count();
    let ReloadableSettings { registries, log_level } = state.reloadable();
    let settings = &state.config.containers;
    let proxies = &registries.proxies;
    Json(Info {
        id: state.id.clone(),
        name: host_name(),
        containers: containers.len(),
        containers_running: running - paused,
        containers_paused: paused,
        containers_stopped: containers.len() - running,
        images: state.engine.images().list().len(),
        driver: state.engine.images().storage_driver().as_str().to_owned(),
        cdi_spec_dirs: settings.cdi_dirs.iter().map(|dir| dir.display().to_string()).collect(),
        discovered_devices: state
            .engine
            .cdi_devices()
            .into_iter()
            .map(|id| DeviceInfo { source: "cdi".into(), id })
            .collect(),
        driver_status: vec![[
            "Backing Filesystem".to_owned(),
            file_system_type(state.engine.data_dir()).unwrap_or_default(),
        ]],
        init_binary: settings.init_path.as_ref().map_or_else(|| "skep-init".into(), |path| path.display().to_string()),
        logging_driver: state.config.log.driver.as_str().to_owned(),
        cgroup_driver: settings.cgroup_driver.name().to_owned(),
        registry_config: registry_config(&registries),
        docker_root_dir: state.engine.data_dir().display().to_string(),
        labels: state.config.labels.iter().map(|(key, value)| format!("{key}={value}")).collect(),
        warnings: api_warnings(&state)
            .into_iter()
            .chain(network_warnings(&state))
            .chain(recovery_warning(&state).await)
            .collect(),
        generic_resources: state.config.generic_resources.clone(),
        swarm: swarm_info(&state).await,
        security_options: security_options(&state),
        default_runtime: state.config.default_runtime().to_owned(),
        runtimes: runtimes(&state),
        debug: log_level == "debug",
        http_proxy: masked(proxies.http.as_ref()),
        https_proxy: masked(proxies.https.as_ref()),
        no_proxy: proxies.no_proxy.clone().unwrap_or_default(),
        live_restore_enabled: state.config.live_restore,
        ..host_info()
    })
}

/// Returns the properties of the host, and of this version of the daemon.
fn host_info() -> Info {
    let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
    Info {
        server_version: DOCKER_VERSION.into(),
        plugins: Plugins {
            volume: names(&VOLUME_DRIVERS),
            network: names(&NETWORK_DRIVERS),
            authorization: Vec::new(),
            log: names(&LogDriver::names()),
        },
        cgroup_version: if has_cgroups_v2() { "2" } else { "1" }.into(),
        ncpu: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        mem_total: memory_total(),
        memory_limit: has_cgroup_controller("memory"),
        swap_limit: can_limit_swap(),
        cpu_cfs_period: has_cgroup_controller("cpu"),
        cpu_cfs_quota: has_cgroup_controller("cpu"),
        cpu_shares: has_cgroup_controller("cpu"),
        cpu_set: has_cgroup_controller("cpuset"),
        pids_limit: has_cgroup_controller("pids"),
        ipv4_forwarding: forwards(Family::V4),
        nfd: std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count),
        ngoroutines: tokio::runtime::Handle::current().metrics().num_alive_tasks(),
        system_time: Timestamp::from_system(std::time::SystemTime::now()),
        kernel_version: kernel_version(),
        operating_system: operating_system(),
        os_type: "linux".into(),
        architecture: std::env::consts::ARCH.into(),
        index_server_address: "https://index.docker.io/v1/".into(),
        ..Info::default()
    }
}

/// Returns a warning if `swarm init --force-new-cluster` could not restore all changes.
async fn recovery_warning(state: &DaemonState) -> Option<String> {
    let lost = match state.swarm.manager().await.ok()?.store().data_loss()? {
        DataLoss::EndOfLog => "The newest changes are lost".to_owned(),
        DataLoss::SinceBackup(at) => {
            format!("The automatic backup was used, so changes after {} are lost", Timestamp::from_system(at))
        }
    };
    Some(format!(
        "WARNING: The cluster was recovered from a damaged database. {lost}. Check your services, secrets and configs."
    ))
}

fn network_warnings(state: &State) -> Vec<String> {
    let networks = state.engine.networks();
    let repairs = networks.repairs().into_iter().map(|(difference, time)| {
        format!(
            "{difference}, because another program had changed it. Skep repaired that at {}",
            Timestamp::from_system(time)
        )
    });
    let routing = networks
        .open_routing()
        .map(|cause| format!("{cause}. Let the firewall drop forwarded packets by default, or see ip-forward-no-drop"));
    networks
        .subnet_conflicts()
        .into_iter()
        .chain(repairs)
        .chain(routing)
        .map(|text| format!("WARNING: {text}"))
        .collect()
}

/// Returns warnings about API listeners without TLS, with the same text as dockerd.
fn api_warnings(state: &State) -> Vec<String> {
    let plain = state.config.listeners.iter().filter_map(|listener| match listener {
        Listener::Tcp(address) if state.config.tls.is_none() => Some(address),
        Listener::Tcp(_) | Listener::Unix(_) | Listener::Passed(_) => None,
    });
    plain.map(|address| format!("WARNING: API is accessible on http://{address} without encryption.")).collect()
}

fn security_options(state: &State) -> Vec<String> {
    let no_new_privileges = state.config.no_new_privileges.then_some("name=no-new-privileges");
    let mapped = state.config.id_map.as_ref().map(|_| "name=userns");
    let apparmor = has_apparmor().then_some("name=apparmor");
    let has_own_profile = !state.config.containers.defaults.seccomp_profile.is_null();
    let seccomp = if has_own_profile { "name=seccomp,profile=custom" } else { "name=seccomp,profile=builtin" };
    let always = [seccomp, "name=cgroupns"];
    apparmor.into_iter().chain(always).chain(mapped).chain(no_new_privileges).map(str::to_owned).collect()
}

fn runtimes(state: &State) -> BTreeMap<String, Runtime> {
    let built_in = Runtime { path: "built in".into(), runtime_args: Vec::new() };
    let others = state.config.runtimes.values().map(|runtime| {
        let path = runtime.path.display().to_string();
        (runtime.name.clone(), Runtime { path, runtime_args: runtime.args.clone() })
    });
    std::iter::once((state.config.built_in_runtime().to_owned(), built_in)).chain(others).collect()
}

fn registry_config(registries: &skep_images::pull::RegistryConfig) -> RegistryConfig {
    let insecure = |name: &String| (name.clone(), IndexConfig { name: name.clone(), ..IndexConfig::default() });
    let mirrors: Vec<_> = registries.mirrors.iter().map(|url| format!("{}/", url.trim_end_matches('/'))).collect();
    let hub = IndexConfig { name: "docker.io".into(), mirrors: mirrors.clone(), secure: true, official: true };
    let subnets = registries.insecure_subnets.iter().map(ToString::to_string);
    RegistryConfig {
        insecure_registry_cidrs: subnets.chain(["127.0.0.0/8".to_owned()]).collect(),
        mirrors,
        index_configs: registries.insecure.iter().map(insecure).chain([(hub.name.clone(), hub)]).collect(),
    }
}

#[derive(serde::Deserialize)]
pub(super) struct PluginsQuery {
    filters: Option<String>,
}

/// Returns an empty list, as managed plugins are not supported.
pub(super) async fn plugins(Query(query): Query<PluginsQuery>) -> Result<Json<Vec<Empty>>, ApiError> {
    Filters::parse(query.filters.as_deref(), &["capability", "enable", "enabled"]).map_err(ApiError::bad_request)?;
    Ok(Json(Vec::new()))
}

/// Returns the built-in drivers as plugins, for the description of a node.
pub(super) fn node_plugins() -> Vec<Plugin> {
    let kinds = [("Log", &LogDriver::names()[..]), ("Network", &NETWORK_DRIVERS[..]), ("Volume", &VOLUME_DRIVERS[..])];
    let plugins = kinds.into_iter().flat_map(|(kind, names)| names.iter().map(move |name| (kind, *name)));
    plugins.map(|(kind, name)| Plugin { kind: kind.to_owned(), name: name.to_owned() }).collect()
}

fn operating_system() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.unwrap_or("Linux").trim_matches('"').to_owned()
}

async fn swarm_info(daemon: &DaemonState) -> SwarmInfo {
    let Some(node) = daemon.swarm.active().await else {
        let (state, error) = match daemon.swarm.inactive() {
            None => ("inactive", String::new()),
            Some(Inactive::Locked) => ("locked", String::new()),
            Some(Inactive::Failed(error)) => ("error", error),
        };
        return SwarmInfo { local_node_state: state.to_owned(), error, ..SwarmInfo::default() };
    };
    let managers = node.state().managers;
    let refused = node.rejection_reason();
    let error = refused.or_else(|| node.manager_failure());
    let info = SwarmInfo {
        node_id: node.id().to_string(),
        node_addr: node.addr(),
        has_alternate_ports: node.has_alternate_ports(),
        local_node_state: if error.is_some() { "error" } else { "active" }.to_owned(),
        is_connecting: !node.has_connected(),
        control_available: node.manager().is_some(),
        error: error.unwrap_or_default(),
        // A worker does not know which manager has which address.
        remote_managers: Some(
            managers.iter().map(|addr| PeerNode { node_id: String::new(), addr: addr.clone() }).collect(),
        ),
        ..SwarmInfo::default()
    };
    let Some(manager) = node.manager() else { return info };
    let tables = manager.stale_view();
    let peers = tables
        .nodes
        .iter()
        .filter_map(|node| Some(PeerNode { node_id: node.id.to_string(), addr: node.raft.as_ref()?.addr.clone() }));
    SwarmInfo {
        remote_managers: Some(peers.collect()),
        nodes: Some(tables.nodes.len()),
        managers: Some(tables.nodes.iter().filter(|node| node.role() == NodeRole::Manager).count()),
        cluster: tables.cluster().map(|cluster| super::swarm::describe(cluster)),
        ..info
    }
}
