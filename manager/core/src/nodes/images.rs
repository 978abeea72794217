//! Finds the nodes from which another node can fetch an image.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::{Extensible, Node, NodeId, NodeRole, NodeState, ServiceId};
use skep_tables::{Key, Tables};

use crate::queries::releases::protected_releases;

/// Maximum number of nodes that are offered to a node as sources for one image.
const SOURCES_MAX: usize = 32;

/// A node that may have an image.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ImageSource {
    pub node: NodeId,
    pub hostname: String,
    /// The IP address at which other nodes reach the node.
    pub addr: String,
    pub bulk_port: u16,
}

/// Returns the nodes from which `node` may be able to fetch `image`. The list is empty if no task
/// of `node` uses this image, no service whose volumes the node receives, and no volume that it creates.
#[must_use]
pub fn image_sources(tables: &Tables, node: NodeId, image: &str) -> Vec<ImageSource> {
    let tasks = tables.tasks_of_node(node).filter(|task| task.spec.images().any(|used| used == image));
    let mut services: BTreeSet<ServiceId> = tasks.map(|task| task.service_id).collect();
    let expected = crate::managed_volumes::orders::expected_services(tables, node);
    services.extend(
        expected
            .filter(|service| service.spec.task_template.images().any(|used| used == image))
            .map(|service| service.id),
    );
    let mut volumes =
        tables.managed_volumes.find(Key::Node(node)).filter(|volume| volume.seed.as_deref() == Some(image));
    let is_seed = volumes.any(|volume| volume.current_on(node).is_some_and(|copy| copy.is_unconfirmed));
    if services.is_empty() && !is_seed { Vec::new() } else { sources_of_services(tables, node, image, services) }
}

/// Maps each image to the services that use it, or that used it before their last update. Includes
/// the images of releases. Omits image names without a digest.
#[must_use]
pub fn service_images(tables: &Tables) -> BTreeMap<&str, BTreeSet<ServiceId>> {
    let mut images: BTreeMap<&str, BTreeSet<ServiceId>> = BTreeMap::new();
    for service in tables.services.iter().filter(|service| !service.removed) {
        for spec in std::iter::once(&service.spec).chain(&service.previous_spec) {
            for image in spec.task_template.images() {
                images.entry(image).or_default().insert(service.id);
            }
        }
    }
    for service in protected_releases(tables).flat_map(|(_, release)| &release.spec.services) {
        for image in service.spec.task_template.images() {
            images.entry(image).or_default();
        }
    }
    for seed in seeds(tables) {
        images.entry(seed).or_default();
    }
    images.retain(|image, _| image.contains('@'));
    images
}

/// Returns the images of all services and kept releases, with or without a digest, and those that deployers have got.
#[must_use]
pub fn kept_images(tables: &Tables, now: skep_model::Timestamp) -> BTreeSet<&str> {
    let current =
        tables.services.iter().flat_map(|service| std::iter::once(&service.spec).chain(&service.previous_spec));
    let released = tables.releases.iter().flat_map(|release| &release.spec.services).map(|service| &service.spec);
    current
        .chain(released)
        .flat_map(|spec| spec.task_template.images())
        .chain(seeds(tables))
        .chain(crate::access::owned_images::recent(tables, now))
        .collect()
}

/// Returns the images with the first files of new volumes.
fn seeds(tables: &Tables) -> impl Iterator<Item = &str> {
    tables.managed_volumes.iter().filter_map(|volume| volume.seed.as_deref())
}

/// Returns nodes from which `node` may be able to fetch `image`. `services` are the services that
/// use the image.
///
/// Managers come first, then nodes that have a task with the image. The remaining nodes come last:
/// they may have the image from an earlier service, or because a user distributed it.
#[must_use]
pub fn sources_of_services(
    tables: &Tables,
    node: NodeId,
    image: &str,
    services: BTreeSet<ServiceId>,
) -> Vec<ImageSource> {
    let tasks = services.into_iter().flat_map(|service| tables.tasks_of_service(service));
    let users = tasks.filter(|task| task.spec.images().any(|used| used == image)).filter_map(|task| task.node_id);
    let users: BTreeSet<NodeId> = users.collect();
    choose_sources(tables, node, |other| (other.role() != NodeRole::Manager, !users.contains(&other.id)))
}

/// Returns up to 32 ready nodes other than `node`, those with the lowest `rank` first. Breaks ties
/// at random, so that the load is spread in a large cluster.
pub fn choose_sources<R: Ord>(tables: &Tables, node: NodeId, rank: impl Fn(&Node) -> R) -> Vec<ImageSource> {
    let is_ready = |other: &&Node| other.status.state == NodeState::Ready && other.id != node;
    let others = tables.nodes.iter().map(AsRef::as_ref).filter(is_ready);
    let mut ranked: Vec<(R, u32, &Node)> = others.map(|other| (rank(other), rand::random(), other)).collect();
    ranked.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
    ranked.truncate(SOURCES_MAX);
    ranked.into_iter().map(|(_, _, other)| ImageSource::from_node(other)).collect()
}

impl ImageSource {
    #[must_use]
    pub fn from_node(node: &Node) -> Self {
        Self {
            node: node.id,
            hostname: node.description.hostname.clone(),
            addr: node.status.addr.clone(),
            bulk_port: node.bulk_port,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skep_model::node::{NodeStatus, testing};
    use skep_model::{NodeRole, NodeSpec, Timestamp, fixtures};
    use skep_tables::Transaction;

    use super::*;

    #[test]
    fn only_nodes_with_a_task_learn_who_has_its_image() {
        let mut tables = Tables::default();
        let mut tx = Transaction::new(Timestamp::from_nanos(1));
        // Node 1 is a manager, nodes 2 to 4 have tasks, and node 5 is down.
        for id in 1..=60 {
            let state = if id == 5 { NodeState::Down } else { NodeState::Ready };
            let role = if id == 1 { NodeRole::Manager } else { NodeRole::Worker };
            let (status, spec) =
                (NodeStatus { state, ..NodeStatus::default() }, NodeSpec { role, ..NodeSpec::default() });
            tx.create(Node { status, spec, ..testing::node(id) });
        }
        for (id, node) in [(1, 2), (2, 3), (3, 4), (4, 5)] {
            let mut task = fixtures::task(id, node, 1);
            Arc::make_mut(&mut task.spec).container.image = "shop:latest@sha256:1".into();
            tx.create(task);
        }
        tables.apply_for_test(1, tx).unwrap();
        let sources = |node, image| {
            let found = image_sources(&tables, NodeId::from_u128(node), image);
            found.into_iter().map(|source| source.node).collect::<Vec<_>>()
        };
        let found = sources(2, "shop:latest@sha256:1");
        assert_eq!(found.len(), SOURCES_MAX);
        assert_eq!(found[0], NodeId::from_u128(1));
        assert_eq!(BTreeSet::from([found[1], found[2]]), [3, 4].map(NodeId::from_u128).into());
        assert!(!found.contains(&NodeId::from_u128(2)) && !found.contains(&NodeId::from_u128(5)));
        assert_eq!(sources(6, "shop:latest@sha256:1"), []);
        assert_eq!(sources(2, "shop:latest@sha256:2"), []);
    }
}
