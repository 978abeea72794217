//! Takes the node whose turn it is from phase to phase.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skep_model::certificate::HookState;
use skep_model::condition::ConditionKind;
use skep_model::dns::DnsControl;
use skep_model::reboot::{MaintenanceKind, MaintenancePhase, NodeMaintenance, PREVIOUS};
use skep_model::units::describe_duration;
use skep_model::volume_operation::Phase;
use skep_model::{Node, NodeState, OperationId, Service, Task, TaskState, Timestamp, VolumeOperation};
use skep_tables::{Tables, Transaction};

use super::commands::{broken_services, failed_precondition, missing_managers};
use super::{current, enter, series, with_reboot};
use crate::managed_volumes::{derive_id, evacuation};
use crate::nodes::awaited;
use crate::nodes::quorum::Quorum;
use crate::operations::{self, Admission};
use crate::plan::wakeup::NextWakeup;
use crate::routes::{dns, floating_ip, public_addresses};
use skep_orchestrator::{readiness, rebalance};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30 * 60);
/// The time for an installation, and again for the recovery after it.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(6 * 60);
/// The number of heartbeats for which a new daemon is watched. A dead one counts as ready for three of them.
const STABLE_HEARTBEATS: u32 = 5;

/// The state of a phase.
enum Progress {
    /// The phase waits for this. The text must not change with the time, because it is stored.
    Waiting(String),
    Next(MaintenancePhase),
    Failed(String),
}

/// Returns the next step of the series. The transaction is empty while it has to wait.
#[must_use]
pub fn plan(tables: &Tables, quorum: &Quorum, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    let Some((node, reboot)) = current(tables) else { return tx };
    if series(tables).iter().any(|(_, other)| other.phase == MaintenancePhase::Failed) {
        enter(tables, &mut tx, node, MaintenancePhase::Skipped, "an earlier node has failed".to_owned());
        return tx;
    }

    let step = Step { tables, quorum, node, reboot, now };
    let timeout = time_limit(reboot);
    let is_late = reboot.phase != MaintenancePhase::MovingVolumes && now.end_of_wait(reboot.since, timeout).is_none();

    let header = operations::of_reboot(tables, node, reboot);
    let mut blocker = None;
    let progress = match operations::admit(&header, &operations::running(tables)) {
        Admission::WaitFor(holder) if reboot.phase == MaintenancePhase::Checking => {
            blocker = Some(holder.id);
            Progress::Waiting(format!("waiting for the {}", holder.title))
        }
        _ => step.take(&mut tx),
    };
    match progress {
        Progress::Next(phase) => {
            enter(tables, &mut tx, node, phase, String::new());
            if reboot.phase == MaintenancePhase::Checking {
                operations::take_claims(tables, &mut tx, &header);
            }
        }
        Progress::Failed(reason) => enter(tables, &mut tx, node, MaintenancePhase::Failed, reason),
        Progress::Waiting(message) if is_late => {
            let mut reason = format!("gave up after {} of {message}", describe_duration(timeout));
            if reboot.is_upgrade() && reboot.is_restarting() {
                reason += &format!(". If the new daemon does not start, run '{PREVIOUS} setup --force' on its host");
            }
            enter(tables, &mut tx, node, MaintenancePhase::Failed, reason);
        }
        Progress::Waiting(message) if message == reboot.message && blocker == reboot.blocker => {}
        Progress::Waiting(message) => tx.update(with_reboot(node, |reboot| {
            reboot.message = message;
            reboot.blocker = blocker;
        })),
    }
    tx
}

fn time_limit(reboot: &NodeMaintenance) -> Duration {
    match &reboot.kind {
        MaintenanceKind::Upgrade { .. } if reboot.phase > MaintenancePhase::Checking => UPGRADE_TIMEOUT,
        MaintenanceKind::Reboot(options) if options.timeout.0 > 0 => options.timeout.duration(),
        MaintenanceKind::Upgrade { .. } | MaintenanceKind::Reboot(_) => TIMEOUT_DEFAULT,
    }
}

/// Waits for `reason` if there is one, and otherwise goes on to `next`.
fn after(reason: Option<String>, next: MaintenancePhase) -> Progress {
    reason.map_or(Progress::Next(next), Progress::Waiting)
}

/// Returns whether this leader is about to reboot, and should let another manager lead.
#[must_use]
pub fn should_hand_over(tables: &Tables, quorum: &Quorum) -> bool {
    current(tables).is_some_and(|(node, _)| node.is_rebooting() && must_not_lead(quorum, node))
}

fn must_not_lead(quorum: &Quorum, node: &Node) -> bool {
    quorum.is_leader(node) && quorum.can_spare_a_manager()
}

struct Step<'a> {
    tables: &'a Tables,
    quorum: &'a Quorum,
    node: &'a Node,
    reboot: &'a NodeMaintenance,
    now: Timestamp,
}

impl Step<'_> {
    /// Adds the changes of other objects than the node to `tx`.
    fn take(&self, tx: &mut Transaction) -> Progress {
        match self.reboot.phase {
            MaintenancePhase::Queued => Progress::Next(MaintenancePhase::Checking),
            MaintenancePhase::Checking => self.await_turn(),
            MaintenancePhase::MovingVolumes => self.move_volumes(tx),
            MaintenancePhase::Emptying => self.empty_node(tx),
            MaintenancePhase::Running => self.await_command(),
            MaintenancePhase::Confirming => self.confirm(),
            MaintenancePhase::Rebooting => self.await_boot(),
            MaintenancePhase::Recovering => self.await_recovery(tx),
            MaintenancePhase::Balancing => self.await_balance(),
            MaintenancePhase::Done | MaintenancePhase::Failed | MaintenancePhase::Skipped => {
                unreachable!("`current` skips these")
            }
        }
    }

    fn await_turn(&self) -> Progress {
        let next = match &self.reboot.kind {
            // Containers and the proxy outlast the daemon, so nothing has to leave the node.
            MaintenanceKind::Upgrade { .. } => MaintenancePhase::Running,
            MaintenanceKind::Reboot(options) if options.move_volumes => MaintenancePhase::MovingVolumes,
            MaintenanceKind::Reboot(_) => MaintenancePhase::Emptying,
        };
        after(self.unready_cluster(), next)
    }

    fn empty_node(&self, tx: &mut Transaction) -> Progress {
        // The old tasks still work. A reboot would stop them without a replacement.
        let mut services = awaited::services(self.tables);
        if let Some(reason) =
            services.find_map(|service| rebalance::failed_move(self.tables, service, self.reboot.since))
        {
            return Progress::Failed(reason);
        }
        let has_command = matches!(&self.reboot.kind, MaintenanceKind::Reboot(options) if !options.command.is_empty());
        let next = if has_command { MaintenancePhase::Running } else { MaintenancePhase::Confirming };
        after(self.move_tasks(tx).or_else(|| self.remaining_visitors()), next)
    }

    /// Waits for the node's result, with which `record_result` ends this phase.
    fn await_command(&self) -> Progress {
        if self.reboot.is_upgrade() {
            return Progress::Waiting("installing the binary".to_owned());
        }
        if self.node.description.boot != self.reboot.boot {
            let reason = "the node has rebooted before the command ended, so its result is unknown. The command need \
                not reboot the node: Skep does that afterwards";
            return Progress::Failed(reason.to_owned());
        }
        Progress::Waiting("running the command".to_owned())
    }

    /// Checks the cluster for the last time. The next phase cannot be taken back.
    fn confirm(&self) -> Progress {
        if must_not_lead(self.quorum, self.node) {
            return Progress::Waiting("handing over the leadership".to_owned());
        }
        after(self.unready_cluster().or_else(|| self.remaining_visitors()), MaintenancePhase::Rebooting)
    }

    fn await_boot(&self) -> Progress {
        // The node is also ready before it goes down, so only a new boot ID shows that it is back.
        if self.node.status.state == NodeState::Ready && self.node.description.boot != self.reboot.boot {
            return Progress::Next(MaintenancePhase::Recovering);
        }
        Progress::Waiting("waiting for the node to reboot".to_owned())
    }

    fn await_recovery(&self, tx: &mut Transaction) -> Progress {
        let heartbeat = self.tables.cluster().map(|cluster| cluster.spec.dispatcher.heartbeat_period.duration());
        let stable_time = heartbeat.unwrap_or_default().max(Duration::from_secs(1)) * STABLE_HEARTBEATS;
        if self.reboot.is_upgrade() && self.now.end_of_wait(self.reboot.since, stable_time).is_some() {
            return Progress::Waiting("watching the new daemon".to_owned());
        }
        if let Some(reason) = self.unrecovered() {
            return Progress::Waiting(reason);
        }

        // The tasks of the next node fill this one. After the last node, nothing else would.
        let has_next = series(self.tables).iter().any(|(_, other)| other.phase == MaintenancePhase::Queued);
        if has_next || self.reboot.is_upgrade() {
            return Progress::Next(MaintenancePhase::Done);
        }
        rebalance::write(self.tables, tx, rebalance::harmless_moves(self.tables));
        Progress::Next(MaintenancePhase::Balancing)
    }

    fn await_balance(&self) -> Progress {
        if awaited::services(self.tables).any(|service| rebalance::is_moving(service)) {
            return Progress::Waiting("restoring the balance".to_owned());
        }
        Progress::Next(MaintenancePhase::Done)
    }

    /// Returns the reason why the cluster cannot do without the node yet.
    fn unready_cluster(&self) -> Option<String> {
        if self.node.status.state != NodeState::Ready {
            return Some("waiting for the node, which is down".to_owned());
        }
        let failed_precondition = match &self.reboot.kind {
            // One or two managers have no quorum while a daemon restarts. That takes seconds, and cannot be avoided.
            MaintenanceKind::Upgrade { .. } => missing_managers(self.quorum, self.node),
            MaintenanceKind::Reboot(options) => failed_precondition(self.tables, self.quorum, self.node, options),
        };
        failed_precondition.map(|reason| format!("waiting, because {reason}")).or_else(|| self.unhealthy_service())
    }

    /// Returns the first service that worked before the series, and does not work yet.
    fn unhealthy_service(&self) -> Option<String> {
        // A task that is bound to the node cannot start until the node is back.
        let awaits_node = |service: &Service| {
            let tasks = || self.tables.tasks_of_service(service.id).filter(|task| task.is_runnable());
            let has_left_node = |task: &&Arc<Task>| {
                let mut earlier = self.tables.tasks_of_service(service.id).filter(|other| other.slot == task.slot);
                task.status.state == TaskState::Pending && earlier.any(|other| other.node_id == Some(self.node.id))
            };
            self.node.is_rebooting() && tasks().any(|task| has_left_node(&task))
        };
        let mut broken = broken_services(self.tables, self.now);
        let service = broken.find(|service| !self.reboot.broken.contains(&service.id) && !awaits_node(service))?;
        Some(format!("waiting for service {}", service.spec.name))
    }

    fn move_volumes(&self, tx: &mut Transaction) -> Progress {
        let batch = self.reboot.batch;
        let moves = || self.tables.volume_operations.iter().filter(|operation| operation.batch == batch);
        if let Some(failed) = moves().find(|operation| operation.phase == Phase::Failed) {
            return Progress::Failed(format!("cannot move a volume: {}", failed.message));
        }
        let running =
            moves().find(|operation| !operation.phase.has_ended()).map(|operation| VolumeOperation::clone(operation));
        let operation = running.or_else(|| {
            let request = evacuation::possible_moves(self.tables, self.node).into_values().find_map(Result::ok)?;
            let id = OperationId::from_u128(derive_id(self.tables, format_args!("reboot {batch}")));
            let operation = VolumeOperation { batch, ..VolumeOperation::new(id, request, self.now) };
            tx.create(operation.clone());
            Some(operation)
        });
        match operation {
            Some(operation) => Progress::Waiting(format!("moving {}", Vec::from_iter(operation.volumes()).join(", "))),
            None => Progress::Next(MaintenancePhase::Emptying),
        }
    }

    /// Replaces the tasks that can run on other nodes. Returns what that waits for.
    fn move_tasks(&self, tx: &mut Transaction) -> Option<String> {
        let mut moves = awaited::moves_off(self.tables, self.node);
        // The tasks of a broken service would fail elsewhere, too.
        moves.retain(|planned| !self.reboot.broken.contains(&planned.task.service_id));
        let tasks = awaited::tasks(self.tables, self.node);
        let mut stopping =
            tasks.filter(|task| task.status.state == TaskState::Running && !task.desired_state.is_wanted());
        let is_busy = !moves.is_empty()
            || stopping.next().is_some()
            || awaited::services(self.tables)
                .any(|service| rebalance::is_moving(service) && !self.reboot.broken.contains(&service.id));
        rebalance::write_possible(self.tables, tx, moves);
        is_busy.then(|| "replacing its tasks on other nodes".to_owned())
    }

    /// Returns the reason why visitors may still come to the node, unless there is no other node for them.
    fn remaining_visitors(&self) -> Option<String> {
        if let Some(holder) = floating_ip::holder(self.tables)
            && !floating_ip::candidates(self.tables, self.now).is_empty()
            && (holder.node == self.node.id || holder.hook != HookState::Done)
        {
            return Some("handing over the floating address".to_owned());
        }
        let addresses = public_addresses::of_proxies(self.tables);
        let others = public_addresses::serving_nodes(self.tables, self.now, &mut NextWakeup::default());
        if !others.iter().any(|node| addresses.get(&node.id).is_some_and(|addresses| !addresses.is_empty())) {
            return None;
        }
        let mut listed = dns::leading_to(self.tables, self.node).into_iter();
        if let Some((host, name)) = listed.find(|(_, name)| name.control == DnsControl::Managed) {
            let error = name.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
            return Some(format!("taking it out of the DNS records of {host}{error}"));
        }
        dns::is_settling(self.tables, self.now).then(|| "waiting until resolvers have the new DNS records".to_owned())
    }

    /// Returns what still has to come back after the node has.
    fn unrecovered(&self) -> Option<String> {
        let description = &self.node.description;
        let mut tasks = awaited::tasks(self.tables, self.node);
        let has_unreported_task =
            tasks.any(|task| !task.status.state.is_terminal() && description.exited_tasks.contains(&task.id));
        if self.node.status.state != NodeState::Ready || has_unreported_task {
            return Some("waiting for the node's report".to_owned());
        }
        if let Some(proxy) = description.conditions.get(&ConditionKind::Proxy)
            && !self.reboot.had_proxy_problem
        {
            return Some(format!("waiting for the node: {:.300}", proxy.cause));
        }
        if self.node.raft.as_ref().is_some_and(|raft| !self.quorum.reachable.contains(&raft.raft_id)) {
            self.quorum.has_refused.store(true, Ordering::Relaxed);
            return Some("waiting for the node's manager".to_owned());
        }
        self.unhealthy_service().or_else(|| {
            let services =
                awaited::tasks(self.tables, self.node).filter_map(|task| self.tables.services.get(task.service_id));
            let mut working = services.filter(|service| !self.reboot.broken.contains(&service.id));
            let is_new =
                working.any(|service| readiness::assess(self.tables, service, self.now, 0).stable_at.is_some());
            is_new.then(|| "watching the new tasks".to_owned())
        })
    }
}
