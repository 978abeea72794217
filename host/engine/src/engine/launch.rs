//! Starts a container: sets up its networks and file system, writes its OCI spec, and runs its
//! shim. Releases these resources again after the container has exited.

mod api_socket;
mod mount_id;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

pub use api_socket::is_path_of_docker;
pub(super) use api_socket::replace_paths_of_docker;
use skep_host_files::disk;
use skep_local_net::Endpoint;
use skep_log_drivers::file;
use skep_log_drivers::forward::{self, ContainerMetadata};
use skep_model::with_causes;
use tokio_util::task::TaskTracker;

use super::config::EngineConfig;
use super::container::Container;
use super::images::Images;
use super::links::with_links;
use super::mounter::RootfsMounter;
use super::networks::{NetworkSetup, Networks};
use super::now;
use super::processes::start_ticks;
use super::runtimes::{Runtimes, read_response};
use super::table::ContainerTable;
use super::volumes::Volumes;
use crate::container::cgroup::Cgroup;
use crate::container::config::{ContainerConfig, FileMount, MountSource, NamespaceMode, NetworkMode, SharedMemoryMode};
use crate::container::health::HealthStatus;
use crate::container::limits::updatable_limits;
use crate::container::mount_setup::{
    create_linked_targets, create_working_dir, expose_subpaths, populate_volumes, require_bind_sources,
};
use crate::container::rootfs::ContainerDirs;
use crate::container::runtime::RuntimeCli;
use crate::container::shim::{self, ShimConfig};
use crate::container::small_namespace::SmallNamespace;
use crate::container::spec::{self, OciSpecInputs};
use crate::container::starter::ProcessPrivileges;
use crate::container::state::{ContainerState, RunningState};
use crate::container::{apparmor, user};
use crate::engine::turns::Turns;

/// The steps that turn a container into a running process, and that clean up after it.
pub(super) struct Launcher {
    config: Arc<EngineConfig>,
    runtimes: Arc<Runtimes>,
    mounter: Arc<RootfsMounter>,
    images: Arc<Images>,
    volumes: Arc<Volumes>,
    networks: Arc<Networks>,
    table: Arc<ContainerTable>,
    tasks: TaskTracker,
}

impl Launcher {
    #[expect(clippy::too_many_arguments, reason = "one for each part that this one uses")]
    pub(super) fn new(
        config: Arc<EngineConfig>,
        runtimes: Arc<Runtimes>,
        mounter: Arc<RootfsMounter>,
        images: Arc<Images>,
        volumes: Arc<Volumes>,
        networks: Arc<Networks>,
        table: Arc<ContainerTable>,
        tasks: TaskTracker,
    ) -> Self {
        Self { config, runtimes, mounter, images, volumes, networks, table, tasks }
    }

    /// Starts a container and returns its running state.
    pub(super) async fn launch(&self, container: &Arc<Container>) -> io::Result<RunningState> {
        // If the previous daemon has crashed during this container's start, its process may run without a record.
        if has_runtime_state(&self.runtimes.state_dir(None).join(&container.id)) {
            self.release_resources(container).await;
        }
        let config = with_links(&self.table, container.config())?;
        container.dirs.create_run_dirs()?;
        self.mounter.ensure_id_map_mounts(container)?;
        self.write_mount_id(container);
        let NetworkSetup { address, forward_address, ports, endpoints } =
            self.networks.set_up(container, &config).await?;
        self.networks.restrict_egress(&container.id, &config).await?;
        let host = self.networks.host_gateway(&config, forward_address);
        let layers = self.images.layer_dirs(&container.layers)?;
        self.mounter.mount_images(container)?;
        let shim = self.shim_config(container)?;
        let prepared = {
            let container = container.clone();
            let peers = self.peers(&container, &config)?;
            let netns = match &config.network {
                NetworkMode::Host => None,
                NetworkMode::Container(id) => peers.get(id).map(|pid| format!("/proc/{pid}/ns/net").into()),
                NetworkMode::Bridge | NetworkMode::None | NetworkMode::Local(_) | NetworkMode::Joined(_) => {
                    Some(container.dirs.expose_netns(self.networks.netns_path(&container.id))?)
                }
            };
            let cgroup = self.runtimes.cgroup(&container);
            let init = config.init.unwrap_or(self.config.defaults.init).then(|| InitProgram::new(&self.config));
            let volumes = self.volumes.mount_for(&container, &config)?;
            let is_first_start = matches!(container.state(), ContainerState::Created);
            let shared_memory = self.shared_memory(&container, &config)?;
            let network_owner = match &config.network {
                NetworkMode::Container(id) => Some(self.table.owner_of_network(id).map_err(io::Error::other)?),
                _ => None,
            };
            let external = BundleInputs {
                netns,
                cgroup,
                init,
                volumes,
                shim,
                is_first_start,
                peers,
                host,
                shared_memory,
                network_owner,
                cdi_dirs: self.config.cdi_dirs.clone(),
            };
            let mut config = ContainerConfig::clone(&config);
            self.config.defaults.apply_at_start(&mut config);
            self.expose_bind_sources(&container.dirs, &mut config)?;
            self.stand_in_for_docker(&mut config);
            let addresses = endpoints.first().map_or_else(|| vec![address.into()], Endpoint::addresses);
            move || prepare(&container, &config, &layers, &addresses, external)
        };
        container.await_closed_roots().await;
        tokio::task::spawn_blocking(prepared).await.map_err(io::Error::other)??;
        let started_at = now();
        let listener = container.listen_for_clients()?;
        let (shim_pid, pid) = self.run_shim(container, listener).await?;
        let health = if config.health.is_some() { HealthStatus::Starting } else { HealthStatus::None };
        Ok(RunningState {
            pid,
            shim_pid,
            shim_start_ticks: start_ticks(shim_pid).unwrap_or(0),
            started_at,
            address,
            endpoints,
            forward_address,
            ports,
            health,
            paused: false,
            has_exited: false,
            cgroup: self.runtimes.cgroup(container),
        })
    }

    fn shim_config(&self, container: &Container) -> io::Result<ShimConfig> {
        let cgroup = self.runtimes.cgroup(container);
        let mut runtime = container.config().runtime.clone();
        if let Some(runtime) = runtime.as_mut().filter(|_| cgroup.is_managed_by_systemd()) {
            runtime.args.push("--systemd-cgroup".into());
        }
        Ok(ShimConfig {
            id: container.id.clone(),
            root: self.runtimes.state_dir(container.config().runtime.as_ref()),
            runtime,
            bundle: container.dirs.data.clone(),
            log: container.config().log.clone(),
            log_path: container.config().log.file_format().map(|format| container.dirs.log(format)).unwrap_or_default(),
            log_subject: log_subject(container),
            log_archive: container.config().log_archive.clone(),
            run_dir: container.dirs.run.clone(),
            stdio: stdio(&container.config()),
            filter: self.runtimes.filter(&container.config())?,
            privileges: None,
            systemd_cgroup: cgroup
                .is_managed_by_systemd()
                .then(|| (cgroup.clone(), updatable_limits(&container.config()))),
            oom_file: cgroup.oom_counter_file(),
            owner: None,
            needs_lease: container.config().needs_lease,
            namespace: None,
        })
    }

    /// Returns the process ids of the containers whose namespaces this container joins, by
    /// container id. Fails if one of them is not running.
    fn peers(&self, container: &Container, config: &ContainerConfig) -> io::Result<BTreeMap<String, i32>> {
        let mut peers = BTreeMap::new();
        let modes =
            [("PID", &config.options.pid_mode), ("IPC", &config.options.ipc_mode), ("UTS", &config.options.uts_mode)];
        let shared = modes.into_iter().filter_map(|(what, mode)| match mode {
            NamespaceMode::Container(id) => Some((what, id)),
            NamespaceMode::Private | NamespaceMode::Host => None,
        });
        let network = match &config.network {
            NetworkMode::Container(id) => Some(("network", id)),
            NetworkMode::Bridge
            | NetworkMode::Host
            | NetworkMode::None
            | NetworkMode::Local(_)
            | NetworkMode::Joined(_) => None,
        };
        for (what, id) in shared.chain(network) {
            let peer = self.table.find(id).map_err(io::Error::other)?;
            if peer.id == container.id {
                return Err(io::Error::other(format!("cannot join own {what}: choose another container")));
            }
            if peer.config().id_map != config.id_map {
                return Err(io::Error::other(format!(
                    "container {id} has a different user namespace mapping, so its namespaces cannot be shared: use --userns=host for both containers, or for neither"
                )));
            }
            let ContainerState::Running(running) = peer.state() else {
                return Err(io::Error::other(format!(
                    "cannot join {what} of a non running container: failed to join {what} namespace: container {id} is not running; start that container first"
                )));
            };
            peers.insert(id.clone(), running.pid);
        }
        if let NamespaceMode::Container(id) = &config.options.pid_mode {
            self.refuse_tracers(peers[id])?;
        }
        Ok(peers)
    }

    /// Fails if a container in the PID namespace of the process `pid` could trace a new container during its start.
    ///
    /// The new container's first process is visible there while it still has the host's files and all capabilities
    /// (CVE-2016-9962). It cannot join later, as an exec does, because it has to mount its `/proc` from inside.
    fn refuse_tracers(&self, pid: i32) -> io::Result<()> {
        let namespace_of = |pid: i32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let namespace = namespace_of(pid);
        let containers: Vec<_> = self.table.lock().values().cloned().collect();
        for other in containers {
            let ContainerState::Running(running) = other.state() else { continue };
            let config = other.config();
            // These containers control the host anyway.
            if config.privileged || config.options.pid_mode == NamespaceMode::Host {
                continue;
            }
            if spec::capabilities(&config).contains("CAP_SYS_PTRACE") && namespace_of(running.pid) == namespace {
                let name = &config.name;
                return Err(io::Error::other(format!(
                    "cannot join the PID namespace: container {name} has the capability SYS_PTRACE there, and could take over the host while another container starts. Start {name} last, or without this capability, or with --privileged if you trust it"
                )));
            }
        }
        Ok(())
    }

    /// Returns the directory to mount at `/dev/shm` if containers share it: this container's own
    /// directory with `--ipc=shareable`, or the other container's with `--ipc=container:NAME`.
    /// Returns `None` in all other cases.
    fn shared_memory(&self, container: &Container, config: &ContainerConfig) -> io::Result<Option<PathBuf>> {
        match &config.options.ipc_mode {
            NamespaceMode::Private if config.options.shared_memory == SharedMemoryMode::Shareable => {
                container.dirs.create_shared_memory(config.shm_size_bytes()).map(Some)
            }
            NamespaceMode::Private | NamespaceMode::Host => Ok(None),
            NamespaceMode::Container(id) => {
                let owner = self.table.find(id).map_err(io::Error::other)?;
                if owner.config().options.shared_memory == SharedMemoryMode::Shareable {
                    return Ok(Some(owner.dirs.shared_memory()));
                }
                Err(io::Error::other(format!(
                    "cannot join IPC of container {id}: non-shareable IPC; create that container with --ipc=shareable"
                )))
            }
        }
    }

    /// Mounts the sources that the container must not bind directly somewhere else, and updates their paths in `config`.
    fn expose_bind_sources(&self, dirs: &ContainerDirs, config: &mut ContainerConfig) -> io::Result<()> {
        let cluster_volumes = self.config.cluster_volumes_dir();
        for (number, mount) in config.mounts.iter_mut().enumerate() {
            let MountSource::Bind { path, .. } = &mut mount.source else { continue };
            let name = format!("_bind-{number}");
            let source = Path::new(path);
            let exposed = if source.starts_with(&cluster_volumes) {
                // With a user namespace mapping, the container cannot enter the directory of these volumes.
                dirs.expose_dir(&name, source)?
            } else if config.is_confined && mount.read_only {
                dirs.expose_only_contents(&name, source).map_err(|error| {
                    io::Error::new(error.kind(), format!("cannot mount {path} in isolation: {error}"))
                })?
            } else {
                continue;
            };
            *path = exposed.display().to_string();
        }
        Ok(())
    }

    /// Starts the shim and waits until the container runs. Returns the process ids of the shim and
    /// the container.
    async fn run_shim(&self, container: &Container, listener: OwnedFd) -> io::Result<(i32, i32)> {
        if container.config().runtime.is_none() {
            remove_leftover_state(&self.runtimes.state_dir(None).join(&container.id));
        }
        let mut shim = self.runtimes.spawn_shim("shim", &container.dirs.data, listener)?;
        let shim_pid = shim.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
        let pid = read_response(&mut shim).await;
        // Reap the shim when it exits, so that it does not become a zombie.
        self.tasks.spawn(async move { drop(shim.wait().await) });
        Ok((shim_pid, pid?))
    }

    /// Releases the resources of a container that has exited: runtime state, mounts and networks.
    /// Errors are logged.
    pub(super) async fn release_resources(&self, container: &Arc<Container>) {
        static RELEASES: Turns = Turns::new();
        let config = container.config();
        let root = self.runtimes.state_dir(config.runtime.as_ref());
        let cgroup = self.runtimes.cgroup(container);
        let released = container.clone();
        let result = RELEASES.run(move || {
            let _guard = released.lock_cgroup();
            let id = &released.id;
            let dirs = &released.dirs;
            let deleted = match &config.runtime {
                Some(runtime) => RuntimeCli { runtime, root: &root }.delete(id, &dirs.data),
                None => delete_runtime_state(&root.join(id)),
            };
            cgroup.remove_scope();
            let unmounted = dirs.detach();
            deleted.and(unmounted)
        });
        if let Err(error) = result.await {
            tracing::warn!(container = %container.id, error = with_causes(&error), "cannot remove the runtime state or mounts of a container");
        }
        self.volumes.unmount_for(&container.id, &container.config());
        self.networks.tear_down(container).await;
    }
}

/// Deletes the cgroup and the state directory of a container of the built-in runtime, if they exist.
///
/// An exec can enter the cgroup after the runtime has killed its processes, and keep it busy. The next attempt kills that exec.
fn delete_runtime_state(dir: &Path) -> io::Result<()> {
    const RETRIES_MAX: usize = 4;
    for _ in 0..RETRIES_MAX {
        if try_delete_runtime_state(dir).is_ok() {
            return Ok(());
        }
    }
    try_delete_runtime_state(dir)
}

fn try_delete_runtime_state(dir: &Path) -> io::Result<()> {
    let deleted = match has_runtime_state(dir) {
        // The state of a container from an earlier version may ask for systemd, which libcontainer is built without.
        true => libcontainer::container::Container::load(dir.to_owned())
            .and_then(|mut state| state.set_systemd(false).delete(true)),
        false => Ok(()),
    };
    if remove_leftover_state(dir) { Ok(()) } else { deleted.map_err(io::Error::other) }
}

fn has_runtime_state(dir: &Path) -> bool {
    libcontainer::container::State::file_path(dir).exists()
}

/// Removes a state directory unless it contains `state.json`. Returns whether the directory is gone.
///
/// A crash during a start can leave such a directory. The runtime refuses to start the container as long as it exists.
fn remove_leftover_state(dir: &Path) -> bool {
    if !has_runtime_state(dir) {
        disk::remove_any(dir);
    }
    !dir.exists()
}

fn log_subject(container: &Container) -> ContainerMetadata {
    let config = container.config();
    ContainerMetadata {
        id: container.id.clone(),
        name: config.name.clone(),
        image: config.image.clone(),
        image_id: config.image_id.clone(),
        command: config.command().join(" "),
        created: container.created,
        attributes: config.log_attributes(),
    }
}

fn stdio(config: &ContainerConfig) -> shim::Stdio {
    if config.tty { shim::Stdio::Terminal } else { shim::Stdio::Pipes { open_stdin: config.open_stdin } }
}

/// The path in the container where the init program is mounted.
pub(super) const INIT: &str = "/sbin/skep-init";

/// The init program that runs as a container's first process with `--init`.
struct InitProgram {
    path: PathBuf,
    /// The init program's path and arguments, which are prepended to the container's command.
    args: &'static [&'static str],
}

impl InitProgram {
    fn new(config: &EngineConfig) -> Self {
        match &config.init_path {
            Some(path) => Self { path: path.clone(), args: &[INIT, "--"] },
            None => Self { path: config.data_dir.join("bin/skep-init"), args: &[INIT, "init", "--"] },
        }
    }
}

/// The settings and host resources that the engine determines before it prepares a container's
/// bundle.
struct BundleInputs {
    /// The container's network namespace. `None` means that the container uses the host's network.
    netns: Option<PathBuf>,
    cgroup: Cgroup,
    init: Option<InitProgram>,
    volumes: BTreeMap<String, PathBuf>,
    shim: ShimConfig,
    /// Whether this is the container's first start.
    is_first_start: bool,
    /// The process ids of the containers whose namespaces are joined, by container id.
    peers: BTreeMap<String, i32>,
    /// The host addresses that replace `host-gateway` in `--add-host`.
    host: Vec<IpAddr>,
    shared_memory: Option<PathBuf>,
    /// The other container whose network namespace this container joins, if any. Both then share
    /// that container's `/etc/hosts`, `/etc/hostname` and `/etc/resolv.conf`.
    network_owner: Option<Arc<Container>>,
    cdi_dirs: Vec<PathBuf>,
}

/// Prepares the container's file system and writes the OCI spec and the shim's configuration.
fn prepare(
    container: &Container,
    config: &ContainerConfig,
    layers: &[PathBuf],
    addresses: &[IpAddr],
    external: BundleInputs,
) -> io::Result<()> {
    let dirs = &container.dirs;
    require_bind_sources(config)?;
    fs::set_permissions(&dirs.data, fs::Permissions::from_mode(0o710))?;
    dirs.mount_root(layers)?;
    if external.is_first_start {
        dirs.as_root(|| populate_volumes(config, &dirs.rootfs(), &external.volumes))?;
    }
    let subpath_sources = expose_subpaths(config, dirs, &external.volumes)?;
    let user = user::resolve(&dirs.rootfs(), &config.user, &config.groups).map_err(io::Error::other)?;
    dirs.as_root(|| create_linked_targets(config, &dirs.rootfs()))?;
    dirs.as_root(|| create_working_dir(config, &dirs.rootfs()))?;
    let mut files = match &external.network_owner {
        Some(other) => other.dirs.etc_mounts(config.read_only),
        None => dirs.write_etc(config, addresses, &external.host)?,
    };
    files.extend(dirs.write_payloads(&config.payloads)?);
    if let Some(init) = &external.init {
        files.push(FileMount { source: dirs.mapped_path(&init.path), target: INIT.into(), read_only: true });
    }
    let inputs = OciSpecInputs {
        rootfs: &dirs.rootfs(),
        bundle: &dirs.mapped_path(&dirs.data),
        netns: external.netns.as_deref(),
        cgroup: &external.cgroup,
        files: &files,
        volumes: &external.volumes,
        subpath_sources: &subpath_sources,
        user: &user,
        apparmor: apparmor::ensure(config)?,
        shared_memory: external.shared_memory.as_deref(),
        peers: &external.peers,
        remap: dirs.remap.as_ref(),
        init_args: external.init.as_ref().map_or(&[], |init| init.args),
    };
    if config.command().is_empty() {
        return Err(io::Error::other("no command specified, and the image has no default command"));
    }
    if let Some(format) = config.log.file_format() {
        file::ensure(&dirs.log(format))?;
    }
    let mut spec = spec::build(config, &inputs, &external.cdi_dirs)?;
    let privileges = config.uses_process_privileges().then(|| ProcessPrivileges::take_from(&mut spec));
    let owner = config.runtime.is_none().then(|| dirs.host_user(user.uid)).transpose()?;
    let log = forward::check_reachable(&config.log, &external.shim.log_subject)?;
    let namespace = SmallNamespace::plan(config, &spec, &[&dirs.data, &external.shim.root]);
    let shim = ShimConfig { log, privileges, owner, namespace, ..external.shim };
    disk::write_unsynced(&dirs.data.join("config.json"), &serde_json::to_vec(&spec)?)?;
    disk::write_unsynced(&dirs.data.join("shim.json"), &serde_json::to_vec(&shim)?)?;
    for path in dirs.exit_files().into_iter().chain([dirs.data.join(crate::container::rootfs::SHUTDOWN_MARKER)]) {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
