//! Tests standalone containers in attachable overlay networks.

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

use crate::readiness::await_addresses;

fn run(host: &Host, name: &str, args: &[&str]) {
    let all = [&["run", "-d", "--name", name], args, &["skep/whoami"]].concat();
    host.ok(&all);
}

/// Sends a request from `container` to the DNS name `name`, and returns the response.
#[track_caller]
fn connect_by_name(host: &Host, container: &str, name: &str) -> String {
    let mut response = String::new();
    wait_until("the container responds under its name", LIMIT, || {
        let addresses = host.look_up(container, name);
        let responds = |address: &String| {
            response = host.inside(container, &["curl", "-s", "-m", "3", &format!("http://{address}:8000/")]);
            response.contains("Hostname:")
        };
        (addresses.iter().any(responds), format!("{container} connects to {name} at {addresses:?}"))
    });
    response
}

#[test]
fn containers_on_any_node_can_join_an_attachable_network() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let (manager, second, third) = (cluster.host(1), cluster.host(2), cluster.host(3));
    manager.ok(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.7.0.0/24", "open"]);
    manager.ok(&["network", "create", "-d", "overlay", "closed"]);
    manager.ok(&["service", "create", "-d", "--name", "web", "--replicas", "2", "--network", "open", "skep/whoami"]);
    manager.await_replicas("web", "2/2");

    run(second, "db", &["--network", "open", "--network-alias", "store", "--ip", "10.7.0.77"]);
    run(third, "app", &["--network", "open", "-p", "8080:8000"]);
    // Containers and services on all nodes can reach each other by all of their names.
    assert_eq!(third.look_up("app", "db"), ["10.7.0.77".to_owned()].into());
    for name in ["db", "store", "web", "tasks.web"] {
        connect_by_name(third, "app", name);
    }
    connect_by_name(second, "db", "app");
    let by_port = third.exec("curl", &["-s", "-m", "3", &format!("http://{}:8080/", third.addr())]).stdout;
    assert!(by_port.contains("Hostname:"), "{by_port}");

    // A network alias cannot take over the name of a service.
    run(second, "thief", &["--network", "open", "--network-alias", "web"]);
    let thief = await_addresses(third, "app", "thief", 1);
    let vip = third.look_up("app", "web");
    assert!(vip.len() == 1 && vip != thief, "{vip:?}");
    // Invalid network attachments are rejected with an error that explains the problem.
    for (host, args, want) in [
        (second, ["--network", "closed"].as_slice(), "not manually attachable"),
        (manager, &["--network", "closed"], "not manually attachable"),
        (second, &["--network", "nowhere"], "network nowhere not found"),
        (second, &["--network", "open", "--ip", "10.7.0.77"], "10.7.0.77 of network open is in use"),
        (second, &["--network", "open", "--ip", "10.9.0.7"], "10.7.0.0/24"),
        (second, &["--network", "ingress"], "not manually attachable"),
    ] {
        let stderr = host.fails(&[&["run", "-d", "--name", "odd"], args, &["skep/whoami"]].concat());
        assert!(stderr.contains(want), "{args:?}: {stderr}");
        // Clean up: as in Docker, a failed network attachment may leave a created container.
        drop(host.run(&["rm", "-f", "odd"]));
    }

    let stderr = manager.fails(&["network", "rm", "open"]);
    assert!(stderr.contains("in use by service web"), "{stderr}");
    manager.ok(&["service", "rm", "web"]);
    wait_until("only containers still use the network", LIMIT, || {
        let stderr = manager.fails(&["network", "rm", "open"]);
        (stderr.contains("in use by container"), stderr)
    });
    let network = second.ok(&["network", "inspect", "open"]);
    assert!(network.contains("\"db\"") && network.contains("10.7.0.77"), "{network}");

    // Removing the containers releases their addresses.
    second.ok(&["rm", "-f", "db", "thief"]);
    third.ok(&["rm", "-f", "app"]);
    wait_until("the network can be removed", LIMIT, || {
        let ran = manager.run(&["network", "rm", "open"]);
        (ran.success, ran.stderr)
    });
    wait_until("the network's interfaces are removed", LIMIT, || {
        let links = third.exec("ip", &["-br", "link"]).stdout;
        (!links.contains("skep-mesh"), links)
    });
}

#[test]
fn running_container_joins_and_leaves_bridge_and_overlay_networks() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (manager, worker) = (cluster.host(1), cluster.host(2));
    manager.ok(&["network", "create", "-d", "overlay", "--attachable", "wide"]);
    worker.ok(&["network", "create", "-d", "bridge", "near"]);
    run(manager, "far", &["--network", "wide"]);
    run(worker, "side", &["--network", "near"]);
    run(worker, "both", &["--network", "near", "--network-alias", "middle", "-p", "8080:8000"]);
    connect_by_name(worker, "both", "side");

    worker.ok(&["network", "connect", "--alias", "bridge-head", "wide", "both"]);
    connect_by_name(worker, "both", "side");
    connect_by_name(worker, "both", "far");
    connect_by_name(manager, "far", "bridge-head");
    connect_by_name(worker, "side", "middle");
    // A container that joins the bridge network later can be found by name, too.
    run(worker, "late", &["--network", "near"]);
    connect_by_name(worker, "both", "late");
    let by_port = || worker.exec("curl", &["-s", "-m", "3", &format!("http://{}:8080/", worker.addr())]).stdout;
    assert!(by_port().contains("Hostname:"));
    let networks = worker.ok(&["inspect", "-f", "{{json .NetworkSettings.Networks}}", "both"]);
    assert!(networks.contains("\"wide\"") && networks.contains("\"near\""), "{networks}");
    assert!(worker.ok(&["ps", "-q", "--filter", "network=wide"]).lines().count() == 1);

    // After the container has left the bridge network, all of its traffic uses the overlay network.
    worker.ok(&["network", "disconnect", "near", "both"]);
    connect_by_name(worker, "both", "far");
    assert!(worker.look_up("both", "side").is_empty());
    assert!(by_port().contains("Hostname:"), "the published port works through the remaining network");
    let route = worker.inside("both", &["ip", "route"]);
    assert!(route.contains("default via 10."), "{route}");
    worker.ok(&["rename", "both", "other"]);
    connect_by_name(manager, "far", "other");
    assert!(manager.look_up("far", "both").is_empty(), "the old name no longer resolves");

    worker.ok(&["network", "connect", "near", "other"]);
    worker.ok(&["network", "disconnect", "wide", "other"]);
    connect_by_name(worker, "other", "side");
    wait_until("the disconnected container's alias no longer resolves", LIMIT, || {
        let found = manager.look_up("far", "bridge-head");
        (found.is_empty(), format!("{found:?}"))
    });
}

#[test]
fn attached_container_stays_reachable_when_daemons_and_leaders_restart() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let worker = cluster.host(4);
    let first = cluster.host(1);
    first.ok(&["network", "create", "-d", "overlay", "--attachable", "wide"]);
    run(worker, "server", &["--network", "wide", "--restart", "always"]);
    run(first, "client", &["--network", "wide"]);
    let address = first.look_up("client", "server");
    connect_by_name(first, "client", "server");

    worker.kill_daemon();
    connect_by_name(first, "client", "server");
    worker.start_daemon();
    cluster.host(2).kill_daemon();
    cluster.host(2).start_daemon();
    first.kill_daemon();
    first.start_daemon();
    // The restarted manager must keep the addresses of the worker's containers reserved until the
    // worker reports them again.
    wait_until("the manager accepts commands again", LIMIT, || {
        let ran = first.run(&["node", "ls"]);
        (ran.success, ran.stderr)
    });
    connect_by_name(first, "client", "server");
    assert_eq!(first.look_up("client", "server"), address);

    // A restarted container is connected again, possibly with another address. A container that
    // exits while its daemon is down releases its address.
    worker.ok(&["restart", "-t", "0", "server"]);
    connect_by_name(first, "client", "server");
    let pid = worker.running().into_iter().find(|(name, _)| name == "server").unwrap().1;
    worker.kill_daemon();
    assert!(worker.exec("kill", &["-9", &pid.to_string()]).success);
    worker.start_daemon();
    connect_by_name(first, "client", "server");
    // Simulate a reboot: the restart policy must wait until the overlay network is available.
    worker.ok(&["stop", "-t", "0", "server"]);
    worker.stop_daemon();
    worker.start_daemon();
    connect_by_name(first, "client", "server");
    // When a host leaves the swarm, its containers are disconnected from the swarm's networks,
    // including the stopped ones.
    worker.ok(&["create", "--name", "idle", "--network", "wide", "skep/whoami"]);
    worker.ok(&["swarm", "leave"]);
    for name in ["server", "idle"] {
        assert_eq!(worker.ok(&["inspect", "-f", "{{json .NetworkSettings.Networks}}", name]).trim(), "{}");
    }
    assert!(worker.fails(&["network", "disconnect", "nothing", "server"]).contains("network nothing not found"));
    worker.ok(&["restart", "-t", "0", "server"]);
    worker.ok(&["start", "idle"]);
    worker.ok(&["rm", "-f", "server", "idle"]);
    first.ok(&["node", "rm", "-f", "n4"]);
    wait_until("the removed node's container no longer resolves", LIMIT, || {
        let found = first.look_up("client", "server");
        (found.is_empty(), format!("{found:?}"))
    });
}
