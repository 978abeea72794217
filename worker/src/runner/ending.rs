//! Handles the end of a task's container: restarts it, or reports that the task has ended.
//!
//! Under `skep up`, the node restarts a container whenever that is safe. A service of Swarm gets a new task from the
//! leader instead, so its container is only restarted while there is no leader.

use std::time::{Duration, Instant};

use skep_engine::{ContainerExit, ContainerState, ExitCause};
use skep_model::container::{Mount, MountKind};
use skep_model::task::{FailureKind, PastFailure};
use skep_model::{TaskState, with_causes};

use super::{ERROR_LEN_MAX, TaskRunner, has_exited, health, now};
use crate::network_provider;
use crate::restarts::must_not_run_twice;

/// The interval at which the runner asks again for a leader that could replace an unhealthy task.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The messages of a task that its node has stopped without an order. The leader does not count it as a failure.
const NETWORK_LOST: &str = "shutdown, because the task whose network it used has stopped";
const LEASE_ENDED: &str = "shutdown, because no leader has renewed its lease";

impl TaskRunner {
    /// Handles a container that has exited, or that is unhealthy and belongs to a service of Swarm.
    pub(super) async fn handle_end(&mut self, state: &ContainerState) {
        let ContainerState::Exited(exit) = state else {
            // Without a leader, nothing would replace the unhealthy task, so it keeps running.
            match self.leaves_restarts_to_leader().await {
                Some(true) => self.report_end(state).await,
                Some(false) => drop(self.leader.stays_away_for(LEADER_POLL_INTERVAL).await),
                None => {}
            }
            return;
        };

        let delay = self.restarts.handle_exit(&self.task, exit, Instant::now());
        let Some(delay) = delay.filter(|_| self.can_restart_safely() && !self.has_exceeded_budget(exit)) else {
            return self.report_end(state).await;
        };
        match self.leaves_restarts_to_leader().await {
            Some(true) => self.report_end(state).await,
            Some(false) => self.restart_after(delay, exit).await,
            None => {}
        }
    }

    /// Handles a task that has joined the network namespace of another container, after that container has stopped.
    /// The task starts again in the next namespace of the other service.
    pub(super) async fn handle_network_loss(&mut self) {
        let needs_leader = must_not_run_twice(&self.task) || !self.can_restart_safely();
        if needs_leader || self.leaves_restarts_to_leader().await != Some(false) {
            return self.stop(NETWORK_LOST).await;
        }
        match self.engine.containers().stop(&self.name(), None).await {
            Ok(_) => self.report_restart(None),
            Err(_) => self.stop(NETWORK_LOST).await,
        }
    }

    /// Waits until the container whose network the task shares has stopped. A task that may not restart keeps running
    /// without a network, as under Compose, so this then only tells the leader, and never returns.
    pub(super) async fn await_network_loss(&self) {
        network_provider::wait_until_gone(&self.engine, &self.name()).await;
        if self.task.spec.forbids_restart() {
            self.reporter.amend(self.task.id, |status| status.has_lost_network = true);
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether a leader will replace the task if it ends now, and the node therefore need not restart it. Returns
    /// `None` if the task should stop.
    async fn leaves_restarts_to_leader(&self) -> Option<bool> {
        if self.task.follows_compose {
            return Some(false);
        }
        tokio::select! {
            answers = self.leader.answers() => Some(answers),
            () = self.await_stop_order() => None,
        }
    }

    /// Reports an exit, and waits until the next step may start the container again.
    async fn restart_after(&mut self, delay: Duration, exit: &ContainerExit) {
        tracing::info!(task = self.name(), code = exit.code, ?delay, "restarting the container of a task");
        self.exits.add(&self.task.service_name);
        let failure = self.describe_exit(exit).await;
        self.report_restart(Some(failure));

        let Ok(mut state) = self.engine.containers().watch(&self.name()) else {
            return self.report_gone("started", FailureKind::Other);
        };
        // A user may start or remove the container in the meantime.
        let is_removed = tokio::select! {
            () = tokio::time::sleep(delay) => false,
            changed = state.wait_for(|state| !has_exited(state)) => changed.is_err(),
            () = self.await_stop_order() => return,
        };
        if is_removed {
            self.report_gone("started", FailureKind::Other);
        } else if self.can_restart_safely() {
            self.engine.containers().count_restart(&self.name());
        } else {
            self.report_exit(exit).await;
        }
    }

    /// Returns the task to the state `Starting`.
    fn report_restart(&mut self, failure: Option<PastFailure>) {
        self.set_status(TaskState::Starting, "restarting");
        let status = &mut self.task.status;
        status.restarts += 1;
        if let Some(failure) = failure {
            status.add_failure(failure);
        }
        self.reporter.report(self.task.id, status.clone());
    }

    /// Returns whether the host keeps running, no other node can mount the task's volumes, and no operation is replacing
    /// them.
    fn can_restart_safely(&self) -> bool {
        let Ok(spec) = self.expanded_spec() else { return false };
        if *self.shutdown.is_given().borrow() {
            return false;
        }

        // A directory of the host may be a network share, unless the task is tied to this node.
        if self.task.spec.files_node.is_none() && spec.mounts.iter().any(Mount::binds_data) {
            return false;
        }

        // A volume that mounts a device may also be a network share.
        let is_local = |name: &str| {
            self.engine.volumes().get(name).is_ok_and(|volume| !volume.has_device())
                && !self.copies.is_being_replaced(name)
        };
        let is_named_volume = |mount: &&Mount| mount.kind == MountKind::Volume && !mount.source.is_empty();
        spec.mounts.iter().filter(is_named_volume).all(|mount| mount.local_volume().is_some_and(is_local))
    }

    /// Returns whether the container has used more than it may. The leader then stops its preview, or finds another node.
    fn has_exceeded_budget(&self, exit: &ContainerExit) -> bool {
        self.task.budget.is_some() && exit.oom_killed || self.engine.budgets().excess_of(&self.name()).is_some()
    }

    /// Reports the final state of a task whose container has exited or is unhealthy. Stops an unhealthy container first.
    pub(super) async fn report_end(&mut self, state: &ContainerState) {
        // The metrics count each end but that of a successful job.
        let has_succeeded = matches!(state, ContainerState::Exited(exit) if exit.code == 0);
        let is_finished_job = has_succeeded && self.task.job_iteration.is_some();
        if !is_finished_job {
            self.exits.add(&self.task.service_name);
        }

        match state {
            ContainerState::Exited(exit) => self.report_exit(exit).await,
            ContainerState::Running(_) => {
                // A check that runs during the stop fails for another reason, so take the output first.
                let probe = health::last_probe(&self.engine, &self.task);
                let stopped = self.engine.containers().stop(&self.name(), None).await;
                let code = stopped.map_or_else(|error| with_causes(&error), |exit| exit.code.to_string());
                let error = format!("task: non-zero exit ({code}): unhealthy container{probe}");
                self.report_failure(TaskState::Failed, "started", FailureKind::Unhealthy, error);
            }
            ContainerState::Created | ContainerState::Restarting(_) => {}
        }
    }

    /// Reports that an exit has ended the task.
    async fn report_exit(&mut self, exit: &ContainerExit) {
        match exit.cause {
            ExitCause::LeaseEnded => self.report(TaskState::Shutdown, LEASE_ENDED),
            // The exit code says nothing about the program, even if it is 0. The report names the interruption.
            ExitCause::Unrecorded | ExitCause::DaemonShutdown => self.report(TaskState::Failed, "started"),
            ExitCause::Process if exit.code == 0 => self.report(TaskState::Complete, "finished"),
            ExitCause::Process => {
                let PastFailure { error, kind, host_shortage, .. } = self.describe_exit(exit).await;
                self.set_failure(TaskState::Failed, "started", kind, error);
                self.task.status.host_shortage = host_shortage;
                self.reporter.report(self.task.id, self.task.status.clone());
            }
        }
    }

    async fn describe_exit(&self, exit: &ContainerExit) -> PastFailure {
        let mut error = String::new();
        if exit.code != 0 {
            let killed = if exit.oom_killed { ": killed because it ran out of memory" } else { "" };
            let detail = if exit.error.is_empty() { String::new() } else { format!(": {}", exit.error) };
            error = format!("task: non-zero exit ({}){killed}{detail}{}", exit.code, self.foreign_platform());
            error.truncate(error.floor_char_boundary(ERROR_LEN_MAX));
        }

        // The whole host ran out of memory, so another program may be to blame.
        let mut host_shortage = None;
        if let Some(peak) = exit.host_shortage {
            let engine = self.engine.clone();
            let killed = Some((self.name(), peak));
            host_shortage =
                tokio::task::spawn_blocking(move || crate::memory::largest_user(&engine, killed)).await.ok();
        }
        PastFailure {
            timestamp: now(),
            error,
            kind: if exit.oom_killed { FailureKind::OutOfMemory } else { FailureKind::Other },
            exit_code: exit.code,
            host_shortage,
            duration: exit.finished_at.since(exit.started_at).into(),
            was_up: self.task.status.state == TaskState::Running,
            ..PastFailure::default()
        }
    }
}
