//! Tests the traffic between tasks on different nodes, with and without encryption, various MTUs and
//! changing keys.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, skip, wait_until, within_network_of};

use crate::readiness::{await_addresses, await_diagnosis, await_response};

/// Returns the PID of the host's container whose name starts with `task`.
pub(crate) fn pid_of(host: &Host, task: &str) -> u32 {
    let found = host.running().into_iter().find(|(name, _)| name.starts_with(task));
    u32::try_from(found.unwrap_or_else(|| panic!("{task} is not on {}", host.name())).1).unwrap()
}

/// Sends a large datagram and a TCP stream from one container to another. Panics unless both arrive
/// unchanged.
pub(crate) fn assert_data_arrives(from: u32, to: u32, address: IpAddr) {
    assert_datagram_arrives(from, to, address);
    assert_stream_arrives(from, to, address);
}

fn large_payload() -> Vec<u8> {
    (0..60_000u32).map(|n| n.to_le_bytes()[0]).collect()
}

fn assert_datagram_arrives(from: u32, to: u32, address: IpAddr) {
    let large = large_payload();
    let receiver = within_network_of(to, || UdpSocket::bind("[::]:0").unwrap());
    receiver.set_read_timeout(Some(LIMIT)).unwrap();
    let target = (address, receiver.local_addr().unwrap().port());
    let any = SocketAddr::new(if address.is_ipv4() { [0; 4].into() } else { [0; 16].into() }, 0);
    within_network_of(from, || UdpSocket::bind(any).unwrap().send_to(&large, target).unwrap());
    let mut received = vec![0; 65_536];
    let len = receiver.recv(&mut received).expect("the fragmented datagram arrives");
    assert!(received[..len] == large, "the datagram is unchanged");
}

fn assert_stream_arrives(from: u32, to: u32, address: IpAddr) {
    let listener = within_network_of(to, || TcpListener::bind("[::]:0").unwrap());
    let port = listener.local_addr().unwrap().port();
    let bulk: Vec<u8> = large_payload().into_iter().cycle().take(20 << 20).collect();
    let sent = bulk.clone();
    let sender = std::thread::spawn(move || {
        within_network_of(from, || TcpStream::connect((address, port)).unwrap().write_all(&sent))
    });
    let (mut stream, _) = listener.accept().unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let mut received = Vec::new();
    stream.read_to_end(&mut received).expect("the stream arrives");
    sender.join().unwrap().unwrap();
    assert!(received == bulk, "the stream is unchanged");
}

/// Exchanges datagrams every few milliseconds for `secs` seconds, and calls `action` after 2 s.
/// Panics if a datagram is lost. Returns the duration of the slowest exchange.
fn exchange_without_loss(flow: &Flow, secs: u64, action: impl FnOnce() + Send) -> Duration {
    std::thread::scope(|scope| {
        let action = scope.spawn(|| {
            std::thread::sleep(Duration::from_secs(2));
            action();
        });
        let (start, mut slowest) = (Instant::now(), Duration::ZERO);
        while start.elapsed() < Duration::from_secs(secs) || !action.is_finished() {
            let sent_at = start.elapsed();
            flow.exchange().unwrap_or_else(|error| panic!("the exchange at {sent_at:?} failed: {error}"));
            slowest = slowest.max(start.elapsed().saturating_sub(sent_at));
            std::thread::sleep(Duration::from_millis(5));
        }
        slowest
    })
}

#[test]
fn large_datagrams_and_streams_arrive_with_any_mtu() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (first, second) = (cluster.host(1), cluster.host(2));
    for (mtu, encrypted) in [(1500, true), (9000, true), (1500, false), (9000, false), (1280, true), (1280, false)] {
        cluster.set_mtu(mtu);
        cluster.hosts().for_each(Host::start_daemon);
        cluster.form_swarm(1);
        first.ok(&["network", "create", "-d", "overlay", "--ipv6", "--opt", &format!("encrypted={encrypted}"), "wide"]);
        first.ok(&["service", "create", "-d", "--name", "a", "--mode", "global", "--network", "wide", "skep/whoami"]);
        first.await_replicas("a", "2/2");
        let link = first.inside("a", &["ip", "-o", "link", "show", "eth0"]);
        let container_mtu =
            link.split_once("mtu ").and_then(|(_, rest)| rest.split(' ').next()?.parse::<u32>().ok()).unwrap();
        assert_eq!(container_mtu, (mtu - 80).max(1280), "MTU {mtu}, encrypted {encrypted}");
        let addresses = second.inside("a", &["hostname", "-I"]);
        let addresses: Vec<IpAddr> = addresses.split_whitespace().map(|text| text.parse().unwrap()).collect();
        assert_eq!(addresses.len(), 2, "one IPv4 and one IPv6 address: {addresses:?}");
        for address in addresses {
            assert_data_arrives(pid_of(first, "a"), pid_of(second, "a"), address);
        }
        for host in [second, first] {
            host.ok(&["swarm", "leave", "--force"]);
            host.stop_daemon();
        }
    }
}

#[test]
fn key_rotation_loses_no_packets() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (first, second) = (cluster.host(1), cluster.host(2));
    cluster.hosts().for_each(|host| host.start_daemon_with(&["--overlay-key-period", "6s"]));
    cluster.form_swarm(1);
    first.ok(&["network", "create", "-d", "overlay", "wide"]);
    first.ok(&["service", "create", "-d", "--name", "a", "--mode", "global", "--network", "wide", "skep/whoami"]);
    first.await_replicas("a", "2/2");
    let flow = Flow::between(pid_of(first, "a"), pid_of(second, "a"), addresses_of(second, "a")[0]);
    let keys = || cluster.hosts().map(|host| std::fs::read(host.data().join("swarm/overlay.key")).unwrap()).collect();
    let before: Vec<Vec<u8>> = keys();

    let slowest = exchange_without_loss(&flow, 20, || ());
    // WireGuard repeats a failed handshake after 5 s.
    assert!(slowest < Duration::from_secs(4), "a datagram waited {slowest:?} for a handshake");
    let after: Vec<Vec<u8>> = keys();
    for (before, after) in before.iter().zip(&after) {
        assert!(after.chunks(32).all(|key| key != &before[..32]), "every node has rotated its key");
    }
    let diagnosis = await_diagnosis(first);
    assert!(!diagnosis.contains("public key differs"), "{diagnosis}");
}

#[test]
fn upgraded_daemon_replaces_the_data_path_and_keeps_connections() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    create_global_service(first, "a", "wide", &[]);
    let data_path = format!("datapath {}/", second.dir().display());
    let data_path_pid = || second.exec("pgrep", &["-f", &data_path]).stdout;
    let address = addresses_of(second, "a")[0];
    let listener = within_network_of(pid_of(second, "a"), || TcpListener::bind("0.0.0.0:0").unwrap());
    let port = listener.local_addr().unwrap().port();
    let mut client = within_network_of(pid_of(first, "a"), || TcpStream::connect((address, port)).unwrap());
    let (mut server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    for is_upgrade in [false, true] {
        let starts = || second.log().matches("overlay packet forwarding is ready").count();
        let (pid_before, starts_before) = (data_path_pid(), starts());
        second.stop_daemon();
        if is_upgrade {
            second.upgrade();
        }
        second.start_daemon();
        wait_until("the data path is up", Duration::from_secs(20), || (starts() > starts_before, second.log()));
        assert_eq!(data_path_pid() != pid_before, is_upgrade);
        client.write_all(b"still here").unwrap();
        let mut received = [0; 10];
        server.read_exact(&mut received).expect("the connection survives the restart");
        assert_eq!(&received, b"still here");
    }

    // Without the process, nothing for another node leaves the overlay. The host would refuse this connection.
    let (sender, remote) = (pid_of(second, "a"), addresses_of(first, "a")[0]);
    second.stop_daemon();
    assert!(second.exec("ip", &["address", "add", &format!("{remote}/32"), "dev", "lo"]).success);
    assert!(second.exec("pkill", &["-KILL", "-f", &data_path]).success);
    let netns = format!("--net={}/run/overlay/netns", second.dir().display());
    wait_until("the TAP device is gone", Duration::from_secs(20), || {
        let devices = second.exec("nsenter", &[&netns, "ip", "link", "show", "type", "tun"]);
        (devices.success && devices.stdout.is_empty(), format!("{devices:?}"))
    });
    let connected =
        within_network_of(sender, || TcpStream::connect_timeout(&(remote, 9).into(), Duration::from_secs(1)));
    assert_eq!(connected.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
}

#[test]
fn data_arrives_through_parallel_queues() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (first, second) = (cluster.host(1), cluster.host(2));
    for (host, queues) in [(first, "3"), (second, "2")] {
        host.start_daemon_with(&["--data-path-queues", queues]);
    }
    cluster.form_swarm(1);
    create_global_service(first, "a", "wide", &[]);
    let pids = [pid_of(first, "a"), pid_of(second, "a")];
    let addresses = [addresses_of(first, "a")[0], addresses_of(second, "a")[0]];
    // TCP retries until the tunnel is open, whereas a datagram would be lost.
    assert_stream_arrives(pids[0], pids[1], addresses[1]);
    // Do not send datagrams together with streams, which fill the queues until packets are dropped.
    let checks: [fn(u32, u32, IpAddr); 2] = [assert_datagram_arrives, assert_stream_arrives];
    for check in checks {
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(move || check(pids[0], pids[1], addresses[1]));
                scope.spawn(move || check(pids[1], pids[0], addresses[0]));
            }
        });
    }
}

/// Creates a network and a global service in it. Waits until each node runs a task.
pub(crate) fn create_global_service(manager: &Host, name: &str, network: &str, options: &[&str]) {
    manager.ok(&[&["network", "create", "-d", "overlay", "--attachable"], options, &[network]].concat());
    manager.ok(&["service", "create", "-d", "--name", name, "--mode", "global", "--network", network, "skep/whoami"]);
    let nodes = manager.ok(&["node", "ls", "-q"]).lines().count();
    manager.await_replicas(name, &format!("{nodes}/{nodes}"));
}

pub(crate) fn addresses_of(host: &Host, container: &str) -> Vec<IpAddr> {
    host.inside(container, &["hostname", "-I"]).split_whitespace().map(|text| text.parse().unwrap()).collect()
}

/// Returns how many packets have passed the firewall rules in a host's overlay namespace since the
/// first call.
fn packets_seen_by_rules(host: &Host) -> u64 {
    let netns = format!("--net={}", host.dir().join("run/overlay/netns").display());
    let nft = |words: &str| host.exec("nsenter", &[&netns, "nft", words]);
    if !nft("list table inet seen").success {
        let chain = "add chain inet seen passing { type filter hook forward priority 10; }";
        assert!(nft(&format!("add table inet seen; {chain}; add rule inet seen passing counter")).success);
    }
    let table = nft("list table inet seen").stdout;
    let count = table.split("packets ").nth(1).and_then(|rest| rest.split(' ').next());
    count.unwrap_or_else(|| panic!("no packet count: {table}")).parse().unwrap()
}

/// Waits until connection tracking in a host's overlay namespace has no established connections.
fn await_no_open_connections(host: &Host) {
    let netns = format!("--net={}", host.dir().join("run/overlay/netns").display());
    wait_until("connection tracking has no established connections", LIMIT, || {
        let connections = host.exec("nsenter", &[&netns, "cat", "/proc/net/nf_conntrack"]).stdout;
        (!connections.contains("ESTABLISHED"), connections)
    });
}

/// Returns whether the kernel supports forwarding overlay packets with eBPF. Prints a message if
/// not.
fn has_fast_path(host: &Host) -> bool {
    let diagnosis = await_diagnosis(host);
    let has = diagnosis.contains("packets of known flows take the fast path");
    if !has {
        assert!(diagnosis.contains("this kernel has no fast path"), "{diagnosis}");
        skip("this kernel has no fast path between containers");
    }
    has
}

#[test]
fn traffic_between_nodes_uses_the_fast_path_while_daemons_run() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    // Use a long heartbeat period, so that tasks are not replaced while the test restarts daemons.
    first.ok(&["swarm", "update", "--dispatcher-heartbeat", "30s"]);
    for (name, encrypted) in [("hidden", true), ("open", false)] {
        create_global_service(first, name, name, &["--ipv6", "--opt", &format!("encrypted={encrypted}")]);
        if !has_fast_path(first) {
            return;
        }
        let (from, to) = (pid_of(first, name), pid_of(second, name));
        for address in addresses_of(second, name) {
            let count_packets = || {
                let before = [packets_seen_by_rules(first), packets_seen_by_rules(second)];
                assert_data_arrives(from, to, address);
                [packets_seen_by_rules(first) - before[0], packets_seen_by_rules(second) - before[1]]
            };
            let fast = count_packets();
            cluster.hosts().for_each(await_no_open_connections);
            assert!(fast.iter().all(|&count| count < 60), "{name}, {address}: rules saw {fast:?} packets");
            first.kill_daemon();
            let [slow, still_fast] = count_packets();
            assert!(slow > 200 && still_fast < 60, "{name}, {address}: rules saw {slow} and {still_fast} packets");
            first.start_daemon();
            wait_until("the fast path is used again", Duration::from_secs(20), || {
                let counts = count_packets();
                (counts.iter().all(|&count| count < 60), format!("{counts:?}"))
            });
        }
        // The container's interface statistics include packets forwarded by the eBPF fast path.
        let links = second.inside(name, &["cat", "/proc/net/dev"]);
        let received = links.lines().find_map(|line| line.trim().strip_prefix("eth0:")).unwrap_or_default();
        let received: u64 = received.split_whitespace().next().map_or(0, |bytes| bytes.parse().unwrap());
        assert!(received > 120 << 20, "{links}");
    }
    let flow = Flow::between(pid_of(first, "open"), pid_of(second, "open"), addresses_of(second, "open")[0]);
    let restart = |host: &Host| {
        host.kill_daemon();
        host.start_daemon();
    };
    exchange_without_loss(&flow, 12, || cluster.hosts().for_each(restart));
}

/// Opens a UDP socket in a container.
fn socket_of(pid: u32, port: u16) -> UdpSocket {
    within_network_of(pid, || UdpSocket::bind(("0.0.0.0", port)).unwrap())
}

/// Waits for a datagram and returns its sender. `what` names the datagram in errors.
fn receive(socket: &UdpSocket, limit: Duration, what: &str) -> std::io::Result<SocketAddr> {
    socket.set_read_timeout(Some(limit))?;
    loop {
        match socket.recv_from(&mut [0; 16]) {
            Ok((_, sender)) => return Ok(sender),
            // The kernel does not restart an interrupted call on a socket that has a timeout.
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(std::io::Error::new(error.kind(), format!("no {what} arrived: {error}"))),
        }
    }
}

/// The time to wait for a datagram that may be dropped.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// A UDP client and server in containers on two nodes. The eBPF fast path has learned their flow.
struct Flow {
    client: UdpSocket,
    server: UdpSocket,
    to: SocketAddr,
}

impl Flow {
    fn between(from: u32, to: u32, address: IpAddr) -> Self {
        let (client, server) = (socket_of(from, 0), socket_of(to, 0));
        let to = SocketAddr::new(address, server.local_addr().unwrap().port());
        let flow = Self { client, server, to };
        for _ in 0..5 {
            flow.exchange().unwrap();
        }
        flow
    }

    fn exchange(&self) -> std::io::Result<SocketAddr> {
        self.exchange_within(LIMIT)
    }

    fn exchange_within(&self, limit: Duration) -> std::io::Result<SocketAddr> {
        self.client.send_to(b"question", self.to)?;
        let client = receive(&self.server, limit, "question")?;
        self.server.send_to(b"answer", client)?;
        receive(&self.client, limit, "answer")?;
        Ok(client)
    }

    /// Sends a datagram to the server from `source_ip` and the client's port. Returns the result of
    /// the server's receive call.
    fn send_forged(&self, source_ip: IpAddr) -> std::io::Result<usize> {
        let source = SocketAddr::new(source_ip, self.client.local_addr().unwrap().port());
        UdpSocket::bind(source).unwrap().send_to(b"forged", self.to)?;
        self.server.set_read_timeout(Some(DROP_TIMEOUT))?;
        self.server.recv(&mut [0; 16])
    }
}

#[test]
fn forged_packets_cannot_use_a_known_flow() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    create_global_service(first, "open", "open", &["--opt", "encrypted=false"]);
    create_global_service(first, "hidden", "hidden", &[]);
    first.ok(&["run", "-d", "--name", "forger", "--network", "open", "skep/whoami"]);
    if !has_fast_path(first) {
        return;
    }
    let flow = |name: &str| {
        let address = addresses_of(second, name)[0];
        let flow = Flow::between(pid_of(first, name), pid_of(second, name), address);
        (flow, addresses_of(first, name)[0])
    };
    let (open, client) = flow("open");
    let before = packets_seen_by_rules(first);
    open.exchange().unwrap();
    assert_eq!(packets_seen_by_rules(first), before, "the flow is known");
    // Another container in the same network takes over the client's address and port.
    let _ = first.inside("forger", &["ip", "addr", "add", &format!("{client}/32"), "dev", "eth0"]);
    let forged = within_network_of(pid_of(first, "forger"), || open.send_forged(client));
    assert!(forged.is_err(), "a forged datagram from another container has arrived: {forged:?}");
    open.exchange().unwrap();

    // Send packets for the encrypted network over VXLAN instead of the tunnel. The other node must
    // drop them. As a control, the same forgery must succeed in the unencrypted network.
    let (hidden, hidden_client) = flow("hidden");
    let netns = format!("--net={}", first.dir().join("run/overlay/netns").display());
    let ip = |words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        let ran = first.exec("nsenter", &[&[netns.as_str(), "ip"], words.as_slice()].concat());
        assert!(ran.success, "{words:?}: {ran:?}");
        ran.stdout
    };
    let routes = ip("route show dev vxlan0");
    let hop = routes.split_once("via ").and_then(|(_, rest)| rest.split(' ').next()).unwrap();
    ip(&format!("route add {} via {hop} dev vxlan0 onlink", hidden.to.ip()));
    for address in [client, hidden_client] {
        ip(&format!("addr add {address}/32 dev lo"));
    }
    let arrived = first.within_overlay(|| open.send_forged(client));
    assert!(arrived.is_ok(), "an unencrypted datagram should arrive in the unencrypted network: {arrived:?}");
    let forged = first.within_overlay(|| hidden.send_forged(hidden_client));
    assert!(forged.is_err(), "a datagram from outside the tunnel was accepted: {forged:?}");
}

#[test]
fn known_flow_follows_its_address_to_another_node() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    let first = cluster.host(1);
    for (name, encrypted) in [("hidden", true), ("open", false)] {
        create_global_service(first, name, name, &["--opt", &format!("encrypted={encrypted}")]);
        let client = socket_of(pid_of(first, name), 0);
        let mut address = None;
        for number in [2, 3, 2] {
            let host = cluster.host(number);
            let ip_flag = address.map(|address: IpAddr| format!("--ip={address}"));
            let run = ["run", "-d", "--name", "moving", "--network", name];
            // The previous node releases the address in the background, after `rm` has returned.
            wait_until("the address is free", LIMIT, || {
                let ran = host.run(&[&run[..], ip_flag.as_deref().as_slice(), &["skep/whoami"]].concat());
                if !ran.success {
                    assert!(ran.stderr.contains(&format!("of network {name} is in use")), "{ran:?}");
                    drop(host.run(&["rm", "-f", "moving"]));
                }
                (ran.success, ran.stderr)
            });
            let to = *address.get_or_insert_with(|| addresses_of(host, "moving")[0]);
            let client = client.try_clone().unwrap();
            let server = socket_of(pid_of(host, "moving"), 7000);
            let flow = Flow { client, server, to: SocketAddr::new(to, 7000) };
            wait_until("every node knows the container's new location", Duration::from_secs(10), || {
                let response = flow.exchange_within(DROP_TIMEOUT);
                (response.is_ok(), format!("{name} on {}: {response:?}", host.name()))
            });
            for _ in 0..5 {
                flow.exchange().unwrap_or_else(|error| panic!("{name} on {}: {error}", host.name()));
            }
            host.ok(&["rm", "-f", "moving"]);
        }
    }
}

#[test]
fn one_client_port_can_connect_to_both_addresses_of_a_task() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let (first, second) = (cluster.host(1), cluster.host(2));
    create_global_service(first, "a", "open", &["--opt", "encrypted=false"]);
    first.ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "b",
        "--network",
        "open",
        "--constraint",
        "node.hostname==n2",
        "skep/whoami",
    ]);
    first.await_replicas("b", "1/1");
    let virtual_address = await_addresses(first, "a.", "b", 1).pop_first().unwrap();
    await_response("Hostname:", || {
        first.inside("a.", &["curl", "-s", "-m", "3", &format!("http://{virtual_address}:8000/")])
    });
    let own = addresses_of(second, "b")[0].to_string();
    // Connect to the VIP and to the task's address from one source port, then use both in turn.
    // The port is not an ephemeral one, so `curl` cannot have used it.
    let client = pid_of(first, "a");
    let mut streams: Vec<TcpStream> = [virtual_address, own]
        .iter()
        .map(|address| within_network_of(client, || connect_from(20_000, &format!("{address}:8000"))))
        .collect();
    for round in 0..5 {
        for stream in &mut streams {
            stream.set_read_timeout(Some(LIMIT)).unwrap();
            stream.write_all(b"GET / HTTP/1.1\r\nHost: b\r\n\r\n").unwrap();
            let mut response = [0; 4096];
            let len = stream.read(&mut response).unwrap_or_else(|error| panic!("round {round}: {error}"));
            assert!(response[..len].starts_with(b"HTTP/1.1 200"), "round {round}");
        }
    }
}

/// Connects to `to` from the local `port`, which several connections can share.
fn connect_from(port: u16, to: &str) -> TcpStream {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, setsockopt, socket, sockopt};
    let socket = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
    setsockopt(&socket, sockopt::ReuseAddr, &true).unwrap();
    bind(socket.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, port)).unwrap();
    connect(socket.as_raw_fd(), &to.parse::<SockaddrIn>().unwrap()).unwrap();
    TcpStream::from(socket)
}
