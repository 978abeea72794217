//! Tests which copy of a volume services get.

use skep_model::Availability;

use super::super::CopySelection;
use super::*;

#[test]
fn volume_outlives_its_service_and_keeps_the_next_one_on_its_node() {
    for name in ["db", "renamed"] {
        let mut lab = Lab::with(spec("db", 1, None));
        lab.down("db");
        lab.check(&[], "n2:Current", "");
        let refused = lab.up(name, 1, Some(1)).unwrap_err();
        assert!(refused.contains("is on node n2"), "{refused}");
        lab.world.node(2, |node| node.spec.availability = Availability::Drain);
        lab.up(name, 1, None).unwrap();
        lab.check(&[], "n2:Current", "which is drained");
        lab.world.node(2, |node| node.spec.availability = Availability::Active);
        lab.scale(name, 0);
        assert_eq!(lab.scale(name, 1), [2]);
    }
}

#[test]
fn copies_that_no_service_has_used_are_listed() {
    let mut lab = Lab::new();
    lab.create_by_hand(1);
    lab.create_by_hand(3);
    let refused = lab.up("db", 1, None).unwrap_err();
    assert!(refused.contains("is on nodes n1, n3"), "{refused}");
    assert_eq!(lab.up("db", 2, None), Ok(vec![1, 3]));
}

#[test]
fn replicas_return_to_their_own_copies() {
    let mut lab = Lab::with(spec("db", 1, None));
    let before = lab.scale("db", 3);
    lab.down("db");
    assert_eq!(lab.up("renamed", 3, None), Ok(before));
    assert_eq!(lab.scale("renamed", 1), [2]);
    lab.down("renamed");
    assert_eq!(lab.up("db", 1, None), Ok(vec![2]));
}

#[test]
fn empty_copies_of_a_global_service_are_not_taken_for_the_data() {
    let mut lab = Lab::with(spec("db", 1, None));
    lab.create(ServiceSpec { mode: ServiceMode::Global, ..spec("agent", 1, None) }).unwrap();
    lab.down("db");
    lab.down("agent");
    assert_eq!(lab.up("renamed", 1, None), Ok(vec![2]));
}

#[test]
fn node_with_the_data_of_a_service_is_only_removed_by_force() {
    let stops: [fn(&mut Lab); 4] = [
        |_| {},
        |lab| lab.world.node(2, |node| node.spec.availability = Availability::Drain),
        |lab| assert!(lab.scale("db", 0).is_empty()),
        |lab| lab.down("db"),
    ];
    for stop in stops {
        let mut lab = Lab::with(spec("db", 1, None));
        stop(&mut lab);
        lab.remove_node(3, false).unwrap();
        let refused = lab.remove_node(2, false).unwrap_err();
        assert!(refused.contains("data (of db)"), "{refused}");
        lab.remove_node(2, true).unwrap();
        let lost = &lab.world.tables.cluster().unwrap().lost_volumes;
        assert_eq!(lost.iter().map(|lost| (&*lost.volume, &*lost.node)).collect::<Vec<_>>(), [("data", "n2")]);
    }
}

#[test]
fn copy_on_a_node_that_is_down_is_deleted_when_it_returns() {
    let mut lab = Lab::with(spec("db", 1, None));
    assert!(lab.remove_volume(CopySelection::All).unwrap_err().contains("in use by service db"));
    lab.down("db");
    lab.set_state(2, NodeState::Down);
    lab.remove_volume(CopySelection::All).unwrap();
    lab.up("db", 1, Some(3)).unwrap();
    lab.check(&[3], "n2:Deleted n3:Current", "");
    lab.set_state(2, NodeState::Ready);
    lab.check(&[3], "n3:Current", "");
    assert_eq!(lab.world.tables.nodes.get(node(2)).unwrap().description.volumes, []);
}

#[test]
fn volume_that_no_service_has_used_is_removed_from_any_node() {
    let mut lab = Lab::new();
    lab.create_by_hand(3);
    lab.remove_volume(CopySelection::All).unwrap();
    assert!(lab.remove_volume(CopySelection::All).unwrap_err().contains("no such volume"));
    assert!(lab.world.tables.managed_volumes.is_empty());
}

#[test]
fn copy_follows_a_host_that_has_joined_again() {
    let mut lab = Lab::with(spec("db", 1, None));
    lab.set_state(2, NodeState::Down);
    let description = lab.world.tables.nodes.get(node(2)).unwrap().description.clone();
    lab.world.node(3, |node| node.description = description);
    lab.pass(1);
    assert!(lab.messages().contains("has joined again"), "{}", lab.messages());
    lab.remove_node(2, false).unwrap();
    lab.check(&[3], "n2:Current", "");
}
