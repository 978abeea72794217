//! Sample objects for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_model::cluster::{JoinTokens, RootCa};
use skep_model::task::{Slot, TaskAddress};
use skep_model::{
    Cluster, ClusterId, ClusterSpec, Meta, NetworkId, NodeId, SecretBytes, ServiceId, Task, TaskId, TaskState,
    TaskStatus,
};

/// Returns a swarm without any keys.
pub(crate) fn cluster() -> Cluster {
    Cluster {
        id: ClusterId::from_u128(1),
        meta: Meta::default(),
        spec: ClusterSpec::default(),
        root_ca: RootCa {
            certificate_pem: String::new(),
            key_pem: SecretBytes::default(),
            cross_signed_pem: String::new(),
        },
        join_tokens: JoinTokens { worker: SecretBytes::default(), manager: SecretBytes::default() },
        removed_nodes: BTreeSet::new(),
        unlock_key: SecretBytes::default(),
        data_path_port: 4789,
        default_addr_pool: vec!["10.0.0.0/8".into()],
        subnet_size: 24,
        incarnation: 0,
        next_root: None,
        lost_volumes: Vec::new(),
    }
}

/// Returns a task that runs on `node` and has an address in `network`.
pub(crate) fn task(id: u8, node: u128, network: u128) -> Task {
    Task {
        id: TaskId::from_u128(id.into()),
        service_id: ServiceId::from_u128(1),
        node_id: Some(NodeId::from_u128(node)),
        networks: vec![TaskAddress { network: NetworkId::from_u128(network), address: Ipv4Addr::new(10, 0, 1, id) }],
        status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
        desired_state: TaskState::Running,
        job_iteration: None,
        meta: Meta::default(),
        labels: BTreeMap::new(),
        spec: Arc::default(),
        service_name: "web".into(),
        ports: Vec::new(),
        slot: Slot::Replica(1),
        mesh_ports: Vec::new(),
        running_since: None,
        default_log_driver: None,
        assigned: Vec::new(),
        volumes: Vec::new(),
        own_names: Vec::new(),
    }
}
