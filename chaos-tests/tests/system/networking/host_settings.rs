//! Tests hosts whose network is unusual, or is changed by other programs.

use skep_chaos_tests::{Host, TestCluster, require_root};

use crate::shop::terminal;

#[test]
fn settings_and_addresses_that_another_program_removes_come_back() {
    require_root!();
    let cluster = TestCluster::new(2);
    let host = cluster.host(1);
    host.start_daemon();
    host.ok(&["swarm", "init", "--advertise-addr", host.addr()]);
    let [shell, client] = [1, 2].map(|number| terminal(cluster.host(number)));
    shell.ok("skep service create -q --name web -p 8080:8000 skep/whoami; skep run -d -p 8081:8000 skep/whoami");
    let both_answer = "for port in 8080 8081; do curl -sm 1 10.77.0.1:$port; done | grep -c Hostname:";
    client.awaits(both_answer, "2");

    shell.ok("sysctl -qw net.ipv4.ip_forward=0; ip address flush skep-mesh; ip link delete skep0");
    client.awaits(both_answer, "2");
    for repair in ["net.ipv4.ip_forward was 0", "skep-mesh had lost its address 169.254.77.1", "skep0 was deleted"] {
        shell.prints("skep info", repair);
    }
}

#[test]
fn containers_on_an_ipv6_only_host_reach_out_and_are_reached() {
    require_root!();
    let cluster = TestCluster::new(2);
    let [shell, router] = [1, 2].map(|number| terminal(cluster.host(number)));
    router.ok("ip address add 2001:db8::2/64 dev eth0 nodad; ip address add 2001:db8:9::9/128 dev lo nodad");
    cluster.host(2).spawn("busybox", &["nc", "-ll", "-p", "80", "-e", "echo", "internet"]);
    shell.ok("ip -4 address flush eth0; ip address add 2001:db8::1/64 dev eth0 nodad; ip -6 route add default via 2001:db8::2");

    let host = cluster.host(1);
    host.start_daemon();
    host.import_busybox();
    host.ok(&["swarm", "init", "--advertise-addr", "2001:db8::1"]);
    let fetch = "nc -w 9 2001:db8:9::9 80";
    shell.write("Dockerfile", &format!("FROM busybox\nRUN {fetch} >/fetched"));
    let server = "init: true, command: 'httpd -f -p 0.0.0.0:80 -h /etc'";
    shell.write(
        "compose.yaml",
        &format!(
            "services:
  worker: {{build: ., init: true, command: sleep 999}}
  mesh: {{image: busybox, {server}, ports: ['8000:80']}}
  host: {{image: busybox, {server}, ports: [{{published: 8001, target: 80, mode: host}}]}}"
        ),
    );
    shell.ok("skep up");
    shell.prints("skep exec worker cat /fetched", "internet");
    shell.prints(&format!("skep exec worker {fetch}"), "internet");
    // The application has not asked for IPv6, so its servers may only listen on IPv4.
    assert!(!shell.run("skep exec worker nslookup -type=aaaa worker").stdout.contains("Address: fd"));
    shell.ok("skep run -d --init -p 8002:80 busybox httpd -f -p 0.0.0.0:80 -h /etc");
    let answers =
        "for port in 8000 8001 8002; do curl -gsm 2 -o /dev/null -w '%{http_code} ' [2001:db8::1]:$port/hosts; done";
    router.awaits(answers, "200 200 200");

    // After a boot, the router may advertise itself later than the daemon starts.
    host.stop_daemon();
    shell.ok("ip -6 route delete default");
    host.start_daemon();
    shell.ok("ip -6 route add default via 2001:db8::2");
    shell.prints(&format!("skep run --rm busybox {fetch}"), "internet");
    router.awaits(answers, "200 200 200");
    shell.awaits("skep why", "No problems");
}

#[test]
fn volume_leaves_a_worker_behind_nat() {
    require_root!();
    let cluster = TestCluster::new(3);
    let [manager, worker, router] = [1, 2, 3].map(|number| terminal(cluster.host(number)));
    // The worker only has a private address. Its router gives each connection a random port.
    router.ok("ip address add 192.168.9.1/24 dev eth0; sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.eth0.send_redirects=0
        nft 'table ip nat { chain out { type nat hook postrouting priority 100; ip saddr 192.168.9.2 snat to 10.77.0.3 random; }; }'");
    worker.ok("ip -4 address flush eth0; ip address add 192.168.9.2/24 dev eth0; ip route add default via 192.168.9.1");
    cluster.hosts().take(2).for_each(Host::start_daemon);
    cluster.hosts().take(2).for_each(Host::import_busybox);
    let token = manager.ok("skep swarm init --advertise-addr 10.77.0.1 >/dev/null; skep swarm join-token -q worker");
    worker.ok(&format!("skep swarm join --token {} 10.77.0.1:2377", token.trim()));
    manager.awaits("skep node ls | grep -c Ready", "2");

    let service =
        "image: busybox, init: true, command: [sh, -c, 'hostname >>/data/log; sleep 999'], volumes: ['data:/data']";
    manager.write("compose.yaml", &format!("services: {{db: {{{service}}}}}\nvolumes: {{data: {{}}}}"));
    manager.ok("skep node update --availability pause n1; skep up; skep node activate n1");
    worker.ok("skep exec $(skep ps -q) sh -c 'echo order >>/data/log'");
    manager.ok("skep volume move shop_data n1");
    manager.prints("skep exec $(skep ps -q) cat /data/log", "order");
}
