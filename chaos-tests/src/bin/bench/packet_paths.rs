//! Measures each path that packets can take between containers on two hosts.
//!
//! An optional argument selects paths by name: `bench packet-paths vxlan,vxlan-ebpf`.

use std::process::Command;
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, has_aes_instructions, wait_for};

use crate::overlay::{UDP_FLAGS, pid_of, round_trip_times, run_iperf, serve_iperf, two_hosts};

const ROUNDS: usize = 3;
const STREAM_SECONDS: &str = "2";
/// Time that the nodes need to exchange AES-GCM keys after the first overlay packets.
const KEY_EXCHANGE_DELAY: Duration = Duration::from_secs(1);
/// Time for the iperf3 server to listen again after a measurement.
const SERVER_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq)]
enum Encapsulation {
    Boringtun,
    AesGcm,
    Vxlan,
    KernelWireguard,
}

struct PacketPath {
    name: &'static str,
    encapsulation: Encapsulation,
    uses_ebpf: bool,
}

const PATHS: [PacketPath; 6] = [
    PacketPath { name: "boringtun", encapsulation: Encapsulation::Boringtun, uses_ebpf: false },
    PacketPath { name: "aes-gcm", encapsulation: Encapsulation::AesGcm, uses_ebpf: false },
    PacketPath { name: "aes-gcm-ebpf", encapsulation: Encapsulation::AesGcm, uses_ebpf: true },
    PacketPath { name: "vxlan", encapsulation: Encapsulation::Vxlan, uses_ebpf: false },
    PacketPath { name: "vxlan-ebpf", encapsulation: Encapsulation::Vxlan, uses_ebpf: true },
    PacketPath { name: "kernel-wireguard", encapsulation: Encapsulation::KernelWireguard, uses_ebpf: false },
];

/// The median results for one way of carrying overlay packets, such as VXLAN.
struct PathResults {
    round_trip: Duration,
    tcp_gbits: f64,
    udp_gbits: f64,
}

pub(crate) fn packet_paths() {
    let names = PATHS.map(|path| path.name).join(",");
    let selected = std::env::args().nth(2).unwrap_or_else(|| names.clone());
    for name in selected.split(',') {
        let path = PATHS.iter().find(|path| path.name == name);
        match path.unwrap_or_else(|| panic!("unknown packet path {name:?}: choose from {names}")).measure() {
            Ok(PathResults { round_trip, tcp_gbits, udp_gbits }) => {
                let micros = round_trip.as_micros();
                println!("{name:<17} round trip {micros} µs, TCP {tcp_gbits:.2} Gbit/s, UDP {udp_gbits:.2} Gbit/s");
            }
            Err(reason) => println!("{name:<17} skipped: {reason}"),
        }
    }
}

impl PacketPath {
    /// Benchmarks this packet path in a new cluster. Fails if this machine does not support the
    /// path.
    fn measure(&self) -> Result<PathResults, &'static str> {
        if self.encapsulation == Encapsulation::KernelWireguard && !kernel_has_wireguard() {
            return Err("this kernel has no WireGuard");
        }
        if self.encapsulation == Encapsulation::AesGcm && !has_aes_instructions() {
            return Err("this processor has no AES instructions");
        }
        let cluster = two_hosts(|host| self.start_daemon(host));
        let (first, second) = (cluster.host(1), cluster.host(2));
        let encrypted = format!("encrypted={}", self.encapsulation != Encapsulation::Vxlan);
        first.ok(&["network", "create", "-d", "overlay", "--opt", &encrypted, "net"]);
        first.ok(&["service", "create", "-d", "--name", "web", "--mode", "global", "--network", "net", "skep/whoami"]);
        first.await_replicas("web", "2/2");
        cluster.hosts().try_for_each(|host| self.await_active(host))?;

        let (client, server) = (pid_of(first, "web"), pid_of(second, "web"));
        let address = second.inside("web", &["hostname", "-I"]).trim().to_owned();
        serve_iperf(second, &server);
        // Warm up: AES-GCM keys are only exchanged once there is traffic.
        round_trip_times(&client, &server, &address);
        std::thread::sleep(KEY_EXCHANGE_DELAY);

        let mut times = round_trip_times(&client, &server, &address);
        times.sort();
        let median_gbits = |flags: &[&str]| {
            let mut rates: [f64; ROUNDS] = std::array::from_fn(|_| {
                std::thread::sleep(SERVER_DELAY);
                run_iperf(&client, &address, STREAM_SECONDS, flags).0
            });
            rates.sort_by(f64::total_cmp);
            rates[ROUNDS / 2]
        };
        Ok(PathResults {
            round_trip: times[times.len() / 2],
            tcp_gbits: median_gbits(&[]),
            udp_gbits: median_gbits(UDP_FLAGS),
        })
    }

    fn start_daemon(&self, host: &Host) {
        if self.encapsulation == Encapsulation::Boringtun {
            host.set_daemon_env("SKEP_NO_AES", "1");
        }
        if !self.uses_ebpf {
            host.set_daemon_env("SKEP_NO_EBPF", "1");
        }
        let mode = if self.encapsulation == Encapsulation::KernelWireguard { "kernel" } else { "userspace" };
        host.start_daemon_with(&["--data-path", mode]);
    }

    /// Waits until `network diagnose` reports that the host uses this path.
    fn await_active(&self, host: &Host) -> Result<(), &'static str> {
        const UNSUPPORTED: &str = "this kernel has no fast path";
        let expected = match (self.encapsulation, self.uses_ebpf) {
            (Encapsulation::KernelWireguard, _) => "pass through the kernel's WireGuard",
            (_, true) => "take the fast path",
            (_, false) => "SKEP_NO_EBPF disables the fast path",
        };
        let is_supported = wait_for(expected, LIMIT, || match host.run(&["network", "diagnose"]).stdout {
            diagnosis if diagnosis.contains(expected) => Ok(true),
            diagnosis if diagnosis.contains(UNSUPPORTED) => Ok(false),
            diagnosis => Err(diagnosis),
        });
        if is_supported { Ok(()) } else { Err(UNSUPPORTED) }
    }
}

/// Tries to create a WireGuard device in a temporary network namespace.
fn kernel_has_wireguard() -> bool {
    let probe = Command::new("unshare").args(["--net", "ip", "link", "add", "probe", "type", "wireguard"]).output();
    probe.is_ok_and(|output| output.status.success())
}
