//! Tests UDP senders that keep one socket forever, as clients of syslog and statsd do.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until, within_network_of};

use crate::networking::data_path::pid_of;
use crate::readiness::await_addresses;

const PORT: u16 = 7200;

/// Sockets that each send their name to one address.
struct Senders(Vec<(&'static str, UdpSocket, SocketAddr)>);

impl Senders {
    fn add(&mut self, name: &'static str, pid: u32, to: &str) {
        let to: IpAddr = to.parse().unwrap();
        let socket = within_network_of(pid, || UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }));
        self.0.push((name, socket.unwrap(), SocketAddr::new(to, PORT)));
    }

    fn send(&self) {
        self.0.iter().for_each(|(name, socket, to)| drop(socket.send_to(name.as_bytes(), to)));
    }

    /// Waits until all senders reach `port` in the network of process `pid`.
    #[track_caller]
    fn await_arrival(&self, pid: u32, port: u16) {
        let receiver = within_network_of(pid, || UdpSocket::bind(("::", port)).unwrap());
        receiver.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let (mut arrived, mut buffer) = (BTreeSet::new(), [0; 64]);
        wait_until("all senders reach the port", LIMIT, || {
            self.send();
            while let Ok(len) = receiver.recv(&mut buffer) {
                arrived.insert(String::from_utf8_lossy(&buffer[..len]).into_owned());
            }
            (arrived.len() == self.0.len(), format!("only {arrived:?}"))
        });
    }
}

fn run(host: &Host, command: &str) {
    host.ok(&command.split(' ').collect::<Vec<_>>());
}

#[test]
fn udp_senders_follow_a_port_to_whoever_publishes_it() {
    require_root!();
    let cluster = TestCluster::new(2);
    let (host, client) = (cluster.host(1), cluster.host(2));
    for (host, address) in [(host, "fd77::1/64"), (client, "fd77::2/64")] {
        assert!(host.exec("ip", &["-6", "addr", "add", address, "dev", "eth0", "nodad"]).success);
    }
    host.start_daemon();
    run(host, &format!("swarm init --advertise-addr {}", host.addr()));
    run(host, "network create --ipv6 near");
    run(host, "network create -d overlay --attachable wide");
    let mut senders = Senders(Vec::new());
    for network in ["bridge", "wide"] {
        run(host, &format!("run -d --name in-{network} --network {network} skep/whoami"));
        senders.add(network, pid_of(host, &format!("in-{network}")), host.addr());
    }
    senders.add("neighbour", client.holder_pid(), host.addr());
    senders.add("IPv6", client.holder_pid(), "fd77::1");
    senders.add("host", host.holder_pid(), host.addr());
    senders.add("loopback", host.holder_pid(), "127.0.0.1");
    senders.await_arrival(host.holder_pid(), PORT);

    run(host, "run -d --name single --network near -p 7200:80/udp skep/whoami");
    senders.await_arrival(pid_of(host, "single"), 80);
    run(host, "rm -f single");
    senders.await_arrival(host.holder_pid(), PORT);

    for (name, port) in [("local", "published=7200,target=81,protocol=udp,mode=host"), ("old", "7200:81/udp")] {
        run(host, &format!("service create -d --name {name} --network wide -p {port} skep/whoami"));
        host.await_replicas(name, "1/1");
        senders.await_arrival(pid_of(host, name), 81);
        if name == "local" {
            run(host, "service rm local");
            wait_until("the task is gone", LIMIT, || (host.running().len() == 2, format!("{:?}", host.running())));
        }
    }

    // The old task keeps running for a long time after its service has lost the port.
    run(host, "service create -d --name new --network wide -p 7300:80 skep/whoami");
    host.await_replicas("new", "1/1");
    let stop = std::process::Command::new("kill").args(["-STOP", &pid_of(host, "old").to_string()]).status();
    assert!(stop.unwrap().success());
    run(host, "service update -d --publish-rm 81/udp --stop-grace-period 10m old");
    run(host, "service update --publish-add 7200:7200/udp new");
    let vip = await_addresses(host, "in-wide", "new", 1).pop_first().unwrap();
    senders.add("VIP", pid_of(host, "in-wide"), &vip);
    senders.await_arrival(pid_of(host, "new"), PORT);
    run(host, "service update --force new");
    senders.await_arrival(pid_of(host, "new"), PORT);
}
