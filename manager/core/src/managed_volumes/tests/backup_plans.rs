//! Tests which volumes are backed up, with which others, and who can shorten their history.

use skep_model::schedule::Schedule;
use skep_model::volume_policy::{BackupPolicy, Retention, VolumePolicy};

use super::super::{RestoreScope, backup_note, plan_warnings, requested_plan, restored_backups};
use super::backups::HOUR;
use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);
const HOURLY: &str = "0 * * * *";

fn with_policy(mut spec: ServiceSpec, volume: &str, backup: BackupPolicy) -> ServiceSpec {
    spec.volume_policies.push(VolumePolicy { volume: volume.into(), backup: Some(backup), standby: None });
    spec
}

fn keeping(cron: &str, last: u32) -> BackupPolicy {
    let schedule = Some(Schedule { cron: cron.into(), ..Schedule::default() });
    BackupPolicy { schedule, keep: Some(Retention { last, ..Retention::default() }), ..BackupPolicy::default() }
}

fn db(backup: BackupPolicy) -> ServiceSpec {
    with_policy(spec("db", 1, None), "data", backup)
}

fn off() -> BackupPolicy {
    BackupPolicy { disabled: true, ..BackupPolicy::default() }
}

fn with_target(spec: ServiceSpec) -> Lab {
    let mut lab = Lab::with(spec);
    lab.set_target();
    lab
}

#[test]
fn every_volume_is_backed_up_daily_unless_it_says_otherwise() {
    let mut lab = Lab::with(with_policy(with_log(spec("db", 1, None)), "log", off()));
    let note = |lab: &Lab| backup_note(&lab.world.tables).unwrap();
    assert!(note(&lab).contains("data, log (x-backup: false). 'skep backup init"), "{}", note(&lab));
    lab.check(&[2], "n2:Current", "");
    lab.set_target();
    lab.pass_in(HOUR / 4, HOUR / 12);
    assert_eq!((lab.backups(), note(&lab).as_str()), (1, "this volume has no backup: log (x-backup: false)"));
    lab.down("db");
    lab.pass_in(3 * DAY, HOUR);
    assert_eq!((lab.backups(), lab.volume("log").backups.len()), (4, 0));
}

#[test]
fn only_an_explicit_command_shortens_the_history() {
    for policy in [keeping(HOURLY, 1), keeping("* * * * *", 50), off()] {
        let mut lab = with_target(db(keeping(HOURLY, 50)));
        lab.pass_in(5 * HOUR, HOUR);
        let shorter = db(policy);
        assert!(plan_warnings(&lab.world.tables, &[&shorter]).concat().contains("skep backup plan --shorten data"));
        lab.update(ServiceChange::Spec(Box::new(shorter)));
        lab.pass_in(2 * HOUR, HOUR / 60);
        lab.run(VolumeCommand::Prune).unwrap();
        assert_eq!(lab.backups(), 7);

        let plan = requested_plan(&lab.world.tables, lab.volume("data")).unwrap();
        let other = VolumeCommand::ShortenPlan { volume: "data".into(), plan: Default::default() };
        assert!(lab.run(other).unwrap_err().contains("ask for another plan"));
        lab.run(VolumeCommand::ShortenPlan { volume: "data".into(), plan: plan.clone() }).unwrap();
        assert_eq!(lab.volume("data").backup_plan, Some(plan));
    }
}

#[test]
fn rollback_leaves_the_plan_alone() {
    for (first, second) in [(1, 100), (100, 1)] {
        let mut lab = with_target(db(keeping(HOURLY, first)));
        lab.update(ServiceChange::Spec(Box::new(db(keeping(HOURLY, second)))));
        let plan = requested_plan(&lab.world.tables, lab.volume("data")).unwrap();
        lab.run(VolumeCommand::ShortenPlan { volume: "data".into(), plan: plan.clone() }).unwrap();
        lab.update(ServiceChange::RollBack);
        assert_eq!(lab.volume("data").backup_plan, Some(plan));
    }
}

#[test]
fn volumes_of_a_task_are_backed_up_and_restored_as_a_set() {
    let mut lab = with_target(with_log(spec("db", 1, None)));
    lab.run(VolumeCommand::BackUp { volumes: vec!["log".into()] }).unwrap();
    let first = lab.volume("data").backups[0].clone();
    lab.pass(1);
    lab.run(VolumeCommand::BackUp { volumes: vec!["data".into()] }).unwrap();
    let scope = RestoreScope::Volume { name: "data".into(), backup: first.snapshot, new_name: String::new() };
    let sets = |only| -> Vec<_> {
        restored_backups(&lab.world.tables, &scope, only).unwrap().into_iter().map(|backup| backup.set).collect()
    };
    assert_eq!((sets(false), sets(true)), (vec![first.set; 2], vec![first.set]));
    lab.run(VolumeCommand::Restore { scope, node: None }).unwrap();
    assert_eq!([lab.copies("data"), lab.copies("log")], ["n2:Current n2:Trashed"; 2]);
}

#[test]
fn backup_from_before_a_second_volume_is_not_mixed_with_it_unasked() {
    let mut lab = with_target(spec("db", 1, None));
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab.update(ServiceChange::Spec(Box::new(with_log(spec("db", 1, None)))));
    assert!(lab.restore("").unwrap_err().contains("has no matching one of log"));
}

#[test]
fn frequent_backups_of_one_volume_do_not_push_out_those_of_its_set() {
    let spec = with_policy(with_log(db(keeping(HOURLY, 3))), "log", keeping("*/10 * * * *", 1));
    let mut lab = with_target(spec);
    lab.pass_in(5 * HOUR + HOUR / 2, HOUR / 6);
    lab.run(VolumeCommand::Prune).unwrap();
    let sets = |name| lab.volume(name).backups.iter().map(|backup| backup.set).collect::<Vec<_>>();
    let own = lab.volume("data").backups.iter().filter(|backup| !backup.is_companion);
    assert_eq!((own.count(), sets("data")), (3, sets("log")));
    assert!(lab.backups() <= 4, "{}", lab.backups());
}
