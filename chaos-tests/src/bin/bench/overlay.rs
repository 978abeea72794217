//! Compares the data path of overlay networks with wireguard-go.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, TestCluster, within_network_of};

use crate::daemon::measures_baselines;
use crate::results::{SKEP, Unit, record};

/// Addresses of the two hosts on the link between them.
pub(crate) const HOST_ADDRS: [&str; 2] = ["10.97.0.1", "10.97.0.2"];
/// Flags that make iperf3 send datagrams of 1,300 bytes as fast as possible.
pub(crate) const UDP_FLAGS: &[&str] = &["-u", "-b", "0", "-l", "1300"];

const WIREGUARD: &str = "WireGuard";
const UNENCRYPTED: &str = "no encryption";
const WIREGUARD_GO: &str = "newest wireguard-go";
const VXLAN: &str = "VXLAN between the hosts";

/// Creates a swarm of two hosts that are connected directly by a veth pair, without a bridge.
/// `start_daemon` is called for each host.
pub(crate) fn two_hosts(start_daemon: impl Fn(&Host)) -> TestCluster {
    let cluster = TestCluster::new(2);
    let (first, second) = (cluster.host(1), cluster.host(2));
    let second_pid = second.holder_pid().to_string();
    let ok = |host: &Host, words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        let ran = host.exec("ip", &words);
        assert!(ran.success, "ip {words:?}: {ran:?}");
    };
    ok(first, &format!("link add wire type veth peer name wire netns {second_pid}"));
    for (host, addr) in cluster.hosts().zip(HOST_ADDRS) {
        ok(host, &format!("addr add {addr}/24 dev wire"));
        ok(host, "link set wire up");
    }
    cluster.hosts().for_each(start_daemon);
    first.ok(&["swarm", "init", "--advertise-addr", HOST_ADDRS[0]]);
    let token = first.ok(&["swarm", "join-token", "-q", "worker"]).trim().to_owned();
    let leader = format!("{}:2377", HOST_ADDRS[0]);
    second.ok(&["swarm", "join", "--token", &token, "--advertise-addr", HOST_ADDRS[1], &leader]);
    cluster
}

/// Measures throughput and round-trip time between hosts and between containers.
///
/// The same is measured for wireguard-go and plain VXLAN. All variants take turns, so that a
/// disturbance on this machine affects them equally.
pub(crate) fn overlay() {
    const ROUNDS: usize = 5;
    let cluster = two_hosts(Host::start_daemon);
    let (first, second) = (cluster.host(1), cluster.host(2));
    for (network, option) in [("green", "encrypted=true"), ("plain", "encrypted=false")] {
        first.ok(&["network", "create", "-d", "overlay", "--opt", option, network]);
        let create = ["service", "create", "-d", "--name", network, "--mode", "global", "--network", network];
        first.ok(&[&create[..], &["skep/whoami"]].concat());
        first.await_replicas(network, "2/2");
    }
    let address_of = |network: &str| {
        let own = Command::new("nsenter").args(["-t", &pid_of(second, network), "-n", "hostname", "-I"]).output();
        String::from_utf8_lossy(&own.expect("hostname runs").stdout).trim().to_owned()
    };
    let _tunnel = WireguardGo::start(&cluster, &NEWEST_BUILD);
    create_vxlan(&cluster);
    let holders = [first.holder_pid().to_string(), second.holder_pid().to_string()];
    let [client_host, server_host] = &holders;
    let hosts = |name, addr: &str| (name, client_host.clone(), server_host.clone(), addr.to_owned());
    let containers = |name, service| (name, pid_of(first, service), pid_of(second, service), address_of(service));
    let mut paths = vec![containers(WIREGUARD, "green"), containers(UNENCRYPTED, "plain")];
    if measures_baselines() {
        paths.extend([hosts(WIREGUARD_GO, "10.96.0.2"), hosts(VXLAN, "10.98.0.2")]);
    }
    let only = std::env::args().nth(2).unwrap_or_default();
    let paths: Vec<_> = paths.into_iter().filter(|(name, ..)| name.starts_with(&only)).collect();
    for server in paths.iter().map(|(_, _, server, _)| server).collect::<std::collections::BTreeSet<_>>() {
        serve_iperf(second, server);
    }
    for (name, client, server, addr) in &paths {
        // Warm up.
        round_trip_times(client, server, addr);
        let mut times = round_trip_times(client, server, addr);
        times.sort();
        record_path("round trip", name, times[times.len() / 2].as_secs_f64(), Unit::Seconds);
    }
    for (kind, args) in [("TCP", [].as_slice()), ("UDP", UDP_FLAGS)] {
        let mut measured = vec![Vec::new(); paths.len()];
        for _ in 0..ROUNDS {
            for ((_, client, _, addr), measured) in paths.iter().zip(&mut measured) {
                // The iperf3 server needs time to listen again after a measurement.
                std::thread::sleep(Duration::from_secs(1));
                measured.push(run_iperf(client, addr, "3", args));
            }
        }
        for ((name, ..), measured) in paths.iter().zip(measured) {
            let median = |mut values: Vec<f64>| {
                values.sort_by(f64::total_cmp);
                values[ROUNDS / 2]
            };
            let rate = median(measured.iter().map(|(rate, _)| *rate).collect());
            let cpu = median(measured.iter().map(|(_, cpu)| *cpu).collect());
            record_path(&format!("one {kind} stream"), name, rate, Unit::GigabitsPerSecond);
            println!("  {cpu:.2} CPU seconds per Gbit");
        }
    }
}

/// Records a figure of one of Skep's paths, or of a baseline for each path that is compared with it.
fn record_path(what: &str, path: &str, value: f64, unit: Unit) {
    for (own, baseline) in [(WIREGUARD, WIREGUARD_GO), (UNENCRYPTED, VXLAN)] {
        if path == own || path == baseline {
            record(&format!("{what}, {own}"), if path == own { SKEP } else { baseline }, value, unit);
        }
    }
}

/// Returns the PID of the container that runs `service` on a host.
pub(crate) fn pid_of(host: &Host, service: &str) -> String {
    let found = host.running().into_iter().find(|(name, _)| name.starts_with(service));
    found.expect("the service runs on this host").1.to_string()
}

pub(crate) fn serve_iperf(host: &Host, namespace: &str) {
    let file = host.dir().join(format!("iperf-{namespace}")).display().to_string();
    let args = ["-t", namespace, "-n", "iperf3", "-s", "-D", "-I", &file];
    let started = Command::new("nsenter").args(args).status();
    assert!(
        started.is_ok_and(|status| status.success()),
        "cannot start the iperf3 server (scripts/bootstrap bench installs it)"
    );
}

/// Sends one iperf3 stream. Returns the received Gbit/s, and the CPU seconds of the whole machine
/// per Gbit.
pub(crate) fn run_iperf(namespace: &str, addr: &str, seconds: &str, args: &[&str]) -> (f64, f64) {
    let before = busy_seconds();
    let args = [&["-t", namespace, "-n", "iperf3", "-c", addr, "-t", seconds, "-J"], args].concat();
    let output = Command::new("nsenter").args(args).output().expect("iperf3 runs");
    let busy = busy_seconds() - before;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("iperf3 prints JSON");
    let end = &report["end"];
    let received = if end["sum_received"]["bytes"].is_null() { &end["sum"] } else { &end["sum_received"] };
    let number = |value: &serde_json::Value| value.as_f64();
    // Older versions of iperf3 have no `sum_received` for UDP, and `sum` includes lost datagrams.
    let lost_percent = number(&end["sum"]["lost_percent"]).filter(|_| end["sum_received"]["bytes"].is_null());
    let arrived = 1.0 - lost_percent.unwrap_or(0.0) / 100.0;
    let measured = number(&received["bits_per_second"]).zip(number(&received["bytes"]));
    let (rate, bytes) = measured.unwrap_or_else(|| panic!("no rate to {addr}: {report}"));
    (rate * arrived / 1e9, busy / (bytes * arrived * 8.0 / 1e9))
}

/// Returns the round-trip times of single bytes over one TCP connection.
pub(crate) fn round_trip_times(client: &str, server: &str, addr: &str) -> Vec<Duration> {
    const COUNT: usize = 10_000;
    let pid = |text: &str| text.parse().expect("a PID");
    let listener = within_network_of(pid(server), || TcpListener::bind(("0.0.0.0", 0)).expect("a port is free"));
    let port = listener.local_addr().expect("it is bound").port();
    let echo = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("the client connects");
        stream.set_nodelay(true).expect("TCP supports nodelay");
        let mut byte = [0];
        while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
    });
    let mut stream = within_network_of(pid(client), || TcpStream::connect((addr, port)).expect("the server responds"));
    stream.set_nodelay(true).expect("TCP supports nodelay");
    let mut exchange = || {
        let start = Instant::now();
        let mut byte = [1];
        stream.write_all(&byte).and_then(|()| stream.read_exact(&mut byte)).expect("the server responds");
        start.elapsed()
    };
    let times = (0..COUNT).map(|_| exchange()).collect();
    drop(stream);
    echo.join().expect("the server does not panic");
    times
}

/// Returns the CPU time that all CPUs have used since boot, in seconds.
pub(crate) fn busy_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let line = stat.lines().next().unwrap_or_default();
    let ticks: Vec<f64> = line.split_whitespace().skip(1).filter_map(|text| text.parse().ok()).collect();
    // The fields are user, nice, system, irq and softirq. Idle and iowait are left out.
    [0, 1, 2, 5, 6].iter().filter_map(|&at| ticks.get(at)).sum::<f64>() / 100.0
}

/// Creates a VXLAN link of the kernel between the two hosts, with the addresses 10.98.0.1 and
/// 10.98.0.2.
fn create_vxlan(cluster: &TestCluster) {
    for (own, other) in [(1, 2), (2, 1)] {
        let host = cluster.host(own);
        let script = format!(
            "set -e; ip link add vx{own} type vxlan id 42 dstport 4999 local {} remote {}; \
             ip addr add 10.98.0.{own}/24 dev vx{own}; ip link set vx{own} up mtu 1450",
            HOST_ADDRS[own - 1],
            HOST_ADDRS[other - 1]
        );
        let ran = host.exec("sh", &["-c", &script]);
        assert!(ran.success, "{ran:?}");
    }
}

/// A build of wireguard-go and the settings of its tunnel.
pub(crate) struct WireguardGoBuild {
    program: &'static str,
    device: &'static str,
    /// First three octets of the tunnel's addresses.
    subnet: &'static str,
    port: u16,
}

/// The wireguard-go binary of the installed Debian release.
pub(crate) const DEBIAN_BUILD: WireguardGoBuild =
    WireguardGoBuild { program: "wireguard-go", device: "skepbench", subnet: "10.99.0", port: 51820 };
/// The wireguard-go binary of Debian's newest package, installed by `scripts/bootstrap bench`.
const NEWEST_BUILD: WireguardGoBuild = WireguardGoBuild {
    program: concat!(env!("CARGO_MANIFEST_DIR"), "/../target/newest/wireguard-go"),
    device: "skepnewest",
    subnet: "10.96.0",
    port: 51821,
};

/// A wireguard-go tunnel between the two hosts, whose tunnel addresses end in `.1` and `.2`.
pub(crate) struct WireguardGo {
    device: &'static str,
}

impl WireguardGo {
    pub(crate) fn start(
        cluster: &TestCluster,
        WireguardGoBuild { program, device, subnet, port }: &WireguardGoBuild,
    ) -> Self {
        let tunnel = Self { device };
        tunnel.stop();
        let key = |host: &Host| host.exec("sh", &["-c", "wg genkey"]).stdout.trim().to_owned();
        let keys = [key(cluster.host(1)), key(cluster.host(2))];
        let public = |key: &str| {
            cluster.host(1).exec("sh", &["-c", &format!("echo {key} | wg pubkey")]).stdout.trim().to_owned()
        };
        for (own, other) in [(1, 2), (2, 1)] {
            let (host, peer_addr) = (cluster.host(own), HOST_ADDRS[other - 1]);
            let script = format!(
                "set -e; umask 077; echo {} > {dir}/wg-key; {program} {device}{own}; \
                 for try in 1 2 3 4 5 6 7 8 9 10; do \
                 wg set {device}{own} private-key {dir}/wg-key listen-port {port} peer {} allowed-ips {subnet}.{other}/32 \
                 endpoint {}:{port} && break; sleep 0.2; done; \
                 ip addr add {subnet}.{own}/24 dev {device}{own}; ip link set {device}{own} up mtu 1420",
                keys[own - 1],
                public(&keys[other - 1]),
                peer_addr,
                dir = host.dir().display(),
            );
            let ran = host.exec("sh", &["-c", &script]);
            assert!(ran.success, "{program} (scripts/bootstrap bench installs it): {ran:?}");
        }
        tunnel
    }

    /// Stops the tunnel's processes and removes their sockets. Both would outlive the simulated
    /// hosts.
    fn stop(&self) {
        // `pkill` fails if no tunnel is running.
        drop(Command::new("pkill").args(["-f", &format!("wireguard-go {}", self.device)]).status());
        for own in [1, 2] {
            drop(std::fs::remove_file(format!("/var/run/wireguard/{}{own}.sock", self.device)));
        }
    }
}

impl Drop for WireguardGo {
    fn drop(&mut self) {
        self.stop();
    }
}
