//! Waits for the ports of a starting task, and reports those of a running task.
//!
//! The kernel has no event for a new listening socket, so this module polls.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use skep_model::port::Protocol;
use skep_model::target::Frontend;
use skep_model::task::StartSign;
use skep_model::{Task, TaskStatus};

use crate::listening::{Listeners, has_any_port, is_server};
use crate::reporter::TaskStatusReporter;

/// The delay between two checks of a starting task.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for the remaining ports of a starting task once the task listens on one port.
const OTHER_PORTS_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest and the longest delay between two checks of a running task.
const CHECK_DELAY_MIN: Duration = Duration::from_millis(50);
const CHECK_DELAY_MAX: Duration = Duration::from_secs(5);
/// How long a task without published ports is checked.
const CHECK_PERIOD: Duration = Duration::from_mins(5);
/// The same limit while the task has not opened a port that it should open.
const CHECK_PERIOD_WITH_MISSING_PORT: Duration = Duration::from_hours(24);

/// Waits until a starting task listens on the TCP ports of its routes and the routing mesh, and on those of the task
/// that it replaces. `pid` is a process of its container. The caller must set a timeout.
pub(super) async fn wait_until_listening(task: &Task, pid: i32) {
    let mut wanted = tcp_ports(task.mesh_ports.iter().copied());
    wanted.extend(&task.awaited_ports);
    if wanted.is_empty() {
        return;
    }
    let routes = task.targets.iter().filter(|(frontend, _)| matches!(frontend, Frontend::Route(_)));
    let routed: Vec<u16> = routes.map(|(_, target)| target.port).collect();

    let mut listeners = Listeners::of_task(task, pid);
    let mut first_port_seen_at = None;
    loop {
        // A port on a loopback address counts, because waiting will not fix it. The leader reports that problem.
        let (reachable, loopback) = listeners.ports(&wanted).await;
        let is_bound = |port: &u16| reachable.contains(port) || loopback.contains(port);
        if wanted.iter().all(is_bound) {
            return;
        }

        // Some ports never open, such as 443 of a web server without a certificate. So once one port is open, only
        // wait briefly for the others, unless a route needs them.
        if wanted.iter().any(is_bound) {
            let waited = first_port_seen_at.get_or_insert_with(Instant::now).elapsed();
            if waited > OTHER_PORTS_TIMEOUT && routed.iter().all(is_bound) {
                return;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the container of process `pid` listens on any TCP port. The caller must set a timeout.
pub(super) async fn wait_until_server(pid: i32) {
    while !is_server(pid).await {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reports each change of the ports on which a running task listens. `exposed` are the TCP ports of its image. Returns
/// when [`next_check_delay`] ends the checks.
pub(super) async fn report_changes(reporter: &TaskStatusReporter, task: &Task, exposed: &BTreeSet<u16>) {
    let Some(container) = &task.status.container_status else { return };
    let host_ports = task.ports.iter().map(|port| (port.protocol, port.target_port));
    let published = tcp_ports(task.mesh_ports.iter().copied().chain(host_ports));
    if task.networks.is_empty() && published.is_empty() {
        // The cluster sends no connections to this task.
        return;
    }

    let mut listeners = Listeners::of_task(task, container.pid);
    let mut status = task.status.clone();
    let start = Instant::now();
    loop {
        let lacks_port = lacks_port(task, &status, &published);
        let Some(delay) = next_check_delay(start.elapsed(), lacks_port, !published.is_empty()) else { return };
        tokio::time::sleep(delay).await;

        // Only report loopback ports that explain why clients cannot connect: the published ones, or all of them if the
        // task should be reachable and has no other port.
        let (reachable, mut loopback) = listeners.ports(&published).await;
        let is_unreachable = reachable.is_empty() && !published.is_empty();
        if !is_unreachable {
            loopback.retain(|port| published.contains(port));
        }

        if reachable.is_empty() && !status.has_other_ports && task.follows_compose && has_any_port(container.pid).await
        {
            status.has_other_ports = true;
            reporter.amend(task.id, |reported| reported.has_other_ports = true);
        }

        // Keep the last report if the task has closed all ports, as it does before it exits.
        let has_no_ports = reachable.is_empty() && loopback.is_empty();
        let is_unchanged = reachable == status.listening_ports && loopback == status.loopback_ports;
        if has_no_ports || is_unchanged {
            continue;
        }

        // An exposed or published port shows that the program has started. Other ports do not: RabbitMQ opens those
        // for its peers long before the port for its clients.
        let serves_clients = reachable.iter().any(|port| exposed.contains(port) || published.contains(port));
        if serves_clients && status.start_sign == Some(StartSign::ExposedPort) {
            status.start_sign = Some(StartSign::Process);
        }
        status.listening_ports = reachable;
        status.loopback_ports = loopback;
        reporter.amend(task.id, |reported| {
            reported.start_sign = status.start_sign;
            reported.listening_ports.clone_from(&status.listening_ports);
            reported.loopback_ports.clone_from(&status.loopback_ports);
        });
    }
}

/// Returns whether the task has not opened a port for which the leader may be waiting.
fn lacks_port(task: &Task, status: &TaskStatus, published: &BTreeSet<u16>) -> bool {
    let open = &status.listening_ports;
    if published.iter().any(|port| !open.contains(port)) {
        return true;
    }
    match &task.usual_ports {
        // Earlier tasks of the service show how many ports to expect.
        Some(usual) => open.len() < usual.len(),
        None => status.start_sign == Some(StartSign::ExposedPort),
    }
}

/// Returns the delay before the next check of a task that has run for `age`, or `None` to end the checks.
///
/// The delay is a tenth of the age, even if no port is missing: an update only waits for the ports that were reported. The
/// checks never end for a task with routes or published ports, because a release can change those without replacing the task.
fn next_check_delay(age: Duration, lacks_port: bool, has_published_ports: bool) -> Option<Duration> {
    let period = if lacks_port { CHECK_PERIOD_WITH_MISSING_PORT } else { CHECK_PERIOD };
    if age > period && !has_published_ports {
        return None;
    }
    Some((age / 10).clamp(CHECK_DELAY_MIN, CHECK_DELAY_MAX))
}

fn tcp_ports(ports: impl Iterator<Item = (Protocol, u16)>) -> BTreeSet<u16> {
    ports.filter(|&(protocol, _)| protocol == Protocol::Tcp).map(|(_, port)| port).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In an update, the new task waits for the ports of the old task. It can only wait for ports that were reported.
    #[test]
    fn unexpected_port_is_noticed_within_a_tenth_of_the_start_time() {
        for has_published_ports in [false, true] {
            for start_time in [1, 10, 100].map(Duration::from_secs) {
                let mut age = Duration::ZERO;
                while age < start_time {
                    age += next_check_delay(age, false, has_published_ports).unwrap();
                }
                assert!(age <= start_time + start_time / 10, "opened after {start_time:?}, noticed after {age:?}");
            }
        }
    }
}
