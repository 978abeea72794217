//! Compares the predictions with the losses that follow them.

use std::sync::Arc;

use skep_model::units::ByteSize;

use super::*;
use crate::services::tests::{HOST, Site};

/// Returns the effect, the text and the remedy for one subject.
#[track_caller]
fn predicted(site: &Site, node: u128, topic: Topic, subject: &str) -> (Effect, String) {
    let all = forecast(&site.world.tables, &site.quorum(), site.node(node), site.world.now);
    let found = all.iter().find(|it| it.topic == topic && it.subject == subject).unwrap_or_else(|| panic!("{all:#?}"));
    assert!(found.effect != Effect::Fails || !found.remedy.is_empty(), "{found:?}");
    (found.effect, format!("{}. {}", found.text, found.remedy))
}

fn summarized(site: &Site) -> String {
    summary(&site.world.tables, &site.quorum(), site.world.now).unwrap()
}

fn lose(site: &mut Site, node: u128) {
    site.set_state(node, NodeState::Down);
    site.pass(60);
}

#[test]
fn single_replica_pauses_and_starts_on_the_predicted_node() {
    let mut site = Site::new(3);
    site.connect_dns();
    site.create("api", 1, |_| ());
    assert_eq!(summarized(&site), "Would survive the loss of any one node.");
    assert_eq!(predicted(&site, site.nodes_of("shop")[0], Topic::Service, "shop").0, Effect::Survives);
    let node = site.nodes_of("api")[0];
    let (effect, text) = predicted(&site, node, Topic::Service, "api");
    lose(&mut site, node);
    assert!(effect == Effect::Pauses && text.contains(&format!("start on n{}", site.nodes_of("api")[0])), "{text}");
}

#[test]
fn volume_without_a_backup_is_lost_and_keeps_its_service_away() {
    let mut site = Site::new(3);
    site.connect_dns();
    let node = site.create_database();
    assert_eq!(summarized(&site), format!("Would not survive the loss of n{node}: see 'skep plan --lose n{node}'."));
    assert_eq!(predicted(&site, node, Topic::Service, "db").0, Effect::Fails);
    let (effect, text) = predicted(&site, node, Topic::Data, "data");
    assert!(effect == Effect::Fails && text.contains("skep backup init"), "{text}");
    lose(&mut site, node);
    assert!(site.nodes_of("db").iter().all(|&other| other == node), "no other node has started it");
}

#[test]
fn task_that_does_not_fit_is_named() {
    let mut site = Site::new(3);
    site.create("big", 3, |spec| {
        Arc::make_mut(&mut spec.task_template).resources.reservations.get_or_insert_default().memory_bytes =
            ByteSize(5 << 30);
    });
    assert!(predicted(&site, 3, Topic::Service, "big").1.contains("2 of 3 tasks"));
    assert!(predicted(&site, 3, Topic::Capacity, "big").1.contains("would not fit"));
    lose(&mut site, 3);
    assert_eq!(site.nodes_of("big"), [1, 2]);
}

#[test]
fn nothing_changes_without_the_only_manager() {
    let mut site = Site::new(1);
    site.connect_dns();
    assert!(predicted(&site, 1, Topic::Quorum, "").1.contains("skep node promote"));
    assert_eq!(predicted(&site, 1, Topic::Domain, HOST).0, Effect::Fails);
    assert_eq!(predicted(&site, 2, Topic::Quorum, "").0, Effect::Survives);
    assert_eq!(predicted(&site, 2, Topic::Domain, HOST).0, Effect::Pauses);
}

#[test]
fn domain_with_manual_records_depends_on_their_nodes() {
    let mut site = Site::new(3);
    assert_eq!(predicted(&site, 1, Topic::Domain, HOST).0, Effect::Unknown);
    site.point_by_hand(&[2]);
    assert_eq!(predicted(&site, 1, Topic::Domain, HOST).0, Effect::Survives);
    let (effect, text) = predicted(&site, 2, Topic::Domain, HOST);
    assert!(effect == Effect::Fails && text.contains("skep dns connect"), "{text}");
    site.point_by_hand(&[77]);
    assert_eq!(predicted(&site, 2, Topic::Domain, HOST).0, Effect::Unknown);
}

#[test]
fn service_that_is_already_away_is_not_promised_to_survive() {
    let mut site = Site::new(3);
    site.connect_dns();
    site.create("api", 1, |spec| {
        Arc::make_mut(&mut spec.task_template).placement.constraints.push("node.hostname==none".into());
    });
    assert_eq!(summarized(&site), "Does not run now: api. The rest would survive the loss of any one node.");
}
