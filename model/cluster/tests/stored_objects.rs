//! Tests that this version can read objects stored by older versions.
//!
//! `stored/objects.bin` was written for the first release, with `SKEP_UPDATE_STORED=1`, and must not change.
//! If this test fails, an upgrade would make the state of existing swarms unreadable.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use skep_model::attachment::NetworkAttachment;
use skep_model::cluster::{Cluster, ClusterSpec, JoinTokens, RootCa};
use skep_model::container::Driver;
use skep_model::network::{Ipam, Network, NetworkSpec};
use skep_model::node::{
    DataPath, EngineDescription, Node, NodeDescription, NodeSpec, NodeState, NodeStatus, RaftMember, TlsInfo,
};
use skep_model::port::Protocol;
use skep_model::resources::{Platform, Resources};
use skep_model::service::{Endpoint, Service, ServiceSpec, UpdateState, UpdateStatus, VirtualIp};
use skep_model::task::{ContainerStatus, PortStatus, Slot, Task, TaskAddress, TaskState, TaskStatus};
use skep_model::units::{ByteSize, NanoCpus};
use skep_model::{
    AttachmentId, ClusterId, Config, ConfigId, ConfigSpec, JobStatus, Meta, NetworkId, NodeId, Object, OverlayIpv6,
    Secret, SecretBytes, SecretId, SecretSpec, ServiceId, TaskId, Timestamp, encoding,
};

const STORED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/objects.bin");

fn meta(version: u64) -> Meta {
    let at = |seconds: i64| Timestamp::from_nanos(seconds * 1_000_000_000);
    Meta { version, spec_version: version - 1, created_at: at(1), updated_at: at(2) }
}

fn labels() -> BTreeMap<String, String> {
    BTreeMap::from([("a".to_owned(), "b".to_owned())])
}

fn text(text: &str) -> SecretBytes {
    SecretBytes::new(text.as_bytes().to_vec())
}

fn driver() -> Driver {
    Driver { name: "golang".into(), options: labels() }
}

fn service_spec() -> ServiceSpec {
    serde_json::from_str(include_str!("stored/service.json")).expect("the service is described")
}

fn cluster() -> Cluster {
    Cluster {
        id: ClusterId::from_u128(1),
        meta: meta(2),
        spec: ClusterSpec { labels: labels(), ..ClusterSpec::default() },
        root_ca: RootCa {
            certificate_pem: "certificate".into(),
            key_pem: text("key"),
            cross_signed_pem: String::new(),
        },
        join_tokens: JoinTokens { worker: text("worker"), manager: text("manager") },
        unlock_key: text("unlock"),
        removed_nodes: BTreeSet::from([NodeId::from_u128(9)]),
        data_path_port: 4789,
        default_addr_pool: vec!["10.0.0.0/8".into()],
        subnet_size: 24,
        incarnation: 0,
        next_root: None,
        lost_volumes: Vec::new(),
        temporary_tokens: Vec::new(),
        lost_logs: Vec::new(),
        builds: Default::default(),
        sealing_key: SecretBytes::default(),
        previous_sealing_key: None,
        failing_loops: [].into(),
        state_differences: [].into(),
        image_check: Default::default(),
        ended_sessions: Default::default(),
        registry_logins: Vec::new(),
        version: skep_model::ClusterVersion::FIRST,
    }
}

fn node() -> Node {
    let platform = Platform { architecture: "x86_64".into(), os: "linux".into() };
    let resources =
        Resources { nano_cpus: NanoCpus(2_000_000_000), memory_bytes: ByteSize(1 << 30), ..Resources::default() };
    Node {
        id: NodeId::from_u128(3),
        meta: meta(4),
        spec: NodeSpec { labels: labels(), ..NodeSpec::default() },
        description: NodeDescription {
            failing_loops: [].into(),
            cluster_version: skep_model::ClusterVersion::FIRST,
            hostname: "n1".into(),
            platform,
            resources,
            engine: EngineDescription { engine_version: "0.1.0".into(), labels: labels() },
            tls: TlsInfo {
                expires: None,
                key: None,
                trust_root: "root".into(),
                cert_issuer_subject: "c3ViamVjdA==".into(),
                cert_issuer_public_key: "a2V5".into(),
            },
            csi: Vec::new(),
            volumes: Vec::new(),
            unreachable: BTreeSet::new(),
            firewall_problems: Vec::new(),
            proxy_problem: None,
            conditions: [].into(),
            sent_at: None,
            copies: Vec::new(),
            disk: skep_model::node::DiskUsage::default(),
            port_conflicts: Vec::new(),
            routed_subnets: Vec::new(),
            subnet_conflicts: Vec::new(),
            is_shutting_down: false,
            has_docker: false,
            answering_down_nodes: BTreeSet::new(),
            devices: Vec::new(),
            closed_web_ports: None,
            open_routing: None,
            running_in_docker: BTreeSet::new(),
            slow_disk: None,
            oom_kills: [].into(),
            paused_tasks: BTreeSet::new(),
            boot: None,
            needs_reboot: false,
            floating_ip_problem: None,
            exited_tasks: BTreeSet::new(),
            addresses: Vec::new(),
            data_path: Some(DataPath { keys: vec![[7; 32]], addr: "10.99.0.1".into(), port: 4789 }),
        },
        status: NodeStatus { state: NodeState::Ready, addr: "10.99.0.1".into(), ..NodeStatus::default() },
        raft: Some(RaftMember { raft_id: 5, addr: "10.99.0.1:2377".into() }),
        bulk_port: 7946,
        removal: None,
        evacuation: None,
        takes_standby_copies: false,
        public_addresses: BTreeSet::new(),
        maintenance: None,
        taints: Default::default(),
        trust: Default::default(),
    }
}

fn service() -> Service {
    let spec = service_spec();
    let address = VirtualIp { network: NetworkId::from_u128(1), address: [10, 0, 1, 2].into(), prefix_len: 24 };
    Service {
        id: ServiceId::from_u128(6),
        meta: meta(7),
        owner: skep_model::Owner::Cluster,
        endpoint: Endpoint {
            spec: spec.endpoint_spec.clone().expect("the endpoint is described"),
            ports: spec.endpoint_spec.clone().expect("the endpoint is described").ports,
            virtual_ips: vec![address],
        },
        previous_spec: Some(spec.clone()),
        spec,
        update_status: Some(UpdateStatus {
            operation: None,
            parent: None,
            state: UpdateState::RollbackPaused,
            started_at: Timestamp::from_nanos(3),
            completed_at: Some(Timestamp::from_nanos(4)),
            message: "paused".into(),
            blocker: None,
            is_automatic_rollback: false,
        }),
        job_status: Some(JobStatus { iteration: 2, last_execution: Timestamp::from_nanos(5) }),
        removed: true,
        awaits_dependencies: false,
        paused_routes: BTreeMap::new(),
        ready_before: None,
        has_no_standbys: false,
        original_ports: None,
        failing_routes: Default::default(),
        closed_frontends: Default::default(),
        restarted_since: None,
        stopped: false,
        schedule_status: skep_model::schedule::ScheduleStatus::default(),
        one_off: None,
        moving: BTreeSet::new(),
        scaling: skep_model::scaling::ScalingStatus::default(),
    }
}

fn task() -> Task {
    let spec = service_spec();
    let ports = spec.endpoint_spec.clone().expect("the endpoint is described").ports;
    Task {
        id: TaskId::from_u128(8),
        meta: meta(9),
        owner: skep_model::Owner::Cluster,
        labels: labels(),
        spec: spec.task_template,
        service_id: ServiceId::from_u128(6),
        service_name: "web".into(),
        ports: ports.clone(),
        slot: Slot::Replica(3),
        mesh_ports: vec![(Protocol::Udp, 53)],
        networks: vec![TaskAddress { network: NetworkId::from_u128(1), address: [10, 0, 1, 3].into() }],
        node_id: Some(NodeId::from_u128(3)),
        status: TaskStatus {
            timestamp: Timestamp::from_nanos(6),
            state: TaskState::Failed,
            message: "started".into(),
            error: "exit 1".into(),
            container_status: Some(ContainerStatus { container_id: "c".into(), pid: 7, exit_code: 1 }),
            port_status: PortStatus { ports },
            ..TaskStatus::default()
        },
        desired_state: TaskState::Shutdown,
        job_iteration: Some(2),
        running_since: Some(Timestamp::from_nanos(7)),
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

fn network() -> Network {
    let subnet = "10.0.1.0/24".parse().expect("it is a network");
    let subnet_v6 = "fd00:1::/64".parse().expect("it is a network");
    let gateway_v6 = "fd00:1::1".parse().expect("it is an address");
    Network {
        id: NetworkId::from_u128(1),
        meta: meta(10),
        owner: skep_model::Owner::Cluster,
        spec: NetworkSpec {
            name: "front".into(),
            labels: labels(),
            driver: driver(),
            ipam: Ipam {
                driver: "default".into(),
                options: labels(),
                subnet: Some(subnet),
                range: Some(subnet),
                gateway: Some([10, 0, 1, 1].into()),
                reserved: BTreeMap::from([("x".into(), [10, 0, 1, 9].into())]),
                subnet_v6: Some(subnet_v6),
                gateway_v6: Some(gateway_v6),
            },
            ipv6: true,
            internal: true,
            attachable: true,
            ingress: false,
        },
        subnet,
        gateway: [10, 0, 1, 1].into(),
        v6: Some(OverlayIpv6 { subnet: subnet_v6, gateway: gateway_v6 }),
        cursor: 11,
    }
}

/// Returns one object of each of Docker's kinds. A field that is added later has its default value here.
/// The stored cluster of the system tests has the other kinds.
fn objects() -> Vec<Object> {
    let secret = SecretSpec {
        name: "s".into(),
        labels: labels(),
        data: text("hidden"),
        driver: Some(driver()),
        templating: Some(driver()),
    };
    let config = ConfigSpec { name: "c".into(), labels: labels(), data: text("shown"), templating: Some(driver()) };
    vec![
        cluster().into(),
        node().into(),
        service().into(),
        task().into(),
        Secret {
            meta: meta(13),
            ..Secret::new(SecretId::from_u128(12), skep_model::Owner::Cluster, skep_model::owner::Author::Admin, secret)
        }
        .into(),
        Config {
            meta: meta(15),
            ..Config::new(ConfigId::from_u128(14), skep_model::Owner::Cluster, skep_model::owner::Author::Admin, config)
        }
        .into(),
        network().into(),
        NetworkAttachment {
            id: AttachmentId::from_u128(16),
            meta: meta(17),
            node: NodeId::from_u128(3),
            container: "c".into(),
            network: NetworkId::from_u128(1),
            address: [10, 0, 1, 7].into(),
            names: vec!["n".into()],
        }
        .into(),
    ]
}

#[test]
fn objects_stored_by_the_first_release_are_readable() {
    if std::env::var_os("SKEP_UPDATE_STORED").is_some() {
        let mut file = std::fs::File::create_new(STORED).expect("stored objects are never replaced");
        file.write_all(&encoding::encode(&objects())).expect("the file is written");
    }
    let stored = std::fs::read(STORED).expect("the file is there");
    let read: Vec<Object> = encoding::decode(&stored).expect("this build reads it");
    assert_eq!(read, objects());
}

#[test]
fn truncated_or_corrupt_objects_cause_no_panic() {
    let stored = encoding::encode(&objects());
    for len in 0..stored.len() {
        assert!(encoding::decode::<Vec<Object>>(&stored[..len]).is_err(), "cut at {len}");
    }
    for at in 1..stored.len() {
        let mut changed = stored.clone();
        changed[at] ^= 0xff;
        // Many changes result in another valid value. This only checks that there is no panic.
        let _ = encoding::decode::<Vec<Object>>(&changed);
    }
}
