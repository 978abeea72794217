//! Plans the tasks of one service: which slots it should have, and which tasks are created, stopped
//! or deleted.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::adoption::AdoptionPhase;
use skep_model::constraint::Constraint;
use skep_model::owner::Author;
use skep_model::service::UpdateBlocker;
use skep_model::task::{Slot, TaskStatus};
use skep_model::{Availability, Node, NodeId, Service, ServiceMode, ServiceSpec, Task, TaskState};

use super::{ClusterSnapshot, NextWakeup, StoreOperation, TaskChange, TaskIdGenerator, local_volumes, single_runs};
use crate::host_names;
use crate::leases::may_hold_lease;
use crate::listening::UsualPorts;
use crate::owners::follows_compose;
use crate::volumes::mounts;

/// A service and its tasks, with the changes planned so far.
pub(crate) struct ServicePlan {
    pub(crate) service: Arc<Service>,
    /// All tasks of the service, oldest first, including those that do not change.
    pub(crate) changes: Vec<TaskChange>,
    /// The nodes of the tasks that do not satisfy the service's current placement constraints. Only filled while
    /// some task still has older placement settings. The rolling update replaces the tasks on these
    /// nodes in batches, so that the tasks do not all stop at once.
    newly_excluded: BTreeSet<NodeId>,
    /// The ports on which earlier tasks have listened. Only computed if the plan creates a task.
    usual_ports: OnceCell<UsualPorts>,
}

impl ServicePlan {
    pub(crate) fn new(cluster: &ClusterSnapshot<'_>, service: &Arc<Service>) -> Self {
        let mut changes: Vec<_> = cluster.tables.tasks_of_service(service.id).map(TaskChange::stored).collect();
        // Sort by the position in the Raft log, not by time. After the clock was set back, a job would otherwise not
        // see its last run. Tasks from the same transaction are in the order of their slots.
        changes.sort_by_key(|change| (change.task.meta.spec_version, change.task.slot, change.task.id));
        let mut plan =
            Self { service: service.clone(), changes, newly_excluded: BTreeSet::new(), usual_ports: OnceCell::new() };

        // If the placement settings have changed, find the nodes that they now exclude.
        if plan.changes.iter().any(|change| plan.has_other_placement(&change.task)) {
            let constraints = plan.constraints();
            let is_excluded =
                |node: &&Arc<Node>| constraints.iter().any(|constraint| !constraint.is_satisfied_by(node));
            let nodes = plan.changes.iter().filter_map(|change| cluster.tables.nodes.get(change.task.node_id?));
            plan.newly_excluded = nodes.filter(is_excluded).map(|node| node.id).collect();
        }
        plan
    }

    /// Returns a plan for some of the service's tasks.
    pub(super) fn with_changes(&self, changes: Vec<TaskChange>) -> Self {
        Self {
            service: self.service.clone(),
            changes,
            newly_excluded: self.newly_excluded.clone(),
            usual_ports: OnceCell::new(),
        }
    }

    /// Stops all tasks. Removes a task that has not reached a node, as it would keep its addresses.
    pub(super) fn stop_all_tasks(&mut self) {
        for change in self.changes.iter_mut().filter(|change| change.is_live()) {
            let is_assigned = change.task.status.state >= TaskState::Assigned;
            change.advance_desired_state(if is_assigned { TaskState::Shutdown } else { TaskState::Remove });
        }
    }

    /// Marks tasks as ORPHANED if their node was removed from the swarm, as nothing will report
    /// their state any more. An exclusive task may run until its lease has ended.
    pub(super) fn mark_orphans(&mut self, cluster: &ClusterSnapshot<'_>) {
        for change in &mut self.changes {
            let gone = change.task.node_id.is_some_and(|node| !cluster.tables.nodes.contains(node));
            if gone && !change.task.status.state.is_terminal() && !may_hold_lease(&change.task) {
                change.modify(|task| {
                    task.status = TaskStatus {
                        timestamp: cluster.now,
                        state: TaskState::Orphaned,
                        message: "the task's node was removed from the cluster".into(),
                        ..task.status.clone()
                    };
                });
            }
        }
    }

    /// Stops the tasks whose volumes an operation is about to replace. Their slots get new tasks.
    pub(super) fn stop_held_tasks(&mut self, cluster: &ClusterSnapshot<'_>) {
        for change in self.changes.iter_mut().filter(|change| change.is_live() && cluster.holds.stops(&change.task)) {
            change.advance_desired_state(TaskState::Shutdown);
        }
    }

    pub(crate) fn is_job(&self) -> bool {
        self.service.spec.mode.is_job()
    }

    /// Returns the desired state of tasks that may run: COMPLETE for jobs, RUNNING for others.
    pub(crate) fn target_state(&self) -> TaskState {
        if self.is_job() { TaskState::Complete } else { TaskState::Running }
    }

    /// Returns the number of the current run of a job, or `None` for other services.
    fn iteration(&self) -> Option<u64> {
        self.service.job_status.map(|status| status.iteration)
    }

    /// Returns how many more tasks may run at the same time. Only replicated jobs have a limit.
    pub(crate) fn free_capacity(&self) -> usize {
        match self.service.spec.mode {
            ServiceMode::Replicated { .. } | ServiceMode::Global | ServiceMode::GlobalJob => usize::MAX,
            ServiceMode::ReplicatedJob { max_concurrent, .. } => {
                let live = self.changes.iter().filter(|change| change.is_live()).count();
                usize::try_from(max_concurrent).unwrap_or(usize::MAX).saturating_sub(live)
            }
        }
    }

    /// Marks the tasks of a job's previous runs for removal, even if they have not ended. Each
    /// update of a job starts a new run.
    pub(super) fn remove_previous_job_runs(&mut self) {
        let iteration = self.iteration();
        for change in self.changes.iter_mut().filter(|change| change.task.job_iteration != iteration) {
            change.advance_desired_state(TaskState::Remove);
        }
    }

    /// Stops tasks that may no longer run on their node. Their slots get new tasks.
    ///
    /// There are two exceptions. Tasks that violate newly changed constraints are left to the rolling update. And some
    /// tasks wait for their lost node: see [`reason_to_await_node`].
    pub(super) fn stop_misplaced_tasks(&mut self, cluster: &ClusterSnapshot<'_>, wakeup: &mut NextWakeup) {
        let constraints = self.constraints();
        for change in self.changes.iter_mut().filter(|change| change.is_live()) {
            let task = &change.task;
            let Some(node_id) = task.node_id else { continue };
            let node = cluster.tables.nodes.get(node_id);

            // A node that is out of service can still stop its tasks, so they do not wait for it. The primary of a
            // database has to end before a replica takes over.
            if let Some(node) = node.filter(|node| node.taints.is_out_of_service) {
                let may_be_repeated = !task.spec.forbids_restart() || is_dirty(&self.service, task);
                if node.is_down_for(task.id) && may_be_repeated || node.is_drained() {
                    change.advance_desired_state(TaskState::Shutdown);
                }
                continue;
            }

            let awaits_node = reason_to_await_node(cluster, &self.service, &constraints, task, wakeup);
            if uses_drained_volume(cluster, task) {
                change.advance_desired_state(TaskState::Shutdown);
                continue;
            }
            if let Some(reason) = awaits_node {
                if task.status.error != reason {
                    change.modify(|task| task.status.error = reason);
                }
                continue;
            }

            // The node has changed, for example by losing a label. A task whose data is there stays nevertheless.
            let must_leave_node = node.is_some_and(|node| {
                node.spec.availability == Availability::Active
                    && !self.newly_excluded.contains(&node_id)
                    && (self.service.spec.fresh_volumes || !mounts::is_irreplaceable(task))
                    && constraints.iter().any(|constraint| !constraint.is_satisfied_by(node))
            });
            if must_leave_node || cluster.must_evict_tasks(node_id) {
                change.advance_desired_state(TaskState::Shutdown);
            } else if task.status.state == TaskState::Running && !task.status.error.is_empty() {
                // The task has waited for its node, which has now returned.
                change.modify(|task| task.status.error.clear());
            }
        }
    }

    /// Stops surplus tasks, so that each slot keeps at most one task of the current spec and one of
    /// an older spec. Surplus tasks appear if an update starts before the previous update's tasks
    /// run, or if the leader repeats a write that had succeeded.
    pub(super) fn stop_duplicates(&mut self) {
        // The index of the task to keep, by its slot and by whether it is outdated.
        let mut kept: BTreeMap<(Slot, bool), usize> = BTreeMap::new();
        for index in 0..self.changes.len() {
            if !self.changes[index].is_live() {
                continue;
            }
            let task = &self.changes[index].task;
            let key = (task.slot, self.is_dirty(task));
            let Some(&older) = kept.get(&key) else {
                kept.insert(key, index);
                continue;
            };

            // Keep the task that is closer to running. If both are equally far, keep the older one.
            let surplus = if self.changes[older].task.status.state >= task.status.state {
                index
            } else {
                kept.insert(key, index);
                older
            };
            self.changes[surplus].advance_desired_state(TaskState::Shutdown);
        }
    }

    /// Copies the service's targets, the container ports that get its traffic, to the tasks of the current spec.
    /// Outdated tasks keep their targets, because their program may listen on another port.
    pub(super) fn update_targets(&mut self) {
        let targets = self.service.spec.targets();
        for change in self.changes.iter_mut().filter(|change| change.is_live()) {
            if change.task.targets != targets && !has_other_settings(&self.service, &change.task) {
                change.modify(|task| task.targets = targets.clone());
            }
        }
    }

    /// Tells each task that this plan stops how long it may take to finish its open requests.
    pub(super) fn set_drain_timeouts(&mut self) {
        for change in self.changes.iter_mut().filter(|change| change.operation == StoreOperation::Update) {
            if !change.task.desired_state.is_wanted() {
                change.modify(|task| task.drain_timeout = self.service.spec.drain_timeout());
            }
        }
    }

    /// Removes the tasks of a job that were created with another spec, and have no node yet. Such a task
    /// may have waited for a migration that has failed.
    pub(super) fn remove_outdated_waiting_tasks(&mut self) {
        for change in self.changes.iter_mut().filter(|change| change.is_live()) {
            if change.task.status.state < TaskState::Assigned && change.task.spec != self.service.spec.task_template {
                change.advance_desired_state(TaskState::Remove);
            }
        }
    }

    fn constraints(&self) -> Vec<Constraint> {
        let texts = &self.service.spec.task_template.placement.constraints;
        texts.iter().filter_map(|text| text.parse().ok()).collect()
    }

    /// Returns the slots that should have a task.
    pub(super) fn desired_slots(&self, cluster: &ClusterSnapshot<'_>) -> BTreeSet<Slot> {
        match self.service.spec.mode {
            ServiceMode::Global => self.eligible_node_slots(cluster).collect(),
            ServiceMode::GlobalJob => {
                // A completed task keeps its slot while its node is in the cluster. Otherwise, the job would run there
                // again after a drain.
                let on_member = |task: &Task| task.node_id.is_some_and(|node| cluster.tables.nodes.contains(node));
                let tasks = self.changes.iter().map(|change| &change.task);
                let done = tasks.filter(|task| task.is_done() && on_member(task)).map(|task| task.slot);
                self.eligible_node_slots(cluster).chain(done).collect()
            }
            ServiceMode::ReplicatedJob { total_completions, .. } => {
                // Number a job's slots from 0, because the Docker CLI expects that. The slots of a
                // replicated service start at 1.
                (0..total_completions).map(Slot::Replica).collect()
            }
            ServiceMode::Replicated { replicas } => {
                self.replica_slots(cluster, usize::try_from(replicas).unwrap_or(usize::MAX))
            }
        }
    }

    /// Returns the slots of a replicated service. They need not be numbered 1 to `replicas`: scaling down leaves gaps.
    fn replica_slots(&self, cluster: &ClusterSnapshot<'_>, replicas: usize) -> BTreeSet<Slot> {
        if let Some(kept) = self.slots_with_oldest_data(cluster, replicas) {
            return kept;
        }
        let mut slots = self.live_slots();
        if slots.len() > replicas {
            return self.slots_to_keep(replicas);
        }

        // Add slots until there are enough, lowest number first.
        let mut candidates = self.existing_slots();
        candidates.extend((1..).map(Slot::Replica).take(replicas));
        for slot in candidates {
            if slots.len() == replicas {
                break;
            }
            slots.insert(slot);
        }
        slots
    }

    /// Returns the slots of a global service: one for each suitable node. A paused or lost node
    /// keeps its task, but gets no new one.
    fn eligible_node_slots<'a>(&self, cluster: &'a ClusterSnapshot<'_>) -> impl Iterator<Item = Slot> + use<'a> {
        let constraints = self.constraints();
        let task = self.service.spec.task_template.clone();
        let files_node = crate::volumes::bind_mounts::files_node(cluster.tables, &task);
        let mut live = self.live_slots();
        // A run that must not be repeated keeps its slot while its node is away.
        let ended = self.changes.iter().map(|change| &change.task).filter(|task| {
            let is_drained = task.node_id.and_then(|id| cluster.tables.nodes.get(id)).is_some_and(|it| it.is_drained());
            task.spec.forbids_restart() && single_runs::has_ended_unasked(task) && !is_drained && !self.is_dirty(task)
        });
        live.extend(ended.map(|task| task.slot));
        let fits = move |node: &Node| {
            let takes_tasks = !cluster.is_lost(node.id) && node.spec.availability == Availability::Active;
            (takes_tasks || live.contains(&Slot::Node(node.id)))
                && files_node.is_none_or(|id| id == node.id)
                && !crate::platforms::avoids(cluster.tables, &task, node)
                && constraints.iter().all(|constraint| constraint.is_satisfied_by(node))
        };
        cluster.tables.nodes.iter().filter(move |node| fits(node)).map(|node| Slot::Node(node.id))
    }

    /// Returns the slots that have not been removed, including those whose tasks have all ended.
    fn existing_slots(&self) -> BTreeSet<Slot> {
        let tasks = self.changes.iter().map(|change| &change.task);
        tasks.filter(|task| task.desired_state < TaskState::Remove).map(|task| task.slot).collect()
    }

    /// Returns the slots with a task that runs or is going to run.
    fn live_slots(&self) -> BTreeSet<Slot> {
        self.changes.iter().filter(|change| change.is_live()).map(|change| change.task.slot).collect()
    }

    /// Chooses the slots that remain after scaling down a service with local volumes. Keeps the lowest
    /// slots that have data, even if they do not run: a replica that was added later may have none.
    /// Returns `None` if the service is not scaled down, or its data does not matter.
    fn slots_with_oldest_data(&self, cluster: &ClusterSnapshot<'_>, replicas: usize) -> Option<BTreeSet<Slot>> {
        let spec = &self.service.spec;
        let slots = self.existing_slots();
        if slots.len() <= replicas || spec.fresh_volumes || mounts::names_in_spec(spec).is_empty() {
            return None;
        }

        let catalog = crate::volumes::Catalog::new(cluster.tables);
        let users = catalog.iter().flat_map(|volume| &volume.copies).flat_map(|copy| &copy.users);
        let with_data: BTreeSet<Slot> = users.filter(|user| user.service == spec.name).map(|user| user.slot).collect();
        if with_data.is_empty() {
            return None;
        }
        let data_first = slots.intersection(&with_data).chain(slots.difference(&with_data));
        Some(data_first.take(replicas).copied().collect())
    }

    /// Chooses the slots that remain after scaling down, by their [`SlotRank`].
    fn slots_to_keep(&self, replicas: usize) -> BTreeSet<Slot> {
        // For each live slot, the node on which it runs, if it runs.
        let mut nodes: BTreeMap<Slot, Option<NodeId>> = BTreeMap::new();
        let mut ready = BTreeSet::new();
        for task in self.changes.iter().filter(|change| change.is_live()).map(|change| &change.task) {
            let node = nodes.entry(task.slot).or_default();
            if node.is_none() && task.status.state == TaskState::Running {
                *node = task.node_id;
            }
            if task.is_serving() {
                ready.insert(task.slot);
            }
        }

        let mut slots_per_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        let mut ranks = Vec::new();
        for (slot, node) in nodes {
            let mut position_on_node = 0;
            if let Some(node) = node {
                let count = slots_per_node.entry(node).or_default();
                *count += 1;
                position_on_node = *count;
            }
            ranks.push(SlotRank {
                is_down: node.is_none(),
                is_unready: !ready.contains(&slot),
                position_on_node,
                slot,
            });
        }
        ranks.sort_unstable();
        ranks.into_iter().take(replicas).map(|rank| rank.slot).collect()
    }

    /// Marks all tasks outside of the `wanted` slots for removal.
    pub(super) fn remove_surplus_slots(&mut self, wanted: &BTreeSet<Slot>) {
        for change in self.changes.iter_mut().filter(|change| !wanted.contains(&change.task.slot)) {
            change.advance_desired_state(TaskState::Remove);
        }
    }

    /// Creates a task for `slot`. The scheduler assigns it to a node later.
    pub(crate) fn new_task(
        &self,
        cluster: &ClusterSnapshot<'_>,
        slot: Slot,
        desired_state: TaskState,
        ids: TaskIdGenerator<'_>,
    ) -> TaskChange {
        let spec = &self.service.spec;
        let follows_compose = follows_compose(cluster.tables, self.service.owner);
        // If an adoption fails, Docker's container takes over again, with its own data.
        let adoption = cluster.tables.adoption_of_owner(self.service.owner);
        let can_return_to_docker = adoption.is_some_and(|adoption| adoption.is_closed());

        let task = Task {
            id: ids(),
            // The store sets `version` and `spec_version` when it writes the task. `created_at` is
            // needed before that, to tell which of a slot's tasks is the newest.
            meta: skep_model::Meta { version: 0, spec_version: 0, created_at: cluster.now, updated_at: cluster.now },
            // The labels are only needed to expand templates in the container spec.
            labels: if spec.task_template.container.may_need_expansion() {
                spec.labels.clone()
            } else {
                BTreeMap::new()
            },
            spec: self.service.spec.task_template.clone(),
            owner: self.service.owner,
            service_id: self.service.id,
            service_name: self.service.spec.name.clone(),
            ports: self.service.spec.host_ports().cloned().collect(),
            slot,
            mesh_ports: spec.mesh_ports().collect(),
            networks: Vec::new(),
            node_id: None,
            status: TaskStatus {
                timestamp: cluster.now,
                state: TaskState::New,
                message: "created".into(),
                ..TaskStatus::default()
            },
            desired_state,
            job_iteration: self.iteration(),
            running_since: None,
            default_log_driver: cluster
                .tables
                .cluster()
                .and_then(|cluster| cluster.spec.task_defaults.log_driver.clone()),
            assigned: Vec::new(),
            devices: Vec::new(),
            volumes: Vec::new(),
            own_names: own_names(spec),
            is_confined: cluster.tables.is_confined(self.service.owner) || spec.author == Author::Deployer,
            blocks_metadata: cluster.tables.blocks_metadata(self.service.owner),
            awaited_ports: Vec::new(),
            budget: (cluster.rules.budget)(cluster.tables, self.service.owner).map(Box::new),
            registry_logins: Vec::new(),
            targets: spec.targets(),
            drain_timeout: None,
            application_name: cluster.tables.application_name(self.service.owner).unwrap_or_default().to_owned(),
            is_adopted: adoption.is_some_and(|adoption| adoption.phase != AdoptionPhase::Returned),
            is_one_off: self.service.one_off.is_some(),
            follows_compose,
            // See `containers::pass_on`.
            inherited: None,
            keeps_starting: follows_compose && spec.task_template.keeps_data() && !can_return_to_docker,
            host_name: host_names::of_replica(cluster.tables, &self.service, slot),
            usual_ports: self
                .usual_ports
                .get_or_init(|| UsualPorts::of(cluster.tables, &self.service, cluster.now))
                .of_slot(slot),
        };
        TaskChange { task: Arc::new(task), operation: StoreOperation::Create }
    }

    /// Returns whether a task is outdated (*dirty*, as SwarmKit says): a rolling update must replace it. New placement
    /// settings only make a task outdated if it has no node yet, or if they exclude its node.
    pub(crate) fn is_dirty(&self, task: &Task) -> bool {
        let is_misplaced = || task.node_id.is_none_or(|node| self.newly_excluded.contains(&node));
        is_dirty(&self.service, task) || (self.has_other_placement(task) && is_misplaced())
    }

    fn has_other_placement(&self, task: &Task) -> bool {
        let template = &self.service.spec.task_template;
        !Arc::ptr_eq(&task.spec, template) && task.spec.placement != template.placement
    }
}

/// The sort key of a slot when a service is scaled down. The lowest ranks stay. Earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SlotRank {
    /// Whether the slot has no running task.
    is_down: bool,
    /// Whether no task of the slot is ready.
    is_unready: bool,
    /// 1 for the first slot on its node, 2 for the second, and so on. Each node therefore keeps one slot before any
    /// node keeps two, which spreads the remaining slots evenly.
    position_on_node: u64,
    slot: Slot,
}

/// Returns whether a task uses a cluster volume whose availability is `drain`.
fn uses_drained_volume(cluster: &ClusterSnapshot<'_>, task: &Task) -> bool {
    let mut volumes = task.volumes.iter().filter_map(|attached| cluster.tables.csi_volumes.get(attached.id));
    volumes.any(|volume| volume.spec.cluster.availability == Availability::Drain)
}

/// Returns why a task on a lost node is kept instead of replaced, or `None` if its node is not lost or it is replaced.
///
/// A task is kept if it must not be repeated, or if no other node could run its replacement. It may still be running when
/// its node returns.
fn reason_to_await_node(
    cluster: &ClusterSnapshot<'_>,
    service: &Service,
    constraints: &[Constraint],
    task: &Task,
    wakeup: &mut NextWakeup,
) -> Option<String> {
    if !cluster.is_lost(task.node_id?) {
        return None;
    }
    if let Some(reason) = reason_of_placement(cluster, service, constraints, task, wakeup) {
        return Some(reason);
    }
    // A task is outdated once a user has ordered a new run.
    single_runs::reason_to_keep(cluster.tables, service, task, cluster.now).filter(|_| !is_dirty(service, task))
}

/// Returns why no other node could run the replacement of a task, if that is so.
fn reason_of_placement(
    cluster: &ClusterSnapshot<'_>,
    service: &Service,
    constraints: &[Constraint],
    task: &Task,
    wakeup: &mut NextWakeup,
) -> Option<String> {
    // The slot of a global service belongs to its node.
    if matches!(task.slot, Slot::Node(_)) {
        return outage(cluster, service, task);
    }
    // The task's data is on the node.
    if !service.spec.fresh_volumes
        && let Some(reason) = local_volumes::outage(cluster, task, wakeup)
    {
        return Some(reason);
    }
    // No other node is suitable. Swarm replaces the task even then, so this only applies under `skep up`.
    outage(cluster, service, task).filter(|_| task.follows_compose && !has_place(cluster, service, constraints))
}

/// Returns the message for a task that waits for its lost node. Returns `None` if waiting is useless, because the task
/// could not continue when the node returns, or harmful, because it holds a cluster volume that other nodes may need.
fn outage(cluster: &ClusterSnapshot<'_>, service: &Service, task: &Task) -> Option<String> {
    let node = cluster.tables.nodes.get(task.node_id?)?;
    let can_go_on = !service.spec.mode.is_job()
        && node.spec.availability != Availability::Drain
        && task.status.state == TaskState::Running
        && task.volumes.is_empty()
        && !is_dirty(service, task);
    can_go_on.then(|| format!("node {} is down", node.description.hostname))
}

/// Returns whether a node that takes new tasks satisfies the constraints of a service, and has its files.
fn has_place(cluster: &ClusterSnapshot<'_>, service: &Service, constraints: &[Constraint]) -> bool {
    let files_node = crate::volumes::bind_mounts::files_node(cluster.tables, &service.spec.task_template);
    cluster.tables.nodes.iter().any(|node| {
        node.accepts_tasks()
            && files_node.is_none_or(|id| id == node.id)
            && constraints.iter().all(|constraint| constraint.is_satisfied_by(node))
    })
}

/// Returns the service's name and aliases if it has exactly one replica, and otherwise an empty
/// list. Inside the container, these DNS names resolve to the task's own address, so that the
/// program can bind to them.
fn own_names(spec: &ServiceSpec) -> Vec<String> {
    if spec.mode != (ServiceMode::Replicated { replicas: 1 }) {
        return Vec::new();
    }
    let aliases = spec.task_template.networks.iter().flat_map(|network| &network.aliases);
    let names: BTreeSet<&String> = aliases.chain([&spec.name]).collect();
    names.into_iter().cloned().collect()
}

/// Returns whether a task must be replaced because it differs from the service's current spec.
/// Unlike [`ServicePlan::is_dirty`], ignores changes of the placement settings.
pub(super) fn is_dirty(service: &Service, task: &Task) -> bool {
    // A job's new spec only applies to its next run.
    if let Some(job) = service.job_status {
        return task.job_iteration != Some(job.iteration);
    }
    // A drain or a rebalancing moves a task by marking it as outdated.
    service.moving.contains(&task.id) || has_other_settings(service, task)
}

/// Returns whether the last update of a service was a move, and has stopped because its new tasks failed.
pub(super) fn has_failed_move(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|status| status.blocker == Some(UpdateBlocker::FailedMoves))
}

/// Returns whether a task lacks a setting of the service that only a new task can get.
fn has_other_settings(service: &Service, task: &Task) -> bool {
    task.spec.force_update != service.spec.task_template.force_update || has_other_container_settings(service, task)
}

/// Like [`has_other_settings`], but ignores that a user has asked for new tasks.
pub(super) fn has_other_container_settings(service: &Service, task: &Task) -> bool {
    // When a service gets its first ingress port or route, its tasks must be replaced to get an
    // address in the ingress network. With its last one, they must leave that network. Other changes
    // of these do not affect tasks.
    let is_in_ingress = !task.mesh_ports.is_empty();
    let needs_ingress = service.spec.mesh_ports().next().is_some();
    if is_in_ingress != needs_ingress {
        return true;
    }
    let wanted = &service.spec.task_template;
    let ports: Vec<_> = service.spec.host_ports().cloned().collect();
    if Arc::ptr_eq(&task.spec, wanted) && task.ports == ports {
        return false;
    }
    // Compare the specs without the placement settings and the registry credentials. Changing these
    // needs no new task: the task can stay if it still fits its node, which already has the image.
    let mut comparable = (**wanted).clone();
    comparable.container.registry_auth = task.spec.container.registry_auth.clone();
    comparable.placement = task.spec.placement.clone();
    comparable.force_update = task.spec.force_update;
    *task.spec != comparable || task.ports != ports
}
