//! Tests that removed and replaced data comes back for a week.

use skep_model::managed_volume::TRASH_PERIOD;
use skep_model::node::DiskUsage;
use skep_model::problem::ProblemSubject;
use skep_model::units::ByteSize;

use super::super::CopySelection;
use super::backups::{HOUR, with_backups};
use super::remedies::with_standby;
use super::*;

impl Lab {
    fn put_in_trash(&mut self, names: &[&str]) {
        let volumes = names.iter().map(|&name| name.to_owned()).collect();
        self.run(VolumeCommand::Remove { volumes, copies: CopySelection::All, now: false }).unwrap();
    }

    pub(super) fn recover(&mut self, id: &str) -> Result<(), String> {
        self.run(VolumeCommand::Recover { volumes: vec!["data".into()], id: id.into(), force: false })
    }
}

#[test]
fn data_that_a_restore_replaces_is_kept_for_a_week() {
    let mut lab = with_backups();
    lab.restore("").unwrap();
    lab.pass_in(TRASH_PERIOD - HOUR, TRASH_PERIOD - HOUR);
    assert_eq!(lab.copies("data"), "n2:Current n2:Trashed");
    lab.pass_in(HOUR, HOUR);
    lab.check(&[2], "n2:Current", "");
}

#[test]
fn clock_that_is_wrong_for_a_moment_does_not_empty_the_trash() {
    let mut lab = with_backups();
    lab.restore("").unwrap();
    let today = lab.world.now;
    for (days, copies) in
        [(30, "n2:Current n2:Trashed"), (0, "n2:Current n2:Trashed"), (40, "n2:Current n2:Trashed"), (41, "n2:Current")]
    {
        lab.world.now = today.plus(days * 24 * HOUR);
        lab.pass(5);
        assert_eq!(lab.copies("data"), copies);
    }
}

#[test]
fn repeated_restore_from_the_trash_does_not_undo_the_first() {
    let mut lab = with_backups();
    let good = lab.current();
    lab.restore("").unwrap();
    lab.pass(60);
    lab.recover("").unwrap();

    let refusal = lab.recover("").unwrap_err();
    assert_eq!(lab.current(), good);
    lab.recover(refusal.split("--from ").nth(1).unwrap().trim_end_matches('\'')).unwrap();
    assert_ne!(lab.current(), good);
}

#[test]
fn user_chooses_among_the_entries_of_two_restores() {
    let mut lab = with_backups();
    let good = lab.current();
    for _ in 0..2 {
        lab.restore("").unwrap();
        lab.pass(60);
    }
    let refusal = lab.recover("").unwrap_err();
    let first = refusal.split("--from: ").nth(1).unwrap().split(' ').next().unwrap();
    lab.recover(first).unwrap();
    lab.check(&[2], "n2:Current n2:Trashed n2:Trashed", "");
    assert_eq!(lab.current(), good);
}

#[test]
fn removed_volumes_of_a_task_come_back_together_even_after_an_empty_start() {
    for node_of_empty in [None, Some(2), Some(3)] {
        let mut lab = Lab::with(with_log(spec("db", 1, None)));
        let before = [lab.current(), lab.volume("log").copies[0].id];
        lab.down("db");
        lab.put_in_trash(&["data", "log"]);
        let warnings = super::super::empty_start_warnings(&lab.world.tables, &spec("db", 1, None));
        assert!(warnings.concat().contains("skep restore data --from trash"), "{warnings:?}");
        if node_of_empty.is_some() {
            lab.create(with_log(spec("db", 1, node_of_empty))).unwrap();
            lab.update(ServiceChange::Spec(Box::new(with_log(spec("db", 1, None)))));
        }
        lab.recover("").unwrap();
        drop(lab.create(with_log(spec("db", 1, None))));
        let log = lab.volume("log").copies_in(CopyState::Current).next().unwrap().id;
        assert_eq!(([lab.current(), log], lab.slots()), (before, vec![2]));
    }
}

#[test]
fn each_replica_gets_its_own_data_back() {
    let mut lab = Lab::with(spec("db", 1, None));
    let before = lab.scale("db", 3);
    lab.down("db");
    lab.put_in_trash(&["data"]);
    lab.up("db", 3, None).unwrap();
    lab.recover("").unwrap();
    lab.pass(10);
    assert_eq!(lab.slots(), before, "{}", lab.messages());
    assert_eq!(lab.copies("data").matches("Trashed").count(), 3);
}

#[test]
fn volume_that_is_removed_on_its_node_goes_into_the_trash() {
    let mut lab = Lab::with(spec("db", 1, None));
    lab.down("db");
    lab.world.node(2, |node| node.description.copies[0].is_removed = true);
    lab.settle();
    lab.check(&[], "n2:Trashed", "");
    lab.recover("").unwrap();
    lab.check(&[], "n2:Current", "");
}

#[test]
fn standby_copy_waits_in_the_trash_for_its_policy() {
    let mut lab = with_standby();
    lab.update(ServiceChange::Spec(Box::new(spec("db", 1, None))));
    lab.check(&[2], "n1:Trashed n2:Current", "");
    lab.update(ServiceChange::RollBack);
    assert!(lab.copies("data").contains("n1:Standby") && !lab.copies("data").contains("Trashed"));
}

#[test]
fn standby_copy_from_the_trash_only_replaces_a_working_volume_with_consent() {
    let mut lab = with_standby();
    lab.update(ServiceChange::Spec(Box::new(spec("db", 1, None))));
    assert!(lab.recover("").unwrap_err().contains("add --discard-data"));
    lab.run(VolumeCommand::Recover { volumes: vec!["data".into()], id: String::new(), force: true }).unwrap();
    lab.check(&[1], "n1:Current n2:Trashed", "");
}

#[test]
fn trash_is_kept_while_the_current_copy_is_out_of_reach() {
    let mut lab = with_backups();
    lab.restore("").unwrap();
    lab.pass(10);
    lab.set_state(2, NodeState::Down);
    lab.pass_in(2 * TRASH_PERIOD, TRASH_PERIOD);
    assert_eq!(lab.copies("data"), "n2:Current n2:Trashed");
}

#[test]
fn full_disk_and_removal_of_a_node_name_its_trash() {
    let mut lab = with_backups();
    lab.restore("").unwrap();
    let timeout = skep_model::units::Nanos(0);
    let removal = Command::StartNodeRemoval {
        id: node(2),
        force: false,
        timeout,
        requested_on: node(1),
        move_volumes: true,
        protects_data: false,
    };
    assert!(lab.execute(removal).unwrap_err().contains("skep volume rm --trash --on n2 data"));

    lab.world.node(2, |node| node.description.disk = DiskUsage { used: ByteSize(99), free: ByteSize(1) });
    let text = lab.problem(&ProblemSubject::Node(node(2)));
    lab.follow(text.split(" see what").next().unwrap());
    lab.check(&[2], "n2:Current", "");
}

#[test]
fn dead_node_with_a_removed_volume_stays() {
    let mut lab = Lab::with(spec("db", 1, None));
    lab.down("db");
    lab.put_in_trash(&["data"]);
    assert!(lab.remove_node(2, false).unwrap_err().contains("skep node rm --discard-data n2"));
    assert!(lab.problem(&ProblemSubject::Node(node(2))).contains("in its trash is lost"));
}

#[test]
fn standby_copy_returns_from_the_trash_if_the_data_is_on_a_dead_node() {
    let mut lab = with_standby();
    lab.set_state(2, NodeState::Down);
    lab.down("db");
    lab.pass(60);
    lab.put_in_trash(&["data"]);
    lab.recover("").unwrap();
    assert_eq!(lab.copies("data"), "n1:Current n2:Trashed");
}

#[test]
fn new_volume_does_not_overwrite_the_standby_copy_of_a_removed_one() {
    let mut lab = with_standby();
    let mut db = lab.world.tables.services.by_name("db").unwrap().spec.clone();
    Arc::make_mut(&mut db.task_template).placement.constraints.push("node.hostname!=n1".into());
    lab.down("db");
    lab.put_in_trash(&["data"]);
    lab.create(db).unwrap();
    lab.pass(90);
    assert!(lab.copies("data").contains("n1:Trashed"), "{}", lab.copies("data"));
}

#[test]
fn emptying_the_trash_of_one_node_keeps_that_of_the_others() {
    let mut lab = with_standby();
    lab.down("db");
    lab.put_in_trash(&["data"]);
    lab.world.node(1, |node| node.description.disk = DiskUsage { used: ByteSize(99), free: ByteSize(1) });
    let text = lab.problem(&ProblemSubject::Node(node(1)));
    lab.follow(text.split(" see what").next().unwrap());
    assert_eq!(lab.copies("data"), "n2:Trashed");
}

#[test]
fn every_kind_of_copy_becomes_a_new_volume_while_the_service_goes_on() {
    let duplicate = |lab: &mut Lab, copy, new_name: &str| {
        let scope = super::super::RestoreScope::Copy { name: "data".into(), copy, new_name: new_name.into() };
        lab.run(VolumeCommand::Restore { scope, node: None })
    };
    let mut lab = with_standby();
    duplicate(&mut lab, None, "of-standby").unwrap();
    assert_eq!((lab.copies("of-standby").as_str(), lab.slots()), ("n1:Current", vec![2]));
    assert!(duplicate(&mut lab, None, "of-standby").unwrap_err().contains("already exists"));
    let old = Some(lab.current());
    assert!(duplicate(&mut lab, old, "of-current").unwrap_err().contains("in use"));

    lab.set_state(2, NodeState::Down);
    lab.run(VolumeCommand::Promote { volume: "data".into(), copy: None, force: false }).unwrap();
    assert!(duplicate(&mut lab, old, "of-outdated").unwrap_err().contains("node n2 is down"));
    lab.set_state(2, NodeState::Ready);
    duplicate(&mut lab, old, "of-outdated").unwrap();
    assert_eq!(lab.copies("of-outdated"), "n2:Current");
    assert!(lab.copies("data").contains("n1:Current") && lab.copies("data").contains("n2:Outdated"));
}

#[test]
fn restore_says_if_it_nearly_fills_the_disk() {
    use skep_model::node::DiskUsage;
    use skep_model::units::ByteSize;
    for (free, expected) in [(50, ""), (14, "nearly fills the disk of node n2"), (9, "probably does not fit")] {
        let mut lab = with_backups();
        let mut volume = lab.volume("data").clone();
        volume.backups[0].size = ByteSize(10 << 30);
        lab.world.write(vec![Action::Update(volume.into())]);
        let disk = DiskUsage { used: ByteSize((100 - free) << 30), free: ByteSize(free << 30) };
        lab.world.node(2, |node| node.description.disk = disk);
        let warnings = super::super::restore_warnings(&lab.world.tables, &super::super::RestoreScope::All, None);
        let text = warnings.unwrap().concat();
        assert!(text.contains(expected) && text.is_empty() == expected.is_empty(), "{text}");
    }
}
