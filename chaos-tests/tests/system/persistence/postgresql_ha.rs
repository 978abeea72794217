//! Tests `examples/postgresql-ha` as `docs/guide/postgresql.md` uses it. Only `make soak` runs them.

mod sick_primary;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use skep_chaos_tests::{Example, Host, TestCluster, require_root, wait_for, wait_until};

/// The longest pause of the writes after the loss of the primary, and after its planned stop.
const FAILOVER_MAX: Duration = Duration::from_secs(30);
const SWITCHOVER_MAX: Duration = Duration::from_secs(10);
/// The time for a replica to start, and to catch up with the others.
const REJOIN_LIMIT: Duration = Duration::from_secs(120);

const INSTALL: &str = "
mkdir postgresql-ha; mv compose.yaml db etcd postgresql-ha
openssl rand -hex 16 >postgresql-ha/password.txt
openssl rand -hex 16 >postgresql-ha/admin-password.txt";

/// The database runs on the managers, so that a worker can have a client that no fault affects.
const COMPOSE: &str = r#"
name: shop
include: [postgresql-ha/compose.yaml]
services:
  db: &on-managers
    deploy: { placement: { constraints: [node.role==manager] } }
  db-etcd: *on-managers
  client:
    image: debian:bookworm-slim
    command: [python3, /writer.py]
    init: true
    environment: { PGHOST: db, PGUSER: app, PATH: "/usr/lib/postgresql/15/bin:/usr/bin:/bin" }
    secrets: [db_password]
    configs: [{ source: writer, target: /writer.py }]
    deploy: { placement: { constraints: [node.hostname==CLIENT_NODE] } }
    depends_on:
      db: { condition: service_healthy }
configs:
  writer: { file: writer.py }
"#;

/// Records the ID and the time of each acknowledged write. Its queries have no timeout, so it depends on
/// the cluster to reset its connection to a lost primary.
const WRITER: &str = r#"
import itertools, time, psycopg2
password = open("/run/secrets/db_password").read().strip()
ids = itertools.count()
acks = open("/tmp/acks", "w", buffering=1)
while True:
    try:
        db = psycopg2.connect(password=password, connect_timeout=2)
        db.autocommit = True
        db.cursor().execute("CREATE TABLE IF NOT EXISTS writes (id int PRIMARY KEY)")
        for number in ids:
            db.cursor().execute("INSERT INTO writes VALUES (%s)", [number])
            acks.write(f"{number} {time.time()}\n")
            time.sleep(0.05)
    except psycopg2.Error:
        time.sleep(0.2)
"#;

/// Ends after half an hour at the latest.
const PGBENCH: &str = "
pgbench --initialize --quiet --scale 2
(while [ $SECONDS -lt 1800 ]; do pgbench -n -c 4 -R 100 -T 30 || sleep 0.5; done) </dev/null >/dev/null 2>&1 &";

/// Tries to write for longer than a failover takes, and prints the acknowledgements.
const PROBE: &str = r#"
while [ $SECONDS -lt 25 ]; do
    timeout 3 psql app -c "INSERT INTO writes VALUES (-1 - $SECONDS) ON CONFLICT DO NOTHING" 2>/dev/null
    sleep 0.3
done"#;

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Returns the name of the running container of `service` on `host`.
fn container(host: &Host, service: &str) -> Option<String> {
    host.running().into_iter().map(|(name, _)| name).find(|name| name.starts_with(&format!("shop_{service}.")))
}

/// An application that includes the database, and writes to it all the time.
struct Shop<'a> {
    cluster: &'a TestCluster,
    files: Example<'a>,
    client_host: &'a Host,
    client: String,
}

impl<'a> Shop<'a> {
    fn deploy(cluster: &'a TestCluster, client_host: &'a Host) -> Self {
        cluster.host(1).import_debian();
        let files = Example::new(cluster.host(1), "postgresql-ha");
        files.shell(INSTALL);
        files.write("compose.yaml", &COMPOSE.replace("CLIENT_NODE", client_host.name()));
        files.write("writer.py", WRITER);
        files.shell("skep up");
        let client = container(client_host, "client").expect("the client runs");
        let shop = Self { cluster, files, client_host, client };
        shop.await_write();
        shop
    }

    /// Runs shell commands in the client's container, with the application's password.
    #[track_caller]
    fn in_client(&self, commands: &str) -> String {
        let script = format!("export PGPASSWORD=$(cat /run/secrets/db_password); {commands}");
        self.client_host.ok(&["exec", &self.client, "bash", "-ec", &script])
    }

    /// Returns the ID and the time of each acknowledged write, oldest first.
    fn acks(&self) -> Vec<(i64, Duration)> {
        let parse = |line: &str| {
            let (id, time) = line.split_once(' ')?;
            Some((id.parse().ok()?, Duration::from_secs_f64(time.parse().ok()?)))
        };
        self.in_client("cat /tmp/acks || true").lines().filter_map(parse).collect()
    }

    fn stored_ids(&self) -> BTreeSet<i64> {
        self.in_client("psql -Atc 'TABLE writes'").lines().map(|id| id.parse().unwrap()).collect()
    }

    /// Waits until the database has acknowledged a write that was sent after this call, and returns its ID.
    #[track_caller]
    fn await_write(&self) -> i64 {
        let start = now();
        wait_for("a write is acknowledged", REJOIN_LIMIT, || {
            // The first of them may have been on its way already.
            let second = self.acks().into_iter().filter(|&(_, time)| time > start).nth(1);
            second.map(|(id, _)| id).ok_or_else(|| "none yet".to_owned())
        })
    }

    /// Waits until the database can lose a node again, and returns the host of its primary.
    #[track_caller]
    fn await_primary(&self) -> &'a Host {
        let is_primary_of_two = r#"
            psql -Atc "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'" | grep -x 2
            curl -fsS 127.0.0.1:8008/cluster | grep sync_standby
            for member in 1 2 3; do curl -fsS -m 3 db-etcd-$member:2379/health; done"#;
        let cluster = self.cluster;
        wait_for("two standbys follow the primary", REJOIN_LIMIT, || {
            let primary = cluster.hosts().find(|host| {
                let Some(db) = container(host, "db") else { return false };
                host.run(&["exec", &db, "sh", "-ec", is_primary_of_two]).success
            });
            primary.ok_or_else(|| cluster.host(1).run(&["exec", "shop_db", "patronictl", "list"]).stdout)
        })
    }

    /// Checks that `event` loses no acknowledged write, and pauses the writes for less than `pause_max`.
    #[track_caller]
    fn survives(&self, name: &str, pause_max: Duration, event: impl FnOnce(&Host)) {
        let primary = self.await_primary();
        let first = self.await_write();
        event(primary);
        self.await_primary();
        self.await_write();

        let acks = self.acks();
        let stored = self.stored_ids();
        let lost: Vec<_> = acks.iter().filter(|(id, _)| !stored.contains(id)).collect();
        assert!(lost.is_empty(), "{name} has lost acknowledged writes: {lost:?}");

        let times: Vec<_> = acks.iter().filter(|&&(id, _)| id >= first).map(|&(_, time)| time).collect();
        let pause = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max().unwrap();
        eprintln!("{name}: the writes paused for {pause:.1?}");
        assert!(pause < pause_max, "{name} has paused the writes for {pause:.1?}");
    }

    fn survives_an_update(&self, pause_max: Duration) {
        self.survives("an update", pause_max, |primary| {
            let old = container(primary, "db");
            self.files.shell("echo DB_ARCHIVE_DAYS=8 >.env; skep up");
            assert_ne!(container(primary, "db"), old);
        });
    }
}

#[test]
fn included_database_is_updated_and_recovered_to_a_point_in_time() {
    require_root!();
    let cluster = TestCluster::swarm(3, 3);
    let manager = cluster.host(1);
    let shop = Shop::deploy(&cluster, manager);

    // The application cannot manage the database.
    assert_eq!(shop.in_client("psql -Atc 'SHOW is_superuser'"), "off\n");
    assert_eq!(shop.in_client("curl -s -o /dev/null -w '%{http_code}' -X POST db-1:8008/restart"), "401");
    shop.in_client("! curl -s -m 1 db-etcd-1:2379/health");

    // The backup is older than the switchover, so the recovery has to follow that.
    manager.ok(&["backup", "init", &format!("n1:{}/backups", manager.dir().display())]);
    manager.ok(&["backup", "now", "shop_db-data"]);
    shop.survives_an_update(FAILOVER_MAX);

    let last_good = shop.await_write();
    let time = shop.files.shell("date --utc '+%F %T.%N UTC'");
    let first_bad = shop.await_write();
    shop.files.shell("skep exec db sql -c 'DELETE FROM writes'");
    archive_now(&shop);

    let backups = manager.ok(&["backup", "ls", "shop_db-data"]);
    let backup = backups.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [id, "shop_db-data", "1", ..] => Some(id),
        _ => None,
    });
    let recover = format!("skep service run db.1 recover '{}'", time.trim());
    let refused = shop.files.shell(&format!("! {recover} 2>&1"));
    assert!(refused.contains("still runs"), "{refused}");
    shop.files.shell("skep stop db");
    shop.files.shell(&format!("skep restore --yes shop_db-data --from {}", backup.expect(&backups)));
    shop.files.shell(&recover);
    shop.files.shell("skep start db");

    shop.await_primary();
    shop.await_write();
    let stored = shop.stored_ids();
    let lost: Vec<_> = shop.acks().into_iter().filter(|(id, _)| *id <= last_good && !stored.contains(id)).collect();
    assert!(lost.is_empty(), "the recovery has not brought these back: {lost:?}");
    assert!(!stored.contains(&first_bad));
}

/// Puts all writes into the archive of replica 1. That happens by itself, but only after a minute.
fn archive_now(shop: &Shop<'_>) {
    let file = shop.files.shell("skep exec db sql -Atc 'SELECT pg_walfile_name(pg_switch_wal())'");
    let path = format!("/archive/{}.gz", file.trim());
    wait_until("the replica has archived the file", REJOIN_LIMIT, || {
        let found = shop.cluster.host(1).run(&["exec", "shop_db.1", "ls", &path]);
        (found.success, found.stderr)
    });
}

#[test]
fn power_cuts_and_partitions_lose_no_acknowledged_write() {
    require_root!();
    let cluster = TestCluster::swarm(4, 3);
    let shop = Shop::deploy(&cluster, cluster.host(4));
    shop.in_client(PGBENCH);

    for _ in 0..5 {
        shop.survives("a power cut", FAILOVER_MAX, |primary| {
            primary.power().cut();
            shop.await_write();
            primary.power().on();
        });
        shop.survives("a partition", FAILOVER_MAX, |primary| {
            let db = container(primary, "db").unwrap();
            primary.disconnect();
            let acknowledged = primary.ok(&["exec", &db, "bash", "-c", PROBE]);
            assert_eq!(acknowledged, "", "the old primary has acknowledged a write");
            shop.await_write();
            primary.reconnect();
        });
    }

    shop.survives_an_update(SWITCHOVER_MAX);
    shop.survives("a drain", SWITCHOVER_MAX, |primary| {
        let set = |availability| primary.ok(&["node", "update", "--availability", availability, primary.name()]);
        set("drain");
        wait_until("the replica has stopped", REJOIN_LIMIT, || (container(primary, "db").is_none(), primary.log()));
        shop.await_write();
        set("active");
    });
}
