//! Measures each path that packets can take between containers on two hosts.
//!
//! Optional arguments select the paths and the number of rounds:
//! `bench packet-paths vxlan,vxlan-ebpf 15`.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, wait_for};

use crate::overlay::{UDP_FLAGS, pid_of, round_trip_times, run_iperf, serve_iperf, two_hosts};

const DEFAULT_ROUNDS: usize = 7;
const TCP_SECONDS: &str = "3";
const UDP_SECONDS: &str = "1";
/// Time for the iperf3 server to listen again after a measurement.
const SERVER_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq)]
enum Encapsulation {
    Boringtun,
    Vxlan,
}

struct PacketPath {
    name: &'static str,
    encapsulation: Encapsulation,
    uses_ebpf: bool,
}

const PATHS: [PacketPath; 4] = [
    PacketPath { name: "boringtun", encapsulation: Encapsulation::Boringtun, uses_ebpf: false },
    PacketPath { name: "boringtun-ebpf", encapsulation: Encapsulation::Boringtun, uses_ebpf: true },
    PacketPath { name: "vxlan", encapsulation: Encapsulation::Vxlan, uses_ebpf: false },
    PacketPath { name: "vxlan-ebpf", encapsulation: Encapsulation::Vxlan, uses_ebpf: true },
];

/// Pairs of paths to compare. Each pair shows the gain of one optimization.
const COMPARISONS: [(&str, &str); 2] = [("boringtun-ebpf", "boringtun"), ("vxlan-ebpf", "vxlan")];

/// The results of one path in one round.
struct Sample {
    round_trip_micros: f64,
    tcp_gbits: f64,
    udp_gbits: f64,
}

pub(crate) fn packet_paths() {
    let names = PATHS.map(|path| path.name).join(",");
    let selected = std::env::args().nth(2).unwrap_or_else(|| names.clone());
    let rounds = std::env::args().nth(3).map_or(DEFAULT_ROUNDS, |text| text.parse().expect("a number of rounds"));
    let mut samples: BTreeMap<&str, Vec<Sample>> = BTreeMap::new();
    // Alternate between the paths, because the speed of a shared machine changes within minutes.
    for round in 1..=rounds {
        for name in selected.split(',') {
            let path = PATHS.iter().find(|path| path.name == name);
            match path.unwrap_or_else(|| panic!("unknown packet path {name:?}: choose from {names}")).measure() {
                Ok(sample) => {
                    println!("round {round}: {name:<17} TCP {:.2} Gbit/s", sample.tcp_gbits);
                    samples.entry(name).or_default().push(sample);
                }
                Err(reason) => println!("round {round}: {name:<17} skipped: {reason}"),
            }
        }
    }
    for (name, samples) in &samples {
        let median = |value: fn(&Sample) -> f64| quartiles(samples.iter().map(value))[1];
        let (tcp, udp) = (median(|sample| sample.tcp_gbits), median(|sample| sample.udp_gbits));
        let micros = median(|sample| sample.round_trip_micros);
        println!("{name:<17} round trip {micros:.0} µs, TCP {tcp:.2} Gbit/s, UDP {udp:.2} Gbit/s");
    }
    for (path, baseline) in COMPARISONS {
        let Some((with, without)) = samples.get(path).zip(samples.get(baseline)) else { continue };
        let ratios = with.iter().zip(without).map(|(with, without)| with.tcp_gbits / without.tcp_gbits);
        let [low, median, high] = quartiles(ratios);
        println!("TCP, {path} / {baseline}: {median:.2} (half of the rounds between {low:.2} and {high:.2})");
    }
}

/// Returns the lower quartile, the median and the upper quartile of at least one value.
fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[values.len() * quarter / 4])
}

impl PacketPath {
    /// Benchmarks this packet path in a new cluster. Fails if this machine does not support the
    /// path.
    fn measure(&self) -> Result<Sample, &'static str> {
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
        // Warm up.
        round_trip_times(&client, &server, &address);

        let mut times = round_trip_times(&client, &server, &address);
        times.sort();
        let gbits = |seconds, flags: &[&str]| {
            std::thread::sleep(SERVER_DELAY);
            run_iperf(&client, &address, seconds, flags).0
        };
        Ok(Sample {
            round_trip_micros: times[times.len() / 2].as_secs_f64() * 1e6,
            tcp_gbits: gbits(TCP_SECONDS, &[]),
            udp_gbits: gbits(UDP_SECONDS, UDP_FLAGS),
        })
    }

    fn start_daemon(&self, host: &Host) {
        if !self.uses_ebpf {
            host.set_daemon_env("SKEP_NO_EBPF", "1");
        }
        host.start_daemon();
    }

    /// Waits until `network diagnose` reports that the host uses this path.
    fn await_active(&self, host: &Host) -> Result<(), &'static str> {
        const UNSUPPORTED: &str = "this kernel has no fast path";
        let expected = if self.uses_ebpf { "take the fast path" } else { "SKEP_NO_EBPF disables the fast path" };
        let is_supported = wait_for(expected, LIMIT, || match host.run(&["network", "diagnose"]).stdout {
            diagnosis if diagnosis.contains(expected) => Ok(true),
            diagnosis if diagnosis.contains(UNSUPPORTED) => Ok(false),
            diagnosis => Err(diagnosis),
        });
        if is_supported { Ok(()) } else { Err(UNSUPPORTED) }
    }
}
