//! Visitors keep ordering while the node of the primary database is half broken, or very busy.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, TestCluster, require_root, wait_until};

use super::{REJOIN_LIMIT, Shop};
use crate::cluster::sick_nodes::{self, BLOCK_TUNNELS, FrozenDisk, OPEN_TUNNELS};
use crate::shop::terminal;

/// The time after a fault within which the errors of visitors must end.
const ERROR_TIME_MAX: Duration = Duration::from_secs(60);
/// The time without an error after which the errors count as ended.
const QUIET_TIME: Duration = Duration::from_secs(20);

const WEB: &str = r#"
services:
  web:
    image: debian:bookworm-slim
    command: [python3, /web.py]
    init: true
    secrets: [db_password]
    configs: [{ source: web, target: /web.py }]
    deploy: { mode: global, placement: { constraints: [node.role==manager] } }
    x-routes: [{ host: shop.test, port: 80, http_only: true }]
configs:
  web: { file: web.py }
"#;

/// Stores the path of each request as an order.
const SERVER: &str = r#"
import http.server, psycopg2
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        password = open("/run/secrets/db_password").read().strip()
        with psycopg2.connect(host="db", user="app", password=password, connect_timeout=2) as db:
            db.cursor().execute("INSERT INTO orders VALUES (%s)", [self.path[1:]])
        self.send_response(204)
        self.end_headers()
http.server.ThreadingHTTPServer(("", 80), Handler).serve_forever()
"#;

/// Returns three managers with disks of their own, and a worker for the visitors.
fn cluster_with_disks() -> TestCluster {
    let cluster = TestCluster::new(4);
    cluster.hosts().take(3).for_each(|host| sick_nodes::mount_disk(host, "4G", 150_000));
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(3);
    cluster
}

/// The shop with a web server, and its visitors.
struct Site<'a> {
    shop: Shop<'a>,
    alerts: mpsc::Receiver<String>,
    last_order: usize,
    acknowledged: BTreeSet<usize>,
}

impl<'a> Site<'a> {
    fn deploy(cluster: &'a TestCluster) -> Self {
        let shop = Shop::deploy(cluster, cluster.host(4));
        shop.in_client("psql -c 'CREATE TABLE orders (id int)'");
        shop.files.write("web.yaml", WEB);
        shop.files.write("web.py", SERVER);
        shop.files.shell("skep up -f compose.yaml -f web.yaml");
        shop.files.shell(&format!("skep backup init n4:{}/backups", cluster.host(4).dir().display()));
        cluster.hosts().for_each(Host::import_busybox);
        Self { shop, alerts: mpsc::channel().1, last_order: 0, acknowledged: BTreeSet::new() }
    }

    /// Orders through each manager that a load balancer would use. Returns whether there is one, and all orders succeed.
    fn visit(&mut self) -> bool {
        let mut results = Vec::new();
        for host in self.shop.cluster.hosts().take(3) {
            let request = |method, path: &str| {
                let url = format!("{}/{path}", host.addr());
                self.shop.client_host.exec("curl", &["-fsm3", "-X", method, "-HHost:shop.test", &url]).success
            };
            if request("GET", ".well-known/skep-health") {
                self.last_order += 1;
                let is_acknowledged = request("POST", &self.last_order.to_string());
                self.acknowledged.extend(is_acknowledged.then_some(self.last_order));
                results.push(is_acknowledged);
            }
        }
        !results.is_empty() && !results.contains(&false)
    }

    /// Visits until the errors have ended and `is_done` returns true. Returns the time until the last error.
    fn visit_until(&mut self, mut is_done: impl FnMut(&Self) -> bool) -> Duration {
        let start = Instant::now();
        let mut last_error = start;
        wait_until("the visitors get no errors", REJOIN_LIMIT, || {
            if !self.visit() {
                last_error = Instant::now();
            }
            (last_error.elapsed() > QUIET_TIME && is_done(self), format!("an error after {:.1?}", last_error - start))
        });
        last_error - start
    }

    /// Waits until the last fault is over, and returns the host of the primary.
    fn await_health(&mut self) -> &'a Host {
        self.shop.await_primary();
        // The problem of a failing route only ends if visitors show that it works.
        self.visit_until(|site| site.shop.cluster.host(1).run(&["why"]).stdout.contains("No problems"));
        // A new receiver gets no message about the end of the last fault.
        self.alerts = sick_nodes::receive_alerts(self.shop.cluster.host(1), self.shop.client_host, "30s");
        self.shop.await_primary()
    }

    /// Checks the effects of a fault that has just begun. `cause` has alternatives, separated by `|`.
    /// Without a cause, Skep must repair it before any alert.
    fn check(&mut self, fault: &str, cause: Option<&str>) {
        let mut first = None;
        let errors = self.visit_until(|site| {
            first = first.take().or_else(|| site.alerts.try_recv().ok());
            first.is_some() || cause.is_none()
        });
        eprintln!("{fault}: the errors ended after {errors:.1?}");
        assert!(errors < ERROR_TIME_MAX);
        if let Some(alert) = first {
            assert!(cause.is_some_and(|cause| cause.split('|').any(|text| alert.contains(text))), "{alert}");
        }
    }

    fn check_orders(&self) {
        self.shop.await_primary();
        let stored = self.shop.files.shell("skep exec db sql -Atc 'TABLE orders'");
        let stored = BTreeSet::from_iter(stored.lines().map(|id| id.parse::<usize>().unwrap()));
        eprintln!("{} of {} orders were acknowledged", self.acknowledged.len(), self.last_order);
        assert_eq!(&self.acknowledged - &stored, BTreeSet::new());
    }
}

#[test]
fn broken_disks_tunnels_and_helpers_lose_no_order() {
    require_root!();
    let cluster = cluster_with_disks();
    let mut site = Site::deploy(&cluster);

    for helper in ["proxy", "datapath"] {
        let primary = site.await_health();
        sick_nodes::hang(primary, helper);
        site.check(&format!("a {helper} that hangs"), None);
        terminal(primary).prints(sick_nodes::HEALTH, "200");
    }

    let primary = terminal(site.await_health());
    primary.ok(BLOCK_TUNNELS);
    site.check("blocked tunnels", Some("UDP port 4789"));
    primary.ok(OPEN_TUNNELS);

    let frozen = FrozenDisk::new(site.await_health());
    site.check("a disk that hangs", Some("hangs"));
    drop(frozen);

    let primary = site.await_health();
    sick_nodes::make_read_only(primary);
    site.check("a read-only disk", Some("is read-only"));
    primary.power().cut();
    terminal(primary).ok("cp --sparse=always ../disk ../new; rm ../disk; e2fsck -fy ../new || true");
    terminal(primary).ok(&format!("mount -o loop ../new {}", primary.data().display()));
    primary.power().on();
    site.check_orders();
}

#[test]
fn greedy_neighbours_lose_no_order() {
    require_root!();
    let cluster = cluster_with_disks();
    let mut site = Site::deploy(&cluster);
    cluster.hosts().take(3).for_each(|host| sick_nodes::limit_memory(host, "700M"));

    for (fault, command, cause) in [
        ("a full disk", "for i in $(seq 80); do fallocate -l 50M $i; sleep 0.1; done", "is full|iB outside of volumes"),
        ("no inodes", "seq 150000 | xargs touch 2>/dev/null", "too many files|files outside of volumes"),
        ("a memory leak", "exec dd if=/dev/zero of=/dev/null bs=900M count=1", "ran out of memory"),
    ] {
        let primary = site.await_health();
        let options = format!("--name hog --init --constraint node.hostname=={}", primary.name());
        terminal(primary).ok(&format!("skep service create -d {options} busybox sh -c '{command}; sleep 999'"));
        site.check(fault, Some(cause));

        // A daemon reports an eviction for an hour, unless it restarts.
        primary.ok(&["service", "rm", "hog"]);
        terminal(primary).awaits("skep ps -aq --filter name=hog | wc -l", "0");
        primary.stop_daemon();
        primary.start_daemon();
    }
    site.check_orders();
}

#[test]
fn year_without_power_loses_no_order() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let mut site = Site::deploy(&cluster);
    site.await_health();

    cluster.hosts().take(3).for_each(|host| host.power().cut());
    cluster.host(4).kill_daemon();
    cluster.hosts().for_each(|host| host.set_clock_offset_hours(365 * 24));
    cluster.host(4).start_daemon();
    cluster.hosts().take(3).for_each(|host| host.power().on());
    site.check("expired certificates", Some("its certificate has expired"));
    site.check_orders();
}

#[test]
fn ten_minutes_at_a_load_of_30_move_no_task_and_no_volume() {
    require_root!();
    let cluster = cluster_with_disks();
    let mut site = Site::deploy(&cluster);
    let shell = terminal(cluster.host(1));
    shell.write(
        "compose.yaml",
        r"
name: files
services: {store: {image: busybox, init: true, command: sleep 9999, x-exclusive: true, volumes: ['data:/data']}}
volumes: {data: {x-standby: {every: 1m, failover: {max-loss: 1h}}}}",
    );
    shell.ok("skep up");
    shell.awaits("skep status | grep ^files_data", " second");
    site.await_health();
    let before = cluster.running();

    let mut load = "for i in $(seq 27); do timeout 600 sh -c 'while :; do :; done' & done;".to_owned();
    for host in cluster.hosts().take(3) {
        load += &format!(
            "timeout 600 sh -c 'while :; do dd if=/dev/zero of={}/load bs=1M count=200 conv=fsync,notrunc status=none; done' &",
            host.data().display()
        );
    }
    eprintln!("the load was {}", shell.ok(&(load + " wait; cat /proc/loadavg")));
    // A volume can only move with its task.
    assert_eq!(cluster.running(), before);
}
