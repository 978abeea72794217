//! Compares Skep's engine on one host with Debian's dockerd.

use std::fmt::Write as _;
use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, Instant};

use skep_chaos_tests::{Host, TestCluster};

use crate::daemon::{Daemon, Implementation, REGISTRY, measures_baselines};
use crate::results::{Unit, record, record_median, record_time};

pub(crate) const RUN: &str = "`docker run --rm IMAGE true`";
const ROUNDS: usize = 15;
const PARALLEL_CONTAINERS: usize = 200;
/// Number of lines that a container writes to measure log throughput.
const LINES: usize = 400_000;

pub(crate) fn engine() {
    let cluster = TestCluster::new(2);
    let skep = Daemon::with_docker_client(cluster.host(1));
    skep.start();
    let own_client = Daemon::new(cluster.host(1), Implementation::Skep);
    let docker = Implementation::all()
        .contains(&Implementation::Docker)
        .then(|| Daemon::new(cluster.host(2), Implementation::Docker));
    docker.iter().for_each(Daemon::start);
    let servers: Vec<&Daemon<'_>> = [Some(&skep), docker.as_ref()].into_iter().flatten().collect();
    for daemon in &servers {
        daemon.import_busybox();
    }
    let run = |daemon: &Daemon<'_>| daemon.run(&["run", "--rm", "busybox", "true"]);
    compare(RUN, &servers, run);
    compare("`skep run --rm IMAGE true`", &[&own_client], run);
    if measures_baselines() {
        record_median("`skep run --rm IMAGE true`", "`crun run`, without a network or an image", crun(cluster.host(1)));
    }
    for daemon in &servers {
        daemon.run(&["run", "-d", "--name", "box", "busybox", "sleep", "100000"]);
    }
    let exec = |daemon: &Daemon<'_>| daemon.run(&["exec", "box", "true"]);
    compare("`docker exec CONTAINER true`", &servers, exec);
    compare("`skep exec CONTAINER true`", &[&own_client], exec);
    build(&servers, cluster.host(1).dir());
    for daemon in &servers {
        parallel(daemon);
        log_throughput(daemon);
        daemon.run(&["rm", "-f", "box"]);
    }
}

/// Returns the times that crun takes to run `true` in the files of the image. No engine can start a container faster.
fn crun(host: &Host) -> Vec<Duration> {
    let dir = host.dir().display();
    let script = format!(
        "umount --quiet /sys/fs/cgroup/unified # crun refuses a mix of cgroup v1 and v2.
         set -e; cd {dir}; crun spec
         sed -i 's/\"terminal\": true/\"terminal\": false/; s/\"sh\"/\"true\"/; s/\"rootfs\"/\"busybox-root\"/' config.json
         for round in $(seq {ROUNDS}); do
             start=$EPOCHREALTIME; crun --root {dir}/crun --cgroup-manager disabled run floor; echo $start $EPOCHREALTIME
         done"
    );
    let output = host.exec("unshare", &["--mount", "env", "LC_ALL=C", "bash", "-c", &script]);
    assert!(output.success, "{}", output.stderr);
    let seconds: Vec<f64> = output.stdout.split_whitespace().map(|text| text.parse().expect("a time")).collect();
    seconds.chunks(2).map(|pair| Duration::from_secs_f64(pair[1] - pair[0])).collect()
}

/// Measures the CPU time of a health check that does almost nothing. It includes all processes and the kernel.
pub(crate) fn health_checks() {
    const CONTAINERS: usize = 10;
    const DURATION: Duration = Duration::from_secs(20);
    for implementation in Implementation::all() {
        let cluster = TestCluster::new(1);
        let daemon = Daemon::new(cluster.host(1), implementation);
        daemon.start();
        daemon.import_busybox();
        let log = cluster.host(1).dir().join("checks");
        std::fs::write(&log, "").expect("the host's directory is writable");
        let checks = || std::fs::metadata(&log).expect("the file exists").len();

        // Runs containers with these options, and returns the CPU time and the number of checks.
        let measure = |options: &[&str]| {
            let names: Vec<String> = (0..CONTAINERS).map(|number| format!("checked{number}")).collect();
            let mount = format!("{}:/checks", log.display());
            for name in &names {
                daemon.run(
                    &[&["run", "-d", "--name", name, "-v", &mount], options, &["busybox", "sleep", "999"]].concat(),
                );
            }
            std::thread::sleep(Duration::from_secs(2));
            let before = (busy_time(), checks());
            std::thread::sleep(DURATION);
            let measured = (busy_time() - before.0, checks() - before.1);
            daemon.run(&["rm", "-f"].into_iter().chain(names.iter().map(String::as_str)).collect::<Vec<_>>());
            measured
        };
        let (idle, _) = measure(&[]);
        let (busy, count) = measure(&["--health-cmd", "echo >>/checks", "--health-interval", "500ms"]);
        record_time(
            "CPU time of a health check, with cgroup v2",
            daemon.name,
            busy.saturating_sub(idle).div_f64(count as f64),
        );
    }
}

/// Returns the time that all CPUs have worked since the boot (proc_stat(5)).
fn busy_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/stat").expect("/proc is mounted");
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).take(7).map(|it| it.parse().expect("a number")).collect();
    let [user, nice, system, _idle, _iowait, irq, softirq] = ticks[..] else { panic!("/proc/stat is too short") };
    Duration::from_millis(10 * (user + nice + system + irq + softirq))
}

/// Measures how long it takes to pull a large image from a registry on the same host, and how long
/// `tar` takes to unpack the same layers.
pub(crate) fn pull() {
    const LAYERS: usize = 10;
    const LAYER_LEN: usize = 50 << 20;
    let cluster = TestCluster::new(2);
    let skep = Daemon::new(cluster.host(1), Implementation::Skep);
    skep.start();
    let docker = Implementation::all()
        .contains(&Implementation::Docker)
        .then(|| Daemon::new(cluster.host(2), Implementation::Docker));
    docker.iter().for_each(Daemon::start);
    cluster.host(1).start_registry();
    let image = format!("{REGISTRY}/large:1");
    push_large(&skep, cluster.host(1).dir(), &image, LAYERS, LAYER_LEN);
    let daemons: Vec<&Daemon<'_>> = [Some(&skep), docker.as_ref()].into_iter().flatten().collect();
    let mut times = vec![Vec::new(); daemons.len() + 1];
    for _ in 0..5 {
        for (daemon, times) in daemons.iter().zip(&mut times) {
            times.push(daemon.run(&["pull", &image]));
            daemon.run(&["rmi", &image]);
        }
        times[daemons.len()].push(untar(cluster.host(1).dir()));
    }
    let names = daemons.iter().map(|daemon| daemon.name).chain(["`tar x`, without a download"]);
    for (name, times) in names.zip(times) {
        record_median(&format!("pull of {LAYERS} layers of {} MiB", LAYER_LEN >> 20), name, times);
    }
}

fn push_large(daemon: &Daemon<'_>, dir: &Path, image: &str, layers: usize, layer_len: usize) {
    build_large(daemon, dir, image, layers, layer_len);
    daemon.run(&["push", image]);
    daemon.run(&["rmi", image]);
    daemon.run(&["system", "prune", "-a", "-f"]);
}

/// Builds an image of 1 MiB files. Half of each file is random, and half can be compressed.
pub(crate) fn build_large(daemon: &Daemon<'_>, dir: &Path, image: &str, layers: usize, layer_len: usize) {
    const FILE_LEN: usize = 1 << 20;
    let context = dir.join("large");
    let mut text = "FROM scratch\n".to_owned();
    let mut random = std::fs::File::open("/dev/urandom").expect("/dev/urandom exists");
    for layer in 0..layers {
        let files = context.join(format!("layer{layer}"));
        std::fs::create_dir_all(&files).expect("the host's directory is writable");
        for number in 0..layer_len / FILE_LEN {
            let mut content = vec![0; FILE_LEN / 2];
            random.read_exact(&mut content).expect("/dev/urandom never ends");
            content
                .extend(std::iter::repeat_n(*b"some text that can be compressed very well; ", FILE_LEN / 88).flatten());
            std::fs::write(files.join(number.to_string()), content).expect("the host's directory is writable");
        }
        writeln!(text, "COPY layer{layer} /layer{layer}").expect("writing to a string never fails");
    }
    std::fs::write(context.join("Dockerfile"), text).expect("the host's directory is writable");
    daemon.run(&["build", "-q", "-t", image, &context.display().to_string()]);
    std::fs::remove_dir_all(&context).expect("this process owns the directory");
}

/// Unpacks all layers that the registry stores with `tar`, and returns how long this took.
fn untar(dir: &Path) -> Duration {
    let blobs = dir.join("registry/data/docker/registry/v2/blobs");
    let into = dir.join("untarred");
    std::fs::create_dir_all(&into).expect("the host's directory is writable");
    let script = format!(
        "find {} -name data -size +1M | while read file; do tar -xzf $file -C {}; done",
        blobs.display(),
        into.display()
    );
    let start = Instant::now();
    let status = std::process::Command::new("sh").args(["-c", &script]).status().expect("a shell runs");
    let duration = start.elapsed();
    assert!(status.success(), "tar cannot unpack the layers");
    std::fs::remove_dir_all(&into).expect("this process owns the directory");
    duration
}

/// Measures all daemons in turn, several times, so that noise on this machine affects them equally.
fn compare(name: &str, daemons: &[&Daemon<'_>], work: impl Fn(&Daemon<'_>) -> Duration) {
    let mut times = vec![Vec::new(); daemons.len()];
    for _ in 0..ROUNDS {
        for (daemon, times) in daemons.iter().zip(&mut times) {
            times.push(work(daemon));
        }
    }
    for (daemon, times) in daemons.iter().zip(times) {
        record_median(name, daemon.name, times);
    }
}

/// Builds a Dockerfile of 20 steps with buildx, without and with the build cache.
fn build(daemons: &[&Daemon<'_>], dir: &Path) {
    let context = dir.join("twenty");
    std::fs::create_dir_all(&context).expect("the host's directory is writable");
    let mut text = "FROM busybox\n".to_owned();
    for step in 0..10 {
        writeln!(text, "RUN echo {step} > /file{step}\nENV STEP{step}={step}")
            .expect("writing to a string never fails");
    }
    std::fs::write(context.join("Dockerfile"), text).expect("the host's directory is writable");
    let context = context.display().to_string();
    for (cache, flags) in [("without cache", &["--no-cache"][..]), ("cached", &[])] {
        let mut times = vec![Vec::new(); daemons.len()];
        for _ in 0..5 {
            for (daemon, times) in daemons.iter().zip(&mut times) {
                let build = ["buildx", "build", "--load", "-q", "-t", "twenty"];
                times.push(daemon.run(&[&build[..], flags, &[context.as_str()]].concat()));
            }
        }
        for (daemon, times) in daemons.iter().zip(times) {
            record_median(&format!("build of 20 steps, {cache}"), daemon.name, times);
        }
    }
}

/// Starts containers from several clients concurrently.
fn parallel(daemon: &Daemon<'_>) {
    const CLIENTS: usize = 8;
    let start = Instant::now();
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            scope.spawn(move || {
                for number in (client..PARALLEL_CONTAINERS).step_by(CLIENTS) {
                    daemon.run(&["run", "-d", "--name", &format!("many{number}"), "busybox", "sleep", "100000"]);
                }
            });
        }
    });
    let rate = PARALLEL_CONTAINERS as f64 / start.elapsed().as_secs_f64();
    record(&format!("containers started per second, {CLIENTS} at a time"), daemon.name, rate, Unit::PerSecond);
    let names: Vec<String> = (0..PARALLEL_CONTAINERS).map(|number| format!("many{number}")).collect();
    let names: Vec<&str> = ["rm", "-f"].into_iter().chain(names.iter().map(String::as_str)).collect();
    daemon.run(&names);
}

/// Measures how fast one container can write log lines, and counts the lines that were stored.
fn log_throughput(daemon: &Daemon<'_>) {
    let script = format!("yes 'a log line of about sixty bytes, which is a typical length here' | head -n {LINES}");
    let start = Instant::now();
    daemon.run(&["run", "--name", "writer", "-d", "busybox", "sh", "-c", &script]);
    daemon.run(&["wait", "writer"]);
    let duration = start.elapsed().as_secs_f64();
    let output = daemon.command(&["logs", "writer"]).output().expect("the client runs").stdout;
    let stored = output.iter().filter(|&&byte| byte == b'\n').count();
    let rate = LINES as f64 / duration;
    assert_eq!(stored, LINES, "{} has lost lines", daemon.name);
    record("lines of output per second, of one container", daemon.name, rate, Unit::PerSecond);
    daemon.run(&["rm", "writer"]);
}
