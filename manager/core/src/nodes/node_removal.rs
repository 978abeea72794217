//! Takes the steps of `skep node rm`: waits until the drained node's tasks have stopped, demotes
//! it, waits for the handover of its logs, deletes it, and adjusts the number of managers.
//!
//! The request is stored in [`Node::removal`], so it outlives the client and the leader.

use skep_model::node::{LogHandover, NodeRemoval, RemovalRequest};
use skep_model::operation::OperationResult;
use skep_model::{Node, NodeRole, NodeState, TaskState, Timestamp};
use skep_tables::{Key, Tables, Transaction};

use crate::nodes::quorum::Quorum;
use crate::nodes::{managers, node};
use crate::operations;
use crate::outcome::ControlError;
use crate::plan::wakeup::NextWakeup;

/// Returns the next step of one removal, and when to look again even if the store does not change.
/// The transaction is empty if all removals have to wait.
pub fn plan(tables: &Tables, quorum: &Quorum, now: Timestamp) -> (Transaction, NextWakeup) {
    let mut transaction = Transaction::new(now);
    let mut wakeup = NextWakeup::default();
    for node in tables.nodes.find(Key::Leaving) {
        let Some(NodeRemoval::InProgress(request)) = &node.removal else { continue };
        if let Err(error) = step(tables, quorum, &mut transaction, node, request, &mut wakeup) {
            let result = OperationResult::Failed(error.message.clone());
            operations::end(tables, &mut transaction, request.operation, result);
            transaction.update(Node { removal: Some(NodeRemoval::Failed(error.message)), ..Node::clone(node) });
        }
        if !transaction.is_empty() {
            break;
        }
    }
    // A step can start demotions, and end the reboot of the node.
    let mut after = tables.clone();
    if !transaction.is_empty() && after.apply_to_copy(transaction.clone()).is_ok() {
        operations::record_changes(tables, &after, &mut transaction, operations::Author::Cluster);
    }
    (transaction, wakeup)
}

/// Returns a node whose removal only waits for [`Command::EndLogHandover`](crate::control::Command::EndLogHandover).
///
/// It is no manager any more, so the leader can keep its logs.
#[must_use]
pub fn awaiting_log_handover(tables: &Tables, now: Timestamp) -> Option<&Node> {
    tables.nodes.find(Key::Leaving).map(AsRef::as_ref).find(|node: &&Node| {
        let Some(NodeRemoval::InProgress(request)) = &node.removal else { return false };
        let is_empty = tables.tasks_of_node(node.id).all(|task| task.status.state != TaskState::Running);
        let is_late = request.force && now.end_of_wait(request.started, request.timeout.duration()).is_none();
        let is_worker = node.spec.role == NodeRole::Worker && node.raft.is_none();
        request.log_handover == LogHandover::Pending
            && node.status.state == NodeState::Ready
            && is_worker
            && (is_empty || is_late)
    })
}

/// Adds the next step of a node's removal to `tx`. Adds nothing if it fails or has to wait.
fn step(
    tables: &Tables,
    quorum: &Quorum,
    tx: &mut Transaction,
    node: &Node,
    request: &RemovalRequest,
    wakeup: &mut NextWakeup,
) -> Result<(), ControlError> {
    let is_ready = node.status.state == NodeState::Ready;
    let running = tables.tasks_of_node(node.id).filter(|task| task.status.state == TaskState::Running).count();
    if is_ready && running > 0 {
        if let Some(deadline) = tx.at.end_of_wait(request.started, request.timeout.duration()) {
            wakeup.request(deadline);
            return Ok(());
        }
        if !request.force {
            let name = node.display_name();
            return Err(ControlError::invalid(format!(
                "{running} tasks still run on {name}. The node was not removed, but gets no new tasks. See 'skep node \
                 ps {name}', or use --force"
            )));
        }
    }
    // A task may have created a volume just before the drain, and a user may have removed one since.
    node::check_volumes(tables, node, request.discards_data())?;
    if !request.discards_data() {
        node::check_copies(tables, node)?;
    }
    let is_down = node.status.state == NodeState::Down;
    if is_down && request.log_handover == LogHandover::Pending && !request.force {
        let name = node.display_name();
        return Err(ControlError::invalid(format!(
            "{name} went down before it had handed its logs over, and was not removed. Run the command again once it is \
             back, or now to remove it without its logs"
        )));
    }
    let awaits_logs = request.log_handover == LogHandover::Pending && (is_ready || !request.force);
    if node.spec.role == NodeRole::Manager {
        let mut demoted = node.clone();
        node::demote(tables, quorum, &mut demoted)?;
        tx.update(demoted);
    } else if node.raft.is_none() && !awaits_logs {
        node::delete(tables, tx, node)?;
        operations::end(tables, tx, request.operation, OperationResult::Succeeded);
        // If the node was down, keep an even number of managers: a demotion would further reduce the
        // number of Raft replicas.
        managers::balance(tables, quorum, tx, request.requested_on, is_ready);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use skep_model::managed_volume::{CopyState, TrashId, TrashReason, VolumeCopy, VolumeUser};
    use skep_model::node::{NodeVolume, RaftMember, testing};
    use skep_model::task::Slot;
    use skep_model::units::Nanos;
    use skep_model::{Availability, CopyId, ManagedVolume, NodeId, fixtures};

    use super::*;
    use crate::control::{Command, RequestId, change};

    const TIMEOUT: Duration = Duration::from_secs(60);

    struct World {
        tables: Tables,
        now: Timestamp,
        handover_error: Option<String>,
    }

    impl World {
        /// Creates one node per letter: `m` is a manager and `w` a worker. Capitals may be promoted
        /// automatically.
        fn new(nodes: &str) -> Self {
            let mut world = Self { tables: Tables::default(), now: Timestamp::from_nanos(1), handover_error: None };
            let mut transaction = Transaction::new(world.now);
            transaction.create(fixtures::cluster());
            for (number, letter) in (1..).zip(nodes.chars()) {
                let mut node = testing::node(number.into());
                if letter.eq_ignore_ascii_case(&'m') {
                    node.spec.role = NodeRole::Manager;
                    node.raft = Some(RaftMember { raft_id: number, addr: String::new() });
                }
                node.spec.auto_promote = letter.is_uppercase();
                transaction.create(node);
            }
            world.write(transaction);
            world
        }

        fn write(&mut self, transaction: Transaction) {
            self.tables.apply_for_test(self.tables.index + 1, transaction).unwrap();
        }

        fn node(&self, number: u128) -> &Node {
            self.tables.nodes.get(NodeId::from_u128(number)).unwrap()
        }

        fn change(&mut self, number: u128, change: impl FnOnce(&mut Node)) {
            let (mut node, mut transaction) = (self.node(number).clone(), Transaction::new(self.now));
            change(&mut node);
            transaction.update(node);
            self.write(transaction);
        }

        fn start_task(&mut self, number: u128) {
            let mut transaction = Transaction::new(self.now);
            transaction.create(fixtures::task(1, number, 1));
            self.write(transaction);
        }

        fn quorum(&self) -> Quorum {
            let ids = |wanted: fn(&Node) -> bool| {
                self.tables
                    .nodes
                    .iter()
                    .filter(|node| wanted(node))
                    .filter_map(|node| Some(node.raft.as_ref()?.raft_id))
                    .collect()
            };
            let reachable = ids(|node| node.status.state == NodeState::Ready);
            Quorum { leader: 1, voters: ids(|_| true), reachable, ..Quorum::default() }
        }

        fn execute(&mut self, command: Command) -> Result<(), ControlError> {
            let (transaction, _) = change(
                &self.tables,
                &self.quorum(),
                RequestId::random(),
                skep_model::user::Principal::Root,
                command,
                self.now,
            )?;
            self.write(transaction);
            self.settle();
            Ok(())
        }

        fn remove(&mut self, number: u128, force: bool) -> Result<(), ControlError> {
            let (id, requested_on) = (NodeId::from_u128(number), NodeId::from_u128(1));
            self.execute(Command::StartNodeRemoval {
                id,
                force,
                timeout: Nanos::from_secs(60),
                requested_on,
                move_volumes: false,
                protects_data: false,
            })
        }

        /// Takes all steps that are due, and removes demoted managers from the Raft group.
        fn settle(&mut self) {
            loop {
                let (mut transaction, _) = crate::nodes::drain::plan(&self.tables, self.now);
                if transaction.is_empty() {
                    transaction = plan(&self.tables, &self.quorum(), self.now).0;
                }
                if let Some(node) = awaiting_log_handover(&self.tables, self.now).filter(|_| transaction.is_empty()) {
                    node::end_log_handover(&self.tables, &mut transaction, node.id, self.handover_error.clone());
                }
                let is_demoted =
                    |node: &&std::sync::Arc<Node>| node.raft.is_some() && node.spec.role == NodeRole::Worker;
                match self.tables.nodes.iter().find(is_demoted) {
                    _ if !transaction.is_empty() => {}
                    Some(node) => transaction.update(Node { raft: None, ..Node::clone(node) }),
                    None => return,
                }
                self.write(transaction);
            }
        }

        fn letters(&self) -> String {
            let letter = |node: &Node| match (node.spec.role, node.spec.auto_promote) {
                (NodeRole::Manager, true) => 'M',
                (NodeRole::Manager, false) => 'm',
                (NodeRole::Worker, true) => 'W',
                (NodeRole::Worker, false) => 'w',
            };
            self.tables.nodes.iter().map(|node| letter(node)).collect()
        }

        fn failure(&self, number: u128) -> &str {
            match &self.node(number).removal {
                Some(NodeRemoval::Failed(reason)) => reason,
                other => panic!("the removal has not failed: {other:?}"),
            }
        }
    }

    #[test]
    fn logs_are_only_given_up_with_force_or_with_a_node_that_is_down() {
        let mut world = World::new("mwww");
        let lost = |world: &World| world.tables.cluster().unwrap().lost_logs.len();
        world.remove(2, false).unwrap();
        assert_eq!((world.tables.nodes.len(), lost(&world)), (3, 0));

        world.handover_error = Some("no space left".to_owned());
        world.remove(3, false).unwrap();
        assert_matches!(&world.node(3).removal, Some(NodeRemoval::Failed(reason)) if reason.contains("no space left")
        );
        world.remove(3, true).unwrap();
        assert_eq!((world.tables.nodes.len(), lost(&world)), (2, 1));

        // A node that goes down during its removal may be back in a moment.
        world.start_task(4);
        world.remove(4, false).unwrap();
        world.change(4, |node| node.status.state = NodeState::Down);
        world.settle();
        assert_matches!(&world.node(4).removal, Some(NodeRemoval::Failed(reason)) if reason.contains("went down"));
        world.remove(4, false).unwrap();
        assert_eq!((world.tables.nodes.len(), lost(&world)), (1, 2));
    }

    #[test]
    fn number_of_managers_is_adjusted_without_promoting_unmarked_nodes() {
        for (before, is_down, after) in [
            ("mMMW", false, "mMM"),
            ("mMMw", false, "mWw"),
            ("mMMw", true, "mMw"),
            ("mMmmM", false, "mmmW"),
            ("mww", false, "mw"),
        ] {
            let mut world = World::new(before);
            world.change(2, |node| node.status.state = if is_down { NodeState::Down } else { NodeState::Ready });
            world.remove(2, false).unwrap();
            assert_eq!(world.letters(), after, "{before}");
        }
    }

    #[test]
    fn removal_waits_for_tasks_until_its_timeout() {
        for (force, after) in [(false, "mw"), (true, "m")] {
            let mut world = World::new("mw");
            world.start_task(2);
            world.remove(2, force).unwrap();
            assert_eq!(world.node(2).spec.availability, Availability::Drain);
            let (_, wakeup) = match force {
                true => plan(&world.tables, &world.quorum(), world.now),
                false => crate::nodes::drain::plan(&world.tables, world.now),
            };
            assert_eq!(wakeup.time(), Some(world.now.plus(TIMEOUT)));
            world.now = world.now.plus(TIMEOUT);
            world.settle();
            assert_eq!(world.letters(), after);
            assert!(force || world.failure(2).contains("1 tasks still run on n2"));
        }
    }

    #[test]
    fn volume_that_appears_during_the_drain_stops_the_removal() {
        let mut world = World::new("mw");
        world.start_task(2);
        world.remove(2, false).unwrap();
        world.change(2, |node| {
            node.description.volumes.push(NodeVolume { name: "data".into(), ..NodeVolume::default() });
            node.status.state = NodeState::Down;
        });
        let mut copy = VolumeCopy::new(CopyId::from_u128(1), world.node(2), CopyState::Current);
        copy.users.insert(VolumeUser { service: "db".into(), slot: Slot::Replica(1) });
        let mut transaction = Transaction::new(world.now);
        transaction.create(ManagedVolume { copies: vec![copy], ..ManagedVolume::new("data") });
        world.write(transaction);
        world.settle();
        assert!(world.failure(2).contains("data (of db)"));
        assert!(world.remove(2, false).unwrap_err().message.contains("data (of db)"));
        world.remove(2, true).unwrap();
        assert_eq!(world.tables.cluster().unwrap().lost_volumes.len(), 1);
    }

    #[test]
    fn copy_that_enters_the_trash_during_the_drain_stops_the_removal() {
        let mut world = World::new("mw");
        world.start_task(2);
        world.remove(2, false).unwrap();

        let mut copy = VolumeCopy::new(CopyId::from_u128(1), world.node(2), CopyState::Current);
        copy.put_in_trash(TrashId::from_u128(1), TrashReason::Removed, world.now);
        let mut task = skep_model::Task::clone(world.tables.tasks.iter().next().unwrap());
        task.status.state = TaskState::Shutdown;
        let mut transaction = Transaction::new(world.now);
        transaction.create(ManagedVolume { copies: vec![copy], ..ManagedVolume::new("data") });
        transaction.update(task);
        world.write(transaction);
        world.settle();
        assert_eq!(world.letters(), "mw");
        assert!(world.failure(2).contains("copies in the trash"));
    }

    #[test]
    fn manager_stays_if_the_quorum_needs_it() {
        let mut world = World::new("mmm");
        world.change(3, |node| node.status.state = NodeState::Down);
        world.remove(2, true).unwrap();
        assert!(world.failure(2).contains("lose its majority"));
        assert!(world.remove(1, true).unwrap_err().message.contains("local node"));
        assert_eq!(world.letters(), "mmm");
    }

    #[test]
    fn making_the_node_active_cancels_its_removal() {
        let mut world = World::new("mw");
        world.start_task(2);
        world.remove(2, true).unwrap();
        let (id, version) = (world.node(2).id, world.node(2).meta.version);
        world.execute(Command::UpdateNode { id, version, spec: testing::node(2).spec }).unwrap();
        assert_eq!(world.node(2).removal, None);
    }
}
