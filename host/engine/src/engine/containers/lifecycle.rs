//! Starts, supervises, stops and removes containers, and restores them from their records after a
//! restart of the daemon.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use skep_images::signal::parse_signal;
use skep_model::{Timestamp, with_causes};

use super::Containers;
use crate::container::config::NamespaceMode;
use crate::container::config::{ContainerConfig, InMemoryFile};
use crate::container::health::with_own_exit_code;
use crate::container::health::{HealthMonitor, HealthStatus};
use crate::container::lifecycle::{LifecycleAction, LifecycleEvent};
use crate::container::program::{CODE_NOT_EXECUTABLE, CODE_NOT_FOUND};
use crate::container::rootfs::{ContainerDirs, SHUTDOWN_MARKER};
use crate::container::runtime::RuntimeCli;
use crate::container::state::{ContainerExit, ContainerState, ExitCause, ExitRecord};
use crate::container::{lease, restart};
use crate::engine::container::{Container, ContainerRecord, HealthCheckResult};
use crate::engine::error::{EngineError, disk_error};
use crate::engine::links::refresh_links;
use crate::engine::processes::{parent_pid, start_ticks, wait_process};
use crate::engine::runtimes::program_failure;
use crate::engine::runtimes::start_failure;
use crate::engine::turns::Turns;
use crate::engine::{BUILD_IMAGE, now};
use crate::sys;

/// The maximum time to wait for a container to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which all processes of a container are killed while its first process survives
/// SIGKILL.
const KILL_ALL_INTERVAL: Duration = Duration::from_secs(1);
/// The default time between the stop signal and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// The maximum time that the automatic removal of a container waits for readers of its log.
const LOG_READERS_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time by which readers of its log delay the exit of a container.
const LOG_END_TIMEOUT: Duration = Duration::from_secs(2);
const LOG_READERS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of bytes that are kept of a health check's output.
const PROBE_OUTPUT_MAX: usize = 4096;
/// The exit code to report if the real one is unknown because the host or the shim was killed.
const UNKNOWN_EXIT_CODE: i32 = 255;
/// The maximum number of times that a forced removal kills a container. The restart policy may
/// start the container again after each kill.
const REMOVE_ATTEMPTS: u32 = 5;
/// The exit code of a process killed by SIGKILL.
const SIGKILL_EXIT_CODE: i32 = 137;

/// Options for removing a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoveOptions {
    /// Kill the container first if it is running.
    pub force: bool,
    /// Also remove the container's anonymous volumes.
    pub volumes: bool,
}

impl Containers {
    /// Starts a container. Returns once its first process is running.
    pub async fn start(self: &Arc<Self>, name: &str) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        if container.is_retired() {
            return Err(EngineError::Conflict(format!(
                "cannot start container {}: its task has ended. To get new tasks, use 'service update --force'",
                container.name()
            )));
        }
        container.handle(LifecycleEvent::StartRequested);
        self.ensure_started(&container).await?;
        if container.config().is_background {
            self.runtimes.cgroup(&container).lower_weights();
        }
        Ok(())
    }

    /// Stops a container if it is running, and starts it again. A container with `--rm` is not
    /// removed in between.
    pub async fn restart(
        self: &Arc<Self>,
        name: &str,
        signal: Option<&str>,
        grace: Option<Duration>,
    ) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        let _restarting = container.restarts.read().await;
        container.handle(LifecycleEvent::RestartRequested);
        let is_stopped = matches!(container.state(), ContainerState::Exited(_) | ContainerState::Created);
        let stopped = if is_stopped { Ok(()) } else { self.stop_with(&container.id, signal, grace).await.map(drop) };
        if let Err(error) = stopped {
            container.handle(LifecycleEvent::RestartFailed);
            return Err(error);
        }
        self.start(&container.id).await?;
        self.events.emit_for_container(&container, "restart", &[]);
        Ok(())
    }

    async fn ensure_started(self: &Arc<Self>, container: &Arc<Container>) -> Result<(), EngineError> {
        let guard = container.begin_operation().await?;
        // Check the state only now: while this call waited for the lock, the container may have
        // been started, or a user may have stopped it.
        if matches!(container.state(), ContainerState::Running(_)) || !container.should_run() {
            return Ok(());
        }
        let _joining = match container.config().options.pid_mode {
            NamespaceMode::Container(_) => Some(self.table.pid_namespace_join.lock().await),
            NamespaceMode::Private | NamespaceMode::Host => None,
        };
        match self.launcher.launch(container).await {
            Ok(running) => {
                container.handle(LifecycleEvent::Started(running));
                let saved = container.save_state();
                self.supervise(container.clone());
                refresh_links(&self.table, container);
                self.networks.emit_event_per_network("connect", container);
                self.volumes.emit_event_per_volume("mount", container);
                self.events.emit_for_container(container, "start", &[]);
                if let Err(error) = saved {
                    // Kill the container: without a saved state, a restarted daemon would not know
                    // that it is running.
                    drop(self.send_signal(container, libc::SIGKILL));
                    return Err(disk_error(format!("saving container {}", container.id))(error));
                }
                Ok(())
            }
            Err(error) => {
                self.launcher.release_resources(container).await;
                container.waiting.lock().clear();
                let (code, reason) = start_failure(&error);
                let action = container.handle(LifecycleEvent::StartFailed(ContainerExit {
                    code,
                    started_at: Timestamp::NEVER,
                    finished_at: now(),
                    oom_killed: false,
                    host_shortage: None,
                    error: reason.clone(),
                    cause: ExitCause::Process,
                }));
                // Ignore errors from saving, so that the caller gets the reason for the failed
                // start.
                let _ = container.save_state();
                drop(guard);
                self.perform_action(action, container).await;
                Err(EngineError::Start { id: container.id.clone(), reason })
            }
        }
    }

    /// Spawns a task that supervises a running container. The task runs the health checks until the
    /// container exits, then releases the container's resources and applies the restart policy.
    fn supervise(self: &Arc<Self>, container: Arc<Container>) {
        let containers = Arc::clone(self);
        self.tasks.spawn(async move {
            let ContainerState::Running(running) = container.state() else { return };
            let ended = wait_process(running.shim_pid);
            let health_checks = containers.clone().run_health_checks(container.clone(), running.health);
            tokio::select! {
                () = ended => {}
                () = health_checks => unreachable!("health checks never finish"),
            }
            let exit = read_exit_record(&container.dirs, running.started_at);
            if exit.cause == ExitCause::LeaseEnded {
                tracing::warn!(container = %container.id, at = %exit.finished_at, "a container was killed because its lease had ended");
            }
            container.handle(LifecycleEvent::ProcessExited);
            containers.execs.remove_unstarted(&container.id);
            containers.launcher.release_resources(&container).await;
            containers.networks.emit_event_per_network("disconnect", &container);
            containers.volumes.emit_event_per_volume("unmount", &container);
            containers.handle_exit(&container, exit).await;
        });
    }

    /// Moves a container that has exited to its next state: `Exited`, or `Restarting` if its
    /// restart policy demands that.
    async fn handle_exit(self: &Arc<Self>, container: &Arc<Container>, exit: ContainerExit) {
        let code = exit.code;
        let never_ran = exit.started_at == Timestamp::NEVER;
        let ran = if never_ran { Duration::ZERO } else { exit.finished_at.since(exit.started_at) };
        let is_out_of_memory = code == SIGKILL_EXIT_CODE && exit.oom_killed;

        // Compose stops reading the log when it learns of the exit, so the log must end first.
        container.readers.store(true, std::sync::atomic::Ordering::Relaxed);
        await_log_readers(container, LOG_END_TIMEOUT).await;
        let action = container.handle(LifecycleEvent::Released(exit));
        container.readers.store(false, std::sync::atomic::Ordering::Relaxed);
        if is_out_of_memory {
            self.events.emit_for_container(container, "oom", &[]);
        }
        let mut attributes = vec![("exitCode", code.to_string()), ("execDuration", ran.as_secs().to_string())];
        if matches!(action, LifecycleAction::StartAfter(_)) || container.restarts.try_write().is_err() {
            attributes.push(("restarting", "true".to_owned()));
        }
        self.events.emit_for_container(container, "die", &attributes);
        container.try_save_state();
        self.perform_action(action, container).await;
    }

    async fn perform_action(self: &Arc<Self>, action: LifecycleAction, container: &Arc<Container>) {
        match action {
            LifecycleAction::None => {}
            LifecycleAction::StartAfter(delay) => self.start_after(container, delay),
            LifecycleAction::Remove => self.auto_remove(container).await,
        }
    }

    /// Restarts a container after `delay`, unless its state changes in the meantime.
    fn start_after(self: &Arc<Self>, container: &Arc<Container>, delay: Duration) {
        let containers = Arc::clone(self);
        let container = container.clone();
        self.tasks.spawn(async move {
            let mut state = container.watch_state();
            let other = state.wait_for(|state| !matches!(state, ContainerState::Restarting(_)));
            tokio::select! {
                _ = other => return,
                () = tokio::time::sleep(delay) => {}
            }
            container.handle(LifecycleEvent::DelayEnded);
            containers.start_by_policy(&container).await;
        });
    }

    /// Starts a container because of its restart policy. If the start fails, the policy decides
    /// whether to try again.
    async fn start_by_policy(self: &Arc<Self>, container: &Arc<Container>) {
        if let Err(error) = Box::pin(self.ensure_started(container)).await
            && !matches!(error, EngineError::NoContainer(_))
        {
            tracing::warn!(container = %container.id, error = with_causes(&error), "cannot restart a container");
            let ContainerState::Exited(exit) = container.state() else { return };
            Box::pin(self.handle_exit(container, exit)).await;
        }
    }

    /// Removes a container that has exited and was created with `--rm`. First gives clients up to
    /// `LOG_READERS_TIMEOUT` to finish reading the container's log.
    async fn auto_remove(&self, container: &Container) {
        await_log_readers(container, LOG_READERS_TIMEOUT).await;
        let options = RemoveOptions { force: false, volumes: true };
        if let Err(error) = self.remove(&container.id, options).await {
            tracing::warn!(container = %container.id, error = with_causes(&error), "cannot remove a container after its exit");
        }
    }

    /// Runs the container's health check periodically. Never returns.
    async fn run_health_checks(self: Arc<Self>, container: Arc<Container>, status: HealthStatus) {
        let Some(check) = container.config().health.clone() else { return std::future::pending().await };
        let command = if check.probes_early { with_own_exit_code(&check.command) } else { check.command.clone() };
        let mut monitor = HealthMonitor::new(check.clone(), status, Instant::now());
        loop {
            tokio::time::sleep(monitor.next_delay(Instant::now())).await;
            let freezes = container.freezes();
            if container.is_paused() || freezes.is_frozen {
                continue;
            }
            let result = self.run_check_in(&container, &command, check.timeout).await;
            // The check may have timed out because the container was frozen meanwhile.
            if result.code != 0 && container.freezes() != freezes {
                continue;
            }
            let before = monitor.status();
            monitor.handle_result(result.code == 0, Instant::now());
            container.add_probe(result, monitor.failures());
            if monitor.status() != before {
                container.update_running(|running| running.health = monitor.status());
                // Ignore errors: the next state change saves the health status again.
                let _ = container.save_state();
                self.events.emit_for_container(
                    &container,
                    &format!("health_status: {}", monitor.status().as_str()),
                    &[],
                );
            }
        }
    }

    /// Runs a command as a health check does, without an exec and its events. Returns the exit code and the start of the
    /// output. The code is -1 if the command could not run, or has timed out.
    pub async fn run_check(&self, name: &str, command: &[String], timeout: Duration) -> (i32, String) {
        match self.table.find(name) {
            Ok(container) => {
                let HealthCheckResult { code, output, .. } = self.run_check_in(&container, command, timeout).await;
                (code, output)
            }
            Err(error) => (-1, with_causes(&error)),
        }
    }

    async fn run_check_in(
        &self,
        container: &Arc<Container>,
        command: &[String],
        timeout: Duration,
    ) -> HealthCheckResult {
        let started_at = now();
        let start = Instant::now();
        let result = self.execs.run_command(container, command, timeout, PROBE_OUTPUT_MAX).await;
        let own_code = match &result {
            Ok((code, _)) => Some(*code),
            Err(EngineError::Disk { cause, .. }) => program_failure(cause),
            Err(_) => None,
        };
        let (code, output) = match result {
            Ok((SIGKILL_EXIT_CODE, output)) if start.elapsed() >= timeout => {
                let details = if output.is_empty() { output } else { format!(": {output}") };
                (-1, format!("Health check exceeded timeout ({timeout:?}){details}"))
            }
            Ok(result) => result,
            Err(error) => (-1, with_causes(&error)),
        };
        let lacks_program = matches!(own_code, Some(CODE_NOT_FOUND | CODE_NOT_EXECUTABLE));
        HealthCheckResult { started_at, ended_at: now(), code, output, lacks_program }
    }

    /// Returns the result of `check`, or `None` if a backup or a copy has frozen the container before its end.
    pub async fn unless_frozen<T>(&self, name: &str, check: impl Future<Output = T>) -> Option<T> {
        let container = self.table.find(name).ok()?;
        let freezes = container.freezes();
        if freezes.is_frozen {
            return None;
        }
        let result = check.await;
        (container.freezes() == freezes).then_some(result)
    }

    /// Stops a container: sends its stop signal, and SIGKILL after `grace`. If `grace` is `None`,
    /// uses the container's own stop timeout.
    pub async fn stop(&self, name: &str, grace: Option<Duration>) -> Result<ContainerExit, EngineError> {
        self.stop_with(name, None, grace).await
    }

    /// Like [`stop`](Self::stop), but if `signal` is set, sends it instead of the container's stop
    /// signal.
    pub async fn stop_with(
        &self,
        name: &str,
        signal: Option<&str>,
        grace: Option<Duration>,
    ) -> Result<ContainerExit, EngineError> {
        let container = self.table.find(name)?;
        let may_be_starting = matches!(container.state(), ContainerState::Created | ContainerState::Restarting(_));
        container.cancel_restart();
        if may_be_starting {
            // Wait for a start in progress to finish. Otherwise, that start could leave the
            // container running after this stop has returned.
            drop(container.operation.lock().await);
        }
        if let ContainerState::Exited(exit) = container.state() {
            return Ok(exit);
        }
        let exit = self.stop_or_kill(&container, signal, grace).await?;
        self.events.emit_for_container(&container, "stop", &[]);
        Ok(exit)
    }

    /// Sends the stop signal to one container of a host that is about to stop all of them.
    /// [`Uninstaller::stop_containers`](crate::Uninstaller::stop_containers) then only waits for it.
    pub async fn signal_shutdown(&self, name: &str) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        let config = container.config();
        let marker = self.dirs(&container.id, &config).data.join(SHUTDOWN_MARKER);
        fs::File::create(&marker).map_err(disk_error(format!("creating {}", marker.display())))?;
        let signal = if config.stop_signal.is_empty() { "SIGTERM" } else { &config.stop_signal };
        self.kill_unless_exited(&container, signal).await.inspect_err(|_| drop(fs::remove_file(&marker)))
    }

    /// Sends the stop signal, then SIGKILL if the container is still running after the grace
    /// period.
    async fn stop_or_kill(
        &self,
        container: &Container,
        signal: Option<&str>,
        grace: Option<Duration>,
    ) -> Result<ContainerExit, EngineError> {
        let config = container.config();
        let own = if config.stop_signal.is_empty() { "SIGTERM" } else { &config.stop_signal };
        self.kill_unless_exited(container, signal.unwrap_or(own)).await?;
        let grace = grace.or(config.stop_timeout).unwrap_or(STOP_GRACE);
        if let Ok(exit) = tokio::time::timeout(grace, self.wait(&container.id)).await {
            return exit;
        }
        self.kill_unless_exited(container, "SIGKILL").await?;
        tokio::time::timeout(KILL_TIMEOUT, self.wait(&container.id)).await.map_err(|_| not_killed(container))?
    }

    /// Like [`kill`](Self::kill), but succeeds if the container has just exited on its own.
    async fn kill_unless_exited(&self, container: &Container, signal: &str) -> Result<(), EngineError> {
        let sent = self.kill(&container.id, signal).await;
        if matches!(container.state(), ContainerState::Exited(_)) { Ok(()) } else { sent }
    }

    /// Sends a signal, given by name or number, to a container's first process.
    /// SIGKILL and the stop signal also cancel an automatic restart. After SIGKILL, waits until the
    /// process has exited.
    pub async fn kill(&self, name: &str, signal: &str) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        let number = parse_signal(signal).ok_or_else(|| EngineError::Signal(signal.to_owned()))?;
        if container.is_stopped_by(number) && matches!(container.state(), ContainerState::Restarting(_)) {
            container.cancel_restart();
            // If the restart is already in progress, wait for it and signal the new process.
            drop(container.operation.lock().await);
            if container.has_exited() {
                self.events.emit_for_container(&container, "kill", &[("signal", number.to_string())]);
                return Ok(());
            }
        }
        let state = container.state();
        self.send_signal(&container, number)?;
        match state {
            ContainerState::Running(running) if number == libc::SIGKILL => {
                self.finish_kill(&container, running.pid).await
            }
            ContainerState::Running(_)
            | ContainerState::Created
            | ContainerState::Restarting(_)
            | ContainerState::Exited(_) => Ok(()),
        }
    }

    /// Waits until a container's first process `pid` has exited after SIGKILL.
    ///
    /// The kernel only kills the other processes once the first one exits, and one of them can
    /// prevent that exit with `ptrace`. If the exit takes long, this function kills them itself.
    async fn finish_kill(&self, container: &Container, pid: i32) -> Result<(), EngineError> {
        let mut exit = std::pin::pin!(wait_process(pid));
        let deadline = Instant::now() + KILL_TIMEOUT;
        while tokio::time::timeout(KILL_ALL_INTERVAL, &mut exit).await.is_err() {
            if Instant::now() >= deadline {
                return Err(not_killed(container));
            }
            let cgroup = self.runtimes.cgroup(container);
            if let Err(error) = container.use_cgroup(|| cgroup.kill_all(&container.id)) {
                tracing::warn!(container = %container.id, error = with_causes(&error), "cannot kill the processes of a container");
            }
        }
        Ok(())
    }

    fn send_signal(&self, container: &Container, number: i32) -> Result<(), EngineError> {
        container.require_running()?;
        let is_stop = container.is_stopped_by(number);
        let ContainerState::Running(running) = container.state() else { return Ok(()) };
        if is_stop {
            container.handle(LifecycleEvent::StopRequested);
        }
        let sent = sys::pidfd_open(running.pid).and_then(|pidfd| {
            // The process id may have been reused: only signal a child of the shim.
            if parent_pid(running.pid) == Some(running.shim_pid) { sys::pidfd_signal(&pidfd, number) } else { Ok(()) }
        });
        match sent {
            Ok(()) => {}
            // ESRCH means that the process has just exited, so no signal is needed.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(()),
            Err(error) => return Err(disk_error(format!("sending a signal to container {}", container.id))(error)),
        }
        self.events.emit_for_container(container, "kill", &[("signal", number.to_string())]);
        // Resume a paused container, because frozen processes cannot handle the stop signal.
        let resumed = if is_stop && running.paused { self.set_paused(container, false) } else { Ok(()) };
        if container.is_alive() { resumed } else { Ok(()) }
    }

    /// Pauses or resumes all processes of a container.
    pub fn pause(&self, name: &str, paused: bool) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        container.require_running()?;
        if container.is_paused() == paused {
            let found = if paused { "already paused" } else { "not paused" };
            return Err(EngineError::Conflict(format!("container {} is {found}", container.id)));
        }
        self.set_paused(&container, paused)
    }

    fn set_paused(&self, container: &Container, paused: bool) -> Result<(), EngineError> {
        let operation = if paused { "pausing" } else { "unpausing" };
        let config = container.config();
        let root = self.runtimes.state_dir(config.runtime.as_ref());
        let apply = || match &config.runtime {
            // The end of the freeze would also end the pause.
            _ if container.freezes().is_frozen => {
                Err(io::Error::other("it is frozen for a backup or a standby copy: try again in a moment"))
            }
            Some(runtime) => {
                RuntimeCli { runtime, root: &root }.set_paused(&container.id, paused, &container.dirs.data)
            }
            None => self.runtimes.cgroup(container).set_paused(&container.id, paused),
        };
        container
            .use_cgroup(|| {
                if !paused {
                    self.volumes.report_writer(&config);
                }
                apply().map(|()| container.update_running(|running| running.paused = paused))
            })
            .map_err(disk_error(format!("{operation} container {}", container.id)))?
            .ok_or_else(|| container.exited_error())?;
        container.try_save_state();
        self.events.emit_for_container(container, if paused { "pause" } else { "unpause" }, &[]);
        Ok(())
    }

    /// Removes a container. Fails if the container is running, unless `options.force` is set.
    pub async fn remove(&self, name: &str, options: RemoveOptions) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        let is_stopped = || matches!(container.state(), ContainerState::Created | ContainerState::Exited(_));
        let mut attempts = 0..REMOVE_ATTEMPTS;
        let _guard = loop {
            if !is_stopped() {
                if !options.force || attempts.next().is_none() {
                    let found = container.state().as_str();
                    return Err(EngineError::Conflict(format!(
                        "cannot remove container {:?}: container is {found}: stop the container before removing or \
                         force remove",
                        container.name()
                    )));
                }
                container.cancel_restart();
                match self.stop_or_kill(&container, Some("SIGKILL"), Some(KILL_TIMEOUT)).await {
                    Err(error @ EngineError::Conflict(_)) if !container.has_exited() => return Err(error),
                    // Ignore other errors: the container changed its state in the meantime, and the
                    // loop checks that state again.
                    Ok(_) | Err(_) => {}
                }
            }
            // Do not use `begin_operation`: an earlier removal may have been cancelled halfway.
            let guard = container.operation.lock().await;
            // Check the state again: the restart policy may have started the container in the
            // meantime.
            if is_stopped() {
                break guard;
            }
        };
        self.launcher.release_resources(&container).await;
        let removed = container.clone();
        static REMOVALS: Turns = Turns::new();
        REMOVALS
            .run(move || removed.remove_dirs())
            .await
            .map_err(disk_error(format!("removing container {}", container.id)))?;
        if self.table.lock_mut().remove(&container.id).is_none() {
            return Ok(());
        }
        self.execs.remove_all_of(&container.id);
        self.events.emit_for_container(&container, "destroy", &[]);
        if options.volumes {
            self.volumes.remove_anonymous(&container.config());
        }
        Ok(())
    }

    /// Stops a container for good: until the daemon restarts, nobody can start it again.
    pub async fn retire(&self, name: &str) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        container.handle(LifecycleEvent::Retired);
        // Wait for a start that is in progress.
        drop(container.operation.lock().await);
        match container.state() {
            ContainerState::Running(_) | ContainerState::Restarting(_) => self.stop(name, None).await.map(drop),
            ContainerState::Created | ContainerState::Exited(_) => Ok(()),
        }
    }

    /// Counts a restart of a container whose restart policy the caller applies.
    pub fn count_restart(&self, name: &str) {
        if let Ok(container) = self.table.find(name) {
            container.handle(LifecycleEvent::DelayEnded);
        }
    }

    /// Waits for the end of a [`restart`](Self::restart), if one is in progress. Returns whether the
    /// container is running.
    pub async fn is_running_after_restart(&self, name: &str) -> bool {
        let Ok(container) = self.table.find(name) else { return false };
        drop(container.restarts.write().await);
        matches!(container.state(), ContainerState::Running(_))
    }

    /// Sets the in-memory files for the next start of a container. They are not saved, so a
    /// container has none after a restart of the daemon.
    pub fn restore_payloads(&self, name: &str, payloads: Vec<InMemoryFile>) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        let mut config = container.config.lock();
        *config = Arc::new(ContainerConfig { payloads, ..(**config).clone() });
        Ok(())
    }

    /// Loads the containers from disk after a restart of the daemon. Containers that are still
    /// running are supervised again. Stopped containers are started if their restart policy
    /// requires it.
    pub(in crate::engine) fn restore_all(self: &Arc<Self>) -> Result<(), EngineError> {
        let dir = self.config.data_dir.join("containers");
        for entry in fs::read_dir(&dir).map_err(disk_error(format!("reading {}", dir.display())))?.flatten() {
            let id = entry.file_name().to_string_lossy().into_owned();
            let dirs = self.dirs(&id, &ContainerConfig::default());
            match ContainerRecord::read(&dirs.data, &dirs.run) {
                Ok(Some(record)) => self.adopt(id, record),
                // Remove a directory without a record: the previous daemon stopped while creating
                // this container, so no client knows its id.
                Ok(None) => drop(dirs.remove()),
                Err(error) => {
                    let files = entry.path().display().to_string();
                    tracing::error!(container = %id, files, error = with_causes(&error), "ignored a container: its record on disk is damaged");
                }
            }
        }
        Ok(())
    }

    fn adopt(self: &Arc<Self>, id: String, record: ContainerRecord) {
        let state = record.state.clone();
        let restart = record.config.restart;
        let by_user = record.stopped_by_user;
        let dirs = self.dirs(&id, &record.config);
        let container = Arc::new(Container::from_record(id.clone(), dirs, record));
        self.table.lock_mut().insert(id.clone(), container.clone());
        let belongs_to_build = container.config().image == BUILD_IMAGE;
        match state {
            ContainerState::Running(running) => {
                self.networks.adopt(&container, &running);
                let alive = start_ticks(running.shim_pid) == Some(running.shim_start_ticks);
                if alive {
                    self.launcher.renew_api_sockets(&container, running.pid);
                    self.launcher.write_mount_id(&container);
                    // The previous daemon may have been killed together with its helper during a freeze.
                    if !running.paused
                        && let Err(error) = running.cgroup.freezer().thaw()
                    {
                        tracing::warn!(container = %id, error = with_causes(&error), "cannot thaw a container");
                    }
                } else {
                    // The shim has exited. Process id 0 makes `supervise` skip waiting and read the
                    // saved exit code.
                    container.update_running(|running| running.shim_pid = 0);
                }
                if let Err(error) = container.dirs.create_run_dirs() {
                    tracing::warn!(container = %id, error = with_causes(&error), "cannot restrict access to a container's directories");
                }
                self.execs.restore(&container);
                self.supervise(container);
            }
            ContainerState::Restarting(_) => self.start_after(&container, Duration::ZERO),
            ContainerState::Exited(_) if restart::starts_with_daemon(restart, by_user) => {
                let containers = Arc::clone(self);
                // Use `start_by_policy`, which retries. The first attempt may fail, for example
                // while the swarm's networks are not available yet.
                container.handle(LifecycleEvent::StartRequested);
                self.tasks.spawn(async move { containers.start_by_policy(&container).await });
            }
            ContainerState::Exited(_) if container.config().auto_remove => {
                // Complete the removal for `--rm`: the previous daemon stopped after the
                // container's exit, but before removing it.
                let containers = Arc::clone(self);
                self.tasks.spawn(async move { containers.auto_remove(&container).await });
            }
            ContainerState::Created | ContainerState::Exited(_) => {}
        }
        if belongs_to_build {
            // Builds do not survive a restart of the daemon. Remove the container and its unused
            // layers.
            let containers = Arc::clone(self);
            self.tasks.spawn(async move {
                let removed = containers.remove(&id, RemoveOptions { force: true, volumes: true }).await;
                if let Err(error) = removed.and_then(|()| containers.images.prune_layers().map(drop)) {
                    tracing::warn!(container = %id, error = with_causes(&error), "cannot remove a container of an interrupted build");
                }
            });
        }
    }
}

async fn await_log_readers(container: &Container, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while Arc::strong_count(&container.readers) > 1 && Instant::now() < deadline {
        tokio::time::sleep(LOG_READERS_POLL_INTERVAL).await;
    }
}

fn not_killed(container: &Container) -> EngineError {
    EngineError::Conflict(format!("container {} did not exit within {KILL_TIMEOUT:?} after SIGKILL", container.id))
}

fn read_exit_record(dirs: &ContainerDirs, started_at: Timestamp) -> ContainerExit {
    let read = |path| serde_json::from_slice::<ExitRecord>(&fs::read(path).ok()?).ok();
    let record = dirs.exit_files().into_iter().find_map(read);
    let (cause, error) = if dirs.data.join(SHUTDOWN_MARKER).exists() {
        (ExitCause::DaemonShutdown, "")
    } else if lease::has_ended(&dirs.run) {
        (ExitCause::LeaseEnded, "killed because its lease has ended")
    } else {
        (ExitCause::Process, "")
    };
    match record {
        Some(record) => ContainerExit {
            code: record.code,
            started_at,
            finished_at: Timestamp::from_nanos(record.at_nanos),
            oom_killed: record.oom_killed,
            host_shortage: record.host_shortage,
            error: error.into(),
            cause,
        },
        None => ContainerExit {
            code: UNKNOWN_EXIT_CODE,
            started_at,
            finished_at: now(),
            oom_killed: false,
            host_shortage: None,
            error: "the exit code is unknown: the host or the shim was killed".into(),
            cause: ExitCause::Unrecorded,
        },
    }
}
