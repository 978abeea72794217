//! Runs one task: performs a step, reports the new state, and continues with the next step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use skep_engine::{ContainerState, Engine, EngineError, Excess, ExitCause, HealthStatus, NetworkMode};
use skep_images::store::ImageConfig;
use skep_model::container::{ContainerSpec, Mount, MountKind};
use skep_model::expansion::{TemplateContext, TemplateNode};
use skep_model::port::{EPHEMERAL_PORT_MIN, PortConfig, Protocol};
use skep_model::route::DRAIN_TIMEOUT_DEFAULT;
use skep_model::target::Frontend;
use skep_model::task::{ContainerStatus, Eviction, FailureKind, Interruption, PortStatus, StartSign};
use skep_model::units::Nanos;
use skep_model::{NodeId, Task, TaskState, TaskStatus, Timestamp, with_causes};
use skep_overlay_net::Overlay;
use tokio::sync::{OwnedMutexGuard, watch};

use crate::assignments::SecretAndConfigStore;
use crate::conversion::{check_volumes, container_config, log_destination};
use crate::copies::CopyKeeper;
use crate::exits::TaskExits;
use crate::images::{ImageAccess, ImagePuller};
use crate::leases::Leases;
use crate::listening::Listeners;
use crate::reporter::TaskStatusReporter;
use crate::restarts::{LeaderContact, Restarts, must_not_run_twice};
use crate::shutdown::{self, ShutdownNotice};
use crate::step::{TaskStep, next_step};
use crate::stopping::StoppingContainers;
use crate::volumes::ClusterVolumeMounter;
use crate::{draining, listening, network_provider, preflight, readiness};

/// Maximum length of a task's error message in bytes. The limit is needed because the message may
/// include text of any length from an image or a container.
const ERROR_LEN_MAX: usize = 4096;
/// The interval at which the runner reads the results of the health check of a starting task.
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a task may take to listen on its ports before it counts as running anyway.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a task that replaces one that is known to listen.
const REPLACEMENT_LISTEN_TIMEOUT: Duration = Duration::from_secs(60);
/// The shortest and the longest delay between two checks for the ports on which a running task listens.
const PORT_CHECK_DELAYS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// How long the ports are checked at least, and how long for a task that has not opened its usual ones.
const PORT_CHECK_PERIODS: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(24 * 3600));
/// How long to wait for the remaining ports of a starting task once the task listens on one port.
const OTHER_PORTS_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a task that does not listen on its ports yet is reported as started.
const LISTEN_REPORT_DELAY: Duration = Duration::from_secs(2);
const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The message of a task that stopped itself. Such a task is replaced regardless of its restart
/// policy, and does not count as a failure.
const NETWORK_LOST: &str = "shutdown, because the task whose network it used has stopped";
const LEASE_ENDED: &str = "shutdown, because no leader has renewed its lease";

/// The driver of one swarm task: prepares, starts, watches and stops the task's container.
pub(crate) struct TaskRunner {
    pub(crate) task: Task,
    pub(crate) node: NodeId,
    pub(crate) engine: Arc<Engine>,
    pub(crate) overlay: Arc<Overlay>,
    pub(crate) payloads: SecretAndConfigStore,
    pub(crate) images: ImagePuller,
    pub(crate) volumes: ClusterVolumeMounter,
    pub(crate) copies: Arc<CopyKeeper>,
    pub(crate) reporter: TaskStatusReporter,
    pub(crate) stopping: StoppingContainers,
    pub(crate) leases: Leases,
    pub(crate) leader: LeaderContact,
    pub(crate) restarts: Restarts,
    pub(crate) exits: TaskExits,
    pub(crate) shutdown: ShutdownNotice,
    pub(crate) desired: watch::Receiver<TaskState>,
    /// The latest [`Task::drain_timeout`].
    pub(crate) drain_timeout: watch::Receiver<Option<Nanos>>,
}

/// The agent's side of a [`TaskRunner`]. Dropping it ends the runner, and leaves the container running.
pub(crate) struct RunnerHandle {
    pub(crate) desired: watch::Sender<TaskState>,
    pub(crate) drain_timeout: watch::Sender<Option<Nanos>>,
}

impl RunnerHandle {
    pub(crate) fn new(task: &Task) -> Self {
        Self { desired: watch::Sender::new(task.desired_state), drain_timeout: watch::Sender::new(task.drain_timeout) }
    }

    /// Passes on the leader's latest version of the task. The desired state never moves back.
    pub(crate) fn update(&self, task: &Task) {
        self.drain_timeout.send_replace(task.drain_timeout);
        self.desired.send_if_modified(|before| {
            let is_further = task.desired_state > *before;
            *before = task.desired_state.max(*before);
            is_further
        });
    }
}

impl TaskRunner {
    /// Runs the task until it has ended.
    ///
    /// A change of the desired state takes effect after the current step. However, if the task
    /// should stop, the runner interrupts preparing the container (such as pulling the image) and
    /// waiting on a started container.
    pub(crate) async fn run(self) {
        let leases = self.leases.clone();
        let engine = self.engine.clone();
        let task = self.task.id;
        let name = self.name();
        tokio::select! {
            () = leases.keep(&engine, task, &name), if self.task.spec.exclusive => {}
            () = self.run_steps() => {}
        }
    }

    async fn run_steps(mut self) {
        self.adopt().await;
        loop {
            // A closed channel means that the agent has stopped. Return and leave the container
            // running.
            if self.desired.has_changed().is_err() {
                return;
            }
            let desired = *self.desired.borrow_and_update();
            let observed = self.task.status.state;
            let Some(step) = next_step(observed, desired) else {
                // Keep users from starting the container next to the task's replacement. A task
                // that was rejected has no container.
                return drop(self.engine.containers().retire(&self.name()).await);
            };
            tracing::debug!(task = %self.task.id, ?observed, ?desired, ?step, "running the next step of a task");
            match step {
                TaskStep::Accept => self.report(TaskState::Accepted, "accepted"),
                TaskStep::Prepare => self.prepare().await,
                TaskStep::AwaitStart => {
                    if self.desired.changed().await.is_err() {
                        return;
                    }
                }
                TaskStep::Start => self.start().await,
                TaskStep::Watch => self.watch().await,
                TaskStep::Stop => self.stop("shutdown").await,
            }
        }
    }

    fn name(&self) -> String {
        self.task.name()
    }

    /// Resumes managing the task's container, if one exists from before the daemon restarted.
    async fn adopt(&mut self) {
        if self.task.status.state.is_terminal() {
            return;
        }
        let Ok(inspection) = self.engine.containers().inspect(&self.name()) else { return };
        match inspection.state {
            // Remove the container so that a later step recreates it: its secrets and configs were
            // only in memory and were lost in the restart.
            ContainerState::Created => {
                if let Err(error) = self
                    .engine
                    .containers()
                    .remove(&self.name(), skep_engine::RemoveOptions { force: true, volumes: true })
                    .await
                {
                    tracing::warn!(task = %self.task.id, error = with_causes(&error), "cannot remove a task's container that was created but never started");
                }
            }
            // Treat an exited container as running too: the runner's next iteration detects and
            // reports the exit.
            ContainerState::Running(_) | ContainerState::Restarting(_) | ContainerState::Exited(_) => {
                // A user may restart the container, which then needs its secrets and configs again.
                if let Ok(payloads) = self.payloads.for_task(&self.task, &self.template_node()) {
                    drop(self.engine.containers().restore_payloads(&self.name(), payloads));
                }
                // The next step waits for the health check again.
                let is_unchecked = self.task.status.state == TaskState::Starting
                    && (is_starting(&inspection.state) || is_unhealthy(&inspection.state));
                self.move_to(if is_unchecked { TaskState::Starting } else { TaskState::Running }, "started");
            }
        }
    }

    fn move_to(&mut self, state: TaskState, message: &str) {
        if self.task.status.state < state {
            self.report(state, message);
        } else {
            self.reporter.report(self.task.id, self.task.status.clone());
        }
    }

    fn report(&mut self, state: TaskState, message: &str) {
        let interruption = self.interruption().filter(|_| state.is_terminal());
        self.task.status = TaskStatus {
            timestamp: now(),
            state,
            message: message.to_owned(),
            error: interruption.map_or("", Interruption::describe).to_owned(),
            interruption,
            container_status: self.container_status(),
            port_status: self.port_status(),
            start_sign: if state == TaskState::Running { self.start_sign() } else { None },
            host_shortage: self.task.status.host_shortage.clone(),
            ..TaskStatus::default()
        };
        self.reporter.report(self.task.id, self.task.status.clone());
    }

    fn report_error(&mut self, state: TaskState, message: &str, error: String) {
        self.report_failure(state, message, FailureKind::Other, error);
    }

    fn report_failure(&mut self, state: TaskState, message: &str, kind: FailureKind, error: String) {
        let (eviction, mut error) = match self.engine.budgets().excess_of(&self.name()) {
            Some(excess @ (Excess::Reserve | Excess::Layer)) => (Some(Eviction::DiskShortage), excess.to_string()),
            Some(excess @ (Excess::Disk(_) | Excess::Largest)) => (Some(Eviction::DiskBudget), excess.to_string()),
            Some(excess @ Excess::Processes(_)) => (Some(Eviction::ProcessBudget), excess.to_string()),
            None => (None, error),
        };
        self.report(state, message);
        self.task.status.failure = if eviction.is_some() { FailureKind::Other } else { kind };
        self.task.status.eviction = eviction;
        error.truncate(error.floor_char_boundary(ERROR_LEN_MAX));
        self.task.status.error = error;
        self.reporter.report(self.task.id, self.task.status.clone());
    }

    /// Returns the event outside of the task that has ended its container, if any.
    fn interruption(&self) -> Option<Interruption> {
        let ContainerState::Exited(exit) = self.engine.containers().inspect(&self.name()).ok()?.state else {
            return None;
        };
        match exit.cause {
            ExitCause::Process => None,
            ExitCause::Unrecorded => Some(Interruption::HostFailure),
            ExitCause::DaemonShutdown => Some(Interruption::HostShutdown),
            ExitCause::LeaseEnded => Some(Interruption::LeaseEnded),
        }
    }

    /// Returns `None` for a task that others cannot reach at an address of its own.
    fn start_sign(&self) -> Option<StartSign> {
        if self.task.networks.is_empty() && self.task.ports.is_empty() {
            return None;
        }
        let container = self.engine.containers().inspect(&self.name()).ok()?;
        if container.config.health.is_some() {
            return Some(StartSign::HealthCheck);
        }

        Some(if self.exposed_ports().is_empty() { StartSign::Process } else { StartSign::ExposedPort })
    }

    /// Returns the TCP ports that the image exposes, unless the task runs another program than the image would. A queue
    /// worker often has the image of a web server.
    fn exposed_ports(&self) -> BTreeSet<u16> {
        let container = self.engine.containers().inspect(&self.name());
        let Ok(image) = container.and_then(|container| self.engine.images().get(&container.config.image_id)) else {
            return BTreeSet::new();
        };
        let ContainerSpec { command, args, .. } = &self.task.spec.container;
        let own_args = &image.config.cmd;
        let only_adds_options = args.first().is_none_or(|first| first.starts_with('-'))
            || !own_args.is_empty() && args.starts_with(own_args);
        if !command.is_empty() || !only_adds_options {
            return BTreeSet::new();
        }
        let ports = image.config.exposed_ports.keys().filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
        ports.filter(|&port| port < EPHEMERAL_PORT_MIN).collect()
    }

    fn container_status(&self) -> Option<ContainerStatus> {
        let inspection = self.engine.containers().inspect(&self.name()).ok()?;
        let (pid, exit_code) = match inspection.state {
            ContainerState::Created => (0, 0),
            ContainerState::Running(running) => (running.pid, 0),
            ContainerState::Restarting(exit) | ContainerState::Exited(exit) => (0, exit.code),
        };
        Some(ContainerStatus { container_id: inspection.id, pid, exit_code })
    }

    /// Returns the published ports, including ports that the node chose itself.
    fn port_status(&self) -> PortStatus {
        let Ok(inspection) = self.engine.containers().inspect(&self.name()) else { return PortStatus::default() };
        let ContainerState::Running(running) = inspection.state else { return PortStatus::default() };
        let ports = self.task.ports.iter().zip(running.ports);
        let ports = ports.map(|(wanted, got)| PortConfig { published_port: got.host_port, ..wanted.clone() });
        PortStatus { ports: ports.collect() }
    }

    async fn prepare(&mut self) {
        self.report(TaskState::Preparing, "preparing");
        let mut desired = self.desired.clone();
        let preparing = async {
            let image = self.get_images().await.map_err(|error| (FailureKind::Image, error))?;
            match self.task.spec.network_provider() {
                // The owner may be replaced before this task starts, so create the container later.
                Some(_) => {}
                None => self.create_container(&image, None).await.map_err(|error| (FailureKind::Other, error))?,
            }
            // A task that starts at once finds such faults by itself.
            if *self.desired.borrow() != TaskState::Ready {
                return Ok(());
            }
            preflight::check(&self.engine, &self.task).await.map_err(|error| (FailureKind::Other, error))
        };
        let prepared = tokio::select! {
            prepared = preparing => Some(prepared),
            // The task should stop: cancel a pull that takes long.
            _ = desired.wait_for(|&desired| !desired.is_wanted()) => None,
        };
        match prepared {
            Some(Ok(())) => self.report(TaskState::Ready, "prepared"),
            Some(Err((kind, error))) => self.report_failure(TaskState::Rejected, "preparing", kind, error),
            None => {}
        }
    }

    /// Pulls the missing images of the task. Returns the configuration of the container's image.
    async fn get_images(&self) -> Result<Arc<ImageConfig>, String> {
        let spec: &ContainerSpec = &self.task.spec.container;
        let access = ImageAccess::of_task(&self.task, &spec.image);
        let (image, ()) = tokio::try_join!(
            self.images.get(&self.engine, &spec.image, &access),
            self.images.get_mounted(&self.engine, &self.task),
        )?;
        Ok(image)
    }

    /// Creates the task's container. `network_provider` is the id of the container whose network
    /// namespace it joins.
    async fn create_container(&self, image: &ImageConfig, network_provider: Option<String>) -> Result<(), String> {
        let volumes = self.volumes.ready(&self.task.volumes).await?;
        let payloads = self.payloads.for_task(&self.task, &self.template_node())?;
        let none = BTreeMap::new();
        let (driver, options) =
            self.task.log_driver().map_or(("", &none), |driver| (driver.name.as_str(), &driver.options));
        let log = self.engine.containers().log_config(driver, options).map_err(|error| error.to_string())?;
        let mut config = container_config(&self.task, &self.template_node(), payloads, &volumes, image, log)?;
        config.runtime = self.engine.containers().default_runtime();
        config.log_archive = log_destination(&self.task, &config, self.engine.log_archive_dir());
        if let Some(id) = network_provider {
            config.network = NetworkMode::Container(id);
        }
        // The engine would create an empty volume if the copy were set aside meanwhile.
        let _in_place = self.await_copies().await?;
        check_volumes(&config, |name| self.engine.volumes().get(name).is_ok_and(|volume| volume.has_device()))?;
        self.task.spec.container.mounts.iter().try_for_each(|mount| self.copies.ensure_subpath(mount))?;
        self.engine.containers().create(config).map(drop).map_err(|error| with_causes(&error))
    }

    /// Waits until the current copies of the task's managed volumes are in place. They stay there until
    /// the result is dropped.
    async fn await_copies(&self) -> Result<Option<OwnedMutexGuard<()>>, String> {
        let spec = &self.task.spec.container;
        let node = self.template_node();
        let expanded = spec.expanded(&TemplateContext::new(&self.task, &node)).map_err(|error| error.to_string())?;
        // The cluster has no record of a volume whose name depends on the node.
        let mounts = expanded.mounts.iter().zip(&spec.mounts);
        let recorded =
            mounts.filter(|(mount, template)| mount.source == template.source || !template.source.contains(".Node"));
        let volumes: Vec<_> = recorded.filter_map(|(mount, _)| mount.local_volume().map(str::to_owned)).collect();
        let report_wait = |volume: &str| {
            let message = format!("waiting until the current copy of volume {volume} is in place");
            self.reporter.report(self.task.id, TaskStatus { message, ..self.task.status.clone() });
        };
        self.copies.await_current(&volumes, report_wait).await
    }

    /// Returns the properties of this node that templates can use.
    fn template_node(&self) -> TemplateNode {
        TemplateNode {
            id: self.node,
            hostname: skep_engine::host_name(),
            os: std::env::consts::OS.into(),
            architecture: std::env::consts::ARCH.into(),
        }
    }

    async fn start(&mut self) {
        self.report(TaskState::Starting, "starting");
        let mut owner = None;
        if let Some(service) = self.task.spec.network_provider().map(str::to_owned) {
            self.report(TaskState::Starting, &format!("waiting until service {service} runs on this node"));
            let mut desired = self.desired.clone();
            tokio::select! {
                id = network_provider::wait_until_running(&self.engine, &service, &self.task) => owner = Some(id),
                _ = desired.wait_for(|&desired| !desired.is_wanted()) => return,
            }
        }
        if let Err(error) = self.start_container(owner).await {
            self.report_failure(TaskState::Failed, "starting", FailureKind::Start, error + &self.foreign_platform());
            return;
        }
        let started = Instant::now();
        if self.engine.containers().inspect(&self.name()).is_ok_and(|inspection| is_starting(&inspection.state)) {
            // Services that join this task's network namespace wait for this report.
            self.report(TaskState::Starting, "waiting until the container is healthy");
        }
        // A container with a health check counts as running once it is healthy.
        let outcome = tokio::select! {
            outcome = self.await_first_health() => outcome,
            never = self.report_failing_check() => never,
        };
        match outcome {
            ContainerWaitOutcome::State(ContainerState::Running(running))
                if running.health != HealthStatus::Unhealthy =>
            {
                let is_replacement = !self.task.awaited_ports.is_empty();
                let timeout = if is_replacement { REPLACEMENT_LISTEN_TIMEOUT } else { LISTEN_TIMEOUT };
                let deadline = tokio::time::Instant::now() + timeout;
                if tokio::time::timeout(LISTEN_REPORT_DELAY, self.await_listening(running.pid)).await.is_err() {
                    // The ports may belong to a service that joins this task's network namespace,
                    // and that waits for this task to start.
                    self.report(TaskState::Starting, "waiting until the container listens on its ports");
                    let _ = tokio::time::timeout_at(deadline, self.await_listening(running.pid)).await;
                }
                self.await_exposed_port(running.pid, started).await;
                // These waits also end if the program exits. The task must then not take the place of a working one.
                match self.engine.containers().inspect(&self.name()).map(|container| container.state) {
                    Ok(state @ ContainerState::Exited(_)) => self.handle_end(&state).await,
                    Ok(_) | Err(_) => self.report(TaskState::Running, "started"),
                }
            }
            ContainerWaitOutcome::State(state) => self.handle_end(&state).await,
            ContainerWaitOutcome::Removed => self.report_gone("starting", FailureKind::Start),
            ContainerWaitOutcome::NetworkLost => self.handle_network_loss().await,
            ContainerWaitOutcome::Restarted | ContainerWaitOutcome::ShouldStop => {}
        }
    }

    /// Waits until a container that has just started is healthy, has ended, or has to be replaced.
    async fn await_first_health(&self) -> ContainerWaitOutcome {
        match self.task.keeps_starting {
            true => self.await_state(|state| !is_starting(state) && !is_unhealthy(state)).await,
            false => self.await_state(|state| !is_starting(state)).await,
        }
    }

    /// Tells the leader if the health check of the starting task cannot be executed, or has used up its retries. Never returns.
    async fn report_failing_check(&self) -> ContainerWaitOutcome {
        let mut status = self.task.status.clone();
        loop {
            tokio::time::sleep(PROBE_POLL_INTERVAL).await;
            let Ok(container) = self.engine.containers().inspect(&self.name()) else { continue };
            if !status.has_unusable_check && container.probes.last().is_some_and(|probe| probe.lacks_program) {
                status.has_unusable_check = true;
                status.message = format!("its health check cannot be executed{:.500}", self.last_probe());
            } else if status.failure != FailureKind::Unhealthy && is_unhealthy(&container.state) {
                status.failure = FailureKind::Unhealthy;
                status.error = format!("it is still starting, and its health check fails{:.500}", self.last_probe());
            } else {
                continue;
            }
            self.reporter.report(self.task.id, status.clone());
        }
    }

    /// Waits until the task listens on its published TCP ports, and on those of the task that it
    /// replaces. A task gets connections as soon as it is reported as running. The caller gives up after
    /// [`LISTEN_TIMEOUT`], because some tasks open their ports late on purpose.
    async fn await_listening(&self, pid: i32) {
        let ports = self.task.mesh_ports.iter().filter(|(protocol, _)| *protocol == Protocol::Tcp);
        let ports = ports.map(|&(_, port)| port).chain(self.task.awaited_ports.iter().copied());
        let ports = BTreeSet::from_iter(ports);
        let routes = self.task.targets.iter().filter(|(frontend, _)| matches!(frontend, Frontend::Route(_)));
        let routed: Vec<u16> = routes.map(|(_, target)| target.port).collect();
        let listens = async {
            let mut listeners = Listeners::of_task(&self.task, pid);
            let mut first_seen = None;
            while !ports.is_empty() {
                let (open, loopback) = listeners.ports(&ports).await;
                // It is useless to wait for a server that has chosen a loopback address. The leader explains that.
                let is_bound = |port: &u16| open.contains(port) || loopback.contains(port);
                let count = ports.iter().filter(|port| is_bound(port)).count();
                // Once one port is listening, wait at most `OTHER_PORTS_TIMEOUT` for the rest. Some
                // never open, such as 443 of a web server without a certificate. The ports of routes must open.
                if count == ports.len()
                    || count > 0
                        && first_seen.get_or_insert_with(Instant::now).elapsed() > OTHER_PORTS_TIMEOUT
                        && routed.iter().all(is_bound)
                {
                    break;
                }
                tokio::time::sleep(LISTEN_POLL_INTERVAL).await;
            }
        };
        let mut desired = self.desired.clone();
        tokio::select! {
            () = listens => {}
            // The container has ended.
            _ = self.await_state(has_ended) => {}
            _ = desired.wait_for(|&desired| !desired.is_wanted()) => {}
        }
    }

    /// Waits until a task that has passed an early health check listens on a TCP port, if its image exposes
    /// one. While PostgreSQL and MySQL create a database, they run a temporary server without a port, which
    /// passes the usual checks. Gives up when the first regular check is due, or after [`LISTEN_TIMEOUT`].
    async fn await_exposed_port(&self, pid: i32, started: Instant) {
        let Ok(container) = self.engine.containers().inspect(&self.name()) else { return };
        let Some(check) = &container.config.health else { return };
        let Ok(image) = self.engine.images().get(&container.config.image_id) else { return };
        if self.task.networks.is_empty() || image.config.exposed_ports.keys().all(|port| port.ends_with("/udp")) {
            return;
        }
        let timeout = check.interval.saturating_sub(started.elapsed()).min(LISTEN_TIMEOUT);
        let listens = async {
            while !listening::is_server(pid).await {
                tokio::time::sleep(LISTEN_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = tokio::time::timeout(timeout, listens) => {}
            // The container has ended, or the task should stop.
            _ = self.await_state(has_ended) => {}
        }
    }

    async fn start_container(&self, network_provider: Option<String>) -> Result<(), String> {
        let name = self.name();
        let mut desired = self.desired.clone();
        let is_ready = async {
            if self.engine.containers().inspect(&name).is_err() {
                self.create_container(&*self.get_images().await?, network_provider).await?;
            }
            self.stopping.wait_for_room(&self.engine, &name).await;
            if self.task.spec.exclusive {
                let message = "waiting for the lease of the exclusive replica".to_owned();
                self.reporter.report(self.task.id, TaskStatus { message, ..self.task.status.clone() });
                self.leases.acquire(&self.engine, &self.task).await?;
            }
            self.await_copies().await.map(drop)
        };
        tokio::select! {
            is_ready = is_ready => is_ready?,
            _ = desired.wait_for(|&desired| !desired.is_wanted()) => return Ok(()),
        }
        self.engine.containers().start(&name).await.map_err(|error| match error {
            // Report only the reason, without the container's name: the error column of a task
            // listing is narrow.
            EngineError::Start { reason, .. } => reason,
            other => with_causes(&other),
        })
    }

    /// Reports the ports on which the task listens while it starts. Keeps doing so if it has a route or a published port,
    /// because a release can change those without a new task. Never returns.
    async fn report_listening_ports(&self) -> ContainerWaitOutcome {
        let mut status = self.task.status.clone();
        let pid = status.container_status.as_ref().map(|container| container.pid);
        let on_host = self.task.ports.iter().map(|port| (port.protocol, port.target_port));
        let expected = self.task.mesh_ports.iter().copied().chain(on_host);
        let expected: BTreeSet<u16> = expected.filter(|port| port.0 == Protocol::Tcp).map(|port| port.1).collect();
        let exposed = self.exposed_ports();
        let start = Instant::now();
        let mut listeners = pid.map(|pid| Listeners::of_task(&self.task, pid));
        while let Some(listeners) =
            listeners.as_mut().filter(|_| !self.task.networks.is_empty() || !expected.is_empty())
        {
            let open = &status.listening_ports;
            let lacks_own_port = match &self.task.usual_ports {
                Some(usual) => open.len() < usual.len(),
                None => status.start_sign == Some(StartSign::ExposedPort),
            };
            let is_awaited = lacks_own_port || expected.iter().any(|port| !open.contains(port));
            let age = start.elapsed();
            if expected.is_empty() && age > if is_awaited { PORT_CHECK_PERIODS.1 } else { PORT_CHECK_PERIODS.0 } {
                break;
            }

            // Look more often while the leader may be waiting for a port.
            let delay = if is_awaited { age / 10 } else { age };
            let delay_max = if is_awaited || !expected.is_empty() { PORT_CHECK_DELAYS.1 } else { Duration::MAX };
            tokio::time::sleep(delay.clamp(PORT_CHECK_DELAYS.0, delay_max)).await;
            let (ports, mut loopback_ports) = listeners.ports(&expected).await;
            loopback_ports.retain(|port| expected.contains(port) || ports.is_empty() && !expected.is_empty());
            let is_same = (&ports, &loopback_ports) == (&status.listening_ports, &status.loopback_ports);
            if !(is_same || ports.is_empty() && loopback_ports.is_empty()) {
                // Other ports do not count: RabbitMQ opens those for its peers long before that for its clients.
                let serves = ports.iter().any(|port| exposed.contains(port) || expected.contains(port));
                if serves && status.start_sign == Some(StartSign::ExposedPort) {
                    status.start_sign = Some(StartSign::Process);
                }
                status.listening_ports = ports;
                status.loopback_ports = loopback_ports;
                self.reporter.amend(self.task.id, |reported| {
                    reported.start_sign = status.start_sign;
                    reported.listening_ports.clone_from(&status.listening_ports);
                    reported.loopback_ports.clone_from(&status.loopback_ports);
                });
            }
        }
        std::future::pending().await
    }

    /// Reports whether the task passes its readiness check. Never returns.
    async fn report_readiness(&self) -> ContainerWaitOutcome {
        if let (Some(check), Some(container)) = (&self.task.spec.ready, self.container_status()) {
            readiness::watch(&self.engine, &self.reporter, &self.task, check, container.pid).await;
        }
        std::future::pending().await
    }

    async fn watch(&mut self) {
        let outcome = tokio::select! {
            outcome = self.await_state(has_ended) => outcome,
            never = self.report_listening_ports() => never,
            never = self.report_readiness() => never,
            never = self.drain_before_shutdown() => never,
        };
        match outcome {
            ContainerWaitOutcome::State(state) => self.handle_end(&state).await,
            ContainerWaitOutcome::Restarted => self.report(TaskState::Running, "restarted"),
            ContainerWaitOutcome::Removed => self.report_gone("started", FailureKind::Other),
            ContainerWaitOutcome::NetworkLost => self.handle_network_loss().await,
            ContainerWaitOutcome::ShouldStop => {}
        }
    }

    /// Waits until the container is in a state that `wanted` accepts, or until the task should
    /// stop.
    async fn await_state(&self, wanted: fn(&ContainerState) -> bool) -> ContainerWaitOutcome {
        let Ok(mut state) = self.engine.containers().watch(&self.name()) else { return ContainerWaitOutcome::Removed };
        let mut desired = self.desired.clone();
        let outcome = async {
            let Ok(found) = state.wait_for(wanted).await.map(|state| state.clone()) else {
                return ContainerWaitOutcome::Removed;
            };
            if matches!(found, ContainerState::Exited(_))
                && self.engine.containers().is_running_after_restart(&self.name()).await
            {
                return ContainerWaitOutcome::Restarted;
            }
            ContainerWaitOutcome::State(found)
        };
        let name = self.name();
        tokio::select! {
            outcome = outcome => outcome,
            () = network_provider::wait_until_gone(&self.engine, &name) => ContainerWaitOutcome::NetworkLost,
            _ = desired.wait_for(|&desired| !desired.is_wanted()) => ContainerWaitOutcome::ShouldStop,
        }
    }

    fn report_gone(&mut self, message: &str, kind: FailureKind) {
        let error = format!("No such container: {}: it was removed outside of the cluster", self.name());
        self.report_failure(TaskState::Failed, message, kind, error);
        if self.task.status.eviction != Some(Eviction::DiskShortage) {
            self.task.status.interruption = Some(Interruption::ContainerRemoved);
        }
        self.reporter.report(self.task.id, self.task.status.clone());
    }

    /// Handles a container that has exited or is unhealthy. Only a leader can replace it. Without one, an unhealthy container
    /// keeps running, and one that has exited is started again if that is safe.
    async fn handle_end(&mut self, state: &ContainerState) {
        let exited_at = Instant::now();
        let delay = match state {
            ContainerState::Running(_) => Some(PROBE_POLL_INTERVAL),
            ContainerState::Exited(exit) => {
                self.restarts.delay(&self.task, exit, exited_at).filter(|_| self.is_only_user_of_storage())
            }
            ContainerState::Created | ContainerState::Restarting(_) => None,
        };
        let Some(delay) = delay else { return self.report_end(state).await };

        let mut desired = self.desired.clone();
        let has_leader = tokio::select! {
            answers = self.leader.answers() => answers,
            _ = desired.wait_for(|&desired| !desired.is_wanted()) => return,
        };
        if has_leader {
            return self.report_end(state).await;
        }

        let is_alone =
            self.leader.stays_away_for(delay).await && self.desired.has_changed().is_ok_and(|is_new| !is_new);
        match self.engine.containers().inspect(&self.name()).map(|container| container.state) {
            Ok(ContainerState::Exited(_)) if is_alone => {
                self.restarts.record(exited_at, Instant::now());
                self.restart().await;
            }
            Ok(state @ ContainerState::Exited(_)) => self.report_end(&state).await,
            // The next step looks at the container again.
            Ok(_) | Err(_) => {}
        }
    }

    /// Handles a task whose network belonged to a container that has stopped. A leader replaces such a task. Without one, the
    /// node restarts the other container, and then this one, which thereby joins the new network namespace.
    async fn handle_network_loss(&mut self) {
        let may_restart = !must_not_run_twice(&self.task) && self.is_only_user_of_storage();
        if may_restart && !self.leader.answers().await {
            let (engine, name) = (self.engine.clone(), self.name());
            let mut desired = self.desired.clone();
            let is_provider_back = tokio::select! {
                () = network_provider::wait_until_back(&engine, &name) => true,
                _ = self.leader.stays_away_for(Duration::MAX) => false,
                _ = desired.wait_for(|&desired| !desired.is_wanted()) => return,
            };
            if is_provider_back && engine.containers().stop(&name, None).await.is_ok() {
                return self.restart().await;
            }
        }
        self.stop(NETWORK_LOST).await;
    }

    /// Returns whether no other node can mount the task's volumes, and no operation is replacing them.
    fn is_only_user_of_storage(&self) -> bool {
        let node = self.template_node();
        let Ok(spec) = self.task.spec.container.expanded(&TemplateContext::new(&self.task, &node)) else {
            return false;
        };
        let is_local = |name: &str| {
            self.engine.volumes().get(name).is_ok_and(|volume| !volume.has_device())
                && !self.copies.is_being_replaced(name)
        };
        let is_named_volume = |mount: &&Mount| mount.kind == MountKind::Volume && !mount.source.is_empty();
        // A directory of the host may be a network share, unless the task is tied to this node.
        (self.task.spec.files_node.is_some() || !spec.mounts.iter().any(Mount::binds_data))
            && spec.mounts.iter().filter(is_named_volume).all(|mount| mount.local_volume().is_some_and(is_local))
    }

    /// Starts the task's container again. For the leader, the task goes on.
    async fn restart(&mut self) {
        tracing::info!(task = self.name(), "restarting a task that has exited, because no leader can replace it");
        self.exits.add(&self.task.service_name);
        if let Err(error) = self.start_container(None).await {
            return self.report_failure(TaskState::Failed, "starting", FailureKind::Start, error);
        }
        if self.task.status.state == TaskState::Running {
            self.report(TaskState::Running, "restarted");
            self.await_first_health().await;
        }
    }

    async fn report_end(&mut self, state: &ContainerState) {
        let is_done = matches!(state, ContainerState::Exited(exit) if exit.code == 0);
        if !is_done || self.task.job_iteration.is_none() {
            self.exits.add(&self.task.service_name);
        }
        match state {
            ContainerState::Exited(exit) if exit.cause == ExitCause::LeaseEnded => {
                self.report(TaskState::Shutdown, LEASE_ENDED);
            }
            // The exit code says nothing about the program, even if it is 0. The report names the interruption.
            ContainerState::Exited(exit) if exit.cause != ExitCause::Process => {
                self.report(TaskState::Failed, "started")
            }
            ContainerState::Exited(exit) if exit.code == 0 => self.report(TaskState::Complete, "finished"),
            ContainerState::Exited(exit) => {
                let killed = if exit.oom_killed { ": killed because it ran out of memory" } else { "" };
                let detail = if exit.error.is_empty() { String::new() } else { format!(": {}", exit.error) };
                let error = format!("task: non-zero exit ({}){killed}{detail}{}", exit.code, self.foreign_platform());
                let kind = if exit.oom_killed { FailureKind::OutOfMemory } else { FailureKind::Other };
                if let Some(peak) = exit.host_shortage {
                    let engine = self.engine.clone();
                    let killed = Some((self.name(), peak));
                    self.task.status.host_shortage =
                        tokio::task::spawn_blocking(move || crate::memory::largest_user(&engine, killed)).await.ok();
                }
                self.report_failure(TaskState::Failed, "started", kind, error);
            }
            ContainerState::Running(_) => {
                let stopped = self.engine.containers().stop(&self.name(), None).await;
                let code = stopped.map_or_else(|error| with_causes(&error), |exit| exit.code.to_string());
                let error = format!("task: non-zero exit ({code}): unhealthy container{}", self.last_probe());
                self.report_failure(TaskState::Failed, "started", FailureKind::Unhealthy, error);
            }
            ContainerState::Created | ContainerState::Restarting(_) => {}
        }
    }

    /// Returns a suffix for an error message if the image is for another processor than this node's.
    fn foreign_platform(&self) -> String {
        let image = self.engine.images().get(&self.task.spec.container.image).ok();
        let own = skep_images::architecture();
        let other = image.map(|image| image.architecture).filter(|found| !found.is_empty() && found != own);
        other.map(|other| format!(" (the image is for {other}, and the node is {own})")).unwrap_or_default()
    }

    /// Returns the output of the last health check as a suffix for an error message (`: OUTPUT`),
    /// or an empty string if there is no output.
    fn last_probe(&self) -> String {
        let probes =
            self.engine.containers().inspect(&self.name()).map(|inspection| inspection.probes).unwrap_or_default();
        let output = probes.last().map(|probe| probe.output.trim().to_owned()).unwrap_or_default();
        if output.is_empty() { output } else { format!(": {output}") }
    }

    /// Waits until the task, which no longer gets new connections, has answered its open requests.
    async fn drain(&self, timeout: Duration) {
        let state = self.engine.containers().inspect(&self.name()).map(|container| container.state);
        let Ok(ContainerState::Running(running)) = state else { return };
        if !self.task.networks.is_empty() {
            draining::drain(&self.overlay, &self.task, running.pid, timeout).await;
        }
    }

    /// Lets a shutdown of the host wait for the task's open requests. Never returns.
    ///
    /// A primary does not wait for the node's other tasks: nobody can use its service until a standby has taken over,
    /// and their requests may need it.
    async fn drain_before_shutdown(&self) -> ContainerWaitOutcome {
        let drain = async {
            self.drain(shutdown::DRAIN_TIMEOUT).await;
            if draining::blocks_standby(&self.overlay, &self.task)
                && let Err(error) = self.engine.containers().signal_shutdown(&self.name()).await
            {
                tracing::warn!(task = self.name(), error = with_causes(&error), "cannot stop a task before the others");
            }
        };
        self.shutdown.drain_when_confirmed(drain).await;
        std::future::pending().await
    }

    async fn stop(&mut self, message: &str) {
        let timeout = self.drain_timeout.borrow().unwrap_or(DRAIN_TIMEOUT_DEFAULT);
        self.drain(timeout.duration()).await;
        match self.engine.containers().retire(&self.name()).await {
            Ok(()) | Err(EngineError::NoContainer(_)) => self.report(TaskState::Shutdown, message),
            Err(error) => self.report_error(TaskState::Failed, "shutting down", with_causes(&error)),
        }
    }
}

/// The result of waiting for a container's state.
enum ContainerWaitOutcome {
    State(ContainerState),
    /// A user has restarted the container. The task goes on.
    Restarted,
    /// The task should stop, or the agent has stopped.
    ShouldStop,
    /// The container whose network namespace the task has joined has stopped.
    NetworkLost,
    /// The container does not exist.
    Removed,
}

fn is_starting(state: &ContainerState) -> bool {
    match state {
        ContainerState::Running(running) => running.health == HealthStatus::Starting,
        ContainerState::Created | ContainerState::Restarting(_) => true,
        ContainerState::Exited(_) => false,
    }
}

fn is_unhealthy(state: &ContainerState) -> bool {
    matches!(state, ContainerState::Running(running) if running.health == HealthStatus::Unhealthy)
}

fn has_ended(state: &ContainerState) -> bool {
    match state {
        ContainerState::Running(running) => running.health == HealthStatus::Unhealthy,
        ContainerState::Created | ContainerState::Restarting(_) => false,
        ContainerState::Exited(_) => true,
    }
}

fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn desired_state_never_moves_back() {
        let task = |desired_state| Task { desired_state, ..skep_model::fixtures::task(1, 1, 1) };
        let handle = RunnerHandle::new(&task(TaskState::Ready));
        for (sent, want) in [
            (TaskState::Running, TaskState::Running),
            (TaskState::Ready, TaskState::Running),
            (TaskState::Shutdown, TaskState::Shutdown),
            (TaskState::Running, TaskState::Shutdown),
        ] {
            handle.update(&task(sent));
            assert_eq!(*handle.desired.borrow(), want, "after {sent:?}");
        }
    }
}
