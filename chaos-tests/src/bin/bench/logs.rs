//! Measures the archive of logs with the log of a real PostgreSQL, which records each statement of `pgbench`.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use skep_chaos_tests::{Host, LIMIT, TestCluster, program, wait_until};
use skep_log_archive::{Archive, Destination, LogName, Millis, Packing, Query, Reply, Search, Source, Writer, pack};
use skep_model::Timestamp;

use crate::results::{SKEP, Unit, record, record_median};

const SEARCHED_BYTES: usize = 2_000_000_000;
const PERIOD: Duration = Duration::from_secs(14 * 86_400 - 3600);
const WRITTEN_LINES: usize = 5_000_000;
const ROUNDS: usize = 5;

pub(crate) fn logs() {
    let cluster = TestCluster::swarm(1, 1);
    let host = cluster.host(1);
    let archive = Archive::new(host.data().join("logs"));
    host.ok(&["settings", "--log-disk-share", "50"]);
    let lines = record_real_log(host, &archive);
    measure_size(host, &archive, &lines);
    fill(host, &lines);
    measure_search(host);
    measure_writing(host);
}

/// Runs a command of the shell, in which `skep` is the client. Returns its time and its output.
fn shell(host: &Host, command: &str) -> (Duration, String) {
    let script = format!(
        "skep() {{ {} -H {} \"$@\"; }}; cd {}; {command}",
        program().display(),
        host.socket(),
        host.dir().display()
    );
    let start = Instant::now();
    let ran = host.exec("sh", &["-c", &script]);
    assert!(ran.success, "{command}: {ran:?}");
    (start.elapsed(), ran.stdout)
}

fn await_packing(archive: &Archive) {
    wait_until("all segments are packed", 5 * LIMIT, || {
        let open = fs::read_dir(archive.dir().join("open")).into_iter().flatten().flatten();
        (open.filter(|file| file.file_name().to_string_lossy().contains("@output@")).count() == 0, String::new())
    });
}

/// Returns the lines that PostgreSQL has written, and stores their text in the file `real.log`.
fn record_real_log(host: &Host, archive: &Archive) -> Vec<(Millis, String)> {
    host.import_postgres();
    shell(host, "skep service create --name real postgres start -c log_min_duration_statement=0 -c fsync=off");
    wait_until("PostgreSQL answers", LIMIT, || (host.run(&["exec", "real", "pg_isready"]).success, String::new()));
    shell(host, "skep exec real sh -c 'pgbench -iq && pgbench -c 4 -R 500 -T 60' && skep service rm real");
    await_packing(archive);
    let replies = Search::new(Query::default()).expect("the query is valid").collect(archive);
    let line = |reply| if let Reply::Line(line) = reply { Some((line.time, line.text + "\n")) } else { None };
    let lines: Vec<_> = replies.expect("the archive is readable").into_iter().filter_map(line).collect();
    let text: String = lines.iter().map(|(_, text)| text.as_str()).collect();
    fs::write(host.dir().join("real.log"), text).expect("the host's directory is writable");
    lines
}

fn measure_size(host: &Host, archive: &Archive, lines: &[(Millis, String)]) {
    shell(host, "zstd -3 -q real.log");
    let bytes = |path: &Path| {
        let du = shell(host, &format!("du -sB1 {} | cut -f 1", path.display())).1;
        du.trim().parse().expect("du prints a number")
    };
    println!("{} lines, {} bytes", lines.len(), bytes(Path::new("real.log")));
    let what = "a minute of PostgreSQL's log on disk";
    record(what, SKEP, bytes(&archive.dir().join("output@@real")), Unit::Bytes);
    record(what, "zstd -3, without the times", bytes(Path::new("real.log.zst")), Unit::Bytes);
}

/// Repeats the lines through two weeks, in the log of the service `old` and in the file `old.log.zst`. A repetition
/// is too far away to help the compression.
fn fill(host: &Host, lines: &[(Millis, String)]) {
    let copies = SEARCHED_BYTES.div_ceil(lines.iter().map(|(_, text)| text.len()).sum());
    let step = PERIOD.as_millis() as f64 / (copies * lines.len()) as f64;
    let start = Millis::from(Timestamp::from_system(SystemTime::now())).minus(PERIOD);
    let archive = Archive::new(host.dir().join("filled"));
    let log = LogName { service: "old".to_owned(), ..LogName::default() };
    let mut writer = Writer::new(Destination { dir: archive.dir().to_owned(), log, source: Source::default() });
    for (number, (_, text)) in lines.iter().cycle().take(copies * lines.len()).enumerate() {
        writer.add(false, text.as_bytes(), Millis(start.0 + (number as f64 * step) as u64));
        if number % 100 == 0 {
            writer.flush();
        }
        if number % 100_000 == 0 {
            pack(&archive, Packing::Superseded).expect("the host's directory is writable");
        }
    }
    writer.finish(start);
    pack(&archive, Packing::All).expect("the host's directory is writable");
    shell(host, &format!("mv filled/output* {}/logs/", host.data().display()));
    shell(host, &format!("for copy in $(seq {copies}); do cat real.log; done | zstd -3 -qo old.log.zst"));
}

fn measure_search(host: &Host) {
    for (name, pattern) in [("two rare words", "timeout|listening"), ("a class of numbers", r"aid = 4[0-9]{2}7;")] {
        let what = format!("search 2 GB for {name}");
        let mut counts = Vec::new();
        for (subject, command) in [
            (SKEP, format!("skep logs --grep '{pattern}' old | wc -l")),
            ("zstd -dc into rg", format!("zstd -dc old.log.zst | rg '{pattern}' | wc -l")),
        ] {
            let (times, outputs): (Vec<_>, Vec<_>) = (0..ROUNDS).map(|_| shell(host, &command)).unzip();
            counts.extend(outputs);
            record_median(&what, subject, times);
        }
        assert!(counts.iter().all(|count| *count == counts[0]), "the searches differ: {counts:?}");
        println!("  matches: {}", counts[0].trim());
    }
    let first_line = |_| shell(host, "skep logs --since 1h old | head -n 1 | grep -q .").0;
    record_median("the first line of the last hour out of 14 days", SKEP, (0..ROUNDS).map(first_line).collect());
}

/// Compares a task with a container, whose log has no archive. Each measures the time itself.
fn measure_writing(host: &Host) {
    let uptime = r#"$(cut -d " " -f 1 /proc/uptime)"#;
    let script =
        format!("start={uptime}; while cat /real.log; do :; done | head -n {WRITTEN_LINES}; echo end $start {uptime}");
    let mount = format!("--mount type=bind,src={}/real.log,dst=/real.log", host.dir().display());
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for (kind, start) in ["service create --mode replicated-job", "run"].iter().enumerate() {
            let name = format!("writer{kind}{round}");
            shell(host, &format!("skep {start} -d --name {name} {mount} postgres sh -c '{script}'"));
            wait_until("the container has ended", 5 * LIMIT, || {
                std::thread::sleep(Duration::from_secs(2));
                let state = host.ok(&["ps", "-a", "--filter", &format!("name={name}"), "--format", "{{.State}}"]);
                (state.trim() == "exited", state)
            });
            let last = host.ok(&["logs", "--tail", "1", &name]);
            let times: Vec<f64> = last.split_whitespace().rev().take(2).filter_map(|word| word.parse().ok()).collect();
            rates[kind].push(WRITTEN_LINES as f64 / (times[0] - times[1]));
        }
    }
    let stored = shell(host, "skep logs --grep '^end' writer00 2>&1").1;
    assert_eq!(stored.lines().count(), 1, "lines are missing: {stored}");
    for (subject, mut rates) in [SKEP, "a container, which has no archive"].into_iter().zip(rates) {
        rates.sort_by(f64::total_cmp);
        record("lines per second that a task can write", subject, rates[ROUNDS / 2], Unit::PerSecond);
    }
}
