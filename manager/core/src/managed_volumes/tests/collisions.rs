//! Tests commands that meet a running operation.

use skep_model::backup::Location;
use skep_model::reboot::{BootId, RebootOptions};

use super::*;
use crate::managed_volumes::RestoreScope;
use crate::nodes::reboots::{self, RebootCommand};
use crate::operations;

/// Returns a database with a backup, on nodes that no longer end any work.
fn backed_up() -> Lab {
    let mut lab = Lab::with(spec("db", 1, None));
    let location = Location::Directory { node: node(1), path: "/backups".into() };
    lab.run(VolumeCommand::SetTarget { location, key: Default::default() }).unwrap();
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab.pass(1);
    lab.is_slow = true;
    lab
}

fn restore(lab: &mut Lab) {
    lab.run(VolumeCommand::Restore { scope: RestoreScope::All, node: None }).unwrap();
}

/// Describes the states of the operations with this title.
fn states(lab: &Lab, title: &str) -> String {
    let all = operations::list(&lab.world.tables, lab.world.now).into_iter().filter(|header| header.title == title);
    Vec::from_iter(all.map(|header| format!("{:?}", header.state))).join(", ")
}

#[test]
fn restore_ends_a_backup_and_a_repeated_command_joins_it() {
    let mut lab = backed_up();
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    restore(&mut lab);
    restore(&mut lab);
    assert!(states(&lab, "backup of data").contains("the restore of data has replaced it"));
    assert_eq!(states(&lab, "restore of data"), "Running");

    let id = operations::running(&lab.world.tables).iter().find(|header| header.title == "restore of data").unwrap().id;
    lab.execute(Command::CancelOperation { id }).unwrap();
    assert_eq!(states(&lab, "restore of data"), "Ended(Cancelled)");
    assert!(states(&lab, "backup of the cluster's state").ends_with("Running"));
}

#[test]
fn restore_waits_for_a_reboot_but_not_long_after_its_confirmation() {
    let mut lab = backed_up();
    lab.world.node(2, |node| node.description.boot = Some(BootId::random()));
    lab.execute(Command::Reboot {
        command: RebootCommand::Start { nodes: vec![node(2)], options: RebootOptions::default() },
    })
    .unwrap();
    for _ in 0..2 {
        lab.world.write(reboots::plan(&lab.world.tables, &Default::default(), lab.world.now).actions);
    }
    restore(&mut lab);
    let notes = operations::notes(&lab.world.tables, lab.world.now).concat();
    assert!(notes.contains("the restore of data by root: waiting for the reboot of n2"), "{notes}");
    lab.pass_in(SECOND * 660, SECOND * 60);
    lab.check(&[2], "n2:Current", "it has waited too long for the reboot of n2");
}

#[test]
fn operation_without_progress_is_a_problem_and_then_ends() {
    let mut lab = Lab::with(spec("db", 1, None));
    lab.is_slow = true;
    lab.move_to(3).unwrap();
    let day = SECOND * 24 * 3600;
    lab.pass_in(day, day);
    assert!(
        operations::problems(&lab.world.tables, lab.world.now)[0]
            .cause
            .starts_with("the move of data has made no progress")
    );
    lab.pass_in(day * 6, day);
    for _ in 0..2 {
        lab.world.write(crate::control::supervise_operations(&lab.world.tables, lab.world.now).0.actions);
    }
    lab.settle();
    lab.check(&[2], "n2:Current", "it has made no progress");
}

#[test]
fn restore_ends_a_move_and_a_queued_move_lets_a_restore_finish() {
    let mut lab = backed_up();
    lab.move_to(3).unwrap();
    restore(&mut lab);
    assert_eq!(states(&lab, "restore of data"), "Running");
    lab.move_to(1).unwrap();
    lab.is_slow = false;
    lab.pass(60);
    assert_eq!((states(&lab, "restore of data").as_str(), lab.slots()), ("Ended(Succeeded)", vec![1]));
}

#[test]
fn restore_stops_no_service_for_a_node_that_was_drained_meanwhile() {
    let mut lab = backed_up();
    lab.run(VolumeCommand::Restore { scope: RestoreScope::All, node: Some(node(3)) }).unwrap();
    assert!(lab.drain(3, "").unwrap_err().contains("during the restore"));
    lab.drain(3, "--force").unwrap();
    lab.is_slow = false;
    lab.pass(5);
    lab.check(&[2], "n2:Current", "node n3 is drained");
}
