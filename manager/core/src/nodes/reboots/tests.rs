//! Tests series of reboots with nodes that follow their orders at once.

use std::sync::Arc;

use skep_model::reboot::{BootId, RebootOptions};
use skep_model::units::Nanos;
use skep_model::work::{WorkError, WorkOutput};
use skep_model::{NodeState, TaskState};

use super::*;
use crate::control::Command;
use crate::services::tests::Site;

fn ids(numbers: &[u128]) -> Vec<NodeId> {
    numbers.iter().copied().map(NodeId::from_u128).collect()
}

fn start(site: &mut Site, nodes: &[u128], options: RebootOptions) -> Result<(), String> {
    site.execute(Command::Reboot { command: RebootCommand::Start { nodes: ids(nodes), options } })
}

/// Takes steps until a node gets work, or for five minutes. Returns the node's number and the work.
fn next_work(site: &mut Site) -> Option<(u128, Work)> {
    for _ in 0..300 {
        site.write(plan(&site.world.tables, &site.quorum(), site.world.now));
        if should_hand_over(&site.world.tables, &site.quorum()) {
            site.leader = site.leader % 3 + 1;
        }
        site.pass(1);
        let work_of = |number| Some((number, work_of_node(&site.world.tables, NodeId::from_u128(number))?));
        if let Some(work) = (1..=3).find_map(work_of) {
            return Some(work);
        }
    }
    None
}

fn answer(site: &mut Site, (number, work): (u128, Work), outcome: Result<WorkOutput, WorkError>) {
    let result = WorkResult { id: work.id, outcome };
    site.write(record_result(&site.world.tables, NodeId::from_u128(number), &result, site.world.now).unwrap());
}

fn boot(site: &mut Site, number: u128) {
    site.set_state(number, NodeState::Down);
    site.pass(5);
    site.set_state(number, NodeState::Ready);
    site.world.node(number, |node| node.description.boot = Some(BootId::random()));
}

fn phases(site: &Site) -> Vec<MaintenancePhase> {
    series(&site.world.tables).iter().map(|(_, reboot)| reboot.phase).collect()
}

#[test]
fn node_only_reboots_without_tasks_visitors_and_the_leadership() {
    let mut site = Site::new(3);
    site.create("api", 3, |_| ());
    site.connect_dns();
    start(&mut site, &[1, 2, 3], RebootOptions::default()).unwrap();
    for expected in 1..=3 {
        let began = site.world.now;
        let (number, work) = next_work(&mut site).unwrap();
        assert!(number == expected && matches!(work.action, Action::Reboot(_)));
        assert!(u128::from(site.leader) != number);
        assert_eq!((site.nodes_of("shop").len(), site.nodes_of("api").len()), (2, 3));
        assert!(![site.nodes_of("shop"), site.nodes_of("api")].concat().contains(&number));
        assert!(site.in_dns().len() == 2 && site.in_dns().iter().all(|&other| u128::from(other) != number));
        assert!(site.world.now.since(began).as_secs() >= 20, "resolvers keep the old records for their TTL");
        boot(&mut site, number);
    }
    assert!(next_work(&mut site).is_none());
    assert_eq!(phases(&site), [MaintenancePhase::Done; 3]);
    assert_eq!((site.nodes_of("api"), site.in_dns()), (vec![1, 2, 3], vec![1, 2, 3]));
}

#[test]
fn failed_command_ends_the_series_and_returns_the_node_to_service() {
    let mut site = Site::new(3);
    site.connect_dns();
    start(&mut site, &[2, 3], RebootOptions { command: "apt-get -y upgrade".into(), ..RebootOptions::default() })
        .unwrap();
    let work = next_work(&mut site).unwrap();
    answer(&mut site, work, Err(WorkError { message: "dpkg was interrupted".into(), is_temporary: false }));
    assert!(next_work(&mut site).is_none());
    assert_eq!(phases(&site), [MaintenancePhase::Failed, MaintenancePhase::Skipped]);
    assert_eq!(site.in_dns(), [1, 2, 3]);
}

#[test]
fn command_that_reboots_the_node_does_not_run_again() {
    let mut site = Site::new(3);
    start(&mut site, &[2, 3], RebootOptions { command: "reboot".into(), ..RebootOptions::default() }).unwrap();
    next_work(&mut site).unwrap();
    boot(&mut site, 2);
    assert!(work_of_node(&site.world.tables, NodeId::from_u128(2)).is_none() && next_work(&mut site).is_none());
    assert_eq!(phases(&site), [MaintenancePhase::Failed, MaintenancePhase::Skipped]);
}

#[test]
fn node_that_does_not_return_ends_the_series() {
    let mut site = Site::new(3);
    start(&mut site, &[2, 3], RebootOptions { timeout: Nanos::from_secs(60), ..RebootOptions::default() }).unwrap();
    next_work(&mut site).unwrap();
    site.set_state(2, NodeState::Down);
    site.pass(60);
    assert!(next_work(&mut site).is_none());
    assert_eq!(phases(&site), [MaintenancePhase::Failed, MaintenancePhase::Skipped]);
}

#[test]
fn quorum_is_not_risked_even_with_force() {
    let mut site = Site::new(3);
    let options = RebootOptions { command: "true".into(), force: true, ..RebootOptions::default() };
    start(&mut site, &[2], options.clone()).unwrap();
    let work = next_work(&mut site).unwrap();
    site.set_state(3, NodeState::Down);
    answer(&mut site, work, Ok(WorkOutput::default()));
    assert!(next_work(&mut site).is_none(), "a manager has failed while the command ran");

    let id = current(&site.world.tables).unwrap().1.batch;
    site.execute(Command::CancelOperation { id }).unwrap();
    assert!(start(&mut site, &[2], options).unwrap_err().contains("only 1 of 3 managers"));
    assert!(start(&mut Site::new(1), &[1], RebootOptions::default()).unwrap_err().contains("--force"));
}

#[test]
fn tasks_that_fail_elsewhere_keep_their_node_running() {
    let mut site = Site::new(3);
    site.create("api", 1, |spec| Arc::make_mut(&mut spec.task_template).container.image = "fragile".into());
    let home = site.nodes_of("api");
    site.world.outcome = |task| {
        let is_new = task.spec.container.image == "fragile" && task.running_since == Some(task.meta.created_at);
        if is_new && task.meta.created_at.since(Timestamp::from_nanos(1_000_020_000_000_000)).as_secs() > 0 {
            TaskState::Failed
        } else {
            TaskState::Running
        }
    };
    site.pass(10);
    start(&mut site, &home, RebootOptions::default()).unwrap();
    assert!(next_work(&mut site).is_none());
    assert_eq!(phases(&site), [MaintenancePhase::Failed]);
}

#[test]
fn service_with_a_volume_waits_for_its_node_as_the_dry_run_says() {
    let mut site = Site::new(3);
    let home = site.create_database();
    let options = RebootOptions::default();
    let plan = dry_run(&site.world.tables, &site.quorum(), &ids(&[home]), &options, site.world.now).unwrap();
    let effects = plan.nodes[0].1.join("\n");
    assert!(effects.starts_with("db is away until the node is back") && !effects.contains("shop"), "{effects}");

    start(&mut site, &[home], options).unwrap();
    next_work(&mut site).unwrap();
    assert_eq!(site.nodes_of("db"), [home]);
    boot(&mut site, home);
    assert!(next_work(&mut site).is_none());
    assert_eq!((phases(&site), site.nodes_of("db")), (vec![MaintenancePhase::Done], vec![home]));
}

#[test]
fn demotion_and_reboot_exclude_each_other_even_at_the_same_moment() {
    let mut site = Site::new(3);
    start(&mut site, &[3], RebootOptions::default()).unwrap();
    site.write(plan(&site.world.tables, &site.quorum(), site.world.now));
    let other = site.world.tables.nodes.get(NodeId::from_u128(2)).unwrap();
    let spec = skep_model::NodeSpec { role: skep_model::NodeRole::Worker, ..other.spec.clone() };
    let demote = Command::UpdateNode { id: other.id, version: other.meta.version, spec };
    let (request, root) = (crate::control::RequestId::random(), skep_model::user::Principal::Root);
    let (early, _) =
        crate::control::change(&site.world.tables, &site.quorum(), request, root, demote.clone(), site.world.now)
            .unwrap();

    site.write(plan(&site.world.tables, &site.quorum(), site.world.now));
    assert!(site.world.tables.clone().apply_to_copy(early).unwrap_err().is_conflict());

    // The order to reboot stands, however long the host takes.
    next_work(&mut site).unwrap();
    site.pass(150);
    let id = current(&site.world.tables).unwrap().1.batch;
    site.execute(Command::CancelOperation { id }).unwrap_err();
    assert!(site.execute(demote).unwrap_err().contains("cannot start during the reboot of n3"));
}

fn upgrade(site: &mut Site, digit: &str) -> Result<(), String> {
    let binaries = ids(&[1, 2, 3]).into_iter().map(|id| (id, digit.repeat(64))).collect();
    site.execute(Command::Reboot { command: RebootCommand::Upgrade { binaries } })
}

#[test]
fn upgrade_takes_the_leader_last_and_moves_no_task() {
    let mut site = Site::new(3);
    site.create("api", 3, |_| ());
    upgrade(&mut site, "a").unwrap();
    for expected in [2, 3, 1] {
        let work = next_work(&mut site).unwrap();
        assert!(work.0 == expected && matches!(work.1.action, Action::Install { .. }));
        assert_eq!(site.nodes_of("api"), [1, 2, 3]);
        upgrade(&mut site, "a").unwrap();
        assert!(upgrade(&mut site, "b").unwrap_err().contains("during the upgrade"));
        assert!(start(&mut site, &[1, 2, 3], RebootOptions::default()).unwrap_err().contains("during the upgrade"));
        answer(&mut site, work, Ok(WorkOutput::default()));
    }
    assert!(next_work(&mut site).is_none());
    assert_eq!(phases(&site), [MaintenancePhase::Done; 3]);
}

#[test]
fn unlock_key_cannot_change_during_an_upgrade() {
    let mut site = Site::new(3);
    let lock = |site: &mut Site, rotate_unlock_key| {
        let cluster = site.world.tables.cluster().unwrap();
        let mut spec = cluster.spec.clone();
        spec.encryption_config.auto_lock_managers = true;
        site.execute(Command::UpdateCluster {
            version: cluster.meta.version,
            spec,
            rotate_worker_token: false,
            rotate_manager_token: false,
            rotate_unlock_key,
            root_key: SecretBytes::default(),
        })
    };
    lock(&mut site, true).unwrap();
    upgrade(&mut site, "a").unwrap();
    assert!(lock(&mut site, true).unwrap_err().contains("during the upgrade"));
    lock(&mut site, false).unwrap();
}

#[test]
fn cluster_version_only_rises_once_the_last_node_keeps_its_new_binary() {
    let mut site = Site::new(3);
    let rises = |site: &Site| !crate::nodes::cluster_version::plan(&site.world.tables, site.world.now).is_empty();
    upgrade(&mut site, "a").unwrap();
    for _ in 0..3 {
        let work = next_work(&mut site).unwrap();
        let mut node = current(&site.world.tables).unwrap().0.clone();
        node.description.cluster_version = skep_model::ClusterVersion(u32::MAX);
        let mut tx = Transaction::new(site.world.now);
        tx.update(node);
        site.write(tx);
        assert!(!rises(&site));
        answer(&mut site, work, Ok(WorkOutput::default()));
    }
    assert!(rises(&site));
}

#[test]
fn upgrade_outlasts_a_power_cut_and_stops_at_a_daemon_that_does_not_stay() {
    let mut site = Site::new(3);
    upgrade(&mut site, "a").unwrap();
    next_work(&mut site).unwrap();
    boot(&mut site, 2);
    let work = next_work(&mut site).unwrap();
    answer(&mut site, work, Ok(WorkOutput::default()));
    // The leader only notices after three heartbeats.
    site.pass(4);
    site.write(plan(&site.world.tables, &site.quorum(), site.world.now));
    site.set_state(2, NodeState::Down);
    site.pass(120);
    assert!(next_work(&mut site).is_none());
    assert_eq!(phases(&site), [MaintenancePhase::Failed, MaintenancePhase::Skipped, MaintenancePhase::Skipped]);
}
