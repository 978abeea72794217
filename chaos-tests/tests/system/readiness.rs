//! Helpers that wait until containers and networks are ready.
//!
//! A container counts as running before its program listens. Nodes update their DNS records and load
//! balancers after the managers have listed a task as running.

use std::collections::BTreeSet;

use skep_chaos_tests::{Host, LIMIT, wait_for, wait_until};

/// Waits until a program listens on a TCP port in the network of a container.
#[track_caller]
pub(crate) fn await_listening(host: &Host, container: &str, port: u16) {
    wait_until(&format!("{container} listens on port {port}"), LIMIT, || {
        let sockets = host.inside(container, &["ss", "-Hltn", &format!("sport = :{port}")]);
        (sockets.contains("LISTEN"), sockets)
    });
}

/// Waits until `name` resolves to `count` IPv4 addresses in a container, and returns them.
#[track_caller]
pub(crate) fn await_addresses(host: &Host, container: &str, name: &str, count: usize) -> BTreeSet<String> {
    wait_for(&format!("{name} has {count} addresses in {container}"), LIMIT, || {
        let addresses = host.look_up(container, name);
        if addresses.len() == count { Ok(addresses) } else { Err(format!("{addresses:?}")) }
    })
}

/// Repeats `request` until the response contains `text`, and returns the response.
#[track_caller]
pub(crate) fn await_response(text: &str, request: impl Fn() -> String) -> String {
    wait_for(&format!("the response contains {text:?}"), LIMIT, || {
        let response = request();
        if response.contains(text) { Ok(response) } else { Err(response) }
    })
}

/// Repeats `request` until `count` different containers of `skep/whoami` have responded.
#[track_caller]
pub(crate) fn await_backends(count: usize, request: impl Fn() -> String) {
    let mut names = BTreeSet::new();
    wait_until(&format!("{count} backends respond"), LIMIT, || {
        let response = request();
        names.extend(response.lines().filter(|line| line.starts_with("Hostname:")).map(str::to_owned));
        (names.len() >= count, format!("{names:?}, last response: {response}"))
    });
}

/// Returns the output of `network diagnose` once the node has applied its network state and opened
/// its tunnels. Panics if the output contains any other problem.
#[track_caller]
pub(crate) fn await_diagnosis(host: &Host) -> String {
    let ran = wait_for("the node has applied its network state", LIMIT, || {
        let ran = host.run(&["network", "diagnose"]);
        let is_pending =
            ["outdated network configuration", "no handshake"].iter().any(|text| ran.stdout.contains(text));
        if is_pending { Err(ran.stdout) } else { Ok(ran) }
    });
    assert!(ran.success, "{ran:?}");
    ran.stdout
}
