//! Checks whether a container listens on its ports and accepts connections, using the kernel's socket
//! tables.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};

/// The state of a listening socket in `/proc/PID/net/tcp` (proc(5)).
const LISTEN: &str = "0A";
/// The state of a connection whose handshake is not complete.
const SYN_RECEIVED: &str = "03";
/// The address of Skep's own name server in a container: 127.0.0.11.
const NAME_SERVER: &str = "0B00007F";

/// The first port that the kernel chooses for a socket, by default. Such ports change with each start.
const EPHEMERAL_PORT_MIN: u16 = 32768;

/// Returns how many of `ports` have a TCP listener in the network namespace of process `pid`.
pub(crate) fn count(pid: i32, ports: &[u16]) -> usize {
    let listening: BTreeSet<u16> = listeners(pid).into_iter().map(|(port, _)| port).collect();
    ports.iter().filter(|port| listening.contains(port)).count()
}

/// Returns the TCP ports on which other containers can connect to that of process `pid`, and those
/// that only accept connections from the container itself. Omits ports that the kernel may have chosen,
/// unless they are `expected`.
pub(crate) fn ports(pid: i32, expected: &BTreeSet<u16>) -> (Vec<u16>, Vec<u16>) {
    let mut all = listeners(pid);
    all.retain(|(port, _)| *port < EPHEMERAL_PORT_MIN || expected.contains(port));
    let reachable: BTreeSet<u16> = all.iter().filter(|(_, is_loopback)| !is_loopback).map(|&(port, _)| port).collect();
    let others: BTreeSet<u16> = all.iter().map(|&(port, _)| port).filter(|port| !reachable.contains(port)).collect();
    (Vec::from_iter(reachable), Vec::from_iter(others))
}

/// Returns the TCP ports on which programs of this host listen.
pub(crate) fn host_ports() -> BTreeSet<u16> {
    let read = |file: &str| {
        let lines =
            File::open(format!("/proc/thread-self/net/{file}")).into_iter().flat_map(|it| BufReader::new(it).lines());
        // The listening sockets come first, and a busy host has very many others.
        let is_listener = |line: &String| matches!(line.split_whitespace().nth(3), Some(LISTEN | "st"));
        lines.map_while(Result::ok).take_while(is_listener).collect::<Vec<_>>().join("\n")
    };
    ["tcp", "tcp6"].into_iter().flat_map(|file| listeners_in(&read(file))).map(|(port, _)| port).collect()
}

/// Returns the UDP ports to which programs of this host have bound a socket without a peer.
pub(crate) fn host_udp_ports() -> BTreeSet<u16> {
    let tables = ["udp", "udp6"].map(|file| std::fs::read_to_string(format!("/proc/thread-self/net/{file}")));
    let port = |line: &str| {
        let mut fields = line.split_whitespace().skip(1);
        let (local, remote) = (fields.next()?, fields.next()?);
        u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok().filter(|_| remote.ends_with(":0000"))
    };
    tables.iter().flatten().flat_map(|table| table.lines().filter_map(port)).collect()
}

/// Returns whether other containers can connect to a TCP port of the container of process `pid`.
pub(crate) fn is_server(pid: i32) -> bool {
    listeners(pid).iter().any(|&(_, is_loopback)| !is_loopback)
}

/// Returns whether the network namespace of process `pid` has TCP connections that no program has
/// accepted yet.
pub(crate) fn has_backlog(pid: i32) -> bool {
    tables(pid).iter().any(|table| has_backlog_in(table))
}

fn has_backlog_in(table: &str) -> bool {
    table.lines().skip(1).any(|line| {
        let mut fields = line.split_whitespace().skip(3);
        match (fields.next(), fields.next()) {
            // The receive queue of a listening socket counts its waiting connections.
            (Some(LISTEN), Some(queues)) => !queues.ends_with(":00000000"),
            (state, _) => state == Some(SYN_RECEIVED),
        }
    })
}

fn tables(pid: i32) -> [String; 2] {
    ["tcp", "tcp6"].map(|file| std::fs::read_to_string(format!("/proc/{pid}/net/{file}")).unwrap_or_default())
}

fn listeners(pid: i32) -> Vec<(u16, bool)> {
    tables(pid).iter().flat_map(|table| listeners_in(table)).collect()
}

/// Returns the port of each listening socket, and whether it is bound to a loopback address.
fn listeners_in(table: &str) -> Vec<(u16, bool)> {
    let listener = |line: &str| {
        let mut fields = line.split_whitespace().skip(1);
        let (local, state) = (fields.next()?, fields.nth(1)?);
        let (address, port) = local.rsplit_once(':').filter(|(address, _)| *address != NAME_SERVER)?;
        // Addresses are words in little-endian order: these are 127.0.0.0/8 and ::1.
        let is_loopback =
            (address.len() == 8 && address.ends_with("7F")) || address.trim_start_matches('0') == "1000000";
        Some((u16::from_str_radix(port, 16).ok().filter(|_| state == LISTEN)?, is_loopback))
    };
    table.lines().skip(1).filter_map(listener).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn listeners_are_distinguished_from_connections() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue\n\
                     \x20  0: 00000000:1F40 00000000:0000 0A 00000000:00000000\n\
                     \x20  2: 0B00007F:0035 00000000:0000 0A 00000000:00000000\n\
                     \x20  3: 0100007F:0051 00000000:0000 0A 00000000:00000000\n\
                     \x20  1: 0100007F:0050 0200007F:9C40 01 00000000:00000000\n";
        assert_eq!(super::listeners_in(table), [(8000, false), (81, true)]);
    }

    #[test]
    fn only_connections_that_are_not_accepted_count_as_backlog() {
        for (socket, expected) in [
            ("00000000:0000 0A 00000000:00000000", false),
            ("00000000:0000 0A 00000000:00000003", true),
            ("0200000A:9C40 03 00000000:00000000", true),
            ("0200000A:9C40 01 00000000:00000050", false),
        ] {
            let table = format!("sl local_address rem_address st tx_queue rx_queue\n 0: 00000000:1F40 {socket}\n");
            assert_eq!(super::has_backlog_in(&table), expected, "{socket}");
        }
    }
}
