//! Compares the routing mesh with HAProxy and with direct connections.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, LIMIT, TestCluster, wait_until, within_network_of};
use socket2::{Domain, Protocol, Socket, Type};

use super::overlay::{DEBIAN_BUILD, HOST_ADDRS, WireguardGo, busy_seconds, pid_of, two_hosts};
use super::report;
use crate::results::{SKEP, Unit, record};

/// Port of the service in the routing mesh. Its task runs on the second host, and clients connect
/// to the first.
const MESH_PORT: u16 = 8080;
const DIRECT_PORT: u16 = 8000;
const PROXY_PORT: u16 = 8081;
/// UDP port of a server that runs directly on the second host.
const FLOWS_PORT: u16 = 8082;

pub(crate) fn mesh() {
    let cluster = two_hosts(Host::start_daemon);
    let first = cluster.host(1);
    // HAProxy needs many local ports for its connections to the backend. These are the usual
    // settings for a proxy. The range excludes the ports from 20000 that `reused_ports` binds.
    for setting in ["net.ipv4.ip_local_port_range=22000 65535", "net.ipv4.tcp_tw_reuse=1"] {
        assert!(first.exec("sysctl", &["-qw", setting]).success, "{setting}");
    }
    first_responses(&cluster);
    first.ok(&[&CREATE_ON_SECOND_HOST[..], &["--name", "direct", "--network", "host", "skep/whoami"]].concat());
    first.await_replicas("direct", "1/1");
    proxy(first);
    publish(first);
    measure(first, "encrypted");
    flows(&cluster);
    // Measure the mesh without encryption, too, because HAProxy and direct connections have none.
    first.ok(&["service", "rm", "mesh"]);
    wait_until("the ingress network can be removed", LIMIT, || {
        let ran = first.run(&["network", "rm", "ingress"]);
        (ran.success, ran.stderr)
    });
    first.ok(&["network", "create", "--ingress", "--opt", "encrypted=false", "open"]);
    publish(first);
    measure(first, "not encrypted");
}

fn publish(host: &Host) {
    let published = ["--name", "mesh", "--publish", "8080:8000", "--publish", "8080:8000/udp", "skep/whoami"];
    host.ok(&[&CREATE_ON_SECOND_HOST[..], &published].concat());
    host.await_replicas("mesh", "1/1");
    let to = SocketAddr::new(HOST_ADDRS[0].parse().expect("an address"), MESH_PORT);
    host.within_network(|| {
        while exchange_http(&mut connect(to, None)).is_none() {
            std::thread::sleep(Duration::from_millis(20));
        }
    });
}

const CREATE_ON_SECOND_HOST: [&str; 5] = ["service", "create", "-d", "--constraint", "node.hostname==n2"];

fn measure(first: &Host, encryption: &str) {
    let paths = [
        ("directly to the task", format!("{}:{DIRECT_PORT}", HOST_ADDRS[1])),
        (SKEP, format!("{}:{MESH_PORT}", HOST_ADDRS[0])),
        ("HAProxy, not encrypted", format!("{}:{PROXY_PORT}", HOST_ADDRS[0])),
    ];
    // The second command-line argument selects measurements by name prefix, for profiling.
    let only = std::env::args().nth(2).unwrap_or_default();
    let paths: Vec<_> = paths.into_iter().filter(|(name, _)| name.starts_with(&only)).collect();
    for (name, to) in &paths {
        let to = to.parse().expect("an address");
        let mut times = first.within_network(|| reused_ports(to));
        times.sort();
        let millis = |at: usize| times[at].as_secs_f64() * 1e3;
        println!(
            "5,000 connections from 1,000 ports, {name:<21} median {:.2} ms, worst {:.2} ms",
            millis(times.len() / 2),
            millis(times.len() - 1)
        );
    }
    for (kind, header) in [("new connections", "Connection: close"), ("requests", "Connection: keep-alive")] {
        connections(first, &paths, &format!("{kind} per second to a published port, {encryption}"), header);
    }
}

/// Measures the time from the creation of a service to the first response through a node that does
/// not run its task.
fn first_responses(cluster: &TestCluster) {
    const ROUNDS: usize = 10;
    let first = cluster.host(1);
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let start = Instant::now();
        let args = "service create -d --name quick --publish 8080:8000 --constraint node.hostname==n2 skep/whoami";
        first.ok(&args.split(' ').collect::<Vec<_>>());
        let to = SocketAddr::new(HOST_ADDRS[0].parse().expect("an address"), MESH_PORT);
        first.within_network(|| {
            while exchange_http(&mut connect(to, None)).is_none() {
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        times.push(start.elapsed());
        first.ok(&["service", "rm", "quick"]);
        cluster.await_no_container();
    }
    report("service create to the first response through another node", times);
}

/// Measures HTTP requests per second. `header` decides whether each has a new connection.
fn connections(from: &Host, paths: &[(&str, String)], what: &str, header: &str) {
    const ROUNDS: usize = 5;
    let mut measured = vec![Vec::new(); paths.len()];
    for _ in 0..ROUNDS {
        for ((_, to), measured) in paths.iter().zip(&mut measured) {
            let url = format!("http://{to}/");
            let ran = from.exec("wrk", &["-t1", "-c16", "-d2s", "--latency", "-H", header, &url]);
            let word = |label: &str| {
                let line = ran.stdout.lines().find(|line| line.trim_start().starts_with(label));
                line.and_then(|line| line.split_whitespace().nth(1)).map(str::to_owned).unwrap_or_default()
            };
            let rate: f64 = word("Requests/sec:").parse().unwrap_or_else(|_| panic!("wrk (bootstrap bench): {ran:?}"));
            measured.push((rate, word("99%")));
        }
    }
    for ((name, _), mut measured) in paths.iter().zip(measured) {
        measured.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (rate, p99) = &measured[ROUNDS / 2];
        record(what, name, *rate, Unit::PerSecond);
        println!("  99th percentile: {p99}");
    }
}

/// Measures new UDP flows per second. Like a QUIC handshake, each flow uses a new port and
/// exchanges two full datagrams.
fn flows(cluster: &TestCluster) {
    const ROUNDS: usize = 5;
    let (first, second) = (cluster.host(1), cluster.host(2));
    let _tunnel = WireguardGo::start(cluster, &DEBIAN_BUILD);
    let on_host = second.holder_pid();
    let in_task = pid_of(second, "mesh").parse().expect("a PID");
    let paths = [
        ("direct", on_host, HOST_ADDRS[1], FLOWS_PORT),
        ("the mesh, encrypted", in_task, HOST_ADDRS[0], MESH_PORT),
        ("direct through wireguard-go", on_host, "10.99.0.2", FLOWS_PORT),
    ];
    for (server, port) in [(on_host, FLOWS_PORT), (in_task, DIRECT_PORT)] {
        let socket = within_network_of(server, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).expect("a free port"));
        std::thread::spawn(move || {
            let mut buffer = [0; 2048];
            while let Ok((len, from)) = socket.recv_from(&mut buffer) {
                // Ignore send errors, because the client may have exited.
                drop(socket.send_to(&buffer[..len], from));
            }
        });
    }
    let mut measured = vec![Vec::new(); paths.len()];
    for _ in 0..ROUNDS {
        for ((_, _, address, port), measured) in paths.iter().zip(&mut measured) {
            let to = SocketAddr::new(address.parse().expect("an address"), *port);
            measured.push(first.within_network(|| flows_to(to)));
        }
    }
    for ((name, ..), mut measured) in paths.iter().zip(measured) {
        measured.sort_by(|a, b| a.rate.total_cmp(&b.rate));
        let FlowStats { rate, p99, cpu, .. } = measured[ROUNDS / 2];
        let lost: usize = measured.iter().map(|flows| flows.lost).sum();
        println!(
            "new UDP flows, {name:<44} median {rate:.0} per second, p99 {:.2} ms, {:.0} CPU µs per flow, {lost} lost, of {ROUNDS}",
            p99.as_secs_f64() * 1e3,
            cpu * 1e6
        );
    }
}

/// The result of measuring UDP flows for one second.
#[derive(Clone, Copy)]
struct FlowStats {
    rate: f64,
    p99: Duration,
    /// CPU seconds of the whole machine per flow.
    cpu: f64,
    lost: usize,
}

fn flows_to(to: SocketAddr) -> FlowStats {
    const CLIENTS: usize = 16;
    const DURATION: Duration = Duration::from_secs(1);
    let (start, busy) = (Instant::now(), busy_seconds());
    let flow = || {
        let flow_start = Instant::now();
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        socket.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
        socket.connect(to).ok()?;
        let mut datagram = [1; 1200];
        for _ in 0..2 {
            socket.send(&datagram).ok()?;
            socket.recv(&mut datagram).ok()?;
        }
        Some(flow_start.elapsed())
    };
    let client = || {
        let mut times = Vec::new();
        while start.elapsed() < DURATION {
            times.push(flow());
        }
        times
    };
    let all: Vec<Option<Duration>> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        clients.into_iter().flat_map(|client| client.join().expect("no client panics")).collect()
    });
    let (seconds, busy) = (start.elapsed().as_secs_f64(), busy_seconds() - busy);
    let mut times: Vec<Duration> = all.iter().flatten().copied().collect();
    times.sort();
    let count = times.len().max(1);
    let p99 = times.get(count * 99 / 100).copied().unwrap_or_default();
    FlowStats { rate: times.len() as f64 / seconds, p99, cpu: busy / count as f64, lost: all.len() - times.len() }
}

fn proxy(host: &Host) {
    let file = host.dir().join("haproxy.cfg");
    let text = format!(
        "global\n  nbthread 2\n  maxconn 4000\ndefaults\n  mode tcp\n  timeout connect 5s\n  timeout client 30s\n  \
         timeout server 30s\nfrontend in\n  bind :{PROXY_PORT}\n  default_backend out\nbackend out\n  server one {}:{}\n",
        HOST_ADDRS[1], DIRECT_PORT
    );
    std::fs::write(&file, text).expect("the host's directory is writable");
    host.spawn("haproxy", &["-f", &file.display().to_string()]);
    let to = SocketAddr::new(HOST_ADDRS[0].parse().expect("an address"), PROXY_PORT);
    host.within_network(|| {
        while exchange_http(&mut connect(to, None)).is_none() {
            std::thread::sleep(Duration::from_millis(20));
        }
    });
}

/// Opens a connection from the local port `from`, or from any port.
fn connect(to: SocketAddr, from: Option<u16>) -> Option<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP)).ok()?;
    if let Some(port) = from {
        socket.set_reuse_address(true).ok()?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into()).ok()?;
    }
    socket.connect_timeout(&to.into(), Duration::from_secs(5)).ok()?;
    Some(socket.into())
}

/// Sends a request and returns the full response.
fn exchange_http(stream: &mut Option<TcpStream>) -> Option<String> {
    let stream = stream.as_mut()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    response.contains("Hostname:").then_some(response)
}

/// Measures many connections from a client that reuses 1,000 local ports, and returns the duration
/// of each.
fn reused_ports(to: SocketAddr) -> Vec<Duration> {
    let measure_connection = |number: u16| {
        let start = Instant::now();
        let response = exchange_http(&mut connect(to, Some(20_000 + number % 1000)));
        assert!(response.is_some(), "connection {number} to {to} gets no response");
        start.elapsed()
    };
    (0..5000).map(measure_connection).collect()
}
