//! Takes operations from phase to phase. Each step is one transaction.
//!
//! ```text
//! move      Waiting ▶ Copying ▶ Stopping ▶ Finishing ▶ switch ▶ Starting ▶ Succeeded
//! restore   Waiting ▶ Copying ▶ Stopping ▶ switch ▶ Starting ▶ Succeeded
//! promote   Waiting ▶ Stopping ▶ switch ▶ Succeeded
//! duplicate Waiting ▶ Copying ▶ switch ▶ Succeeded
//! others    Waiting ▶ Copying ▶ Succeeded
//! ```
//!
//! Before the switch, the old copy stays current. A failure then only has to end the phase in which
//! the services are stopped.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_model::backup::Location;
use skep_model::managed_volume::{CopyState, TrashReason, VolumeCopy};
use skep_model::units::Nanos;
use skep_model::volume_operation::{PauseState, Phase, Request};
use skep_model::work::{WorkError, WorkOutput};
use skep_model::{NodeId, NodeState, OperationId, Task, Timestamp, VolumeOperation};
pub use skep_orchestrator::volumes::unfinished;
use skep_tables::{Tables, Transaction};

use super::catalog::{derive_id, new_copy, stored};
use super::group::{is_lost, tasks_of};
use super::holds::{is_in_the_way, old_node};
use super::outcome::{self, edit, end};
use super::start::{self, Start};
use super::{findings, joint_pause, joint_switch, migrations, relay, reverted, trash};
use crate::operations::{self, Admission};
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;

/// How long an operation waits for a node or a task before it starts, or fails.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an operation that a user has requested waits for a node that is down.
const NODE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an operation that replaces data waits for others. The user has agreed to lose the writes up to the command,
/// but not those of the following hours.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(600);
/// Number of temporary failures after which an operation fails.
const RETRIES_MAX: u32 = 4;
/// Delay before the first retry. It doubles with each further one.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of backups that one node makes at the same time. Those that wait for a joint pause do not count.
const BACKUPS_PER_NODE_MAX: usize = 2;

/// The orchestrator's function that says whether the users of an operation work on its new copies, once that is known.
pub(crate) type Judge = fn(&Tables, &VolumeOperation, Timestamp, &mut NextWakeup) -> Option<Result<(), String>>;

/// Returns the next step of the oldest operation that can take one.
pub(super) fn plan(
    tables: &Tables,
    now: Timestamp,
    wakeup: &mut NextWakeup,
    judge: Judge,
) -> Result<Transaction, ControlError> {
    let mut operations: Vec<_> = unfinished(tables).collect();
    operations.sort_by_key(|operation| (operation.is_automatic, operation.meta.spec_version));
    let running = if operations.is_empty() { Vec::new() } else { operations::running(tables) };
    for operation in operations {
        let mut step = Step {
            tables,
            running: &running,
            draft: Draft::new(tables, now),
            operation: operation.clone(),
            now,
            wakeup,
            judge,
        };
        let draft = match step.advance() {
            Ok(()) => step.draft,
            Err(error) => {
                let mut draft = Draft::new(tables, now);
                end(&mut draft, step.operation, Err(error.message))?;
                draft
            }
        };
        let transaction = draft.transaction();
        if !transaction.is_empty() {
            return Ok(transaction);
        }
    }
    Ok(Transaction::new(now))
}

fn unfinished_backups(tables: &Tables) -> impl Iterator<Item = &VolumeOperation> {
    unfinished(tables).filter(|operation| matches!(operation.request, Request::BackUp { .. }))
}

/// Returns the nodes that the current phase of an operation needs.
pub fn needed_nodes(tables: &Tables, operation: &VolumeOperation) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = operation.node.into_iter().collect();
    if matches!(operation.request, Request::Move { .. } | Request::UpdateStandby { .. }) {
        nodes.extend(operation.parts.iter().filter_map(|part| old_node(tables, part)));
    }
    if let (Ok(Some(Location::Directory { node, .. })), Phase::Copying) =
        (start::location(tables, &operation.request), operation.phase)
    {
        nodes.insert(*node);
    }
    nodes.extend(operation.relay.filter(|_| operation.phase == Phase::Copying));
    nodes
}

/// Returns whether an operation has made its new copies current.
fn has_switched(tables: &Tables, operation: &VolumeOperation) -> bool {
    let mut copies = operation.parts.iter().filter_map(|part| stored(tables, &part.volume)?.copy(part.new?));
    copies.any(|copy| copy.state == CopyState::Current)
}

/// The planning of one step. An error of its methods ends the operation.
struct Step<'a, 'w> {
    running: &'a [skep_model::Operation],
    tables: &'a Tables,
    draft: Draft<'a>,
    operation: VolumeOperation,
    now: Timestamp,
    wakeup: &'w mut NextWakeup,
    judge: Judge,
}

impl Step<'_, '_> {
    fn advance(&mut self) -> Result<(), ControlError> {
        if (Phase::Copying..=Phase::Finishing).contains(&self.operation.phase) {
            self.check_copies()?;
        }
        match self.operation.phase {
            Phase::Waiting => self.start(),
            Phase::Copying => self.copy(),
            Phase::Stopping => self.await_stop(),
            Phase::Finishing => self.finish_move(),
            Phase::Starting => self.await_health(),
            Phase::Succeeded | Phase::Failed => Ok(()),
        }
    }

    fn is_move(&self) -> bool {
        matches!(self.operation.request, Request::Move { .. })
    }

    fn enter(&mut self, phase: Phase) -> Result<(), ControlError> {
        if self.operation.phase.stops_users() {
            self.add_pause(self.now);
        }
        if phase == Phase::Copying {
            self.operation.relay = relay::choose(self.tables, &self.operation);
            self.operation = joint_pause::with_state(&self.operation, PauseState::Preparing);
        }
        let operation = &mut self.operation;
        operation.phase = phase;
        operation.since = self.now;
        operation.result = None;
        operation.step += 1;
        self.draft.put(operation.clone())
    }

    fn add_pause(&mut self, end: Timestamp) {
        let nanos = i64::try_from(end.since(self.operation.since).as_nanos()).unwrap_or(i64::MAX);
        self.operation.pause = Nanos(self.operation.pause.0.saturating_add(nanos));
    }

    fn succeed(&mut self) -> Result<(), ControlError> {
        end(&mut self.draft, self.operation.clone(), Ok(()))
    }

    /// Stores the reason for a wait.
    fn wait(&mut self, reason: String) -> Result<(), ControlError> {
        if self.operation.message == reason && self.operation.blocker.is_none() {
            return Ok(());
        }
        self.draft.put(VolumeOperation { message: reason, blocker: None, ..self.operation.clone() })
    }

    /// Stores the operation that has to end first.
    fn queue_behind(&mut self, blocker: OperationId) -> Result<(), ControlError> {
        if self.operation.blocker == Some(blocker) {
            return Ok(());
        }
        self.draft.put(VolumeOperation { blocker: Some(blocker), message: String::new(), ..self.operation.clone() })
    }

    /// Fails if a copy has changed its role, for example because a user has removed the volume.
    fn check_copies(&self) -> Result<(), ControlError> {
        if let Request::Duplicate { volume, copy, .. } = &self.operation.request {
            start::duplicated_copy(self.tables, volume, *copy)?;
        }
        for part in &self.operation.parts {
            let volume = stored(self.tables, &part.volume);
            let old = part.old.and_then(|id| volume?.copy(id));
            let new = part.new.and_then(|id| volume?.copy(id));
            let has_lost_old = part.old.is_some() && old.is_none_or(|copy| copy.state != CopyState::Current);
            let has_lost_new = part.new.is_some() && new.is_none_or(|copy| !self.may_become_current(copy));
            if has_lost_old || has_lost_new {
                return Err(ControlError::invalid(format!("a copy of volume {} or its node was removed", part.volume)));
            }

            // A disk that has returned to an earlier state would pass its old data on as the latest.
            let reads_old = !matches!(self.operation.request, Request::Promote { .. } | Request::Restore { .. });
            if let Some(old) = old
                && reads_old
                && self.operation.result.is_none()
                && reverted::reverted_to(self.tables, old).is_some()
            {
                return Err(ControlError::invalid(reverted::describe(self.tables, &part.volume, old)));
            }
        }
        Ok(())
    }

    /// Returns whether a new copy is still what the operation has chosen.
    fn may_become_current(&self, copy: &VolumeCopy) -> bool {
        if !matches!(self.operation.request, Request::Promote { .. }) {
            return copy.state == CopyState::Incomplete;
        }
        // A standby copy goes into the trash if its disk has returned to an earlier state. The user has not chosen that data.
        if let Some(trash) = &copy.trash
            && trash.reason == TrashReason::DiskReverted
            && trash.since >= self.operation.meta.created_at
        {
            return false;
        }
        matches!(copy.state, CopyState::Standby | CopyState::Outdated | CopyState::Trashed)
    }

    /// Chooses the node and the copies, and takes the claims. Until then, the operation has changed nothing.
    fn start(&mut self) -> Result<(), ControlError> {
        let tables = self.tables;
        let waiting = self.operation.clone();

        // The state of the cluster must list the backups of its volumes, so it comes last.
        if waiting.request == Request::BackUpCluster
            && let Some(backup) = unfinished_backups(tables).find(|backup| backup.batch == waiting.batch)
        {
            return self.queue_behind(backup.id);
        }
        // The operation that holds a claim may still change the copies, so nothing is chosen before it has ended.
        if !self.clear_the_way(&waiting)? || joint_pause::is_queued(tables, &waiting) {
            return Ok(());
        }

        let Start { node, parts, users } = match start::prepare(tables, &waiting.request) {
            Err(error) if error.reason == ControlErrorKind::Unavailable => {
                let since = if waiting.message.is_empty() { self.now } else { waiting.meta.updated_at };
                return if self.wakeup.has_passed(since, START_TIMEOUT, self.now) {
                    Err(error)
                } else {
                    self.wait(error.message)
                };
            }
            prepared => prepared?,
        };
        let started =
            VolumeOperation { node: Some(node), parts, users, message: String::new(), blocker: None, ..waiting };

        let is_backup = matches!(started.request, Request::BackUp { .. });
        let is_busy =
            |backup: &&VolumeOperation| backup.node == Some(node) && joint_pause::ready_since(backup).is_none();
        if is_backup && unfinished_backups(tables).filter(is_busy).count() >= BACKUPS_PER_NODE_MAX {
            return Ok(());
        }
        // The choice has added claims, such as the node and the other volumes of the same tasks.
        if !self.clear_the_way(&started)? {
            return Ok(());
        }

        let header = operations::of_volume_operation(tables, &started);
        self.draft.change(|tables, tx| {
            operations::take_claims(tables, tx, &header);
            Ok(())
        })?;
        self.operation = started;

        // The copy that a promotion uses is already there.
        if matches!(self.operation.request, Request::Promote { .. }) {
            return self.enter(Phase::Stopping);
        }
        if !is_backup {
            self.add_new_copies(node)?;
        }
        self.enter(Phase::Copying)
    }

    /// Returns whether no running operation conflicts with this one. Ends one that it preempts.
    fn clear_the_way(&mut self, waiting: &VolumeOperation) -> Result<bool, ControlError> {
        let header = operations::of_volume_operation(self.tables, waiting);
        match operations::admit(&header, self.running) {
            Admission::Start => return Ok(true),
            // An operation that was queued behind the holder waits until the holder has ended.
            Admission::Preempt(holder) if self.operation.blocker == Some(holder.id) => {}
            Admission::Preempt(holder) => match self.tables.volume_operations.get(holder.id) {
                Some(other) => outcome::give_way(&mut self.draft, other, &header.title)?,
                // The other kinds, such as `skep down`, only give way to a deployment that replaces them.
                None => self.queue_behind(holder.id)?,
            },
            Admission::WaitFor(holder) => {
                let has_data = |name| stored(self.tables, name).is_some_and(|volume| volume.has_data());
                let replaces_data =
                    matches!(waiting.request, Request::Restore { .. }) && waiting.volumes().into_iter().any(has_data);
                if replaces_data
                    && holder.family() != header.family()
                    && self.wakeup.has_passed(waiting.since, CONFIRMATION_LIFETIME, self.now)
                {
                    return Err(ControlError::invalid(format!(
                        "it has waited too long for the {}, and has changed nothing: run it again",
                        holder.title
                    )));
                }
                self.queue_behind(holder.id)?;
            }
        }
        Ok(false)
    }

    fn add_new_copies(&mut self, node: NodeId) -> Result<(), ControlError> {
        let node = self.tables.nodes.get(node).ok_or_else(|| ControlError::not_found("node", node))?;
        for part in self.operation.parts.iter_mut().filter(|part| part.new.is_none()) {
            let copy = new_copy(self.tables, &part.volume, node, CopyState::Incomplete);
            part.new = Some(copy.id);
            edit(&mut self.draft, &part.volume, |volume| volume.copies.push(copy))?;
        }
        Ok(())
    }

    /// Returns the name of a needed node that is down, and the time since when. Fails if one was removed.
    fn down_node(&self) -> Result<Option<(String, Timestamp)>, ControlError> {
        for id in needed_nodes(self.tables, &self.operation) {
            let node = self.tables.nodes.get(id).ok_or_else(|| ControlError::invalid("a node was removed"))?;
            if node.status.state == NodeState::Down {
                return Ok(Some((node.display_name(), node.status.since)));
            }
        }
        Ok(None)
    }

    /// Waits for the node's result. The services still run, so waiting and retrying cost no downtime.
    fn copy(&mut self) -> Result<(), ControlError> {
        match self.operation.result.clone().map(|result| result.outcome) {
            Some(Ok(_)) if let Some(other) = self.unfilled_partner()? => {
                return self.wait(format!("waiting for the data of {other}"));
            }
            Some(Ok(output)) => {
                return match self.migration_to_await() {
                    Some(job) => {
                        self.wakeup.request(self.now.plus(RETRY_DELAY));
                        self.wait(format!("waiting until job {job} has ended"))
                    }
                    None => self.use_output(output),
                };
            }
            // The error quotes the command's output, and the deployers of the preview would see it.
            Some(Err(_)) if self.cleans_preview() => {
                return Err(ControlError::invalid(
                    "its output may have personal data. An admin sees it with 'skep backup test -p APPLICATION -- COMMAND'",
                ));
            }
            Some(Err(error)) => {
                let delay = RETRY_DELAY * 2u32.pow(self.operation.retries.min(RETRIES_MAX));
                let is_due =
                    !error.is_temporary || self.wakeup.has_passed(self.operation.meta.updated_at, delay, self.now);
                return if is_due { self.retry(error) } else { Ok(()) };
            }
            None if let Some(name) = self.demoted_node() => {
                return Err(ControlError::invalid(format!("node {name} is no longer a manager")));
            }
            None if relay::must_change(self.tables, &self.operation) => return self.enter(Phase::Copying),
            None => {}
        }
        if let Some(since) = joint_pause::ready_since(&self.operation)
            && self.wakeup.has_passed(since, joint_pause::WAIT_MAX, self.now)
        {
            return self.draft.put(joint_pause::with_state(&self.operation, PauseState::Alone));
        }
        let Some((name, since)) = self.down_node()? else {
            return if self.operation.retries == 0 { self.wait(String::new()) } else { Ok(()) };
        };
        let timeout = if self.operation.is_automatic { START_TIMEOUT } else { NODE_TIMEOUT };
        match self.wakeup.has_passed(since, timeout, self.now) {
            true => Err(ControlError::invalid(format!("node {name} is down"))),
            false => self.wait(format!("node {name} is down")),
        }
    }

    /// Returns a volume that switches together with this operation, and has no new data yet. Fails if it will get none.
    fn unfilled_partner(&self) -> Result<Option<String>, ControlError> {
        let mut unfilled = joint_switch::partners(self.tables, &self.operation);
        // An operation that has failed after its switch has replaced its data.
        unfilled.retain(|other| !joint_switch::is_filled(other) && !has_switched(self.tables, other));
        let name = |other: &VolumeOperation| other.volumes().into_iter().next().unwrap_or_default().to_owned();
        if let Some(failed) = unfilled.iter().find(|other| other.phase == Phase::Failed) {
            return Err(ControlError::invalid(format!(
                "nothing was replaced, because the restore of {} has failed: name a volume to restore it without the others",
                name(failed)
            )));
        }
        Ok(unfilled.first().map(|other| name(other)))
    }

    /// Returns the name of the operation's node if only a manager gets its order, and the node is a worker by now.
    fn demoted_node(&self) -> Option<String> {
        let needs_manager = matches!(
            self.operation.request,
            Request::SetTarget { .. } | Request::BackUpCluster | Request::Prune { .. } | Request::Verify
        );
        let node = self.tables.nodes.get(self.operation.node?)?;
        (needs_manager && node.role() != skep_model::NodeRole::Manager).then(|| node.display_name())
    }

    /// Returns the name of a job that would break off if a move stopped the services now.
    fn migration_to_await(&self) -> Option<String> {
        // If the services do not run, the job may be waiting for this move.
        let mut users = tasks_of(self.tables, &self.operation.users);
        if !self.is_move() || !users.any(|task| task.status.state == skep_model::TaskState::Running) {
            return None;
        }
        migrations::running(self.tables, &self.operation).first().map(|task| task.service_name.clone())
    }

    fn cleans_preview(&self) -> bool {
        let Request::TestCommand(hook) = &self.operation.request else { return false };
        let application = self.tables.tasks.get(hook.task).and_then(|task| self.tables.application(task.owner));
        application.is_none_or(|application| application.preview().is_some())
    }

    /// Goes back to copying, which lets the services run again. Fails if that cannot help.
    fn retry(&mut self, error: WorkError) -> Result<(), ControlError> {
        if !error.is_temporary || self.operation.retries >= RETRIES_MAX {
            return Err(ControlError::invalid(error.message));
        }
        self.operation.retries += 1;
        self.operation.message = error.message;
        self.enter(Phase::Copying)
    }

    /// Records what the node has done. Only a move and a restore have further phases.
    fn use_output(&mut self, output: WorkOutput) -> Result<(), ControlError> {
        let operation = &mut self.operation;
        operation.bytes.0 = operation.bytes.0.saturating_add(output.bytes.0);
        operation.pause.0 = operation.pause.0.saturating_add(output.pause.0);
        operation.message.clear();
        let draft = &mut self.draft;
        super::readings::record(draft, operation, &output)?;
        match &operation.request {
            Request::Move { .. } | Request::Restore { .. } | Request::Promote { .. } => return self.stop_users(),
            Request::UpdateStandby { .. } => outcome::replace_standby(draft, operation)?,
            Request::BackUp { .. } | Request::BackUpCluster => {
                findings::after_backup(draft, operation, &output)?;
                outcome::add_backups(draft, operation, &output)?;
            }
            Request::SetTarget { .. } => outcome::set_target(draft, operation, output)?,
            Request::Prune { .. } | Request::Verify => return findings::end_check(draft, operation, &output),
            Request::Duplicate { .. } => return self.switch(),
            Request::TestCommand(_) => {}
        }
        self.succeed()
    }

    /// Checks the request again before it costs any downtime, because copying can take hours.
    fn stop_users(&mut self) -> Result<(), ControlError> {
        if let Some((name, _)) = self.down_node()?.filter(|_| self.is_move()) {
            return self.retry(WorkError { message: format!("node {name} is down"), is_temporary: true });
        }
        if self.is_move() {
            let Start { parts, users, .. } = start::prepare(self.tables, &self.operation.request)?;
            if !parts.iter().map(|part| part.old).eq(self.operation.parts.iter().map(|part| part.old)) {
                return Err(ControlError::invalid("the volumes of the services have changed during the move"));
            }
            self.operation.users = users;
        } else if let Some(node) = self.operation.node.and_then(|id| self.tables.nodes.get(id))
            && (node.spec.availability == skep_model::Availability::Drain || node.is_moving_tasks())
            && tasks_of(self.tables, &self.operation.users)
                .any(|task| task.is_runnable() && task.status.state == skep_model::TaskState::Running)
        {
            // A forced drain does not wait for the operations that lead to its node.
            return Err(ControlError::invalid(format!(
                "node {} is drained, so the services could not start there",
                node.display_name()
            )));
        }
        if let Some(node) = self.operation.node.and_then(|id| self.tables.nodes.get(id)) {
            start::check_standalone_users(node, &self.operation.parts)?;
        }
        self.enter(Phase::Stopping)
    }

    /// Waits until nothing can write to the old copies any more.
    fn await_stop(&mut self) -> Result<(), ControlError> {
        // The services must not stay stopped for a node that is away. A promotion has no earlier phase to return to.
        match self.down_node()? {
            Some((name, _)) if matches!(self.operation.request, Request::Promote { .. }) => {
                return Err(ControlError::invalid(format!("node {name} is down")));
            }
            Some((name, _)) => {
                return self.retry(WorkError { message: format!("node {name} is down"), is_temporary: true });
            }
            None => {}
        }
        let tables = self.tables;
        let now = self.now;
        let migrations = if self.is_move() { Vec::new() } else { migrations::stop(&mut self.draft, &self.operation)? };
        let partners = joint_switch::partners(tables, &self.operation);
        if let Some(other) = self.unfilled_partner()? {
            // A promotion has no earlier phase, and its partners only wait for a short time.
            let is_promotion = matches!(self.operation.request, Request::Promote { .. });
            let message = format!("waiting for the data of {other}");
            return if is_promotion { Ok(()) } else { self.retry(WorkError { message, is_temporary: true }) };
        }
        let stopping = partners.into_iter().filter(|other| other.phase <= Phase::Stopping);
        let stopping = Vec::from_iter(stopping.chain([&self.operation]));
        let is_stopping = |task: &Task| stopping.iter().any(|operation| is_in_the_way(tables, operation, task));
        let mut may_run = tables.tasks.iter().filter(|task| is_stopping(task)).chain(migrations);
        // Nobody can stop a task on a lost node. Only an exclusive one is known to end by itself.
        let is_given_up = |task: &Task| {
            !task.is_runnable() && !task.spec.exclusive && task.node_id.is_none_or(|node| is_lost(tables, node, now))
        };
        if may_run.any(|task| !is_given_up(task)) {
            return Ok(());
        }
        if self.is_move() { self.enter(Phase::Finishing) } else { self.switch() }
    }

    /// Waits for the last transfer. The tasks have stopped, so the new copies then have every write.
    fn finish_move(&mut self) -> Result<(), ControlError> {
        if let Some((name, _)) = self.down_node()? {
            return self.retry(WorkError { message: format!("node {name} is down"), is_temporary: true });
        }
        match self.operation.result.clone().map(|result| result.outcome) {
            None => Ok(()),
            Some(Err(error)) => self.retry(error),
            Some(Ok(output)) => {
                self.operation.bytes.0 = self.operation.bytes.0.saturating_add(output.bytes.0);
                self.switch()
            }
        }
    }

    /// Makes the new copies current. From here on, a failure cannot just let the tasks start on the old ones again.
    fn switch(&mut self) -> Result<(), ControlError> {
        for part in &self.operation.parts {
            let current = self.operation.node.and_then(|node| stored(self.tables, &part.volume)?.current_on(node));
            if current.is_some_and(|copy| Some(copy.id) != part.old) {
                let volume = &part.volume;
                return Err(ControlError::invalid(format!(
                    "a task has created volume {volume} on the new node meanwhile"
                )));
            }
        }
        outcome::switch(&mut self.draft, &self.operation)?;
        if !self.is_move() {
            migrations::mark_undone(&mut self.draft, &self.operation)?;
        }
        self.operation.message.clear();
        self.enter(Phase::Starting)?;
        if matches!(self.operation.request, Request::Promote { .. }) { self.succeed() } else { Ok(()) }
    }

    /// Ends a move or a restore when its services work on the new copies, or have failed there.
    fn await_health(&mut self) -> Result<(), ControlError> {
        let tables = self.tables;
        let operation = self.operation.clone();
        if operation.node.is_some_and(|node| tables.nodes.get(node).is_none()) {
            return Err(ControlError::invalid("its node was removed before the services worked there: see 'skep why'"));
        }
        // Without an old copy, there is nothing to return to.
        if operation.parts.iter().all(|part| old_node(tables, part).is_none()) {
            return self.succeed();
        }
        match (self.judge)(tables, &operation, self.now, self.wakeup) {
            None => Ok(()),
            Some(Ok(())) => {
                let running = tasks_of(tables, &operation.users).filter(|task| task.is_runnable());
                self.add_pause(running.filter_map(|task| task.running_since).max().unwrap_or(operation.since));
                // After a move, the new copy has all writes, and the tasks have shown that they can use it. After a restore,
                // only the old copy has the later writes, so it stays in the trash.
                if self.is_move() {
                    outcome::delete_old_copies(&mut self.draft, &operation)?;
                }
                self.succeed()
            }
            // The tasks may have written before they failed, so the old copy cannot simply become current again.
            Some(Err(cause)) => self.give_up(&cause),
        }
    }

    /// Ends an operation whose services do not become healthy. A move goes back, with the writes
    /// that the tasks may have made in the meantime.
    fn give_up(&mut self, cause: &str) -> Result<(), ControlError> {
        let back = match self.operation.request.clone() {
            Request::Move { volume, from, to, rate, is_return: false } => {
                Some(Request::Move { volume, from: to, to: from, rate, is_return: true })
            }
            _ => None,
        };
        let name = self.operation.parts.first().map_or("", |part| &part.volume);
        let remedy = match back.filter(|request| start::prepare(self.tables, request).is_ok()) {
            Some(request) => {
                let id = OperationId::from_u128(derive_id(self.tables, format_args!("return {}", self.operation.id)));
                self.draft.put(VolumeOperation {
                    batch: self.operation.batch,
                    ..VolumeOperation::new(id, request, self.now)
                })?;
                "The volume moves back".to_owned()
            }
            None => {
                let old = self.operation.parts.first().and_then(|part| part.old);
                let entry = stored(self.tables, name)
                    .and_then(|volume| trash::entries_of(volume).find(|entry| Some(entry.copy.id) == old));
                let command = entry.map_or_else(|| format!("'skep restore {name}'"), trash::recovery_command);
                format!("The earlier data is kept: return to it with {command}")
            }
        };
        let error = format!("the service did not become healthy on the new copy: {cause}. {remedy}");
        end(&mut self.draft, self.operation.clone(), Err(error))
    }
}
