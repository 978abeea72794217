//! Raises the cluster version once all nodes support a higher one.

use skep_model::{Cluster, Timestamp};
use skep_tables::{Tables, Transaction};

/// Returns the transaction that raises the version. It is empty if any node, even one that is down,
/// does not support a higher version.
pub fn plan(tables: &Tables, now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new(now);
    let versions = || tables.nodes.iter().map(|node| node.description.cluster_version);
    // This usually ends at the first node.
    if tables.cluster().is_none_or(|cluster| versions().any(|version| version <= cluster.version)) {
        return transaction;
    }
    // The last node may still return to its previous binary, which a higher version would lock out.
    if crate::operations::holder_of(tables, skep_model::operation::Resource::ClusterVersion).is_some() {
        return transaction;
    }
    let common = versions().min();
    if let Some((cluster, version)) = tables.cluster().zip(common) {
        transaction.update(Cluster { version, ..Cluster::clone(cluster) });
    }
    transaction
}

#[cfg(test)]
mod tests {
    use skep_model::node::testing;
    use skep_model::{ClusterVersion, NodeState, fixtures};

    use super::*;

    #[test]
    fn version_rises_to_the_lowest_of_all_nodes_and_never_falls() {
        for (supported, expected) in [([2, 2, 2], 2), ([3, 3, 2], 2), ([4, 3, 3], 3), ([4, 4, 1], 2)] {
            let (mut tables, mut transaction) = (Tables::default(), Transaction::new(Timestamp::NEVER));
            transaction.create(Cluster { version: ClusterVersion(2), ..fixtures::cluster() });
            for (number, version) in (1..).zip(supported) {
                let mut node = testing::node(number);
                node.description.cluster_version = ClusterVersion(version);
                node.status.state = if number == 3 { NodeState::Down } else { NodeState::Ready };
                transaction.create(node);
            }
            tables.apply_for_test(1, transaction).unwrap();
            tables.apply_for_test(2, plan(&tables, Timestamp::NEVER)).unwrap();
            assert_eq!(tables.cluster().unwrap().version, ClusterVersion(expected), "{supported:?}");
            assert!(plan(&tables, Timestamp::NEVER).is_empty());
        }
    }
}
