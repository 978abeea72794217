//! Tests that a failed `swarm init` leaves nothing running.

use std::net::TcpListener;

use skep_chaos_tests::{TestCluster, require_root};

#[test]
fn init_succeeds_after_an_attempt_that_found_the_control_port_in_use() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    let _listener = host.within_network(|| TcpListener::bind("0.0.0.0:2400").unwrap());
    let error = host.fails(&["swarm", "init", "--listen-addr", "0.0.0.0:2400"]);
    assert!(error.contains("cannot listen on 0.0.0.0:2400"), "{error}");
    host.ok(&["swarm", "init"]);
}
