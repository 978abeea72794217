//! Plans the tasks of one service: which slots it should have, and which tasks are created, stopped
//! or deleted.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::constraint::Constraint;
use skep_model::owner::Author;
use skep_model::service::UpdateObstacle;
use skep_model::task::{Slot, TaskStatus};
use skep_model::{Node, NodeId, Service, ServiceMode, ServiceSpec, Task, TaskState};

use super::{ClusterSnapshot, NextWakeup, StoreOperation, TaskChange, TaskIdGenerator, local_volumes};
use crate::managed_volumes::mounts;
use crate::queries::releases::follows_compose;
use crate::services::host_names;
use crate::services::leases::may_hold_lease;
use crate::services::listening::UsualPorts;

/// A service and its tasks, with the changes planned so far.
pub(crate) struct ServicePlan {
    pub(crate) service: Arc<Service>,
    pub(crate) changes: Vec<TaskChange>,
    /// The nodes of the tasks that do not satisfy the service's current placement constraints. Only filled while
    /// some task still has older placement settings. The rolling update replaces the tasks on these
    /// nodes in batches, so that the tasks do not all stop at once.
    newly_excluded: BTreeSet<NodeId>,
    /// Only computed if the plan creates a task.
    usual_ports: OnceCell<UsualPorts>,
}

impl ServicePlan {
    pub(crate) fn new(cluster: &ClusterSnapshot<'_>, service: &Arc<Service>) -> Self {
        let mut changes: Vec<_> = cluster.tables.tasks_of_service(service.id).map(TaskChange::stored).collect();
        // Oldest first. Tasks that were created at the same time are in the order of their slots.
        // The order of the log also holds if the clock was set back. A job would otherwise not see its last run.
        changes.sort_by_key(|change| (change.task.meta.spec_version, change.task.slot, change.task.id));
        let mut plan =
            Self { service: service.clone(), changes, newly_excluded: BTreeSet::new(), usual_ports: OnceCell::new() };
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
    /// There are two exceptions. Tasks that violate newly changed constraints are left to the
    /// rolling update. A task on a lost node is kept if no other node can run it, because it may still be running when the
    /// node returns. That applies to local volumes, to global services, and under `skep up` to constraints.
    pub(super) fn stop_misplaced_tasks(&mut self, cluster: &ClusterSnapshot<'_>, wakeup: &mut NextWakeup) {
        let allows_fresh_volumes = self.service.spec.fresh_volumes;
        let constraints = self.constraints();
        let newly_excluded = std::mem::take(&mut self.newly_excluded);
        let service = self.service.clone();
        for change in self.changes.iter_mut().filter(|change| change.is_live()) {
            let Some(node_id) = change.task.node_id else { continue };
            // A broken node can still stop its tasks. The primary of a database has to end before a replica takes over.
            if let Some(node) = cluster.tables.nodes.get(node_id).filter(|node| node.restrictions.is_out_of_service) {
                if node.is_down_for(change.task.id) || node.is_drained() {
                    change.advance_desired_state(TaskState::Shutdown);
                }
                continue;
            }

            let violates_constraints = cluster.tables.nodes.get(node_id).is_some_and(|node| {
                node.spec.availability == skep_model::Availability::Active
                    && !newly_excluded.contains(&node_id)
                    && (allows_fresh_volumes || !mounts::is_irreplaceable(&change.task))
                    && constraints.iter().any(|constraint| !constraint.is_satisfied_by(node))
            });
            let drained = change.task.volumes.iter().any(|attached| {
                let volume = cluster.tables.csi_volumes.get(attached.id);
                volume.is_some_and(|volume| volume.spec.cluster.availability == skep_model::Availability::Drain)
            });
            let is_only_place = |_: &String| change.task.follows_compose && !has_place(cluster, &service, &constraints);
            let waits = match change.task.slot {
                _ if !cluster.is_lost(node_id) => None,
                Slot::Node(_) => outage(cluster, &service, &change.task),
                Slot::Replica(_) if allows_fresh_volumes => {
                    outage(cluster, &service, &change.task).filter(is_only_place)
                }
                Slot::Replica(_) => local_volumes::outage(cluster, &change.task, wakeup)
                    .or_else(|| outage(cluster, &service, &change.task).filter(is_only_place)),
            };
            match waits {
                Some(reason) if !drained && change.task.status.error == reason => {}
                Some(reason) if !drained => change.modify(|task| task.status.error = reason),
                _ if violates_constraints || drained || cluster.must_evict_tasks(node_id) => {
                    change.advance_desired_state(TaskState::Shutdown);
                }
                // The node has returned.
                _ if change.task.status.state == TaskState::Running && !change.task.status.error.is_empty() => {
                    change.modify(|task| task.status.error.clear());
                }
                _ => {}
            }
        }
        self.newly_excluded = newly_excluded;
    }

    /// Stops surplus tasks, so that each slot keeps at most one task of the current spec and one of
    /// an older spec. Surplus tasks appear if an update starts before the previous update's tasks
    /// run, or if the leader repeats a write that had succeeded.
    pub(super) fn stop_duplicates(&mut self) {
        let mut kept: BTreeMap<(Slot, bool), usize> = BTreeMap::new();
        for at in 0..self.changes.len() {
            let task = &self.changes[at].task;
            if !self.changes[at].is_live() {
                continue;
            }
            let key = (task.slot, self.is_dirty(task));
            let extra = match kept.get(&key).copied() {
                Some(other) if self.changes[other].task.status.state >= task.status.state => Some(at),
                other => {
                    kept.insert(key, at);
                    other
                }
            };
            if let Some(extra) = extra {
                self.changes[extra].advance_desired_state(TaskState::Shutdown);
            }
        }
    }

    /// Gives the service's current targets to the tasks of the current spec. Outdated tasks keep theirs,
    /// because their program may listen on another port.
    pub(super) fn update_targets(&mut self) {
        let targets = self.service.spec.targets();
        for change in self.changes.iter_mut().filter(|change| change.is_live()) {
            if change.task.targets != targets && !has_other_settings(&self.service, &change.task) {
                change.modify(|task| task.targets = targets.clone());
            }
        }
    }

    /// Gives the tasks that this plan stops the time that the routes allow for open requests.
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
                let mut slots = self.live_slots();
                let replicas = usize::try_from(replicas).unwrap_or(usize::MAX);
                if let Some(kept) = self.slots_with_oldest_data(cluster, replicas) {
                    return kept;
                }
                if slots.len() > replicas {
                    return self.slots_to_keep(replicas);
                }
                // Add slots until there are `replicas` of them, lowest number first. The candidates
                // are the slots of ended tasks and the numbers 1 to `replicas`.
                let ended = self.changes.iter().filter(|change| change.task.desired_state < TaskState::Remove);
                let mut candidates: BTreeSet<Slot> = ended.map(|change| change.task.slot).collect();
                candidates.extend((1..).map(Slot::Replica).take(replicas));
                for slot in candidates {
                    if slots.len() == replicas {
                        break;
                    }
                    slots.insert(slot);
                }
                slots
            }
        }
    }

    /// Returns the slots of a global service: one for each suitable node. A paused or lost node
    /// keeps its task, but gets no new one.
    fn eligible_node_slots<'a>(&self, cluster: &'a ClusterSnapshot<'_>) -> impl Iterator<Item = Slot> + use<'a> {
        let constraints = self.constraints();
        let task = self.service.spec.task_template.clone();
        let files_node = crate::managed_volumes::bind_mounts::files_node(cluster.tables, &task);
        let live = self.live_slots();
        let fits = move |node: &Node| {
            let takes_tasks = !cluster.is_lost(node.id) && node.spec.availability == skep_model::Availability::Active;
            (takes_tasks || live.contains(&Slot::Node(node.id)))
                && files_node.is_none_or(|id| id == node.id)
                && !crate::queries::platforms::avoids(cluster.tables, &task, node)
                && constraints.iter().all(|constraint| constraint.is_satisfied_by(node))
        };
        cluster.tables.nodes.iter().filter(move |node| fits(node)).map(|node| Slot::Node(node.id))
    }

    fn live_slots(&self) -> BTreeSet<Slot> {
        self.changes.iter().filter(|change| change.is_live()).map(|change| change.task.slot).collect()
    }

    /// Chooses the slots that remain after scaling down a service with local volumes. Keeps the lowest
    /// slots that have data, even if they do not run: a replica that was added later may have none.
    /// Returns `None` if the service is not scaled down, or its data does not matter.
    fn slots_with_oldest_data(&self, cluster: &ClusterSnapshot<'_>, replicas: usize) -> Option<BTreeSet<Slot>> {
        let spec = &self.service.spec;
        let tasks =
            self.changes.iter().map(|change| &change.task).filter(|task| task.desired_state < TaskState::Remove);
        let slots: BTreeSet<Slot> = tasks.map(|task| task.slot).collect();
        if slots.len() <= replicas || spec.fresh_volumes {
            return None;
        }
        mounts::names_in_spec(spec).first()?;
        let catalog = crate::managed_volumes::Catalog::new(cluster.tables);
        let users = catalog.iter().flat_map(|volume| &volume.copies).flat_map(|copy| &copy.users);
        let with_data: BTreeSet<Slot> = users.filter(|user| user.service == spec.name).map(|user| user.slot).collect();
        (!with_data.is_empty()).then(|| {
            slots.intersection(&with_data).chain(slots.difference(&with_data)).take(replicas).copied().collect()
        })
    }

    /// Chooses the slots that remain after scaling down. Drops slots without a running task first, then
    /// those that are not ready, then slots on the nodes with the most tasks, then slots with the highest numbers.
    fn slots_to_keep(&self, replicas: usize) -> BTreeSet<Slot> {
        let mut running: BTreeMap<Slot, Option<NodeId>> = BTreeMap::new();
        for change in self.changes.iter().filter(|change| change.is_live()) {
            let node = change.task.node_id.filter(|_| change.task.status.state == TaskState::Running);
            let entry = running.entry(change.task.slot).or_default();
            *entry = entry.or(node);
        }
        let mut on_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        let ready = self.changes.iter().filter(|change| change.is_live() && change.task.is_ready());
        let ready: BTreeSet<Slot> = ready.map(|change| change.task.slot).collect();
        let mut ranked: Vec<(bool, bool, u64, Slot)> = Vec::new();
        for (&slot, node) in &running {
            let nth = node.map_or(0, |node| {
                let count = on_node.entry(node).or_default();
                *count += 1;
                *count
            });
            ranked.push((node.is_none(), !ready.contains(&slot), nth, slot));
        }
        // Keep one slot on each node, then a second one on each node, and so on. This spreads the
        // remaining slots evenly over the nodes.
        ranked.sort_unstable();
        ranked.into_iter().take(replicas).map(|(.., slot)| slot).collect()
    }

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
        let adoption =
            cluster.tables.application_name(self.service.owner).and_then(|name| cluster.tables.adoptions.by_name(name));
        let can_return_to_docker = adoption.is_some_and(|adoption| !adoption.phase.has_ended());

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
            budget: crate::access::preview_limits::budget(cluster.tables, self.service.owner).map(Box::new),
            registry_logins: Vec::new(),
            targets: spec.targets(),
            drain_timeout: None,
            application_name: cluster.tables.application_name(self.service.owner).unwrap_or_default().to_owned(),
            is_one_off: self.service.one_off.is_some(),
            follows_compose,
            keeps_starting: follows_compose && spec.task_template.keeps_data() && !can_return_to_docker,
            host_name: host_names::of_replica(cluster.tables, &self.service, slot),
            usual_ports: self
                .usual_ports
                .get_or_init(|| UsualPorts::of(cluster.tables, &self.service, cluster.now))
                .of_slot(slot),
        };
        TaskChange { task: Arc::new(task), operation: StoreOperation::Create }
    }

    /// Returns whether the task has to be replaced because it differs from the service's current
    /// spec.
    pub(crate) fn is_dirty(&self, task: &Task) -> bool {
        let is_misplaced = || task.node_id.is_none_or(|node| self.newly_excluded.contains(&node));
        is_dirty(&self.service, task) || (self.has_other_placement(task) && is_misplaced())
    }

    fn has_other_placement(&self, task: &Task) -> bool {
        let template = &self.service.spec.task_template;
        !Arc::ptr_eq(&task.spec, template) && task.spec.placement != template.placement
    }
}

/// Explains why a task that no other node can run waits for its lost node. Returns `None` if the task
/// cannot go on when the node returns, or holds a cluster volume that other nodes may need.
fn outage(cluster: &ClusterSnapshot<'_>, service: &Service, task: &Task) -> Option<String> {
    let node = cluster.tables.nodes.get(task.node_id?)?;
    let can_go_on = !service.spec.mode.is_job()
        && node.spec.availability != skep_model::Availability::Drain
        && task.status.state == TaskState::Running
        && task.volumes.is_empty()
        && !is_dirty(service, task);
    can_go_on.then(|| format!("node {} is down", node.description.hostname))
}

/// Returns whether a node that takes new tasks satisfies the constraints of a service, and has its files.
fn has_place(cluster: &ClusterSnapshot<'_>, service: &Service, constraints: &[Constraint]) -> bool {
    let files_node = crate::managed_volumes::bind_mounts::files_node(cluster.tables, &service.spec.task_template);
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
    service.moving.contains(&task.id) || has_other_settings(service, task)
}

/// Returns whether the last update of a service was a move, and has stopped because its new tasks failed.
pub(super) fn has_failed_move(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|status| status.obstacle == Some(UpdateObstacle::FailedMoves))
}

/// Returns whether a task lacks a setting of the service that only a new task can get.
fn has_other_settings(service: &Service, task: &Task) -> bool {
    // When a service gets its first ingress port or route, its tasks must be replaced to get an
    // address in the ingress network. With its last one, they must leave that network. Other changes
    // of these do not affect tasks.
    if task.mesh_ports.is_empty() != service.spec.mesh_ports().next().is_none() {
        return true;
    }
    let wanted = &service.spec.task_template;
    let ports: Vec<_> = service.spec.host_ports().cloned().collect();
    if Arc::ptr_eq(&task.spec, wanted) && task.ports == ports {
        return false;
    }
    // Compare the specs without the placement settings and the registry credentials. Changing these
    // needs no new task: the task can stay if it still fits its node, which already has the image.
    let mut now = (**wanted).clone();
    now.container.registry_auth = task.spec.container.registry_auth.clone();
    now.placement = task.spec.placement.clone();
    *task.spec != now || task.ports != ports
}
