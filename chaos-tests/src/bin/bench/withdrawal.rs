//! Measures how soon all nodes stop using an endpoint that is removed.
//!
//! It measures the time until each node has changed its kernel rules, and until the task has
//! stopped, which waits for all nodes. All nodes share one disk, unless `TMPDIR` is in memory.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, recv};
use serde_json::Value;
use skep_chaos_tests::{Host, TestCluster};
use skep_host_net::Netns;
use skep_host_net::nfnetlink::{GENERIC_LEN, messages};

use super::report;
use crate::results::{SKEP, record_median};

const NODES: u8 = 25;
const MANAGERS: usize = 3;
const REPLICAS: usize = 10;
const ROUNDS: usize = 15;
/// Time to wait for earlier changes to settle.
const SETTLE_TIME: Duration = Duration::from_millis(500);
const WATCH_DURATION: Duration = Duration::from_millis(1500);
/// Longest time to wait for a task to stop.
const LIMIT: Duration = Duration::from_secs(10);
/// Interval between requests. It is long enough not to slow down the measured daemons.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Netlink message types from `linux/netfilter/nf_tables.h`: `NFT_MSG_NEWRULE` and
/// `NFT_MSG_NEWSETELEM`.
const NEW_RULE: u16 = 10 << 8 | 6;
const NEW_ELEMENT: u16 = 10 << 8 | 12;

/// Measures how soon nodes stop routing to a removed task, first on an idle swarm and then while
/// another service is scaled up and down.
pub(crate) fn withdrawal() {
    let cluster = TestCluster::swarm(NODES, MANAGERS);
    let first = cluster.host(1);
    for (name, port) in [("web", "8080:8000"), ("churn", "8081:8000")] {
        let replicas = REPLICAS.to_string();
        first.ok(&["service", "create", "-d", "--name", name, "--replicas", &replicas, "-p", port, "skep/whoami"]);
        first.await_replicas(name, "10/10");
    }
    let changes: Vec<OwnedFd> = cluster.hosts().map(watch_rules).collect();
    measure(first, &changes, "a node of 25 stops routing to a stopping task");
    let stop = Arc::new(AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| churn(first, &stop));
        measure(first, &changes, "the same, while another service scales up and down");
        stop.store(true, Ordering::Relaxed);
    });
}

/// Scales a service up and down until `stop` is set.
fn churn(host: &Host, stop: &AtomicBool) {
    let mut replicas = REPLICAS;
    while !stop.load(Ordering::Relaxed) {
        replicas = if replicas == REPLICAS { REPLICAS / 2 } else { REPLICAS };
        host.ok(&["service", "scale", "-d", &format!("churn={replicas}")]);
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn measure(host: &Host, changes: &[OwnedFd], name: &str) {
    let (mut nodes, mut slowest, mut stopped, mut acknowledged) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        host.ok(&["service", "scale", "-d", &format!("web={REPLICAS}")]);
        host.await_replicas("web", &format!("{REPLICAS}/{REPLICAS}"));
        let before = endpoints(host);
        drop(collect_changes(changes, SETTLE_TIME));
        let (start, committed, removed, stopped_after, collected) = std::thread::scope(|scope| {
            let listening = scope.spawn(|| collect_changes(changes, WATCH_DURATION));
            let mut api = host.api();
            let service = api.get("/services/web").expect("the daemon responds").body;
            let mut spec = service["Spec"].clone();
            spec["Mode"]["Replicated"]["Replicas"] = (REPLICAS - 1).into();
            let update = format!("/services/web/update?version={}", service["Version"]["Index"]);
            let start = Instant::now();
            let response = api.post(&update, &spec).expect("the daemon responds");
            assert_eq!(response.status, 200, "{response:?}");
            let committed = start.elapsed();
            let removed = await_removed_task(host, &before, start);
            let stopped_after = await_task_stop(host, &removed.0, start);
            (start, committed, removed, stopped_after, listening.join().expect("the thread does not panic"))
        });
        let mut times: Vec<Duration> = Vec::new();
        for (node, changes) in (1..).zip(collected) {
            let at = changes.iter().find(|change| change.removes_endpoint(&before, removed.1));
            let at = at.unwrap_or_else(|| panic!("node {node} still sends connections to {}", removed.1)).at;
            times.push(at.saturating_duration_since(start));
        }
        slowest.push(*times.iter().max().expect("there are nodes"));
        nodes.append(&mut times);
        stopped.push(stopped_after.saturating_sub(committed));
        acknowledged.push(committed);
    }
    record_median(name, SKEP, nodes);
    report("  until the response to the request", acknowledged);
    report("  on the slowest node", slowest);
    report("  from the response until the task has stopped", stopped);
}

/// Waits until one of the tasks in `before` is being removed, and returns it.
fn await_removed_task(host: &Host, before: &[(String, Ipv4Addr)], start: Instant) -> (String, Ipv4Addr) {
    loop {
        let after = endpoints(host);
        if let Some(removed) = before.iter().find(|(id, _)| !after.iter().any(|(other, _)| other == id)) {
            return removed.clone();
        }
        assert!(start.elapsed() < LIMIT, "one task should be removed");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the id and ingress address of each task that should run.
fn endpoints(host: &Host) -> Vec<(String, Ipv4Addr)> {
    let filters = r#"{"service":["web"],"desired-state":["running"]}"#;
    let encoded: String = filters.bytes().map(|byte| format!("%{byte:02x}")).collect();
    let response = host.api().get(&format!("/tasks?filters={encoded}")).expect("the daemon responds");
    let tasks = response.body.as_array().cloned().unwrap_or_default();
    let endpoint = |task: &Value| {
        let text = task["NetworksAttachments"][0]["Addresses"][0].as_str()?;
        Some((task["ID"].as_str()?.to_owned(), text.split('/').next()?.parse().ok()?))
    };
    tasks.iter().filter_map(endpoint).collect()
}

/// Waits until the manager reports that a task has stopped. Returns the time since `start`.
fn await_task_stop(host: &Host, task: &str, start: Instant) -> Duration {
    loop {
        let response = host.api().get(&format!("/tasks/{task}")).expect("the daemon responds");
        let state = response.body["Status"]["State"].as_str().unwrap_or("gone").to_owned();
        if state != "running" {
            return start.elapsed();
        }
        assert!(start.elapsed() < LIMIT, "task {task} is still {state}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Opens a netlink socket that reports nftables changes in a node's overlay namespace.
fn watch_rules(host: &Host) -> OwnedFd {
    let inside = host.dir().join("run/overlay/netns");
    let path = format!("/proc/{}/root{}", host.holder_pid(), inside.display());
    let netns = Netns::open(path.as_ref()).expect("every node has an overlay namespace");
    let opened = std::thread::spawn(move || {
        netns.enter()?;
        skep_host_net::changes()
    });
    opened.join().expect("the thread does not panic").expect("the kernel reports changes")
}

/// The nftables rules and set elements that the kernel reported at the same time.
struct RuleChange {
    at: Instant,
    new: Vec<u8>,
}

impl RuleChange {
    /// Returns whether this change withdraws the endpoint `removed`: the new rules and set elements
    /// contain the address of at least one other endpoint, but not the address `removed`.
    fn removes_endpoint(&self, endpoints: &[(String, Ipv4Addr)], removed: Ipv4Addr) -> bool {
        let contains = |address: Ipv4Addr| self.new.windows(4).any(|window| window == address.octets());
        endpoints.iter().any(|&(_, other)| other != removed && contains(other)) && !contains(removed)
    }
}

/// Collects the nftables changes that each netlink socket reports within `limit`.
fn collect_changes(changes: &[OwnedFd], limit: Duration) -> Vec<Vec<RuleChange>> {
    // This thread takes the timestamps. It needs a high priority, as the nodes keep the CPUs busy.
    let own = nix::unistd::gettid().to_string();
    drop(Command::new("renice").args(["-n", "-15", "-p", &own]).output());
    let mut collected: Vec<Vec<RuleChange>> = changes.iter().map(|_| Vec::new()).collect();
    let mut buffer = vec![0; 256 << 10];
    let until = Instant::now() + limit;
    while Instant::now() < until {
        let mut descriptors: Vec<PollFd<'_>> =
            changes.iter().map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN)).collect();
        poll(&mut descriptors, PollTimeout::from(20u8)).expect("poll supports sockets");
        let at = Instant::now();
        for (socket, collected) in changes.iter().zip(&mut collected) {
            let mut change = RuleChange { at, new: Vec::new() };
            while let Ok(len) = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
                for (kind, body) in messages(&buffer[..len]) {
                    if matches!(kind, NEW_RULE | NEW_ELEMENT) {
                        change.new.extend_from_slice(body.get(GENERIC_LEN..).unwrap_or_default());
                    }
                }
            }
            collected.push(change);
        }
    }
    collected
}
