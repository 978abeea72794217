//! Tests IPv6 in bridge and overlay networks: between containers, from other hosts, and to the
//! outside.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr, TcpStream};

use serde_json::json;
use skep_chaos_tests::{Host, LIMIT, SecurityFixture, TestCluster, require_root, wait_until};

use crate::readiness::{await_addresses, await_backends, await_diagnosis, await_response};

/// Creates two hosts with IPv4 and IPv6 addresses.
fn fixture() -> SecurityFixture {
    let fixture = SecurityFixture::new(2);
    add_ipv6_addresses(&fixture.cluster);
    fixture
}

/// Adds the IPv6 address `fd77::N` to each host.
fn add_ipv6_addresses(cluster: &TestCluster) {
    for (number, host) in (1..).zip(cluster.hosts()) {
        let link = host.exec("ip", &["-o", "-4", "addr", "show", "to", host.addr()]).stdout;
        let link = link.split_whitespace().nth(1).unwrap().to_owned();
        let address = format!("fd77::{number}/64");
        assert!(host.exec("ip", &["-6", "addr", "add", &address, "dev", &link, "nodad"]).success);
    }
}

#[test]
fn containers_get_ipv6_from_their_network() {
    require_root!();
    let fixture = fixture();
    let (host, other) = (fixture.host(), fixture.cluster.host(2));
    let create = ["network", "create", "-d", "bridge", "--ipv6"];
    host.ok(&[&create[..], &["--subnet", "10.60.0.0/24", "--subnet", "fd60::/64", "six"]].concat());
    let web = ["run", "-d", "--name", "web", "--network", "six", "--ip6", "fd60::50", "-p", "8080:8000", "skep/whoami"];
    host.ok(&web);
    host.ok(&["run", "-d", "--name", "box", "--network", "six", "busybox", "sleep", "1000"]);

    // Containers in the same network resolve each other's names and connect over IPv6, without NAT.
    let inside = |command: &[&str]| host.ok(&[&["exec", "box"], command].concat());
    let names = inside(&["nslookup", "-type=aaaa", "web", "127.0.0.11"]);
    assert!(names.contains("fd60::50"), "{names}");
    assert!(inside(&["cat", "/etc/hosts"]).contains("fd60::2\t"));
    let get = ["timeout", "3", "wget", "-q", "-O", "-", "http://[fd60::50]:8000/"];
    wait_until("another container in the network connects by IPv6", LIMIT, || {
        let ran = host.run(&[&["exec", "box"], &get[..]].concat());
        (ran.stdout.contains("fd60::"), ran.stdout + &ran.stderr)
    });
    let container = host.api().get("/containers/web/json").unwrap().body;
    let endpoint = &container["NetworkSettings"]["Networks"]["six"];
    assert_eq!(
        [&endpoint["GlobalIPv6Address"], &endpoint["GlobalIPv6PrefixLen"], &endpoint["IPv6Gateway"]],
        [&json!("fd60::50"), &json!(64), &json!("fd60::1")]
    );

    // Other hosts can use published ports over IPv6, and the container sees the client's address.
    // Direct connections to the container's address are blocked.
    let answer = other.curl("http://[fd77::1]:8080/");
    assert!(answer.contains("fd77::2"), "{answer:?}");
    assert!(other.exec("ip", &["-6", "route", "add", "fd60::/64", "via", "fd77::1"]).success);
    assert_eq!(other.curl("http://[fd60::50]:8000/"), "", "the container's own address is unreachable");
    // Outgoing packets have the host's address. Otherwise the other host would have no route for
    // its reply.
    assert!(other.exec("ip", &["-6", "route", "del", "fd60::/64"]).success);
    let ping = ["ping", "-6", "-c", "1", "-W", "3", "fd77::2"];
    assert!(inside(&ping).contains("1 packets received"));

    let ports = host.ok(&["port", "web"]);
    assert_eq!(ports.lines().collect::<Vec<_>>(), ["8000/tcp -> 0.0.0.0:8080", "8000/tcp -> [::]:8080"]);

    // Containers in other networks cannot connect to `web`. Networks without IPv6 reject `--ip6`.
    host.ok(&[&create[..], &["other"]].concat());
    host.ok(&["run", "-d", "--name", "outsider", "--network", "other", "busybox", "sleep", "1000"]);
    let subnets = host.ok(&["network", "inspect", "--format", "{{json .IPAM.Config}}", "other"]);
    assert!(subnets.contains("\"fd"), "a subnet is chosen automatically: {subnets}");
    let ran = host.run(&["exec", "outsider", "timeout", "2", "wget", "-q", "-O", "-", "http://[fd60::50]:8000/"]);
    assert!(!ran.success, "{}", ran.stdout);
    host.ok(&["network", "create", "-d", "bridge", "four"]);
    assert!(host.fails(&["run", "--network", "four", "--ip6", "fd60::9", "busybox", "true"]).contains("has no IPv6"));
    assert!(host.fails(&["run", "--network", "six", "--ip6", "fd60::50", "busybox", "true"]).contains("in use"));
    let overlapping = host.fails(&[&create[..], &["--subnet", "fd60::/60", "more"]].concat());
    assert!(overlapping.contains("overlaps"), "{overlapping}");
    let gateway = host.fails(&[&create[..], &["--subnet", "fd62::/64", "--gateway", "fd63::1", "invalid"]].concat());
    assert!(gateway.contains("fd63::1"), "{gateway}");
    let refused = host.fails(&["network", "create", "-d", "bridge", "--subnet", "fd61::/64", "invalid"]);
    assert!(refused.contains("--ipv6"), "{refused}");

    // IPv6 networking keeps working after the daemon is killed.
    host.kill_daemon();
    host.start_daemon();
    assert!(other.curl("http://[fd77::1]:8080/").contains("fd77::2"));
    host.ok(&[
        "run",
        "--rm",
        "--network",
        "six",
        "busybox",
        "timeout",
        "3",
        "wget",
        "-q",
        "-O",
        "/dev/null",
        "http://web:8000/",
    ]);
    host.ok(&["rm", "-f", "web", "box", "outsider"]);
    host.ok(&["network", "rm", "six", "other", "four"]);
    let rules = host.exec("nft", &["list", "tables"]).stdout;
    assert!(!rules.contains("table ip6 skep\n"), "{rules}");
}

#[test]
fn bridge_networks_can_be_ipv6_only() {
    require_root!();
    let fixture = fixture();
    let (host, other) = (fixture.host(), fixture.cluster.host(2));
    let create = ["network", "create", "-d", "bridge", "--ipv4=false", "--ipv6", "--subnet", "fd66::/64"];
    host.ok(&[&create[..], &["six"]].concat());
    let network =
        host.ok(&["network", "inspect", "-f", "{{.EnableIPv4}} {{.EnableIPv6}} {{json .IPAM.Config}}", "six"]);
    assert_eq!(network.trim(), r#"false true [{"Subnet":"fd66::/64","Gateway":"fd66::1"}]"#);
    host.ok(&["run", "-d", "--name", "web", "--network", "six", "-p", "8081:8000", "skep/whoami"]);
    host.ok(&["run", "-d", "--name", "box", "--network", "six", "busybox", "sleep", "1000"]);
    let check = || {
        let inside = |command: &[&str]| host.ok(&[&["exec", "box"], command].concat());
        assert_eq!(inside(&["ip", "-4", "-o", "addr", "show", "eth0"]), "", "the container has no IPv4 address");
        assert!(inside(&["ip", "-6", "route", "show", "default"]).contains("via fd66::1"));
        assert!(inside(&["cat", "/etc/hosts"]).contains("fd66::3\t"));
        let names = inside(&["nslookup", "web", "127.0.0.11"]);
        assert!(names.contains("fd66::2") && !names.contains("NXDOMAIN"), "{names}");
        let get = ["run", "--rm", "--network", "six", "busybox", "timeout", "3", "wget", "-q", "-O", "-"];
        wait_until("another container in the network connects by name", LIMIT, || {
            let ran = host.run(&[&get[..], &["http://web:8000/"]].concat());
            (ran.stdout.contains("fd66::"), ran.stdout + &ran.stderr)
        });
        // Ports are only published on the host's IPv6 addresses. The container sees the client's
        // own address.
        let answer = other.curl("http://[fd77::1]:8081/");
        assert!(answer.contains("fd77::2"), "{answer}");
        assert_eq!(other.curl(&format!("http://{}:8081/", host.addr())), "");
        assert!(inside(&["ping", "-6", "-c", "1", "-W", "3", "fd77::2"]).contains("1 packets received"));
    };
    check();
    let endpoint = host.api().get("/containers/web/json").unwrap().body;
    let endpoint = &endpoint["NetworkSettings"]["Networks"]["six"];
    let addresses =
        ["IPAddress", "Gateway", "GlobalIPv6Address", "IPv6Gateway"].map(|member| endpoint[member].as_str().unwrap());
    assert_eq!((addresses, &endpoint["IPPrefixLen"]), (["", "", "fd66::2", "fd66::1"], &json!(0)));
    assert_eq!(host.ok(&["port", "web"]).trim(), "8000/tcp -> [::]:8081");
    host.kill_daemon();
    host.start_daemon();
    check();
    // A container can be in an IPv6-only network and an IPv4 network at the same time.
    host.ok(&["network", "create", "-d", "bridge", "--subnet", "10.66.0.0/24", "four"]);
    host.ok(&["network", "connect", "four", "box"]);
    let addresses = host.ok(&["exec", "box", "ip", "-o", "addr"]);
    assert!(addresses.contains("10.66.0.2/24") && addresses.contains("fd66::3/64"), "{addresses}");
    for (wrong, want) in [
        (&["network", "create", "-d", "bridge", "--ipv4=false", "nothing"][..], "IPv4 or IPv6 must be enabled"),
        (
            &[&create[..], &["--subnet", "10.67.0.0/24", "both"]].concat(),
            "10.67.0.0/24 requires IPv4, which is turned off",
        ),
        (&["run", "--network", "six", "--ip", "10.66.0.9", "busybox", "true"], "only has IPv6"),
    ] {
        let reason = host.fails(wrong);
        assert!(reason.contains(want), "{want}: {reason}");
    }
    host.ok(&["rm", "-f", "web", "box"]);
    host.ok(&["network", "rm", "six", "four"]);
}

/// Sends a request from the network of a container. Returns the response.
fn fetch_inside(host: &Host, container: &str, options: &[&str], address: &str) -> String {
    let url = format!("http://[{address}]:8000/");
    host.inside(container, &[&["curl", "-s", "-m", "2", "-g"], options, &[url.as_str()]].concat())
}

/// Returns the IPv6 addresses that the DNS server of a container returns for a name.
fn look_up(host: &Host, container: &str, name: &str) -> Vec<String> {
    let answer = host.inside(container, &["busybox", "nslookup", "-type=aaaa", name, "127.0.0.11"]);
    let addresses = answer.split("Name:").skip(1).collect::<String>();
    addresses.lines().filter_map(|line| line.strip_prefix("Address:")).map(|text| text.trim().to_owned()).collect()
}

/// Creates three services in two networks, with one task on each of two nodes.
fn swarm_with_two_networks() -> TestCluster {
    let cluster = TestCluster::new(3);
    add_ipv6_addresses(&cluster);
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(1);
    let host = cluster.host(1);
    let create = ["network", "create", "-d", "overlay", "--attachable", "--ipv6"];
    host.ok(&[&create[..], &["--subnet", "10.61.0.0/24", "--subnet", "fd61::/64", "green"]].concat());
    host.ok(&[&create[..], &["blue"]].concat());
    for (name, network) in [("a", "green"), ("b", "green"), ("c", "blue")] {
        let create = ["service", "create", "-d", "--name", name, "--mode", "global", "--network", network];
        host.ok(&[&create[..], &["--constraint", "node.hostname!=n3", "skep/whoami"]].concat());
    }
    for name in ["a", "b", "c"] {
        host.await_replicas(name, "2/2");
    }
    cluster
}

#[test]
fn services_connect_by_ipv6_and_networks_are_isolated() {
    require_root!();
    let cluster = swarm_with_two_networks();
    let (first, second) = (cluster.host(1), cluster.host(2));
    for name in ["tasks.a", "tasks.b"] {
        await_addresses(first, "a.", name, 2);
    }
    let (vip, tasks) = (look_up(first, "a.", "b"), look_up(first, "a.", "tasks.b"));
    assert!(vip.len() == 1 && vip[0].starts_with("fd61::"), "{vip:?}");
    assert_eq!((look_up(second, "a.", "b"), tasks.len()), (vip.clone(), 2), "{tasks:?}");
    // Both tasks behind the virtual IP respond, the local and the remote one. They see the client's
    // own address.
    let own = look_up(first, "a.", "tasks.a");
    await_backends(2, || fetch_inside(first, "a.", &[], &vip[0]));
    let responses: Vec<String> = (0..6).map(|_| fetch_inside(first, "a.", &[], &vip[0])).collect();
    let hosts: BTreeSet<_> = responses.iter().filter_map(|answer| answer.lines().next()).collect();
    assert_eq!(hosts.len(), 2, "{responses:?}");
    for answer in &responses {
        assert!(own.iter().any(|address| answer.contains(&format!("RemoteAddr: [{address}]:"))), "{answer} {own:?}");
    }
    // A task can reach itself through the virtual IP of its service.
    let own_vip = look_up(first, "b.", "b");
    assert!((0..4).all(|_| fetch_inside(first, "b.", &[], &own_vip[0]).contains("Hostname:")));
    let name = first.inside("a.", &["busybox", "nslookup", &tasks[0], "127.0.0.11"]);
    assert!(name.contains("b."), "{name}");

    // Outgoing packets have the host's address.
    let out = first.inside("a.", &["busybox", "ping", "-6", "-c", "1", "-W", "3", "fd77::2"]);
    assert!(out.contains(" 0% packet loss"), "{out}");

    // Tasks cannot be reached from another network, or with a source address that does not belong
    // to the client.
    for address in tasks.iter().chain(&vip) {
        let answer = fetch_inside(first, "c.", &[], address);
        assert!(!answer.contains("Hostname:"), "{address} is reached from another network: {answer}");
    }
    let _ = first.inside("a.", &["ip", "addr", "add", "fd61::77/128", "dev", "eth0", "nodad"]);
    for address in &tasks {
        let answer = fetch_inside(first, "a.", &["--interface", "fd61::77"], address);
        assert!(!answer.contains("Hostname:"), "{address} responds to a spoofed address: {answer}");
    }

    // Run a standalone container on a node that has not used the network before.
    let third = cluster.host(3);
    third.import_busybox();
    third.ok(&["run", "-d", "--name", "single", "--network", "green", "busybox", "sleep", "1000"]);
    await_response("Hostname:", || fetch_inside(third, "single", &[], &vip[0]));
    let template =
        "{{with .NetworkSettings.Networks.green}}{{.IPAddress}} {{.GlobalIPv6Address}}/{{.GlobalIPv6PrefixLen}}{{end}}";
    let addresses = third.ok(&["inspect", "-f", template, "single"]);
    let (v4, v6) = addresses.trim().split_once(' ').unwrap();
    let number: u8 = v4.rsplit('.').next().unwrap().parse().unwrap();
    assert_eq!(v6, format!("fd61::{number:x}/64"), "the IPv6 address ends with the number of {v4}");
    let network = first.ok(&["network", "inspect", "-f", "{{.EnableIPv6}} {{json .IPAM.Config}}", "green"]);
    assert!(network.contains("true") && network.contains(r#""Gateway":"fd61::1""#), "{network}");
    let diagnosis = await_diagnosis(first);
    assert!(!diagnosis.contains("repaired"), "{diagnosis}");
}

#[test]
fn ports_are_published_by_ipv6_and_tasks_see_the_client_s_address() {
    require_root!();
    let cluster = TestCluster::new(3);
    add_ipv6_addresses(&cluster);
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(1);
    let create = ["service", "create", "-d", "--name", "web", "--constraint", "node.hostname==n2", "-p", "8080:8000"];
    cluster.host(1).ok(&[&create[..], &["skep/whoami"]].concat());
    cluster.host(1).await_replicas("web", "1/1");
    for (to, from) in [(2, 1), (1, 3), (3, 1), (3, 2)] {
        let url = format!("http://[fd77::{to}]:8080/");
        wait_until("the published port responds", LIMIT, || {
            let answer = cluster.host(from).curl(&url);
            (answer.contains(&format!("RemoteAddr: [fd77::{from}]:")), format!("{url} from n{from}: {answer}"))
        });
    }
    // The node itself can use the published port, except on `::1`, which refuses connections.
    assert!(cluster.host(1).curl("http://[fd77::1]:8080/").contains("Hostname:"));
    let loopback = SocketAddr::from((Ipv6Addr::LOCALHOST, 8080));
    let connected = cluster.host(1).within_network(|| TcpStream::connect_timeout(&loopback, LIMIT));
    assert_eq!(connected.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    // A port in host mode is only available on the node that runs the task.
    cluster.host(1).ok(&["network", "create", "-d", "overlay", "--ipv6", "six"]);
    let port = "mode=host,target=8000,published=9090";
    let create = ["service", "create", "-d", "--name", "one", "--constraint", "node.hostname==n2", "--network", "six"];
    cluster.host(1).ok(&[&create[..], &["--publish", port, "skep/whoami"]].concat());
    cluster.host(1).await_replicas("one", "1/1");
    assert!(
        await_response("Hostname:", || cluster.host(1).curl("http://[fd77::2]:9090/"))
            .contains("RemoteAddr: [fd77::1]:")
    );
    assert_eq!(cluster.host(1).curl("http://[fd77::3]:9090/"), "");
    cluster.host(1).ok(&["service", "rm", "web", "one"]);
    cluster.await_no_container();
    wait_until("the rules of the routing mesh are removed", LIMIT, || {
        let rules = cluster.host(2).exec("nft", &["list", "tables"]).stdout;
        (!rules.contains("skep_mesh"), rules)
    });
}

#[test]
fn invalid_ipv6_settings_are_rejected_with_a_reason() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let assert_rejected = |flags: &[&str], want: &str| {
        let answer = host.fails(&[&["network", "create", "-d", "overlay"], flags, &["wrong"]].concat());
        assert!(answer.contains(want), "{flags:?}: {answer}");
    };
    host.ok(&["network", "create", "-d", "overlay", "--attachable", "--ipv6", "--subnet", "fd61::/64", "six"]);
    assert_rejected(&["--subnet", "fd62::/64"], "--ipv6");
    assert_rejected(&["--ipv6", "--subnet", "fd61::/60"], "of network six");
    assert_rejected(&["--ipv6", "--subnet", "fd62::/124"], "fewer addresses");
    assert_rejected(&["--ipv6", "--subnet", "fd62::/64", "--gateway", "fd62::9"], "range of task addresses");
    assert_rejected(&["--ipv6", "--subnet", "fd62::/64", "--subnet", "fd63::/64"], "more than one IPv6 subnet");
    assert_rejected(&["--ipv6", "--opt", "com.docker.network.driver.mtu=1000"], "1280");
    host.import_busybox();
    let refused = host.fails(&["run", "--network", "six", "--ip6", "fd61::9", "busybox", "true"]);
    assert!(refused.contains("--ip"), "{refused}");
}

#[test]
fn swarm_works_without_ipv4_between_its_nodes() {
    require_root!();
    let cluster = TestCluster::new(3);
    add_ipv6_addresses(&cluster);
    for host in cluster.hosts() {
        assert!(host.exec("ip", &["-4", "addr", "flush", "scope", "global"]).success);
        host.start_daemon();
    }
    let first = cluster.host(1);
    // The host has only one address, so `--advertise-addr` is not needed.
    first.ok(&["swarm", "init"]);
    let manager = first.ok(&["swarm", "join-token", "manager"]);
    assert!(manager.contains(" [fd77::1]:2377"), "{manager}");
    let token = |role: &str| first.ok(&["swarm", "join-token", "-q", role]).trim().to_owned();
    cluster.host(2).ok(&["swarm", "join", "--token", &token("worker"), "[fd77::1]:2377"]);
    cluster.host(3).ok(&[
        "swarm",
        "join",
        "--token",
        &token("manager"),
        "--advertise-addr",
        "fd77::3",
        "[fd77::1]:2377",
    ]);
    wait_until("every node is ready", LIMIT, || {
        let list = first.ok(&["node", "ls", "--format", "{{.Status}}"]);
        (list.lines().filter(|line| *line == "Ready").count() == 3, list)
    });
    for encrypted in [true, false] {
        let option = format!("encrypted={encrypted}");
        let subnets = ["--subnet", "10.9.0.0/24", "--subnet", "fd00:9::/64"];
        first
            .ok(&[&["network", "create", "-d", "overlay", "--ipv6", "--opt", &option], &subnets[..], &["wide"]]
                .concat());
        let create = ["service", "create", "-d", "--name", "a", "--mode", "global", "--network", "wide"];
        first.ok(&[&create[..], &["--publish", "8080:8000", "skep/whoami"]].concat());
        first.await_replicas("a", "3/3");
        // The other two addresses are in the ingress network, which does not connect tasks.
        let addresses = cluster.host(2).inside("a", &["hostname", "-I"]);
        for prefix in ["10.9.0.", "fd00:9::"] {
            let address = addresses.split_whitespace().find(|address| address.starts_with(prefix)).unwrap();
            let url = format!("http://{}/", SocketAddr::new(address.parse().unwrap(), 8000));
            let answer = first.inside("a", &["curl", "-s", "-m", "3", "-g", &url]);
            assert!(answer.starts_with("Hostname: "), "{option}, {url}: {answer:?}");
        }
        for number in 1..=3 {
            let answer =
                await_response("Hostname:", || cluster.host(2).curl(&format!("http://[fd77::{number}]:8080/")));
            assert!(answer.contains("fd77::2"), "{option}, n{number} hides the client's address: {answer:?}");
        }
        let diagnosis = await_diagnosis(first);
        assert!(diagnosis.contains("[fd77::2]:4789"), "{diagnosis}");
        wait_until("the logs contain output from all nodes", LIMIT, || {
            let logs = first.ok(&["service", "logs", "a"]);
            (logs.lines().filter(|line| line.contains("whoami listens")).count() == 3, logs)
        });
        first.ok(&["service", "rm", "a"]);
        cluster.await_no_container();
        first.ok(&["network", "rm", "wide"]);
    }
}

/// Creates a network with the subnets `10.70.N.0/24` and `fd70:0:N::/64`, and a gateway mode for
/// each.
fn create_network(
    host: &Host,
    name: &str,
    number: u8,
    (v4, v6): (&str, &str),
    options: &[&str],
) -> skep_chaos_tests::CommandOutput {
    let mode = |family: u8, mode: &str| format!("com.docker.network.bridge.gateway_mode_ipv{family}={mode}");
    let (subnet, subnet_v6) = (format!("10.70.{number}.0/24"), format!("fd70:0:{number}::/64"));
    let flags = ["network", "create", "-d", "bridge", "--ipv6", "--subnet", &subnet, "--subnet", &subnet_v6];
    host.run(&[&flags[..], &["-o", &mode(4, v4), "-o", &mode(6, v6)], options, &[name]].concat())
}

/// Tests gateway modes. They decide for each address family whether other hosts can reach published
/// ports at the container's own address.
#[test]
fn gateway_modes_decide_how_other_hosts_reach_containers() {
    require_root!();
    let fixture = fixture();
    let (host, other) = (fixture.host(), fixture.cluster.host(2));
    assert!(other.exec("ip", &["route", "add", "10.70.0.0/16", "via", host.addr()]).success);
    assert!(other.exec("ip", &["-6", "route", "add", "fd70::/32", "via", "fd77::1"]).success);
    let created = create_network(host, "routed", 1, ("routed", "routed"), &[]);
    assert!(created.success, "{created:?}");
    assert!(create_network(host, "mixed", 2, ("nat", "routed"), &[]).success);
    let run = |name: &str, ports: &[&str]| {
        host.ok(&[&["run", "-d", "--name", name, "--network", name], ports, &["skep/whoami"]].concat());
    };
    // In routed mode, two containers can publish the same port, because no host port is opened.
    run("routed", &["-p", "8000:8000", "-p", "8001"]);
    host.ok(&[
        "run",
        "-d",
        "--name",
        "neighbour",
        "--network",
        "routed",
        "-p",
        "8000:8000",
        "busybox",
        "sleep",
        "1000",
    ]);
    run("mixed", &["-p", "8070:8000"]);

    for url in ["http://10.70.1.2:8000/", "http://[fd70:0:1::2]:8000/", "http://[fd70:0:2::2]:8000/"] {
        let client = if url.contains('[') { "fd77::2" } else { other.addr() };
        wait_until(url, LIMIT, || {
            let answer = other.curl(url);
            (answer.contains(client), answer)
        });
    }
    assert!(
        other.curl(&format!("http://{}:8070/", host.addr())).contains(other.addr()),
        "the mixed network still publishes ports by IPv4"
    );
    for closed in [
        format!("http://{}:8000/", host.addr()),
        "http://[fd77::1]:8000/".to_owned(),
        "http://[fd77::1]:8070/".to_owned(),
        "http://10.70.2.2:8000/".to_owned(),
        // Port 22 of the container is not published, so it must be unreachable.
        "http://10.70.1.3:8000/".replace(".3:8000", ".3:22"),
    ] {
        assert_eq!(other.curl(&closed), "", "{closed}");
    }
    assert!(
        other.exec("busybox", &["ping", "-c", "1", "-W", "3", "10.70.1.2"]).success,
        "a routed container responds to pings"
    );
    assert_eq!(host.ok(&["port", "routed"]).trim(), "");
    assert_eq!(host.ok(&["port", "mixed"]).trim(), "8000/tcp -> 0.0.0.0:8070");
    // Outgoing packets have the container's own address.
    host.ok(&["exec", "neighbour", "ping", "-c", "1", "-W", "3", other.addr()]);
    let rules = host.exec("nft", &["list", "table", "ip", "skep"]).stdout;
    assert!(!rules.contains("saddr 10.70.1.0/24 oifname"), "{rules}");
    host.ok(&["rm", "-f", "routed", "neighbour", "mixed"]);
}

#[test]
fn networks_can_be_isolated_or_have_a_fixed_source_address() {
    require_root!();
    let fixture = fixture();
    let (host, other) = (fixture.host(), fixture.cluster.host(2));
    // The host has no address in an isolated network.
    let refused = create_network(host, "isolated", 3, ("isolated", "nat"), &[]);
    assert!(refused.stderr.contains("--internal"), "{refused:?}");
    assert!(create_network(host, "isolated", 3, ("isolated", "isolated"), &["--internal"]).success);
    host.ok(&["run", "-d", "--name", "isolated", "--network", "isolated", "skep/whoami"]);
    let pinged =
        host.run(&["run", "--rm", "--network", "isolated", "busybox", "ping", "-c", "1", "-W", "1", "10.70.3.1"]);
    assert!(!pinged.success, "{pinged:?}");
    let wget = ["run", "--rm", "--network", "isolated", "busybox", "timeout", "3", "wget", "-q", "-O", "-"];
    wait_until("containers in the isolated network connect to each other", LIMIT, || {
        let ran = host.run(&[&wget[..], &["http://10.70.3.2:8000/"]].concat());
        (ran.stdout.contains("10.70.3."), format!("{ran:?}"))
    });
    // Outgoing packets have the source address that was set for the network.
    assert!(host.exec("ip", &["addr", "add", "10.99.9.9/32", "dev", "lo"]).success);
    assert!(other.exec("ip", &["route", "add", "10.99.9.9/32", "via", host.addr()]).success);
    host.ok(&["network", "create", "-d", "bridge", "-o", "com.docker.network.host_ipv4=10.99.9.9", "source"]);
    host.ok(&["run", "--rm", "--network", "source", "busybox", "ping", "-c", "1", "-W", "3", other.addr()]);
    assert!(host.exec("nft", &["list", "table", "ip", "skep"]).stdout.contains("snat to 10.99.9.9"));
    assert!(create_network(host, "wrong", 4, ("bridged", "nat"), &[]).stderr.contains("nat-unprotected"));
    host.ok(&["rm", "-f", "isolated"]);
}
