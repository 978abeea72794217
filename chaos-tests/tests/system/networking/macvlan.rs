//! Tests macvlan networks, which connect containers directly to the network of a host's interface.

use skep_chaos_tests::{Host, LIMIT, TestCluster, has_docker, require_root, wait_until};

use crate::readiness::await_listening;

const CREATE: [&str; 11] = [
    "network",
    "create",
    "-d",
    "macvlan",
    "--subnet",
    "10.77.0.0/24",
    "--gateway",
    "10.77.0.1",
    "-o",
    "parent=eth0",
    "lan",
];

fn responds(host: &Host, addr: &str) -> bool {
    host.exec("busybox", &["nc", "-w", "2", addr, "80"]).stdout == "hello\n"
}

#[test]
fn macvlan_containers_are_reachable_in_the_host_s_network() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (host, other) = (cluster.host(1), cluster.host(2));
    host.start_daemon();
    host.import_busybox();
    host.ok(&CREATE);
    assert!(host.ok(&["network", "ls"]).contains("macvlan"));
    let serve = ["busybox", "nc", "-ll", "-p", "80", "-e", "echo", "hello"];
    host.ok(&[&["run", "-d", "--name", "web", "--network", "lan", "--ip", "10.77.0.50"], &serve[..]].concat());
    host.ok(&["run", "-d", "--name", "more", "--network", "lan", "--ip", "10.77.0.51", "busybox", "sleep", "1000"]);
    wait_until("another host connects to the container's own address", LIMIT, || {
        (responds(other, "10.77.0.50"), String::new())
    });
    // Containers in the network resolve each other's names. The kernel does not allow connections
    // between the host and its macvlan containers.
    assert_eq!(host.ok(&["exec", "more", "nc", "-w", "2", "web", "80"]), "hello\n");
    assert!(!responds(host, "10.77.0.50"));
    let route = host.ok(&["exec", "web", "ip", "route"]);
    assert!(route.contains("default via 10.77.0.1"), "{route}");
    assert_eq!(host.ok(&["exec", "more", "ping", "-c1", "-W2", "10.77.0.2"]).matches(" 0% packet loss").count(), 1);
    let network = host.ok(&["network", "inspect", "-f", "{{.Driver}} {{.Options.parent}}", "lan"]);
    assert_eq!(network.trim(), "macvlan eth0");
    // The container stays connected while the daemon is down, and can later be reconnected.
    host.kill_daemon();
    host.start_daemon();
    assert!(responds(other, "10.77.0.50"));
    host.ok(&["network", "disconnect", "lan", "web"]);
    assert!(!responds(other, "10.77.0.50"));
    host.ok(&["network", "connect", "--ip", "10.77.0.52", "lan", "web"]);
    wait_until("the reconnected container responds", LIMIT, || (responds(other, "10.77.0.52"), String::new()));
    assert!(host.fails(&["network", "rm", "lan"]).contains("active endpoints"));
    host.ok(&["rm", "-f", "web", "more"]);
    host.ok(&["network", "rm", "lan"]);
    // Removing the network does not affect the host's interface.
    assert!(host.exec("ip", &["link", "show", "eth0"]).success);
    assert!(other.exec("busybox", &["ping", "-c1", "-W2", "10.77.0.1"]).success);
}

#[test]
fn internal_macvlan_is_isolated_and_invalid_options_are_rejected() {
    require_root!();
    let cluster = TestCluster::new(1);
    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    let create = ["network", "create", "-d", "macvlan"];
    let refused = host.fails(&[&create[..], &["-o", "parent=eth9", "lost"]].concat());
    assert!(refused.contains("eth9") && refused.contains("does not exist"), "{refused}");
    let refused = host.fails(&[&create[..], &["-o", "parent=eth0", "-o", "macvlan_mode=odd", "odd"]].concat());
    assert!(refused.contains("odd") && refused.contains("vepa"), "{refused}");
    host.ok(&CREATE);
    let second = [&create[..], &["--subnet", "10.78.0.0/24", "-o", "parent=eth0", "second"]].concat();
    assert!(host.fails(&second).contains("already using parent interface eth0"));
    host.ok(&["network", "rm", "lan"]);
    assert!(host.fails(&["network", "create", "-d", "ipvlan", "flat"]).contains("macvlan"));
    host.ok(&[&create[..], &["--internal", "isolated"]].concat());
    host.ok(&[
        "run",
        "-d",
        "--name",
        "one",
        "--network",
        "isolated",
        "busybox",
        "sh",
        "-c",
        "nc -ll -p 80 -e echo hello",
    ]);
    await_listening(host, "one", 80);
    assert_eq!(host.ok(&["run", "--rm", "--network", "isolated", "busybox", "nc", "-w", "2", "one", "80"]), "hello\n");
    let routes = host.ok(&["run", "--rm", "--network", "isolated", "busybox", "ip", "route"]);
    assert!(!routes.contains("default"), "{routes}");
    host.ok(&["rm", "-f", "one"]);
    host.ok(&["network", "rm", "isolated"]);
    let links = host.exec("ip", &["-o", "link"]).stdout;
    assert!(!links.contains("dm-"), "{links}");
    if has_docker() {
        host.docker(&["network", "create", "-d", "macvlan", "-o", "parent=eth0", "--subnet", "10.77.0.0/24", "lan"]);
        host.docker(&["run", "--rm", "--network", "lan", "--ip", "10.77.0.60", "busybox", "true"]);
        host.docker(&["network", "rm", "lan"]);
    }
}
