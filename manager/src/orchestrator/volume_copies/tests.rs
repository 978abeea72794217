//! Tests which copy of the volume `data` services get, with the commands that users send.

use std::sync::Arc;

use skep_model::container::Mount;
use skep_model::node::NodeVolume;
use skep_model::{Availability, NodeState, TaskState};
use skep_raft_store::Action;

use super::super::tests::{World, replicated};
use super::*;
use crate::control::{Command, RequestId, ServiceChange, change};

/// Returns three nodes without volumes.
fn cluster() -> World {
    let mut world = World::new(3, replicated(0));
    world.write(vec![Action::Create(crate::fixtures::cluster().into())]);
    world
}

fn spec(name: &str, replicas: u64, node: Option<u128>) -> ServiceSpec {
    let mut spec = ServiceSpec { name: name.into(), ..replicated(replicas) };
    let task = Arc::make_mut(&mut spec.task_template);
    task.container.image = "db".into();
    task.container.mounts.push(Mount { source: "data".into(), target: "/data".into(), ..Mount::default() });
    task.placement.constraints.extend(node.map(|number| format!("node.hostname==n{number}")));
    spec
}

impl World {
    /// Executes a command, and lets the nodes create the volumes of their tasks.
    fn execute(&mut self, command: Command) -> Result<(), String> {
        let changed = change(&self.tables, &crate::quorum::Quorum::default(), RequestId::random(), command, self.now);
        self.write(changed.map_err(|error| error.message)?.0.actions);
        self.settle();
        self.slots().into_iter().for_each(|number| self.create_volume(number));
        self.settle();
        Ok(())
    }

    fn create_volume(&mut self, number: u128) {
        let volume = NodeVolume { name: "data".into(), created: self.now, has_device: false };
        self.node(number, |node| node.description.volumes = vec![volume]);
    }

    /// Returns the node numbers of the running tasks, in the order of their slots.
    fn slots(&self) -> Vec<u128> {
        let running = self.tables.tasks.iter().filter(|task| task.status.state == TaskState::Running);
        let nodes: BTreeMap<_, _> = running.map(|task| ((task.slot, task.id), task.node_id.unwrap())).collect();
        nodes.into_values().map(|node| u128::from_be_bytes(node.to_bytes())).collect()
    }

    fn up(&mut self, name: &str, replicas: u64, node: Option<u128>) -> Result<Vec<u128>, String> {
        self.execute(Command::CreateService { spec: spec(name, replicas, node) }).map(|()| self.slots())
    }

    fn down(&mut self, name: &str) {
        self.execute(Command::RemoveService { id: self.tables.services.by_name(name).unwrap().id }).unwrap();
    }

    fn scale(&mut self, name: &str, replicas: u64) -> Vec<u128> {
        let service = self.tables.services.by_name(name).unwrap();
        let spec = ServiceSpec { mode: ServiceMode::Replicated { replicas }, ..service.spec.clone() };
        let (id, version, change) = (service.id, service.meta.version, ServiceChange::Spec(Box::new(spec)));
        self.execute(Command::UpdateService { id, version, change }).unwrap();
        self.slots()
    }

    fn remove_node(&mut self, number: u128, force: bool) -> Result<(), String> {
        self.node(number, |node| node.status.state = NodeState::Down);
        self.execute(Command::RemoveNode { id: NodeId::from_u128(number), force })
    }

    /// Runs `db` on node `old`, then on a copy of its volume on node `new`, and removes it.
    fn move_by_hand(&mut self, old: u128, new: u128) {
        for number in [old, new] {
            self.create_volume(number);
            assert_eq!(self.up("db", 1, Some(number)), Ok(vec![number]));
            self.down("db");
        }
    }
}

#[test]
fn service_starts_on_the_copy_that_was_used_last() {
    for (old, new, name) in [(1, 2, "db"), (3, 1, "db"), (1, 3, "renamed")] {
        let mut world = cluster();
        world.move_by_hand(old, new);
        let refused = world.up(name, 1, Some(old)).unwrap_err();
        assert!(refused.contains(&format!("is on node n{new}")), "{refused}");
        assert_eq!(world.up(name, 1, None), Ok(vec![new]));
        world.scale(name, 0);
        assert_eq!(world.scale(name, 1), [new]);
    }
}

#[test]
fn service_follows_a_move_that_happened_under_another_name() {
    let mut world = cluster();
    world.up("db", 1, Some(1)).unwrap();
    world.down("db");
    world.create_volume(2);
    world.up("renamed", 1, Some(2)).unwrap();
    world.down("renamed");
    assert_eq!(world.up("db", 1, None), Ok(vec![2]));
}

#[test]
fn service_waits_for_the_node_with_the_latest_copy() {
    let mut world = cluster();
    world.move_by_hand(1, 2);
    world.node(2, |node| node.spec.availability = Availability::Drain);
    assert_eq!(world.up("db", 1, None), Ok(vec![]));
    world.node(2, |node| node.spec.availability = Availability::Active);
    world.settle();
    assert_eq!(world.slots(), [2]);
}

#[test]
fn older_copy_is_not_used_when_the_latest_is_gone() {
    let mut world = cluster();
    world.move_by_hand(1, 2);
    world.up("db", 1, None).unwrap();
    world.remove_node(2, true).unwrap();
    assert_eq!(world.running(), "");
    assert!(world.tables.tasks.iter().any(|task| task.status.error.contains("only older ones remain, on n1")));
    world.create_volume(3);
    world.settle();
    assert_eq!(world.running(), "n3:1", "the restored backup is used");
}

#[test]
fn copies_that_no_service_has_used_are_listed() {
    let mut world = cluster();
    world.create_volume(1);
    world.create_volume(3);
    let refused = world.up("db", 1, None).unwrap_err();
    assert!(refused.contains("is on nodes n1, n3"), "{refused}");
    assert_eq!(world.up("db", 2, None), Ok(vec![1, 3]));
}

#[test]
fn replicas_return_to_their_own_copies() {
    let mut world = cluster();
    world.create_volume(3);
    world.up("db", 1, None).unwrap();
    let before = world.scale("db", 3);
    world.down("db");
    assert_eq!(world.up("db", 3, None), Ok(before));
    let kept = world.scale("db", 1);
    world.down("db");
    assert_eq!(world.up("db", 1, None), Ok(kept));
}

#[test]
fn empty_copies_of_a_global_service_are_not_taken_for_the_data() {
    let mut world = cluster();
    world.up("db", 1, Some(2)).unwrap();
    world.down("db");
    let backup = ServiceSpec { mode: ServiceMode::Global, ..spec("backup", 1, None) };
    world.execute(Command::CreateService { spec: backup }).unwrap();
    world.down("backup");
    assert_eq!(world.up("renamed", 1, None), Ok(vec![2]));
}

#[test]
fn node_with_the_data_of_a_service_is_only_removed_by_force() {
    let stops: [fn(&mut World); 4] = [
        |_| {},
        |world| world.node(2, |node| node.spec.availability = Availability::Drain),
        |world| assert!(world.scale("db", 0).is_empty()),
        |world| world.down("db"),
    ];
    for stop in stops {
        let mut world = cluster();
        world.move_by_hand(1, 2);
        world.up("db", 1, None).unwrap();
        stop(&mut world);
        world.settle();
        world.remove_node(1, false).unwrap();
        let refused = world.remove_node(2, false).unwrap_err();
        assert!(refused.contains("data (of db)"), "{refused}");
        world.remove_node(2, true).unwrap();
        let lost = &world.tables.cluster().unwrap().lost_volumes;
        assert_eq!(lost.iter().map(|lost| (&*lost.volume, &*lost.node)).collect::<Vec<_>>(), [("data", "n2")]);
    }
}
