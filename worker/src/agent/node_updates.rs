//! Decides what the node tells the leader next: task statuses, results of work, or a new description of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_docker::Docker;
use skep_engine::{ContainerState, Engine, LocalVolume};
use skep_model::condition::Conditions;
use skep_model::managed_volume::CopyId;
use skep_model::node::{DiskUsage, NodeCsiInfo, NodeVolume, TlsInfo};
use skep_model::{NodeDescription, NodeId, encoding};
use skep_overlay_net::Overlay;
use skep_rpc::grpc::{NetworkObjectsApplied, worker_message};
use tokio::sync::watch;

use super::{AgentConfig, interval, tasks_with};
use crate::attachments::NetworkAttachments;
use crate::conversion::TASK_ID_LABEL;
use crate::host_state;
use crate::proxy::ProxyStatus;
use crate::reporter::TaskStatusReporter;
use crate::volumes::ClusterVolumeMounter;
use crate::work::VolumeWork;

/// Interval at which the agent checks the properties of the host that change without an event, such as its disk usage.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time between two descriptions. The leader compares its clock with the time in each description.
const CLOCK_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum size of the list of volumes in a node's description, in bytes. Managers accept
/// descriptions of up to 256 KiB.
const VOLUMES_LEN_MAX: usize = 128 << 10;
/// Maximum encoded size of one volume in a node's description, excluding its names, in bytes.
const VOLUME_LEN: usize = 40;
/// Maximum number of Docker's containers in a node's description. Further ones are left out.
const DOCKER_CONTAINERS_MAX: usize = 500;

/// Collects the changes on this node that have to be reported to the manager.
pub(super) struct NodeUpdates {
    /// The description that was sent last.
    description: NodeDescription,
    tls: watch::Receiver<TlsInfo>,
    overlay: Arc<Overlay>,
    keys: watch::Receiver<Vec<[u8; 32]>>,
    volumes: ClusterVolumeMounter,
    drivers: watch::Receiver<Vec<NodeCsiInfo>>,
    engine: Arc<Engine>,
    local_volumes: watch::Receiver<()>,
    volume_uses: watch::Receiver<()>,
    /// The result of [`standalone_users`] in the last description.
    standalone_users: BTreeMap<String, String>,
    oom_kills: crate::oom_kills::OomKills,
    work: VolumeWork,
    copy_sizes: watch::Receiver<BTreeMap<CopyId, u64>>,
    unreachable: watch::Receiver<BTreeSet<NodeId>>,
    firewall_problems: watch::Receiver<Vec<String>>,
    proxy_problem: watch::Receiver<Option<String>>,
    floating_ip_problem: watch::Receiver<Option<String>>,
    running_in_docker: watch::Receiver<BTreeSet<String>>,
    is_shutting_down: watch::Receiver<bool>,
    /// The revision of the network state that both the overlay and the proxy have applied.
    applied_revision: watch::Receiver<u64>,
    /// Says when to send the digests of the network state, which the leader compares with its own.
    digest_timer: tokio::time::Interval,
    host_addresses: fn() -> Vec<std::net::IpAddr>,
    loops: skep_loops::Loops,
    host_check_timer: tokio::time::Interval,
    conditions: watch::Receiver<Conditions>,
    reporter: TaskStatusReporter,
    attachments: NetworkAttachments,
}

impl NodeUpdates {
    pub(super) fn new(
        config: &AgentConfig,
        reporter: TaskStatusReporter,
        floating_ip_problem: watch::Receiver<Option<String>>,
    ) -> Self {
        let ProxyStatus { mut applied_revision, problem: proxy_problem, .. } = config.proxy.clone();
        // The current revision belongs to an earlier session.
        applied_revision.mark_unchanged();
        Self {
            description: config.description.clone(),
            tls: config.tls.clone(),
            overlay: config.overlay.clone(),
            keys: config.overlay.public_keys(),
            volumes: config.volumes.clone(),
            drivers: config.volumes.drivers(),
            engine: config.engine.clone(),
            local_volumes: config.engine.volumes().changes(),
            volume_uses: config.engine.volumes().use_changes(),
            standalone_users: BTreeMap::new(),
            oom_kills: Default::default(),
            work: config.work.clone(),
            copy_sizes: config.work.copies().sizes(),
            unreachable: config.overlay.unreachable(),
            firewall_problems: config.engine.networks().firewall_problems(),
            proxy_problem,
            floating_ip_problem,
            running_in_docker: watch_docker(),
            is_shutting_down: config.shutdown.is_given(),
            applied_revision,
            // `next` sets the period.
            digest_timer: interval(Duration::ZERO),
            host_addresses: config.host_addresses,
            loops: config.loops.clone(),
            host_check_timer: interval(HOST_CHECK_INTERVAL),
            conditions: config.conditions.clone(),
            reporter,
            attachments: config.attachments.clone(),
        }
    }

    /// Brings the node's description up to date, and returns it encoded. Reads files of the host, so it may block.
    pub(super) fn description(&mut self) -> Vec<u8> {
        self.description.tls.clone_from(&self.tls.borrow_and_update());
        self.description.csi.clone_from(&self.drivers.borrow_and_update());
        self.description.unreachable.clone_from(&self.unreachable.borrow_and_update());
        self.description.firewall_problems.clone_from(&self.firewall_problems.borrow_and_update());
        self.description.proxy_problem.clone_from(&self.proxy_problem.borrow_and_update());
        self.description.floating_ip_problem.clone_from(&self.floating_ip_problem.borrow_and_update());
        self.description.conditions.clone_from(&self.conditions.borrow_and_update());
        self.description.slow_disk =
            self.description.conditions.remove(&skep_model::condition::ConditionKind::DiskSlow);
        self.description.sent_at = Some(now());
        self.description.boot = Some(self.work.boot());
        self.description.needs_reboot = host_state::needs_reboot();
        self.description.addresses = (self.host_addresses)();
        self.description.failing_loops = self.loops.stuck();
        self.description.answering_down_nodes = self.overlay.answering_down_nodes();
        self.description.paused_tasks = tasks_with(&self.engine, is_paused);
        self.description.devices = self.engine.cdi_devices();
        self.description.closed_web_ports = self.engine.networks().closed_web_ports().map(str::to_owned);
        self.description.running_in_docker.clone_from(&self.running_in_docker.borrow_and_update());
        self.description.open_routing = self.engine.networks().open_routing();
        self.description.is_shutting_down = *self.is_shutting_down.borrow_and_update();
        self.update_disk();
        self.update_subnets();
        self.update_exited_tasks();
        self.local_volumes.mark_unchanged();
        self.standalone_users = standalone_users(&self.engine);
        self.description.volumes = reported_volumes(self.engine.volumes().list(), &self.standalone_users);
        self.copy_sizes.mark_unchanged();
        self.description.copies = self.work.copies().reports();
        if let Some(path) = &mut self.description.data_path {
            path.keys.clone_from(&self.keys.borrow_and_update());
        }
        encoding::encode(&self.description)
    }

    /// Updates the disk usage in the description, unless the change is small. Returns whether it did.
    fn update_disk(&mut self) -> bool {
        let reported = self.description.disk;
        let current = host_state::rounded(host_state::disk_usage(self.engine.data_dir()));
        let is_first_measurement = reported == DiskUsage::default() && current != reported;
        if !is_first_measurement && !host_state::is_noticeable(reported, current) {
            return false;
        }
        self.description.disk = current;
        true
    }

    /// Updates the host's subnets in the description. Returns whether they have changed.
    fn update_subnets(&mut self) -> bool {
        let networks = self.engine.networks();
        let description = &mut self.description;
        let routed = std::mem::replace(&mut description.routed_subnets, networks.routed_subnets());
        let conflicts = std::mem::replace(&mut description.subnet_conflicts, networks.subnet_conflicts());
        routed != description.routed_subnets || conflicts != description.subnet_conflicts
    }

    /// Forgets the tasks whose containers a user has started again. Returns whether there were any.
    fn update_exited_tasks(&mut self) -> bool {
        let exited = &mut self.description.exited_tasks;
        let before = exited.len();
        if before > 0 {
            *exited = &*exited - &tasks_with(&self.engine, |state| matches!(state, ContainerState::Running(_)));
        }
        exited.len() != before
    }

    /// Returns whether a new description is due because of something that changes without an event.
    fn has_host_changed(&mut self) -> bool {
        let conflicts = host_state::port_conflicts(&self.overlay, &self.description.port_conflicts);
        let before = std::mem::replace(&mut self.description.port_conflicts, conflicts);
        let kills = std::mem::replace(&mut self.description.oom_kills, self.oom_kills.poll(&self.engine));
        self.update_hardware()
            || self.update_disk()
            || kills != self.description.oom_kills
            || self.update_subnets()
            || self.update_exited_tasks()
            || before != self.description.port_conflicts
            || standalone_users(&self.engine) != self.standalone_users
            || self.overlay.answering_down_nodes() != self.description.answering_down_nodes
            || tasks_with(&self.engine, is_paused) != self.description.paused_tasks
            || self.engine.cdi_devices() != self.description.devices
            || self.engine.networks().closed_web_ports() != self.description.closed_web_ports.as_deref()
            || self.engine.networks().open_routing() != self.description.open_routing
            || host_state::needs_reboot() != self.description.needs_reboot
            || (self.host_addresses)() != self.description.addresses
            || self.is_clock_report_due()
            || self.loops.stuck().keys().ne(self.description.failing_loops.keys())
    }

    /// Reads the host's name, CPUs and memory, and whether it has Docker. Returns whether any of these has changed.
    fn update_hardware(&mut self) -> bool {
        let facts = host_state::HostFacts::read();
        let before = host_state::HostFacts::of(&self.description);
        facts.add_to(&mut self.description);
        facts != before
    }

    /// Returns whether the last description is older than [`CLOCK_INTERVAL`], or the clock has been set back since.
    fn is_clock_report_due(&self) -> bool {
        let Some(sent_at) = self.description.sent_at else { return false };
        now().end_of_wait(sent_at, CLOCK_INTERVAL).is_none() || now() < sent_at
    }

    /// Waits for the next message to send.
    ///
    /// Reads the host's files on another thread, so that the session's heartbeats and leases never wait for a disk.
    /// That thread needs to own `self`, so this function takes it and returns it with the message.
    pub(super) async fn next(mut self: Box<Self>, digest_interval: Duration) -> (Box<Self>, worker_message::Kind) {
        if self.digest_timer.period() != digest_interval {
            self.digest_timer = interval(digest_interval);
        }
        loop {
            let has_changed = match self.next_due().await {
                Due::Message(kind) => return (self, kind),
                Due::Description => true,
                Due::HostCheck => false,
            };
            let describe = move || {
                let description = (has_changed || self.has_host_changed()).then(|| self.description());
                (self, description)
            };
            let description;
            (self, description) = match tokio::task::spawn_blocking(describe).await {
                Ok(described) => described,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The daemon is stopping.
                Err(_) => std::future::pending().await,
            };
            if let Some(description) = description {
                return (self, worker_message::Kind::Description(description));
            }
        }
    }

    /// Waits until something has to be reported. Earlier branches have priority.
    async fn next_due(&mut self) -> Due {
        let applied = |revision, digests| {
            Due::Message(worker_message::Kind::NetworkObjectsApplied(NetworkObjectsApplied { revision, digests }))
        };
        loop {
            return tokio::select! {
                // Send volume changes before task statuses: the manager must know that a volume is
                // on this node before it replaces an ended task that used the volume.
                biased;
                Ok(()) = self.local_volumes.changed() => Due::Description,
                Ok(()) = self.is_shutting_down.changed() => Due::Description,
                Ok(()) = self.conditions.changed() => Due::Description,
                batch = self.reporter.next_batch() => Due::Message(worker_message::Kind::Statuses(batch)),
                result = self.work.next_result() => Due::Message(worker_message::Kind::WorkResult(result)),
                Ok(()) = self.copy_sizes.changed() => Due::Description,
                // Report a problem of the proxy before the revision, which ends a rollout.
                Ok(()) = self.proxy_problem.changed() => Due::Description,
                Ok(()) = self.floating_ip_problem.changed() => Due::Description,
                Ok(()) = self.applied_revision.changed() => applied(*self.applied_revision.borrow_and_update(), Vec::new()),
                _ = self.digest_timer.tick() => match self.overlay.digests() {
                    Some((revision, digests)) if revision == *self.applied_revision.borrow() => applied(revision, encoding::encode(&digests)),
                    // A revision is still being applied, so the digests would differ for no fault.
                    Some(_) | None => continue,
                },
                _ = self.host_check_timer.tick() => Due::HostCheck,
                Ok(()) = self.volume_uses.changed() => Due::HostCheck,
                Ok(()) = self.keys.changed() => Due::Description,
                Ok(()) = self.tls.changed() => Due::Description,
                Ok(()) = self.unreachable.changed() => Due::Description,
                Ok(()) = self.firewall_problems.changed() => Due::Description,
                Ok(()) = self.running_in_docker.changed() => Due::Description,
                Ok(()) = self.drivers.changed() => Due::Description,
                released = self.volumes.next_released() => Due::Message(worker_message::Kind::VolumesReleased(released)),
                requests = self.attachments.next_message() => Due::Message(worker_message::Kind::Attachments(requests)),
            };
        }
    }
}

/// The next thing that a node has to report.
enum Due {
    Message(worker_message::Kind),
    /// The description, which is known to have changed.
    Description,
    /// The description, but only if the host has changed.
    HostCheck,
}

/// Returns what a Docker on this host runs, so that the leader notices an old copy of an adopted application. The polls end with
/// the receiver.
fn watch_docker() -> watch::Receiver<BTreeSet<String>> {
    let (sender, receiver) = watch::channel(BTreeSet::new());
    tokio::spawn(async move {
        while !sender.is_closed() {
            if !host_state::has_docker() {
                tokio::time::sleep(HOST_CHECK_INTERVAL).await;
                continue;
            }
            let asked = async { Docker::connect().await?.running().await };
            let running = tokio::time::timeout(HOST_CHECK_INTERVAL, asked).await.ok().and_then(Result::ok);
            let running = running.into_iter().flatten().take(DOCKER_CONTAINERS_MAX).collect();
            sender.send_if_modified(|known| std::mem::replace(known, running) != *known);
            tokio::time::sleep(HOST_CHECK_INTERVAL).await;
        }
    });
    receiver
}

/// Returns the volumes that running containers other than tasks use, each with the name of one such container.
fn standalone_users(engine: &Engine) -> BTreeMap<String, String> {
    engine.volumes().running_users(|config| !config.labels.contains_key(TASK_ID_LABEL))
}

/// Returns the named volumes to report to the managers, oldest first. Omits the newest volumes if
/// the list exceeds the size limit.
fn reported_volumes(volumes: Vec<LocalVolume>, standalone_users: &BTreeMap<String, String>) -> Vec<NodeVolume> {
    let named = volumes.into_iter().filter(|volume| !volume.anonymous);
    let mut reported: Vec<_> = named
        .map(|volume| NodeVolume {
            has_device: volume.has_device(),
            standalone_user: standalone_users.get(&volume.name).cloned(),
            name: volume.name,
            created: volume.created,
            copy: volume.copy,
        })
        .collect();
    reported.sort_by(|a, b| (a.created, &a.name).cmp(&(b.created, &b.name)));

    let mut total_len = 0;
    reported.retain(|volume| {
        let user_len = volume.standalone_user.as_ref().map_or(0, String::len);
        total_len += volume.name.len() + user_len + VOLUME_LEN;
        total_len < VOLUMES_LEN_MAX
    });
    reported
}

fn now() -> skep_model::Timestamp {
    skep_model::Timestamp::from_system(std::time::SystemTime::now())
}

fn is_paused(state: &ContainerState) -> bool {
    matches!(state, ContainerState::Running(running) if running.paused)
}
