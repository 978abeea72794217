//! The README's commands on servers with the networks of well-known providers, and the checks for the first day there.
//!
//! Hosts 1 to 3 are servers. Host 4 is the provider's router, and host 5 a visitor on the internet.

use std::net::TcpListener;

use skep_chaos_tests::{Host, TestCluster, require_root};

use crate::cluster::node_roles::add;
use crate::shop::terminal;

/// The network that a provider gives its servers. In all texts, `$N` is the number of a server.
struct Layout {
    /// The address and the MTU of each interface. They are called `net0` and `net1`.
    interfaces: &'static [(&'static str, u16)],
    /// The further set-up of a server.
    server: &'static str,
    /// The router's addresses, separated by spaces.
    gateways: &'static str,
    /// The address to which the router translates the public one, 203.0.113.`$N`. Empty if the server has that itself.
    behind_nat: &'static str,
    /// The address that nodes should use.
    expected: &'static str,
}

const HETZNER: Layout = Layout {
    interfaces: &[("203.0.113.$N/32", 1500), ("10.0.0.1$N/32", 1450)],
    server: "ip route add 172.31.1.1 dev net0; ip route add default via 172.31.1.1
        ip route add 10.0.0.1 dev net1; ip route add 10.0.0.0/16 via 10.0.0.1",
    gateways: "172.31.1.1 10.0.0.1",
    behind_nat: "",
    expected: "10.0.0.1$N",
};
/// No other server reaches the second address of `net0`, the "anchor".
const DIGITAL_OCEAN: Layout = Layout {
    interfaces: &[("203.0.113.$N/24", 1500), ("10.0.0.1$N/20", 1500)],
    server: "ip addr add 10.17.0.$N/16 dev net0; ip route add default via 203.0.113.254",
    gateways: "203.0.113.254",
    behind_nat: "",
    expected: "10.0.0.1$N",
};
/// Each zone has its own subnet of 10.0.0.0/16.
const AWS: Layout = Layout {
    interfaces: &[("10.0.10$N.5/24", 9001)],
    server: "ip route add default via 10.0.10$N.1",
    gateways: "10.0.101.1 10.0.102.1 10.0.103.1",
    behind_nat: "10.0.10$N.5",
    expected: "10.0.10$N.5",
};
const GOOGLE: Layout = Layout {
    interfaces: &[("10.128.0.1$N/32", 1460)],
    server: "ip route add 10.128.0.1 dev net0; ip route add default via 10.128.0.1",
    gateways: "10.128.0.1",
    behind_nat: "10.128.0.1$N",
    expected: "10.128.0.1$N",
};
/// The first two rules for `INPUT` open the ports between the nodes, as in the documentation.
const ORACLE: Layout = Layout {
    interfaces: &[("10.0.0.1$N/24", 9000)],
    server: "ip route add default via 10.0.0.1
        iptables -I INPUT -s 10.0.0.0/24 -p tcp --dport 2377 -j ACCEPT
        iptables -I INPUT -s 10.0.0.0/24 -p udp -m multiport --dports 7946,4789,4790 -j ACCEPT
        iptables -A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
        iptables -A INPUT -p icmp -j ACCEPT
        iptables -A INPUT -i lo -j ACCEPT
        iptables -A INPUT -j REJECT --reject-with icmp-host-prohibited
        iptables -A FORWARD -j REJECT --reject-with icmp-host-prohibited
        iptables -N InstanceServices
        iptables -A OUTPUT -d 169.254.0.0/16 -j InstanceServices
        iptables -A InstanceServices -d 169.254.0.0/16 -p tcp -j REJECT --reject-with tcp-reset",
    gateways: "10.0.0.1",
    behind_nat: "10.0.0.1$N",
    expected: "10.0.0.1$N",
};

/// A managed database in the provider's private network.
const DATABASE: &str = "10.0.0.200";
/// The application of the README.
const COMPOSE: &str = r#"
services:
  web:
    image: skep/whoami
    ports: ["8080:8000"]
    x-routes: [my-app.localhost:8000]
    deploy: { replicas: 3 }
"#;

/// Returns servers whose daemons run, but are in no cluster.
fn rent(layout: &Layout) -> TestCluster {
    let cluster = TestCluster::new(5);
    let router = terminal(cluster.host(4));
    router.ok(&format!(
        "for address in {} {DATABASE}; do ip addr add $address/32 dev lo; done
        sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.all.proxy_arp=1
        nft 'add table nat; add chain nat in {{ type nat hook prerouting priority -100; }}'",
        layout.gateways
    ));
    terminal(cluster.host(5)).ok(&format!("ip route add 203.0.113.0/24 via {}", cluster.host(4).addr()));

    for number in 1..=3 {
        let host = cluster.host(number);
        let fill = |text: &str| text.replace("$N", &number.to_string());
        terminal(host).ok("ip addr flush dev eth0; ip link set eth0 down");
        for (index, (address, mtu)) in layout.interfaces.iter().enumerate() {
            let (port, address) = (format!("to{number}-{index}"), fill(address));
            router.ok(&format!(
                "ip link add {port} mtu {mtu} up type veth peer name net{index} mtu {mtu} netns {}
                ip route add {} dev {port}; sysctl -q net.ipv4.neigh.{port}.proxy_delay=0",
                host.holder_pid(),
                address.split('/').next().unwrap()
            ));
            terminal(host).ok(&format!("ip addr add {address} dev net{index}; ip link set net{index} up"));
        }
        if !layout.behind_nat.is_empty() {
            router.ok(&fill(&format!("nft add rule nat in ip daddr 203.0.113.$N dnat to {}", layout.behind_nat)));
        }
        terminal(host).ok(&fill(layout.server));
        host.start_daemon_with_slow_elections();
    }
    cluster
}

fn add_node(manager: &Host, host: &Host, flags: &[&str]) -> String {
    let added = add(manager, host, flags, "");
    assert!(added.success, "{added:?}");
    added.stdout + &added.stderr
}

fn check_readme(layout: &Layout) {
    let cluster = rent(layout);
    let first = terminal(cluster.host(1));
    first.write("compose.yaml", COMPOSE);
    first.prints("skep init", &layout.expected.replace("$N", "1"));
    first.ok("skep up");
    for number in [2, 3] {
        let output = add_node(cluster.host(1), cluster.host(number), &[]);
        assert!(!output.contains("warning"), "{output}");
    }
    first.ok("skep rebalance");

    let _database = cluster.host(4).within_network(|| TcpListener::bind((DATABASE, 5432)).unwrap());
    for number in 1..=3 {
        let server = terminal(cluster.host(number));
        let address = layout.expected.replace("$N", &number.to_string());
        server.awaits("skep node inspect --format '{{.ManagerStatus.Addr}}' self", &format!("{address}:2377"));
        let tasks =
            format!("for i in $(seq 9); do curl -sm 2 203.0.113.{number}:8080; done | grep Hostname | sort -u | wc -l");
        terminal(cluster.host(5)).awaits(&tasks, "3");
        server.awaits("curl -sm 2 127.0.0.1:8080", "Hostname:");
    }
    cluster.host(1).import_busybox();
    first.ok(&format!("skep service create --mode replicated-job --restart-condition none --network shop_default --name client busybox nc -w 3 {DATABASE} 5432 -e true"));
    first.awaits("skep why", "No problems");
}

#[test]
fn readme_works_on_hetzner() {
    require_root!();
    check_readme(&HETZNER);
}

#[test]
fn readme_works_on_digital_ocean() {
    require_root!();
    check_readme(&DIGITAL_OCEAN);
}

#[test]
fn readme_works_on_aws() {
    require_root!();
    check_readme(&AWS);
}

#[test]
fn readme_works_on_google() {
    require_root!();
    check_readme(&GOOGLE);
}

#[test]
fn readme_works_on_oracle() {
    require_root!();
    check_readme(&ORACLE);
}

#[test]
fn node_add_tries_the_addresses_and_names_closed_ports() {
    require_root!();
    let cluster = rent(&HETZNER);
    let [first, second, router] = [1, 2, 4].map(|number| terminal(cluster.host(number)));
    first.write("compose.yaml", COMPOSE);
    first.ok("skep init; skep up");
    let before = cluster.host(1).running();

    // The second server is not in the private network, and the provider's firewall is closed.
    second.ok("ip link del net1");
    router.ok("ip route add unreachable 10.0.0.0/16; nft 'add table filter; add chain filter between { type filter hook forward priority 0; }'
        nft add rule filter between iifname to2-0 ip daddr 10.0.0.0/16 reject; nft add rule filter between tcp dport 2377 reject");
    let refused = add(cluster.host(1), cluster.host(2), &[], "");
    assert!(refused.stderr.contains("cannot reach this manager at 10.0.0.11:2377 or 203.0.113.1:2377"), "{refused:?}");

    router.ok("nft flush chain filter between; nft add rule filter between iifname to2-0 ip daddr 10.0.0.0/16 reject
        nft add rule filter between ip daddr 203.0.113.2 udp dport 4789 drop");
    let unconfirmed = add(cluster.host(1), cluster.host(2), &[], "");
    assert!(unconfirmed.stderr.contains("add --yes"), "{unconfirmed:?}");
    first.prints("skep node inspect --format '{{.ManagerStatus.Addr}}' self", "10.0.0.11");
    let output = add_node(cluster.host(1), cluster.host(2), &["--yes"]);
    assert!(output.contains("Skep now uses 203.0.113.1"), "{output}");
    assert!(
        output.contains("ports of n2: open 4789/udp for n1 (203.0.113.1)") && !output.contains("ports of n1"),
        "{output}"
    );
    assert_eq!(cluster.host(1).running(), before);
    router.ok("nft flush chain filter between");
    second.awaits("curl -sm 2 127.0.0.1:8080", "Hostname:");
}

#[test]
fn published_port_only_admits_its_allowed_clients() {
    require_root!();
    let cluster = TestCluster::new(3);
    let [server, friend, stranger] = [1, 2, 3].map(|number| terminal(cluster.host(number)));
    for number in 1..=3 {
        terminal(cluster.host(number)).ok(&format!("ip addr add fd77::{number}/64 dev eth0 nodad"));
    }
    cluster.host(1).start_daemon();
    server.ok("skep init");
    let deploy = |allow: &str| {
        let ports = format!(
            "[{{target: 8000, published: 8080{allow}}}, {{target: 8000, published: 8081, mode: host{allow}}}, '8082:8000']"
        );
        server.write("compose.yaml", &format!("services: {{web: {{image: skep/whoami, ports: {ports}}}}}"));
        server.ok("skep up --accept weaker-protection:8080 --accept weaker-protection:8081");
    };
    let open_ports = "for host in 10.77.0.1 [fd77::1]; do for port in 8080 8081 8082; do
        curl -gsm 1 $host:$port >/dev/null && printf y || printf n; done; printf .; done";
    deploy("");
    stranger.awaits(open_ports, "yyy.yyy.");

    deploy(", x-allow: [10.77.0.2, 'fd77::2/128', 192.0.2.0/24]");
    stranger.awaits(open_ports, "nny.nny.");
    friend.awaits(open_ports, "yyy.yyy.");
    server.prints(open_ports, "yyy.yyy.");

    // Docker's client does not know the field.
    cluster.host(1).docker(&["service", "update", "--label-add", "a=b", "shop_web"]);
    cluster.host(1).stop_daemon();
    stranger.prints(open_ports, "nny.nny.");
    server.ok("nft flush ruleset");
    stranger.fails("curl -sm 1 10.77.0.1:8081 || curl -gsm 1 [fd77::1]:8081", "");
    cluster.host(1).start_daemon();
    deploy(", x-allow: [10.77.0.0/24]");
    stranger.awaits(open_ports, "yyy.nny.");
}

#[test]
fn each_command_that_publishes_a_database_says_so() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let server = terminal(cluster.host(1));
    server.write("compose.yaml", "services: {cache: {image: skep/whoami, ports: ['6379:6379']}}");
    server.prints("skep plan || true", "port 6379 of cache is open to the internet");
    server.prints("skep create -p 3306:3306 skep/whoami", "port 3306 is open to the internet");
    assert!(!server.ok("skep create -p 127.0.0.1:3306:3306 skep/whoami 2>&1").contains("internet"));
    server
        .prints("skep service create -d --name db -p 5432:5432 skep/whoami", "port 5432 of db is open to the internet");
    server.prints("skep check | tr -s ' \\n' ' ' || true", "port 5432 of db is open to the internet");
}

#[test]
fn online_check_tries_each_service_and_the_report_has_no_secret() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let host = cluster.host(1);
    terminal(cluster.host(2)).ok("nft 'add table inet block; add chain inet block out { type filter hook output priority 0; }; add rule inet block out tcp dport 5000 reject'");
    let shell = terminal(host);
    host.import_busybox();
    host.start_registry();
    let backups = host.dir().join("backups").display().to_string();
    shell.ok(&format!("skep tag busybox 10.77.0.1:5000/app; skep push 10.77.0.1:5000/app; skep backup init {backups}"));
    shell.ok("skep settings --acme-directory https://127.0.0.1:9/directory");

    let check = || shell.run("skep check --online --image 10.77.0.1:5000/app | tr -s ' '").stdout;
    let found = check();
    for line in [
        "ok ports of n2",
        "ok pull of 10.77.0.1:5000/app from n1",
        "error pull of 10.77.0.1:5000/app from n2",
        "error certificate authority from n1",
        "ok backup target",
    ] {
        assert!(found.contains(line), "{line}: {found}");
    }
    shell.ok(&format!("rm -r {backups}"));
    assert!(check().contains("error backup target"));
    // Nor may a new listing replace the lost repository with an empty one.
    shell.ok("curl -fs -X POST --unix-socket ${SKEP_HOST#unix://} localhost/skep/v1/backups/refresh");
    shell.awaits("skep operation ls | grep -q 'backup target' || echo ended", "ended");
    shell.ok(&format!("test ! -e {backups}"));

    shell.ok("skep service create -d --name db -e PASSWORD=opensesame --label key=opensesame busybox swordfish");
    shell.awaits("skep service ps --no-trunc db", "swordfish");
    let report = shell.ok("skep report; cat skep-report.txt");
    assert!(report.contains("db.1") && report.contains("\"Kind\""), "{report}");
    assert!(!["swordfish", "opensesame", "SWMTKN"].iter().any(|secret| report.contains(secret)), "{report}");
}
