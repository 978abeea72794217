use skep_model::backup::Location;
use skep_model::managed_volume::{VolumeCopy, VolumeUser};
use skep_model::node::testing;
use skep_model::service::{Dependency, DependencyCondition, Endpoint};
use skep_model::{CopyId, Meta, SecretBytes, ServiceId, ServiceMode, ServiceSpec};

use super::*;

fn plan(objects: Vec<Object>, listing: Vec<Backup>) -> (Vec<Object>, RecoveryReport) {
    let location = Location::Directory { node: NodeId::from_u128(9), path: "/backups".into() };
    let target = BackupTarget::new(location, SecretBytes::default(), SecretBytes::default(), Timestamp::NEVER);
    Recovery { objects, listing, target, batch: 100, now: Timestamp::from_nanos(1000) }.plan(&testing::node(9))
}

fn backup(volume: &str, replica: &str, time: i64) -> Backup {
    let (snapshot, time) = (format!("{volume}@{time}"), Timestamp::from_nanos(time));
    Backup { snapshot, volume: volume.into(), replica: replica.into(), time, ..Backup::default() }
}

/// Returns a volume that was created at time 10, with a current copy on `node` and a standby copy.
fn volume(name: &str, node: u128, slot: Slot, backups: &[Backup]) -> Object {
    let copy = |node, state| VolumeCopy::new(CopyId::from_u128(node), &testing::node(node), state);
    let users = [VolumeUser { service: "db".into(), slot }].into();
    let copies = vec![VolumeCopy { users, ..copy(node, CopyState::Current) }, copy(8, CopyState::Standby)];
    let meta = Meta { created_at: Timestamp::from_nanos(10), ..Meta::default() };
    ManagedVolume { meta, copies, backups: backups.to_vec(), ..ManagedVolume::new(name) }.into()
}

fn service(name: &str, change: impl FnOnce(&mut ServiceSpec)) -> Object {
    let mut spec = ServiceSpec { name: name.into(), ..ServiceSpec::default() };
    change(&mut spec);
    Object::from(Service {
        id: ServiceId::from_u128(1),
        meta: Meta::default(),
        owner: skep_model::Owner::Cluster,
        spec,
        previous_spec: None,
        endpoint: Endpoint::default(),
        update_status: None,
        job_status: None,
        removed: false,
        awaits_dependencies: false,
        stopped: false,
        schedule_status: Default::default(),
        one_off: None,
        moving: BTreeSet::new(),
        scaling: skep_model::scaling::ScalingStatus::default(),
        paused_routes: BTreeMap::new(),
        ready_before: None,
        has_no_standbys: false,
        original_ports: None,
        failing_routes: Default::default(),
        closed_frontends: Default::default(),
        restarted_since: None,
    })
}

#[test]
fn each_copy_is_restored_from_its_newest_backup_in_the_repository() {
    let (first, global) = (Slot::Replica(1), Slot::Node(NodeId::from_u128(1)));
    let objects = vec![
        service("db", |_| ()),
        volume("data", 1, first, &[backup("data", "1", 20)]),
        volume("wal", 1, first, &[]),
        volume("uploads", 2, first, &[backup("uploads", "1", 20), backup("uploads", "1", 40)]),
        volume("reused-name", 2, first, &[]),
        volume("logs", 1, global, &[]),
    ];
    let listed =
        [("reused-name", "1", 5), ("data", "1", 20), ("uploads", "1", 20), ("data", "1", 30), ("wal", "1", 30)];
    let listed = listed.into_iter().chain([("logs", "n1", 30), ("data", "2", 35)]);
    let (objects, report) =
        plan(objects, listed.map(|(volume, replica, time)| backup(volume, replica, time)).collect());
    let kinds: Vec<_> = objects.iter().map(|object| object.key().kind()).collect();
    assert_eq!(kinds[5..], ["volume", "service", "volumeoperation", "volumeoperation"]);
    let mut restored = Vec::new();
    for object in &objects {
        if let Object::VolumeOperation(operation) = object
            && let Request::Restore { volumes, .. } = &operation.request
        {
            assert_eq!(Some(operation.batch), report.batch);
            restored.push(Vec::from_iter(volumes.iter().map(|it| it.snapshot.as_str())));
        } else if let Object::ManagedVolume(volume) = object {
            assert_eq!(Vec::from_iter(volume.copies.iter().map(|copy| copy.state)), [CopyState::Current]);
        }
    }
    assert_eq!(restored, [vec!["data@30", "wal@30"], vec!["uploads@20"]]);
    assert_eq!(
        (report.gaps.empty_volumes, report.gaps.skipped_volumes),
        (["reused-name".into()].into(), ["logs".into()].into())
    );
}

#[test]
fn second_replica_of_a_volume_waits_for_another_node() {
    let Object::ManagedVolume(first) = volume("data", 1, Slot::Replica(1), &[]) else { unreachable!() };
    let Object::ManagedVolume(second) = volume("data", 2, Slot::Replica(2), &[]) else { unreachable!() };
    let copies = vec![first.copies[0].clone(), second.copies[0].clone()];
    let objects = vec![ManagedVolume { copies, ..Arc::unwrap_or_clone(first) }.into()];
    let (_, report) = plan(objects, vec![backup("data", "1", 20), backup("data", "2", 30)]);
    assert_eq!(report.restored_volumes, [backup("data", "1", 20)]);
    assert_eq!(
        report.gaps.warnings,
        ["replica 2 of volume data needs another node: join one, and run 'skep restore data --from data@30'"]
    );
}

#[test]
fn only_jobs_that_services_wait_for_run_again() {
    let job =
        |spec: &mut ServiceSpec| spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };
    let after = |name: &'static str| {
        let condition = DependencyCondition::ServiceCompletedSuccessfully;
        move |spec: &mut ServiceSpec| {
            spec.depends_on = vec![Dependency { service: name.into(), condition, optional: false, restart: false }]
        }
    };
    let pin = |spec: &mut ServiceSpec| {
        Arc::make_mut(&mut spec.task_template).placement.constraints = vec!["node.hostname==n1".into()];
    };
    let jobs = [service("import", job), service("migrate", job)];
    let others = [service("orphan", after("removed")), service("pinned", pin), service("web", after("migrate"))];
    let (objects, report) = plan(jobs.into_iter().chain(others).collect(), Vec::new());
    let names = |is_wanted: fn(&Service) -> bool| {
        Vec::from_iter(objects.iter().filter_map(|object| match object {
            Object::Service(service) if is_wanted(service) => Some(service.spec.name.clone()),
            _ => None,
        }))
    };
    assert_eq!(names(|service| service.stopped), ["import"]);
    assert_eq!(names(|service| service.awaits_dependencies), ["web"]);
    assert_eq!(report.gaps.unplaced_services, [("pinned".into(), "node.hostname==n1".into())].into());
    assert_eq!(report.batch, None);
}

#[test]
fn release_keeps_its_dates_through_two_recoveries() {
    let at = Timestamp::from_nanos;
    let mut release = Release {
        preparation: Default::default(),
        id: skep_model::ReleaseId::from_u128(1),
        meta: Meta { created_at: at(10), updated_at: at(20), ..Meta::default() },
        application: skep_model::ApplicationId::from_u128(1),
        number: 1,
        spec: Arc::default(),
        origin: skep_model::application::Origin::default(),
        reason: skep_model::application::ReleaseReason::Deployment,
        state: ReleaseState::Succeeded,
        risks: Vec::new(),
        warnings: [].into(),
        failing_before: [].into(),
        original_meta: None,
    };
    for now in [at(1000), at(2000)] {
        let (mut objects, _) = plan(vec![release.into()], Vec::new());
        let Some(Object::Release(planned)) = objects.pop() else { panic!("the release is missing") };
        // The store sets these times when it creates an object.
        let meta = Meta { created_at: now, updated_at: now, ..Meta::default() };
        release = Release { meta, ..Arc::unwrap_or_clone(planned) };
        assert_eq!((release.created_at(), release.updated_at()), (at(10), at(20)));
    }
}
