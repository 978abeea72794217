//! Sample objects for tests.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

pub use crate::cluster::testing::cluster;
use crate::task::{Slot, TaskAddress};
use crate::{Meta, NetworkId, NodeId, ServiceId, Task, TaskId, TaskState, TaskStatus};

/// Returns a task that runs on `node` and has an address in `network`.
#[must_use]
pub fn task(id: u8, node: u128, network: u128) -> Task {
    Task {
        id: TaskId::from_u128(id.into()),
        service_id: ServiceId::from_u128(1),
        node_id: Some(NodeId::from_u128(node)),
        networks: vec![TaskAddress { network: NetworkId::from_u128(network), address: Ipv4Addr::new(10, 0, 1, id) }],
        status: TaskStatus { state: TaskState::Running, ..TaskStatus::default() },
        desired_state: TaskState::Running,
        job_iteration: None,
        meta: Meta::default(),
        owner: crate::Owner::Cluster,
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
        is_confined: false,
        blocks_metadata: false,
        inherited: None,
        awaited_ports: Vec::new(),
        host_name: None,
        usual_ports: None,
        budget: None,
        registry_logins: Vec::new(),
        targets: BTreeMap::new(),
        drain_timeout: None,
        application_name: String::new(),
        is_one_off: false,
        is_adopted: false,
        follows_compose: false,
        keeps_starting: false,
        devices: Vec::new(),
    }
}
