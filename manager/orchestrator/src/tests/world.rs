//! A simulated cluster with one service, whose workers carry out the orchestrator's plans.
//!
//! The tests of `skep-manager-core` include this file, too, and give it their own planner.

#![allow(dead_code, reason = "each of the two crates uses a part")]

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::ServiceMode;
use skep_model::managed_volume::VolumeSharing;
use skep_model::node::testing;
use skep_model::service::{UpdateConfig, UpdateState};
use skep_model::{NodeId, NodeState, Service, ServiceId, ServiceSpec, Task, TaskId, TaskSpec, TaskState, Timestamp};
use skep_tables::{Action, Tables};

use super::{Plan, Planner, check_transaction, new_planner};

/// The simulated cluster: its state and its clock.
pub(crate) struct World {
    pub(crate) tables: Tables,
    pub(crate) now: Timestamp,
    index: u64,
    pub(crate) planner: Planner,
    /// The number in the ID of the last task that was created. It starts at 1, so the first task has the ID 2.
    pub(crate) next_task: u128,
    /// A function that returns the next state of a running task. Tests set it to make tasks fail or
    /// complete.
    pub(crate) outcome: fn(&Task) -> TaskState,
    /// A function that completes the report of a task that has begun to run.
    pub(crate) on_start: fn(&mut Task),
}

const SERVICE: ServiceId = ServiceId::from_u128(1);

impl World {
    /// Creates a cluster with the nodes `n1`, `n2` and so on, and one service. The service has no tasks until the first
    /// [`settle`](Self::settle).
    pub(crate) fn new(nodes: u128, spec: ServiceSpec) -> Self {
        let mut world = Self {
            tables: Tables::default(),
            now: Timestamp::from_nanos(1_000_000_000_000_000),
            index: 0,
            planner: new_planner(),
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

    /// Applies a transaction, and asserts that it breaks none of the rules for applications and shared volumes.
    pub(crate) fn write(&mut self, actions: Vec<Action>) {
        self.index += 1;
        let transaction = skep_tables::Transaction { at: self.now, actions };
        // The store would refuse such a transaction.
        check_transaction(&self.tables, &transaction).unwrap();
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

    /// Acts as the workers: moves each task on a ready node one step towards its desired state. Returns whether a task
    /// has changed.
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

    /// Changes the stored service directly, without starting an update.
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
                operation: None,
                parent: None,
                state: UpdateState::Updating,
                started_at: now,
                completed_at: None,
                message: String::new(),
                blocker: None,
                is_automatic_rollback: false,
            });
        });
    }

    /// Changes the node with this number.
    pub(crate) fn node(&mut self, number: u128, change: impl FnOnce(&mut skep_model::Node)) {
        let mut node = self.tables.nodes.get(NodeId::from_u128(number)).unwrap().as_ref().clone();
        change(&mut node);
        self.write(vec![Action::Update(node.into())]);
    }

    /// Returns the number of running tasks on each node. `"n1:2 n2:1"` means two tasks on node 1, one on node 2, and
    /// none on other nodes. Tasks that are being stopped do not count.
    pub(crate) fn running(&self) -> String {
        let mut counts: BTreeMap<u128, usize> = BTreeMap::new();
        for task in self.live_tasks().filter(|task| task.status.state == TaskState::Running) {
            *counts.entry(task.node_id.map_or(0, |node| u128::from_be_bytes(node.to_bytes()))).or_default() += 1;
        }
        let texts: Vec<_> = counts.iter().map(|(node, count)| format!("n{node}:{count}")).collect();
        texts.join(" ")
    }

    /// Returns the tasks that run or are going to run.
    pub(crate) fn live_tasks(&self) -> impl Iterator<Item = &Task> {
        self.tables.tasks.iter().map(AsRef::as_ref).filter(|task: &&Task| task.is_runnable())
    }

    /// Returns the number of tasks that the orchestrator has created, including those that it has deleted again.
    pub(crate) const fn created_tasks(&self) -> u128 {
        self.next_task - 1
    }

    /// Starts an update to a new *version* of the service. A version is a value of `force_update`, which starts at 0.
    pub(crate) fn update_to_version(&mut self, version: u64) {
        self.update(|spec| spec.force_update = version);
    }

    /// Returns the number of live tasks with this version.
    pub(crate) fn count_version(&self, version: u64) -> usize {
        self.live_tasks().filter(|task| task.spec.force_update == version).count()
    }

    /// Makes all running tasks fail once. Their replacements will run.
    pub(crate) fn fail_running_tasks(&mut self) {
        self.outcome = |_| TaskState::Failed;
        self.settle();
        self.outcome = |_| TaskState::Running;
    }

    pub(crate) fn set_clock_back(&mut self, by: Duration) {
        self.now = Timestamp::from_nanos(self.now.as_nanos() - i64::try_from(by.as_nanos()).unwrap());
    }

    pub(crate) fn update_state(&self) -> Option<UpdateState> {
        self.service().update_status.as_ref().map(|status| status.state)
    }
}

/// Returns the seeds of a randomized test. `SKEP_TEST_RUNS` overrides their number, and
/// `SKEP_TEST_SEED` sets the first one.
pub(crate) fn seeds(count: u64) -> std::ops::Range<u64> {
    let variable = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = variable("SKEP_TEST_SEED", 0);
    first..first + variable("SKEP_TEST_RUNS", count)
}

pub(crate) fn replicated(replicas: u64) -> ServiceSpec {
    ServiceSpec { name: "web".into(), mode: ServiceMode::Replicated { replicas }, ..ServiceSpec::default() }
}

/// Returns a replicated service with an image, and with this configuration for its updates.
pub(crate) fn with_update(replicas: u64, config: UpdateConfig) -> ServiceSpec {
    let mut spec = ServiceSpec { update_config: Some(config), ..replicated(replicas) };
    std::sync::Arc::make_mut(&mut spec.task_template).container.image = "web".into();
    spec
}
