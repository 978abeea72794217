//! A cluster with many services, for the benchmark `many_services`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_host_net::nfnetlink::Batch;
use skep_model::overlay::{
    NetworkObject, NetworkObjectKey, OverlayNetwork, OverlayService, OverlayTask, Peer, ServiceNetwork,
};
use skep_model::{NetworkId, NodeId, SecretBytes, ServiceId, TaskId};

use crate::backend_update::plan_update;
use crate::path::message::PeerIndex;
use crate::plan::{DataPlaneConfig, DataPlaneInputs, Mtus, plan};

const THIS_NODE: NodeId = NodeId::from_u128(0);
const NODES: u16 = 25;
const NETWORK: NetworkId = NetworkId::from_u128(1);

/// A simulated cluster with many services in one network, and the data plane configuration computed
/// for one of its nodes.
#[derive(Debug)]
pub struct BenchmarkCluster {
    objects: BTreeMap<NetworkObjectKey, NetworkObject>,
    indexes: BTreeMap<NodeId, PeerIndex>,
    keys: Vec<SecretBytes>,
    planned: DataPlaneConfig,
}

impl BenchmarkCluster {
    /// Creates services with `tasks` tasks each.
    #[must_use]
    pub fn new(services: u128, tasks: u128) -> Self {
        let mut many = Self {
            objects: BTreeMap::new(),
            indexes: (1..NODES).map(|index| (NodeId::from_u128(index.into()), index)).collect(),
            keys: vec![SecretBytes::new(vec![1; 32])],
            planned: DataPlaneConfig::default(),
        };
        let subnet = "10.0.0.0/12".parse().expect("valid subnet");
        let gateway = Ipv4Addr::new(10, 0, 0, 1);
        many.add(NetworkObject::Network(OverlayNetwork {
            id: NETWORK,
            name: "wide".into(),
            subnet,
            gateway,
            v6: None,
            encrypted: true,
            internal: false,
            ingress: false,
            mtu_bytes: None,
        }));
        for (&node, &index) in &many.indexes.clone() {
            let keys = vec![[index.to_be_bytes()[1]; 32]];
            many.add(NetworkObject::Peer(Peer {
                node,
                hostname: node.to_string(),
                keys,
                endpoint: "192.0.2.1:4789".into(),
                addresses: Vec::new(),
                control_port: None,
                encryption: skep_model::cluster::OverlayEncryption::WireGuard,
            }));
        }
        let mut addresses = (u32::from(gateway) + 1..).map(Ipv4Addr::from);
        let mut address = || addresses.next().expect("the subnet has enough addresses");
        for number in 0..services {
            let id = ServiceId::from_u128(number);
            let joined = ServiceNetwork { network: NETWORK, vip: Some(address()), aliases: Vec::new() };
            let name = format!("service-{number}");
            for task in 0..tasks {
                many.add(NetworkObject::Task(OverlayTask {
                    id: TaskId::from_u128(number * tasks + task),
                    service: id,
                    name: format!("{name}.{task}.{id}"),
                    node: NodeId::from_u128((number + task) % u128::from(NODES)),
                    addresses: vec![(NETWORK, address())],
                    serving: true,
                    other_names: Vec::new(),
                }));
            }
            many.add(NetworkObject::Service(OverlayService { id, name, networks: vec![joined], ports: Vec::new() }));
        }
        many.planned = many.plan();
        many
    }

    fn add(&mut self, object: NetworkObject) {
        self.objects.insert(object.key(), object);
    }

    fn plan(&self) -> DataPlaneConfig {
        let locals = BTreeMap::new();
        let (keys, objects, indexes) = (&self.keys, &self.objects, &self.indexes);
        plan(&DataPlaneInputs {
            own: THIS_NODE,
            keys,
            port: 4789,
            objects,
            locals: &locals,
            indexes,
            avoided: &BTreeSet::new(),
            mtus: &Mtus::default(),
        })
    }

    /// Returns the batch that creates all nftables rules of the benchmark cluster.
    #[must_use]
    pub fn rules(&self) -> Batch {
        let mut batch = Batch::default();
        self.planned.overlay_rules.v4.replace(&mut batch);
        batch
    }

    /// Stops or resumes sending connections to one task. Returns the changes for the kernel.
    pub fn toggle_task(&mut self) -> Batch {
        let Some(NetworkObject::Task(task)) = self.objects.get_mut(&NetworkObjectKey::Task(TaskId::from_u128(3)))
        else {
            unreachable!("the task exists")
        };
        task.serving = !task.serving;
        let services = [task.service].into();
        let locals = BTreeMap::new();
        let (keys, objects, indexes) = (&self.keys, &self.objects, &self.indexes);
        let update = plan_update(
            &DataPlaneInputs {
                own: THIS_NODE,
                keys,
                port: 4789,
                objects,
                locals: &locals,
                indexes,
                avoided: &BTreeSet::new(),
                mtus: &Mtus::default(),
            },
            &services,
        );
        update.and_then(|update| update.apply_to(&mut self.planned)).expect("other tasks still receive connections").1
    }
}
