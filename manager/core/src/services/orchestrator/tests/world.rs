//! A simulated cluster with one service, whose workers carry out the orchestrator's plans.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::managed_volume::VolumeSharing;
use skep_model::node::testing;
use skep_model::service::UpdateState;
use skep_model::{NodeId, NodeState, Service, ServiceId, ServiceSpec, Task, TaskId, TaskSpec, TaskState, Timestamp};
use skep_tables::{Action, Tables};

use crate::services::orchestrator::{Plan, Planner};

/// The simulated cluster: its state and its clock.
pub(crate) struct World {
    pub(crate) tables: Tables,
    pub(crate) now: Timestamp,
    index: u64,
    pub(crate) planner: Planner,
    pub(crate) next_task: u128,
    /// A function that returns the next state of a running task. Tests set it to make tasks fail or
    /// complete.
    pub(crate) outcome: fn(&Task) -> TaskState,
    /// A function that completes the report of a task that has begun to run.
    pub(crate) on_start: fn(&mut Task),
}

const SERVICE: ServiceId = ServiceId::from_u128(1);

impl World {
    pub(crate) fn new(nodes: u128, spec: ServiceSpec) -> Self {
        let mut world = Self {
            tables: Tables::default(),
            now: Timestamp::from_nanos(1_000_000_000_000_000),
            index: 0,
            planner: Planner::default(),
            next_task: 1,
            outcome: |_| TaskState::Running,
            on_start: |_| {},
        };
        for number in 1..=nodes {
            world.write(vec![Action::Create(testing::node(number).into())]);
        }
        let service = Service::new(SERVICE, skep_model::Owner::Cluster, spec, world.now);
        world.write(vec![Action::Create(service.into())]);
        world
    }

    pub(crate) fn write(&mut self, actions: Vec<Action>) {
        self.index += 1;
        let transaction = skep_tables::Transaction { at: self.now, actions };
        // The store would refuse such a transaction.
        crate::access::confinement::check(&self.tables, &transaction).unwrap();
        self.tables.apply_for_test(self.index, transaction).unwrap();
        for volume in self.tables.managed_volumes.iter().filter(|volume| volume.sharing == VolumeSharing::Shared) {
            assert!(!volume.is_split(), "{volume:#?}");
        }
    }

    /// Runs the orchestrator and the workers until nothing changes any more. Returns the time of
    /// the next run that the orchestrator asks for.
    pub(crate) fn settle(&mut self) -> Option<Timestamp> {
        for _ in 0..200 {
            let mut next_task = self.next_task;
            let Plan { transaction, next_run } = self.planner.plan_and_verify(&self.tables, self.now, &mut || {
                next_task += 1;
                TaskId::from_u128(next_task)
            });
            self.next_task = next_task;
            let planned = !transaction.is_empty();
            if planned {
                self.write(transaction.actions);
            }
            if !self.work() && !planned {
                return next_run;
            }
        }
        panic!("the orchestrator never stops making changes");
    }

    /// Moves each task to its next state. Returns whether anything has changed.
    pub(crate) fn work(&mut self) -> bool {
        let mut actions = Vec::new();
        for task in self.tables.tasks.iter() {
            let Some(node) = task.node_id.and_then(|node| self.tables.nodes.get(node)) else { continue };
            if node.status.state != NodeState::Ready {
                continue;
            }
            let state = task.status.state;
            let next = match task.desired_state {
                _ if state.is_terminal() || state < TaskState::Assigned => continue,
                TaskState::Ready if state < TaskState::Ready => TaskState::Ready,
                TaskState::Running | TaskState::Complete if state < TaskState::Running => TaskState::Running,
                TaskState::Running | TaskState::Complete => (self.outcome)(task),
                desired if !desired.is_wanted() => TaskState::Shutdown,
                _ => continue,
            };
            if next == state {
                continue;
            }
            let mut task = (**task).clone();
            task.status.state = next;
            task.status.timestamp = self.now;
            if next == TaskState::Running {
                task.running_since = Some(self.now);
                (self.on_start)(&mut task);
            }
            if task.status.state != state {
                actions.push(Action::Update(task.into()));
            }
        }
        let busy = !actions.is_empty();
        if busy {
            self.write(actions);
        }
        busy
    }

    /// Advances the simulated clock by `time`, and runs the orchestrator at each wake-up time that
    /// it requests on the way.
    pub(crate) fn pass(&mut self, time: Duration) {
        let end = self.now.plus(time);
        while let Some(at) = self.settle().filter(|&at| at <= end) {
            self.now = at.max(self.now.plus(Duration::from_nanos(1)));
        }
        self.now = end;
        self.settle();
    }

    pub(crate) fn service(&self) -> &Service {
        self.tables.services.get(SERVICE).unwrap()
    }

    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Service)) {
        let mut service = self.service().clone();
        change(&mut service);
        self.write(vec![Action::Update(service.into())]);
    }

    /// Changes the task template like `service update`, and starts an update.
    pub(crate) fn update(&mut self, change: impl FnOnce(&mut TaskSpec)) {
        let now = self.now;
        self.change(|service| {
            let mut spec = service.spec.clone();
            change(std::sync::Arc::make_mut(&mut spec.task_template));
            service.awaits_dependencies = !spec.depends_on.is_empty();
            service.previous_spec = Some(std::mem::replace(&mut service.spec, spec));
            service.update_status = Some(skep_model::service::UpdateStatus {
                state: UpdateState::Updating,
                started_at: now,
                completed_at: None,
                message: String::new(),
                obstacle: None,
                is_automatic_rollback: false,
            });
        });
    }

    pub(crate) fn node(&mut self, number: u128, change: impl FnOnce(&mut skep_model::Node)) {
        let mut node = self.tables.nodes.get(NodeId::from_u128(number)).unwrap().as_ref().clone();
        change(&mut node);
        self.write(vec![Action::Update(node.into())]);
    }

    /// Returns the number of running tasks on each node: `n1:2 n2:1`.
    pub(crate) fn running(&self) -> String {
        let mut counts: BTreeMap<u128, usize> = BTreeMap::new();
        for task in
            self.tables.tasks.iter().filter(|task| task.is_runnable() && task.status.state == TaskState::Running)
        {
            *counts.entry(task.node_id.map_or(0, |node| u128::from_be_bytes(node.to_bytes()))).or_default() += 1;
        }
        let texts: Vec<_> = counts.iter().map(|(node, count)| format!("n{node}:{count}")).collect();
        texts.join(" ")
    }

    pub(crate) fn update_state(&self) -> Option<UpdateState> {
        self.service().update_status.as_ref().map(|status| status.state)
    }
}
