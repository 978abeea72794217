//! Finds the clusters that have backups in a repository, and chooses the one to restore.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use skep_backup::permanent;
use skep_model::backup::{Backup, History};
use skep_model::work::WorkError;
use skep_model::{ClusterId, Object, Timestamp};

use super::Reader;
use crate::admission::cluster_at;
use crate::cluster_backup::ClusterState;

/// A cluster that has a usable backup of its state in a repository.
#[derive(Clone, Debug, Default)]
pub struct BackedUpCluster {
    pub history: History,
    /// Whether another cluster has inherited all of its backups.
    pub is_replaced: bool,
    pub last_backup: Timestamp,
    /// The control addresses of its managers.
    pub managers: Vec<String>,
    pub applications: Vec<String>,
}

impl BackedUpCluster {
    /// Returns the cluster's ID as text.
    #[must_use]
    pub fn id(&self) -> String {
        self.history.cluster.map(|id| id.to_string()).unwrap_or_default()
    }

    /// Returns the addresses of the managers that answer. See [`running_managers`].
    pub async fn running_managers(&self) -> Vec<String> {
        running_managers(&self.managers, self.history.cluster.as_slice()).await
    }

    /// Returns the ancestors of a cluster that is restored from this one.
    pub(super) fn inheritance(&self) -> BTreeMap<ClusterId, Timestamp> {
        let mut ancestors = self.history.ancestors.clone();
        ancestors.extend(self.history.cluster.map(|id| (id, self.last_backup)));
        ancestors
    }

    fn replaces(&self, other: &Self) -> bool {
        let inherited_until = other.history.cluster.and_then(|id| self.history.ancestors.get(&id));
        inherited_until.is_some_and(|&last| other.last_backup <= last)
    }
}

/// Returns those of the `addresses` at which a manager of one of the `clusters` answers. If none does, a cluster may
/// still run behind a firewall.
pub async fn running_managers(addresses: &[String], clusters: &[ClusterId]) -> Vec<String> {
    let answers = join_all(Vec::from_iter(addresses.iter().map(|address| cluster_at(address)))).await;
    let running = addresses.iter().zip(answers).filter(|(_, answer)| answer.is_some_and(|id| clusters.contains(&id)));
    running.map(|(address, _)| address.clone()).collect()
}

/// The clusters in a repository.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) clusters: Vec<BackedUpCluster>,
    /// The newest usable backup of the state of each cluster, in the same order.
    pub(super) states: Vec<(Backup, ClusterState)>,
    /// The newer backups that are damaged or forged, each with its short ID and the reason.
    pub(super) unusable: Vec<String>,
}

impl Survey {
    /// Reads the state of each cluster. Only a manager can seal one, so a worker cannot invent a history.
    pub(super) async fn read(reader: &Reader) -> Result<Self, WorkError> {
        let mut survey = Self::default();
        let listing = &reader.listing;
        for id in listing.iter().map(|backup| backup.cluster).collect::<BTreeSet<_>>() {
            let own: Vec<&Backup> = listing.iter().filter(|backup| backup.cluster == id).collect();
            let Some((backup, state)) = reader.find_state(&own, &mut survey.unusable).await? else { continue };
            let applications = state.objects.iter().filter_map(|object| match object {
                Object::Application(application) if application.current > 0 => Some(application.name.clone()),
                _ => None,
            });
            survey.clusters.push(BackedUpCluster {
                history: state.summary.history.clone(),
                is_replaced: false,
                last_backup: own.iter().map(|backup| backup.time).max().unwrap_or(backup.time),
                managers: state.summary.managers.clone(),
                applications: applications.collect(),
            });
            survey.states.push((backup, state));
        }
        mark_replaced(&mut survey.clusters);

        match survey.unusable.first() {
            _ if !survey.clusters.is_empty() => Ok(survey),
            Some(newest) => Err(permanent(format!("cannot use backup {newest}"))),
            None => Err(permanent("the repository has no backup of a cluster")),
        }
    }
}

fn mark_replaced(clusters: &mut [BackedUpCluster]) {
    for index in 0..clusters.len() {
        clusters[index].is_replaced = clusters.iter().any(|other| other.replaces(&clusters[index]));
    }
    // Two clusters can adopt the backups of each other.
    if clusters.iter().all(|cluster| cluster.is_replaced) {
        clusters.iter_mut().for_each(|cluster| cluster.is_replaced = false);
    }
}

/// Returns the position of the cluster whose ID starts with `wanted`, or else of the only one that was not replaced.
pub(super) fn choose(clusters: &[BackedUpCluster], wanted: Option<&str>) -> Result<usize, WorkError> {
    let is_wanted = |cluster: &BackedUpCluster| wanted.map_or(!cluster.is_replaced, |id| cluster.id().starts_with(id));
    let found: Vec<usize> = (0..clusters.len()).filter(|&index| is_wanted(&clusters[index])).collect();
    if let [only] = found[..] {
        return Ok(only);
    }
    let ids = clusters.iter().map(BackedUpCluster::id).collect::<Vec<_>>().join(", ");
    Err(permanent(format!("choose exactly one of the repository's clusters with --cluster: {ids}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster with the time of its last backup, and with its ancestors.
    fn cluster(id: u128, last_backup: i64, ancestors: &[(u128, i64)]) -> BackedUpCluster {
        let ancestors = ancestors.iter().map(|&(id, time)| (ClusterId::from_u128(id), Timestamp::from_nanos(time)));
        let history = History { cluster: Some(ClusterId::from_u128(id)), ancestors: ancestors.collect() };
        BackedUpCluster { history, last_backup: Timestamp::from_nanos(last_backup), ..BackedUpCluster::default() }
    }

    #[test]
    fn recovery_continues_a_history_and_a_fork_makes_two() {
        for (mut clusters, chosen) in [
            (vec![cluster(1, 10, &[])], Some(0)),
            (vec![cluster(1, 10, &[]), cluster(2, 20, &[(1, 10)])], Some(1)),
            (vec![cluster(1, 10, &[]), cluster(3, 30, &[(1, 10), (2, 20)])], Some(1)),
            // The first cluster has outlived the restore.
            (vec![cluster(1, 15, &[]), cluster(2, 20, &[(1, 10)])], None),
            (vec![cluster(1, 10, &[]), cluster(2, 20, &[(1, 10)]), cluster(3, 30, &[(1, 10)])], None),
            (vec![cluster(1, 10, &[]), cluster(2, 20, &[])], None),
        ] {
            mark_replaced(&mut clusters);
            assert_eq!(choose(&clusters, None).ok(), chosen, "{clusters:?}");
            assert_eq!(choose(&clusters, Some(&clusters[0].id())).ok(), Some(0));
        }
    }
}
