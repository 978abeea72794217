//! Measures whether the cost of backups, standby copies and moves follows the change, instead of the size.
//!
//! Each benchmark ends with writers that hide their changes from file times, and a comparison by content.

use std::fs;
use std::time::Duration;

use skep_chaos_tests::{Host, LIMIT, TestCluster, wait_until};

use crate::results::{SKEP, Unit, record, record_time};
use crate::volumes::{COMPOSE, record_transactions, shell, start_load};

const IDLE_SERVICE: &str = r#"
name: bench
services:
  db: {image: busybox, command: [sleep, "9999"], stop_grace_period: 0s, volumes: ["data:/data"]}
volumes:
  data: {x-backup: {max-pause: 1m}}
"#;
/// Changes one file through `mmap`, and another one whose times it sets back, until the file `stop` exists.
const HIDDEN_WRITER: &str = r#"
import mmap, os, sys, time
mapped, dated = (os.open(f"{sys.argv[1]}/{name}", os.O_RDWR | os.O_CREAT) for name in ["mapped", "dated"])
for file in mapped, dated:
    os.write(file, bytes(1 << 20))
pages = mmap.mmap(mapped, 0)
while not os.path.exists("stop"):
    time.sleep(3)
    pages[100:108] = os.urandom(8)
    os.pwrite(dated, os.urandom(8), 100)
    os.utime(dated, (1, 1))
"#;
/// The longest time for the first copy of a volume.
const COPY_TIMEOUT: Duration = Duration::from_secs(900);

/// Runs the service `bench_db` on node 2. Node 3 is there for the standby copy.
struct Bench {
    cluster: TestCluster,
    compose: &'static str,
}

impl Bench {
    /// Starts the service. With `xfs_size`, nodes 2 and 3 have their volumes on XFS.
    fn start(compose: &'static str, xfs_size: Option<&str>) -> Self {
        let cluster = TestCluster::new(3);
        for (host, size) in cluster.hosts().skip(1).filter_map(|host| Some((host, xfs_size?))) {
            let format = format!("truncate -s {size} xfs; mkfs.xfs -q xfs; mkdir -p data/volumes");
            // Direct I/O keeps the file out of the page cache, as with a disk.
            shell(
                host,
                &format!("{format}; l=$(losetup -f --show --direct-io=on xfs); mount $l data/volumes; losetup -d $l"),
            );
        }
        cluster.hosts().for_each(Host::start_daemon_with_slow_elections);
        cluster.form_swarm(1);
        let bench = Self { cluster, compose };
        let manager = bench.manager();
        if compose == COMPOSE {
            manager.import_postgres()
        } else {
            manager.import_busybox()
        }
        bench.home().ok(&["volume", "create", "bench_data"]);
        wait_until("the volume is known", LIMIT, || {
            (manager.ok(&["volume", "ls"]).contains("bench_data"), String::new())
        });
        for node in ["n2", "n3"] {
            manager.ok(&["node", "update", "--standby-copies=true", node]);
        }
        bench.deploy(compose);
        bench
    }

    fn manager(&self) -> &Host {
        self.cluster.host(1)
    }

    fn home(&self) -> &Host {
        self.cluster.host(2)
    }

    fn standby(&self) -> &Host {
        self.cluster.host(3)
    }

    fn deploy(&self, compose: &str) {
        shell(self.manager(), &format!("cat >compose.yaml <<'END'\n{compose}END\n$SKEP up"));
    }

    fn start_standby(&self, every: &str) {
        // A paused node gets no standby copies.
        self.manager().ok(&["node", "update", "--availability", "pause", "n1"]);
        self.deploy(&self.compose.replace("{x-backup", &format!("{{x-standby: {{every: {every}}}, x-backup")));
        wait_until("there is a standby copy", COPY_TIMEOUT, || (!self.standby_field("ID").is_empty(), self.status()));
    }

    fn status(&self) -> String {
        self.manager().run(&["status"]).stdout
    }

    fn inspect(&self, template: &str) -> String {
        self.manager().ok(&["volume", "inspect", "--format", template, "bench_data"]).trim().to_owned()
    }

    fn standby_field(&self, name: &str) -> String {
        self.inspect(&r#"{{range .Copies}}{{if eq .State "standby"}}{{.NAME}}{{end}}{{end}}"#.replace("NAME", name))
    }

    fn await_updates(&self, count: usize) {
        for _ in 0..count {
            let before = self.standby_field("DataTime");
            wait_until("the standby copy is updated", COPY_TIMEOUT, || {
                // The client would compete with the copy for the CPUs.
                std::thread::sleep(Duration::from_millis(500));
                (self.standby_field("DataTime") != before, String::new())
            });
        }
    }

    /// Records the highest cost of three updates of the standby copy. `change` runs before each.
    fn record_updates(&self, case: &str, change: impl Fn()) {
        let (mut longest_pause, mut most_read) = (0.0_f64, 0.0_f64);
        for _ in 0..3 {
            change();
            let (pause, read) = self.measure_update();
            longest_pause = longest_pause.max(pause);
            most_read = most_read.max(read);
        }
        record(&format!("{case}: pause for a standby update"), SKEP, longest_pause, Unit::Seconds);
        record(&format!("{case}: data read for a standby update"), SKEP, most_read * 1e6, Unit::Bytes);
    }

    /// Returns the pause of the next update of the standby copy in seconds, and the megabytes that it reads.
    fn measure_update(&self) -> (f64, f64) {
        let counters = || [read_bytes(self.home()), read_bytes(self.standby()), received_bytes(self.standby())];
        let before = counters();
        self.await_updates(1);
        let after = counters();
        let [home, standby, sent] = [0, 1, 2].map(|index| megabytes(after[index] - before[index]));
        let pause = self.inspect("{{json .StandbyPause}}").parse::<f64>().expect("a number of nanoseconds") / 1e9;
        println!("standby update: pause {pause:.2} s, sent {sent:.1} MB, read {home:.1} MB and {standby:.1} MB there");
        (pause, home)
    }

    /// Sets a target, and makes the first backup.
    fn init_backups(&self) {
        shell(
            self.manager(),
            &format!("$SKEP backup init n2:{}/backups; $SKEP backup now", self.home().dir().display()),
        );
    }

    fn measure_backup(&self, case: &str) {
        let before = read_bytes(self.home());
        let (time, output) = shell(self.manager(), "$SKEP backup now bench_data 2>&1 | grep bench_data | tail -n 1");
        let read = megabytes(read_bytes(self.home()) - before);
        print!("{output}");
        record_time(&format!("{case}: backup"), SKEP, time);
        record(&format!("{case}: data read for the backup"), SKEP, read * 1e6, Unit::Bytes);
    }

    /// Lets the hidden writer run during a few copies, and compares the standby copy with the volume.
    fn compare_standby(&self, during: impl Fn()) {
        let home = self.home();
        fs::write(home.dir().join("writer.py"), HIDDEN_WRITER).expect("the host's directory is writable");
        std::thread::scope(|scope| {
            scope.spawn(|| shell(home, "timeout 900 /usr/bin/python3 writer.py data/volumes/bench_data/_data"));
            self.await_updates(2);
            during();
            shell(home, "touch stop");
        });
        self.await_updates(2);
        let digest = digest(self.standby(), &format!("data/volumes/.copies/{}/_data", self.standby_field("ID")));
        assert_eq!(digest, self.digest_of("bench_data"), "the standby copy differs");
        println!("the standby copy has the content of the volume");
    }

    /// Compares the standby copy and a new backup with the volume.
    fn compare_all(&self) {
        self.compare_standby(|| drop(shell(self.manager(), "$SKEP backup now bench_data")));
        shell(
            self.manager(),
            "$SKEP backup now bench_data && $SKEP restore bench_data --from backup --as restored --on n2",
        );
        assert_eq!(self.digest_of("restored"), self.digest_of("bench_data"), "the backup differs");
        println!("the backup has the content of the volume");
    }

    fn digest_of(&self, volume: &str) -> String {
        digest(self.home(), &format!("data/volumes/{volume}/_data"))
    }
}

/// Backs up and copies 5 GB in which nothing changes.
pub(crate) fn idle_volume() {
    let bench = Bench::start(IDLE_SERVICE, None);
    let stream = "openssl enc -aes-128-ctr -pbkdf2 -k key </dev/zero 2>/dev/null | head -c 5000000000";
    shell(bench.home(), &format!("cd data/volumes/bench_data/_data; {stream} | split -b 10000000; sync"));
    bench.init_backups();
    let case = "ext4, 5 GB, unchanged";
    bench.measure_backup(case);
    bench.start_standby("5s");
    // The second update fills the node's other copy.
    bench.await_updates(1);
    bench.record_updates(case, || ());
    bench.compare_all();
}

/// Backs up and copies 200,000 small files, of which 2,000 have changed.
pub(crate) fn many_files() {
    let bench = Bench::start(IDLE_SERVICE, None);
    let write_every = |step: usize| {
        let program = format!(
            "import os\nfor n in range(0, 200000, {step}):\n os.makedirs(str(n // 400), exist_ok=True)\n \
             open(f\"{{n // 400}}/{{n}}\", \"wb\").write(os.urandom(2000))"
        );
        shell(bench.home(), &format!("cd data/volumes/bench_data/_data; /usr/bin/python3 -c '{program}'"));
    };
    write_every(1);
    bench.init_backups();
    write_every(100);
    let case = "ext4, 200,000 files, 1 % changed";
    bench.measure_backup(case);
    bench.start_standby("10s");
    bench.await_updates(1);
    bench.record_updates(case, || write_every(100));
    bench.compare_all();
}

/// Copies and moves a PostgreSQL of 1 GB and of 10 GB under `pgbench`.
pub(crate) fn database_on_xfs() {
    for (scale, case) in [(65, "XFS, database of 1 GB"), (660, "XFS, database of 10 GB")] {
        // Loading leaves up to 6 GB of WAL, and Skep only keeps clones while 15 % of the file system is free.
        let bench = Bench::start(COMPOSE, Some("24G"));
        let manager = bench.manager();
        shell(
            manager,
            &format!("$SKEP exec bench_db pgbench -iq -s {scale} && $SKEP exec bench_db psql -c CHECKPOINT"),
        );
        println!("size: {}", shell(bench.home(), "du -sh data/volumes/bench_data | cut -f 1").1.trim());
        start_load(manager);
        bench.start_standby("15s");
        bench.await_updates(1);
        bench.record_updates(case, || ());
        println!("used there: {}", shell(bench.standby(), "df -h --output=used data/volumes | tail -n 1").1.trim());
        for node in ["n3", "n2"] {
            print!("{}", shell(manager, &format!("$SKEP volume move bench_data {node} 2>&1 | tail -n 1")).1);
            bench.await_updates(2);
        }
        record_transactions(manager, case);
        shell(manager, "$SKEP exec bench_db pg_amcheck --install-missing postgres && $SKEP service scale bench_db=0");
        bench.compare_standby(|| ());
    }
}

/// Returns the bytes that a host's daemon and its ended helpers have read, also from the page cache.
fn read_bytes(host: &Host) -> u64 {
    let counters = fs::read_to_string(format!("/proc/{}/io", host.daemon_pid())).expect("the daemon runs");
    counters.split_whitespace().nth(1).and_then(|count| count.parse().ok()).expect("the first counter is rchar")
}

fn received_bytes(host: &Host) -> u64 {
    let devices = fs::read_to_string(format!("/proc/{}/net/dev", host.holder_pid())).expect("the host exists");
    let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"));
    counters.and_then(|it| it.split_whitespace().next()?.parse().ok()).expect("the host has a link")
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Returns a checksum of the names and the content of the files in a directory.
fn digest(host: &Host, dir: &str) -> String {
    shell(host, &format!("cd {dir}; test -e mapped; find . -type f -exec cksum {{}} + | sort | sha256sum")).1
}
