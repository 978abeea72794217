//! Selects the objects for a backup of the cluster, and turns them into those of a new cluster.
//!
//! Nodes, tasks and operations are not restored. The copies of volumes stay on nodes that no longer
//! exist, so their tasks wait until the leader has restored them. These are pure functions.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_manager_core::managed_volumes::{disk_warning, skew_warnings};
use skep_model::application::{ReleaseFailure, ReleaseState};
use skep_model::backup::{Attempt, Backup, RestoreGaps};
use skep_model::build_settings::BuildSettings;
use skep_model::constraint::Constraint;
use skep_model::container::MountKind;
use skep_model::managed_volume::CopyState;
use skep_model::schedule::RunState;
use skep_model::service::UpdateState;
use skep_model::task::Slot;
use skep_model::units::ByteSize;
use skep_model::volume_operation::{Request, RestoredVolume};
use skep_model::{
    Application, BackupTarget, Certificate, Cluster, ClusterSpec, CsiVolume, Extensible, ManagedVolume, Node, NodeId,
    Object, OperationId, Release, Service, Timestamp, VolumeOperation,
};
use skep_raft_store::Tables;

/// The settings of a cluster that its replacement gets. Their only key is the one for sealed values.
#[derive(Clone, Debug, Extensible)]
pub struct ClusterSettings {
    pub spec: ClusterSpec,
    pub data_path_port: u16,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u8,
    pub sealing_key: skep_model::SecretBytes,
    pub previous_sealing_key: Option<skep_model::SecretBytes>,
    pub registry_logins: Vec<skep_model::registry_login::RegistryLogin>,
    /// Without the nodes that build, because the new cluster has other nodes.
    pub builds: BuildSettings,
}

impl ClusterSettings {
    #[must_use]
    pub fn of(cluster: &Cluster) -> Self {
        let mut spec = cluster.spec.clone();
        spec.ca.signing_ca_cert.clear();
        spec.encryption_config.auto_lock_managers = false;
        let Cluster { data_path_port, subnet_size, .. } = *cluster;
        let sealing_key = cluster.sealing_key.clone();
        Self {
            spec,
            data_path_port,
            default_addr_pool: cluster.default_addr_pool.clone(),
            subnet_size,
            sealing_key,
            previous_sealing_key: cluster.previous_sealing_key.clone(),
            registry_logins: cluster.registry_logins.clone(),
            builds: BuildSettings { nodes: BTreeSet::new(), ..cluster.builds.clone() },
        }
    }
}

/// Returns the objects that a backup of the cluster contains.
pub fn backed_up_objects(tables: &Tables) -> impl Iterator<Item = Object> {
    tables.objects().filter(|object| match object {
        _ if object.owner().is_some_and(|owner| tables.is_temporary(owner)) => false,
        Object::Service(service) => !service.removed && service.one_off.is_none(),
        Object::CsiVolume(volume) => !volume.pending_delete,
        Object::Secret(_)
        | Object::Config(_)
        | Object::Network(_)
        | Object::Application(_)
        | Object::Release(_)
        | Object::RouteSettings(_)
        | Object::Certificate(_)
        | Object::AlertReceiver(_)
        | Object::GitSource(_)
        | Object::ManagedVolume(_) => true,
        // A backup must not bring back the token of a user who was removed later.
        Object::User(_) => false,
        Object::Cluster(_)
        | Object::Node(_)
        | Object::Task(_)
        | Object::NetworkAttachment(_)
        | Object::BackupTarget(_)
        | Object::VolumeOperation(_)
        | Object::Adoption(_)
        | Object::Operation(_)
        | Object::DnsName(_) => false,
    })
}

/// The inputs of a restore.
#[derive(Debug)]
pub struct Recovery {
    /// The result of [`backed_up_objects`].
    pub objects: Vec<Object>,
    /// The backups of the restored cluster's history, oldest first.
    pub listing: Vec<Backup>,
    /// The new cluster's target. Its backups are filled in.
    pub target: BackupTarget,
    /// The ID of the first operation. The others get the following IDs.
    pub batch: u128,
    pub now: Timestamp,
}

/// The effects of a restore that its user should know. Lists are sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    pub applications: Vec<String>,
    pub services: Vec<String>,
    /// The batch of the operations that restore the volumes. `None` if there are none.
    pub batch: Option<OperationId>,
    /// The backups that these operations restore.
    pub restored_volumes: Vec<Backup>,
    pub gaps: RestoreGaps,
}

impl Recovery {
    /// Returns the objects to create in a cluster whose only node is `node`. The leader may act
    /// between two log entries, so each object comes after the objects that it needs.
    #[must_use]
    pub fn plan(mut self, node: &Node) -> (Vec<Object>, RecoveryReport) {
        let records = self.objects.iter().filter_map(|object| match object {
            Object::ManagedVolume(volume) => Some(&**volume),
            _ => None,
        });
        skep_model::managed_volume::follow_renames(&mut self.listing, records);

        let mut report = RecoveryReport::default();
        let mut first = Vec::new();
        let mut volumes = Vec::new();
        let mut services = Vec::new();
        let mut last = Vec::new();
        for object in std::mem::take(&mut self.objects) {
            match object {
                Object::ManagedVolume(volume) => volumes.push(self.managed_volume(Arc::unwrap_or_clone(volume))),
                Object::Service(service) => services.push(Arc::unwrap_or_clone(service)),
                Object::Release(release) => last.push(end_release(Arc::unwrap_or_clone(release)).into()),
                Object::Application(application) => {
                    if application.current > 0 {
                        report.applications.push(application.name.clone());
                    }
                    last.push(
                        Application {
                            rollout: None,
                            pending: None,
                            monitoring_windows: Vec::new(),
                            ..Arc::unwrap_or_clone(application)
                        }
                        .into(),
                    );
                }
                Object::GitSource(source) => last.push(skep_manager_core::applications::git::restored(&source).into()),
                Object::CsiVolume(volume) => {
                    first.push(CsiVolume { publish_status: Vec::new(), ..Arc::unwrap_or_clone(volume) }.into());
                }
                Object::Certificate(found) => {
                    first.push(Certificate { challenge: None, attempt: None, ..Arc::unwrap_or_clone(found) }.into());
                }
                Object::RouteSettings(ref settings) => {
                    report.gaps.route_constraint = unsatisfied(&settings.spec.constraints, node);
                    first.push(object);
                }
                other => first.push(other),
            }
        }
        volumes.sort_by(|one, other| one.name.cmp(&other.name));
        services.sort_by(|one, other| one.spec.name.cmp(&other.spec.name));
        report.applications.sort();
        services.iter().for_each(|service| report.add_service(service, node));
        reset_services(&mut services, self.now, &mut report);
        let operations = self.operations(&volumes, &mut report);
        report.check_restores(&volumes, node);
        let target = BackupTarget {
            cluster_backups: self.listing.into_iter().filter(|backup| backup.volume.is_empty()).collect(),
            // A backup right now would only compete with the restore.
            cluster_attempt: Attempt { at: self.now, error: None },
            ..self.target
        };
        // Restore the target first: it marks a drill, which orders no certificates and sends no alerts.
        first.insert(0, target.into());
        first.extend(volumes.into_iter().map(Object::from).chain(services.into_iter().map(Object::from)));
        first.extend(last.into_iter().chain(operations.into_iter().map(Object::from)));
        (first, report)
    }

    /// Keeps the current copies, and brings the list of backups up to date with the repository.
    fn managed_volume(&self, mut volume: ManagedVolume) -> ManagedVolume {
        volume.copies.retain(|copy| copy.state == CopyState::Current);
        // Older backups without a record have expired, or belong to an earlier volume of this name.
        // A date in the future is from a wrong clock, and would hide all later backups.
        let dates = volume.backups.iter().map(|backup| backup.time).filter(|&time| time <= self.now);
        let start = dates.min().unwrap_or(volume.meta.created_at);
        let recorded: BTreeMap<&str, &Backup> = volume.backups.iter().map(|it| (it.snapshot.as_str(), it)).collect();
        let listed = self.listing.iter().filter(|backup| backup.volume == volume.name && backup.time >= start);
        volume.backups = listed.map(|it| recorded.get(it.snapshot.as_str()).copied().unwrap_or(it).clone()).collect();
        ManagedVolume { backup_attempt: Attempt::default(), standby_attempt: Attempt::default(), ..volume }
    }

    /// Returns one operation for the copies of each replica and old node.
    fn operations(&self, volumes: &[ManagedVolume], report: &mut RecoveryReport) -> Vec<VolumeOperation> {
        let mut groups: BTreeMap<(String, NodeId), Vec<&Backup>> = BTreeMap::new();
        for (volume, copy) in volumes.iter().flat_map(|volume| volume.copies.iter().map(move |copy| (volume, copy))) {
            let name = volume.name.clone();
            let replica = copy.replica();
            let is_global = matches!(copy.users.iter().map(|user| user.slot).min(), Some(Slot::Node(_)));
            match volume.backup_to_restore(&replica, volumes.iter()) {
                None => drop(report.gaps.empty_volumes.insert(name)),
                Some(_) if is_global => drop(report.gaps.skipped_volumes.insert(name)),
                Some(backup) => groups.entry((replica, copy.node)).or_default().push(backup),
            }
        }

        // A node has room for one copy of a volume. The tasks of the other copies wait.
        let mut restores: Vec<Vec<RestoredVolume>> = Vec::new();
        for ((replica, _), backups) in groups {
            let is_taken = |backup: &&Backup| report.restored_volumes.iter().any(|other| other.volume == backup.volume);
            if backups.iter().any(is_taken) {
                report.gaps.warnings.extend(backups.iter().map(|backup| {
                    format!(
                        "replica {replica} of volume {0} needs another node: join one, and run 'skep restore {0} --from {1}'",
                        backup.volume,
                        backup.short_id()
                    )
                }));
                continue;
            }
            let restored = |backup: &&Backup| RestoredVolume {
                snapshot: backup.snapshot.clone(),
                volume: backup.volume.clone(),
                replica: replica.clone(),
            };
            restores.push(backups.iter().map(restored).collect());
            report.restored_volumes.extend(backups.into_iter().cloned());
        }
        report.restored_volumes.sort_by(|one, other| one.volume.cmp(&other.volume));

        let batch = OperationId::from_u128(self.batch);
        report.batch = (!restores.is_empty()).then_some(batch);
        let operation = |(index, volumes): (u128, _)| {
            let id = OperationId::from_u128(self.batch.wrapping_add(index << 96));
            VolumeOperation { batch, ..VolumeOperation::new(id, Request::Restore { volumes, node: None }, self.now) }
        };
        (0..).zip(restores).map(operation).collect()
    }
}

impl RecoveryReport {
    fn check_restores(&mut self, volumes: &[ManagedVolume], node: &Node) {
        let owner = |backup: &Backup| volumes.iter().find(|volume| volume.name == backup.volume)?.owner;
        self.gaps.warnings.extend(skew_warnings(self.restored_volumes.iter().map(|backup| (owner(backup), backup))));
        let size = self.restored_volumes.iter().fold(0, |sum, backup| backup.size.0.saturating_add(sum));
        self.gaps.warnings.extend(disk_warning(node, ByteSize(size)));
    }

    fn add_service(&mut self, service: &Service, node: &Node) {
        let name = &service.spec.name;
        let task = &service.spec.task_template;
        self.services.push(name.clone());
        self.gaps.unplaced_services.extend(unsatisfied(&task.placement.constraints, node).map(|it| (name.clone(), it)));
        for mount in task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Bind) {
            self.gaps.bind_mounts.entry(name.clone()).or_default().push(mount.source.clone());
        }
        let state = service.update_status.as_ref().map(|status| status.state);
        if matches!(state, Some(UpdateState::Updating | UpdateState::Paused)) {
            self.gaps.unfinished_updates.insert(name.clone());
        }
    }
}

/// Makes the services start like new ones, in the order of their dependencies.
fn reset_services(services: &mut [Service], now: Timestamp, report: &mut RecoveryReport) {
    let active = || services.iter().filter(|service| !service.stopped);
    let running: BTreeSet<String> = active().map(|service| service.spec.name.clone()).collect();
    let needed: BTreeSet<String> = active().flat_map(|it| &it.spec.depends_on).map(|it| it.service.clone()).collect();
    for service in services {
        let spec = &service.spec;
        // A job that others wait for prepares something for them, and Compose runs it at each start.
        if spec.mode.is_job() && spec.schedule.is_none() && !service.stopped && !needed.contains(&spec.name) {
            service.stopped = true;
            report.gaps.stopped_jobs.insert(spec.name.clone());
        }
        // A service that ran without one of its dependencies must not wait for it now.
        service.awaits_dependencies |= !spec.depends_on.is_empty()
            && spec.depends_on.iter().all(|dependency| dependency.optional || running.contains(&dependency.service));
        service.update_status = None;
        // The schedule continues from now on, without the missed runs.
        service.schedule_status.next_run = None;
        for run in service.schedule_status.runs.iter_mut().filter(|run| run.state == RunState::Active) {
            run.state = RunState::Stopped;
            run.ended_at = Some(now);
        }
    }
}

/// Ends the rollout of a release. It would otherwise time out while the volumes are restored, and
/// return to an older release.
fn end_release(mut release: Release) -> Release {
    release.original_meta.get_or_insert(release.meta);
    if release.state == ReleaseState::Deploying {
        let cause = "the cluster was restored from a backup that was made during this rollout".to_owned();
        release.state = ReleaseState::Failed(ReleaseFailure { cause, ..ReleaseFailure::default() });
    } else if let ReleaseState::Failed(failure) = &mut release.state {
        failure.task = None;
    }
    release
}

/// Returns the first constraint that `node` does not satisfy.
fn unsatisfied(constraints: &[String], node: &Node) -> Option<String> {
    constraints.iter().find(|text| text.parse::<Constraint>().is_ok_and(|it| !it.is_satisfied_by(node))).cloned()
}
