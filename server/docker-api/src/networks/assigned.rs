//! Describes an overlay network on a worker, which only knows the objects that the leader has sent it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use skep_api_types::network as api;
use skep_model::overlay::{NetworkObject, NetworkObjectKey, OverlayTask};
use skep_model::port::PortConfig;
use skep_model::{NetworkId, NodeId, TaskState};

type Objects = BTreeMap<NetworkObjectKey, NetworkObject>;

/// Returns the nodes with tasks or containers in the network.
pub(super) fn peers(objects: &Objects, network: NetworkId) -> Vec<api::PeerInfo> {
    let member = |object: &NetworkObject| match object {
        NetworkObject::Task(task) if task.addresses.iter().any(|&(id, _)| id == network) => Some(task.node),
        NetworkObject::Attachment(attachment) if attachment.network == network => Some(attachment.node),
        _ => None,
    };
    let nodes: BTreeSet<NodeId> = objects.values().filter_map(member).collect();
    nodes.into_iter().filter_map(|node| peer(objects, node)).collect()
}

fn peer(objects: &Objects, node: NodeId) -> Option<api::PeerInfo> {
    let NetworkObject::Peer(peer) = objects.get(&NetworkObjectKey::Peer(node))? else { return None };
    let endpoint: SocketAddr = peer.endpoint.parse().ok()?;
    Some(api::PeerInfo { name: peer.hostname.clone(), ip: endpoint.ip().to_string() })
}

/// Returns the services in the network by name, with the tasks that get connections.
pub(super) fn services(objects: &Objects, network: NetworkId) -> BTreeMap<String, api::ServiceInfo> {
    let task_info = |task: &OverlayTask| {
        let (_, address) = task.addresses.iter().find(|&&(id, _)| id == network)?;
        Some(api::TaskInfo {
            name: task.name.clone(),
            endpoint_id: task.id.to_string(),
            endpoint_ip: address.to_string(),
            info: api::TaskHost { ip: peer(objects, task.node).map(|peer| peer.ip) },
            state: TaskState::Running,
        })
    };
    let mut tasks = BTreeMap::<_, Vec<_>>::new();
    for object in objects.values() {
        if let NetworkObject::Task(task @ OverlayTask { serving: true, .. }) = object {
            tasks.entry(task.service).or_default().extend(task_info(task));
        }
    }

    let mut found = BTreeMap::new();
    for object in objects.values() {
        let NetworkObject::Service(service) = object else { continue };
        let Some(joined) = service.networks.iter().find(|joined| joined.network == network) else { continue };
        let info = api::ServiceInfo {
            vip: joined.vip.map(|vip| vip.to_string()),
            ports: service.ports.iter().map(describe_port).collect(),
            local_lb_index: 0,
            tasks: tasks.remove(&service.id).unwrap_or_default(),
        };
        found.insert(service.name.clone(), info);
    }
    found
}

/// Formats a published port as Docker does.
pub(super) fn describe_port(port: &PortConfig) -> String {
    format!("Target: {}, Publish: {}", port.target_port, port.published_port)
}
