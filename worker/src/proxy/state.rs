//! Derives the proxy's configuration from the network objects of a node. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::overlay::{
    NetworkObject, NetworkObjectKey, OverlayAttachment, OverlayService, OverlayTask, best_ranked, cut_off,
};
use skep_model::{Extensible, NetworkId, NodeId};
use skep_proxy::{Backends, ProxyConfig};

/// Everything that a node needs to serve routes.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub(super) struct ProxyState {
    pub(super) attachment: OverlayAttachment,
    pub(super) config: ProxyConfig,
    pub(super) backends: Backends,
    /// The peers, and the objects of the ingress network.
    network: Vec<NetworkObject>,
}

impl ProxyState {
    /// Returns `None` if `node` serves no routes. Tasks on the nodes `avoided` only get requests if
    /// their service has no others.
    pub(super) fn new(
        node: NodeId,
        objects: &BTreeMap<NetworkObjectKey, NetworkObject>,
        avoided: &BTreeSet<NodeId>,
    ) -> Option<Self> {
        let NetworkObject::ProxySettings(settings) = objects.get(&NetworkObjectKey::ProxySettings)? else {
            return None;
        };
        let ingress = objects.values().find_map(|object| match object {
            NetworkObject::Network(network) if network.ingress => Some(network.id),
            _ => None,
        })?;
        let network: Vec<_> = objects.values().filter_map(|object| in_network(object, ingress)).collect();
        let attachment = network.iter().find_map(|object| match object {
            NetworkObject::Attachment(attachment) if attachment.node == node => Some(attachment.clone()),
            _ => None,
        })?;
        let tasks = || {
            network.iter().filter_map(|object| if let NetworkObject::Task(task) = object { Some(task) } else { None })
        };
        let address = |task: &OverlayTask| task.addresses.first().map(|&(_, address)| address);
        let cut_off = cut_off(tasks(), avoided);
        let is_serving = |task: &OverlayTask| task.can_serve(ingress, avoided) && !cut_off.contains(&task.id);
        let mut config = ProxyConfig {
            cut_off: tasks().filter(|task| cut_off.contains(&task.id)).filter_map(address).collect(),
            lost: tasks()
                .filter(|task| !is_serving(task) && avoided.contains(&task.node))
                .filter_map(address)
                .collect(),
            is_withdrawn: settings.withdrawn_nodes.contains(&node),
            settings: settings.clone(),
            services: Vec::new(),
            certificates: Vec::new(),
            own_targets: BTreeMap::new(),
        };
        for object in objects.values() {
            match object {
                NetworkObject::Routes(routes) => config.services.push(routes.clone()),
                NetworkObject::Certificate(certificate) => config.certificates.push(certificate.clone()),
                _ => {}
            }
        }
        for task in tasks().filter(|task| !task.own_targets.is_empty()) {
            config.own_targets.extend(address(task).map(|address| (address, task.own_targets.clone())));
        }
        let serving = tasks().filter(|task| is_serving(task)).filter_map(|task| {
            let NetworkObject::Service(service) = objects.get(&NetworkObjectKey::Service(task.service))? else {
                return None;
            };
            Some((&service.name, task.rank(objects, avoided), task.addresses.first()?.1))
        });
        let mut backends: Backends =
            best_ranked(serving).into_iter().map(|(name, all)| (name.clone(), all.into_iter().collect())).collect();
        for object in &network {
            if let NetworkObject::Task(task) = object
                && let Some(NetworkObject::Service(service)) = objects.get(&NetworkObjectKey::Service(task.service))
            {
                backends.entry(service.name.clone()).or_default();
            }
        }
        Some(Self { attachment, config, backends, network })
    }

    /// Returns the network objects with which `node` can serve after a reboot. Its own tasks have ended.
    pub(super) fn after_reboot(&self, node: NodeId) -> Vec<NetworkObject> {
        let ProxyConfig { settings, services, certificates, .. } = self.config.clone();
        let is_own_task = |object: &NetworkObject| matches!(object, NetworkObject::Task(task) if task.node == node);
        let mut objects: Vec<_> = self.network.iter().filter(|object| !is_own_task(object)).cloned().collect();
        objects.push(NetworkObject::ProxySettings(settings));
        objects.extend(services.into_iter().map(NetworkObject::Routes));
        objects.extend(certificates.into_iter().map(NetworkObject::Certificate));
        objects
    }
}

/// Returns the part of an object that is needed to take part in `network`, if any.
fn in_network(object: &NetworkObject, network: NetworkId) -> Option<NetworkObject> {
    match object {
        NetworkObject::Peer(_) | NetworkObject::NearTask(..) => Some(object.clone()),
        NetworkObject::Network(found) => (found.id == network).then(|| object.clone()),
        NetworkObject::Attachment(attachment) => (attachment.network == network).then(|| object.clone()),
        NetworkObject::Service(service) => {
            let joined = service.networks.iter().find(|joined| joined.network == network)?;
            Some(NetworkObject::Service(OverlayService { networks: vec![joined.clone()], ..service.clone() }))
        }
        NetworkObject::Task(task) => {
            let address = *task.addresses.iter().find(|(id, _)| *id == network)?;
            Some(NetworkObject::Task(OverlayTask { addresses: vec![address], ..task.clone() }))
        }
        NetworkObject::ProxySettings(_) | NetworkObject::Routes(_) | NetworkObject::Certificate(_) => None,
    }
}
