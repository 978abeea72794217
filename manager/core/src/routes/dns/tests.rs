//! Tests which addresses the leader publishes, and when it asks the provider.

use skep_model::certificate::AcmeAccount;
use skep_model::condition::{Condition, ConditionKind};

use super::*;
use crate::control::Command;
use crate::services::tests::{HOST, Site};

fn connected() -> Site {
    let mut site = Site::new(3);
    site.connect_dns();
    site
}

#[test]
fn records_follow_the_nodes_whose_proxy_works_and_keep_the_last_address() {
    let mut site = connected();
    assert_eq!(site.in_dns(), [1, 2, 3]);
    site.set_state(2, NodeState::Down);
    site.world.node(3, |node| node.description.conditions = [(ConditionKind::Proxy, Condition::default())].into());
    site.pass(1);
    assert_eq!(site.in_dns(), [1]);

    site.world.node(1, |node| node.description.is_shutting_down = true);
    site.pass(1);
    assert_eq!(site.in_dns(), [1]);

    site.world.node(1, |node| node.description.is_shutting_down = false);
    site.set_state(2, NodeState::Ready);
    site.pass(1);
    assert_eq!(site.in_dns(), [1], "the proxy of node 2 may not run yet");
    site.pass(3);
    assert_eq!(site.in_dns(), [1, 2]);
}

#[test]
fn private_addresses_are_only_published_if_no_node_has_a_public_one() {
    let mut site = connected();
    site.world.node(1, |node| node.description.addresses = ["203.0.113.11".parse().unwrap()].into());
    let addresses = ["203.0.113.12".parse().unwrap()].into();
    site.execute(Command::SetPublicAddresses { id: site.node(2).id, addresses }).unwrap();
    site.pass(1);
    assert_eq!(site.in_dns(), [11, 12]);
}

#[test]
fn one_worker_with_a_public_address_does_not_get_all_visitors_of_a_private_cluster() {
    for (public, expected) in [(&[3_u8][..], &[1, 2, 3][..]), (&[2, 3], &[12, 13]), (&[1], &[11])] {
        let mut site = Site::new(1);
        site.connect_dns();
        for &number in public {
            site.world
                .node(number.into(), |node| node.description.addresses = [[203, 0, 113, 10 + number].into()].into());
        }
        site.pass(1);
        assert_eq!(site.in_dns(), expected);
    }
}

#[test]
fn public_site_stays_public_when_one_of_its_two_public_workers_leaves() {
    let mut site = Site::new(1);
    site.connect_dns();
    for number in [2_u8, 3] {
        site.world.node(number.into(), |node| node.description.addresses = [[203, 0, 113, 10 + number].into()].into());
    }
    site.pass(1);
    assert_eq!(site.in_dns(), [12, 13]);
    site.world.node(3, |node| node.description.addresses.clear());
    site.pass(1);
    assert_eq!(site.in_dns(), [12]);
}

#[test]
fn foreign_records_are_only_replaced_after_they_were_adopted() {
    let mut site = Site::new(3);
    site.point_by_hand(&[2]);
    site.connect_dns();
    assert_eq!(site.in_dns(), [2]);
    site.execute(Command::Dns { command: DnsCommand::Adopt { host: HOST.to_uppercase() } }).unwrap();
    site.pass(1);
    assert_eq!(site.in_dns(), [1, 2, 3]);

    site.point_by_hand(&[2]);
    site.pass(700);
    assert_eq!(site.in_dns(), [2], "the permission is for one time");
}

#[test]
fn name_keeps_its_records_for_a_day_without_a_route() {
    let mut site = connected();
    site.execute(Command::RemoveService { id: site.world.tables.services.by_name("shop").unwrap().id }).unwrap();
    site.pass(5);
    site.records.addresses = ["192.0.2.77".parse().unwrap()].into();
    site.world.pass(DnsName::KEEP_PERIOD - Duration::from_secs(60));
    site.pass(5);
    assert_eq!(site.in_dns(), [77], "a name without a route is not written");
    site.pass(60);
    assert_eq!((site.in_dns(), site.world.tables.dns_names.len()), (vec![], 0));
}

#[test]
fn failed_requests_are_repeated_ever_later_and_become_a_problem() {
    let mut site = connected();
    site.set_state(3, NodeState::Down);
    let mut seconds = Vec::new();
    for second in 0..20 {
        let now = site.world.now.plus(Duration::from_secs(second));
        for request in site.dns.plan(&site.world.tables, now).1.requests {
            site.write(record(&site.world.tables, &request, &Err("the token has expired".into()), now));
            site.dns.handle_end(request, false, now);
            seconds.push(second);
        }
    }
    assert_eq!(seconds, [0, 2, 6, 14]);
    assert!(format!("{:?}", problems(&site.world.tables)).contains("the token has expired"));

    // The problem ends with the route.
    site.execute(Command::RemoveService { id: site.world.tables.services.by_name("shop").unwrap().id }).unwrap();
    let (transaction, _) = site.dns.plan(&site.world.tables, site.world.now);
    site.write(transaction);
    assert_eq!(problems(&site.world.tables), []);
}

#[test]
fn certificate_is_ordered_through_http_after_dns_has_failed() {
    use crate::routes::certificates::{self, AcmeError, Reply, Request};
    let mut site = connected();
    let mut orders = Vec::new();
    for _ in 0..200 {
        site.pass(1);
        let (transaction, plan) = certificates::plan(&site.world.tables, &|_| u64::MAX, site.world.now);
        site.write(transaction);
        for request in plan.requests {
            let result = match &request {
                Request::Register { settings, .. } => {
                    let directory = settings.directory_url().to_owned();
                    Ok(Reply::Registered(AcmeAccount { directory, ..AcmeAccount::default() }))
                }
                Request::Order { uses_dns, .. } => {
                    orders.push(*uses_dns);
                    Err(AcmeError::Refused("the challenge has a CNAME".into()))
                }
                _ => Ok(Reply::Checked),
            };
            site.write(certificates::record(&site.world.tables, &request, &result, site.world.now));
        }
    }
    assert_eq!(orders[..2], [true, false]);
}

#[test]
fn wildcard_needs_a_provider_for_as_long_as_it_is_served() {
    let mut site = Site::new(3);
    let mut spec = site.world.tables.services.by_name("shop").unwrap().spec.clone();
    spec.name = "tenants".into();
    spec.routes = vec![Route { port: 80, ..Route::at("*.example.com") }];
    let create = Command::CreateService { application: None, spec };
    assert!(site.execute(create.clone()).unwrap_err().contains("skep dns connect"));
    site.connect_dns();
    site.execute(create).unwrap();
    assert!(site.execute(Command::Dns { command: DnsCommand::Disconnect }).unwrap_err().contains("*.example.com"));
}
