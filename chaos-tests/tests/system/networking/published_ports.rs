//! Tests published ports on a single host: who can connect to them, and that they do not expose or
//! block other services.

use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};

use skep_chaos_tests::{Host, LIMIT, SecurityFixture, TestCluster, require_root, wait_until, within_network_of};

use crate::readiness::await_response;

/// Returns the PID of the userland proxy, if it is running. There is one for all published ports of
/// a host.
fn proxy_pid(host: &Host) -> Option<String> {
    let socket = host.dir().join("run/ports.sock").display().to_string();
    let found = host.exec("pgrep", &["-f", &format!("forward {socket}")]).stdout;
    found.lines().next().map(str::to_owned)
}

/// Returns whether another program on the host could listen on the port.
fn is_free(host: &Host, port: u16) -> bool {
    host.within_network(|| {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok()
            && TcpListener::bind((Ipv6Addr::LOCALHOST, port)).is_ok()
    })
}

#[test]
fn service_cannot_take_a_port_from_a_program_of_the_host() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let refused = host.fails(&["service", "create", "-d", "-p", "2377:8000", "skep/whoami"]);
    assert!(refused.contains("port 2377/tcp is used by skep"), "{refused}");
    let _server = host.within_network(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8022)).unwrap());
    let refused = host.fails(&["service", "create", "-d", "-p", "8022:8000", "skep/whoami"]);
    assert!(refused.contains("port 8022/tcp is used by"), "{refused}");
    host.ok(&["run", "-d", "--name", "local", "-p", "8024:8000", "skep/whoami"]);
    let refused = host.fails(&["service", "create", "-d", "-p", "8024:8000", "skep/whoami"]);
    assert!(refused.contains("port 8024 is used by container local"), "{refused}");
    host.ok(&["service", "create", "-d", "-p", "8023:8000", "skep/whoami"]);
}

#[test]
fn ipv6_clients_reach_an_ipv4_only_container() {
    require_root!();
    let fixture = SecurityFixture::new(2);
    let (host, other) = (fixture.host(), fixture.cluster.host(2));
    for (number, host) in (1..).zip(fixture.cluster.hosts()) {
        let link = host.exec("ip", &["-o", "-4", "addr", "show", "to", host.addr()]).stdout;
        let link = link.split_whitespace().nth(1).unwrap().to_owned();
        let address = format!("fd77::{number}/64");
        assert!(host.exec("ip", &["-6", "addr", "add", &address, "dev", &link, "nodad"]).success);
    }
    host.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "-p",
        "8080:8000",
        "-p",
        "[::1]:8081:8000",
        "-p",
        "9000:9000/udp",
        "skep/whoami",
    ]);
    let answers = |host: &Host, url: &str| host.curl(url).contains("Hostname:");
    await_response("Hostname:", || host.curl("http://[::1]:8080/"));
    await_response("Hostname:", || host.curl("http://[::1]:8081/"));
    await_response("Hostname:", || host.curl("http://127.0.0.1:8080/"));
    assert!(answers(other, "http://[fd77::1]:8080/"));
    // A port that is published on one address is only available there.
    assert!(!answers(other, "http://[fd77::1]:8081/"), "a port on ::1 is unreachable from other hosts");
    assert!(!answers(host, "http://127.0.0.1:8081/"), "a port on ::1 is unreachable over IPv4");
    let ports = host.ok(&["port", "web"]);
    for line in ["8000/tcp -> 0.0.0.0:8080", "8000/tcp -> [::]:8080", "8000/tcp -> [::1]:8081"] {
        assert!(ports.contains(line), "{ports}");
    }

    // UDP works with several concurrent clients.
    let pid: u32 = host.ok(&["inspect", "-f", "{{.State.Pid}}", "web"]).trim().parse().unwrap();
    let echo = within_network_of(pid, || UdpSocket::bind("0.0.0.0:9000").unwrap());
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((len, from)) = echo.recv_from(&mut buffer) {
            echo.send_to(&buffer[..len], from).unwrap();
        }
    });
    let clients: Vec<_> =
        [host, other, other].map(|from| from.within_network(|| UdpSocket::bind("[::]:0").unwrap())).into();
    for (number, client) in (0..).zip(&clients) {
        client.set_read_timeout(Some(LIMIT)).unwrap();
        client.send_to(&[number; 3], "[fd77::1]:9000").unwrap();
    }
    for (number, client) in (0..).zip(&clients) {
        let mut buffer = [9; 64];
        assert_eq!(client.recv(&mut buffer).unwrap(), 3);
        assert_eq!(buffer[..3], [number; 3]);
    }

    // Ports stay available without the daemon, after its restart, and after the proxy was killed.
    host.kill_daemon();
    assert!(answers(other, "http://[fd77::1]:8080/"));
    host.start_daemon();
    assert!(answers(other, "http://[fd77::1]:8080/"));
    let first = proxy_pid(host).unwrap();
    assert!(host.exec("kill", &["-9", &first]).success);
    await_response("Hostname:", || host.curl("http://[::1]:8081/"));
    assert_ne!(proxy_pid(host), Some(first));
    assert!(!is_free(host, 8080));
    host.ok(&["restart", "-t", "0", "web"]);
    await_response("Hostname:", || host.curl("http://[::1]:8080/"));

    host.ok(&["rm", "-f", "web"]);
    assert!(is_free(host, 8080) && is_free(host, 8081));
    wait_until("the unused userland proxy exits", LIMIT, || (proxy_pid(host).is_none(), host.log()));
}

#[test]
fn ports_are_only_published_while_the_container_has_a_non_internal_network() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    host.ok(&["network", "create", "-d", "bridge", "--internal", "inner"]);
    host.ok(&["network", "create", "-d", "bridge", "outer"]);
    host.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "--network",
        "inner",
        "-p",
        "8080:8000",
        "-p",
        "127.0.0.1:8081:8000",
        "skep/whoami",
    ]);
    assert_eq!(host.ok(&["port", "web"]), "");
    assert_eq!(host.curl("http://127.0.0.1:8080/") + &host.curl("http://[::1]:8080/"), "");
    host.ok(&["network", "connect", "outer", "web"]);
    for url in ["http://127.0.0.1:8080/", "http://[::1]:8080/"] {
        wait_until(&format!("{url} answers"), LIMIT, || (host.curl(url).contains("Hostname:"), host.log()));
    }
    let output = host.ok(&["port", "web"]);
    assert!(output.contains("8000/tcp -> 0.0.0.0:8080") && output.contains("8000/tcp -> 127.0.0.1:8081"), "{output}");
    host.ok(&["network", "disconnect", "outer", "web"]);
    assert_eq!(host.curl("http://127.0.0.1:8080/") + &host.curl("http://[::1]:8080/"), "");
}

/// Tests ports that are published on the gateway address of a network. The host only has this
/// address while the network has containers.
#[test]
fn ports_can_be_published_on_the_gateway_address() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let create = ["network", "create", "-d", "bridge", "--subnet", "10.60.0.0/24", "-o"];
    let binding = "com.docker.network.bridge.host_binding_ipv4=10.60.0.1";
    host.ok(&[&create[..], &[binding, "bound"]].concat());
    for _ in 0..2 {
        host.ok(&["run", "-d", "--name", "web", "--network", "bound", "-p", "5000:8000", "skep/whoami"]);
        assert_eq!(host.ok(&["port", "web", "8000"]).trim(), "10.60.0.1:5000");
        let answer = || host.curl("http://10.60.0.1:5000/");
        wait_until("the gateway answers", LIMIT, || (answer().contains("Hostname:"), host.log()));
        assert_eq!(host.curl("http://127.0.0.1:5000/"), "");
        host.ok(&["rm", "-f", "web"]);
    }
    // A port cannot be published twice on the gateway address.
    host.ok(&["run", "-d", "--name", "web", "--network", "bound", "-p", "5000:8000", "skep/whoami"]);
    let again = host.run(&["run", "-d", "--network", "bound", "-p", "5000:8000", "skep/whoami"]).stderr;
    assert!(again.contains("Bind for 10.60.0.1:5000 failed: port is already allocated"), "{again}");
}

#[test]
fn ports_used_by_other_programs_cannot_be_published() {
    require_root!();
    let fixture = SecurityFixture::new(1);
    let host = fixture.host();
    let listener = host.within_network(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 7000)).unwrap());
    let run = |ports: &str| host.run(&["run", "-d", "--name", "web", "-p", ports, "skep/whoami"]);
    let refused = run("7000:8000").stderr;
    assert!(refused.contains("7000/tcp: address already in use"), "{refused}");
    host.ok(&["rm", "-f", "web"]);
    // Given a range of host ports, the daemon chooses one that is free.
    let ran = run("7000-7001:8000");
    assert!(ran.success, "{}", ran.stderr);
    assert_eq!(host.ok(&["port", "web", "8000"]).lines().next(), Some("0.0.0.0:7001"));
    host.ok(&["rm", "-f", "web"]);
    let refused = run("192.0.2.9:7002:8000").stderr;
    assert!(refused.contains("cannot assign requested address"), "{refused}");
    host.ok(&["rm", "-f", "web"]);
    drop(listener);
    assert!(run("7000:8000").success);
    assert!(!is_free(host, 7000), "other programs cannot bind a published port");
    host.ok(&["rm", "-f", "web"]);

    // With `--userland-proxy=false`, no process listens on published ports, even for existing
    // containers. The daemon still detects port conflicts with other programs.
    host.ok(&["run", "-d", "--name", "before", "-p", "7003:8000", "skep/whoami"]);
    assert!(proxy_pid(host).is_some());
    host.kill_daemon();
    host.start_daemon_with(&["--userland-proxy=false"]);
    wait_until("the userland proxy exits", LIMIT, || (proxy_pid(host).is_none(), host.log()));
    assert!(host.curl("http://127.0.0.1:7003/").contains("Hostname:"));
    assert!(run("7000:8000").success);
    assert_eq!(host.ok(&["port", "web", "8000"]).trim(), "0.0.0.0:7000");
    assert_eq!((proxy_pid(host), is_free(host, 7000)), (None, true));
    host.ok(&["rm", "-f", "web"]);
    let listener = host.within_network(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7000)).unwrap());
    assert!(run("7000:8000").stderr.contains("address already in use"));
    drop(listener);
}

/// A script that routes 127.0.0.0/8 and the address of the overlay namespace to the gateway `$1`,
/// with the source address `$2`.
const REROUTE_LOOPBACK: &str = "ip addr flush dev lo; ip route flush table local 127.0.0.0/8; ip route del 127.0.0.0/8 2>/dev/null; \
                         echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet; echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet; \
                         ip route add 127.0.0.0/8 via $1 dev eth0 src $2 && ip route replace 169.254.77.2 via $1 dev eth0";

/// Tests that other hosts and containers cannot reach ports on the host's loopback interface.
///
/// The attackers route packets to 127.0.0.1, and to the address through which the host forwards
/// ports to overlay networks.
#[test]
fn loopback_ports_are_unreachable_through_crafted_routes() {
    require_root!();
    let fixture = SecurityFixture::new(2);
    let (host, other) = (fixture.host(), fixture.cluster.host(2));
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    host.ok(&["network", "create", "-d", "overlay", "--attachable", "--ipv6", "--subnet", "fd00:7::/64", "wide"]);
    host.ok(&["run", "-d", "-p", "127.0.0.1:8080:8000", "skep/whoami"]);
    host.ok(&["run", "-d", "--network", "wide", "-p", "127.0.0.1:8081:8000", "-p", "[::1]:8082:8000", "skep/whoami"]);
    // Start a server on the host itself that only listens on the loopback interface.
    host.spawn("busybox", &["httpd", "-f", "-p", "127.0.0.1:8083", "-h", host.dir().to_str().unwrap()]);
    std::fs::write(host.dir().join("index.html"), "Hostname: none").unwrap();
    let own = ["127.0.0.1:8080", "127.0.0.1:8081", "[::1]:8082", "127.0.0.1:8083"];
    for at in own {
        let url = format!("http://{at}/");
        wait_until(&format!("{at} answers on its host"), LIMIT, || (host.curl(&url).contains("Hostname:"), host.log()));
    }
    let attempts: Vec<String> = own
        .iter()
        .map(|at| (*at).to_owned())
        .chain(
            ["169.254.77.2:8080", "169.254.77.2:8081", "[fd73:6b65:7077::2]:8082", "[fd73:6b65:7077::2]:8081"]
                .map(str::to_owned),
        )
        .collect();

    let reroute = |run: &dyn Fn(&[&str]) -> String, gateway: &str, own: &str| {
        let output = run(&["sh", "-c", REROUTE_LOOPBACK, "sh", gateway, own]);
        let routes = run(&["ip", "route", "get", "127.0.0.1"]);
        assert!(routes.contains(gateway), "{output}{routes}");
    };
    let neighbour = |command: &[&str]| {
        let ran = other.exec(command[0], &command[1..]);
        ran.stdout + &ran.stderr
    };
    reroute(&neighbour, host.addr(), other.addr());
    let link = host.exec("ip", &["-6", "addr", "add", "fd77::1/64", "dev", "eth0", "nodad"]);
    assert!(link.success && other.exec("ip", &["-6", "addr", "add", "fd77::2/64", "dev", "eth0", "nodad"]).success);
    assert!(other.exec("ip", &["-6", "route", "add", "fd73:6b65:7077::/126", "via", "fd77::1"]).success);

    host.ok(&["network", "create", "-d", "bridge", "--ipv6", "--subnet", "fd00:8::/64", "near"]);
    host.ok(&["run", "-d", "--name", "attacker", "--network", "near", "busybox", "sleep", "1000"]);
    let container = |command: &[&str]| host.inside("attacker", command);
    let address = |field: &str| {
        let format = format!("{{{{range .NetworkSettings.Networks}}}}{{{{.{field}}}}}{{{{end}}}}");
        host.ok(&["inspect", "-f", &format, "attacker"]).trim().to_owned()
    };
    reroute(&container, &address("Gateway"), &address("IPAddress"));

    for at in &attempts {
        let url = format!("http://{at}/");
        let curl = ["curl", "-s", "-g", "-m", "2", &url];
        for (who, output) in [("a neighbour", neighbour(&curl)), ("a container", container(&curl))] {
            assert!(!output.contains("Hostname:"), "{who} reaches {at}");
        }
    }
}

/// Tests the example in the guide: the host's own firewall rules can restrict access to published
/// ports.
#[test]
fn host_firewall_rules_can_restrict_published_ports() {
    require_root!();
    let fixture = SecurityFixture::new(2);
    let (host, other) = (fixture.host(), fixture.cluster.host(2));
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    host.ok(&["run", "-d", "-p", "8080:8000", "skep/whoami"]);
    host.ok(&["service", "create", "-d", "--name", "web", "-p", "8081:8000", "skep/whoami"]);
    let reached = |from: &Host| {
        [8080, 8081].map(|port| from.curl(&format!("http://{}:{port}/", host.addr())).contains("Hostname:"))
    };
    wait_until("both published ports respond", LIMIT, || (reached(other) == [true; 2], host.log()));
    let guide = include_str!("../../../../docs/guide/networks.md");
    let rules = guide.split("```nft\n").nth(1).unwrap().split("```").next().unwrap();
    let file = host.dir().join("own.nft");
    let own = |allowed: &str| {
        std::fs::write(&file, rules.replace("192.0.2.0/24", allowed)).unwrap();
        assert!(host.exec("nft", &["-f", file.to_str().unwrap()]).success);
    };
    own("192.0.2.0/24");
    assert_eq!(reached(other), [false; 2]);
    own(other.addr());
    assert_eq!(reached(other), [true; 2]);
}
