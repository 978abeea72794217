//! Tests published ports and outgoing connections on hosts with other firewalls.

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

/// A script that starts `firewalld`, with a separate D-Bus daemon for the host.
const START_FIREWALLD: &str = "mkdir -p /run/dbus && mount -t tmpfs dbus /run/dbus && dbus-daemon --system --fork
    firewalld --nofork --nopid >/dev/null 2>&1 </dev/null & echo $! >/run/dbus/firewalld
    timeout 60 sh -c 'until firewall-cmd --state; do sleep 0.1; done'";

/// Firewalls that drop forwarded packets, with the commands that start, reload and stop them.
const FIREWALLS: [(&str, &str, &str, &str); 4] = [
    ("ufw", "ufw --force enable", "ufw reload", "ufw --force disable"),
    ("iptables", "iptables -P FORWARD DROP", "iptables -F FORWARD", "iptables -P FORWARD ACCEPT"),
    (
        "nftables",
        "nft add table inet own; nft 'add chain inet own forward { type filter hook forward priority 0; policy drop; }'",
        "nft flush chain inet own forward",
        "nft delete table inet own",
    ),
    (
        "firewalld",
        START_FIREWALLD,
        "firewall-cmd --reload",
        "kill $(cat /run/dbus/firewalld)
        timeout 60 sh -c 'while nft list tables | grep -q firewalld; do sleep 0.1; done'; kill $(cat /run/dbus/pid)",
    ),
];

fn run(host: &Host, command: &str) {
    let ran = host.exec("sh", &["-ec", command]);
    assert!(ran.success, "{command}: {ran:?}");
}

fn problem_names_the_command_that_opens_the_ports_of_routes(host: &Host) {
    let shell = crate::shop::terminal(host);
    // The worker must reach the restarted manager, or `skep down` waits for it.
    shell.ok("firewall-cmd --add-port=2377/tcp");
    shell.write("compose.yaml", "services: {web: {image: skep/whoami, x-routes: ['shop.test:8000']}}");
    let warning = "the firewall of node n1 blocks the ports 80 and 443";
    shell.awaits("skep plan 2>&1 || true", warning);
    shell.prints("skep up --detach 2>&1", warning);
    shell.awaits("skep why", "its firewall blocks the ports 80 and 443");
    shell.ok("firewall-cmd --add-service=https");
    shell.awaits("skep why | grep -c 'its firewall blocks' || true", "0");
    shell.ok("skep down --yes");
}

#[test]
fn container_traffic_passes_other_firewalls() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let [host, other] = [1, 2].map(|number| cluster.host(number));
    host.isolate_etc();
    // By default, ufw would block connections to the daemon and to published ports.
    run(host, "sed -i 's/DEFAULT_INPUT_POLICY=.*/DEFAULT_INPUT_POLICY=\"ACCEPT\"/' /etc/default/ufw");
    let placed = ["--constraint", "node.hostname==n1", "--name", "web", "-p", "8080:8000", "skep/whoami"];
    host.ok(&[&["service", "create", "-d"], &placed[..]].concat());
    host.await_replicas("web", "1/1");
    host.ok(&["run", "-d", "--name", "single", "-p", "8081:8000", "skep/whoami"]);
    let works = |when: &str| {
        wait_until(when, LIMIT, || {
            let urls = ["8080", "8081"].map(|port| format!("http://{}:{port}/", host.addr()));
            let answers = urls.map(|url| other.curl(&url));
            let out = host.inside("single", &["curl", "-s", "-m", "2", &format!("http://{}:8080/", other.addr())]);
            let all = answers.iter().all(|answer| answer.contains("Hostname:")) && out.contains("Hostname:");
            (all, format!("{answers:?} {out:?} {}", host.exec("nft", &["list", "ruleset"]).stdout))
        });
    };
    works("traffic passes without a firewall");
    for (name, set_up, reload, take_down) in FIREWALLS {
        if name == "firewalld" && !host.exec("which", &["firewalld"]).success {
            skep_chaos_tests::skip("firewalld is not installed");
            continue;
        }
        run(host, set_up);
        works(&format!("traffic passes {name}"));
        run(host, reload);
        works(&format!("traffic passes {name} after a reload"));
        host.kill_daemon();
        host.start_daemon();
        works(&format!("traffic passes {name}, started before the daemon"));
        if name == "firewalld" {
            problem_names_the_command_that_opens_the_ports_of_routes(host);
        }
        run(host, take_down);
    }
    // The node must report a firewall that it cannot configure. Adding an nftables table triggers
    // the daemon's firewall check.
    run(host, "iptables -P FORWARD DROP; mount --bind /bin/false $(readlink -f /usr/sbin/iptables-nft)");
    run(host, "nft add table inet changed");
    let problem = || host.ok(&["node", "inspect", "n1"]);
    wait_until("the node reports the firewall problem", LIMIT, || {
        (problem().contains("containers: iptables-nft"), problem())
    });
    // The daemon tries again without a further change of the rules. The unmount is lazy, because
    // the daemon may be running the program right now.
    run(host, "sleep 1; umount --lazy $(readlink -f /usr/sbin/iptables-nft)");
    wait_until("the node no longer reports the firewall", LIMIT, || (!problem().contains("iptables-nft"), problem()));
    // Rules in the chain DOCKER-USER take precedence over Skep's rules.
    run(host, "iptables -P FORWARD DROP");
    wait_until("the chain DOCKER-USER exists", LIMIT, || {
        let added = host.exec("iptables", &["-I", "DOCKER-USER", "-p", "tcp", "--dport", "8000", "-j", "DROP"]);
        (added.success, format!("{added:?}"))
    });
    assert!(!other.curl(&format!("http://{}:8081/", host.addr())).contains("Hostname:"));
}
