//! Allocates the network addresses of tasks when they are assigned to a node. Also
//! frees the addresses of standalone containers on removed nodes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_model::proxy::ATTACHMENT_NAME;
use skep_model::task::{TaskAddress, TaskStatus};
use skep_model::{
    AttachmentId, Meta, Network, NetworkAttachment, NetworkId, NodeId, ObjectKey, Owner, Task, TaskState,
};
use skep_tables::{Tables, Transaction};

use super::{ClusterSnapshot, TaskChange, TaskIdGenerator};
use crate::allocator::{self, AddressAllocator};

/// Moves each new task to PENDING if all of its networks have a free address. Otherwise, the task stays NEW, with the
/// reason in its status.
pub(super) fn admit_new_tasks(
    cluster: &ClusterSnapshot<'_>,
    changes: &mut [TaskChange],
    addresses: &mut AddressAllocator<'_>,
) {
    let is_new = |change: &TaskChange| change.is_live() && change.task.status.state == TaskState::New;
    for change in changes.iter_mut().filter(|change| is_new(change)) {
        match networks_with_room(cluster, &change.task, addresses) {
            Ok(_) => change.modify(|task| {
                task.status = TaskStatus {
                    timestamp: cluster.now,
                    state: TaskState::Pending,
                    message: "pending task scheduling".into(),
                    ..TaskStatus::default()
                };
            }),
            // The task got no address. Store the reason only if it is new, to avoid needless
            // writes.
            Err(reason) if change.task.status.error != reason => change.modify(|task| {
                task.status.timestamp = cluster.now;
                task.status.error = reason;
            }),
            Err(_) => {}
        }
    }
}

/// Gives addresses to the proxies on `new_proxies`, and writes the state of the allocator.
pub(super) fn finish(
    cluster: &ClusterSnapshot<'_>,
    mut addresses: AddressAllocator<'_>,
    new_proxies: Vec<NodeId>,
    ids: TaskIdGenerator<'_>,
    tx: &mut Transaction,
) {
    if let Some(ingress) = allocator::ingress(cluster.tables) {
        for node in new_proxies {
            let Some(address) = addresses.allocate(ingress) else { break };
            // Take the ID from the generator for tasks, so that a plan is repeatable in tests.
            let id = AttachmentId::from_u128(u128::from_be_bytes(ids().to_bytes()));
            let meta = Meta::default();
            let container = ATTACHMENT_NAME.to_owned();
            tx.create(NetworkAttachment { id, meta, node, container, network: ingress.id, address, names: Vec::new() });
        }
    }
    addresses.write(tx);
}

/// Frees the addresses of the proxies that should stop, and returns the nodes that need a proxy.
/// Proxies get at most half of the ingress network, so that tasks can still start.
pub(super) fn plan_proxies(cluster: &ClusterSnapshot<'_>, tx: &mut Transaction) -> Vec<NodeId> {
    let tables = cluster.tables;
    let mut missing: BTreeSet<NodeId> = (cluster.rules.proxy_nodes)(tables).into_iter().map(|node| node.id).collect();
    let mut room = allocator::ingress(tables).map_or(0, |ingress| ingress.range().len() / 2);
    for attachment in allocator::proxies(tables).filter(|attachment| cluster.tables.nodes.contains(attachment.node)) {
        let is_needed = missing.remove(&attachment.node);
        if is_needed {
            room = room.saturating_sub(1);
        } else {
            tx.delete(ObjectKey::NetworkAttachment(attachment.id), attachment.meta.version);
        }
    }
    missing.into_iter().take(usize::try_from(room).unwrap_or(usize::MAX)).collect()
}

/// Deletes the network attachments of removed nodes. The command that removes a node deletes most
/// of them, but misses those that the node requests while it is being removed.
pub(super) fn delete_orphaned_attachments(cluster: &ClusterSnapshot<'_>, tx: &mut Transaction) {
    for attachment in cluster.tables.attachments.iter() {
        if !cluster.tables.nodes.contains(attachment.node) {
            tx.delete(ObjectKey::NetworkAttachment(attachment.id), attachment.meta.version);
        }
    }
}

/// Gives a task that has found a node an address in each of its networks.
pub(super) fn attach(
    cluster: &ClusterSnapshot<'_>,
    change: &mut TaskChange,
    addresses: &mut AddressAllocator<'_>,
) -> Result<(), String> {
    let networks = networks_with_room(cluster, &change.task, addresses).inspect_err(|_| {
        // Earlier tasks of this plan have taken the last addresses. If this plan has made the task PENDING, undo that.
        if cluster.tables.tasks.get(change.task.id).is_none_or(|stored| stored.status.state == TaskState::New) {
            change.modify(|task| task.status.state = TaskState::New);
        }
    })?;
    let allocate = |network: &Arc<Network>| {
        let address = fixed_address(cluster.tables, &change.task, network.id).or_else(|| addresses.allocate(network));
        let address = address.ok_or_else(|| allocator::no_free_address_message(network))?;
        Ok(TaskAddress { network: network.id, address })
    };
    let allocated = networks.into_iter().map(allocate).collect::<Result<_, String>>()?;
    change.modify(|task| task.networks = allocated);
    Ok(())
}

/// Returns the fixed address of a task in a network, such as Compose's `ipv4_address`.
///
/// The address is reserved as the service's VIP. A task and its replacement both have it, so only one of them may run.
fn fixed_address(tables: &Tables, task: &Task, network: NetworkId) -> Option<Ipv4Addr> {
    let service = tables.services.get(task.service_id).filter(|service| service.spec.gives_address_to_task())?;
    let address = service.spec.address_in(network).filter(|_| task.spec.has_fixed_address())?;
    service.endpoint.virtual_ips.iter().any(|vip| (vip.network, vip.address) == (network, address)).then_some(address)
}

/// Returns the networks that a task joins, sorted by [`NetworkRank`]. Fails if one has no free address.
pub(super) fn networks_with_room<'a>(
    cluster: &ClusterSnapshot<'a>,
    task: &Task,
    addresses: &mut AddressAllocator<'_>,
) -> Result<Vec<&'a Arc<Network>>, String> {
    let mut networks = Vec::new();
    if !task.mesh_ports.is_empty() {
        networks.push(
            allocator::ingress(cluster.tables)
                .ok_or("there is no ingress network: create one with 'network create --ingress'")?,
        );
    }
    for id in task.named_networks() {
        let network = cluster.tables.networks.get(id);
        networks
            .push(network.ok_or_else(|| format!("network {id} was removed: update the service to use another one"))?);
    }
    networks.sort_by_key(|network| NetworkRank::of(cluster.tables, network, task.owner));
    // Allocate in all networks or in none. Otherwise, each plan would move the cursors of the others.
    if let Some(full) = networks.iter().find(|network| addresses.next_free(network).is_none()) {
        return Err(allocator::no_free_address_message(full));
    }
    Ok(networks)
}

/// The sort key for a task's networks. DNS answers from the first network that has a name, so an
/// application finds its own `db` before another application's `db`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NetworkRank {
    Ingress,
    /// A network of the task's application with a generated name, such as `shop_default`.
    Private,
    /// A network of the task's application with a chosen name, which others are likely to join.
    Named,
    External,
}

impl NetworkRank {
    fn of(tables: &Tables, network: &Network, task_owner: Owner) -> Self {
        match tables.application(task_owner).filter(|_| network.owner == task_owner) {
            _ if network.spec.ingress => Self::Ingress,
            Some(application) if network.spec.name.starts_with(&format!("{}_", application.name)) => Self::Private,
            Some(_) => Self::Named,
            None => Self::External,
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_model::{Application, AttachmentId, Meta, Network, NetworkAttachment, NetworkId, NetworkSpec, NodeId};
    use skep_tables::Action;

    use super::NetworkRank;
    use crate::tests::{World, replicated};

    #[test]
    fn networks_of_the_own_application_are_searched_first() {
        let mut world = World::new(1, replicated(0));
        let [shop, blog] = ["shop", "blog"].map(Application::new);
        world.write(vec![Action::Create(shop.clone().into()), Action::Create(blog.clone().into())]);
        let mut networks = [("blog_default", &blog), ("proxy", &shop), ("shop_default", &shop)];
        networks.sort_by_key(|&(name, application)| {
            let spec = NetworkSpec { name: name.into(), ..NetworkSpec::default() };
            let cluster = skep_model::fixtures::cluster();
            let (subnet, gateway) = crate::allocator::subnet(&[], &[].into(), &cluster, &spec).unwrap();
            let (id, owner) = (NetworkId::random(), application.owner());
            let network = Network { id, meta: Meta::default(), owner, spec, subnet, gateway, v6: None, cursor: 0 };
            NetworkRank::of(&world.tables, &network, shop.owner())
        });
        assert_eq!(networks.map(|(name, _)| name), ["shop_default", "proxy", "blog_default"]);
    }

    #[test]
    fn attachments_of_removed_nodes_are_deleted() {
        let mut world = World::new(1, replicated(0));
        for number in [1u8, 2] {
            let attachment = NetworkAttachment {
                id: AttachmentId::from_u128(number.into()),
                meta: Meta::default(),
                node: NodeId::from_u128(number.into()),
                container: "db".into(),
                network: NetworkId::from_u128(1),
                address: [10, 0, 1, number].into(),
                names: Vec::new(),
            };
            world.write(vec![Action::Create(attachment.into())]);
        }
        world.settle();
        let nodes: Vec<_> = world.tables.attachments.iter().map(|attachment| attachment.node).collect();
        assert_eq!(nodes, [NodeId::from_u128(1)]);
    }
}
