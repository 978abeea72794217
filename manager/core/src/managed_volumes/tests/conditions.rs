//! Tests nodes that answer, but have found a fault in themselves.

use skep_model::condition::{Condition, ConditionKind};

use super::*;
use crate::nodes::restrictions;
use crate::services::leases;

/// Lets the nodes report a condition, two seconds after each other.
fn report(lab: &mut Lab, numbers: &[u128], kind: ConditionKind) {
    for step in 0..8 {
        if let Some(&number) = numbers.get(step) {
            lab.world.node(number, |node| node.description.conditions = [(kind, Condition::default())].into());
        }
        lab.world.write(restrictions::plan(&lab.world.tables, lab.world.now).actions);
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
        [(&[1, 3][..], ConditionKind::DiskHangs), (&[1], ConditionKind::Memory), (&[1], ConditionKind::DiskFull)]
    {
        let mut lab = Lab::with(spec("db", 1, None));
        let before = lab.world.running();
        report(&mut lab, numbers, kind);
        assert_eq!((out_of_service(&lab), lab.world.running()), (0, before));
    }
}
