//! Measures a move and backups of a PostgreSQL under `pgbench`, against rsync over SSH and restic.

use std::fs;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, LIMIT, TestCluster, wait_until};

use crate::results::{SKEP, Unit, record, record_time};

/// The scale factor of `pgbench` that gives about 2 GB of tables.
const SCALE: &str = "135";
/// The transactions per second of the load.
const RATE: &str = "100";
pub(crate) const COMPOSE: &str = r#"
name: bench
services:
  db:
    image: postgres
    command: [start, -c, max_wal_size=256MB]
    volumes: ["data:/data"]
    ports: ["5432:5432"]
    healthcheck: {test: [CMD, pg_isready], interval: 30s, start_period: 1m, start_interval: 100ms}
volumes:
  data: {x-backup: {max-pause: 1m}}
"#;

pub(crate) fn volumes() {
    let cluster = TestCluster::swarm(3, 1);
    let (manager, home, other) = (cluster.host(1), cluster.host(2), cluster.host(3));
    manager.import_postgres();
    home.ok(&["volume", "create", "bench_data"]);
    wait_until("the volume is known", LIMIT, || (manager.ok(&["volume", "ls"]).contains("bench_data"), String::new()));
    shell(manager, &format!("cat >compose.yaml <<'END'\n{COMPOSE}END\n$SKEP up"));
    shell(manager, &format!("$SKEP exec bench_db pgbench -iq -s {SCALE} && $SKEP exec bench_db psql -c CHECKPOINT"));
    let files = |host: &Host| host.data().join("volumes/bench_data/_data").display().to_string();
    println!("size of the volume: {}", shell(home, &format!("du -sh {} | cut -f 1", files(home))).1.trim());

    start_load(manager);
    let rsync = rsync(home, other, &files(home));
    let (time, output) =
        shell(manager, "$SKEP volume move bench_data n3 2>&1 | while read -r l; do echo \"$(date +%S.%2N) $l\"; done");
    print!("{output}");
    let what = "ext4, database of 2 GB: the whole move";
    record_time(what, SKEP, time);
    record_time(what, "rsync over SSH", rsync);

    shell(other, "echo key >key");
    let restic = format!("restic -q --no-cache -r restic -p key backup {} || [ $? = 3 ]", files(other));
    shell(other, "restic -q -r restic -p key init");
    manager.ok(&["backup", "init", &format!("n3:{}/backups", other.dir().display())]);
    for round in ["first", "second"] {
        let (peer, _) = shell(other, &restic);
        let (own, output) = shell(manager, "$SKEP backup now 2>&1");
        print!("{output}");
        let what = format!("the same: {round} backup");
        record_time(&what, SKEP, own);
        record_time(&what, "restic", peer);
    }
    record_transactions(manager, "the same");
    shell(
        manager,
        "$SKEP restore --yes bench_data --from backup && $SKEP exec bench_db pg_amcheck --install-missing postgres",
    );
    println!("the second backup was restored, and has passed pg_amcheck");
}

/// Starts `pgbench` in the container `load`.
pub(crate) fn start_load(manager: &Host) {
    // Each run of pgbench ends when its connection breaks, and reports what was acknowledged.
    let load = format!(
        "while [ ! -e /tmp/stop ]; do pgbench -n -h {} -R {RATE} -T 600 -l --log-prefix /tmp/log; sleep 0.05; done",
        manager.addr()
    );
    manager.ok(&["run", "-d", "--name", "load", "--network", "host", "postgres", "sh", "-c", &load]);
}

/// Stops the load, records its longest interruption, and checks that the database has all of its transactions.
pub(crate) fn record_transactions(manager: &Host, case: &str) {
    manager.ok(&["exec", "load", "touch", "/tmp/stop"]);
    manager.ok(&[
        "exec",
        "bench_db",
        "psql",
        "-c",
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgbench'",
    ]);
    manager.ok(&["wait", "load"]);
    let log = shell(manager, "$SKEP cp load:/tmp logs; cat logs/log.*").1;
    let end_of = |line: &str| {
        let mut fields = line.split(' ').skip(4).map(str::parse::<f64>);
        Some(fields.next()?.ok()? + fields.next()?.ok()? / 1e6)
    };
    let mut ends: Vec<f64> = log.lines().filter_map(end_of).collect();
    ends.sort_by(f64::total_cmp);
    let longest_gap = ends.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
    record(&format!("{case}: longest interruption, including moves"), SKEP, longest_gap, Unit::Seconds);
    let stored = manager.ok(&["exec", "bench_db", "psql", "-Atc", "SELECT count(*) FROM pgbench_history"]);
    let stored: usize = stored.trim().parse().expect("a number");
    assert!(stored >= ends.len(), "{} transactions were acknowledged, but only {stored} are stored", ends.len());
}

/// Returns the time that rsync takes to copy `files` and write them to disk.
fn rsync(from: &Host, to: &Host, files: &str) -> Duration {
    let dir = to.dir().display();
    shell(to, "ssh-keygen -q -t ed25519 -N '' -f key.ssh; mkdir -p /run/sshd");
    let settings =
        format!("HostKey {dir}/key.ssh\nAuthorizedKeysFile {dir}/key.ssh.pub\nStrictModes no\nPidFile none\n");
    fs::write(to.dir().join("sshd.conf"), settings).expect("the host's directory is writable");
    to.spawn("/usr/sbin/sshd", &["-D", "-f", &format!("{dir}/sshd.conf")]);
    let ssh = format!("ssh -F none -i {dir}/key.ssh -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null");
    let addr = to.addr();
    wait_until("sshd runs", LIMIT, || (from.exec("sh", &["-c", &format!("{ssh} {addr} sync")]).success, String::new()));
    // Exit code 24 means that files have vanished.
    let (time, _) =
        shell(from, &format!("rsync -aHAXS -e '{ssh}' {files}/ {addr}:{dir}/rsync || [ $? = 24 ]; sync -f {dir}"));
    shell(to, "rm -r rsync; sync");
    time
}

/// Runs commands in the host's directory. Returns their duration and their output.
pub(crate) fn shell(host: &Host, commands: &str) -> (Duration, String) {
    let skep = format!("SKEP='{} -H {}'", skep_chaos_tests::program().display(), host.socket());
    let start = Instant::now();
    let ran = host.exec("sh", &["-ec", &format!("{skep}; cd {}; {commands}", host.dir().display())]);
    assert!(ran.success, "{commands}: {ran:?}");
    (start.elapsed(), ran.stdout)
}
