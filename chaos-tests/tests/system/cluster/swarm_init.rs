//! Tests that a failed `swarm init` or `swarm join` leaves nothing behind and deletes nothing.

use std::net::{TcpListener, UdpSocket};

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

#[test]
fn join_with_an_invalid_data_path_address_adds_no_node() {
    require_root!();
    let cluster = TestCluster::new(2);
    let [manager, new] = [1, 2].map(|number| cluster.host(number));
    manager.start_daemon();
    new.start_daemon();
    manager.ok(&["swarm", "init", "--advertise-addr", manager.addr()]);
    let token = manager.ok(&["swarm", "join-token", "-q", "manager"]);
    let error = new.fails(&["swarm", "join", "--token", token.trim(), "--data-path-addr", "0.0.0.0", manager.addr()]);
    assert!(error.contains("must be a non-zero IP address"), "{error}");
    assert_eq!(manager.ok(&["node", "ls", "-q"]).lines().count(), 1);
}

#[test]
fn join_with_a_port_in_use_adds_no_node_or_explains_how_to_remove_it() {
    require_root!();
    let cluster = TestCluster::new(2);
    let [manager, new] = [1, 2].map(|number| cluster.host(number));
    manager.start_daemon();
    new.start_daemon();
    manager.ok(&["swarm", "init", "--advertise-addr", manager.addr()]);
    let token = manager.ok(&["swarm", "join-token", "-q", "manager"]);
    let join = ["swarm", "join", "--token", token.trim(), "--advertise-addr", new.addr(), manager.addr()];
    let node_count = || manager.ok(&["node", "ls", "-q"]).lines().count();

    let socket = new.within_network(|| UdpSocket::bind("0.0.0.0:7946").unwrap());
    let error = new.fails(&join);
    assert!(error.contains("cannot listen on 0.0.0.0:7946/udp"), "{error}");
    assert_eq!(node_count(), 1);
    drop(socket);

    // Only managers need port 2377, and a node learns its role when the swarm admits it.
    let _listener = new.within_network(|| TcpListener::bind("0.0.0.0:2377").unwrap());
    let error = new.fails(&join);
    let (_, advice) = error.split_once("still lists this node").unwrap_or_else(|| panic!("{error}"));
    for quoted_command in advice.split('\'').skip(1).step_by(2) {
        manager.ok(&quoted_command.split(' ').skip(1).collect::<Vec<_>>());
    }
    assert_eq!(node_count(), 1);
}

#[test]
fn leave_keeps_a_backup_that_was_unpacked_in_the_wrong_place() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let (host, swarm) = (cluster.host(1), cluster.host(1).data().join("swarm"));
    std::fs::create_dir_all(swarm.join("swarm/raft")).unwrap();
    host.ok(&["swarm", "leave", "--force"]);
    let left: Vec<_> = std::fs::read_dir(&swarm).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["swarm"]);
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
}
