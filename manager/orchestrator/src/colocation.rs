//! Keeps tasks on the node of the service whose network namespace or volumes they share.
//!
//! That service is the *provider*, and the services that share something with it are its *guests*. The
//! provider is placed first, and its guests follow it. A guest with local volumes cannot move, so its
//! provider is placed on a node that has these volumes.
//!
//! The worker stops a guest whose network namespace has lost its provider. The slot then gets a new
//! task, as after any other stop.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::managed_volume::CopyState;
use skep_model::task::Slot;
use skep_model::{NodeId, Owner, Service, Task, TaskState};
use skep_tables::Key;

use super::ClusterSnapshot;
use super::service_plan::ServicePlan;
use crate::volumes::Catalog;
use crate::volumes::mounts::names_in_spec;

/// The nodes on which a task may run, the best one first. If there is none, the task has to wait.
pub(super) struct RequiredNodes {
    pub(super) nodes: Vec<NodeId>,
    /// The explanation for users, such as "must run on the node of service vpn".
    pub(super) reason: String,
}

/// The providers and guests in a cluster.
pub(super) struct Colocation<'a> {
    cluster: &'a ClusterSnapshot<'a>,
}

impl<'a> Colocation<'a> {
    pub(super) const fn new(cluster: &'a ClusterSnapshot<'a>) -> Self {
        Self { cluster }
    }

    /// Returns the nodes to which other services tie a task, or `None` if they do not restrict it.
    /// `has_data` says that the task's own volumes already decide its node.
    pub(super) fn required_nodes(&self, catalog: &Catalog<'_>, task: &Task, has_data: bool) -> Option<RequiredNodes> {
        if let Some(required) = nodes_of_providers(self.cluster, task) {
            return Some(required);
        }
        // A provider follows the data of its guests, unless its node is decided already.
        if has_data || task.node_id.is_some() {
            return None;
        }
        self.nodes_with_data_of_guests(catalog, task)
    }

    /// Returns the nodes that have the local volumes of all guests of a task's service.
    fn nodes_with_data_of_guests(&self, catalog: &Catalog<'_>, task: &Task) -> Option<RequiredNodes> {
        let guests = self.cluster.tables.services.find(Key::Provider(task.service_name.clone()));
        let guests = guests.filter(|guest| guest.owner == task.owner && !guest.spec.fresh_volumes);
        let volumes = guests.flat_map(|guest| names_in_spec(&guest.spec));
        let holders = volumes.map(|volume| {
            let current = catalog.get(&volume).into_iter().flat_map(|found| found.copies_in(CopyState::Current));
            let nodes = current.map(|copy| copy.node).filter(|node| self.cluster.tables.nodes.contains(*node));
            nodes.chain(catalog.unrecorded(&volume).into_iter().map(|node| node.id)).collect::<BTreeSet<_>>()
        });
        let common = holders.filter(|nodes| !nodes.is_empty()).reduce(|all, nodes| &all & &nodes)?;
        // Only the first replica is bound. The others serve other replicas of the guests, which have their own volumes.
        (!common.is_empty() && task.slot == Slot::Replica(1)).then(|| RequiredNodes {
            nodes: common.into_iter().collect(),
            reason: "must run on the node with the volumes of the services that share its network".to_owned(),
        })
    }
}

/// Stops the tasks of a guest whose provider has moved to another node.
pub(super) fn stop_separated_tasks(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>) {
    for change in plan.changes.iter_mut().filter(|change| change.is_live()) {
        let task = &change.task;
        let Some(node) = task.node_id.filter(|_| task.status.state >= TaskState::Assigned) else { continue };
        let is_separated = nodes_of_providers(cluster, task)
            .is_some_and(|providers| !providers.nodes.is_empty() && !providers.nodes.contains(&node));
        // Only a drain or a user may begin another run of a task without restarts.
        let is_draining = cluster.tables.nodes.get(node).is_some_and(|node| node.is_moving_tasks());
        if task.spec.forbids_restart() && task.desired_state > TaskState::Ready && !is_draining {
            continue;
        }
        // Services that follow each other would swap their nodes for ever.
        if is_separated && !follows_itself(cluster, task) {
            change.advance_desired_state(TaskState::Shutdown);
        }
    }
}

/// Returns whether the chain of a task's providers leads back to its own service. Compose files cannot have such a cycle,
/// but updates of single services can create one.
fn follows_itself(cluster: &ClusterSnapshot<'_>, task: &Task) -> bool {
    let mut visited = BTreeSet::new();
    let mut pending = Vec::from_iter(task.spec.providers());
    while let Some(name) = pending.pop() {
        let Some(provider) = cluster.tables.service_of(task.owner, name) else { continue };
        if visited.insert(provider.id) {
            let live = cluster.tables.tasks_of_service(provider.id).filter(|task| task.is_runnable());
            pending.extend(live.flat_map(|task| task.spec.providers()));
        }
    }
    visited.contains(&task.service_id)
}

/// Returns whether a service joins the network namespace of another one, or the reverse.
pub(super) fn shares_network(cluster: &ClusterSnapshot<'_>, service: &Service) -> bool {
    let mut others = cluster.tables.services.find(Key::Provider(service.spec.name.clone()));
    service.spec.task_template.network_provider().is_some()
        || others.any(|other| {
            other.owner == service.owner && other.spec.task_template.network_provider() == Some(&service.spec.name)
        })
}

/// Returns the nodes that have all providers of a task, or `None` if the task has no provider.
fn nodes_of_providers(cluster: &ClusterSnapshot<'_>, task: &Task) -> Option<RequiredNodes> {
    let for_network = task.spec.network_provider().map(|provider| {
        // Each replica prefers the replica of the provider with the same number.
        let mut slots = Vec::from_iter(nodes_by_slot(cluster, task.owner, provider));
        slots.sort_by_key(|&(slot, _)| slot != task.slot);
        slots.into_iter().filter_map(|(_, node)| node).collect::<Vec<_>>()
    });
    let for_volumes = task.spec.colocated_with.iter().map(|provider| {
        // Use the volumes of the provider's first replica. A global provider has volumes on each of its nodes.
        let slots = nodes_by_slot(cluster, task.owner, provider).into_iter().enumerate();
        let usable = slots.filter(|&(index, (slot, _))| index == 0 || matches!(slot, Slot::Node(_)));
        usable.filter_map(|(_, (_, node))| node).collect::<Vec<_>>()
    });

    // Intersect the lists, and keep the order of the first one.
    let common = |all: Vec<NodeId>, nodes: Vec<NodeId>| all.into_iter().filter(|node| nodes.contains(node)).collect();
    let nodes = for_network.into_iter().chain(for_volumes).reduce(common)?;
    let providers = Vec::from_iter(task.spec.providers()).join(" and ");
    Some(RequiredNodes { nodes, reason: format!("must run on the node of service {providers}") })
}

/// Returns the node of each slot of a service, or `None` for a slot that waits for a node. A slot
/// whose task has ended keeps its node, because a service that only provides volumes need not run.
fn nodes_by_slot(cluster: &ClusterSnapshot<'_>, owner: Owner, service: &str) -> BTreeMap<Slot, Option<NodeId>> {
    let Some(service) = cluster.tables.service_of(owner, service) else { return BTreeMap::new() };
    let tasks = cluster.tables.tasks_of_service(service.id).filter(|task| task.desired_state < TaskState::Remove);
    let mut tasks: Vec<_> = tasks.collect();
    // The last task of a slot decides: the newest one that should run, or else the newest one.
    tasks.sort_by_key(|task| (task.is_runnable(), task.meta.created_at));
    let node = |task: &Task| task.node_id.filter(|_| task.status.state >= TaskState::Assigned);
    tasks.into_iter().map(|task| (task.slot, node(task))).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use skep_model::service::{UpdateConfig, UpdateOrder};
    use skep_model::task::NetworkAttachmentConfig;
    use skep_model::{Availability, ServiceId, TaskSpec};
    use skep_tables::Action;

    use super::*;
    use crate::tests::{World, replicated, with_update};

    /// Adds a service with one replica next to the world's service `web`.
    fn add_service(world: &mut World, name: &str, task: TaskSpec) {
        let mut service = Service { id: ServiceId::from_u128(2), ..world.service().clone() };
        (service.spec.name, service.spec.task_template) = (name.to_owned(), Arc::new(task));
        world.write(vec![Action::Create(service.into())]);
        world.settle();
    }

    fn network_guest(provider: &str) -> TaskSpec {
        TaskSpec { networks: vec![NetworkAttachmentConfig::of_service(provider)], ..TaskSpec::default() }
    }

    #[test]
    fn guest_follows_its_provider_to_other_nodes() {
        for guest in [network_guest("web"), TaskSpec { colocated_with: vec!["web".into()], ..TaskSpec::default() }] {
            let mut world = World::new(3, replicated(1));
            add_service(&mut world, "guest", guest);
            assert_eq!(world.running(), "n1:2");
            world.update(|spec| spec.placement.constraints = vec![format!("node.id=={}", NodeId::from_u128(3))]);
            world.pass(Duration::from_secs(60));
            assert_eq!(world.running(), "n3:2");
            world.node(3, |node| node.spec.availability = Availability::Drain);
            world.pass(Duration::from_secs(60));
            assert_eq!(world.running(), "");
        }
    }

    #[test]
    fn services_that_follow_each_other_stay_where_they_are() {
        let next_to = |provider: &str| vec![provider.to_owned()];
        let mut world = World::new(2, replicated(1));
        add_service(&mut world, "guest", TaskSpec::default());
        assert_eq!(world.running(), "n1:1 n2:1");

        // Both change at once, so each new task goes to the node that the other service is leaving.
        let mut guest = Service::clone(world.tables.services.by_name("guest").unwrap());
        Arc::make_mut(&mut guest.spec.task_template).colocated_with = next_to("web");
        world.write(vec![Action::Update(guest.into())]);
        world.update(|spec| spec.colocated_with = next_to("guest"));
        world.pass(Duration::from_secs(60));
        assert_eq!(world.running(), "n1:1 n2:1");
    }

    #[test]
    fn guest_waits_for_its_provider() {
        let mut world = World::new(1, replicated(1));
        add_service(&mut world, "guest", network_guest("vpn"));
        let task = world.tables.tasks_of_service(ServiceId::from_u128(2)).next().unwrap();
        assert_eq!(task.status.error, "must run on the node of service vpn: waits until there is such a node");
    }

    #[test]
    fn provider_of_a_network_namespace_is_updated_stop_first() {
        let config = UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::ABSENT };
        let mut world = World::new(1, with_update(1, config));
        add_service(&mut world, "guest", network_guest("web"));
        world.update(|spec| spec.force_update = 1);
        let plan = crate::plan(&world.tables, world.now, &mut skep_model::TaskId::random);
        world.write(plan.transaction.actions);
        let tasks = world.tables.tasks_of_service(world.service().id);
        let desired: BTreeSet<_> = tasks.map(|task| task.desired_state).collect();
        assert_eq!(desired, [TaskState::Ready, TaskState::Shutdown].into());
    }
}
