//! A year in an hour: three nodes with small disks do a day's work, and then their clocks jump to the next day.
//!
//! Only `make soak` runs this. It writes its measurements and their charts to `target/soak`. `SKEP_SOAK_DAYS` shortens it.

mod levels;

use std::collections::BTreeSet;

use skep_chaos_tests::{Host, Terminal, TestCluster, require_root};

use self::levels::Levels;
use crate::cluster::sick_nodes::mount_disk;
use crate::shop::terminal;

/// The work of 365 days. Each day also has a backup.
const RELEASES: u32 = 500;
const JOB_RUNS: u32 = 5000;
const PREVIEWS: u32 = 100;
const HEALTH_CHECKS: u32 = 50_000;
const ORDERS_PER_DAY: usize = 20;
/// No certificate lasts longer than this number of days.
const CERTIFICATE_DAYS: u32 = 90;

/// Starts a task on each node that lives for the whole year. Each of its health checks adds a line to the file `checks`.
const CHECKED: &str = "touch ../checks; skep service create --name checked --mode global --init --health-interval 100ms \
    --mount type=bind,src=$(realpath ../checks),dst=/checks --health-cmd 'echo >>/checks' busybox sleep 99999";

const COMPOSE: &str = r#"
services:
  web:
    build: .
    init: true
    healthcheck: {test: [CMD, "true"], interval: 5s, timeout: 30s}
    deploy: {replicas: 2, update_config: {monitor: 100ms, parallelism: 2}}
    x-routes: [{host: shop.test, port: 80}]
  orders:
    image: busybox
    init: true
    command:
      - sh
      - -c
      - mkdir -p /w/cgi-bin; printf '#!/bin/sh\necho $$QUERY_STRING >>/data/orders && echo && echo $$QUERY_STRING' >/w/cgi-bin/w; chmod +x /w/cgi-bin/w; exec httpd -fv -h /w
    healthcheck: {test: [CMD, "true"], interval: 5s, timeout: 30s}
    deploy: {update_config: {monitor: 100ms}}
    volumes: ["data:/data"]
  report: {image: busybox, command: date, x-schedule: "${IN_A_YEAR}"}
volumes: {data: {}}
"#;
const DOCKERFILE: &str = "FROM busybox\nCOPY order /w/cgi-bin/\nRUN chmod +x /w/cgi-bin/order; head -c 500000 /dev/urandom >/code\nCMD [\"httpd\", \"-f\", \"-h\", \"/w\"]";
const ORDER: &str = "#!/bin/sh\necho; wget -qO- http://orders/cgi-bin/w?$QUERY_STRING\n";

#[test]
fn everything_levels_off() {
    require_root!();
    let days = std::env::var("SKEP_SOAK_DAYS").map_or(365, |text| text.parse().unwrap());
    let cluster = TestCluster::new(3);
    cluster.hosts().for_each(|host| mount_disk(host, "2G", 100_000));
    // Other tests keep a much shorter log than users do.
    cluster.hosts().for_each(|host| host.set_daemon_env("SKEP_SNAPSHOT_INTERVAL", "10000"));
    // A daemon only follows the offset if it has one at its start.
    cluster.hosts().for_each(|host| host.set_clock_offset_hours(0));
    cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm(3);
    cluster.hosts().for_each(Host::import_busybox);
    let shop = terminal(cluster.host(1));
    for (name, text) in [("compose.yaml", COMPOSE), ("Dockerfile", DOCKERFILE), ("order", ORDER)] {
        shop.write(name, text);
    }
    // Schedule the job for the day after the test. During a scheduled run, `service trigger` would fail.
    shop.ok("date -u +'IN_A_YEAR=%-M %-H %-d %-m *' | tee .env .env.preview");
    shop.ok("skep up; skep backup init $PWD/../backups; skep preview settings --domain preview.test");

    shop.ok(CHECKED);

    let mut levels = Levels::default();
    let mut certificates = [443, 2377].map(|port| (port, BTreeSet::new()));
    for day in 0..days {
        let today = |total: u32| total * day / 365..total * (day + 1) / 365;
        let visited = terminal(cluster.host(day as usize % 3 + 1));
        std::thread::scope(|scope| {
            scope.spawn(|| order(&visited, day));
            scope.spawn(|| today(JOB_RUNS).for_each(|_| drop(shop.ok("skep service trigger shop_report"))));
            for number in today(RELEASES) {
                shop.ok(&format!("echo '# {number}' >>order; skep up"));
            }
            for number in today(PREVIEWS) {
                shop.ok(&format!("skep preview up p{number}; skep preview down p{number}"));
            }
            shop.ok("skep backup now");
        });
        shop.awaits(&format!("test $(wc -l <../checks) -ge {} && echo enough", today(HEALTH_CHECKS).end), "enough");
        levels.measure(&cluster);
        for (port, seen) in &mut certificates {
            seen.insert(certificate(&shop, *port));
        }

        // Certificates, old backups, logs and the trash now expire as they would in a real year.
        cluster.hosts().for_each(|host| host.set_clock_offset_hours(i64::from(day + 1) * 24));
    }

    assert_eq!(shop.ok("skep exec orders sort -u /data/orders").lines().count(), days as usize * ORDERS_PER_DAY);
    for (port, seen) in certificates {
        eprintln!("port {port} had {} certificates", seen.len());
        assert!(seen.len() > (days / CERTIFICATE_DAYS) as usize, "{seen:?}");
    }
    let growing = levels.growing();
    assert!(growing.is_empty(), "{growing:#?}");
    shop.awaits("skep why", "No problems");
}

/// Places the orders of a day. Each of them must succeed.
fn order(visited: &Terminal<'_>, day: u32) {
    let url = format!("https://shop.test/cgi-bin/order?{day}-[1-{ORDERS_PER_DAY}]");
    let orders = visited.ok(&format!("curl -fksS --rate 10/s --resolve shop.test:443:127.0.0.1 '{url}'"));
    assert_eq!(orders.lines().count(), ORDERS_PER_DAY, "{orders}");
}

/// Returns the serial number of the certificate on a port of the first node.
fn certificate(shell: &Terminal<'_>, port: u16) -> String {
    let connect = format!("openssl s_client -connect 10.77.0.1:{port} -servername shop.test </dev/null 2>/dev/null");
    shell.ok(&format!("({connect} || true) | openssl x509 -noout -serial"))
}
