//! Starts all parts of the daemon and runs until it receives a signal to stop.

use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::Signal;
use sd_notify::NotifyState;
use skep_config::DaemonConfig;
use skep_engine::{Engine, EngineConfig, Uninstaller};
use skep_http::DaemonState;
use skep_membership::{Swarm, SwarmConfig};
use skep_model::with_causes;
use skep_transport::CallSender;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{data_format, listeners, metrics};

const RELEASE_MEMORY_INTERVAL: Duration = Duration::from_secs(10);
const WAKEUP_INTERVAL: Duration = Duration::from_millis(500);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The signal that tells the daemon that the host shuts down. Its sender then stops the containers.
pub(crate) const SHUTDOWN_SIGNAL: Signal = Signal::SIGPWR;

fn engine_config(config: &DaemonConfig, api_sockets: Vec<PathBuf>) -> anyhow::Result<EngineConfig> {
    let mut engine = EngineConfig::new(
        config.data_root.clone(),
        config.exec_root.clone(),
        std::env::current_exe().context("cannot find the daemon's executable")?,
    );
    engine.api_sockets = api_sockets;
    engine.cgroup_driver = config.containers.cgroup_driver;
    engine.cgroup_parent.clone_from(&config.containers.cgroup_parent);
    engine.no_new_privileges = config.no_new_privileges;
    engine.id_map.clone_from(&config.id_map);
    engine.storage = config.storage;
    engine.log = config.log.clone();
    engine.runtime = config.runtimes.get(&config.default_runtime).cloned();
    engine.named_runtimes = config.named_runtimes();
    engine.bridge = config.networks.bridge.clone();
    engine.bridge.is_ipv6_only = skep_host_net::is_ipv6_only(&config.data_root.join("ipv6-only"));
    engine.userland_proxy = config.networks.userland_proxy;
    engine.pools.clone_from(&config.networks.pools);
    engine.host_gateways.clone_from(&config.networks.host_gateways);
    engine.defaults = config.containers.defaults.clone();
    engine.init_path.clone_from(&config.containers.init_path);
    engine.cdi_dirs.clone_from(&config.containers.cdi_dirs);
    engine.registries = config.registries.clone();
    Ok(engine)
}

fn swarm_config(config: &DaemonConfig, engine: &Engine, calls: CallSender, visits: CallSender) -> SwarmConfig {
    SwarmConfig {
        dir: config.data_root.join("swarm"),
        run_dir: config.exec_root.clone(),
        volumes_dir: config.data_root.join("csi"),
        volume_mounts_dir: engine.cluster_volumes_dir(),
        labels: config.labels.clone(),
        generic: config.generic_resources.clone(),
        key_period: config.overlay_key_period,
        heartbeat: config.raft_heartbeat,
        queues: config.data_path_queues,
        reboot_command: config.reboot_command.clone(),
        loops: skep_loops::Loops::default(),
        calls,
        visits,
    }
}

/// Runs the daemon until SIGTERM, SIGINT or SIGPWR. SIGHUP reloads the configuration file and passes the
/// new log level to `set_log_level`.
pub fn run(
    runtime: &tokio::runtime::Runtime,
    config: DaemonConfig,
    set_log_level: &dyn Fn(&str),
) -> anyhow::Result<()> {
    // If the thread that has polled the sockets blocks on a disk, tokio's idle threads only take over once a task wakes one.
    let handle = runtime.handle().clone();
    std::thread::Builder::new().spawn(move || {
        loop {
            std::thread::sleep(WAKEUP_INTERVAL);
            drop(handle.spawn(async {}));
        }
    })?;
    crate::memory_watchdog::start()?;

    // Keep `run` non-generic and synchronous. Otherwise the daemon's code would be compiled in the
    // caller's crate, which is optimized less, and would run more slowly.
    runtime.block_on(run_until_stopped(config, set_log_level))
}

async fn run_until_stopped(config: DaemonConfig, set_log_level: &dyn Fn(&str)) -> anyhow::Result<()> {
    // The default TLS provider. Installing it again fails, which is harmless.
    #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
    drop(rustls::crypto::ring::default_provider().install_default());
    anyhow::ensure!(nix::unistd::geteuid().is_root(), "the daemon must run as root: start it with sudo");
    // The shims, the proxy and the data path inherit this, and containers get their own. It is forbidden in some containers.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-999");
    data_format::check_data_format(&config.data_root)?;
    create_dirs(&config)?;
    let _lock = lock(&config.data_root)?;
    crate::volume_mount::require_mounted(&config.data_root)?;
    data_format::record(&config.data_root)?;
    // Open the sockets first: the engine starts containers that mount them. Clients that connect now
    // get a response once the daemon is ready.
    let sockets = listeners::open(&config).await?;
    let _files = listeners::SocketFiles::new(&config);
    if let Some(pidfile) = &config.pidfile {
        std::fs::write(pidfile, format!("{}\n", std::process::id()))?;
    }
    let engine = Engine::open(engine_config(&config, listeners::unix_paths(&sockets))?)?;
    let (calls, accepted_calls) = listeners::ManagerCalls::new();
    let (visits, accepted_visits) = tokio::sync::mpsc::channel(1);
    let swarm_config = swarm_config(&config, &engine, calls, visits);
    let loops = swarm_config.loops.clone();
    let swarm = Swarm::resume(swarm_config, engine.clone()).await;
    let (id, (browsers, browser_connections)) = (daemon_id(&config.data_root)?, tokio::sync::mpsc::channel(1));
    let daemon = Arc::new(DaemonState::new(id, config, engine.clone(), swarm.clone(), browsers));
    skep_http::set_routes(&daemon, skep_docker_api::route_table().merge(skep_api::route_table()));
    // Handle signals before the first client can conclude that the daemon is ready.
    let mut hangup = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut shutdown = signal(SignalKind::from_raw(SHUTDOWN_SIGNAL as i32))?;
    let servers = TaskTracker::new();
    let dashboard = skep_dashboard::Dashboard::new(daemon.clone());
    listeners::serve(&daemon, &dashboard, sockets, &servers)?;
    servers.spawn(dashboard.clone().serve_route(accepted_visits));
    servers.spawn(dashboard.serve_tunnels(browser_connections));
    servers.spawn(crate::runner::run(daemon.clone(), loops));
    accepted_calls.serve(&daemon, &servers);
    if let Some(addr) = &daemon.config.metrics_addr {
        servers.spawn(metrics::serve(listeners::bind_tcp(addr).await?, daemon.clone()));
    }
    tokio::spawn(release_memory(daemon.stop.clone()));
    // Code pages that are only needed during startup can be unloaded. A failure is harmless.
    drop(skep_engine::release_code_pages());
    tracing::info!(version = skep_model::VERSION, "the daemon is ready");
    notify_service_manager(&NotifyState::Ready);
    let is_host_stopping = loop {
        tokio::select! {
            _ = terminate.recv() => break false,
            _ = interrupt.recv() => break false,
            _ = shutdown.recv() => break true,
            _ = hangup.recv() => reload(&daemon, set_log_level),
        }
    };
    let stops_containers = !daemon.config.live_restore && !is_host_stopping;
    tracing::info!(stops_containers, is_host_stopping, "the daemon is stopping");
    if stops_containers || is_host_stopping {
        swarm.announce_shutdown().await;
    }
    notify_service_manager(&NotifyState::Stopping);
    swarm.stop().await;
    daemon.stop.cancel();
    servers.close();
    // Clients may keep streams open, so waiting has a time limit.
    drop(tokio::time::timeout(DRAIN_TIMEOUT, servers.wait()).await);
    engine.close(Duration::from_millis(100)).await;
    if stops_containers {
        // The shims record the exit status. The next daemon applies the restart policies.
        let cleanup = Uninstaller::new(&daemon.config.data_root, &daemon.config.exec_root);
        match tokio::task::spawn_blocking(move || cleanup.stop_containers()).await? {
            Ok(count) => tracing::info!(count, "stopped the containers"),
            Err(error) => tracing::error!(error = with_causes(&error), "cannot stop all containers"),
        }
    }
    if let Some(pidfile) = &daemon.config.pidfile {
        let _ = std::fs::remove_file(pidfile);
    }
    Ok(())
}

/// Creates the daemon's directories. Only root can read the data root. The exec root can be
/// traversed by others, as it contains the API's socket.
fn create_dirs(config: &DaemonConfig) -> anyhow::Result<()> {
    let data = &config.data_root;
    let run = &config.exec_root;
    // The `csi` directory is mounted into the containers of CSI plugins, which create their sockets
    // there.
    for (dir, mode) in [(data, 0o700), (run, 0o711), (&run.join("csi"), 0o700), (&run.join("overlay"), 0o700)] {
        let created = std::fs::DirBuilder::new().recursive(true).mode(mode).create(dir);
        created.with_context(|| format!("cannot create {}", dir.display()))?;
    }
    // The user may have created these directories, with wider permissions.
    for dir in [data, &run.join("overlay")] {
        if dir.metadata()?.permissions().mode() & 0o777 != 0o700 {
            std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))?;
        }
    }
    Ok(())
}

/// Notifies systemd of a state change, if systemd started the daemon.
fn notify_service_manager(state: &NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(state)) {
        tracing::warn!(error = with_causes(&error), "cannot notify the service manager");
    }
}

/// Reloads the configuration file. Applies the settings that need no restart and logs the others.
fn reload(daemon: &DaemonState, set_log_level: &dyn Fn(&str)) {
    match daemon.config.reload() {
        Ok(next) => {
            set_log_level(&next.log_level);
            daemon.reload(&next);
            let needs_restart = daemon.config.needing_restart(&next);
            if needs_restart.is_empty() {
                tracing::info!("reloaded the configuration");
            } else {
                tracing::warn!(
                    settings = needs_restart.join(", "),
                    "reloaded the configuration; some changed settings need a restart"
                );
            }
        }
        Err(error) => tracing::error!(
            error = with_causes(&error),
            "cannot reload the configuration: all settings stay as they are"
        ),
    }
}

/// Regularly returns freed memory to the operating system.
async fn release_memory(stop: CancellationToken) {
    let mut freed = skep_engine::HeapTrimmer::default();
    while tokio::time::timeout(RELEASE_MEMORY_INTERVAL, stop.cancelled()).await.is_err() {
        tokio::task::block_in_place(|| freed.release_to_kernel());
    }
}

/// The lock file in the data root.
pub(crate) const LOCK_FILE: &str = "daemon.lock";

/// Locks the data root, so that no second daemon can use and corrupt it.
pub(crate) fn lock(data_root: &Path) -> anyhow::Result<std::fs::File> {
    let path = data_root.join(LOCK_FILE);
    // Avoid opening the file for writing: the file system may be read-only after a disk error.
    let file = std::fs::File::open(&path).or_else(|_| std::fs::File::options().create(true).append(true).open(&path));
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    file.try_lock().map_err(|_| anyhow::anyhow!("another daemon is using {}: stop it first", data_root.display()))?;
    Ok(file)
}

fn daemon_id(data_root: &Path) -> anyhow::Result<String> {
    let path = data_root.join(data_format::DAEMON_ID_FILE);
    // A power cut or a full disk during the first start may have left an empty file.
    if let Ok(id) = std::fs::read_to_string(&path)
        && !id.trim().is_empty()
    {
        return Ok(id.trim().to_owned());
    }
    let bytes: [u8; 16] = rand::random();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let id = format!("{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]);
    let mut file = std::fs::File::create(&path)?;
    writeln!(file, "{id}")?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_id_file_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("daemon-id"), "").unwrap();
        let id = daemon_id(dir.path()).unwrap();
        assert!(!id.is_empty());
        assert_eq!(daemon_id(dir.path()).unwrap(), id);
    }
}
