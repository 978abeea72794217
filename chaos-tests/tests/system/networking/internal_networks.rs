//! Tests that internal networks close the services of `skep up` in both directions.

use skep_chaos_tests::{Terminal, TestCluster, require_root};

use crate::shop::terminal;

/// Returns the file of an application with a port, a route, and a service that also has an ordinary network.
fn compose_file(is_internal: bool) -> String {
    format!(
        "name: shop
x-server: &server
  image: busybox
  init: true
  command: httpd -f -p 7000 -h /etc
  stop_grace_period: 0s
  deploy: {{update_config: {{monitor: 100ms}}}}
  networks: [back]
services:
  db: {{<<: *server, ports: ['7401:7000', {{published: 7402, target: 7000, mode: host}}]}}
  api: {{<<: *server, x-routes: [{{host: api.test, port: 7000, http_only: true}}]}}
  gate: {{<<: *server, networks: [back, front], ports: ['7403:7000']}}
networks: {{back: {{internal: {is_internal}}}, front: {{}}}}
"
    )
}

/// Returns a node, and a host outside of the cluster that serves a page on port 7300.
fn node_and_outside() -> TestCluster {
    let cluster = TestCluster::new(2);
    cluster.host(1).start_daemon();
    cluster.form_swarm_of(1, 1);
    cluster.host(1).import_busybox();
    cluster.host(2).spawn("busybox", &["httpd", "-f", "-p", "7300", "-h", "/etc"]);
    terminal(cluster.host(1)).awaits("curl -s 10.77.0.2:7300/hosts", "localhost");
    cluster
}

fn connect_outwards(service: &str) -> String {
    format!("skep exec -T {service} timeout 3 wget -qO- 10.77.0.2:7300/hosts")
}

#[track_caller]
fn assert_open(node: &Terminal<'_>, outside: &Terminal<'_>) {
    for port in [7401, 7402, 7403] {
        outside.awaits(&format!("curl -s -m 3 10.77.0.1:{port}/hosts"), "localhost");
    }
    node.prints(&connect_outwards("db"), "localhost");
    node.prints(&connect_outwards("api"), "localhost");
}

#[track_caller]
fn assert_closed(node: &Terminal<'_>, outside: &Terminal<'_>) {
    outside.awaits("curl -s -m 3 -H 'Host: api.test' 10.77.0.1/hosts", "localhost");
    outside.awaits("curl -s -m 3 10.77.0.1:7403/hosts", "localhost");
    node.prints(&connect_outwards("gate"), "localhost");
    node.prints("skep exec -T api wget -qO- db:7000/hosts", "localhost");
    for port in [7401, 7402] {
        outside.fails(&format!("curl -sS -m 3 10.77.0.1:{port}/hosts"), "connect");
    }
    node.fails(&connect_outwards("db"), "unreachable");
    node.fails(&connect_outwards("api"), "unreachable");
}

#[test]
fn network_that_becomes_internal_closes_ports_and_the_way_out_but_not_routes() {
    require_root!();
    let cluster = node_and_outside();
    let (node, outside) = (terminal(cluster.host(1)), terminal(cluster.host(2)));
    node.write("compose.yaml", &compose_file(false));
    node.ok("skep up");
    assert_open(&node, &outside);

    node.write("compose.yaml", &compose_file(true));
    node.prints("skep up", "these ports stay closed: 7401:7000/tcp, 7402:7000/tcp");
    assert_closed(&node, &outside);
    node.prints("skep up", "No changes");

    // Neither an update nor a restart of the daemon opens the service, and a route of its own does not help it.
    node.ok("skep service update --cap-add NET_ADMIN api");
    cluster.host(1).stop_daemon();
    cluster.host(1).start_daemon();
    node.awaits("skep exec -T api echo back", "back");
    assert_closed(&node, &outside);
    node.ok("skep exec -T api sh -c 'ip route add default via $(ip route | grep -o \"via.*eth0\" | cut -c 5-)'");
    node.fails(&format!("{} || {{ echo dropped; false; }}", connect_outwards("api")), "dropped");
    node.fails("skep service update --publish-add 7404:7000 db", "networks are all internal");

    node.write("compose.yaml", &compose_file(false));
    node.ok("skep up --accept reopened:7401 --accept reopened:7402");
    assert_open(&node, &outside);
}

#[test]
fn stack_keeps_the_meaning_of_swarm_until_its_first_up() {
    require_root!();
    let cluster = node_and_outside();
    let (node, outside) = (terminal(cluster.host(1)), terminal(cluster.host(2)));
    node.write("compose.yaml", &compose_file(true));
    node.ok("skep stack deploy --detach=false -c compose.yaml shop");
    assert_open(&node, &outside);
    node.ok("skep up");
    assert_closed(&node, &outside);
}
