//! Tests the two ways in which a domain outlives a node: DNS records that follow, and a floating address.

use std::fs;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, LIMIT, NameServer, TestCluster, require_root, wait_for, wait_until};

use crate::networking::certificates::Pebble;
use crate::readiness::await_response;

const FLOATING_IP: &str = "10.77.0.100";
/// The promise for a floating address.
const TAKEOVER_MAX: Duration = Duration::from_secs(5);

/// Returns three managers, and a fourth host that is not a node.
pub(crate) fn three_nodes_and_the_internet() -> TestCluster {
    let cluster = TestCluster::new(4);
    cluster.hosts().take(3).for_each(Host::start_daemon);
    cluster.form_swarm_of(3, 3);
    cluster
}

#[test]
fn dns_records_follow_the_nodes_and_give_a_wildcard_its_certificate() {
    require_root!();
    let cluster = three_nodes_and_the_internet();
    let [n1, n2, n3, internet] = [1, 2, 3, 4].map(|number| cluster.host(number));
    let knot =
        NameServer::start(internet, "old 60 A 10.77.0.3\nwww 60 CNAME shop\nshop 60 TXT mine\n*.eu 60 A 192.0.2.7\n");
    let pebble = Pebble::next_to_name_server(internet);
    pebble.select(n1);
    let routes = ["shop", "old", "www", "shop.eu"].map(|name| format!("--route={name}.example.com:8000"));
    let routes = routes.each_ref().map(String::as_str);
    n1.ok(&[&["service", "create", "--name=web", "--mode=global"], &routes[..], &["skep/whoami"]].concat());
    let wildcard = ["service", "update", "--detach", "--route-add=*.apps.example.com:8000", "web"];
    assert!(n1.fails(&wildcard).contains("skep dns connect"));

    let connected = knot.connect(n2, &[]);
    assert!(connected.contains("skep dns manage old.example.com"), "{connected}");
    n1.ok(&wildcard);
    for name in ["shop.example.com", "any.apps.example.com"] {
        knot.await_addresses(name, &[n1, n2, n3]);
        pebble.await_served(n2, name);
    }
    assert!(!pebble.log().contains("http://shop.example.com"), "the CA needs no connection to the nodes");
    assert_eq!(knot.look_up("shop.example.com", "TXT"), ["\"mine\""]);
    assert_eq!(knot.look_up("shop.eu.example.com", "A"), ["192.0.2.7"]);

    // A record below a wildcard hides neither its parent nor the parent's other children.
    n1.ok(&["service", "update", "--detach", "--route-add=api.v2.apps.example.com:8000", "web"]);
    await_response("skep", || format!("{:?}", knot.look_up("_skep.api.v2.apps.example.com", "TXT")));
    for name in ["v2.apps.example.com", "other.v2.apps.example.com"] {
        assert!(knot.look_up(name, "A").iter().any(|address| address == n1.addr()), "{name}");
    }
    assert_eq!(knot.look_up("www.example.com", "CNAME"), ["shop.example.com."]);
    for path in ["/skep/v1/dns", "/skep/v1/routes/settings", "/skep/v1/audit", "/swarm"] {
        assert!(!n1.api().get(path).unwrap().body.to_string().contains(NameServer::SECRET), "{path}");
    }

    // Only the cluster's own records follow. The problem names the others.
    n3.power().cut();
    knot.await_addresses("shop.example.com", &[n1, n2]);
    assert_eq!(knot.look_up("old.example.com", "A"), [n3.addr()]);
    await_response("DNS still sends visitors of old.example.com to it", || n1.run(&["why"]).stdout);
    n1.ok(&["dns", "manage", "--yes", "old.example.com"]);
    knot.await_addresses("old.example.com", &[n1, n2]);

    // A leader that has lost all other nodes cannot know whether it is the one that is cut off.
    let leader = cluster.leader(1);
    let (leader, other) = (cluster.host(leader), cluster.host(3 - leader));
    let before = knot.look_up("shop.example.com", "A");
    other.disconnect();
    await_response("does not have a leader", || format!("{:?}", leader.run(&["node", "ls"])));
    assert_eq!(knot.look_up("shop.example.com", "A"), before);
    other.reconnect();
    n3.power().on();
    knot.await_addresses("shop.example.com", &[n1, n2, n3]);
}

/// Returns the numbers of the hosts that have the floating address.
fn holders(cluster: &TestCluster, among: &[usize]) -> Vec<usize> {
    let has_it = |number: &usize| cluster.host(*number).exec("ip", &["-4", "address"]).stdout.contains(FLOATING_IP);
    among.iter().copied().filter(has_it).collect()
}

#[test]
fn floating_address_moves_within_five_seconds_and_a_route_can_be_paused() {
    require_root!();
    let cluster = three_nodes_and_the_internet();
    let (first, visitor) = (cluster.host(1), cluster.host(4));
    let file = |name: &str| visitor.dir().join(name).display().to_string();
    let compose = "services: {web: {image: skep/whoami, deploy: {mode: global}, \
                   x-routes: [{host: shop.test, port: 8000, http_only: true}]}}";
    fs::write(file("compose.yaml"), compose).unwrap();
    fs::write(file("hook"), format!("#!/bin/sh\necho $SKEP_FLOATING_IP $SKEP_NODE_NAME >{}\n", file("told"))).unwrap();
    first.ok(&["up", "-f", &file("compose.yaml")]);
    first.ok(&["settings", "--floating-ip", FLOATING_IP, "--floating-ip-hook", &file("hook")]);
    let get = |timeout: &str, path: &str| {
        let url = format!("http://{FLOATING_IP}{path}");
        visitor.exec("curl", &["-si", "-m", timeout, "-H", "Host: shop.test", "-H", "Accept: text/html", &url]).stdout
    };
    let await_holder = |among: &[usize]| {
        let holder = wait_for("one node has the address", LIMIT, || match holders(&cluster, among)[..] {
            [holder] => Ok(holder),
            ref others => Err(format!("{others:?}")),
        });
        await_response(&format!("{FLOATING_IP} n{holder}"), || fs::read_to_string(file("told")).unwrap_or_default());
        await_response("Hostname:", || get("3", "/"));
        holder
    };

    // In the last round, the holder is the leader, because the others have failed just before.
    for _ in 0..3 {
        let holder = await_holder(&[1, 2, 3]);
        let others: Vec<usize> = (1..=3).filter(|&number| number != holder).collect();
        let began = Instant::now();
        cluster.host(holder).disconnect();
        while !get("0.2", skep_model::route::HEALTH_PATH).contains("200 OK") {
            assert!(
                began.elapsed() < skep_chaos_tests::time_limit(TAKEOVER_MAX),
                "nobody has taken over from n{holder}"
            );
        }
        eprintln!("the floating address was away for {:?}", began.elapsed());
        let successor = await_holder(&others);
        cluster.host(holder).reconnect();
        wait_until("the node is back", LIMIT, || {
            let nodes = cluster.host(holder).run(&["node", "ls", "--format", "{{.Status}}"]).stdout;
            (nodes.matches("Ready").count() == 3, nodes)
        });
        assert_eq!(await_holder(&[1, 2, 3]), successor, "the address does not move back");
    }

    first.ok(&["route", "pause", "shop.test"]);
    assert!(await_response("Down for maintenance", || get("3", "/")).contains("503 Service Unavailable"));
    assert!(first.ok(&["status"]).contains("skep route resume shop.test"));
    first.ok(&["route", "resume", "shop.test"]);
    await_response("Hostname:", || get("3", "/"));
    first.ok(&["settings", "--floating-ip", ""]);
    wait_until("no node has the address", LIMIT, || (holders(&cluster, &[1, 2, 3]).is_empty(), String::new()));
}
