//! Tests that IP forwarding for containers lets no neighbour use a host as a router.

use skep_chaos_tests::{Host, TestCluster, require_root};

use crate::shop::terminal;

/// Prints the result of a connection to the private server, for IPv4 and IPv6.
const PROBE: &str =
    "for address in 10.78.0.3 fd78::3; do busybox nc -w 1 $address 80 </dev/null || echo closed; done | xargs";
const OPEN: &str = "open open";
const CLOSED: &str = "closed closed";

/// Returns three hosts. The first one has a public and a private network. The second is its neighbour on the public one, and
/// the third is a server on the private one.
fn gateway_between_two_networks() -> TestCluster {
    let cluster = TestCluster::new(3);
    let [gateway, neighbour, server] = [1, 2, 3].map(|number| terminal(cluster.host(number)));
    gateway.ok(&format!(
        "ip link add private type veth peer name private netns {}; ip link set private up
        ip address add 10.78.0.1/24 dev private; ip address add fd78::1/64 dev private nodad
        ip address add fd77::1/64 dev eth0 nodad",
        cluster.host(3).holder_pid()
    ));
    server.ok("ip link set eth0 down; ip link set private up
        ip address add 10.78.0.3/24 dev private; ip address add fd78::3/64 dev private nodad
        ip route replace default via 10.78.0.1; ip -6 route replace default via fd78::1");
    neighbour.ok("ip address add fd77::2/64 dev eth0 nodad
        ip route add 10.78.0.0/24 via 10.77.0.1; ip route add fd78::/64 via fd77::1");
    cluster.host(3).spawn("busybox", &["nc", "-ll", "-p", "80", "-e", "echo", "open"]);
    set_forwarding(cluster.host(1), true);
    neighbour.awaits(PROBE, OPEN);
    cluster
}

fn set_forwarding(host: &Host, is_on: bool) {
    let value = u8::from(is_on);
    terminal(host).ok(&format!("sysctl -qw net.ipv4.ip_forward={value} net.ipv6.conf.all.forwarding={value}"));
}

/// Starts the daemon, and waits until a task runs, which needs forwarding.
fn start(host: &Host, flags: &[&str]) {
    host.start_daemon_with(flags);
    let shell = terminal(host);
    shell.ok("skep node ls || skep swarm init --advertise-addr 10.77.0.1");
    shell.ok("skep service inspect web || skep service create -q --name web -p 8080:8000 skep/whoami");
    shell.awaits("curl -sm 1 10.77.0.1:8080", "Hostname:");
    shell.awaits("sysctl -n net.ipv4.ip_forward net.ipv6.conf.all.forwarding | xargs", "1 1");
}

/// Boots a host whose own settings turn forwarding on, as those of a VPN do.
fn reboot(host: &Host) {
    host.stop_daemon();
    host.power().off();
    terminal(host).ok("nft flush ruleset");
    set_forwarding(host, true);
    start(host, &[]);
}

#[test]
fn host_that_did_not_route_only_forwards_what_its_user_allows() {
    require_root!();
    let cluster = gateway_between_two_networks();
    let host = cluster.host(1);
    let [gateway, neighbour] = [1, 2].map(|number| terminal(cluster.host(number)));
    host.isolate_etc();
    set_forwarding(host, false);
    start(host, &[]);
    neighbour.prints(PROBE, CLOSED);
    gateway.prints("skep why", "No problems");

    gateway
        .ok("(echo flush ruleset; nft list table ip skep_uplinks; nft list table ip6 skep_uplinks) | nft --check -f -");

    // A rule of the user decides, whenever it is added. The other direction stays closed.
    gateway.ok("iptables -A FORWARD -i private -o eth0 -j ACCEPT");
    gateway.awaits("iptables -S FORWARD | tail -n 1", "SKEP-UPLINKS");
    neighbour.prints(PROBE, CLOSED);
    gateway.ok("iptables -A FORWARD -d 10.78.0.3 -j ACCEPT");
    neighbour.awaits(PROBE, "open closed");
    gateway.ok("iptables -F FORWARD");
    neighbour.awaits(PROBE, CLOSED);
    gateway
        .ok("nft 'table inet own { chain pass { type filter hook forward priority 0; ip6 daddr fd78::3 accept; }; }'");
    neighbour.awaits(PROBE, "closed open");

    // Two firewalls cannot be followed at once. Skep locks nobody out, and says so.
    gateway.ok("ip6tables -A FORWARD -i vpn -j ACCEPT");
    gateway.awaits("skep why || true", "several firewalls accept forwarded packets");
    neighbour.prints(PROBE, "closed open");
    gateway.ok("nft flush ruleset");
    neighbour.awaits(PROBE, CLOSED);

    gateway.ok("sed -i 's/DEFAULT_INPUT_POLICY=.*/DEFAULT_INPUT_POLICY=\"ACCEPT\"/' /etc/default/ufw
        ufw --force enable; ufw route allow to 10.78.0.3");
    neighbour.awaits(PROBE, "open closed");
    reboot(host);
    neighbour.prints(PROBE, CLOSED);
    gateway.ok("ufw --force enable");
    neighbour.awaits(PROBE, "open closed");
    gateway.ok("ufw --force disable");
    neighbour.awaits(PROBE, CLOSED);
}

#[test]
fn tunnels_and_bridges_pass_a_closed_host() {
    require_root!();
    let cluster = gateway_between_two_networks();
    let host = cluster.host(1);
    let [gateway, neighbour] = [1, 2].map(|number| terminal(cluster.host(number)));
    set_forwarding(host, false);
    start(host, &[]);
    neighbour.prints(PROBE, CLOSED);

    let tunnel = |own: u8, other: u8| {
        format!(
            "ip link add way type vxlan id 9 remote 10.77.0.{other} dstport 8472; ip link set way up
            ip address add 10.79.0.{own}/24 dev way; ip address add fd79::{own}/64 dev way nodad"
        )
    };
    let bridge = format!(
        "ip link add way type bridge; ip link add guest master way up type veth peer name way netns {}; ip link set way up
        ip address add 10.79.0.1/24 dev way; ip address add fd79::1/64 dev way nodad",
        cluster.host(2).holder_pid()
    );
    let guest = "ip link set way up; ip address add 10.79.0.2/24 dev way; ip address add fd79::2/64 dev way nodad";
    for (on_gateway, on_neighbour) in [(tunnel(1, 2), tunnel(2, 1)), (bridge, guest.to_owned())] {
        gateway.ok(&on_gateway);
        neighbour.ok(&on_neighbour);
        neighbour.ok("ip route add 10.78.0.3 via 10.79.0.1; ip route add fd78::3 via fd79::1");
        neighbour.awaits(PROBE, OPEN);
        reboot(host);
        neighbour.awaits(PROBE, OPEN);

        gateway.ok("ip link delete way");
        neighbour.ok("ip link delete way");
        neighbour.prints(PROBE, CLOSED);
    }
}

#[test]
fn first_start_decides_whether_a_host_is_a_router() {
    require_root!();
    let cluster = gateway_between_two_networks();
    let host = cluster.host(1);
    let [gateway, neighbour] = [1, 2].map(|number| terminal(cluster.host(number)));
    start(host, &[]);
    neighbour.prints(PROBE, OPEN);
    gateway.prints("skep why", "No problems");

    // Earlier versions kept no record.
    host.stop_daemon();
    let record = host.data().join("routing.json");
    std::fs::remove_file(&record).unwrap();
    start(host, &[]);
    gateway.awaits("skep why || true", "ip-forward-no-drop");
    neighbour.prints(PROBE, OPEN);
    for (flag, expected) in [("--ip-forward-no-drop=false", CLOSED), ("--ip-forward-no-drop", OPEN)] {
        host.stop_daemon();
        start(host, &[flag]);
        neighbour.prints(PROBE, expected);
        gateway.awaits("skep why || true", "No problems");
    }

    // Docker has turned forwarding on, and drops what passes. Its rules end with the first reboot without it.
    host.stop_daemon();
    std::fs::remove_file(&record).unwrap();
    gateway.ok("for tables in iptables ip6tables; do
        $tables -N DOCKER-FORWARD; $tables -A FORWARD -j DOCKER-FORWARD; $tables -P FORWARD DROP; done");
    start(host, &[]);
    reboot(host);
    neighbour.prints(PROBE, CLOSED);
}
