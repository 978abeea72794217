//! Compares the ports on which tasks listen with those that their service publishes.

use std::collections::BTreeSet;

use skep_model::port::Protocol;
use skep_model::problem::Problem;
use skep_model::remedy::Remedy;
use skep_model::{Service, Task, TaskState, Timestamp};

use skep_orchestrator::listening::START_TIME;

/// Explains why connections to a running task are refused.
pub(super) fn wrong_port(service: &Service, tasks: &[&Task], now: Timestamp) -> Option<Problem> {
    let spec = &service.spec;
    let name = &spec.name;
    let published = spec.ingress_ports().chain(spec.host_ports()).filter(|port| port.protocol == Protocol::Tcp);
    let published: BTreeSet<u16> = published.map(|port| port.target_port).collect();
    let routed: BTreeSet<u16> = spec.routes.iter().map(|route| route.port).filter(|&port| port != 0).collect();
    if published.is_empty() && routed.is_empty() {
        return None;
    }
    let running = tasks.iter().filter(|task| task.is_runnable() && task.status.state == TaskState::Running);
    let has_ports = |task: &&&Task| !task.networks.is_empty() || !task.ports.is_empty();
    // An outdated task is reached at its own ports.
    let targets = spec.targets();
    let has_current_targets =
        |task: &&&Task| task.targets.iter().all(|(frontend, own)| targets.get(frontend) == Some(own));
    running.filter(has_ports).filter(has_current_targets).find_map(|task| {
        let open = &task.status.listening_ports;
        let loopback = &task.status.loopback_ports;
        let is_open = |port: &u16| open.contains(port);
        let local = published.iter().chain(&routed).find(|port| loopback.contains(port));
        // Some published ports never open, such as 443 of a web server without a certificate.
        let missing = routed.iter().find(|port| !is_open(port));
        let missing = missing.or_else(|| published.first().filter(|_| !published.iter().any(is_open)));
        let port = *local.or(missing)?;
        let expected = if routed.contains(&port) { "its route leads to" } else { "the published port leads to" };
        let seen = open.iter().map(|port| format!("port {port}"));
        let seen: Vec<String> = seen.chain(loopback.iter().map(|port| format!("127.0.0.1:{port}"))).collect();
        let has_started = task.running_since.is_some_and(|since| now.since(since) > START_TIME);
        let (cause, remedy) = match (local, seen.is_empty()) {
            (Some(_), _) => (
                format!("it listens on 127.0.0.1:{port}, which only its own container can reach"),
                Remedy::say(format!("Make the program listen on 0.0.0.0:{port}")),
            ),
            // A program often opens a local port for debugging long before the one that it serves.
            (None, false) if !open.is_empty() || has_started => (
                format!("it listens on {}, but {expected} port {port}", seen.join(" and ")),
                Remedy::say("Unless it is still starting, change the port in 'ports' or 'x-routes'")
                    .or(Remedy::say(format!("Make the program listen on 0.0.0.0:{port}"))),
            ),
            (None, true) if has_started => (
                format!("it listens on no port, but {expected} port {port}"),
                Remedy::run("Read the log", format!("skep logs {name}"))
                    .and(Remedy::say("If it needs no port, remove the port from the file")),
            ),
            (None, _) => return None,
        };
        Some(Problem::new(cause).with_remedy(remedy))
    })
}
