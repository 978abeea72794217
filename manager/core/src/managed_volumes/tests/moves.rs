//! Tests moves, drains, standby copies and failovers.

use skep_model::Availability;
use skep_model::units::Nanos;
use skep_model::user::Principal;
use skep_model::volume_operation::Phase;
use skep_model::volume_policy::{LEASE_WAIT, StandbyPolicy, VolumePolicy};

use super::super::CopySelection;
use super::*;
use crate::control::{Command, RequestId, change};
use crate::nodes::quorum::Quorum;
use skep_orchestrator::leases::{LeaseTimers, grants};

fn is_finishing(world: &World) -> bool {
    world.tables.volume_operations.iter().any(|operation| operation.phase == Phase::Finishing)
}

#[test]
fn volumes_of_a_task_move_together_and_old_copies_stay_until_it_is_healthy() {
    let mut lab = Lab::with(with_log(spec("db", 1, None)));
    lab.error = |_, world| {
        assert_eq!(world.running().is_empty(), is_finishing(world), "the service only stops for the last pass");
        None
    };
    lab.move_to(3).unwrap();
    lab.check(&[3], "n2:Outdated n3:Current", "");
    lab.pass(5);
    lab.check(&[3], "n3:Current", "");
    assert_eq!(lab.copies("log"), "n3:Current");
}

#[test]
fn move_is_refused_if_the_service_could_not_run_there() {
    let mut lab = Lab::with(spec("db", 1, Some(2)));
    assert!(lab.move_to(3).unwrap_err().contains("service db has the constraint node.hostname==n2"));
    let mut lab = Lab::with(spec("db", 1, None));
    assert!(lab.move_to(2).unwrap_err().contains("already on node n2"));
    lab.create_by_hand(3);
    assert!(lab.move_to(3).unwrap_err().contains("another volume named data"));
}

#[test]
fn service_runs_on_its_old_copy_after_a_failed_move() {
    let errors: [fn(&Work, &World) -> Option<WorkError>; 3] = [
        |_, _| Some(WorkError { message: "disk full".into(), is_temporary: false }),
        |_, world| is_finishing(world).then(|| WorkError { message: "disk full".into(), is_temporary: false }),
        |_, world| is_finishing(world).then(|| WorkError { message: "disk full".into(), is_temporary: true }),
    ];
    for error in errors {
        let mut lab = Lab { error, ..Lab::with(spec("db", 1, None)) };
        lab.move_to(3).unwrap();
        lab.check(&[2], "n2:Current", "node n3: disk full");
    }
}

#[test]
fn service_starts_again_while_the_target_of_its_move_is_down() {
    let mut lab = Lab { is_slow: true, ..Lab::with(spec("db", 1, None)) };
    lab.move_to(3).unwrap();
    lab.is_slow = false;
    lab.follow_orders(node(3));
    lab.is_slow = true;
    lab.settle();
    lab.check(&[], "n2:Current n3:Incomplete", "waits until volume \"data\" is moved");
    lab.set_state(3, NodeState::Down);
    lab.check(&[2], "n2:Current n3:Incomplete", "node n3 is down");
    lab.is_slow = false;
    lab.set_state(3, NodeState::Ready);
    lab.pass(5);
    lab.check(&[3], "n3:Current", "");
}

#[test]
fn volume_moves_back_if_its_service_fails_on_the_new_node() {
    let mut lab = Lab::with(spec("db", 1, None));
    lab.world.outcome = |task| if task.node_id == Some(node(3)) { TaskState::Failed } else { TaskState::Running };
    lab.move_to(3).unwrap();
    lab.pass(30);
    lab.check(&[2], "n2:Current n2:Outdated", "The volume moves back");
}

#[test]
fn activating_a_node_cancels_the_removal_that_waits_for_its_volumes() {
    let mut lab = Lab::with(spec("db", 1, None));
    let mut execute = |command: &dyn Fn(&skep_model::Node) -> Command| {
        let World { tables, now, .. } = &lab.world;
        let command = command(tables.nodes.get(node(2)).unwrap());
        let changed = change(tables, &Quorum::default(), RequestId::random(), Principal::Root, command, *now);
        lab.world.write(changed.unwrap().0.actions);
        lab.world.tables.nodes.get(node(2)).unwrap().evacuation.is_some()
    };
    let timeout = Nanos(0);
    assert!(execute(&|it| Command::StartNodeRemoval {
        id: it.id,
        force: false,
        timeout,
        requested_on: node(1),
        move_volumes: true,
        protects_data: false
    }));
    assert!(!execute(&|it| Command::UpdateNode { id: it.id, version: it.meta.version, spec: it.spec.clone() }));
}

#[test]
fn drain_lists_the_volumes_in_its_way_and_moves_them() {
    let mut lab = Lab::with(spec("db", 1, None));
    let availability = |lab: &Lab| lab.world.tables.nodes.get(node(2)).unwrap().spec.availability;
    assert!(lab.drain(2, "").unwrap_err().contains("data (of db)"));
    lab.error = |_, _| Some(WorkError { message: "disk full".into(), is_temporary: false });
    lab.drain(2, "--move-volumes").unwrap();
    lab.check(&[2], "n2:Current", "node n2 was not drained: node n1: disk full");
    assert_eq!(availability(&lab), Availability::Active);
    lab.error = |_, _| None;
    lab.drain(2, "--move-volumes").unwrap();
    lab.pass(5);
    assert_eq!(
        (lab.slots(), lab.copies("data"), availability(&lab)),
        (vec![1], "n1:Current".into(), Availability::Drain)
    );
}

fn with_standby(max_loss: Option<i64>) -> Lab {
    let standby = StandbyPolicy {
        every: Nanos::from_secs(60),
        max_pause: None,
        failover_max_loss: max_loss.map(Nanos::from_secs),
    };
    let mut db = spec("db", 1, None);
    db.volume_policies.push(VolumePolicy { volume: "data".into(), backup: None, standby: Some(standby) });
    Arc::make_mut(&mut db.task_template).exclusive = max_loss.is_some();
    let mut lab = Lab::with(db);
    lab.check(&[2], "n1:Standby n2:Current", "");
    lab.pass(200);
    lab.check(&[2], "n1:Incomplete n1:Standby n2:Current", "");
    lab
}

impl Lab {
    fn end_leases(&mut self) {
        let (mut timers, start) = (LeaseTimers::default(), std::time::Instant::now());
        assert!(timers.plan(&self.world.tables, start, self.world.now).is_empty());
        assert!(timers.plan(&self.world.tables, start + LEASE_WAIT - SECOND, self.world.now).is_empty());
        let transaction = timers.plan(&self.world.tables, start + LEASE_WAIT, self.world.now);
        self.world.write(transaction.actions);
        self.settle();
    }

    fn promote(&mut self) -> Result<(), String> {
        self.run(VolumeCommand::Promote { volume: "data".into(), copy: None, force: false })
    }
}

#[test]
fn standby_copy_is_only_used_after_a_promotion() {
    let mut lab = with_standby(None);
    assert!(lab.promote().unwrap_err().contains("which is up"));
    lab.remove_node(2, true).unwrap();
    lab.pass(100);
    lab.check(&[], "n1:Incomplete n1:Standby n2:Current", "skep restore data --from standby");
    lab.promote().unwrap();
    lab.check(&[1], "n1:Current n3:Standby", "");
}

#[test]
fn one_command_promotes_the_standby_copies_of_lost_volumes_only() {
    let mut lab = with_standby(None);
    let mut blog = spec("blog", 1, None);
    Arc::make_mut(&mut blog.task_template).container.mounts[0].source = "posts".into();
    let standby = StandbyPolicy { every: Nanos::from_secs(60), max_pause: None, failover_max_loss: None };
    blog.volume_policies.push(VolumePolicy { volume: "posts".into(), backup: None, standby: Some(standby) });
    lab.create(blog).unwrap();
    let posts = |lab: &Lab| lab.volume("posts").copies_in(CopyState::Current).next().map(|copy| (copy.node, copy.id));
    let before = posts(&lab).unwrap();
    assert_ne!(before.0, node(2));

    let command = VolumeCommand::PromoteStandbyCopies { volumes: vec!["posts".into(), "data".into()], force: false };
    assert!(lab.run(command.clone()).unwrap_err().contains("nothing was restored"));
    lab.remove_node(2, true).unwrap();
    lab.run(command).unwrap();
    assert!(lab.copies("data").contains("n1:Current"), "{}", lab.copies("data"));
    assert_eq!(posts(&lab), Some(before));
}

/// Returns two services on node 2 that have nothing to do with each other. Each volume has a standby copy on node 1.
fn with_unrelated_services() -> Lab {
    let mut lab = Lab::new();
    (1..=3).step_by(2).for_each(|number| lab.set_state(number, NodeState::Down));
    for (service, volume) in [("db", "data"), ("blog", "posts")] {
        let mut spec = spec(service, 1, None);
        Arc::make_mut(&mut spec.task_template).container.mounts[0].source = volume.into();
        let standby = StandbyPolicy { every: Nanos::from_secs(60), max_pause: None, failover_max_loss: None };
        spec.volume_policies.push(VolumePolicy { volume: volume.into(), backup: None, standby: Some(standby) });
        lab.create(spec).unwrap();
    }
    lab.set_state(1, NodeState::Ready);
    lab.pass(200);
    assert_eq!(["data", "posts"].map(|name| lab.copies(name)), ["n1:Incomplete n1:Standby n2:Current"; 2]);
    lab
}

#[test]
fn promotion_leaves_the_standby_copies_of_other_services_alone() {
    let mut lab = with_unrelated_services();
    lab.run(VolumeCommand::Promote { volume: "data".into(), copy: None, force: true }).unwrap();
    assert!(lab.copies("data").contains("n1:Current"), "{}", lab.copies("data"));
    assert!(lab.copies("posts").contains("n2:Current"), "{}", lab.copies("posts"));
}

#[test]
fn promotion_leaves_the_outdated_copies_of_other_services_alone() {
    let mut lab = with_unrelated_services();
    lab.set_state(2, NodeState::Down);
    let volumes = vec!["data".into(), "posts".into()];
    lab.run(VolumeCommand::PromoteStandbyCopies { volumes, force: false }).unwrap();
    return_to_outdated_copy(lab);
}

/// Lets node 2 return, and checks that only `data` goes back to it.
fn return_to_outdated_copy(mut lab: Lab) {
    lab.pass(100);
    lab.set_state(2, NodeState::Ready);

    let outdated = lab.volume("data").copies_in(CopyState::Outdated).next().unwrap().id;
    lab.run(VolumeCommand::Promote { volume: "data".into(), copy: Some(outdated), force: true }).unwrap();
    assert!(lab.copies("data").contains("n2:Current"), "{}", lab.copies("data"));
    assert!(lab.copies("posts").contains("n1:Current"), "{}", lab.copies("posts"));
}

#[test]
fn one_restore_does_not_tie_the_outdated_copies_of_two_services_together() {
    let mut lab = with_unrelated_services();
    let location = skep_model::backup::Location::Directory { node: node(1), path: "/backups".into() };
    lab.run(VolumeCommand::SetTarget { location, key: Default::default() }).unwrap();
    lab.run(VolumeCommand::BackUp { volumes: Vec::new() }).unwrap();
    lab.set_state(2, NodeState::Down);
    lab.run(VolumeCommand::Restore { scope: super::super::RestoreScope::All, node: None }).unwrap();
    return_to_outdated_copy(lab);
}

#[test]
fn standby_copy_survives_its_service_while_the_current_copy_is_out_of_reach() {
    let mut lab = with_standby(None);
    lab.set_state(2, NodeState::Down);
    lab.down("db");
    lab.check(&[], "n1:Standby n2:Current", "");
    lab.set_state(2, NodeState::Ready);
    lab.check(&[], "n1:Trashed n2:Current", "");
}

#[test]
fn standby_copies_only_go_to_managers_and_chosen_workers() {
    let mut lab = with_standby(None);
    let allow = |number, is_allowed| VolumeCommand::AllowStandbyCopies { node: node(number), is_allowed };
    lab.run(allow(3, false)).unwrap();
    lab.world.node(1, |node| node.spec.availability = Availability::Pause);
    lab.pass(60);
    lab.check(&[2], "n1:Incomplete n1:Standby n2:Current", "skep node update --standby-copies");
    lab.run(allow(3, true)).unwrap();
    lab.check(&[2], "n2:Current n3:Standby", "");
}

#[test]
fn failover_waits_for_the_end_of_the_lease_and_keeps_the_old_copy() {
    let mut lab = with_standby(Some(300));
    lab.set_state(2, NodeState::Down);
    lab.pass(30);
    assert_eq!(lab.slots(), [2], "the task may still run");
    lab.end_leases();
    lab.check(&[1], "n1:Current n2:Outdated n3:Standby", "has failed over from node n2 to n1");
    lab.set_state(2, NodeState::Ready);
    lab.pass(10);
    lab.check(&[1], "n1:Current n2:Outdated n3:Standby", "has failed over");
    lab.remove_volume(CopySelection::Outdated).unwrap();
    lab.check(&[1], "n1:Current n3:Standby", "");
}

#[test]
fn writes_that_a_failover_has_left_behind_stay_a_problem_after_a_move() {
    let mut lab = with_standby(Some(300));
    lab.set_state(2, NodeState::Down);
    lab.end_leases();
    lab.move_to(3).unwrap();
    lab.pass(30);
    assert_eq!(lab.slots(), [3]);
    assert!(lab.messages().contains("has failed over from node n2"), "{}", lab.messages());
}

#[test]
fn failover_that_loses_writes_waits_for_a_node_that_is_likely_to_return() {
    let signs: [fn(&mut World); 2] = [
        |world| world.node(2, |node| node.description.is_shutting_down = true),
        |world| world.node(3, |other| other.description.answering_down_nodes = [node(2)].into()),
    ];
    for give_sign in signs {
        let mut lab = with_standby(Some(100));
        give_sign(&mut lab.world);
        lab.set_state(2, NodeState::Down);
        lab.end_leases();
        lab.pass(170);
        lab.check(&[], "n1:Incomplete n1:Standby n2:Current", "three minutes to return");
        lab.pass(20);
        lab.check(&[1], "n1:Current n2:Outdated n3:Standby", "has failed over");
    }
}

#[test]
fn node_that_shuts_down_sends_its_last_writes_and_is_not_awaited_then() {
    let mut lab = with_standby(Some(300));
    let is_delayed = |lab: &Lab| orders::of_node(&lab.world.tables, node(2)).copies[0].awaits_last_transfer;
    lab.world.node(2, |node| node.description.is_shutting_down = true);
    lab.pass(1);
    assert!(is_delayed(&lab));

    lab.world.outcome = |task| if task.node_id == Some(node(2)) { TaskState::Failed } else { TaskState::Running };
    lab.settle();
    let standby = lab.volume("data").copies_in(CopyState::Standby).next().unwrap();
    assert_eq!((standby.data_time, is_delayed(&lab)), (lab.world.now, false));

    lab.set_state(2, NodeState::Down);
    lab.pass(20);
    assert_eq!(lab.slots(), [1], "{}", lab.messages());
    assert!(lab.copies("data").contains("n2:Trashed") && !lab.messages().contains("lacks"), "{}", lab.messages());
}

#[test]
fn failover_never_uses_a_copy_that_is_too_old() {
    let mut lab = with_standby(Some(300));
    lab.error = |_, _| Some(WorkError { message: "disk full".into(), is_temporary: false });
    lab.pass(300);
    lab.check(&[2], "n1:Incomplete n1:Standby n2:Current", "its update fails: node n1: disk full");
    lab.set_state(2, NodeState::Down);
    lab.end_leases();
    lab.check(&[], "n1:Incomplete n1:Standby n2:Current", "more than max-loss");
}

#[test]
fn exclusive_service_that_is_created_again_waits_for_the_old_lease() {
    let exclusive = |number| {
        let mut spec = spec("queue", 1, Some(number));
        let task = Arc::make_mut(&mut spec.task_template);
        (task.exclusive, task.container.mounts) = (true, Vec::new());
        spec
    };
    let mut lab = Lab::new();
    lab.create(exclusive(2)).unwrap();
    assert_eq!(grants(&lab.world.tables, node(2)).len(), 1);
    lab.remove_node(2, true).unwrap();
    lab.down("queue");
    lab.create(exclusive(3)).unwrap();
    assert_eq!([2, 3].map(|number| grants(&lab.world.tables, node(number)).len()), [0, 0]);
    lab.end_leases();
    assert_eq!(grants(&lab.world.tables, node(3)).len(), 1);
}
