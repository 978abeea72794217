//! Tests that managers join and return to the Raft group, and that failed attempts do no harm.

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

/// Waits until `node ls` on `observer` shows this manager status for a node.
#[track_caller]
fn await_status(observer: &Host, node: &str, status: &str) {
    wait_until(&format!("{node} has the manager status {status:?}"), LIMIT, || {
        let list = observer.run(&["node", "ls", "--format", "{{.Hostname}}={{.ManagerStatus}}"]);
        (
            list.stdout.lines().any(|line| line.replace("=Leader", "=Reachable") == format!("{node}={status}")),
            format!("{list:?}"),
        )
    });
}

fn nft(host: &Host, rules: &str) {
    let ran = host.exec("nft", &[rules]);
    assert!(ran.success, "{ran:?}");
}

#[test]
fn promoted_node_behind_a_firewall_does_not_cost_the_quorum() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    nft(second, "table inet wall { chain input { type filter hook input priority 0; tcp dport 2377 drop; }; }");
    first.ok(&["node", "promote", "n2"]);
    wait_until("the node explains the problem", 2 * LIMIT, || {
        (second.log().contains("check the advertised address"), second.log())
    });
    first.ok(&["config", "create", "written", "/etc/hostname"]);
    assert!(first.fails(&["node", "demote", "n1"]).contains("last manager"));

    nft(second, "delete table inet wall");
    await_status(first, "n2", "Reachable");
    wait_until("the new manager has the data", LIMIT, || {
        let ran = second.run(&["config", "ls"]);
        (ran.stdout.contains("written"), format!("{ran:?}"))
    });
}

#[test]
fn manager_returns_after_it_was_demoted_and_promoted_while_it_was_down() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let (first, third) = (cluster.host(1), cluster.host(3));
    third.stop_daemon();
    let refused = first.fails(&["node", "demote", "n2"]);
    assert!(refused.contains("would lose its majority"), "the stopped manager must not count: {refused}");
    first.ok(&["node", "demote", "n3"]);
    wait_until("the manager has left the Raft group", LIMIT, || {
        let members = first.metrics().into_iter().find(|(name, _)| name.ends_with("swarm_raft_members"));
        (members.as_ref().is_some_and(|(_, count)| *count < 2.5), format!("{members:?}"))
    });
    await_status(first, "n3", "");
    first.ok(&["node", "promote", "n3"]);
    third.start_daemon();
    await_status(first, "n3", "Reachable");
    await_status(third, "n3", "Reachable");
}

#[test]
fn cluster_is_recovered_after_the_certificate_of_its_manager_has_expired() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (first, second) = (cluster.host(1), cluster.host(2));
    first.start_daemon();
    first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
    first.stop_daemon();
    for host in cluster.hosts() {
        host.set_clock_offset_hours(100 * 24);
        host.start_daemon();
    }
    first.ok(&["swarm", "init", "--force-new-cluster", "--advertise-addr", first.addr()]);
    let token = first.ok(&["swarm", "join-token", "-q", "worker"]);
    second.ok(&["swarm", "join", "--token", token.trim(), first.addr()]);
    first.ok(&["service", "create", "-d", "--name", "web", "--mode", "global", "skep/whoami"]);
    first.await_replicas("web", "2/2");
    assert!(
        ["had_expired=true", "is not valid at this time"].iter().any(|text| first.log().contains(text)),
        "{}",
        first.log()
    );
}

#[test]
fn cluster_is_recovered_after_the_certificate_files_of_its_manager_were_damaged() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, swarm) = (cluster.host(1), cluster.host(1).data().join("swarm"));
    manager.ok(&["config", "create", "kept", "/etc/hostname"]);
    for file in ["swarm-node.crt", "swarm-node.key", "swarm-root-ca.crt"] {
        manager.stop_daemon();
        std::fs::write(swarm.join("certificates").join(file), "").unwrap();
        manager.start_daemon();
        let error = manager.fails(&["config", "ls"]);
        assert!(error.contains("--force-new-cluster") && error.contains("swarm/certificates"), "{error}");
        manager.ok(&["swarm", "init", "--force-new-cluster"]);
        assert!(manager.ok(&["config", "ls"]).contains("kept"));
    }
    // A certificate with a wrong signature can still be parsed.
    manager.stop_daemon();
    let certificate = swarm.join("certificates/swarm-node.crt");
    let mut pem = std::fs::read(&certificate).unwrap();
    let in_signature = (0..pem.len() - 50).rev().find(|&at| pem[at] != b'\n').unwrap();
    pem[in_signature] = if pem[in_signature] == b'A' { b'B' } else { b'A' };
    std::fs::write(certificate, pem).unwrap();
    manager.start_daemon();
    manager.ok(&["swarm", "init", "--force-new-cluster"]);
    manager.ok(&["service", "create", "-d", "--name", "web", "--mode", "global", "skep/whoami"]);
    manager.await_replicas("web", "2/2");

    // A new key for the database would make it look damaged.
    manager.stop_daemon();
    std::fs::remove_file(swarm.join("raft/data.key")).unwrap();
    manager.start_daemon();
    let error = manager.fails(&["config", "ls"]);
    assert!(error.contains("data.key is missing") && !swarm.join("raft/data.key").exists(), "{error}");
}

#[test]
fn node_that_goes_down_while_it_is_drained_is_only_removed_at_the_second_request() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    worker.import_busybox();
    // `sleep` runs as PID 1 and therefore ignores SIGTERM.
    let create = ["service", "create", "-d", "--name", "slow", "--constraint", "node.hostname==n2"];
    manager.ok(&[&create[..], &["--stop-grace-period", "10m", "busybox", "sleep", "1000"]].concat());
    manager.await_replicas("slow", "1/1");
    std::thread::scope(|scope| {
        let removal = scope.spawn(|| manager.fails(&["node", "rm", "--timeout", "1m", "n2"]));
        wait_until("the node is drained", LIMIT, || {
            let nodes = manager.ok(&["node", "ls"]);
            (nodes.contains("Drain"), nodes)
        });
        worker.kill_daemon();
        assert!(removal.join().unwrap().contains("went down before it had handed its logs over"));
    });
    manager.ok(&["node", "rm", "n2"]);
}

#[test]
fn manager_whose_last_leader_is_gone_returns_after_a_recovery() {
    require_root!();
    // The agent finds the recovered manager in its list, or its own manager redirects it there.
    check_former_leader_returns(&[3, 1, 2]);
    check_former_leader_returns(&[1, 2]);
}

/// `known_managers` are the hosts that the former leader's agent tries, in this order.
fn check_former_leader_returns(known_managers: &[usize]) {
    let cluster = TestCluster::swarm(3, 3);
    let [first, second, third] = [1, 2, 3].map(|number| cluster.host(number));
    // The first manager hands the leadership to the second one, and remembers that after a restart.
    [third, first, second].into_iter().for_each(Host::stop_daemon);
    third.start_daemon();
    third.ok(&["swarm", "init", "--force-new-cluster", "--advertise-addr", third.addr()]);
    let path = first.data().join("swarm/state.json");
    let mut state: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    state["managers"] = known_managers.iter().map(|&number| format!("{}:2377", cluster.host(number).addr())).collect();
    std::fs::write(path, state.to_string()).unwrap();
    first.start_daemon();
    wait_until("the former leader becomes a worker", LIMIT, || {
        (!first.data().join("swarm/raft").exists(), first.log())
    });
}

/// Stops the daemon of a host, and gives the host the address 10.77.0.`new`.
fn stop_and_change_address(host: &Host, new: u8) {
    host.stop_daemon();
    assert!(
        host.exec("sh", &["-c", &format!("ip -4 addr flush dev eth0 && ip addr add 10.77.0.{new}/24 dev eth0")])
            .success
    );
}

#[test]
fn cluster_survives_new_addresses_of_one_manager_and_then_of_all_nodes() {
    require_root!();
    let cluster = TestCluster::new(4);
    let (first, moved) = (cluster.host(1), cluster.host(3));
    cluster.hosts().for_each(Host::start_daemon);
    first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
    // As with `skep node add`, the others join without an advertised address, and are promoted.
    let token = first.ok(&["swarm", "join-token", "-q", "worker"]);
    cluster.hosts().skip(1).for_each(|host| _ = host.ok(&["swarm", "join", "--token", token.trim(), first.addr()]));
    await_status(first, "n4", "");
    first.ok(&["node", "promote", "n2", "n3"]);
    ["n2", "n3"].into_iter().for_each(|node| await_status(first, node, "Reachable"));
    first.ok(&[
        "service",
        "create",
        "--name",
        "web",
        "-p",
        "8080:8000",
        "--constraint",
        "node.hostname==n4",
        "skep/whoami",
    ]);
    stop_and_change_address(moved, 33);
    first.ok(&["config", "create", "missed", "/etc/hostname"]);
    moved.start_daemon();
    let await_address = |node: &str, addr: &str| {
        wait_until(&format!("{node} is a manager at {addr}"), LIMIT, || {
            let found = moved.run(&["node", "inspect", "-f", "{{.ManagerStatus.Addr}} {{.Status.Addr}}", node]);
            (found.stdout.trim() == format!("{addr}:2377 {addr}"), format!("{found:?}"))
        });
    };
    await_address("n3", "10.77.0.33");
    moved.ok(&["config", "inspect", "missed"]);

    (41..).zip(cluster.hosts()).for_each(|(number, host)| stop_and_change_address(host, number));
    // Another manager becomes the leader, and only hears of the third one if that follows a redirect.
    moved.start_daemon_with_slow_elections();
    cluster.hosts().filter(|host| host.name() != moved.name()).for_each(Host::start_daemon);
    assert!(moved.run(&["status"]).stdout.contains("skep swarm reconnect"));
    moved.ok(&["swarm", "reconnect", "10.77.0.41", "10.77.0.42", "10.77.0.44"]);
    (1..=3).for_each(|number| await_address(&format!("n{number}"), &format!("10.77.0.4{number}")));
    wait_until("the mesh reaches the task on the worker", LIMIT, || {
        (first.curl("http://10.77.0.42:8080/").contains("Hostname"), first.log())
    });
    // The new addresses are stored: the others go on without the manager that has repaired the cluster.
    cluster.hosts().for_each(Host::stop_daemon);
    cluster.hosts().take(2).for_each(Host::start_daemon);
    wait_until("two managers have a quorum", LIMIT, || (first.run(&["config", "rm", "missed"]).success, first.log()));
}

#[test]
fn manager_that_stays_down_is_replaced_by_a_node_that_may_be_promoted() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let (first, lost) = (cluster.host(1), cluster.host(3));
    assert!(!first.ok(&["status"]).contains("would not survive"));
    first.ok(&["settings", "--manager-down-delay", "3s"]);
    lost.kill_daemon();
    await_status(first, "n3", "Unreachable");
    assert!(first.ok(&["status"]).contains("would not survive the loss of n1 or n2"));
    first.ok(&["node", "update", "--label-add", "skep.auto-promote=true", "n4"]);
    await_status(first, "n4", "Reachable");
    await_status(first, "n3", "");
    assert!(!first.ok(&["status"]).contains("would not survive"));
    lost.start_daemon();
    wait_until("the old manager returns as a worker", LIMIT, || {
        (lost.run(&["status"]).stdout.contains("is a worker"), lost.log())
    });
}
