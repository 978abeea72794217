//! Tests volumes with the commands that users send, and nodes that follow their orders at once.

mod backup_plans;
mod backups;
mod collisions;
mod conditions;
mod copies;
mod directories;
mod joint_pause;
mod moves;
mod rehearsals;
mod remedies;
mod reverted;
mod sharing;
mod target;
mod temporary;
mod trash;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_model::backup::Backup;
use skep_model::container::Mount;
use skep_model::managed_volume::{CopyReport, CopyState};
use skep_model::node::{DrainOptions, NodeVolume};
use skep_model::work::{Action as WorkAction, CopyOrder, Work, WorkError, WorkOutput, WorkResult};
use skep_model::{CopyId, ManagedVolume, NodeDescription, NodeId, NodeState, ServiceMode, ServiceSpec, TaskState};
use skep_tables::Action;

use super::{VolumeCommand, orders};
use crate::control::{Command, RequestId, change};
use crate::services::service::ServiceChange;
use crate::services::tests::{World, replicated};

const SECOND: Duration = Duration::from_secs(1);

const fn node(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn spec(name: &str, replicas: u64, node: Option<u128>) -> ServiceSpec {
    let mut spec = ServiceSpec { name: name.into(), ..replicated(replicas) };
    let task = Arc::make_mut(&mut spec.task_template);
    task.container.image = "db".into();
    task.container.mounts.push(Mount { source: "data".into(), target: "/data".into(), ..Mount::default() });
    task.placement.constraints.extend(node.map(|number| format!("node.hostname==n{number}")));
    spec
}

/// Returns a service that writes to the volumes `data` and `log`.
fn with_log(mut spec: ServiceSpec) -> ServiceSpec {
    let log = Mount { source: "log".into(), target: "/log".into(), ..Mount::default() };
    Arc::make_mut(&mut spec.task_template).container.mounts.push(log);
    spec
}

/// Three nodes, of which the first is a manager.
struct Lab {
    world: World,
    /// Returns the error with which work fails, if any.
    error: fn(&Work, &World) -> Option<WorkError>,
    /// Whether the nodes take forever for their work.
    is_slow: bool,
    repository: Vec<Backup>,
}

impl Lab {
    fn new() -> Self {
        let mut world = World::new(3, replicated(0));
        world.write(vec![Action::Create(skep_model::fixtures::cluster().into())]);
        for number in 1..=3 {
            world.node(number, |node| node.status.addr = format!("10.0.0.{number}"));
            world.node(number, |node| node.takes_standby_copies = true);
        }
        world.node(1, |node| node.raft = Some(skep_model::node::RaftMember { raft_id: 1, addr: String::new() }));
        world.node(1, |node| node.spec.role = skep_model::NodeRole::Manager);
        Self { world, error: |_, _| None, is_slow: false, repository: Vec::new() }
    }

    fn execute(&mut self, command: Command) -> Result<(), String> {
        let (tables, quorum) = (&self.world.tables, crate::nodes::quorum::Quorum::default());
        let changed =
            change(tables, &quorum, RequestId::random(), skep_model::user::Principal::Root, command, self.world.now);
        self.world.write(changed.map_err(|error| error.message)?.0.actions);
        self.settle();
        Ok(())
    }

    fn run(&mut self, command: VolumeCommand) -> Result<(), String> {
        self.execute(Command::Volumes { command })
    }

    /// Drains a node with the flags of `skep node drain`.
    fn drain(&mut self, number: u128, flags: &str) -> Result<(), String> {
        let (move_volumes, force) = (flags.contains("--move-volumes"), flags.contains("--force"));
        let options = DrainOptions { move_volumes, force, ..DrainOptions::DEFAULT };
        self.execute(Command::DrainNode { id: node(number), options })
    }

    fn settle(&mut self) {
        for _ in 0..100 {
            self.world.settle();
            let before = self.world.tables.index;
            let (drain, _) = crate::nodes::drain::plan(&self.world.tables, self.world.now);
            if !drain.is_empty() {
                self.world.write(drain.actions);
            }
            let (mut removal, _) =
                crate::nodes::node_removal::plan(&self.world.tables, &Default::default(), self.world.now);
            if let Some(node) = crate::nodes::node_removal::awaiting_log_handover(&self.world.tables, self.world.now)
                && removal.is_empty()
            {
                crate::nodes::node::end_log_handover(&self.world.tables, &mut removal, node.id, None);
            }
            if !removal.is_empty() {
                self.world.write(removal.actions);
            }
            let ready = self.world.tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready);
            ready.map(|node| node.id).collect::<Vec<_>>().into_iter().for_each(|node| self.follow_orders(node));
            if self.world.tables.index == before {
                return;
            }
        }
        panic!("the nodes never stop getting orders");
    }

    /// Advances the clock in steps of `step`.
    fn pass_in(&mut self, time: Duration, step: Duration) {
        for _ in 0..time.as_secs() / step.as_secs() {
            self.world.now = self.world.now.plus(step);
            self.settle();
        }
    }

    fn pass(&mut self, seconds: u32) {
        self.pass_in(SECOND * seconds, SECOND);
    }

    fn follow_orders(&mut self, id: NodeId) {
        let orders = orders::of_node(&self.world.tables, id);
        let before = self.world.tables.nodes.get(id).unwrap().description.clone();
        let mut description = before.clone();
        description.copies.retain(|report| !report.is_deleted || orders.copies.iter().any(|it| it.id == report.id));
        orders.copies.iter().for_each(|order| apply(&mut description, order));
        if description != before {
            self.world.node(u128::from_be_bytes(id.to_bytes()), |node| node.description = description);
        }
        for work in orders.work.iter().filter(|_| !self.is_slow).collect::<Vec<_>>() {
            let outcome = (self.error)(work, &self.world).map_or_else(|| Ok(self.output(&work.action)), Err);
            let result = WorkResult { id: work.id, outcome };
            let transaction = orders::record_result(&self.world.tables, id, result, self.world.now);
            if !transaction.is_empty() {
                self.world.write(transaction.actions);
            }
        }
    }

    fn output(&mut self, action: &WorkAction) -> WorkOutput {
        let planned = match action {
            WorkAction::BackUp { copies, .. } => copies.iter().map(|(_, backup)| backup.clone()).collect(),
            WorkAction::BackUpCluster { .. } => vec![Backup::default()],
            WorkAction::Prune { snapshots, .. } => {
                self.repository.retain(|backup| !snapshots.contains(&backup.snapshot));
                Vec::new()
            }
            _ => Vec::new(),
        };
        let made = planned.into_iter().map(|it| Backup { snapshot: format!("{:0<64x}", rand::random::<u128>()), ..it });
        let made: Vec<_> = made.collect();
        self.repository.extend(made.clone());
        WorkOutput { backups: if made.is_empty() { self.repository.clone() } else { made }, ..WorkOutput::default() }
    }

    /// Creates the volume `data` on a node, as `docker volume create` does.
    fn create_by_hand(&mut self, number: u128) {
        let volume = NodeVolume { name: "data".into(), created: self.world.now, ..NodeVolume::default() };
        self.world.node(number, |node| node.description.volumes = vec![volume]);
        self.settle();
    }

    fn set_state(&mut self, number: u128, state: NodeState) {
        let now = self.world.now;
        self.world.node(number, |node| (node.status.state, node.status.since) = (state, now));
        self.settle();
    }

    /// Returns the node numbers of the running tasks, in the order of their slots.
    fn slots(&self) -> Vec<u128> {
        let running =
            self.world.tables.tasks.iter().filter(|it| it.is_runnable() && it.status.state == TaskState::Running);
        let nodes: BTreeMap<_, _> = running.map(|task| ((task.slot, task.id), task.node_id.unwrap())).collect();
        nodes.into_values().map(|node| u128::from_be_bytes(node.to_bytes())).collect()
    }

    /// Describes the copies of a volume: `n1:Current n2:Standby`.
    fn copies(&self, name: &str) -> String {
        let copies = super::catalog::stored(&self.world.tables, name).into_iter().flat_map(|volume| &volume.copies);
        let mut texts: Vec<_> = copies.map(|copy| format!("{}:{:?}", copy.node_name, copy.state)).collect();
        texts.sort();
        texts.join(" ")
    }

    /// Returns the reasons of waiting tasks, the errors of operations, and the cluster's problems.
    fn messages(&self) -> String {
        let tables = &self.world.tables;
        let waiting = tables.tasks.iter().filter(|task| task.is_runnable()).map(|task| task.status.error.clone());
        let failed = tables.volume_operations.iter().map(|operation| operation.message.clone());
        let problems = super::problems(tables, self.world.now);
        let all = waiting.chain(failed).chain(problems.iter().map(crate::problems::tests::checked_text));
        all.filter(|message| !message.is_empty()).collect::<Vec<_>>().join("\n")
    }

    #[track_caller]
    fn check(&self, slots: &[u128], copies: &str, message: &str) {
        let messages = self.messages();
        assert_eq!((self.slots().as_slice(), self.copies("data").as_str()), (slots, copies), "{messages}");
        assert!(messages.contains(message) && messages.is_empty() == message.is_empty(), "{messages}");
    }

    fn create(&mut self, spec: ServiceSpec) -> Result<Vec<u128>, String> {
        self.execute(Command::CreateService { application: None, spec }).map(|()| self.slots())
    }

    fn up(&mut self, name: &str, replicas: u64, node: Option<u128>) -> Result<Vec<u128>, String> {
        self.create(spec(name, replicas, node))
    }

    /// Starts a service on node 2, without a constraint that would keep it there.
    fn with(spec: ServiceSpec) -> Self {
        let mut lab = Self::new();
        lab.create_by_hand(2);
        assert_eq!(lab.create(spec), Ok(vec![2]));
        lab
    }

    fn down(&mut self, name: &str) {
        self.execute(Command::RemoveService { id: self.world.tables.services.by_name(name).unwrap().id }).unwrap();
    }

    fn scale(&mut self, name: &str, replicas: u64) -> Vec<u128> {
        let service = self.world.tables.services.by_name(name).unwrap();
        let spec = ServiceSpec { mode: ServiceMode::Replicated { replicas }, ..service.spec.clone() };
        let (id, version, change) = (service.id, service.meta.version, ServiceChange::Spec(Box::new(spec)));
        self.execute(Command::UpdateService { id, version, change }).unwrap();
        self.slots()
    }

    fn remove_node(&mut self, number: u128, discards_data: bool) -> Result<(), String> {
        self.set_state(number, NodeState::Down);
        if !discards_data {
            return self.execute(Command::RemoveNode { id: node(number), force: true });
        }
        let tables = &self.world.tables;
        let mut tx = skep_tables::Transaction::new(self.world.now);
        crate::nodes::node::delete(tables, &mut tx, tables.nodes.get(node(number)).unwrap()).unwrap();
        self.world.write(tx.actions);
        self.settle();
        Ok(())
    }

    fn remove_volume(&mut self, copies: super::CopySelection) -> Result<(), String> {
        self.run(VolumeCommand::Remove { volumes: vec!["data".into()], copies, now: true })
    }

    fn volume(&self, name: &str) -> &ManagedVolume {
        super::catalog::stored(&self.world.tables, name).unwrap()
    }

    fn current(&self) -> CopyId {
        self.volume("data").copies_in(CopyState::Current).next().unwrap().id
    }

    fn update(&mut self, change: ServiceChange) {
        let service = self.world.tables.services.by_name("db").unwrap();
        self.execute(Command::UpdateService { id: service.id, version: service.meta.version, change }).unwrap();
        self.pass(20);
    }

    fn move_to(&mut self, number: u128) -> Result<(), String> {
        self.run(VolumeCommand::Move { volume: "data".into(), from: None, to: node(number), rate: Default::default() })
    }
}

fn apply(node: &mut NodeDescription, order: &CopyOrder) {
    let is_known = node.copies.iter().any(|report| report.id == order.id);
    let is_it =
        |it: &NodeVolume| it.copy == Some(order.id) || order.is_unconfirmed && !is_known && it.name == order.volume;
    let created = node.volumes.iter().find(|volume| is_it(volume)).map(|volume| volume.created).unwrap_or_default();
    node.volumes.retain(|volume| !is_it(volume));
    if order.state == CopyState::Current {
        let name = order.volume.clone();
        node.volumes.push(NodeVolume { name, created, copy: Some(order.id), ..NodeVolume::default() });
    }
    let before = node.copies.iter().find(|report| report.id == order.id).cloned();
    let before = before.unwrap_or_else(|| CopyReport::new(order.id));
    node.copies.retain(|report| report.id != order.id);
    let is_removed = before.is_removed && order.state == CopyState::Current;
    node.copies.push(CopyReport { is_deleted: order.state == CopyState::Deleted, is_removed, ..before });
    node.copies.sort_by_key(|report| report.id);
    node.volumes.sort_by(|a, b| a.name.cmp(&b.name));
}
