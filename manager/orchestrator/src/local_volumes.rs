//! Keeps tasks on the nodes that have their volumes.
//!
//! [`choice`] selects the copy of each volume. This module combines the choices for all volumes of a
//! task, and explains why a task waits.
//!
//! Tasks of services with `ServiceSpec::fresh_volumes` never wait. They start on another node, and use
//! that node's volume of the same name or a new, empty one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_model::managed_volume::VolumeUser;
use skep_model::{Availability, Node, NodeId, NodeState, ServiceMode, ServiceSpec, Task, Timestamp};

use super::{ClusterSnapshot, NextWakeup};
use crate::volumes::Catalog;
use crate::volumes::choice::{self, CopyChoice, outage_hint};
use crate::volumes::mounts::{named_mounts, names};
use crate::volumes::neighbours::Neighbours;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A volume that was lost when its node was removed, and that only one replica used.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LostVolume {
    name: String,
    /// The nodes that the replica must not run on, because another replica of the service uses a
    /// volume of the same name there.
    pub(super) excluded: BTreeSet<NodeId>,
}

impl LostVolume {
    /// Explains why the replica waits, and what the user can do.
    pub(super) fn explain(&self) -> String {
        format!(
            "volume {:?} was on a removed node, and no suitable node is free of other replicas' volumes: add a node, \
             scale the service down, or set its label skep.fresh-volumes=true to let replicas share a volume",
            self.name
        )
    }
}

/// The nodes that a task requires, prefers or avoids because of its local volumes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct VolumeAffinity {
    /// The nodes that have the task's volumes, the best one first. Empty if the volumes do not
    /// exist yet, or if no single node has all of them.
    pub(super) nodes: Vec<NodeId>,
    /// The existing volumes that the task must use, as pairs of a volume name and the nodes on
    /// which the task can use that volume. Empty if no volume ties the task to a node.
    required_volumes: Vec<(String, Vec<NodeId>)>,
    /// The entry of `required_volumes` that is the source of a bind mount, if any.
    bind_source: Option<String>,
    /// The reason why the task must wait until the user chooses among the copies of a volume.
    unclear: Option<String>,
    /// Nodes that the scheduler avoids if possible. Each has a volume with a name that both this
    /// task and another replica use, so the two might end up sharing that volume.
    pub(super) avoided: BTreeSet<NodeId>,
    /// The volume that the task's slot used on a node that has since been removed, if any. If set,
    /// the task must not share the volume of another replica.
    pub(super) lost_volume: Option<LostVolume>,
    /// Present if the task creates a shared volume: the nodes that also suit the other users of that volume.
    pub(super) shared_nodes: Option<BTreeSet<NodeId>>,
}

impl VolumeAffinity {
    /// Returns the nodes that a new task of `service` requires, prefers or should avoid.
    pub(super) fn new(catalog: &Catalog<'_>, service: &ServiceSpec, task: &Task) -> Self {
        let mut affinity = Self::default();
        // Nodes with a copy that the task may use, but does not have to.
        let mut unused = Vec::new();
        for (name, mount) in named_mounts(task) {
            match choice::choose(catalog, &name, service, &VolumeUser::of(task)) {
                // The volume has data for this task.
                CopyChoice::OneOf(nodes) => affinity.required_volumes.push((name, nodes)),
                // Several copies may have the data. Only a service that accepts any data can start.
                CopyChoice::Unclear { nodes, .. } if service.fresh_volumes => unused.extend(nodes),
                CopyChoice::Unclear { nodes, reason } => {
                    affinity.required_volumes.push((name, nodes));
                    affinity.unclear = Some(reason);
                }
                // The task creates a volume that others will share, so the node must suit them too.
                CopyChoice::Any { preferred, .. } if catalog.is_shared(mount) => {
                    let candidates = Neighbours::of(catalog, task.owner, &name).candidates();
                    unused.extend(preferred.into_iter().filter(|node| candidates.contains(node)));
                    affinity
                        .shared_nodes
                        .get_or_insert_with(|| candidates.clone())
                        .retain(|node| candidates.contains(node));
                }
                // The task gets its own copy, if possible away from those of the other replicas.
                CopyChoice::Any { preferred, taken, had_own_copy } => {
                    affinity.avoided.extend(taken.iter().chain(&preferred));
                    unused.extend(preferred);
                    if had_own_copy && !mount.read_only {
                        let lost = LostVolume { name, excluded: BTreeSet::new() };
                        affinity.lost_volume.get_or_insert(lost).excluded.extend(taken);
                    }
                }
            }
        }

        // The task needs a node that has all of its required volumes.
        affinity.nodes = match affinity.required_volumes.split_first() {
            None => unused,
            Some(((_, first), others)) => {
                let has_all = |node: &&NodeId| others.iter().all(|(_, nodes)| nodes.contains(node));
                first.iter().filter(has_all).copied().collect()
            }
        };

        // The task's other volumes may have narrowed an unclear choice down. If more nodes remain than the service can
        // use, the choice is still unclear, and the task gets no node.
        let is_shared = named_mounts(task).any(|(_, mount)| catalog.is_shared(mount));
        let usable_copies = if is_shared { 1 } else { choice::replicas(service) };
        if affinity.unclear.is_some() && affinity.nodes.len() > usable_copies {
            affinity.nodes.clear();
        }

        if service.fresh_volumes {
            affinity.required_volumes.clear();
        }
        if service.fresh_volumes || !matches!(service.mode, ServiceMode::Replicated { .. }) {
            affinity.lost_volume = None;
        }
        if let Some(lost) = &affinity.lost_volume {
            affinity.nodes.retain(|node| !lost.excluded.contains(node));
        }
        affinity
    }

    /// Keeps the task on the node that has the source of one of its bind mounts.
    pub(super) fn stay_with_bind_mount(&mut self, node: NodeId, source: &str) {
        let is_possible = !self.is_required() || self.nodes.contains(&node);
        self.nodes = if is_possible { vec![node] } else { Vec::new() };
        self.required_volumes.push((source.to_owned(), vec![node]));
        self.bind_source = Some(source.to_owned());
    }

    /// Returns whether the task must run on one of `self.nodes`, and has to wait if none of them
    /// can take it.
    pub(super) const fn is_required(&self) -> bool {
        !self.required_volumes.is_empty()
    }

    /// Returns a message that explains why the task cannot run on a node that has its volumes.
    /// `refusals` maps each node that the scheduler rejected to the reason.
    pub(super) fn explain(
        &self,
        cluster: &ClusterSnapshot<'_>,
        refusals: &BTreeMap<NodeId, String>,
        wakeup: &mut NextWakeup,
    ) -> String {
        let describe = |(volume, nodes): &(String, Vec<NodeId>)| {
            let nodes = nodes.iter().filter_map(|id| cluster.tables.nodes.get(*id));
            let nodes = nodes.map(|node| {
                let host = node.display_name();
                match (unavailability_reason(node, cluster.now, wakeup), refusals.get(&node.id)) {
                    (Some(reason), _) => {
                        format!("on node {host}, which {reason}{}", outage_hint(cluster.tables, volume, node.id))
                    }
                    (None, Some(refusal)) => format!("on node {host}: {refusal}"),
                    (None, None) => format!("on node {host}"),
                }
            });
            let places = nodes.collect::<Vec<_>>().join("; ");
            match self.bind_source.as_ref() == Some(volume) {
                true => format!("the bind mount {volume} is {places}"),
                false => format!("volume {volume:?} is {places}"),
            }
        };
        if self.nodes.is_empty() {
            if let Some(reason) = &self.unclear {
                return reason.clone();
            }
            let volumes: Vec<_> = self.required_volumes.iter().map(describe).collect();
            return format!("no node has all volumes of the task: {}", volumes.join(", "));
        }
        self.required_volumes.first().map(describe).unwrap_or_default()
    }
}

/// Explains why a task on a lost node has to wait for that node to return. Returns `None` if the
/// task need not wait: it uses no local volume, or the node is drained or was removed.
pub(super) fn outage(cluster: &ClusterSnapshot<'_>, task: &Task, wakeup: &mut NextWakeup) -> Option<String> {
    let node = cluster.tables.nodes.get(task.node_id?).filter(|node| node.spec.availability != Availability::Drain)?;
    let has_device = |name: &String| node.description.volume(name).is_some_and(|found| found.has_device);
    let volume = names(task).into_iter().find(|name| !has_device(name))?;
    let outage = describe_outage(node.status.since, cluster.now, wakeup);
    let hint = outage_hint(cluster.tables, &volume, node.id);
    Some(format!("volume {volume:?} is on node {}, which {outage}{hint}", node.display_name()))
}

/// Returns why a node takes no new tasks, or `None` if it does take them.
fn unavailability_reason(node: &Node, now: Timestamp, wakeup: &mut NextWakeup) -> Option<String> {
    match (node.status.state, node.spec.availability) {
        (NodeState::Down, _) => Some(describe_outage(node.status.since, now, wakeup)),
        (NodeState::Unknown, _) => Some("has not connected to a manager yet".to_owned()),
        (NodeState::Ready, Availability::Drain) => Some("is drained".to_owned()),
        (NodeState::Ready, Availability::Pause) => Some("is paused".to_owned()),
        (NodeState::Ready, Availability::Active) if node.is_moving_tasks() => Some("is being drained".to_owned()),
        (NodeState::Ready, Availability::Active) => node.is_rebooting().then(|| "is about to reboot".to_owned()),
    }
}

/// Describes how long a node has been down. Schedules another run of the orchestrator for the time
/// when this text becomes outdated.
fn describe_outage(since: Timestamp, now: Timestamp, wakeup: &mut NextWakeup) -> String {
    let outage = now.since(since);
    let (unit, name) = match outage {
        outage if outage < 2 * HOUR => (MINUTE, "min"),
        outage if outage < 2 * DAY => (HOUR, "h"),
        _ => (DAY, "days"),
    };
    let count = outage.as_secs() / unit.as_secs();
    wakeup.request(since.plus(Duration::from_secs((count + 1) * unit.as_secs())));
    if count == 0 { "is down".to_owned() } else { format!("has been down for {count} {name}") }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use skep_model::container::Mount;
    use skep_model::node::{NodeVolume, testing};
    use skep_model::service::{UpdateConfig, UpdateOrder, UpdateState};
    use skep_model::{ObjectKey, TaskId, TaskState};
    use skep_tables::{Action, Transaction};

    use super::super::tests::{World, replicated};
    use super::super::{Plan, plan};
    use super::*;

    /// Creates a simulated cluster with three nodes and a service whose tasks mount the volume
    /// `data`.
    fn world(replicas: u64) -> World {
        let mut spec = replicated(replicas);
        let mount = Mount { source: "data".into(), target: "/data".into(), ..Mount::default() };
        Arc::make_mut(&mut spec.task_template).container.mounts.push(mount);
        let mut world = World::new(3, spec);
        world.settle();
        world
    }

    impl World {
        /// Makes each node with a running task report that it has the volume `data`. Returns the
        /// node number of each running task, sorted.
        fn report_volumes(&mut self) -> Vec<u128> {
            let running = self.tables.tasks.iter().filter(|task| task.status.state == TaskState::Running);
            let mut nodes: Vec<_> = running.map(|task| u128::from_be_bytes(task.node_id.unwrap().to_bytes())).collect();
            nodes.sort_unstable();
            let volume = NodeVolume { name: "data".into(), created: self.now, ..NodeVolume::default() };
            for &number in &nodes {
                self.node(number, |node| node.description.volumes = vec![volume.clone()]);
            }
            nodes
        }

        fn remove_nodes(&mut self, numbers: &[u128]) {
            self.report_volumes();
            let mut transaction = Transaction::new(self.now);
            for &number in numbers {
                let node = self.tables.nodes.get(NodeId::from_u128(number)).unwrap();
                transaction.delete(ObjectKey::Node(node.id), node.meta.version);
            }
            self.write(transaction.actions);
            self.pass(Duration::from_secs(60));
        }

        fn add_node(&mut self, number: u128) {
            self.write(vec![Action::Create(testing::node(number).into())]);
            self.pass(Duration::from_secs(60));
        }

        /// Returns the reasons why tasks wait, one in each line.
        fn waiting(&self) -> String {
            let waiting = self.tables.tasks.iter().filter(|task| task.is_runnable() && !task.status.error.is_empty());
            waiting.map(|task| task.status.error.clone()).collect::<Vec<_>>().join("\n")
        }
    }

    /// Checks that the old and the new task never run at the same time during an update. Two
    /// database processes that write to the same volume would corrupt its files.
    #[test]
    fn two_tasks_never_use_the_same_volume_during_an_update() {
        let mut world = world(1);
        world.report_volumes();
        world.update(|spec| {
            spec.force_update = 1;
        });
        world.change(|service| {
            service.spec.update_config = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::ABSENT });
        });
        for _ in 0..40 {
            let Plan { transaction, .. } = plan(&world.tables, world.now, &mut TaskId::random);
            if !transaction.is_empty() {
                world.write(transaction.actions);
            }
            let wanted = world.tables.tasks.iter().filter(|task| task.desired_state == TaskState::Running);
            assert!(wanted.count() <= 1);
            world.work();
            world.now = world.now.plus(Duration::from_millis(500));
        }
        assert_eq!(world.update_state(), Some(UpdateState::Completed));
    }

    #[test]
    fn replica_stays_with_its_volume_during_updates() {
        let mut world = world(1);
        let home = world.report_volumes();
        for version in 1..=5 {
            world.update_to_version(version);
            world.pass(Duration::from_secs(20));
            assert_eq!(world.report_volumes(), home);
        }
    }

    #[test]
    fn replica_waits_for_the_node_of_its_volume_and_is_not_replaced() {
        let mut world = world(1);
        let home = world.report_volumes()[0];
        let now = world.now;
        world.node(home, |node| {
            node.status.state = NodeState::Down;
            node.status.since = now;
        });
        world.settle();
        assert_eq!(world.waiting(), format!("volume \"data\" is on node n{home}, which is down"));
        world.pass(Duration::from_secs(190));
        assert!(world.waiting().ends_with("which has been down for 3 min"), "{}", world.waiting());

        world.node(home, |node| node.status.state = NodeState::Ready);
        world.pass(Duration::from_secs(60));
        assert_eq!(world.report_volumes(), [home]);
        assert_eq!(world.created_tasks(), 1);
    }

    #[test]
    fn replica_only_leaves_a_drained_node_if_it_may_start_with_a_fresh_volume() {
        let mut world = world(1);
        let home = world.report_volumes()[0];
        world.node(home, |node| node.spec.availability = Availability::Drain);
        world.settle();
        assert!(world.waiting().ends_with("which is drained"), "{}", world.waiting());

        world.change(|service| service.spec.fresh_volumes = true);
        world.settle();
        assert_matches!(world.report_volumes()[..], [node] if node != home);
    }

    #[test]
    fn each_replica_gets_its_own_volume_while_there_are_enough_nodes() {
        let mut world = world(1);
        world.report_volumes();
        // Returns the node of each replica.
        let scale = |world: &mut World, replicas| {
            world.change(|service| service.spec.mode = ServiceMode::Replicated { replicas });
            world.settle();
            world.report_volumes()
        };
        assert_eq!(scale(&mut world, 3), [1, 2, 3]);
        assert_eq!(scale(&mut world, 5).len(), 5);
        assert_eq!(scale(&mut world, 0).len(), 0);
        assert_eq!(scale(&mut world, 3), [1, 2, 3]);
    }

    #[test]
    fn scaling_down_keeps_the_first_replica_even_if_it_does_not_run() {
        let mut world = world(1);
        let home = world.report_volumes();
        world.change(|service| service.spec.mode = ServiceMode::Replicated { replicas: 2 });
        world.settle();
        world.report_volumes();

        // Replica 1 has the original data, but waits for its node when the service is scaled down.
        world.node(home[0], |node| node.spec.availability = Availability::Drain);
        world.settle();
        world.change(|service| service.spec.mode = ServiceMode::Replicated { replicas: 1 });
        world.settle();
        world.node(home[0], |node| node.spec.availability = Availability::Active);
        world.pass(Duration::from_secs(60));
        assert_eq!(world.report_volumes(), home);
    }

    #[test]
    fn new_service_uses_an_existing_volume() {
        for number in 1..=3 {
            let mut world = world(0);
            let volume = NodeVolume { name: "data".into(), created: world.now, ..NodeVolume::default() };
            world.node(number, |node| node.description.volumes = vec![volume]);
            world.change(|service| service.spec.mode = ServiceMode::Replicated { replicas: 1 });
            world.settle();
            assert_eq!(world.report_volumes(), [number]);
        }
    }

    #[test]
    fn replica_of_a_removed_node_waits_for_a_volume_of_its_own() {
        let mut world = world(3);
        world.remove_nodes(&[2, 3]);
        assert_eq!(world.running(), "n1:1");
        assert!(world.waiting().contains("was on a removed node"), "{}", world.waiting());
        world.add_node(4);
        assert_eq!(world.running(), "n1:1 n4:1");
        world.change(|service| service.spec.fresh_volumes = true);
        world.settle();
        assert_eq!(world.report_volumes().len(), 3);
    }

    #[test]
    fn lost_volume_is_remembered_beyond_the_history_limit() {
        let mut world = world(3);
        world.remove_nodes(&[3]);
        let waiting = Task::clone(world.tables.tasks.iter().find(|task| task.node_id.is_none()).unwrap());
        // Push the task that ran on the removed node out of the history. The replica must still wait.
        for _ in 0..6 {
            let mut ended = Task { id: TaskId::random(), desired_state: TaskState::Shutdown, ..waiting.clone() };
            ended.status.state = TaskState::Shutdown;
            world.write(vec![Action::Create(ended.into())]);
        }
        world.pass(Duration::from_secs(60));
        assert_eq!(world.running(), "n1:1 n2:1");
    }

    #[test]
    fn replicas_that_shared_a_volume_on_a_removed_node_share_one_again() {
        let mut world = world(6);
        world.remove_nodes(&[3]);
        assert_eq!(world.running(), "n1:3 n2:3");
    }
}
