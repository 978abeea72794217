//! Tests backups that capture all volumes of an application at one moment.

use skep_model::container::VolumeOptions;
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::service::{Dependency, DependencyCondition};
use skep_model::work::PauseOrder::{self, Alone, Freeze, Thaw, Wait};
use skep_model::work::PauseReport;

use super::super::{RestoreScope, restore_warnings};
use super::backups::HOUR;
use super::*;

fn add_service(lab: &mut Lab, name: &str, number: u128) {
    add_replicas(lab, name, 1, Some(number));
}

/// Adds a service to the application `shop`. Each replica has its own copy of the volume `name`.
fn add_replicas(lab: &mut Lab, name: &str, replicas: u64, node: Option<u128>) {
    let mut spec = spec(&format!("shop_{name}"), replicas, node);
    let mount = &mut Arc::make_mut(&mut spec.task_template).container.mounts[0];
    let labels = [(NAMESPACE_LABEL.to_owned(), "shop".to_owned())].into();
    mount.source = name.to_owned();
    mount.volume_options = Some(VolumeOptions { labels, ..VolumeOptions::default() });
    if name != "db" {
        let condition = DependencyCondition::ServiceStarted;
        spec.depends_on = vec![Dependency { service: "shop_db".into(), condition, optional: false, restart: false }];
    }
    lab.execute(Command::CreateService { application: Some("shop".into()), spec }).unwrap();
}

/// Returns a cluster that has begun to back up the volume `db` on node 2, and `files` on node 1.
fn shop() -> Lab {
    let mut lab = Lab::new();
    add_service(&mut lab, "db", 2);
    add_service(&mut lab, "files", 1);
    lab.set_target();
    lab.is_slow = true;
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab
}

impl Lab {
    /// Returns the running backups by their first volume.
    fn backup_work(&self) -> BTreeMap<String, (NodeId, Work, PauseOrder)> {
        let mut found = BTreeMap::new();
        for id in [1, 2, 3].map(node) {
            for work in orders::of_node(&self.world.tables, id).work {
                if let WorkAction::BackUp { copies, pause, .. } = &work.action {
                    found.insert(copies[0].1.volume.clone(), (id, work.clone(), *pause));
                }
            }
        }
        found
    }

    fn pause_orders(&self) -> Vec<PauseOrder> {
        self.backup_work().into_values().map(|(_, _, order)| order).collect()
    }

    fn answer_backup(&mut self, volume: &str, outcome: impl FnOnce(WorkOutput) -> Result<WorkOutput, WorkError>) {
        let (id, work, _) = self.backup_work().remove(volume).unwrap();
        let result = WorkResult { id: work.id, outcome: outcome(self.output(&work.action)) };
        self.world.write(orders::record_result(&self.world.tables, id, result, self.world.now).actions);
        self.settle();
    }

    fn report_pause(&mut self, volume: &str, report: PauseReport) {
        self.answer_backup(volume, |_| Ok(WorkOutput { pause_report: Some(report), ..WorkOutput::default() }));
    }

    fn warnings_of_restore(&self) -> String {
        restore_warnings(&self.world.tables, &RestoreScope::Application("shop".into()), None).unwrap().join("\n")
    }
}

fn without_joint_pause(mut output: WorkOutput) -> WorkOutput {
    output.backups[0].joint_pause = None;
    output
}

#[test]
fn nothing_is_frozen_until_all_are_ready_and_nothing_thawed_until_all_are_frozen() {
    let mut lab = shop();
    let steps = [
        ("db", PauseReport::Ready, Wait),
        ("files", PauseReport::Ready, Freeze),
        ("files", PauseReport::Frozen, Freeze),
        ("db", PauseReport::Frozen, Thaw),
    ];
    for (volume, report, order) in steps {
        lab.report_pause(volume, report);
        assert_eq!(lab.pause_orders(), [order; 2]);
    }
    lab.answer_backup("db", Ok);
    assert_eq!(lab.pause_orders(), [Thaw]);
    lab.answer_backup("files", Ok);
    assert_eq!(lab.warnings_of_restore(), "");
}

#[test]
fn after_a_failed_pause_the_database_goes_first_and_the_restore_says_so() {
    let mut lab = shop();
    lab.answer_backup("db", |_| Err(WorkError { message: "not frozen in time".into(), is_temporary: true }));
    lab.pass(5);
    assert_eq!(lab.pause_orders(), [Alone, Wait]);
    lab.answer_backup("db", |output| Ok(without_joint_pause(output)));
    assert_eq!(lab.pause_orders(), [Alone]);
    lab.pass(7);
    lab.answer_backup("files", |output| Ok(without_joint_pause(output)));
    assert!(lab.warnings_of_restore().contains("were not backed up in one pause"), "{}", lab.warnings_of_restore());
}

#[test]
fn backup_that_hangs_does_not_hold_the_others_up_for_long() {
    let mut lab = shop();
    lab.report_pause("files", PauseReport::Ready);
    lab.pass_in(HOUR / 2, HOUR / 12);
    assert_eq!(lab.pause_orders(), [Alone; 2]);
}

#[test]
fn backups_that_wait_for_the_pause_leave_room_for_the_rest_of_their_node() {
    let mut lab = Lab::new();
    let names = ["db", "files", "media"];
    names.iter().for_each(|name| add_service(&mut lab, name, 2));
    lab.set_target();
    lab.is_slow = true;
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    assert_eq!(lab.pause_orders(), [Wait; 2]);
    names.iter().for_each(|name| lab.report_pause(name, PauseReport::Ready));
    assert_eq!(lab.pause_orders(), [Freeze; 3]);
}

#[test]
fn replicas_with_their_own_copies_share_the_pause() {
    let mut lab = Lab::new();
    add_replicas(&mut lab, "db", 3, None);
    lab.set_target();
    lab.is_slow = true;
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();

    // A replica that waited for the end of another one's backup would never get ready for their pause.
    let is_backup = |work: &Work| matches!(work.action, WorkAction::BackUp { .. });
    let backs_up = |number| orders::of_node(&lab.world.tables, node(number)).work.iter().any(is_backup);
    assert_eq!([1, 2, 3].map(backs_up), [true; 3]);

    lab.is_slow = false;
    lab.settle();
    assert_eq!(lab.warnings_of_restore(), "");
}

#[test]
fn first_backup_includes_the_volumes_that_were_created_later() {
    let mut lab = Lab::new();
    lab.set_target();
    add_service(&mut lab, "db", 2);
    lab.pass(30);
    add_service(&mut lab, "files", 1);
    lab.pass_in(HOUR / 4, SECOND * 10);
    assert_eq!(["db", "files"].map(|name| lab.volume(name).backups.len()), [1, 1]);
    assert_eq!(lab.warnings_of_restore(), "");
}

#[test]
fn restores_of_an_application_switch_together_or_not_at_all() {
    for fails in [false, true] {
        let mut lab = shop();
        lab.is_slow = false;
        lab.settle();
        lab.is_slow = true;
        lab.run(VolumeCommand::Restore { scope: RestoreScope::Application("shop".into()), node: None }).unwrap();
        lab.follow_orders(node(1));
        let mut work = orders::of_node(&lab.world.tables, node(1)).work;
        let result = WorkResult { id: work.remove(0).id, outcome: Ok(WorkOutput::default()) };
        lab.world.write(orders::record_result(&lab.world.tables, node(1), result, lab.world.now).actions);
        lab.pass(30);
        assert_eq!(lab.copies("files"), "n1:Current n1:Incomplete", "the database is still being copied");

        lab.is_slow = false;
        if fails {
            lab.error = |_, _| Some(WorkError { message: "the backup is damaged".into(), is_temporary: false });
        }
        lab.pass(30);
        assert_eq!(["db", "files"].map(|name| lab.copies(name).contains("Trashed")), [!fails; 2], "{}", lab.messages());
    }
}
