//! Tests the steps of `docs/guide/data.md`: a PostgreSQL under load moves, is backed up, loses its
//! node, and comes back after the loss of all hosts.

use std::collections::BTreeSet;
use std::fs;

use skep_chaos_tests::{CommandOutput, Host, LIMIT, TestCluster, program, require_root, wait_until};

const SHOP: &str = r#"
name: shop
services:
  db:
    image: postgres
    volumes: ["pgdata:/data"]
    secrets: [word]
    x-exclusive: true
    healthcheck: {test: [CMD, pg_isready], interval: 30s, start_period: 1m, start_interval: 200ms}
    deploy: {placement: {constraints: [node.hostname!=n1]}, update_config: {monitor: 200ms}}
  writer:
    image: postgres
    environment: {PGHOST: db, PGCONNECT_TIMEOUT: "2"}
    command:
      - sh
      - -c
      - |
        until psql -qc 'CREATE TABLE IF NOT EXISTS orders (id int PRIMARY KEY); CREATE EXTENSION IF NOT EXISTS amcheck'
        do sleep 0.2; done
        for id in $$(seq 99999); do timeout 5 psql -qc "INSERT INTO orders VALUES ($$id)" && echo $$id; sleep 0.1; done
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname==n1]}, update_config: {monitor: 200ms}}
  web:
    image: skep/whoami
    x-routes: [shop.test:8000]
    deploy: {update_config: {monitor: 200ms}}
secrets: {word: {file: word}}
volumes:
  pgdata:
    x-backup: {schedule: "0 3 1 1 *", max-pause: 1m, before: psql -qc CHECKPOINT && touch /data/hooked}
    #x-standby: {every: 5s, max-pause: 1m, failover: {max-loss: 5m}}
"#;
const VOLUME: &str = "shop_pgdata";

/// Runs a program on a host with the credentials of the S3 server.
fn with_credentials(host: &Host, command: &[&str]) -> CommandOutput {
    host.exec("env", &[&["AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=secret", "timeout", "200"], command].concat())
}

fn skep_with_credentials(host: &Host, arguments: &[&str]) -> CommandOutput {
    with_credentials(host, &[&[program().to_str().unwrap(), "-H", &host.socket()], arguments].concat())
}

fn numbers(text: &str) -> BTreeSet<u32> {
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Waits until the writer has added another row, and returns all rows that it got acknowledged.
fn acknowledged(host: &Host) -> BTreeSet<u32> {
    let read = || numbers(&host.run(&["service", "logs", "--raw", "shop_writer"]).stdout);
    let before = read();
    wait_until("the database accepts a write", LIMIT, || {
        (read().len() > before.len(), host.run(&["status"]).stdout + &host.run(&["service", "ps", "shop_db"]).stdout)
    });
    read()
}

fn rows(host: &Host) -> BTreeSet<u32> {
    numbers(&host.ok(&["exec", "shop_db", "psql", "-Atc", "TABLE orders"]))
}

#[track_caller]
fn check_database(host: &Host, expected: &BTreeSet<u32>) {
    assert_eq!(expected - &rows(host), BTreeSet::new(), "rows were lost");
    host.ok(&["exec", "shop_db", "pg_amcheck", "--heapallindexed", "--schema", "public"]);
}

fn database_node(host: &Host) -> usize {
    let node = host.ok(&["service", "ps", "--filter", "desired-state=running", "--format", "{{.Node}}", "shop_db"]);
    node.trim().trim_start_matches('n').parse().unwrap_or(0)
}

#[test]
fn database_moves_fails_over_and_is_restored_on_a_new_host() {
    require_root!();
    let cluster = TestCluster::new(4);
    let (first, spare) = (cluster.host(1), cluster.host(4));
    cluster.hosts().for_each(Host::start_daemon);
    cluster.form_swarm(3);
    spare.ok(&["swarm", "leave"]);
    first.ok(&["node", "rm", "--discard-data", "n4"]);
    first.import_postgres();
    let file = first.dir().join("compose.yaml");
    let up = |text: &str| {
        fs::write(&file, text).unwrap();
        first.ok(&["up", "-f", file.to_str().unwrap()]);
    };
    fs::write(first.dir().join("word"), "honey").unwrap();
    up(SHOP);
    let (home, other) = if database_node(first) == 2 { (2, 3) } else { (3, 2) };
    acknowledged(first);

    first.ok(&["volume", "move", VOLUME, &format!("n{other}")]);
    assert_eq!(database_node(first), other);
    check_database(first, &acknowledged(first));
    let refused = first.fails(&["node", "drain", &format!("n{other}")]);
    assert!(refused.contains("shop_pgdata (of shop_db)"), "{refused}");
    first.ok(&["node", "drain", "--move-volumes", &format!("n{other}")]);
    assert_eq!(database_node(first), home);
    check_database(first, &acknowledged(first));
    first.ok(&["node", "activate", &format!("n{other}")]);

    let target = format!("s3:{}/backups/shop", spare.start_s3_server());
    let created = skep_with_credentials(first, &["backup", "init", &target]);
    assert!(created.success, "{created:?}");
    let key = spare.dir().join("key").display().to_string();
    fs::write(&key, first.ok(&["backup", "key"])).unwrap();

    up(&SHOP.replace("#x-standby", "x-standby"));
    let lost = fail_over(&cluster, home, other);

    let saved = &acknowledged(first) - &lost;
    first.ok(&["backup", "now"]);
    let root = first.ok(&["route", "ca"]);
    for host in [first, cluster.host(other)] {
        host.kill_daemon();
        host.power().off();
    }
    restore(spare, &target, &key);
    check_database(spare, &saved);
    assert_eq!(spare.ok(&["exec", "shop_db", "cat", "/run/secrets/word"]), "honey");
    assert_eq!(spare.ok(&["route", "ca"]), root);
    wait_until("the route is served", LIMIT, || {
        let page =
            spare.exec("curl", &["-fsSk", "--noproxy", "*", "--connect-to", "::127.0.0.1:", "https://shop.test"]);
        (page.success, page.stderr)
    });
}

/// Turns the database's host off once the standby copy has all rows so far. Returns the later
/// rows that were lost.
fn fail_over(cluster: &TestCluster, home: usize, other: usize) -> BTreeSet<u32> {
    let first = cluster.host(1);
    let safe = acknowledged(first);
    let standby_time = || first.ok(&["volume", "inspect", "--format", STANDBY_TIME, VOLUME]);
    // An update that is running now may have begun before the last of these rows.
    for _ in 0..2 {
        let before = standby_time();
        wait_until("the standby copy is updated", LIMIT, || (standby_time() != before, first.run(&["status"]).stdout));
    }
    cluster.host(home).kill_daemon();
    cluster.host(home).power().off();
    wait_until("the database fails over", LIMIT, || (database_node(first) == other, first.run(&["status"]).stdout));
    let lost = &acknowledged(first) - &rows(first);
    check_database(first, &safe);
    let status = first.run(&["status"]).stdout;
    assert!(status.split_whitespace().collect::<Vec<_>>().join(" ").contains("has failed over"), "{status}");
    lost
}

const STANDBY_TIME: &str = r#"{{range .Copies}}{{if eq .State "standby"}}{{.DataTime}}{{end}}{{end}}"#;

/// Restores the volume with restic, and then the whole cluster with Skep.
fn restore(host: &Host, target: &str, key: &str) {
    let files = host.dir().join("restic");
    let restic = ["restic", "--no-cache", "--no-lock", "-r", target, "-p", key, "restore", "latest"];
    let options = ["--path", "/volumes/shop_pgdata", "--target", files.to_str().unwrap()];
    let restored = with_credentials(host, &[&restic[..], &options].concat());
    assert!(restored.success, "{restored:?}");
    assert_eq!(fs::read_to_string(files.join("volumes/shop_pgdata/pg/PG_VERSION")).unwrap(), "15\n");
    assert!(files.join("volumes/shop_pgdata/hooked").exists());

    let restore = |key| {
        skep_with_credentials(
            host,
            &["recover", target, "--key-file", key, "--take-over", "--advertise-addr", host.addr()],
        )
    };
    let wrong = host.dir().join("wrong").display().to_string();
    fs::write(&wrong, "wax").unwrap();
    let refused = restore(&wrong);
    assert!(!refused.success && refused.stderr.contains("key"), "{refused:?}");
    let restored = restore(key);
    assert!(restored.success && (restored.stdout.clone() + &restored.stderr).contains("shop_writer"), "{restored:?}");
    host.await_replicas("shop_db", "1/1");
}
