//! Applies random changes to a service and its nodes, and checks that updates never stop more tasks
//! than configured, and that every update ends.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use skep_model::service::{FailureAction, UpdateConfig, UpdateOrder, UpdateState};
use skep_model::task::Slot;
use skep_model::units::Nanos;
use skep_model::{Availability, NodeId, NodeState, ServiceMode, Task, TaskId, TaskState};
use skep_tables::Action;

use super::{World, seeds, with_update};
use crate::control::{Command, RequestId, change};
use crate::services::service::ServiceChange;
use skep_orchestrator::Plan;

const NODES: u128 = 4;
const SEEDS: u64 = 80;
const STEPS: u32 = 400;

/// The behavior of tasks of one version of the service.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Version {
    Good,
    /// The node cannot prepare the tasks.
    Rejected,
    /// The tasks fail before they run.
    FailsToStart,
    /// The tasks start to run, and fail some time later.
    FailsLater,
}

/// Returns how a task behaves in the simulation. The tests encode the behavior in the
/// `force_update` field of the task's spec.
fn version(task: &Task) -> Version {
    match task.spec.force_update % 4 {
        0 => Version::Good,
        1 => Version::Rejected,
        2 => Version::FailsToStart,
        _ => Version::FailsLater,
    }
}

struct Run {
    world: World,
    random: StdRng,
    next_version: u64,
    /// Slots where an update stopped a running task and no other task runs yet.
    down: BTreeSet<Slot>,
    history: Vec<String>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let order = *[UpdateOrder::StopFirst, UpdateOrder::StartFirst].choose(&mut random).unwrap();
        let actions = match order {
            UpdateOrder::StopFirst => &[FailureAction::Pause, FailureAction::Rollback][..],
            // Test `FailureAction::Continue` only with start-first. With stop-first, it would
            // replace all running tasks with failing ones.
            UpdateOrder::StartFirst => &[FailureAction::Pause, FailureAction::Rollback, FailureAction::Continue],
        };
        let config = UpdateConfig {
            parallelism: random.random_range(1..=2),
            delay: Nanos::from_secs(*[0, 3, 20].choose(&mut random).unwrap()),
            failure_action: *actions.choose(&mut random).unwrap(),
            order,
            ..UpdateConfig::ABSENT
        };
        let history = vec![format!("{config:?}")];
        let mut spec = with_update(5, config.clone());
        spec.rollback_config = Some(config);
        std::sync::Arc::make_mut(&mut spec.task_template).container.image = "web".into();
        let mut world = World::new(NODES, spec);
        world.settle();
        Self { world, random, next_version: 0, down: BTreeSet::new(), history }
    }

    fn command(&mut self, change_service: ServiceChange) {
        let service = self.world.service();
        let has_rolled_itself_back = service.update_status.as_ref().is_some_and(|status| status.is_automatic_rollback);
        let can_roll_back = service.previous_spec.is_some() && !has_rolled_itself_back;
        let is_possible = can_roll_back || !matches!(change_service, ServiceChange::RollBack);
        let command = Command::UpdateService { id: service.id, version: service.meta.version, change: change_service };
        match change(
            &self.world.tables,
            &crate::nodes::quorum::Quorum::default(),
            RequestId::random(),
            skep_model::user::Principal::Root,
            command,
            self.world.now,
        ) {
            Ok((transaction, _)) => {
                assert!(is_possible, "{:#?}", self.history);
                self.world.write(transaction.actions);
            }
            Err(error) => assert!(!is_possible, "{error:?}"),
        }
    }

    fn change_spec(&mut self, change: impl FnOnce(&mut skep_model::ServiceSpec)) {
        let mut spec = self.world.service().spec.clone();
        change(&mut spec);
        self.command(ServiceChange::Spec(Box::new(spec)));
    }

    /// Makes a random change: an update, a rollback, or a change of a node.
    fn disturb(&mut self) {
        let node = self.random.random_range(1..=NODES);
        let what = self.random.random_range(0..9);
        self.history.push(format!("{:?}: disturbance {what}, node {node}", self.world.now));
        match what {
            0 | 1 => {
                self.next_version += 4;
                let kind = if what == 0 { 0 } else { self.random.random_range(1..4) };
                let number = self.next_version + kind;
                self.change_spec(|spec| std::sync::Arc::make_mut(&mut spec.task_template).force_update = number);
            }
            2 => {
                let replicas = self.random.random_range(3..=8);
                self.change_spec(|spec| spec.mode = ServiceMode::Replicated { replicas });
            }
            3 => {
                let value = self.random.random::<u32>().to_string();
                self.change_spec(|spec| drop(spec.labels.insert("label".into(), value)));
            }
            4 => self.change_spec(|_| {}),
            5 => self.command(ServiceChange::RollBack),
            6 => self.world.node(node, |node| node.spec.availability = Availability::Drain),
            7 => {
                let now = self.world.now;
                self.world.node(node, |node| {
                    node.status.state = NodeState::Down;
                    (node.status.since, node.status.keeps_tasks_until) = (now, now.plus(Duration::from_secs(10)));
                });
            }
            _ => self.heal(),
        }
    }

    fn heal(&mut self) {
        for number in 1..=NODES {
            self.world.node(number, |node| {
                node.status.state = NodeState::Ready;
                node.spec.availability = Availability::Active;
            });
        }
    }

    /// Runs the orchestrator once, and asserts that the update has not stopped more slots than its
    /// configuration allows.
    fn plan(&mut self) {
        let world = &mut self.world;
        let mut next_task = world.next_task;
        let Plan { transaction, .. } = world.planner.plan_and_verify(&world.tables, world.now, &mut || {
            next_task += 1;
            TaskId::from_u128(next_task)
        });
        world.next_task = next_task;
        let before = world.tables.clone();
        world.write(transaction.actions);
        let tables = &self.world.tables;
        let stopped = tables.tasks.iter().filter(|task| task.desired_state == TaskState::Shutdown);
        let stopped = stopped.filter(|task| {
            let Some(task) = before.tasks.get(task.id).filter(|task| is_up(task)) else { return false };
            let node = task.node_id.and_then(|node| before.nodes.get(node)).unwrap();
            let is_healthy = node.status.state == NodeState::Ready && node.spec.availability == Availability::Active;
            is_healthy && !self.runs(task.slot)
        });
        let stopped: Vec<Slot> = stopped.map(|task| task.slot).collect();
        self.down.extend(stopped);
        self.forget_slots_that_are_up();
        let config = self.world.service().spec.update_config.clone().unwrap();
        let allowed = match config.order {
            UpdateOrder::StopFirst => usize::try_from(config.parallelism).unwrap(),
            UpdateOrder::StartFirst => 0,
        };
        assert!(
            self.down.len() <= allowed,
            "{allowed} slots may be down: {:?}\n{}",
            self.down,
            self.history.join("\n")
        );
    }

    fn runs(&self, slot: Slot) -> bool {
        self.world.tables.tasks.iter().any(|task| task.slot == slot && is_up(task))
    }

    fn forget_slots_that_are_up(&mut self) {
        let exists = |slot: Slot| self.world.tables.tasks.iter().any(|task| task.slot == slot && task.is_runnable());
        let down = self.down.iter().copied().filter(|&slot| !self.runs(slot) && exists(slot)).collect();
        self.down = down;
    }

    /// Moves some of the tasks to their next state.
    fn work(&mut self) {
        let (now, random) = (self.world.now, &mut self.random);
        let mut actions = Vec::new();
        for task in self.world.tables.tasks.iter() {
            let Some(node) = task.node_id.and_then(|node| self.world.tables.nodes.get(node)) else { continue };
            let (state, version) = (task.status.state, version(task));
            if node.status.state != NodeState::Ready || state.is_terminal() || random.random_bool(0.3) {
                continue;
            }
            let next = match task.desired_state {
                desired if !desired.is_wanted() => TaskState::Shutdown,
                _ if state < TaskState::Assigned => continue,
                _ if state < TaskState::Ready && version == Version::Rejected => TaskState::Rejected,
                _ if state < TaskState::Ready => TaskState::Ready,
                TaskState::Ready => continue,
                _ if state < TaskState::Running && version == Version::FailsToStart => TaskState::Failed,
                _ if state < TaskState::Running => TaskState::Running,
                _ if version == Version::FailsLater && random.random_bool(0.2) => TaskState::Failed,
                _ => continue,
            };
            let mut task = (**task).clone();
            (task.status.state, task.status.timestamp) = (next, now);
            if next == TaskState::Running {
                task.running_since = Some(now);
            }
            actions.push(Action::Update(task.into()));
        }
        self.world.write(actions);
    }

    fn step(&mut self) {
        self.plan();
        self.work();
        self.forget_slots_that_are_up();
        self.world.now = self.world.now.plus(Duration::from_secs(1));
    }
}

fn is_up(task: &Task) -> bool {
    task.is_runnable() && task.status.state == TaskState::Running
}

#[test]
fn updates_respect_their_limits_and_always_end() {
    for seed in seeds(SEEDS) {
        let mut run = Run::new(seed);
        run.history.push(format!("seed {seed}"));
        for _ in 0..STEPS {
            if run.random.random_bool(0.04) {
                run.disturb();
            }
            run.step();
        }
        run.heal();
        // Skip ten minutes, so that the scheduler stops avoiding nodes where tasks have failed.
        run.world.now = run.world.now.plus(Duration::from_secs(600));
        // Finally, update to a version that works. The service must then recover from all earlier
        // failures.
        let good = run.next_version + 4;
        run.change_spec(|spec| std::sync::Arc::make_mut(&mut spec.task_template).force_update = good);
        for _ in 0..1000 {
            run.step();
        }
        let tables = &run.world.tables;
        let up = tables.tasks.iter().filter(|task| is_up(task) && task.spec.force_update == good).count();
        let ServiceMode::Replicated { replicas } = run.world.service().spec.mode else { unreachable!() };
        let on_nodes: BTreeSet<Option<NodeId>> =
            tables.tasks.iter().filter(|task| is_up(task)).map(|task| task.node_id).collect();
        assert_eq!(
            (up as u64, run.world.update_state()),
            (replicas, Some(UpdateState::Completed)),
            "{}",
            run.history.join("\n")
        );
        // Check that the tasks are spread over the nodes, except with `FailureAction::Continue`.
        // With that action, a bad version keeps failing until the final update, so the scheduler
        // still avoids some nodes.
        let config = run.world.service().spec.update_config.clone().unwrap();
        if config.failure_action != FailureAction::Continue {
            assert_eq!(on_nodes.len() as u64, replicas.min(NODES as u64), "{}", run.history.join("\n"));
        }
    }
}
