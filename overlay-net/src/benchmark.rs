//! A cluster with many services, for the benchmark `many_services`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_host_net::nfnetlink::Batch;
use skep_model::overlay::{
    NetworkObject, NetworkObjectKey, OverlayNetwork, OverlayService, OverlayTask, Peer, ServiceNetwork,
};
use skep_model::{NetworkId, NodeId, SecretBytes, ServiceId, TaskId};

use crate::path::message::PeerIndex;
use crate::plan::{DataPlaneConfig, DataPlaneInputs, LocalContainer, Mtus, plan};
use crate::planner::{Plan, Planner};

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
    planner: Option<Planner>,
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
            planner: None,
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
                node_key: None,
                is_down: false,
            }));
        }
        let mut addresses = (u32::from(gateway) + 1..).map(Ipv4Addr::from);
        let mut address = || addresses.next().expect("the subnet has enough addresses");
        for number in 0..services {
            let id = ServiceId::from_u128(number);
            let joined = ServiceNetwork {
                network: NETWORK,
                vip: Some(address()),
                aliases: Vec::new(),
                private_aliases: Vec::new(),
            };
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
                    private_hostname: None,
                    owner: skep_model::Owner::Cluster,
                    own_targets: skep_model::target::Targets::new(),
                    readiness: None,
                    is_replaced: false,
                    last_resort: None,
                }));
            }
            many.add(NetworkObject::Service(OverlayService {
                id,
                owner: skep_model::Owner::Cluster,
                name,
                networks: vec![joined],
                ports: Vec::new(),
            }));
        }
        many.planned = plan(&many.input());
        many.planner = Some(Planner::new(&many.input()));
        many
    }

    fn add(&mut self, object: NetworkObject) {
        self.objects.insert(object.key(), object);
    }

    fn input(&self) -> DataPlaneInputs<'_> {
        static LOCALS: BTreeMap<String, LocalContainer> = BTreeMap::new();
        static AVOIDED: BTreeSet<NodeId> = BTreeSet::new();
        static MTUS: Mtus = Mtus { overlay_bytes: 1420, path_bytes: BTreeMap::new() };
        let Self { keys, objects, indexes, .. } = self;
        let locals = &LOCALS;
        let avoided = &AVOIDED;
        let mtus = &MTUS;
        DataPlaneInputs {
            own: THIS_NODE,
            keys,
            port: 4789,
            objects,
            locals,
            indexes,
            avoided,
            mtus,
            is_ipv6_only: false,
            parts: None,
        }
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
        let mut planner = self.planner.take().expect("`new` has planned");
        let Some(Plan::Partial { before, after }) = planner.update(&self.input()).map(|it| planner.plan(it)) else {
            unreachable!("one service has changed")
        };
        self.planned.replace_parts(&before, &after);
        self.planner = Some(planner);
        after.overlay_rules.changes(&before.overlay_rules)
    }
}
