//! Tests bridge networks on a single host.

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until, within_network_of};

use crate::engine::containers::{docker, ok, one_host};

#[test]
fn bridge_networks_resolve_names_and_are_isolated() {
    require_root!();
    let Some(cluster) = one_host() else { return };
    let host = cluster.host(1);
    let ok = |args: &[&str]| ok(&cluster, args);
    cluster.host(1).import_busybox();
    let reaches = |from: &str, to: &str| docker(&cluster, &["exec", from, "ping", "-c", "1", "-W", "1", to]).0 == 0;
    ok(&["network", "create", "front"]);
    ok(&["network", "create", "--subnet", "10.50.0.0/24", "--gateway", "10.50.0.254", "back"]);
    ok(&["network", "create", "--internal", "internal"]);
    ok(&["run", "-d", "--name", "web", "--network", "front", "--network-alias", "www", "busybox", "sleep", "1000"]);
    ok(&["run", "-d", "--name", "client", "--network", "front", "busybox", "sleep", "1000"]);
    ok(&["run", "-d", "--name", "db", "--network", "back", "--ip", "10.50.0.77", "busybox", "sleep", "1000"]);
    assert!(reaches("client", "web") && reaches("client", "www"));
    assert!(
        !reaches("client", "db") && !reaches("client", "10.50.0.77"),
        "containers in other networks are unreachable"
    );
    ok(&["network", "connect", "--alias", "frontend", "back", "client"]);
    assert!(reaches("client", "db") && reaches("db", "frontend"));

    // Killing the daemon does not interrupt the network. DNS works again after the restart.
    host.kill_daemon();
    host.start_daemon();
    wait_until("container names resolve again", LIMIT, || {
        (reaches("client", "web") && reaches("db", "frontend"), host.log())
    });
    ok(&["rename", "web", "renamed"]);
    assert!(reaches("client", "renamed") && !reaches("client", "web"));
    let (code, _, stderr) = docker(&cluster, &["network", "rm", "back"]);
    assert!(code != 0 && stderr.contains("active endpoints"), "{stderr}");
    ok(&["network", "disconnect", "back", "client"]);
    assert!(!reaches("client", "db") && reaches("client", "renamed"));

    // A port that is published on one host address is closed on the other addresses. An internal
    // network has no default route.
    ok(&[
        "run",
        "-d",
        "--name",
        "page",
        "--network",
        "front",
        "-p",
        "127.0.0.1:8088:80",
        "busybox",
        "httpd",
        "-f",
        "-h",
        "/etc",
    ]);
    let responds = |address: &str| {
        host.exec("curl", &["-s", "-m", "2", &format!("http://{address}:8088/passwd")]).stdout.contains("root")
    };
    wait_until("the web server responds", LIMIT, || (responds("127.0.0.1"), host.log()));
    assert!(!responds(host.addr()), "the port is only published on 127.0.0.1");
    assert_eq!(ok(&["port", "page"]), "80/tcp -> 127.0.0.1:8088\n");
    let routes = ok(&["run", "--rm", "--network", "internal", "busybox", "ip", "route"]);
    assert!(!routes.contains("default"), "{routes}");
    for (args, reason) in [
        (vec!["network", "create", "--subnet", "10.50.0.0/16", "wide"], "overlaps"),
        (vec!["network", "create", "back"], "already exists"),
        (vec!["network", "create", "-d", "ipvlan", "flat"], "macvlan"),
        (vec!["network", "rm", "bridge"], "pre-defined"),
        (vec!["run", "--network", "back", "--ip", "10.50.0.77", "busybox", "true"], "in use"),
        (vec!["run", "--network", "nowhere", "busybox"], "not found"),
    ] {
        let (code, _, stderr) = docker(&cluster, &args);
        assert!(code != 0 && stderr.contains(reason), "{args:?}: {code} {stderr}");
    }
    ok(&["rm", "-f", "renamed", "client", "db", "page"]);
    ok(&["container", "prune", "-f"]);
    assert_eq!(ok(&["network", "prune", "-f"]).matches('\n').count(), 5, "three networks are removed");
    let links = host.exec("ip", &["-o", "link"]).stdout;
    assert!(!links.contains("br-") && !links.contains("veth"), "{links}");
}

#[test]
fn bridges_support_icc_stable_mac_addresses_and_custom_dns_servers() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    check_disabled_icc_isolates_containers(host);
    check_bridge_keeps_its_mac_address(host);
    check_container_can_run_a_dns_server(host);
}

fn check_disabled_icc_isolates_containers(host: &Host) {
    let option = "com.docker.network.bridge.enable_icc=false";
    host.ok(&["network", "create", "-d", "bridge", "-o", option, "apart"]);
    host.ok(&["network", "create", "-d", "bridge", "together"]);
    for network in ["apart", "together"] {
        let address = |name: &str| {
            host.ok(&["run", "-d", "--name", name, "--network", network, "busybox", "sleep", "1000"]);
            let template = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
            host.ok(&["inspect", "-f", &template, name]).trim().to_owned()
        };
        let (first, second) = (address("first"), address("second"));
        let reached = host.run(&["exec", "first", "ping", "-c", "1", "-W", "1", &second]).success;
        assert_eq!(reached, network == "together", "{network}");
        let gateway = second.rsplit_once('.').unwrap().0.to_owned() + ".1";
        assert!(host.run(&["exec", "first", "ping", "-c", "1", "-W", "2", &gateway]).success, "{network}");
        for (name, other) in [("first", &second), ("second", &first)] {
            host.ok(&["exec", "--privileged", name, "ip", "route", "add", other, "via", &gateway]);
        }
        let routed = host.run(&["exec", "first", "ping", "-c", "1", "-W", "1", &second]).success;
        assert_eq!(routed, network == "together", "through the gateway of {network}");
        host.ok(&["rm", "-f", "first", "second"]);
    }
    host.ok(&["network", "rm", "apart", "together"]);
}

/// Checks that a bridge keeps its MAC address. Containers have it in their ARP caches, and would
/// lose packets if it changed.
fn check_bridge_keeps_its_mac_address(host: &Host) {
    host.ok(&[
        "network",
        "create",
        "-d",
        "bridge",
        "--subnet",
        "10.68.0.0/24",
        "-o",
        "com.docker.network.bridge.name=br-one",
        "one",
    ]);
    let mac_address = || {
        let link = host.exec("ip", &["-br", "link", "show", "br-one"]).stdout;
        link.split_whitespace().nth(2).unwrap_or_default().to_owned()
    };
    let run_flags = ["run", "-d", "--network", "one", "--name"];
    let run = |name: &str| host.ok(&[&run_flags[..], &[name, "busybox", "sleep", "1000"]].concat());
    run("stays");
    let first = mac_address();
    assert_eq!(first, "02:42:0a:44:00:01");
    // By default, a bridge uses the lowest MAC address of its ports. Add enough ports with random
    // addresses that the lowest one would change.
    let names = ["c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8"];
    for name in names {
        run(name);
        assert_eq!(mac_address(), first);
    }
    host.kill_daemon();
    host.start_daemon();
    for name in names {
        host.ok(&["rm", "-f", name]);
        assert_eq!(mac_address(), first);
        host.ok(&["exec", "stays", "ping", "-c", "1", "-W", "2", "10.68.0.1"]);
    }
    host.ok(&["rm", "-f", "stays"]);
    host.ok(&["network", "rm", "one"]);
}

fn check_container_can_run_a_dns_server(host: &Host) {
    host.ok(&["network", "create", "own"]);
    for name in ["dns", "neighbour"] {
        host.ok(&["run", "-d", "--name", name, "--network", "own", "busybox", "sleep", "1000"]);
    }
    let pid = host.ok(&["inspect", "-f", "{{.State.Pid}}", "dns"]).trim().parse().unwrap();
    let _sockets = within_network_of(pid, || {
        (std::net::UdpSocket::bind("0.0.0.0:53").unwrap(), std::net::TcpListener::bind("[::]:53").unwrap())
    });
    assert_eq!(host.look_up("dns", "neighbour").len(), 1);
}

#[test]
fn bridges_give_way_to_docker_whichever_starts_first() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    let add_bridge = |name: &str, address: &str| {
        let script = format!("ip link add {name} type bridge; ip addr add {address} dev {name}; ip link set {name} up");
        assert!(host.exec("sh", &["-ec", &script]).success);
    };
    let check_web = |address: &str| {
        wait_until(&format!("the container answers at {address}"), LIMIT, || {
            let found = host.ok(&["inspect", "-f", "{{.NetworkSettings.Networks.bridge.IPAddress}}", "web"]);
            let hosts = host.curl(&format!("http://{}:8080/hosts", host.addr()));
            (found.trim() == address && hosts.contains(address), format!("{found}{hosts}{}", host.log()))
        });
    };
    add_bridge("docker0", "172.17.0.1/16");
    host.start_daemon();
    host.import_busybox();
    host.ok(&["run", "-d", "--name", "web", "-p", "8080:80", "busybox", "httpd", "-f", "-h", "/etc"]);
    check_web("172.18.0.2");

    add_bridge("br-compose", "172.18.0.1/16");
    check_web("172.19.0.2");
    assert!(host.exec("ip", &["route", "get", "172.18.0.2"]).stdout.contains("br-compose"));
    assert!(host.exec("ip", &["link", "del", "docker0"]).success);
    host.kill_daemon();
    host.start_daemon();
    host.ok(&["run", "--rm", "busybox", "wget", "-qO-", "172.19.0.2/hosts"]);

    // Skep does not change a subnet that a user has chosen.
    assert!(host.fails(&["network", "create", "--subnet", "172.18.5.0/24", "own"]).contains("through br-compose"));
    host.ok(&["network", "create", "--subnet", "172.30.0.0/16", "own"]);
    add_bridge("br-late", "172.30.0.1/16");
    assert!(host.fails(&["run", "--network", "own", "busybox", "true"]).contains("through br-late"));
    assert!(host.ok(&["info", "-f", "{{.Warnings}}"]).contains("through br-late"));
}

#[test]
fn containers_follow_the_mtu_of_their_host_and_networks_are_found_by_id_first() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (host, server) = (cluster.host(1), cluster.host(2));
    assert!(host.exec("ip", &["link", "set", "eth0", "mtu", "1400"]).success);
    host.start_daemon();
    host.import_busybox();
    let _listener = server.within_network(|| std::net::TcpListener::bind("0.0.0.0:9000").unwrap());
    host.ok(&["run", "-d", "--init", "busybox", "sh", "-c", &format!("sleep 99 | nc {} 9000", server.addr())]);
    wait_until("the server sends segments that fit, with 12 bytes of options", LIMIT, || {
        let sockets = server.exec("ss", &["-tin", "sport", ":9000"]).stdout;
        (sockets.contains(" mss:1348 "), sockets)
    });

    // The IDs are random, and decide the order of the search.
    for number in 0..6 {
        let id = host.ok(&["network", "create", &format!("first{number}")]).trim().to_owned();
        let other = host.ok(&["network", "create", &id]).trim().to_owned();
        host.ok(&["network", "rm", &id]);
        host.ok(&["network", "rm", &other]);
    }
}

#[test]
fn networks_that_are_created_together_get_different_names_and_subnets() {
    require_root!();
    let cluster = TestCluster::new(1);
    cluster.host(1).start_daemon();
    let shell = crate::shop::terminal(cluster.host(1));
    shell.ok("for n in $(seq 12); do skep network create net$n & skep network create net$n & done; wait");
    let subnets =
        shell.ok("skep network inspect -f '{{(index .IPAM.Config 0).Subnet}}' $(skep network ls -qf name=net)");
    assert_eq!(subnets.lines().count(), 12, "{subnets}");
    assert_eq!(std::collections::BTreeSet::from_iter(subnets.lines()).len(), 12, "{subnets}");
}
