//! Tests which cluster volumes tasks get, how volumes are shared, and on how many nodes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::container::{Driver, Mount, MountKind};
use skep_model::csi_volume::{
    AccessMode, ClusterVolumeSpec, MountAccess, PublishState, PublishStatus, Scope, Sharing, VolumeInfo,
};
use skep_model::node::{NodeCsiInfo, testing};
use skep_model::task::TaskSpec;
use skep_model::{Availability, CsiVolume, CsiVolumeId, CsiVolumeSpec, Meta, NodeId, ServiceId, TaskId};
use skep_scheduler::{ClusterView, Group, Plan, TaskRequirements, place};

/// Returns a volume of the driver `disks` in the group `pool`.
fn volume(number: u128, name: &str, scope: Scope, sharing: Sharing) -> CsiVolume {
    let access_mode = AccessMode { scope, sharing, mount_volume: Some(MountAccess::default()), block_volume: None };
    let cluster = ClusterVolumeSpec { group: "pool".into(), access_mode, ..ClusterVolumeSpec::default() };
    CsiVolume {
        id: CsiVolumeId::from_u128(number),
        meta: Meta::default(),
        owner: skep_model::Owner::Cluster,
        spec: CsiVolumeSpec { name: name.into(), driver: Driver::named("disks"), cluster, ..CsiVolumeSpec::default() },
        info: Some(VolumeInfo { volume_id: name.into(), ..VolumeInfo::default() }),
        publish_status: Vec::new(),
        pending_delete: false,
        problem: None,
    }
}

/// Returns `count` volumes that only one task can use at a time.
fn unshared_volumes(count: u128) -> Vec<CsiVolume> {
    (1..=count).map(|number| volume(number, &format!("data{number}"), Scope::Single, Sharing::None)).collect()
}

/// Returns a cluster with two nodes that run the storage driver, and one that does not. The driver
/// attaches at most `volumes_max` volumes per node; 0 means no limit.
fn cluster(volumes: Vec<CsiVolume>, volumes_max: i64) -> ClusterView {
    let mut view = ClusterView::default();
    for number in 1..=3 {
        let mut node = testing::node(number);
        if number < 3 {
            let driver = NodeCsiInfo {
                plugin_name: "disks".into(),
                max_volumes_per_node: volumes_max,
                ..NodeCsiInfo::default()
            };
            node.description.csi.push(driver);
        }
        view.set_node(Arc::new(node));
    }
    volumes.into_iter().for_each(|volume| view.set_volume(Arc::new(volume)));
    view
}

/// Places `count` tasks that mount `source`: the name of a volume, or `group:NAME`.
fn place_tasks(view: &mut ClusterView, source: &str, read_only: bool, count: u128) -> Plan {
    let mut spec = TaskSpec::default();
    let mount =
        Mount { kind: MountKind::Cluster, source: source.into(), target: "/d".into(), read_only, ..Mount::default() };
    spec.container.mounts.push(mount);
    let requirements = TaskRequirements {
        service: ServiceId::from_u128(1),
        owner: skep_model::Owner::Cluster,
        spec: Arc::new(spec),
        ports: Vec::new(),
        assigned: Vec::new(),
    };
    place(
        view,
        &[Group { requirements, tasks: (1..=count).map(TaskId::from_u128).collect(), avoided: BTreeSet::new() }],
    )
}

fn nodes(plan: &Plan) -> BTreeSet<NodeId> {
    plan.placements.iter().map(|&(_, node)| node).collect()
}

#[test]
fn volumes_are_shared_according_to_their_access_mode() {
    // Columns: scope, sharing and read-only mount of three tasks; how many of them are placed, and
    // on how many nodes.
    let table = [
        (Scope::Single, Sharing::None, false, 1, 1),
        (Scope::Single, Sharing::All, false, 3, 1),
        (Scope::Multi, Sharing::None, false, 1, 1),
        (Scope::Multi, Sharing::OneWriter, false, 1, 1),
        (Scope::Multi, Sharing::OneWriter, true, 3, 2),
        (Scope::Multi, Sharing::ReadOnly, false, 0, 0),
        (Scope::Multi, Sharing::ReadOnly, true, 3, 2),
        (Scope::Multi, Sharing::All, false, 3, 2),
    ];
    for (scope, sharing, read_only, placed, on) in table {
        let mut view = cluster(vec![volume(1, "data", scope, sharing)], 0);
        let plan = place_tasks(&mut view, "data", read_only, 3);
        let case = format!("{scope:?} {sharing:?} read-only {read_only}: {plan:?}");
        assert_eq!((plan.placements.len(), nodes(&plan).len()), (placed, on), "{case}");
        assert_eq!(plan.volumes.len(), placed, "{case}");
        assert!(!nodes(&plan).contains(&NodeId::from_u128(3)), "{case}");
    }
}

#[test]
fn tasks_get_different_volumes_of_a_group() {
    let plan = place_tasks(&mut cluster(unshared_volumes(2), 0), "group:pool", false, 3);
    let given: BTreeSet<CsiVolumeId> = plan.volumes.values().map(|given| given[0].id).collect();
    assert_eq!(plan.placements.len(), 2, "the third task finds no volume: {plan:?}");
    assert_eq!(given.len(), 2, "{plan:?}");
}

#[test]
fn node_gets_no_more_volumes_than_its_driver_can_attach() {
    // There is a volume for each of the three tasks, but each of the two nodes can only attach one.
    let plan = place_tasks(&mut cluster(unshared_volumes(3), 1), "group:pool", false, 3);
    assert_eq!(plan.placements.len(), 2, "{plan:?}");
    assert_eq!(nodes(&plan).len(), 2, "{plan:?}");
}

#[test]
fn unavailable_volume_is_reported_with_the_reason() {
    type Change = fn(&mut CsiVolume);
    let table: [(Change, &str); 6] = [
        (|volume| volume.info = None, "volume data is not created yet"),
        (|volume| volume.spec.cluster.availability = Availability::Pause, "volume data is paused"),
        (|volume| volume.spec.cluster.availability = Availability::Drain, "volume data is drained"),
        (|volume| volume.pending_delete = true, "volume data is being removed"),
        (|volume| volume.spec.name = "other".into(), "there is no cluster volume data"),
        (|volume| volume.spec.driver.name = "tapes".into(), "cluster volumes not available on 3 nodes"),
    ];
    for (change, reason) in table {
        let mut wanted = volume(1, "data", Scope::Single, Sharing::None);
        change(&mut wanted);
        let plan = place_tasks(&mut cluster(vec![wanted], 0), "data", false, 1);
        assert!(plan.placements.is_empty() && plan.unplaced[0].reason.contains(reason), "{plan:?}");
    }
}

#[test]
fn single_node_volume_is_only_used_on_the_node_that_still_has_it() {
    let mut held = volume(1, "data", Scope::Single, Sharing::None);
    let node = NodeId::from_u128(2);
    let state = PublishState::PendingNodeUnpublish;
    held.publish_status.push(PublishStatus { node, csi_node_id: "n2".into(), state, publish_context: [].into() });
    let plan = place_tasks(&mut cluster(vec![held], 0), "data", false, 1);
    assert_eq!(nodes(&plan), [node].into(), "the node that still has the volume may use it again: {plan:?}");
}
