//! Nodes that still answer, although their disks, their tunnels or their helper processes do not work.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::sync::mpsc;
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, TestCluster, require_root, wait_until};

use crate::shop::terminal;

/// A web server whose page needs the disk.
const WEB: &str = r#"
    image: busybox
    init: true
    command:
      - sh
      - -c
      - mkdir -p /w/cgi-bin /data; printf '#!/bin/sh\necho >>/data/n && echo && echo stored' >/w/cgi-bin/w; chmod +x /w/cgi-bin/w; exec httpd -f -h /w
    x-routes: [{host: shop.test, port: 80, http_only: true}]
"#;
/// Prints "all work" if twelve requests in a row succeed.
const VISIT: &str = "test $(seq 12 | xargs -I_ sh -c 'curl -fsm 2 -H Host:shop.test 127.0.0.1/cgi-bin/w || exit 255' | grep -c stored) = 12 && echo all work";
pub(crate) const BLOCK_TUNNELS: &str = "nft 'add table inet block; add chain inet block in { type filter hook prerouting priority -400; }; add rule inet block in udp dport 4789 drop'";
pub(crate) const OPEN_TUNNELS: &str = "nft delete table inet block";
pub(crate) const HEALTH: &str = "curl -sm 2 -o /dev/null -w '%{http_code}' 127.0.0.1/.well-known/skep-health";

/// Gives a host a disk of its own for the daemon's data.
pub(crate) fn mount_disk(host: &Host, size: &str, inodes: u32) {
    let data = host.data().display().to_string();
    terminal(host).ok(&format!("mkdir -p {data}; truncate -s {size} ../disk; mkfs.ext4 -q -N {inodes} ../disk; mount -o loop,errors=remount-ro ../disk {data}"));
}

/// Stops a helper process of a host, such as `proxy`, without ending it.
pub(crate) fn hang(host: &Host, helper: &str) {
    terminal(host).ok(&format!(
        "kill -STOP $(grep -slaP '\\x00{helper}\\x00{}/' /proc/*/cmdline | cut -d/ -f3)",
        host.dir().display()
    ));
}

/// Returns a cluster of managers. The first one leads, and has its data on a small disk.
fn with_small_disk(count: u8) -> TestCluster {
    let cluster = TestCluster::new(count);
    mount_disk(cluster.host(1), "400M", 4000);
    cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm(count.into());
    cluster.hosts().for_each(Host::import_busybox);
    cluster
}

/// Adds a receiver of alerts on a host, and returns its messages.
pub(crate) fn receive_alerts(manager: &Host, host: &Host, delay: &str) -> mpsc::Receiver<String> {
    let listener = host.within_network(|| TcpListener::bind("0.0.0.0:0").unwrap());
    let port = listener.local_addr().unwrap().port();
    let (sender, messages) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = Vec::new();
            stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
            drop(stream.read_to_end(&mut request));
            drop(stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n"));
            drop(sender.send(String::from_utf8_lossy(&request).into_owned()));
        }
    });
    let url = format!("http://{}:{port}/", host.addr());
    manager.ok(&["alert", "add", "--delay", delay, "--name", &format!("port-{port}"), &url]);
    messages
}

/// Limits the cgroup around all containers of a host, which stands for the host's memory.
pub(crate) fn limit_memory(host: &Host, size: &str) {
    let cgroup = host.cgroup();
    let version_1 = format!("cd memory/{cgroup}; echo {size} | tee memory.limit_in_bytes memory.memsw.limit_in_bytes");
    let version_2 = format!("cd ./{cgroup}; echo {size} >memory.max; echo 0 >memory.swap.max");
    terminal(host).ok(&format!("cd /sys/fs/cgroup; if test -d memory; then {version_1}; else {version_2}; fi || true"));
}

pub(crate) fn make_read_only(host: &Host) {
    terminal(host).ok(&format!("mount -o remount,abort {0} || true; ! touch {0}/x", host.data().display()));
}

/// The data disk of a host hangs while this exists.
pub(crate) struct FrozenDisk<'a>(&'a Host);

impl<'a> FrozenDisk<'a> {
    pub(crate) fn new(host: &'a Host) -> Self {
        terminal(host).ok(&format!("fsfreeze -f {}", host.data().display()));
        Self(host)
    }
}

impl Drop for FrozenDisk<'_> {
    fn drop(&mut self) {
        let _ = self.0.exec("fsfreeze", &["-u", &self.0.data().display().to_string()]);
    }
}

#[test]
fn leader_whose_disk_hangs_gives_up_its_role_its_tasks_and_its_visitors() {
    require_root!();
    let cluster = with_small_disk(3);
    let [sick, good] = [1, 2].map(|number| terminal(cluster.host(number)));
    good.write("compose.yaml", &format!("services:\n  web:{WEB}    deploy: {{replicas: 3}}"));
    good.ok("skep up");
    sick.prints("skep ps", "shop_web");

    let healthy = cluster.host(2).running();
    let frozen = FrozenDisk::new(cluster.host(1));
    good.awaits("skep why", "n1 is out of service\n  Cause: its disk with");
    assert_ne!(cluster.leader(2), 1);
    cluster.host(2).await_replicas("shop_web", "3/3");
    good.awaits(VISIT, "all work");
    sick.awaits(VISIT, "all work");
    sick.prints(HEALTH, "503");
    good.prints(HEALTH, "200");
    assert!(healthy.iter().all(|task| cluster.host(2).running().contains(task)));

    drop(frozen);
    good.awaits("skep why", "No problems");
    sick.awaits(HEALTH, "200");
    sick.awaits("skep ps -q | wc -l", "0");
}

#[test]
fn daemon_whose_disk_hangs_still_answers_after_many_commands() {
    require_root!();
    let cluster = with_small_disk(1);
    let shell = terminal(cluster.host(1));
    let _frozen = FrozenDisk::new(cluster.host(1));
    // Even a refused command goes into the audit log.
    let (program, socket) = (skep_chaos_tests::program(), cluster.host(1).socket());
    let skep = format!("'{}' -H {socket}", program.display());
    shell.ok(&format!("for n in $(seq 20); do timeout 5 {skep} rm none >/dev/null 2>&1 & done; wait"));
    shell.ok(&format!("timeout 30 {skep} ps"));
}

#[test]
fn volume_on_a_read_only_disk_fails_over() {
    require_root!();
    let cluster = with_small_disk(3);
    let good = terminal(cluster.host(2));
    let volume = "volumes: {data: {x-standby: {every: 10s, failover: {max-loss: 5m}}}}";
    good.write(
        "compose.yaml",
        &format!("services:\n  db:{WEB}    x-exclusive: true\n    volumes: ['data:/data']\n{volume}"),
    );
    good.ok("for n in n2 n3; do skep node update --availability pause $n; done; skep up; skep node activate n2; skep node activate n3");
    good.awaits("skep status | grep ^shop_data", " second");

    make_read_only(cluster.host(1));
    good.awaits("skep why db; skep node ls", "is read-only");
    good.awaits(VISIT, "all work");
}

#[test]
fn volume_that_cannot_leave_a_node_without_tunnels_can_be_promoted() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let [good, blocked] = [1, 3].map(|number| terminal(cluster.host(number)));
    let volume = "volumes: {data: {x-standby: {every: 10s, failover: {max-loss: 5m}}}}";
    good.write(
        "compose.yaml",
        &format!("services:\n  db:{WEB}    x-exclusive: true\n    volumes: ['data:/data']\n{volume}"),
    );
    good.ok("for n in n1 n2; do skep node update --availability pause $n; done; skep up; skep node activate n1; skep node activate n2");
    good.awaits("skep status | grep ^shop_data", " second");

    blocked.ok(&BLOCK_TUNNELS.replace("4789", "{ 4789, 7946 }"));
    good.awaits("skep why", "its tunnels get no answer");
    good.awaits("skep restore shop_data --from standby --discard-data --yes && echo accepted", "accepted");
    good.awaits(VISIT, "all work");
    blocked.awaits("echo running: $(skep ps -q | wc -l)", "running: 0");
}

#[test]
fn only_manager_renews_leases_while_its_disk_hangs() {
    require_root!();
    let cluster = with_small_disk(1);
    let shell = terminal(cluster.host(1));
    shell.write("compose.yaml", &format!("services:\n  db:{WEB}    x-exclusive: true"));
    shell.ok("skep up");
    let before = shell.ok("skep ps -q");

    // The new address changes the node's description, whose write then outlasts a lease and its own time-out.
    let frozen = FrozenDisk::new(cluster.host(1));
    shell.ok("ip addr add 192.0.2.9/32 dev eth0; sleep 28");
    drop(frozen);
    shell.awaits(VISIT, "all work");
    assert_eq!(shell.ok("skep ps -q"), before);
}

#[test]
fn slow_disk_is_named_and_still_takes_a_large_write() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    let (host, shell) = (cluster.host(1), terminal(cluster.host(1)));
    let delay = ["-f", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=700000"];
    host.spawn("strace", &[&delay[..], &["-p", &host.daemon_pid().to_string()]].concat());
    shell.awaits("skep why", "n1 has a slow disk\n  Cause: its disk with");
    shell.ok("head -c 1000000 /dev/urandom | skep config create large -");
}

#[test]
fn leader_whose_disk_hangs_stays_if_the_others_cannot_elect_one() {
    require_root!();
    let cluster = TestCluster::new(3);
    cluster.hosts().take(2).for_each(|host| mount_disk(host, "400M", 4000));
    cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm(3);
    cluster.host(3).import_busybox();
    let good = terminal(cluster.host(3));
    let placement = "deploy: {placement: {constraints: [node.hostname==n3]}}";
    good.write("compose.yaml", &format!("services:\n  db:{WEB}    x-exclusive: true\n    {placement}"));
    good.ok("skep up");
    let before = good.ok("skep ps -q");
    assert_eq!(cluster.leader(3), 1);

    // The fault outlasts its detection and a lease.
    let frozen = [1, 2].map(|number| FrozenDisk::new(cluster.host(number)));
    good.ok("sleep 45");
    drop(frozen);
    assert_eq!(good.ok("skep ps -q"), before);
    good.awaits("skep why", "No problems");
    assert_eq!(good.ok("skep ps -q"), before);
}

#[test]
fn only_manager_sends_an_alert_about_its_read_only_disk() {
    require_root!();
    let cluster = with_small_disk(1);
    let alerts = receive_alerts(cluster.host(1), cluster.host(1), "10s");
    make_read_only(cluster.host(1));
    let first = alerts.recv_timeout(LIMIT).unwrap();
    assert!(first.contains("is read-only"), "{first}");
}

#[test]
fn only_task_that_fills_the_disk_is_paused_and_keeps_its_files() {
    require_root!();
    let cluster = with_small_disk(1);
    let shell = terminal(cluster.host(1));
    shell.ok(
        "skep run -d --name plain --init --health-cmd true --health-interval 200ms -v kept:/kept busybox sleep 999",
    );
    shell.ok("skep exec plain fallocate -l 150M /large; skep service create --update-monitor 1s --name hog --init busybox sleep 999");
    let fill = "skep exec hog sh -c 'mkdir -p /app/uploads; cd /app/uploads; echo a cat >photo; fallocate -l 1G video' || true";
    shell.ok(fill);
    shell.awaits("skep why | xargs", "which writes to /app/uploads outside of volumes");
    shell.awaits("skep why | xargs", "It writes to /app/uploads, which is in no volume");
    let follow =
        |start: &str| shell.ok(&format!("$(skep why --format json | grep -o \"skep --node n1 {start} [^']*\")"));
    shell.awaits("skep why hog", "has a paused task");
    follow("cp");
    shell.prints("cat rescued/photo; rm -r rescued", "a cat");

    // The next daemon resumes the task.
    cluster.host(1).stop_daemon();
    shell.ok(&format!("truncate -s 100M $(find {} -xdev -name large)", cluster.host(1).data().display()));
    cluster.host(1).start_daemon_with_slow_elections();
    shell.awaits("skep exec hog cat /app/uploads/photo", "a cat");

    shell.ok("skep exec hog fallocate -l 1G /app/uploads/more || true");
    shell.awaits("skep ps --filter status=paused", "hog.1");
    shell.awaits("skep why", "it has paused task");
    follow("rm");
    shell.awaits("skep exec hog sh -c 'test -e /app || echo empty'", "empty");

    let sizes = "skep system df --format '{{.Size}}' | tr -d ' B' | tr k K | numfmt --from=auto | awk '{sum += $1} END {print sum}'";
    let totals = shell.ok(&format!("{sizes}; du -sxB1 {} | cut -f1", cluster.host(1).data().display()));
    let totals = Vec::from_iter(totals.lines().map(|line| line.parse::<f64>().unwrap()));
    assert!((totals[0] / totals[1] - 1.0).abs() < 0.02, "{totals:?}");

    shell.ok("skep exec plain sh -c 'cd /kept; seq 4000 | xargs touch 2>/dev/null || true'");
    shell.awaits("skep why", "has run out of inodes");
    shell.awaits("skep why", "volume kept: ");
    shell.ok("skep service rm hog; skep exec plain ls /large /kept/1");
}

#[test]
fn deleted_log_costs_its_task_but_not_a_large_neighbour() {
    require_root!();
    let cluster = with_small_disk(1);
    let shell = terminal(cluster.host(1));
    let create = "skep service create --update-monitor 1s --init --name";
    shell.ok(&format!("{create} site busybox sleep 999; skep exec site fallocate -l 100M /uploads"));
    shell.ok(&format!("{create} hog --replicas 2 busybox sh -c 'exec 3>/log; rm /log; exec sleep 999'"));
    shell.ok("skep exec $(skep ps -qf name=hog.1) sh -c 'fallocate -l 1G /proc/$(pidof sleep)/fd/3' || true");
    shell.awaits("skep why", "it has removed task hog.1");
    shell.ok("skep exec site ls /uploads");
}

#[test]
fn volume_that_fills_the_disk_can_be_removed() {
    require_root!();
    let cluster = with_small_disk(1);
    let shell = terminal(cluster.host(1));
    shell.ok("skep service create --update-monitor 1s --init --name db --mount src=data,dst=/data busybox sleep 999");

    let data = cluster.host(1).data().display().to_string();
    shell.ok(&format!("cd {data}/volumes/data/_data; fallocate -l 1G large || true; mkdir $(seq 2000) || true"));
    shell.ok("skep service scale -d db=0; skep service rm db");
    shell.awaits("skep ps -aq | wc -l", "0");
    shell.awaits("skep volume rm --yes --discard-data data && echo done", "done");
    shell.awaits(&format!("test $(du -sxm {data} | cut -f1) -lt 100 && echo free"), "free");
}

#[test]
fn image_that_is_removed_during_a_build_leaves_no_layer_and_no_cache_entry() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shell = terminal(cluster.host(1));
    let store = cluster.host(1).data().join("image").display().to_string();
    shell.ok("for name in a b; do printf 'FROM busybox\\nRUN touch /%s' $name | skep build -t $name -; done");
    shell.write("Dockerfile", "FROM busybox\nRUN sleep 999");
    std::thread::scope(|scope| {
        scope.spawn(|| shell.run("skep build ."));
        shell.awaits("skep ps -a --filter name=build-", "Up");
        shell.ok("skep rmi a; skep kill $(skep ps -aq --filter name=build-)");
    });

    assert_eq!(shell.ok(&format!("skep rmi b >/dev/null; ls {store}/layers | wc -l")), "1\n");
    shell.ok(&format!("skep image prune -f; ! grep -r sha256 {store}/cache"));
}

#[test]
fn hung_helpers_are_replaced_and_a_node_without_tunnels_loses_its_visitors() {
    require_root!();
    let cluster = TestCluster::swarm(3, 1);
    cluster.hosts().for_each(Host::import_busybox);
    let [good, hung, blocked] = [1, 2, 3].map(|number| terminal(cluster.host(number)));
    good.write(
        "compose.yaml",
        &format!("services:\n  web:{WEB}    deploy: {{placement: {{constraints: [node.hostname==n1]}}}}"),
    );
    good.ok("skep up");

    // No firewall rule can forward a connection to ::1, so this one needs the helper `forward`.
    let via_forwarder = "curl -fsm 2 -o /dev/null '[::1]:8080' && echo forwarded";
    hung.ok("skep run -d -p 8080:8000 skep/whoami");
    hung.awaits(via_forwarder, "forwarded");

    for helper in ["proxy", "datapath", "forward"] {
        hang(cluster.host(2), helper);
    }
    blocked.ok(BLOCK_TUNNELS);
    hung.awaits(VISIT, "all work");
    hung.awaits(via_forwarder, "forwarded");
    good.awaits("skep why", "n3 is out of service\n  Cause: its tunnels get no answer");
    blocked.awaits(HEALTH, "503");
    blocked.ok(OPEN_TUNNELS);
    good.awaits("skep why", "No problems");
}

#[test]
fn database_outlives_a_neighbour_that_leaks_memory() {
    require_root!();
    let cluster = TestCluster::swarm(1, 1);
    cluster.host(1).import_busybox();
    let shell = terminal(cluster.host(1));
    shell.write("compose.yaml", r#"
services:
  db: {image: busybox, init: true, command: "sh -c 'dd if=/dev/zero bs=120M count=1 | sleep 999'", mem_reservation: 150m}
  leak:
    image: busybox
    command: "sh -c 'until test -e /go; do sleep 1; done; rm /go; exec dd if=/dev/zero of=/dev/null bs=300M count=1'"
    mem_limit: 500m
"#);
    shell.ok("skep up");

    shell.ok("test $(skep exec leak sh -c 'cat /sys/fs/cgroup/pids.max || cat /sys/fs/cgroup/pids/pids.max') -gt 1000");
    let shim = "$(awk '/^PPid/ {print $2}' /proc/$(skep inspect -f '{{.State.Pid}}' $(skep ps -qf name=leak))/status)";
    shell.ok(&format!("test $(cat /proc/{shim}/oom_score_adj) -lt 500"));
    limit_memory(cluster.host(1), "200M");
    shell.ok("skep exec leak touch /go || true");
    shell.awaits("skep why leak", "node n1 ran out of memory, and its largest user was");
    shell.ok("skep exec db pidof dd");
    shell.prints("skep why || true", "its kernel has killed task shop_leak.1");
}

#[test]
fn node_whose_dns_server_falls_silent_gets_no_new_tasks() {
    require_root!();
    let cluster = TestCluster::swarm(2, 1);
    let [good, sick] = [1, 2].map(|number| terminal(cluster.host(number)));
    let server = cluster.host(2).within_network(|| UdpSocket::bind("127.0.0.1:53").unwrap());
    sick.ok("echo nameserver 127.0.0.1 >resolv.conf; mount --bind resolv.conf /etc/resolv.conf");

    // The server answers once, by setting the response flag in the query.
    server.set_read_timeout(Some(LIMIT)).unwrap();
    let mut message = [0; 512];
    let (len, client) = server.recv_from(&mut message).unwrap();
    message[2] |= 0x80;
    server.send_to(&message[..len], client).unwrap();

    good.awaits("skep why", "n2 cannot resolve names\n  Cause: its DNS servers have stopped answering");
    good.ok("skep service create --name first skep/whoami; skep service create --name web --replicas 2 skep/whoami");
    good.prints("skep ps -q --filter name=web | wc -l", "2");
}

#[test]
fn build_that_fills_the_disk_is_stopped() {
    require_root!();
    let cluster = with_small_disk(1);
    let shell = terminal(cluster.host(1));
    shell.write("Dockerfile", "FROM busybox\nRUN fallocate -l 1G /large; sleep 100");
    shell.fails("skep build .", "the disk is almost full");
    shell.awaits(
        &format!("test $(du -sxm {} | cut -f1) -lt 100 && echo free", cluster.host(1).data().display()),
        "free",
    );
}

#[test]
fn cluster_starts_again_after_a_year() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let [manager, worker] = [1, 4].map(|number| terminal(cluster.host(number)));
    manager.awaits("skep why", "No problems");
    let nodes = manager.ok("skep node ls -q");
    cluster.hosts().for_each(Host::kill_daemon);
    for host in cluster.hosts() {
        host.set_clock_offset_hours(365 * 24);
        host.start_daemon();
    }
    manager.awaits("skep why", "n4 is down\n  Cause: its certificate has expired");
    worker.fails("skep why", "has expired");

    // The expired node also needs a valid join token.
    let join = |token: String| format!("skep swarm join --token {} {}", token.trim(), cluster.host(1).addr());
    let old = manager.ok("skep swarm join-token -q worker");
    let new = manager.ok("skep swarm join-token -q --rotate worker");
    worker.fails(&join(old), "a valid join token is necessary");
    worker.ok(&join(new));
    manager.awaits("skep why", "No problems");
    assert_eq!(manager.ok("skep node ls -q"), nodes);

    // To a node whose clock is far ahead, each new certificate looks as if it were due again.
    let issued = || cluster.hosts().map(|host| host.log().matches("issued a certificate").count()).sum::<usize>();
    let before = issued();
    cluster.host(4).set_clock_offset_hours((365 + 80) * 24);
    wait_until("the node renews its certificate", LIMIT, || (issued() > before, String::new()));
    manager.awaits("skep node ls", "ahead of the leader's");
    manager.ok("for i in $(seq 10); do skep node ls; done");
    assert!(issued() < before + 4, "{} certificates", issued() - before);
}

#[test]
fn survival_counts_the_majority_of_a_replicated_database() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let shell = terminal(cluster.host(1));
    shell.ok("skep service create -d --name etcd --replicas 3 --replicas-max-per-node 1 --mount src=data,dst=/data skep/whoami");
    cluster.host(1).await_replicas("etcd", "3/3");
    shell.ok("skep node drain --force n3");
    shell.awaits("skep plan --lose n2", "etcd would have 1 of 3 replicas");
}
