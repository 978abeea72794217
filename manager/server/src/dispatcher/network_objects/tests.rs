use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use skep_model::fixtures::{cluster, task};
use skep_model::node::{DataPath, RaftMember, testing};
use skep_model::port::{PortConfig, PublishMode};
use skep_model::service::EndpointSpec;
use skep_model::task::NetworkAttachmentConfig;
use skep_model::{Meta, NetworkSpec, ObjectKey, ServiceId, ServiceSpec, Subnet, TaskState, TaskStatus, Timestamp};
use skep_raft_store::Transaction;

use super::*;
use crate::dispatcher::audience::Pending;

const OWN: NodeId = NodeId::from_u128(1);

fn network(id: u128) -> Network {
    let subnet: Subnet = format!("10.0.{id}.0/24").parse().unwrap();
    let spec = NetworkSpec { name: format!("n{id}"), ..NetworkSpec::default() };
    let (id, gateway) = (NetworkId::from_u128(id), subnet.nth(1).unwrap());
    Network { id, meta: Meta::default(), owner: Owner::Cluster, spec, subnet, gateway, v6: None, cursor: 0 }
}

fn node(number: u128) -> Node {
    let mut node = testing::node(number);
    node.description.data_path = Some(DataPath { keys: Vec::new(), addr: format!("10.1.0.{number}"), port: 4789 });
    node
}

/// The sessions of the first nodes. After each change, they must have what a new session would get.
struct Sessions {
    latest: Announcement,
    sent: BTreeMap<NodeId, SentObjects>,
}

impl Sessions {
    fn new(count: u128) -> Self {
        let sent = (1..=count).map(|number| (NodeId::from_u128(number), SentObjects::default())).collect();
        Self { latest: Announcement::new(Arc::default()), sent }
    }

    /// Returns the numbers of objects and of removals that the first node gets.
    fn apply(&mut self, change: impl FnOnce(&Tables, &mut Transaction)) -> (usize, usize) {
        let (mut tables, mut tx) = (Tables::clone(&self.latest.tables), Transaction::new(Timestamp::NEVER));
        change(&tables, &mut tx);
        tables.apply_to_copy(tx).unwrap();
        let (latest, audience) = self.latest.next(Arc::new(tables));
        let (woken, mut counts) = (audience.nodes(), (0, 0));
        for (&node, sent) in &mut self.sent {
            let mut pending = Pending::default();
            if woken.as_ref().is_none_or(|woken| woken.contains(&node)) && audience.deliver(node, &mut pending) {
                for part in sent.update(&latest, node, pending.objects).iter().filter(|_| node == OWN) {
                    counts = (counts.0 + part.objects.len(), counts.1 + part.removed.len());
                }
            }
            sent.verify(&latest, node);
        }
        self.latest = latest;
        counts
    }
}

#[test]
fn node_receives_only_what_a_commit_changed() {
    let mut sessions = Sessions::new(1);
    sessions.apply(|_, tx| [1, 2].into_iter().for_each(|id| tx.create(network(id))));
    assert_eq!(sessions.apply(|_, tx| tx.create(task(5, 2, 1))), (0, 0), "the node is in no network yet");
    assert_eq!(sessions.apply(|_, tx| tx.create(task(6, 1, 1))), (3, 0), "the network and both tasks");
    assert_eq!(sessions.apply(|_, tx| tx.create(task(7, 2, 1))), (1, 0));
    assert_eq!(sessions.apply(|_, tx| tx.create(task(8, 2, 2))), (0, 0), "the task is in another network");
    let hint = |tables: &Tables, tx: &mut Transaction| {
        tx.update(Network { cursor: 9, ..Network::clone(tables.networks.get(NetworkId::from_u128(1)).unwrap()) });
    };
    assert_eq!(sessions.apply(hint), (0, 0));
    let ended = |tables: &Tables, tx: &mut Transaction| {
        let status = TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
        tx.update(Task { status, ..Task::clone(tables.tasks.get(TaskId::from_u128(7)).unwrap()) });
    };
    assert_eq!(sessions.apply(ended), (0, 1));
    let last = |tables: &Tables, tx: &mut Transaction| {
        let task = tables.tasks.get(TaskId::from_u128(6)).unwrap();
        tx.delete(ObjectKey::Task(task.id), task.meta.version);
    };
    assert_eq!(sessions.apply(last), (0, 3), "the node is in no network any more");
}

#[test]
fn node_in_a_large_cluster_only_knows_the_managers_and_its_neighbours() {
    let mut sessions = Sessions::new(1);
    let manager = Node { raft: Some(RaftMember { raft_id: 1, addr: "10.2.0.2:3377".into() }), ..node(101) };
    let create =
        |_: &Tables, tx: &mut Transaction| (1..=100).map(node).chain([manager]).for_each(|node| tx.create(node));
    assert_eq!(sessions.apply(create), (2, 0));
    sessions.apply(|_, tx| tx.create(network(1)));
    sessions.apply(|_, tx| tx.create(task(6, 1, 1)));
    assert_eq!(sessions.apply(|_, tx| tx.create(task(7, 50, 1))), (2, 0), "the task and its node");
    assert_eq!(sessions.apply(|_, tx| tx.create(node(102))), (0, 0));
}

#[test]
fn tasks_get_no_connections_from_the_shutdown_of_their_node_until_they_are_replaced() {
    let mut sessions = Sessions::new(1);
    let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
    let running = |id, node| Task { status: status.clone(), desired_state: TaskState::Running, ..task(id, node, 1) };
    sessions.apply(|_, tx| [1, 2].into_iter().for_each(|number| tx.create(node(number))));
    sessions.apply(|_, tx| tx.create(network(1)));
    sessions.apply(|_, tx| [running(6, 1), running(7, 2)].into_iter().for_each(|task| tx.create(task)));
    for (is_shutting_down, exited, expected) in [(true, None, false), (false, Some(7), false), (false, Some(8), true)] {
        sessions.apply(|tables, tx| {
            let mut node = Node::clone(tables.nodes.get(NodeId::from_u128(2)).unwrap());
            node.description.is_shutting_down = is_shutting_down;
            node.description.exited_tasks = exited.map(TaskId::from_u128).into_iter().collect();
            tx.update(node);
        });
        let object = task_object(&sessions.latest.tables, &running(7, 2), &sessions.sent[&OWN].interests.networks);
        assert_eq!(object.unwrap().serving, expected);
    }
}

#[test]
fn task_of_a_silent_node_is_a_last_resort_unless_it_is_fenced_or_its_data_was_given_up() {
    let mut sessions = Sessions::new(1);
    sessions.apply(|tables, tx| {
        let mut silent = node(2);
        silent.status.state = NodeState::Down;
        tx.create(silent);
        tx.create(cluster());
        let mut spec = ServiceSpec::default();
        Arc::make_mut(&mut spec.task_template).container.image = "web".into();
        skep_manager_core::services::service::create(tables, tx, ServiceId::from_u128(1), Owner::Cluster, spec)
            .unwrap();
    });
    for (desired_state, has_volume, exclusive, expected) in [
        (TaskState::Running, true, false, true),
        (TaskState::Running, true, true, false),
        (TaskState::Shutdown, false, false, true),
        (TaskState::Shutdown, true, false, false),
        (TaskState::Remove, false, false, false),
    ] {
        let mut task = Task { desired_state, service_id: ServiceId::from_u128(1), ..task(7, 2, 1) };
        task.status.state = TaskState::Running;
        let spec = Arc::make_mut(&mut task.spec);
        spec.exclusive = exclusive;
        let volume = skep_model::container::Mount { source: "data".into(), ..Default::default() };
        spec.container.mounts.extend(has_volume.then_some(volume));
        assert_eq!(last_resort(&sessions.latest.tables, &task), expected.then_some(LastResort::NodeIsDown));
    }
}

#[test]
fn peer_has_all_addresses_of_its_node() {
    let mut node = node(2);
    node.description.addresses = vec!["fd00::2".parse().unwrap()];
    node.status.addr = "10.0.0.2".into();
    node.raft = Some(RaftMember { raft_id: 1, addr: "10.2.0.2:3377".into() });
    let peer = peer(&node).unwrap();
    assert_eq!(format!("{:?}", peer.addresses), "[10.0.0.2, 10.1.0.2, 10.2.0.2, fd00::2]");
    assert_eq!(peer.control_port, Some(3377));
}

#[test]
fn node_with_wrong_objects_is_detected() {
    let mut sessions = Sessions::new(1);
    sessions.apply(|_, tx| tx.create(network(1)));
    sessions.apply(|_, tx| tx.create(task(6, 1, 1)));
    let (tables, sent) = (&sessions.latest.tables, &sessions.sent[&OWN]);
    let mut stored = sent.digests.clone();
    assert!(sent.differences(tables, sent.sent_revision, &stored).is_empty());
    let wrong =
        OverlayTask { serving: false, ..task_object(tables, &task(6, 1, 1), &sent.interests.networks).unwrap() };
    stored.add(&NetworkObject::Task(wrong).fingerprint());
    assert_eq!(sent.differences(tables, sent.sent_revision, &stored), ["network n1"]);
    assert!(
        sent.differences(tables, sent.sent_revision - 1, &stored).is_empty(),
        "the node has not applied the last message"
    );
}

/// Creates, changes or deletes a node, a task or the service. Network 1 is the ingress network.
fn change_at_random(random: &mut StdRng, tables: &Tables, tx: &mut Transaction) {
    let (number, network) = (random.random_range(1..=6), random.random_range(1..=3));
    match random.random_range(0..8) {
        0 => {
            let mut node = Node::clone(tables.nodes.get(NodeId::from_u128(number)).unwrap());
            match random.random_range(0..4) {
                0 => node.status.state = if random.random() { NodeState::Down } else { NodeState::Ready },
                1 => node.raft = random.random_bool(0.3).then(|| RaftMember { raft_id: 1, addr: "10.2.0.2:1".into() }),
                2 => node.spec.labels.extend([(skep_model::scaling::ZONE_LABEL.to_owned(), network.to_string())]),
                _ => node.description.data_path.as_mut().unwrap().keys = vec![random.random()],
            }
            tx.update(node);
        }
        // The 65th node makes the cluster a large one.
        1 => match tables.nodes.get(NodeId::from_u128(65)) {
            Some(last) if random.random_bool(0.2) => tx.delete(ObjectKey::Node(last.id), last.meta.version),
            Some(_) => {}
            None => tx.create(node(65)),
        },
        2 => {
            let mut service = Service::clone(tables.services.iter().next().unwrap());
            let port = PortConfig {
                publish_mode: PublishMode::Ingress,
                published_port: 80,
                target_port: random.random_range(80..=81),
                ..PortConfig::default()
            };
            service.endpoint.ports = Vec::from_iter(random.random::<bool>().then_some(port));
            service.spec.endpoint_spec =
                Some(EndpointSpec { ports: service.endpoint.ports.clone(), ..EndpointSpec::default() });
            service.spec.prefer = random.random::<bool>().then_some(skep_model::scaling::Locality::Zone);
            let joined = NetworkAttachmentConfig {
                target: NetworkId::from_u128(network.max(2)).to_string(),
                ..NetworkAttachmentConfig::default()
            };
            Arc::make_mut(&mut service.spec.task_template).networks = vec![joined];
            tx.update(service);
        }
        _ => {
            let targets = tables.services.iter().next().unwrap().spec.targets();
            let new = Task { targets, ..task(random.random_range(1..=8), number, network) };
            match tables.tasks.get(new.id) {
                Some(old) if old.is_runnable() => {
                    tx.update(Task { desired_state: TaskState::Shutdown, ..Task::clone(old) })
                }
                Some(old) => tx.delete(ObjectKey::Task(old.id), old.meta.version),
                None => tx.create(new),
            }
        }
    }
}

#[test]
fn nodes_that_are_not_woken_miss_nothing() {
    for seed in 0..20 {
        let (mut random, mut sessions) = (StdRng::seed_from_u64(seed), Sessions::new(6));
        sessions.apply(|tables, tx| {
            let [mut ingress, encrypted, mut plain] = [1, 2, 3].map(network);
            ingress.spec.ingress = true;
            plain.spec.driver.options.insert("encrypted".into(), "false".into());
            [ingress, encrypted, plain].into_iter().for_each(|network| tx.create(network));
            (1..=64).for_each(|number| tx.create(node(number)));
            tx.create(cluster());
            let mut spec = ServiceSpec::default();
            Arc::make_mut(&mut spec.task_template).container.image = "web".into();
            skep_manager_core::services::service::create(tables, tx, ServiceId::from_u128(1), Owner::Cluster, spec)
                .unwrap();
        });
        for _ in 0..150 {
            sessions.apply(|tables, tx| change_at_random(&mut random, tables, tx));
        }
    }
}
