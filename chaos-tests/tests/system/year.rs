//! A year in an hour: three nodes with small disks do a day's work, and then their clocks jump to the next day.
//!
//! Only `make soak` runs this. It writes its measurements and their charts to `target/soak`. `SKEP_SOAK_DAYS` shortens it.

mod levels;

use skep_chaos_tests::{Host, TestCluster, require_root};

use self::levels::Levels;
use crate::sick_nodes::{mount_disk, terminal};

/// The work of 365 days. Each day also has a backup, and health checks run all the time.
const RELEASES: u32 = 500;
const JOB_RUNS: u32 = 5000;
const PREVIEWS: u32 = 100;

const COMPOSE: &str = r#"
services:
  web:
    build: .
    init: true
    healthcheck: {test: [CMD, "true"], interval: 150ms, timeout: 30s}
    deploy: {replicas: 2, update_config: {monitor: 100ms, parallelism: 2}}
    x-routes: [{host: shop.test, port: 80}]
  orders:
    image: busybox
    init: true
    command:
      - sh
      - -c
      - mkdir -p /w/cgi-bin; printf '#!/bin/sh\necho $$QUERY_STRING >>/data/orders && echo && echo $$QUERY_STRING' >/w/cgi-bin/w; chmod +x /w/cgi-bin/w; exec httpd -fv -h /w
    healthcheck: {test: [CMD, "true"], interval: 150ms, timeout: 30s}
    deploy: {update_config: {monitor: 100ms}}
    volumes: ["data:/data"]
  report: {image: busybox, command: date, x-schedule: "0 3 1 1 *"}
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
    cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
    cluster.form_swarm(3);
    cluster.hosts().for_each(Host::import_busybox);
    let shop = terminal(cluster.host(1));
    for (name, text) in [("compose.yaml", COMPOSE), ("Dockerfile", DOCKERFILE), ("order", ORDER)] {
        shop.write(name, text);
    }
    shop.ok("skep up; skep backup init $PWD/../backups; skep preview settings --domain preview.test");

    let mut levels = Levels::default();
    for day in 0..days {
        let today = |total: u32| total * day / 365..total * (day + 1) / 365;
        let visited = terminal(cluster.host(day as usize % 3 + 1));
        std::thread::scope(|scope| {
            scope.spawn(|| {
let orders = visited.ok(&format!("curl -fksS --rate 10/s --resolve shop.test:443:127.0.0.1 'https://shop.test/cgi-bin/order?{day}-[1-20]'"));
assert_eq!(orders.lines().count(), 20, "{orders}");
});
            scope.spawn(|| today(JOB_RUNS).for_each(|_| drop(shop.ok("skep service trigger shop_report"))));
            for number in today(RELEASES) {
                shop.ok(&format!("echo '# {number}' >>order; skep up"));
            }
            for number in today(PREVIEWS) {
                shop.ok(&format!("skep preview up p{number}; skep preview down p{number}"));
            }
            shop.ok("skep backup now");
        });
        levels.measure(&cluster);

        // Certificates, old backups, logs and the trash now expire as they would in a real year.
        cluster.hosts().for_each(|host| host.set_clock_offset_hours(i64::from(day + 1) * 24));
    }

    assert_eq!(shop.ok("skep exec orders sort -u /data/orders").lines().count(), days as usize * 20);
    let growing = levels.growing();
    assert!(growing.is_empty(), "{growing:#?}");
    shop.awaits("skep why", "No problems");
}
