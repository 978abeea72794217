//! Tests that a failed `swarm init` leaves nothing running and deletes nothing.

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

#[test]
fn init_keeps_a_cluster_that_was_restored_while_the_daemon_runs() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    host.ok(&["config", "create", "kept", "/etc/hostname"]);
    host.stop_daemon();
    let (swarm, backup) = (host.data().join("swarm"), host.data().join("backup"));
    std::fs::rename(&swarm, &backup).unwrap();
    host.start_daemon();
    drop(std::fs::remove_dir_all(&swarm));
    std::fs::rename(&backup, &swarm).unwrap();
    let error = host.fails(&["swarm", "init", "--advertise-addr", host.addr()]);
    assert!(error.contains("contains the data of a cluster"), "{error}");
    host.stop_daemon();
    host.start_daemon();
    assert!(host.ok(&["config", "ls"]).contains("kept"));
}
