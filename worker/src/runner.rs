//! Runs one task: performs a step, reports the new state, and continues with the next step.
//!
//! [`next_step`] chooses the step. A task that works goes through [`TaskRunner::prepare`], [`TaskRunner::start`],
//! [`TaskRunner::watch`] and [`TaskRunner::stop`]. If `ending` restarts the container, the task returns to the start.

mod ending;
mod health;
mod ports;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use skep_engine::{
    ContainerConfig, ContainerState, Engine, EngineError, Excess, ExitCause, HealthStatus, NamespaceMode, NetworkMode,
    RemoveOptions,
};
use skep_images::store::ImageConfig;
use skep_model::container::{ContainerSpec, Driver};
use skep_model::expansion::{TemplateContext, TemplateNode};
use skep_model::port::{EPHEMERAL_PORT_MIN, PortConfig};
use skep_model::route::DRAIN_TIMEOUT_DEFAULT;
use skep_model::task::{ContainerStatus, Eviction, FailureKind, Interruption, PortStatus, StartSign};
use skep_model::units::Nanos;
use skep_model::{NodeId, Task, TaskState, TaskStatus, Timestamp, with_causes};
use skep_overlay_net::Overlay;
use tokio::sync::{OwnedMutexGuard, watch};

use crate::assignments::SecretAndConfigStore;
use crate::conversion::{SERVICE_ID_LABEL, check_volumes, container_config, ensure_bind_source, log_destination};
use crate::copies::CopyKeeper;
use crate::exits::TaskExits;
use crate::images::{ImageAccess, ImagePuller};
use crate::leases::Leases;
use crate::reporter::TaskStatusReporter;
use crate::restarts::{LeaderContact, Restarts};
use crate::shutdown::{self, ShutdownNotice};
use crate::step::{TaskStep, next_step};
use crate::stopping::StoppingContainers;
use crate::volumes::ClusterVolumeMounter;
use crate::{draining, network_provider, preflight, readiness};

/// Maximum length of a task's error message in bytes. The limit is needed because the message may
/// include text of any length from an image or a container.
const ERROR_LEN_MAX: usize = 4096;
/// How long a task may take to listen on its ports before it counts as running anyway.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The same limit for a task whose predecessor is known to listen.
const REPLACEMENT_LISTEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which the runner tells the leader that it is waiting for the task's ports.
const LISTEN_REPORT_DELAY: Duration = Duration::from_secs(2);

/// The driver of one task: prepares, starts, watches and stops the task's container.
pub(crate) struct TaskRunner {
    /// The task as it was first assigned. Only its status changes: the runner keeps its last report there.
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
    /// The latest desired state. The agent closes the channel when it stops.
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
        // An exclusive task must renew its lease during all of its steps.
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
                // The task has ended. Retire its container, so that no user starts it next to the task's
                // replacement. Ignore errors: a rejected task has no container.
                drop(self.engine.containers().retire(&self.name()).await);
                return;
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

    /// Returns the name of the task's container.
    fn name(&self) -> String {
        self.task.name()
    }

    /// Returns the current state of the task's container, or `None` if there is no container.
    fn container_state(&self) -> Option<ContainerState> {
        self.engine.containers().inspect(&self.name()).ok().map(|container| container.state)
    }

    /// Waits until the task should stop, or the agent has stopped.
    async fn await_stop_order(&self) {
        let mut desired = self.desired.clone();
        let _ = desired.wait_for(|&desired| !desired.is_wanted()).await;
    }

    /// Resumes managing the task's container, if one exists from before the daemon restarted.
    async fn adopt(&mut self) {
        if self.task.status.state.is_terminal() {
            return;
        }
        let Some(state) = self.container_state() else { return };
        match state {
            // A power cut has lost the record of the container's start.
            ContainerState::Created if self.task.has_process() => self.report_lost_start(),
            // The container has the files of an earlier task, and gets its secrets and configs when it starts.
            ContainerState::Created if self.inherited_container().is_some() => {}
            // Remove the container so that a later step recreates it: its secrets and configs were
            // only in memory and were lost in the restart.
            ContainerState::Created => {
                let options = RemoveOptions { force: true, volumes: true };
                if let Err(error) = self.engine.containers().remove(&self.name(), options).await {
                    tracing::warn!(task = %self.task.id, error = with_causes(&error), "cannot remove a task's container that was created but never started");
                }
            }
            ContainerState::Running(_) | ContainerState::Restarting(_) | ContainerState::Exited(_) => {
                // A user may restart the container, which then needs its secrets and configs again.
                if let Ok(payloads) = self.payloads.for_task(&self.task, &self.template_node()) {
                    drop(self.engine.containers().restore_payloads(&self.name(), payloads));
                }
                // A task that has not passed its health check yet stays in `Starting`, and waits for the check again.
                let is_unchecked =
                    self.task.status.state == TaskState::Starting && (is_starting(&state) || is_unhealthy(&state));
                self.move_to(if is_unchecked { TaskState::Starting } else { TaskState::Running }, "started");

                // The leader decides about a container that has exited while the daemon was away, as after a reboot.
                if has_exited(&state) && self.task.desired_state.is_wanted() {
                    self.report_end(&state).await;
                }
            }
        }
    }

    /// Reports `state`, or repeats the last report if the task has already reached that state.
    fn move_to(&mut self, state: TaskState, message: &str) {
        if self.task.status.state < state {
            self.report(state, message);
        } else {
            self.reporter.report(self.task.id, self.task.status.clone());
        }
    }

    /// Moves the task to `state`, and tells the leader, with the current facts about the container.
    fn report(&mut self, state: TaskState, message: &str) {
        self.set_status(state, message);
        self.reporter.report(self.task.id, self.task.status.clone());
    }

    /// Like [`report`](Self::report), but does not tell the leader yet.
    fn set_status(&mut self, state: TaskState, message: &str) {
        let interruption = if state.is_terminal() { self.interruption() } else { None };
        // `health` adds failures to the reported status.
        let last = self.reporter.last(self.task.id).unwrap_or_else(|| self.task.status.clone());
        self.task.status = TaskStatus {
            timestamp: now(),
            state,
            message: message.to_owned(),
            error: interruption.map_or("", Interruption::describe).to_owned(),
            interruption,
            container_status: self.container_status(),
            port_status: self.port_status(),
            start_sign: if state == TaskState::Running { self.start_sign() } else { None },
            restarts: last.restarts,
            past_failures: last.past_failures,
            ..TaskStatus::default()
        };
    }

    /// Tells the leader what the task is waiting for, without changing its state.
    fn report_waiting(&self, message: String) {
        self.reporter.amend(self.task.id, |status| status.message = message);
    }

    /// Like [`report`](Self::report), with an error.
    fn report_failure(&mut self, state: TaskState, message: &str, kind: FailureKind, error: String) {
        self.set_failure(state, message, kind, error);
        self.reporter.report(self.task.id, self.task.status.clone());
    }

    /// Like [`report_failure`](Self::report_failure), but does not tell the leader yet.
    fn set_failure(&mut self, state: TaskState, message: &str, mut kind: FailureKind, mut error: String) {
        // If the engine has stopped the container for using too much, `error` is only a consequence. Report the cause.
        let excess = self.engine.budgets().excess_of(&self.name());
        if let Some(excess) = &excess {
            kind = FailureKind::Other;
            error = excess.to_string();
        }

        self.set_status(state, message);
        self.task.status.failure = kind;
        self.task.status.eviction = excess.map(|excess| match excess {
            Excess::Reserve | Excess::Layer => Eviction::DiskShortage,
            Excess::Disk(_) | Excess::Largest => Eviction::DiskBudget,
            Excess::Processes(_) => Eviction::ProcessBudget,
        });
        error.truncate(error.floor_char_boundary(ERROR_LEN_MAX));
        self.task.status.error = error;
    }

    /// Returns the event outside of the task that has ended its container, if any.
    fn interruption(&self) -> Option<Interruption> {
        let ContainerState::Exited(exit) = self.container_state()? else {
            return None;
        };
        match exit.cause {
            ExitCause::Process => None,
            ExitCause::Unrecorded => Some(Interruption::HostFailure),
            ExitCause::DaemonShutdown => Some(Interruption::HostShutdown),
            ExitCause::LeaseEnded => Some(Interruption::LeaseEnded),
        }
    }

    /// Returns how the leader can tell that the task's program has started. Returns `None` for a task with neither an
    /// overlay network nor a host-mode port, because the node does not watch the ports of such a task.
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

    /// Returns the TCP ports that the image exposes, or none if the task runs another program than the image's own. For
    /// example, a queue worker often uses the image of a web server, and never opens the server's port.
    fn exposed_ports(&self) -> BTreeSet<u16> {
        let container = self.engine.containers().inspect(&self.name());
        let Ok(image) = container.and_then(|container| self.engine.images().get(&container.config.image_id)) else {
            return BTreeSet::new();
        };
        let ContainerSpec { command, args, .. } = &self.task.spec.container;
        let has_only_options = args.first().is_none_or(|first| first.starts_with('-'));
        let extends_image_command = !image.config.cmd.is_empty() && args.starts_with(&image.config.cmd);
        let runs_image_program = command.is_empty() && (has_only_options || extends_image_command);
        if !runs_image_program {
            return BTreeSet::new();
        }
        // The keys look like "80/tcp" or "80". Those of other protocols do not parse as a number.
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
        let Some(ContainerState::Running(running)) = self.container_state() else { return PortStatus::default() };
        let ports = self.task.ports.iter().zip(running.ports);
        let ports = ports.map(|(wanted, got)| PortConfig { published_port: got.host_port, ..wanted.clone() });
        PortStatus { ports: ports.collect() }
    }

    /// Does everything that can be done before the start, and reports the task as ready or rejected.
    async fn prepare(&mut self) {
        self.report(TaskState::Preparing, "preparing");
        let prepared = tokio::select! {
            prepared = self.prepare_container() => prepared,
            // Cancel a long pull. The next step stops the task.
            () = self.await_stop_order() => return,
        };
        match prepared {
            Ok(()) => self.report(TaskState::Ready, "prepared"),
            Err((kind, error)) => self.report_failure(TaskState::Rejected, "preparing", kind, error),
        }
    }

    /// Pulls the images and creates the container.
    async fn prepare_container(&self) -> Result<(), (FailureKind, String)> {
        let image = self.get_images().await.map_err(|error| (FailureKind::Image, error))?;

        // A task that joins the network namespace of another task gets its container when it starts, because the other
        // task may be replaced until then. So does an heir, because its container may still run.
        let created = match self.task.spec.network_provider() {
            None if self.inherited_container().is_none() => self.create_container(&image, None).await,
            // The client of a one-off container attaches to it before it starts.
            Some(service) if self.task.is_one_off => {
                let provider = network_provider::wait_until_running(&self.engine, service, &self.task).await;
                self.create_container(&image, Some(provider)).await
            }
            Some(_) | None => Ok(()),
        };
        created.map_err(|error| (FailureKind::Other, error))?;

        // If the task has to wait, the task that it replaces may still run. Find faults before the leader stops that task.
        let has_to_wait = *self.desired.borrow() == TaskState::Ready;
        if has_to_wait {
            preflight::check(&self.engine, &self.task).await.map_err(|error| (FailureKind::Other, error))?;
        }
        Ok(())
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

    /// Returns the id of the container that the task takes over from an earlier one, if this node still has it.
    fn inherited_container(&self) -> Option<String> {
        let inherited = self.task.inherited.as_ref().filter(|inherited| inherited.node == self.node)?;
        let container = self.engine.containers().inspect(&inherited.id).ok()?;
        let service = container.config.labels.get(SERVICE_ID_LABEL)?;
        (*service == self.task.service_id.to_string()).then_some(container.id)
    }

    /// Returns whether the task has a container that it can start as it is.
    fn has_container(&self, network_provider: Option<&String>) -> bool {
        let Ok(own) = self.engine.containers().inspect(&self.name()) else { return false };
        match own.state {
            ContainerState::Created if self.inherited_container().is_some() => false,
            ContainerState::Running(_) => true,
            // The container whose PID or IPC namespace it has joined may have been replaced.
            ContainerState::Exited(_) if joins_other_container(&own.config) => false,
            _ => network_provider.is_none_or(|id| own.config.network == NetworkMode::Container(id.clone())),
        }
    }

    /// Creates the task's container, or configures the one that it has or inherits. `network_provider` is the id of the
    /// container whose network namespace it joins.
    async fn create_container(&self, image: &ImageConfig, network_provider: Option<String>) -> Result<(), String> {
        let volumes = self.volumes.ready(&self.task.volumes).await?;
        let payloads = self.payloads.for_task(&self.task, &self.template_node())?;
        // An empty name selects the node's default driver.
        let Driver { name, options } = self.task.log_driver().cloned().unwrap_or_default();
        let log = self.engine.containers().log_config(&name, &options).map_err(|error| error.to_string())?;

        let mut config = container_config(&self.task, &self.template_node(), payloads, &volumes, image, log)?;
        crate::node_settings::resolve(&self.engine, &self.task, &mut config).await?;
        if self.task.is_adopted {
            self.engine.replace_paths_of_docker(&mut config);
        }
        config.log_archive = log_destination(&self.task, &config, self.engine.log_archive_dir());
        if let Some(id) = network_provider {
            config.network = NetworkMode::Container(id);
        }

        // Keep the copies of managed volumes in place until the container exists. If one were moved away in between, the
        // engine would create an empty volume instead.
        let _in_place = self.await_copies().await?;
        check_volumes(&config, |name| self.engine.volumes().get(name).is_ok_and(|volume| volume.has_device()))?;
        for mount in &self.task.spec.container.mounts {
            self.copies.ensure_subpath(mount)?;
        }
        for mount in &self.expanded_spec()?.mounts {
            ensure_bind_source(mount)?;
        }
        let containers = self.engine.containers();
        let created =
            match containers.inspect(&self.name()).ok().map(|own| own.id).or_else(|| self.inherited_container()) {
                Some(id) => containers.reconfigure(&id, config).await,
                None => containers.create(config).map(drop),
            };
        created.map_err(|error| with_causes(&error))
    }

    /// Waits until the current copies of the task's managed volumes are in place. They stay there until
    /// the result is dropped.
    async fn await_copies(&self) -> Result<Option<OwnedMutexGuard<()>>, String> {
        let mut volumes = Vec::new();
        for (mount, template) in self.expanded_spec()?.mounts.iter().zip(&self.task.spec.container.mounts) {
            // The cluster does not manage a volume whose name depends on the node, such as `data-{{.Node.ID}}`.
            let depends_on_node = mount.source != template.source && template.source.contains(".Node");
            if !depends_on_node && let Some(name) = mount.local_volume() {
                volumes.push(name.to_owned());
            }
        }
        let report_wait = |volume: &str| {
            self.report_waiting(format!("waiting until the current copy of volume {volume} is in place"))
        };
        self.copies.await_current(&volumes, report_wait).await
    }

    /// Returns the container's spec with its templates expanded for this task and node.
    fn expanded_spec(&self) -> Result<ContainerSpec, String> {
        let context = TemplateContext::new(&self.task, &self.template_node());
        self.task.spec.container.expanded(&context).map_err(|error| error.to_string())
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

    /// Starts the container, and reports the task as running once it can get connections.
    async fn start(&mut self) {
        self.report(TaskState::Starting, "starting");

        // With the network `service:NAME`, the container joins the network namespace of a task of that service.
        let mut provider = None;
        if let Some(service) = self.task.spec.network_provider().map(str::to_owned) {
            self.report(TaskState::Starting, &format!("waiting until service {service} runs on this node"));
            tokio::select! {
                id = network_provider::wait_until_running(&self.engine, &service, &self.task) => provider = Some(id),
                () = self.await_stop_order() => return,
            }
        }

        if let Err(error) = self.start_container(provider).await {
            self.report_failure(TaskState::Failed, "starting", FailureKind::Start, error + &self.foreign_platform());
            return;
        }
        let started = Instant::now();
        let post_start = tokio::select! {
            biased;
            result = crate::hooks::run_post_start(&self.engine, &self.task) => result,
            () = self.await_stop_order() => return,
        };
        if let Err(error) = post_start {
            drop(self.engine.containers().retire(&self.name()).await);
            return self.report_failure(TaskState::Failed, "starting", FailureKind::Start, error);
        }

        // A container with a health check must pass it first.
        if self.container_state().is_some_and(|state| is_starting(&state)) {
            // Services that join this task's network namespace wait for this report.
            self.report(TaskState::Starting, "waiting until the container is healthy");
        }
        let outcome = tokio::select! {
            outcome = self.await_first_health() => outcome,
            never = self.report_health() => never,
        };

        match outcome {
            ContainerWaitOutcome::State(ContainerState::Running(running))
                if running.health != HealthStatus::Unhealthy =>
            {
                self.finish_start(running.pid, started).await;
            }
            ContainerWaitOutcome::State(state) => self.handle_end(&state).await,
            ContainerWaitOutcome::Removed => self.report_gone("starting", FailureKind::Start),
            ContainerWaitOutcome::NetworkLost => self.handle_network_loss().await,
            // The next step waits for the restarted container, or stops the task.
            ContainerWaitOutcome::Restarted | ContainerWaitOutcome::ShouldStop => {}
        }
    }

    /// Waits until a healthy container listens on its ports, and then reports the task as running. The task gets
    /// connections from then on.
    async fn finish_start(&mut self, pid: i32, started: Instant) {
        // Give up at the deadline, because some programs open their ports late on purpose.
        let is_replacement = !self.task.awaited_ports.is_empty();
        let timeout = if is_replacement { REPLACEMENT_LISTEN_TIMEOUT } else { LISTEN_TIMEOUT };
        let deadline = tokio::time::Instant::now() + timeout;
        if tokio::time::timeout(LISTEN_REPORT_DELAY, self.await_listening(pid)).await.is_err() {
            // The ports may belong to a service that joins this task's network namespace. That service only starts
            // after this report.
            self.report(TaskState::Starting, "waiting until the container listens on its ports");
            let _ = tokio::time::timeout_at(deadline, self.await_listening(pid)).await;
        }
        self.await_exposed_port(pid, started).await;

        // These waits also end if the program exits. The task must then not take the place of a working task.
        match self.container_state() {
            Some(state @ ContainerState::Exited(_)) => self.handle_end(&state).await,
            Some(_) | None => self.report(TaskState::Running, "started"),
        }
    }

    /// Waits until a container that has just started is healthy, has ended, or has to be replaced.
    async fn await_first_health(&self) -> ContainerWaitOutcome {
        if self.task.follows_compose {
            self.await_state(|state| !is_starting(state) && !is_unhealthy(state)).await
        } else {
            self.await_state(|state| !is_starting(state)).await
        }
    }

    /// Waits until the container has exited. Without `skep up`, a failing health check also ends a task.
    async fn await_end(&self) -> ContainerWaitOutcome {
        if self.task.follows_compose {
            self.await_state(has_exited).await
        } else {
            self.await_state(|state| has_exited(state) || is_unhealthy(state)).await
        }
    }

    /// Reports the results of the health check. Never returns.
    async fn report_health(&self) -> ContainerWaitOutcome {
        health::report_changes(&self.engine, &self.reporter, &self.task).await;
        std::future::pending().await
    }

    /// Waits until the task listens on its ports, has ended, or should stop.
    async fn await_listening(&self, pid: i32) {
        tokio::select! {
            () = ports::wait_until_listening(&self.task, pid) => {}
            _ = self.await_end() => {}
            () = self.await_stop_order() => {}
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
        tokio::select! {
            _ = tokio::time::timeout(timeout, ports::wait_until_server(pid)) => {}
            // The container has ended, or the task should stop.
            _ = self.await_end() => {}
        }
    }

    /// Starts the container as soon as nothing stands in its way. Returns without a start if the task should stop first.
    async fn start_container(&self, network_provider: Option<String>) -> Result<(), String> {
        let name = self.name();
        let is_ready = async {
            // The container is missing if it joins another task's network, is inherited, or if `adopt` has removed it.
            if !self.has_container(network_provider.as_ref()) {
                let image = self.get_images().await?;
                self.create_container(&image, network_provider).await?;
            }
            self.stopping.wait_for_room(&self.engine, &name).await;
            if self.task.spec.exclusive {
                self.report_waiting("waiting for the lease of the exclusive replica".to_owned());
                self.leases.acquire(&self.engine, &self.task).await?;
            }
            self.await_copies().await.map(drop)
        };
        tokio::select! {
            is_ready = is_ready => is_ready?,
            () = self.await_stop_order() => return Ok(()),
        }
        self.engine.containers().start(&name).await.map_err(|error| match error {
            // Report only the reason, without the container's name: the error column of a task
            // listing is narrow.
            EngineError::Start { reason, .. } => reason,
            other => with_causes(&other),
        })
    }

    /// Reports the ports on which the task listens. Never returns.
    async fn report_listening_ports(&self) -> ContainerWaitOutcome {
        ports::report_changes(&self.reporter, &self.task, &self.exposed_ports()).await;
        std::future::pending().await
    }

    /// Reports whether the task passes its readiness check. Never returns.
    async fn report_readiness(&self) -> ContainerWaitOutcome {
        if let (Some(check), Some(container)) = (&self.task.spec.ready, self.container_status()) {
            readiness::watch(&self.engine, &self.reporter, &self.task, check, container.pid).await;
        }
        std::future::pending().await
    }

    /// Watches a running task until it ends, or should stop.
    async fn watch(&mut self) {
        let outcome = tokio::select! {
            outcome = self.await_end() => outcome,
            never = self.report_health() => never,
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
        let outcome = async {
            let Ok(found) = state.wait_for(wanted).await.map(|state| state.clone()) else {
                return ContainerWaitOutcome::Removed;
            };
            // `docker restart` also makes the container exit. That is not the end of the task.
            if matches!(found, ContainerState::Exited(_))
                && self.engine.containers().is_running_after_restart(&self.name()).await
            {
                return ContainerWaitOutcome::Restarted;
            }
            ContainerWaitOutcome::State(found)
        };
        tokio::select! {
            outcome = outcome => outcome,
            () = self.await_network_loss() => ContainerWaitOutcome::NetworkLost,
            () = self.await_stop_order() => ContainerWaitOutcome::ShouldStop,
        }
    }

    /// Reports that a failure of the host has ended the task, although its container does not show that it has run.
    fn report_lost_start(&mut self) {
        let cause = Interruption::HostFailure;
        self.set_failure(TaskState::Failed, "started", FailureKind::Other, cause.describe().to_owned());
        self.task.status.interruption = Some(cause);
        self.reporter.report(self.task.id, self.task.status.clone());
    }

    /// Reports that the task has failed because its container no longer exists.
    fn report_gone(&mut self, message: &str, kind: FailureKind) {
        let error = format!("No such container: {}: it was removed outside of the cluster", self.name());
        self.set_failure(TaskState::Failed, message, kind, error);
        // After a disk shortage, the node itself has removed the container.
        if self.task.status.eviction != Some(Eviction::DiskShortage) {
            self.task.status.interruption = Some(Interruption::ContainerRemoved);
        }
        self.reporter.report(self.task.id, self.task.status.clone());
    }

    /// Returns a suffix for an error message if the image is for another CPU architecture, or else an empty string.
    fn foreign_platform(&self) -> String {
        let Ok(image) = self.engine.images().get(&self.task.spec.container.image) else { return String::new() };
        let own = skep_images::architecture();
        if image.architecture.is_empty() || image.architecture == own {
            return String::new();
        }
        format!(" (the image is for {}, and the node is {own})", image.architecture)
    }

    /// Waits until the task, which no longer gets new connections, has answered its open requests.
    async fn drain(&self, timeout: Duration) {
        let Some(ContainerState::Running(running)) = self.container_state() else { return };
        if !self.task.networks.is_empty() {
            draining::drain(&self.overlay, &self.task, running.pid, timeout).await;
        }
    }

    /// Lets a shutdown of the host wait for the task's open requests. Never returns.
    ///
    /// A primary, such as that of a database, is then stopped at once, before the node's other tasks have drained. Its
    /// standby only takes over after that, and the open requests of the other tasks may need the database.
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

    /// Lets the task answer its open requests, stops its container, and reports `message`.
    async fn stop(&mut self, message: &str) {
        let timeout = self.drain_timeout.borrow().unwrap_or(DRAIN_TIMEOUT_DEFAULT);
        self.drain(timeout.duration()).await;
        crate::hooks::run_pre_stop(&self.engine, &self.task).await;
        match self.engine.containers().retire(&self.name()).await {
            Ok(()) | Err(EngineError::NoContainer(_)) => self.report(TaskState::Shutdown, message),
            Err(error) => {
                self.report_failure(TaskState::Failed, "shutting down", FailureKind::Other, with_causes(&error))
            }
        }
    }
}

/// The result of waiting for a container's state.
enum ContainerWaitOutcome {
    /// The container has reached a state that the caller was waiting for.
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

/// Returns whether the container has yet to run, or its health check has no result yet.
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

fn joins_other_container(config: &ContainerConfig) -> bool {
    config.options.shareable_namespaces().into_iter().any(|mode| matches!(mode, NamespaceMode::Container(_)))
}

fn has_exited(state: &ContainerState) -> bool {
    matches!(state, ContainerState::Exited(_))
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
