//! Tests backups and restores.

use std::assert_matches;

use skep_model::SecretBytes;
use skep_model::backup::Location;
use skep_model::schedule::Schedule;
use skep_model::volume_policy::{BackupPolicy, Retention, VolumePolicy};
use skep_model::work::Access;

use super::super::{CopySelection, RestoreScope};
use super::*;

pub(super) const HOUR: Duration = Duration::from_secs(3600);

/// Returns a cluster that backs up `data` every hour, to a directory on node 3.
pub(super) fn with_backups() -> Lab {
    let schedule = Some(Schedule { cron: "0 * * * *".into(), ..Schedule::default() });
    let backup = BackupPolicy {
        schedule,
        keep: Some(Retention { hourly: 3, ..Retention::default() }),
        ..BackupPolicy::default()
    };
    let mut db = spec("db", 1, None);
    db.volume_policies.push(VolumePolicy { volume: "data".into(), backup: Some(backup), standby: None });
    let mut lab = Lab::with(db);
    lab.check(&[2], "n2:Current", "is not backed up");
    lab.set_target();
    lab.pass_in(HOUR, HOUR / 12);
    assert_eq!(lab.backups(), 1);
    lab
}

/// Returns a cluster in which `data` belongs to the application `shop`.
fn with_application() -> Lab {
    let mut db = spec("db", 1, None);
    let options = Arc::make_mut(&mut db.task_template).container.mounts[0].volume_options.get_or_insert_default();
    options.labels.insert(skep_model::owner::NAMESPACE_LABEL.into(), "shop".into());
    let mut lab = Lab::new();
    lab.execute(Command::CreateService { application: Some("shop".into()), spec: db }).unwrap();
    lab
}

impl Lab {
    pub(super) fn set_target(&mut self) {
        let location = Location::Directory { node: node(3), path: "/backups".into() };
        self.run(VolumeCommand::SetTarget { location, key: SecretBytes::default() }).unwrap();
    }

    pub(super) fn backups(&self) -> usize {
        super::super::catalog::stored(&self.world.tables, "data").unwrap().backups.len()
    }

    pub(super) fn restore(&mut self, new_name: &str) -> Result<(), String> {
        let scope = RestoreScope::Volume { name: "data".into(), backup: String::new(), new_name: new_name.into() };
        self.run(VolumeCommand::Restore { scope, node: None })
    }
}

#[test]
fn node_with_the_backups_is_only_removed_by_force() {
    let mut lab = with_backups();
    let remove = |force| Command::StartNodeRemoval {
        id: node(3),
        force,
        timeout: skep_model::units::Nanos::from_secs(1),
        requested_on: node(1),
        move_volumes: false,
        protects_data: false,
    };
    assert!(lab.execute(remove(false)).unwrap_err().contains("has the backups, in /backups"));
    lab.execute(remove(true)).unwrap();
}

#[test]
fn backup_waits_for_the_removal_of_its_volume() {
    let mut lab = with_application();
    lab.set_target();

    // The lab has no loop for applications, so the removal does not end.
    lab.execute(Command::RemoveApplication { name: "shop".into(), volumes: ["data".into()].into() }).unwrap();
    lab.run(VolumeCommand::BackUp { volumes: vec!["data".into()] }).unwrap();

    let removal = lab.world.tables.applications.by_name("shop").unwrap().removal.as_ref().unwrap();
    let mut blockers = lab.world.tables.volume_operations.iter().map(|operation| operation.blocker);
    assert!(blockers.any(|blocker| blocker == Some(removal.operation)), "{}", lab.messages());
}

#[test]
fn removal_that_keeps_the_volumes_cancels_one_that_would_delete_them() {
    let mut lab = with_application();
    for volumes in [["data".into()].into(), [].into()] {
        lab.execute(Command::RemoveApplication { name: "shop".into(), volumes }).unwrap();
    }

    let mut states = Vec::from_iter(lab.world.tables.operations.iter().map(|header| format!("{:?}", header.state)));
    states.sort();
    assert_eq!(states, ["Ended(Cancelled)", "Running"]);
}

#[test]
fn backups_follow_their_schedule_and_expire() {
    let mut lab = with_backups();
    lab.pass_in(22 * HOUR, HOUR / 2);
    assert_eq!(lab.backups(), 23);
    assert_eq!(super::super::target(&lab.world.tables).unwrap().cluster_backups.len(), 24);
    lab.pass_in(HOUR, HOUR / 2);
    assert_eq!(lab.backups(), 3);
    assert_eq!(lab.repository.iter().filter(|backup| backup.volume == "data").count(), 3);
    lab.check(&[2], "n2:Current", "");
}

#[test]
fn failed_overdue_and_missing_backups_are_problems() {
    let mut lab = with_backups();
    lab.error = |_, _| Some(WorkError { message: "access denied".into(), is_temporary: false });
    lab.pass_in(HOUR, HOUR / 12);
    lab.check(&[2], "n2:Current", "the last backup of volume \"data\" has failed: node n2: access denied");
    lab.error = |_, _| None;
    lab.pass_in(HOUR / 4, HOUR / 12);
    lab.check(&[2], "n2:Current", "");
    lab.is_slow = true;
    lab.pass_in(8 * HOUR, HOUR);
    lab.check(&[2], "n2:Current", "is overdue by 7 h");
    lab.is_slow = false;
    lab.settle();
    lab.repository.remove(0);
    lab.run(VolumeCommand::Verify).unwrap();
    lab.check(&[2], "n2:Current", "1 backups have disappeared");
}

#[test]
fn nodes_only_get_credentials_for_their_own_work() {
    let mut lab = Lab { is_slow: true, ..with_backups() };
    let work = |lab: &Lab, number| orders::of_node(&lab.world.tables, node(number)).work;
    assert!((1..=3).all(|number| work(&lab, number).is_empty()));
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    assert!(work(&lab, 1).is_empty() && matches!(work(&lab, 2)[0].action, WorkAction::BackUp { .. }));
    assert_matches!(work(&lab, 3)[0].action, WorkAction::ServeRepository { access: Access::Append, .. });
    let forged = WorkResult { id: work(&lab, 2)[0].id, outcome: Ok(WorkOutput::default()) };
    assert!(orders::record_result(&lab.world.tables, node(3), forged, lab.world.now).is_empty());
}

#[test]
fn restore_under_a_new_name_leaves_the_volume_alone() {
    let mut lab = with_backups();
    lab.restore("yesterday").unwrap();
    assert!(lab.copies("yesterday").ends_with(":Current") && lab.restore("yesterday").is_err());
}

#[test]
fn restore_fails_if_its_node_is_removed_before_the_service_works() {
    let mut lab = with_backups();
    let phases = |lab: &Lab| {
        let all = lab.world.tables.volume_operations.iter();
        let restores = all.filter(|it| matches!(it.request, skep_model::volume_operation::Request::Restore { .. }));
        Vec::from_iter(restores.map(|operation| format!("{:?}", operation.phase)))
    };
    lab.restore("").unwrap();
    assert_eq!(phases(&lab), ["Starting"]);

    lab.remove_node(2, true).unwrap();
    assert_eq!(phases(&lab), ["Failed"]);
}

#[test]
fn repeated_restore_replaces_one_whose_node_is_down() {
    let mut lab = with_backups();
    lab.is_slow = true;
    lab.restore("").unwrap();
    lab.set_state(2, NodeState::Down);

    lab.is_slow = false;
    lab.restore("").unwrap();
    lab.pass(60);
    assert_eq!(lab.slots(), [1], "{}", lab.messages());
}

#[test]
fn restore_warns_if_the_service_cannot_run_on_its_node() {
    let mut lab = with_backups();
    let scope = RestoreScope::Volume { name: "data".into(), backup: String::new(), new_name: String::new() };
    let warnings = |lab: &Lab| super::super::restore_warnings(&lab.world.tables, &scope, Some(node(3))).unwrap();
    assert_eq!(warnings(&lab), [""; 0]);

    lab.update(ServiceChange::Spec(Box::new(spec("db", 1, Some(2)))));
    assert!(warnings(&lab).concat().contains("service db has the constraint"), "{:?}", warnings(&lab));
}

#[test]
fn backup_of_the_state_names_the_backup_that_it_waits_for() {
    let mut lab = with_backups();
    lab.is_slow = true;
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();

    let notes = crate::operations::notes(&lab.world.tables, lab.world.now).join("\n");
    assert!(notes.contains("waiting for the backup of data"), "{notes}");
}

#[test]
fn original_data_stays_within_reach_after_several_failed_restores() {
    let mut lab = with_backups();
    lab.pass(60);
    let original = lab.current();
    lab.world.outcome = |_| TaskState::Failed;
    for _ in 0..2 {
        lab.restore("").unwrap();
        lab.pass(60);
    }
    lab.pass_in(240 * HOUR, 12 * HOUR);
    lab.check(&[], "n2:Current n2:Trashed n2:Trashed", "the restore of volume \"data\" has failed");
    assert!(lab.messages().contains("skep restore data --from"));
    assert_eq!(lab.backups(), 1, "broken data is not backed up");
    let broken = lab.current();
    lab.run(VolumeCommand::Promote { volume: "data".into(), copy: Some(original), force: true }).unwrap();
    assert_eq!(lab.current(), original);
    lab.run(VolumeCommand::Promote { volume: "data".into(), copy: Some(broken), force: true }).unwrap();
    assert_eq!(lab.current(), broken);
}

#[test]
fn failed_restore_is_no_longer_a_problem_once_the_service_runs() {
    let mut lab = with_backups();
    lab.world.outcome = |_| TaskState::Failed;
    lab.restore("").unwrap();
    lab.pass(30);
    lab.world.outcome = |_| TaskState::Running;
    lab.pass(300);
    lab.check(&[2], "n2:Current n2:Trashed", "");
    lab.pass_in(HOUR, HOUR / 12);
    assert_eq!(lab.backups(), 2);
}

#[test]
fn remedy_for_a_lost_node_is_the_one_with_the_latest_data() {
    for (has_newer_backup, remedy) in
        [(false, "use the copy on node n2 with"), (true, "'skep restore data --from backup'")]
    {
        let mut lab = with_backups();
        lab.pass(60);
        lab.set_state(2, NodeState::Down);
        lab.pass(60);
        let scope = RestoreScope::Volume { name: "data".into(), backup: String::new(), new_name: String::new() };
        lab.run(VolumeCommand::Restore { scope, node: Some(node(1)) }).unwrap();
        lab.set_state(2, NodeState::Ready);
        lab.pass(60);
        if has_newer_backup {
            lab.run(VolumeCommand::BackUp { volumes: vec!["data".into()] }).unwrap();
        }
        lab.set_state(1, NodeState::Down);
        lab.pass(60);
        lab.check(&[1], "n1:Current n2:Outdated", remedy);
    }
}

#[test]
fn service_that_would_start_empty_despite_backups_gets_a_warning() {
    let mut lab = with_backups();
    let warnings = |lab: &Lab| super::super::empty_start_warnings(&lab.world.tables, &spec("db", 1, None));
    lab.down("db");
    assert!(warnings(&lab).is_empty());
    lab.remove_volume(CopySelection::All).unwrap();
    assert!(warnings(&lab).concat().starts_with("volume data starts empty, but has a backup from"));
}

#[test]
fn service_of_a_removed_node_waits_for_its_backup_unless_the_user_gives_it_up() {
    type Remedy = fn(&mut Lab) -> Result<(), String>;
    let remedies: [Remedy; 2] = [|lab| lab.restore(""), |lab| lab.remove_volume(CopySelection::On("n2".into()))];
    for remedy in remedies {
        let mut lab = with_backups();
        lab.remove_node(2, true).unwrap();
        lab.pass(30);
        lab.check(&[], "n2:Current", "UTC with 'skep restore data --from backup'");
        remedy(&mut lab).unwrap();
        lab.pass(3);
        lab.check(&[1], "n1:Current", "");
    }
}

#[test]
fn new_service_waits_for_a_restore_that_has_begun() {
    let mut lab = with_backups();
    lab.down("db");
    lab.remove_volume(CopySelection::All).unwrap();
    lab.is_slow = true;
    lab.restore("").unwrap();
    lab.up("db", 1, None).unwrap();
    lab.check(&[], "n1:Incomplete", "waits until volume \"data\" is restored");
    lab.is_slow = false;
    lab.settle();
    lab.check(&[1], "n1:Current", "");
}

#[test]
fn work_for_a_manager_ends_when_that_is_demoted() {
    for command in [VolumeCommand::Verify, VolumeCommand::Prune] {
        let mut lab = with_backups();
        lab.is_slow = true;
        lab.run(command).unwrap();
        lab.world.node(1, |node| (node.raft, node.spec.role) = (None, skep_model::NodeRole::Worker));
        lab.settle();
        let mut operations = lab.world.tables.volume_operations.iter();
        assert!(operations.any(|operation| operation.message.contains("n1 is no longer a manager")));
    }
}

#[test]
fn volume_that_a_service_no_longer_mounts_is_restored_alone() {
    let mut lab = with_backups();
    let mut db = spec("db", 1, Some(2));
    Arc::make_mut(&mut db.task_template).container.mounts[0].source = "next".into();
    lab.update(ServiceChange::Spec(Box::new(db)));
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    let next = |lab: &Lab| lab.volume("next").copies_in(CopyState::Current).next().unwrap().id;
    let (data_before, next_before) = (lab.current(), next(&lab));

    lab.restore("").unwrap();
    assert_ne!(lab.current(), data_before);
    assert_eq!(next(&lab), next_before);
    lab.move_to(3).unwrap();
    assert_eq!((lab.slots(), next(&lab)), (vec![2], next_before));
}

#[test]
fn restore_does_not_take_the_data_of_a_silent_node_to_where_its_service_cannot_run() {
    let mut lab = Lab::with(spec("db", 1, Some(2)));
    lab.set_target();
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab.set_state(2, NodeState::Down);
    assert!(lab.restore("").unwrap_err().contains("no other node suits the services"));
    lab.run(VolumeCommand::Restore { scope: RestoreScope::All, node: Some(node(1)) }).unwrap();
}
