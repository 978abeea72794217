//! Tests that forged source addresses and the ingress network do not get around network isolation.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until, within_network_of};
use socket2::{Domain, Socket, Type};

use crate::networking::data_path::{addresses_of, pid_of};

/// Sends a datagram from the current network namespace. `from` may be any address.
fn send_from(from: IpAddr, to: SocketAddr) {
    let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None).unwrap();
    if from.is_ipv4() { socket.set_ip_transparent_v4(true) } else { socket.set_freebind_v6(true) }.unwrap();
    socket.bind(&SocketAddr::new(from, 0).into()).unwrap();
    socket.send_to(b"hello", &to.into()).unwrap();
}

fn listen(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind(("::", port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    socket
}

/// Calls `send` with `forged` and then with `honest`, until `receiver` has got three datagrams.
/// Panics unless all of them come from `honest`.
fn assert_forgery_is_dropped(receiver: &UdpSocket, [forged, honest]: [IpAddr; 2], send: impl Fn(IpAddr)) {
    for _ in 0..3 {
        wait_until("a datagram arrives", LIMIT, || {
            [forged, honest].into_iter().for_each(&send);
            let sender = receiver.recv_from(&mut [0; 16]).map(|(_, sender)| sender.ip().to_canonical());
            assert!(
                sender.as_ref().map_or(true, |sender| *sender == honest),
                "received a datagram with the forged source {sender:?}"
            );
            (sender.is_ok(), format!("{sender:?}"))
        });
    }
}

fn run_sleeper(host: &Host, name: &str, options: &[&str]) {
    host.ok(&[&["run", "-d", "--name", name], options, &["busybox", "sleep", "1000"]].concat());
}

#[test]
fn outsiders_cannot_pose_as_the_host_or_as_an_overlay_container() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (host, neighbour) = (cluster.host(1), cluster.host(2));
    host.start_daemon();
    host.import_busybox();
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    for host in cluster.hosts() {
        assert!(host.exec("sysctl", &["net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.default.rp_filter=0"]).success);
    }

    host.ok(&["network", "create", "--subnet", "172.30.0.0/24", "near"]);
    run_sleeper(host, "attacker", &["--network", "near"]);
    let attacker = pid_of(host, "attacker");
    within_network_of(attacker, || std::fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1").unwrap());
    let sources = [[127, 0, 0, 2].into(), [172, 30, 0, 2].into()];
    assert_forgery_is_dropped(&host.within_network(|| listen(7001)), sources, |from| {
        within_network_of(attacker, || send_from(from, ([172, 30, 0, 1], 7001).into()));
    });

    host.ok(&["network", "create", "-d", "overlay", "--attachable", "--ipv6", "wide"]);
    run_sleeper(host, "victim", &["--network", "wide", "-p", "7000:7000/udp"]);
    host.ok(&["run", "-d", "--name", "trusted", "--network", "wide", "skep/whoami"]);
    for (host, address) in [(host, "fd77::1/64"), (neighbour, "fd77::2/64")] {
        assert!(host.exec("ip", &["-6", "addr", "add", address, "dev", "eth0", "nodad"]).success);
    }
    for forged in addresses_of(host, "trusted") {
        let addresses = if forged.is_ipv4() { [host.addr(), neighbour.addr()] } else { ["fd77::1", "fd77::2"] };
        let [to, honest] = addresses.map(|address| address.parse().unwrap());
        let receiver = within_network_of(pid_of(host, "victim"), || listen(7000));
        assert_forgery_is_dropped(&receiver, [forged, honest], |from| {
            neighbour.within_network(|| send_from(from, SocketAddr::new(to, 7000)));
        });
    }
}

#[test]
fn services_cannot_reach_each_other_through_the_ingress_network() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    for (name, ports) in [("victim", "7000:7000/udp"), ("attacker", "7002:7002/udp")] {
        host.ok(&["service", "create", "-d", "--name", name, "-p", ports, "skep/whoami"]);
        host.await_replicas(name, "1/1");
    }
    let (victim, attacker) = (pid_of(host, "victim"), pid_of(host, "attacker"));
    let [published, private] = within_network_of(victim, || [listen(7000), listen(7001)]);
    let (sender, address) = (within_network_of(attacker, || listen(0)), addresses_of(host, "victim")[0]);
    wait_until("the published port is reachable", LIMIT, || {
        sender.send_to(b"hello", (address, 7001)).unwrap();
        sender.send_to(b"hello", (host.addr(), 7000)).unwrap();
        (published.recv(&mut [0; 16]).is_ok(), String::new())
    });
    assert!(private.recv(&mut [0; 16]).is_err(), "a port that is not published is reachable");
}

/// Returns whether a packet from the network of process `pid` is refused.
fn is_refused(pid: u32, protocol: &str, to: SocketAddr) -> bool {
    let wait = Duration::from_millis(300);
    let sent = within_network_of(pid, || match protocol {
        "tcp" => TcpStream::connect_timeout(&to, wait).map(drop),
        _ => {
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(to)?;
            socket.set_read_timeout(Some(wait))?;
            socket.send(b"hello")?;
            socket.recv(&mut [0; 16]).map(drop)
        }
    });
    sent.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

#[test]
fn containers_cannot_reach_the_ports_of_any_node() {
    require_root!();
    let cluster = TestCluster::new(3);
    let [manager, worker, outsider] = [1, 2, 3].map(|number| cluster.host(number));
    for (number, host) in (1..).zip(cluster.hosts()) {
        let script = format!(
            "ip addr add 10.78.0.{number}/24 dev eth0 && ip addr add fd77::{number}/64 dev eth0 nodad && \
             sysctl net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0"
        );
        assert!(host.exec("sh", &["-c", &script]).success);
    }
    [manager, worker].into_iter().for_each(Host::start_daemon);
    let addresses = ["--advertise-addr", manager.addr(), "--listen-addr", "[::]:3377", "--data-path-port", "5789"];
    manager.ok(&[&["swarm", "init"], &addresses[..]].concat());
    let token = manager.ok(&["swarm", "join-token", "-q", "worker"]);
    worker.ok(&["swarm", "join", "--token", token.trim(), "10.77.0.1:3377"]);
    manager.ok(&["network", "create", "-d", "overlay", "--attachable", "--ipv6", "--opt", "encrypted=false", "wide"]);
    // The worker takes part in no overlay network.
    worker.ok(&["network", "create", "--ipv6", "near"]);
    let containers = [(manager, "wide"), (manager, "bridge"), (worker, "near")].map(|(host, network)| {
        host.ok(&["run", "-d", "--name", network, "--network", network, "skep/whoami"]);
        pid_of(host, network)
    });
    let [overlay, bridge, on_worker] = containers;
    let ports = [("tcp", 3377), ("udp", 7946), ("udp", 5789), ("udp", 5790)];
    let await_refusal = |pid, address: &str| {
        for (protocol, port) in ports {
            let to = SocketAddr::new(address.parse().unwrap(), port);
            assert!(!is_refused(outsider.holder_pid(), protocol, to), "{to}/{protocol} is open");
            wait_until("the container is refused", LIMIT, || {
                (is_refused(pid, protocol, to), format!("{to}/{protocol}"))
            });
        }
    };
    for pid in containers {
        await_refusal(pid, "10.77.0.1");
    }
    await_refusal(on_worker, "10.78.0.1");
    assert!(manager.exec("ip", &["addr", "add", "10.77.0.101/24", "dev", "eth0"]).success);
    await_refusal(on_worker, "10.77.0.101");
    let refused = manager.fails(&["service", "create", "-d", "-p", "5790:80/udp", "skep/whoami"]);
    assert!(refused.contains("is used by the cluster"), "{refused}");
    for (pid, to) in [(overlay, "[fd77::1]:7946"), (on_worker, "[fd77::1]:5789"), (overlay, "10.78.0.2:7946")] {
        assert!(is_refused(pid, "udp", to.parse().unwrap()), "{to}");
    }

    // The same ports of other hosts, and published ports with these numbers, stay reachable.
    let _listeners = outsider.within_network(|| (TcpListener::bind("0.0.0.0:3377").unwrap(), listen(7946)));
    worker.ok(&["run", "-d", "--name", "web", "-p", "7946:3377", "-p", "17946:7946/udp", "skep/whoami"]);
    let _published =
        within_network_of(pid_of(worker, "web"), || (TcpListener::bind("0.0.0.0:3377").unwrap(), listen(7946)));
    for pid in containers {
        for (protocol, to) in [
            ("tcp", "10.77.0.3:3377"),
            ("udp", "10.77.0.3:7946"),
            ("tcp", "10.77.0.2:7946"),
            ("udp", "10.77.0.2:17946"),
        ] {
            assert!(!is_refused(pid, protocol, to.parse().unwrap()), "{to}/{protocol}");
        }
    }

    // The rules return after a firewall has deleted them, even without a manager.
    let to_manager = "10.77.0.1:5789".parse().unwrap();
    [manager, worker].into_iter().for_each(Host::stop_daemon);
    assert!(worker.exec("nft", &["delete table ip skep_cluster"]).success);
    assert!(is_refused(bridge, "udp", to_manager) && !is_refused(on_worker, "udp", to_manager));
    worker.start_daemon();
    wait_until("the rules are restored", LIMIT, || (is_refused(on_worker, "udp", to_manager), String::new()));
    worker.ok(&["swarm", "leave"]);
    assert!(!is_refused(on_worker, "udp", to_manager));
}
