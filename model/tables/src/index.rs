//! The secondary indexes of the tables. They are derived from the objects, and are not stored.

use std::net::Ipv4Addr;

use skep_model::container::MountKind;
use skep_model::managed_volume::CopyState;
use skep_model::node::NodeRemoval;
use skep_model::object::Record;
use skep_model::{
    Application, CsiVolume, ManagedVolume, Network, NetworkAttachment, NetworkId, Node, NodeId, NodeRole, Owner,
    Release, Service, ServiceId, Task, TaskState,
};

/// A key under which [`Table::find`](crate::Table::find) finds objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// The tasks of a service.
    Service(ServiceId),
    /// The tasks, attachments, managed volumes and cluster volumes on a node.
    Node(NodeId),
    /// The services that name a network in their spec.
    Network(NetworkId),
    /// The service, attachment or unfinished task that has an address.
    Address(NetworkId, Ipv4Addr),
    /// The services, networks, secrets, configs, volumes, releases, deployers and repository of an application.
    /// Removed services and one-off containers count, too.
    Owner(Owner),
    /// The services that mount the local volume with this name.
    Mounts(String),
    /// The services that share the network or the volumes of the service with this name.
    Provider(String),
    /// The nodes with this host name.
    Hostname(String),
    /// The nodes with a tunnel key that begins with these bytes.
    TunnelKey([u8; 16]),
    /// The nodes that have the manager role, or are still members of the Raft group.
    Manager,
    /// The nodes that have conditions or taints.
    Impaired,
    /// The nodes that have never connected.
    Unconnected,
    /// The nodes that are being removed or drained, and the services that are being removed.
    Leaving,
    /// The nodes that belong to the current or the last series of reboots or upgrades.
    Maintenance,
    /// The nodes that report local volumes, and the tasks that mount volumes.
    Volumes,
    /// The exclusive tasks that may be running.
    Exclusive,
    /// The tasks on a node that reserve resources, and have not ended.
    Reserving(NodeId),
    /// The ingress network, and the services that publish a port through it.
    Ingress,
    /// The services that publish a port in any mode.
    Ports,
    /// The services that have routes.
    Routes,
    /// The services that are scaled automatically.
    Autoscaled,
    /// The applications that are being deployed or removed, or have a release in its monitoring window. Also the
    /// services that are being updated, and the operations that have not ended.
    Changing,
    /// The applications that exist for a test of backups, or have a schedule for such tests.
    Testing,
    /// The applications that are previews.
    Preview,
    /// The managed volumes that have a standby copy.
    Standby,
    /// The networks that are not encrypted.
    Unencrypted,
}

/// A kind of object with the keys under which it is found.
pub trait Indexed: Record {
    fn keys(&self) -> Vec<Key> {
        Vec::new()
    }
}

fn those_that_apply<const N: usize>(keys: [(bool, Key); N]) -> impl Iterator<Item = Key> {
    keys.into_iter().filter_map(|(applies, key)| applies.then_some(key))
}

fn owner_key(owner: Owner) -> Option<Key> {
    (owner != Owner::Cluster).then_some(Key::Owner(owner))
}

impl Indexed for Task {
    fn keys(&self) -> Vec<Key> {
        let has_ended = self.status.state.is_terminal();
        let may_run = !has_ended && self.status.state >= TaskState::Assigned;
        let mut mounts = self.spec.container.mounts.iter();
        let mut keys = Vec::with_capacity(4);
        keys.push(Key::Service(self.service_id));
        keys.extend(self.node_id.map(Key::Node));
        keys.extend(self.networks.iter().filter(|_| !has_ended).map(|it| Key::Address(it.network, it.address)));
        keys.extend(self.node_id.filter(|_| may_run && self.spec.resources.reservations.is_some()).map(Key::Reserving));
        keys.extend(those_that_apply([
            (mounts.any(|mount| matches!(mount.kind, MountKind::Volume | MountKind::Cluster)), Key::Volumes),
            (may_run && self.spec.exclusive, Key::Exclusive),
        ]));
        keys
    }
}

impl Indexed for Service {
    fn keys(&self) -> Vec<Key> {
        let spec = &self.spec;
        let vips = self.endpoint.virtual_ips.iter();
        let mut keys: Vec<_> = vips.map(|vip| Key::Address(vip.network, vip.address)).collect();
        keys.extend(spec.task_template.networks.iter().filter_map(|it| it.target.parse().ok()).map(Key::Network));
        keys.extend(those_that_apply([(self.removed, Key::Leaving), (!spec.routes.is_empty(), Key::Routes)]));
        keys.extend(owner_key(self.owner));
        if !self.removed {
            keys.extend(spec.named_volumes().into_keys().map(Key::Mounts));
            keys.extend(spec.task_template.providers().map(|name| Key::Provider(name.to_owned())));
            keys.extend(those_that_apply([
                (spec.ingress_ports().next().is_some(), Key::Ingress),
                (!self.endpoint.ports.is_empty(), Key::Ports),
                (spec.autoscale.is_some(), Key::Autoscaled),
                (self.update_status.as_ref().is_some_and(|status| status.state.is_in_progress()), Key::Changing),
            ]));
        }
        keys
    }
}

impl Indexed for Node {
    fn keys(&self) -> Vec<Key> {
        let description = &self.description;
        let is_leaving = matches!(self.removal, Some(NodeRemoval::InProgress(_))) || self.drain().is_some();
        let has_volumes = !description.volumes.is_empty() || !description.copies.is_empty();
        let tunnel_keys = description.data_path.iter().flat_map(|path| &path.keys);
        let tunnel_keys = tunnel_keys.filter_map(|key| key.first_chunk().copied().map(Key::TunnelKey));
        let others = those_that_apply([
            (self.role() == NodeRole::Manager, Key::Manager),
            (!self.has_connected(), Key::Unconnected),
            (is_leaving, Key::Leaving),
            (!description.conditions.is_empty() || self.taints != Default::default(), Key::Impaired),
            (self.maintenance.is_some(), Key::Maintenance),
            (has_volumes, Key::Volumes),
        ]);
        tunnel_keys.chain(others).chain([Key::Hostname(description.hostname.clone())]).collect()
    }
}

impl Indexed for Network {
    fn keys(&self) -> Vec<Key> {
        those_that_apply([(self.spec.ingress, Key::Ingress), (!self.is_encrypted(), Key::Unencrypted)])
            .chain(owner_key(self.owner))
            .collect()
    }
}

impl Indexed for NetworkAttachment {
    fn keys(&self) -> Vec<Key> {
        vec![Key::Node(self.node), Key::Address(self.network, self.address)]
    }
}

impl Indexed for CsiVolume {
    fn keys(&self) -> Vec<Key> {
        self.publish_status.iter().map(|status| Key::Node(status.node)).chain(owner_key(self.owner)).collect()
    }
}

impl Indexed for ManagedVolume {
    fn keys(&self) -> Vec<Key> {
        let nodes = self.copies.iter().map(|copy| Key::Node(copy.node));
        let standby = self.copies_in(CopyState::Standby).next().map(|_| Key::Standby);
        nodes.chain(self.owner.and_then(owner_key)).chain(standby).collect()
    }
}

impl Indexed for Application {
    fn keys(&self) -> Vec<Key> {
        let is_changing = self.removal.is_some() || self.rollout.is_some() || !self.monitoring_windows.is_empty();
        let is_testing = self.test_run().is_some()
            || self.backup_tests.scheduled.is_some()
            || self.pending.is_some()
            || self.patches.is_some();
        those_that_apply([
            (is_changing, Key::Changing),
            (is_testing, Key::Testing),
            (self.preview().is_some(), Key::Preview),
        ])
        .collect()
    }
}

impl Indexed for Release {
    fn keys(&self) -> Vec<Key> {
        vec![Key::Owner(Owner::Application(self.application))]
    }
}

impl Indexed for skep_model::Secret {
    fn keys(&self) -> Vec<Key> {
        Vec::from_iter(owner_key(self.owner))
    }
}

impl Indexed for skep_model::Config {
    fn keys(&self) -> Vec<Key> {
        Vec::from_iter(owner_key(self.owner))
    }
}

impl Indexed for skep_model::GitSource {
    fn keys(&self) -> Vec<Key> {
        vec![Key::Owner(Owner::Application(self.application))]
    }
}

impl Indexed for skep_model::User {
    fn keys(&self) -> Vec<Key> {
        self.applications.iter().map(|&id| Key::Owner(Owner::Application(id))).collect()
    }
}

impl Indexed for skep_model::AlertReceiver {}
impl Indexed for skep_model::Adoption {}
impl Indexed for skep_model::BackupTarget {}
impl Indexed for skep_model::Certificate {}
impl Indexed for skep_model::Cluster {}
impl Indexed for skep_model::DnsName {}
impl Indexed for skep_model::VolumeOperation {}
impl Indexed for skep_model::RouteSettings {}

impl Indexed for skep_model::Operation {
    fn keys(&self) -> Vec<Key> {
        those_that_apply([(!self.has_ended(), Key::Changing)]).collect()
    }
}
