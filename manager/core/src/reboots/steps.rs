//! Takes the node whose turn it is from phase to phase.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skep_model::certificate::HookState;
use skep_model::dns::DnsControl;
use skep_model::operation::Phase;
use skep_model::reboot::{NodeReboot, RebootPhase};
use skep_model::service::UpdateObstacle;
use skep_model::units::describe_duration;
use skep_model::{Node, NodeState, Operation, OperationId, Service, Task, TaskState, Timestamp};
use skep_tables::{Tables, Transaction};

use super::commands::{broken_services, obstacle};
use super::{current, in_phase, series, with_reboot};
use crate::managed_volumes::{derive_id, evacuation};
use crate::orchestrator::{readiness, rebalance};
use crate::quorum::Quorum;
use crate::wakeup::NextWakeup;
use crate::{dns, floating_ip, public_addresses};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30 * 60);

/// The state of a phase.
enum Progress {
    /// The phase waits for this. The text must not change with the time, because it is stored.
    Waiting(String),
    Next(RebootPhase),
    Failed(String),
}

/// Returns the next step of the series. The transaction is empty while it has to wait.
#[must_use]
pub fn plan(tables: &Tables, quorum: &Quorum, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    let Some((node, reboot)) = current(tables) else { return tx };
    if series(tables).iter().any(|(_, other)| other.phase == RebootPhase::Failed) {
        tx.update(in_phase(node, RebootPhase::Skipped, "an earlier node has failed".to_owned(), now));
        return tx;
    }

    let step = Step { tables, quorum, node, reboot, now };
    let timeout = Some(reboot.options.timeout.duration()).filter(|it| !it.is_zero()).unwrap_or(TIMEOUT_DEFAULT);
    let is_late = reboot.phase != RebootPhase::MovingVolumes && now.end_of_wait(reboot.since, timeout).is_none();
    match step.take(&mut tx) {
        Progress::Next(phase) => tx.update(in_phase(node, phase, String::new(), now)),
        Progress::Failed(reason) => tx.update(in_phase(node, RebootPhase::Failed, reason, now)),
        Progress::Waiting(message) if is_late => {
            let reason = format!("gave up after {} of {message}", describe_duration(timeout));
            tx.update(in_phase(node, RebootPhase::Failed, reason, now));
        }
        Progress::Waiting(message) if message == reboot.message => {}
        Progress::Waiting(message) => tx.update(with_reboot(node, |reboot| reboot.message = message)),
    }
    tx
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
    reboot: &'a NodeReboot,
    now: Timestamp,
}

impl Step<'_> {
    /// Adds the changes of other objects than the node to `tx`.
    fn take(&self, tx: &mut Transaction) -> Progress {
        let options = &self.reboot.options;
        let after = |reason: Option<String>, next: RebootPhase| reason.map_or(Progress::Next(next), Progress::Waiting);
        match self.reboot.phase {
            RebootPhase::Queued => Progress::Next(RebootPhase::Checking),
            RebootPhase::Checking if options.move_volumes => after(self.unready_cluster(), RebootPhase::MovingVolumes),
            RebootPhase::Checking => after(self.unready_cluster(), RebootPhase::Emptying),
            RebootPhase::MovingVolumes => self.move_volumes(tx),
            RebootPhase::Emptying => {
                if let Some(service) = self.failed_move() {
                    let name = &service.spec.name;
                    return Progress::Failed(format!(
                        "the tasks of {name} fail on the other nodes: see 'skep logs {name}'"
                    ));
                }
                let reason = self.move_tasks(tx).or_else(|| self.remaining_visitors());
                after(reason, if options.command.is_empty() { RebootPhase::Confirming } else { RebootPhase::Running })
            }
            RebootPhase::Running if self.node.description.boot != self.reboot.boot => Progress::Failed(
                "the node has rebooted before the command ended, so its result is unknown. The command need not reboot \
                 the node: Skep does that afterwards"
                    .to_owned(),
            ),
            RebootPhase::Running => Progress::Waiting("running the command".to_owned()),
            RebootPhase::Confirming => {
                let leads = must_not_lead(self.quorum, self.node).then(|| "handing over the leadership".to_owned());
                let reason = leads.or_else(|| self.unready_cluster()).or_else(|| self.remaining_visitors());
                after(reason, RebootPhase::Rebooting)
            }
            RebootPhase::Rebooting => {
                let is_back =
                    self.node.status.state == NodeState::Ready && self.node.description.boot != self.reboot.boot;
                after((!is_back).then(|| "waiting for the node to reboot".to_owned()), RebootPhase::Recovering)
            }
            RebootPhase::Recovering => {
                let is_last = series(self.tables).iter().all(|(_, other)| other.phase != RebootPhase::Queued);
                let progress =
                    after(self.unrecovered(), if is_last { RebootPhase::Balancing } else { RebootPhase::Done });
                if matches!(progress, Progress::Next(RebootPhase::Balancing)) {
                    rebalance::write(self.tables, tx, rebalance::harmless_moves(self.tables));
                }
                progress
            }
            RebootPhase::Balancing => {
                let is_moving = self.tables.services.iter().any(|service| rebalance::is_moving(service));
                after(is_moving.then(|| "restoring the balance".to_owned()), RebootPhase::Done)
            }
            RebootPhase::Done | RebootPhase::Failed | RebootPhase::Skipped => unreachable!("`current` skips these"),
        }
    }

    /// Returns the reason why the cluster cannot do without the node yet.
    fn unready_cluster(&self) -> Option<String> {
        if self.node.status.state != NodeState::Ready {
            return Some("waiting for the node, which is down".to_owned());
        }
        let obstacle = obstacle(self.tables, self.quorum, self.node, &self.reboot.options);
        obstacle.map(|reason| format!("waiting, because {reason}")).or_else(|| self.unhealthy_service())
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
        let NodeReboot { batch, position, .. } = *self.reboot;
        let batch = OperationId::from_u128(u128::from_be_bytes(batch.to_bytes()).wrapping_add(position.into()));
        let moves = || self.tables.operations.iter().filter(|operation| operation.batch == batch);
        if let Some(failed) = moves().find(|operation| operation.phase == Phase::Failed) {
            return Progress::Failed(format!("cannot move a volume: {}", failed.message));
        }
        let running = moves().find(|operation| !operation.phase.has_ended()).map(|it| Operation::clone(it));
        let operation = running.or_else(|| {
            let request = evacuation::possible_moves(self.tables, self.node).into_values().find_map(Result::ok)?;
            let id = OperationId::from_u128(derive_id(self.tables, format_args!("reboot {batch}")));
            let operation = Operation { batch, ..Operation::new(id, request, self.now) };
            tx.create(operation.clone());
            Some(operation)
        });
        match operation {
            Some(operation) => Progress::Waiting(format!("moving {}", Vec::from_iter(operation.volumes()).join(", "))),
            None => Progress::Next(RebootPhase::Emptying),
        }
    }

    /// Returns a service whose tasks this phase could not move.
    fn failed_move(&self) -> Option<&Service> {
        self.tables.services.iter().map(AsRef::as_ref).find(|service| {
            let update = service.update_status.as_ref();
            update.is_some_and(|it| {
                it.obstacle == Some(UpdateObstacle::FailedMoves) && it.started_at >= self.reboot.since
            })
        })
    }

    /// Replaces the tasks that can run on other nodes. Returns what that waits for.
    fn move_tasks(&self, tx: &mut Transaction) -> Option<String> {
        let service_of = |id| self.tables.services.get(id);
        let is_updating =
            |id| service_of(id).and_then(|it| it.update_status.as_ref()).is_some_and(|it| it.state.is_in_progress());
        let mut moves = rebalance::moves_off(self.tables, self.node);
        // The tasks of a broken service would fail elsewhere, too.
        moves.retain(|it| !self.reboot.broken.contains(&it.task.service_id));
        let tasks = self.tables.tasks_of_node(self.node.id);
        let mut stopping =
            tasks.filter(|task| task.status.state == TaskState::Running && !task.desired_state.is_wanted());
        let is_busy = !moves.is_empty()
            || stopping.next().is_some()
            || self.tables.services.iter().any(|it| rebalance::is_moving(it) && !self.reboot.broken.contains(&it.id));
        moves.retain(|it| !is_updating(it.task.service_id));
        rebalance::write(self.tables, tx, moves);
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
        if !others.iter().any(|node| addresses.get(&node.id).is_some_and(|it| !it.is_empty())) {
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
        let mut tasks = self.tables.tasks_of_node(self.node.id);
        let has_unreported_task =
            tasks.any(|task| !task.status.state.is_terminal() && description.exited_tasks.contains(&task.id));
        if self.node.status.state != NodeState::Ready || has_unreported_task {
            return Some("waiting for the node's report".to_owned());
        }
        if let Some(problem) = &description.proxy_problem {
            return Some(format!("waiting for the node's proxy: {problem:.300}"));
        }
        if self.node.raft.as_ref().is_some_and(|raft| !self.quorum.reachable.contains(&raft.raft_id)) {
            self.quorum.has_refused.store(true, Ordering::Relaxed);
            return Some("waiting for the node's manager".to_owned());
        }
        self.unhealthy_service().or_else(|| {
            let services =
                self.tables.tasks_of_node(self.node.id).filter_map(|task| self.tables.services.get(task.service_id));
            let mut working = services.filter(|service| !self.reboot.broken.contains(&service.id));
            let is_new =
                working.any(|service| readiness::assess(self.tables, service, self.now, 0).stable_at.is_some());
            is_new.then(|| "watching the new tasks".to_owned())
        })
    }
}
