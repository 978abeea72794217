//! Tests nodes that answer, but have found a fault in themselves.

use skep_model::condition::{Condition, ConditionKind};
use skep_model::units::Nanos;
use skep_model::volume_operation::{Phase, Request};
use skep_model::volume_policy::{StandbyPolicy, VolumePolicy};

use super::*;
use crate::nodes::taints;
use crate::problems::task_counts;
use skep_orchestrator::leases;

/// Lets the nodes report a condition, two seconds after each other.
fn report(lab: &mut Lab, numbers: &[u128], kind: ConditionKind) {
    for step in 0..8 {
        if let Some(&number) = numbers.get(step) {
            let condition = Condition { peers: [1, 3].map(node).into(), ..Condition::default() };
            lab.world.node(number, |node| node.description.conditions = [(kind, condition)].into());
        }
        lab.world.write(taints::plan(&lab.world.tables, lab.world.now).actions);
        lab.pass(2);
    }
}

fn out_of_service(lab: &Lab) -> usize {
    lab.world.tables.nodes.iter().filter(|node| node.status.state == NodeState::Down).count()
}

#[test]
fn only_task_of_a_database_keeps_running_on_a_broken_disk_with_its_lease() {
    let mut db = spec("db", 1, None);
    Arc::make_mut(&mut db.task_template).exclusive = true;
    let mut lab = Lab::with(db);
    report(&mut lab, &[2], ConditionKind::DiskErrors);
    assert_eq!((out_of_service(&lab), leases::grants(&lab.world.tables, node(2)).len()), (1, 1));
    assert!(lab.world.tables.tasks_of_node(node(2)).all(|task| task.is_runnable()));
}

#[test]
fn fault_of_most_nodes_or_a_mere_shortage_moves_nothing() {
    for (numbers, kind) in
        [(&[1, 3][..], ConditionKind::DiskHangs), (&[1], ConditionKind::Memory), (&[1, 3], ConditionKind::DiskFull)]
    {
        let mut lab = Lab::with(spec("db", 1, None));
        let before = lab.world.running();
        report(&mut lab, numbers, kind);
        assert_eq!((out_of_service(&lab), lab.world.running()), (0, before));
        let is_avoided = lab.world.tables.nodes.get(node(1)).unwrap().taints.is_last_resort;
        assert_eq!(is_avoided, !kind.is_disk_fault());
    }
}

/// Deploys an application with a route, so that each node has a proxy and needs its tunnels.
fn add_site(lab: &mut Lab) {
    let ingress = skep_model::NetworkSpec::ingress();
    lab.execute(Command::CreateNetwork { application: None, spec: ingress }).unwrap();
    let mut spec = ServiceSpec { routes: vec!["shop.test:80".parse().unwrap()], ..spec("shop_web", 3, None) };
    Arc::make_mut(&mut spec.task_template).container.mounts.clear();
    lab.execute(Command::CreateService { application: Some("shop".into()), spec }).unwrap();
    lab.pass(30);
}

#[test]
fn task_that_cannot_move_keeps_no_other_application_behind_broken_tunnels() {
    let mut lab = Lab::with(spec("db", 1, None));
    add_site(&mut lab);
    assert!(lab.world.tables.tasks_of_node(node(2)).count() > 1);
    report(&mut lab, &[2], ConditionKind::Tunnels);
    let left = lab.world.tables.tasks_of_node(node(2)).filter(|task| task.is_runnable());
    assert_eq!(Vec::from_iter(left.map(|task| &task.service_name)), ["db"]);
}

#[test]
fn volume_behind_broken_tunnels_moves_instead_of_failing_over() {
    for is_slow in [false, true] {
        let mut lab = with_failover();
        add_site(&mut lab);

        // A move that does not end must not keep the node in service.
        lab.is_slow = is_slow;
        (0..9).for_each(|_| report(&mut lab, &[2], ConditionKind::Tunnels));
        let mut succeeded =
            lab.world.tables.volume_operations.iter().filter(|operation| operation.phase == Phase::Succeeded);
        assert_eq!(succeeded.any(|operation| matches!(operation.request, Request::Move { .. })), !is_slow);
        assert_eq!(out_of_service(&lab), 1);
    }
}

#[test]
fn volume_that_cannot_move_off_broken_tunnels_stays_with_all_of_its_writes() {
    let mut lab = with_failover();
    add_site(&mut lab);
    lab.error = |_, _| Some(WorkError { message: "timed out".into(), is_temporary: true });
    report(&mut lab, &[2], ConditionKind::Tunnels);
    assert_eq!(out_of_service(&lab), 1);
    let kept = Vec::from_iter(lab.world.tables.nodes.get(node(2)).unwrap().taints.kept_tasks.clone());
    assert_eq!(kept.len(), 1);
    assert_eq!(task_counts(&lab.world.tables, lab.world.tables.services.by_name("db").unwrap()).running, 1);
    assert!(lab.messages().contains("does not fail over: the disk of node n2 works"), "{}", lab.messages());

    // Nor does a crash of the database cause a failover.
    let mut crashed = skep_model::Task::clone(lab.world.tables.tasks.get(kept[0]).unwrap());
    crashed.status.state = TaskState::Failed;
    lab.world.write(vec![Action::Update(crashed.into())]);
    lab.pass(2);
    report(&mut lab, &[], ConditionKind::Tunnels);
    assert!(lab.copies("data").contains("n2:Current"), "{}", lab.copies("data"));
}

#[test]
fn volume_moves_off_broken_tunnels_although_another_task_of_its_application_stays() {
    let mut lab = with_failover();
    let mut pinned = spec("pinned", 1, Some(2));
    Arc::make_mut(&mut pinned.task_template).container.mounts.clear();
    lab.execute(Command::CreateService { application: None, spec: pinned }).unwrap();
    add_site(&mut lab);

    (0..3).for_each(|_| report(&mut lab, &[2], ConditionKind::Tunnels));
    let left = lab.world.tables.tasks_of_node(node(2)).filter(|task| task.is_runnable());
    assert_eq!(Vec::from_iter(left.map(|task| &task.service_name)), ["pinned"]);
    assert_eq!(out_of_service(&lab), 1);
}

#[test]
fn last_task_behind_broken_tunnels_starts_again_after_a_crash() {
    let mut lab = Lab::with(spec("db", 1, None));
    add_site(&mut lab);
    report(&mut lab, &[2], ConditionKind::Tunnels);
    let taints = |lab: &Lab| lab.world.tables.nodes.get(node(2)).unwrap().taints.clone();
    let first = taints(&lab).kept_tasks.pop_first().unwrap();

    let mut crashed = skep_model::Task::clone(lab.world.tables.tasks.get(first).unwrap());
    crashed.status.state = TaskState::Failed;
    lab.world.write(vec![Action::Update(crashed.into())]);
    report(&mut lab, &[], ConditionKind::Tunnels);
    assert!(!taints(&lab).is_out_of_service);

    // The node opens a new session, starts the task, and is taken out of service again.
    lab.world.node(2, |node| node.status.state = NodeState::Ready);
    report(&mut lab, &[], ConditionKind::Tunnels);
    let second = taints(&lab).kept_tasks.pop_first().unwrap();
    assert_eq!(lab.world.tables.tasks.get(second).unwrap().service_name, "db");
}

#[test]
fn failover_is_not_promised_for_a_standby_copy_from_the_future() {
    let mut lab = with_failover();
    lab.pass(120);
    let promise = |now| super::super::failover_after_loss(&lab.world.tables, "data", now).is_some();
    assert!(promise(lab.world.now));
    assert!(!promise(skep_model::Timestamp::from_nanos(lab.world.now.as_nanos() - 110_000_000_000)));
}

#[test]
fn standby_copy_on_a_full_disk_is_no_substitute() {
    let mut lab = with_failover();
    report(&mut lab, &[1, 3], ConditionKind::DiskFull);
    report(&mut lab, &[2], ConditionKind::DiskHangs);
    assert_eq!(lab.world.tables.nodes.get(node(2)).unwrap().taints.kept_tasks.len(), 1);
}

fn with_failover() -> Lab {
    let standby =
        StandbyPolicy { every: Nanos::from_secs(60), max_pause: None, failover_max_loss: Some(Nanos::from_secs(600)) };
    let mut db = spec("db", 1, None);
    db.volume_policies.push(VolumePolicy { volume: "data".into(), backup: None, standby: Some(standby) });
    Arc::make_mut(&mut db.task_template).exclusive = true;
    Lab::with(db)
}
