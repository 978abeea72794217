//! A simulated host in a [`TestCluster`](crate::TestCluster).

pub(crate) mod failure_report;
mod power;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use serde_json::Value;

pub use self::power::PowerSwitch;
use self::power::REBOOT_REQUEST;
use crate::namespaces::{run_in_namespaces, within_namespace, within_network_of};
use crate::{ApiClient, LIMIT, processes, wait_until};

const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a command of the client counts as hanging. Without a limit, a deadlock in one
/// daemon would block the whole test run.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(300);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Address of the daemon's metrics. Each host has its own loopback interface.
const METRICS: &str = "127.0.0.1:9323";

pub(crate) struct HostSettings {
    pub(crate) name: String,
    pub(crate) addr: String,
    pub(crate) port: String,
    pub(crate) switch: u32,
    pub(crate) dir: PathBuf,
    pub(crate) cgroup: String,
    pub(crate) program: PathBuf,
}

/// A simulated host: a set of namespaces with an IP address, and the daemon that runs in them.
pub struct Host {
    settings: HostSettings,
    holder: Child,
    daemon: Mutex<Option<Child>>,
    /// Environment variables for daemons that are started later.
    env: Mutex<BTreeMap<String, String>>,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host").field("name", &self.settings.name).finish_non_exhaustive()
    }
}

/// The exit status and output of a finished command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Host {
    pub(crate) fn new(settings: HostSettings, holder: Child) -> Self {
        fs::create_dir_all(&settings.dir).expect("the host's directory is writable");
        Self { settings, holder, daemon: Mutex::new(None), env: Mutex::default() }
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.settings.name
    }

    #[must_use]
    pub fn addr(&self) -> &str {
        &self.settings.addr
    }

    /// Returns the daemon's data directory.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.settings.dir.join("data")
    }

    /// Returns the URL of the daemon's socket, for the flag `-H`.
    #[must_use]
    pub fn socket(&self) -> String {
        format!("unix://{}", self.settings.dir.join("skep.sock").display())
    }

    /// Connects to the daemon's API. Each response is validated against the API's schema.
    #[must_use]
    pub fn api(&self) -> ApiClient {
        ApiClient::connect_validating(&self.settings.dir.join("skep.sock")).expect("the daemon runs")
    }

    /// Returns the PID of the idle process that keeps the host's namespaces alive.
    #[must_use]
    pub fn holder_pid(&self) -> u32 {
        self.holder.id()
    }

    /// Returns the daemon's log.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.settings.dir.join("log")).unwrap_or_default()
    }

    /// Returns a command that runs in the host's namespaces.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-t", &self.holder.id().to_string(), "-n", "-m", "-u"]).arg(program);
        command
    }

    /// Starts the daemon and waits until it responds.
    pub fn start_daemon(&self) {
        self.start_daemon_with(&[]);
    }

    /// Starts the daemon with additional flags and waits until it responds.
    pub fn start_daemon_with(&self, flags: &[&str]) {
        self.spawn_daemon_with(flags);
        wait_until("the daemon responds", START_TIMEOUT, || (self.run(&["version"]).success, self.log()));
    }

    /// Starts a daemon whose manager waits at least 6 s for a silent leader, instead of 0.3 s. The
    /// first manager of a swarm then stays the leader, even on a busy machine.
    pub fn start_daemon_with_slow_elections(&self) {
        self.start_daemon_with(&["--raft-heartbeat", "1s"]);
    }

    /// Sets an environment variable for daemons that are started later.
    pub fn set_daemon_env(&self, name: &str, value: &str) {
        self.env.lock().insert(name.to_owned(), value.to_owned());
    }

    /// Starts the daemon without waiting until it responds.
    pub fn spawn_daemon(&self) {
        self.spawn_daemon_with(&[]);
    }

    /// Starts the daemon with additional flags, without waiting until it responds.
    pub fn spawn_daemon_with(&self, flags: &[&str]) {
        let dir = &self.settings.dir;
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(dir.join("log"))
            .expect("the host's directory is writable");
        let upgraded_program = self.upgraded_program();
        let mut daemon =
            self.command(if upgraded_program.exists() { &upgraded_program } else { &self.settings.program });
        if self.clock_file().exists() {
            daemon.env("SKEP_TEST_CLOCK_FILE", self.clock_file());
        }
        let cgroup = ["--cgroup-parent", &self.settings.cgroup];
        let child = daemon
            .args(["daemon", "--log-level", "info", "--host", &self.socket()])
            .args(if flags.contains(&"--cgroup-parent") { &[] } else { &cgroup[..] })
            .args(["--insecure-registry", "10.77.0.1:5000", "--metrics-addr", METRICS])
            .arg("--data-root")
            .arg(self.data())
            .arg("--exec-root")
            .arg(dir.join("run"))
            .args(["--config-file", "/dev/stdin"])
            // The default would reboot this machine.
            .args(["--reboot-command", "touch \"$REBOOT_REQUEST\""])
            .env("REBOOT_REQUEST", self.settings.dir.join(REBOOT_REQUEST))
            .args(flags)
            .args(std::env::var("SKEP_DAEMON_FLAGS").unwrap_or_default().split_whitespace())
            .env("SKEP_SNAPSHOT_INTERVAL", std::env::var("SKEP_SNAPSHOT_INTERVAL").unwrap_or_else(|_| "200".into()))
            .env("SKEP_DOCKER_CONFIG", dir.join("docker/daemon.json"))
            .envs(&*self.env.lock())
            .stdin(empty_config())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("nsenter runs (package util-linux)");
        *self.daemon.lock() = Some(child);
    }

    /// Returns the daemon's PID. Panics if it does not run.
    #[track_caller]
    #[must_use]
    pub fn daemon_pid(&self) -> i32 {
        self.daemon_pids().first().expect("the daemon runs").as_raw()
    }

    fn daemon_pids(&self) -> Vec<Pid> {
        let pids = processes::find_by_path(&self.data());
        let is_daemon = |pid: &Pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            line.split(|&byte| byte == 0).any(|word| word == b"daemon")
        };
        pids.into_iter().filter(is_daemon).collect()
    }

    /// Kills the daemon with SIGKILL. Its containers keep running.
    pub fn kill_daemon(&self) {
        signal_all(&self.daemon_pids(), Signal::SIGKILL);
        self.reap();
    }

    /// Stops the daemon with SIGTERM and waits until it has exited.
    pub fn stop_daemon(&self) {
        signal_all(&self.daemon_pids(), Signal::SIGTERM);
        wait_until("the daemon exits", STOP_TIMEOUT, || {
            let pids = self.daemon_pids();
            (pids.is_empty() || self.has_exited(), format!("{pids:?}\n{}", self.log()))
        });
        self.reap();
    }

    fn has_exited(&self) -> bool {
        let mut daemon = self.daemon.lock();
        daemon.as_mut().is_none_or(|child| matches!(child.try_wait(), Ok(Some(_))))
    }

    fn reap(&self) {
        if let Some(mut child) = self.daemon.lock().take() {
            // The wait is short, because the caller has already signalled the daemon to exit.
            let _ = child.wait();
        }
    }

    #[must_use]
    pub const fn power(&self) -> PowerSwitch<'_> {
        PowerSwitch(self)
    }

    /// Waits until a daemon that cannot start has exited.
    pub fn wait_daemon_failed(&self) {
        wait_until("the daemon exits with an error", START_TIMEOUT, || (self.has_exited(), self.log()));
    }

    /// Pauses the daemon with SIGSTOP, or resumes it.
    pub fn pause_daemon(&self, paused: bool) {
        let signal = if paused { Signal::SIGSTOP } else { Signal::SIGCONT };
        signal_all(&self.daemon_pids(), signal);
    }

    /// Disconnects the host from the network.
    pub fn disconnect(&self) {
        run_in_namespaces(self.settings.switch, &["ip", "link", "set", &self.settings.port, "down"]);
    }

    /// Connects the host to the network again.
    pub fn reconnect(&self) {
        run_in_namespaces(self.settings.switch, &["ip", "link", "set", &self.settings.port, "up"]);
    }

    /// Limits the bandwidth of the host's link in both directions, for example to `2mbit`. `None`
    /// removes the limit.
    pub fn limit_bandwidth(&self, rate: Option<&str>) {
        let limit = |rate: &'_ str| ["rate", rate, "burst", "16k", "latency", "200ms"].map(str::to_owned);
        let set = |pid: u32, link: &str| {
            let words = ["tc", "qdisc", if rate.is_some() { "replace" } else { "del" }, "dev", link, "root"];
            let limit = rate.map(limit).into_iter().flatten();
            let command: Vec<String> =
                words.map(str::to_owned).into_iter().chain(rate.map(|_| "tbf".to_owned())).chain(limit).collect();
            run_in_namespaces(pid, &command.iter().map(String::as_str).collect::<Vec<_>>());
        };
        set(self.settings.switch, &self.settings.port);
        set(self.holder.id(), "eth0");
    }

    /// Moves the host away from the others, until the returned link is dropped.
    #[must_use]
    pub fn move_away(&self, round_trip: Duration) -> crate::DistantLink {
        crate::DistantLink::insert(self.settings.switch, &self.settings.port, round_trip)
    }

    /// Sets the clock of the host's daemons to the current time plus some hours.
    ///
    /// The first call only affects daemons that are started later. Further calls change their
    /// clocks immediately.
    pub fn set_clock_offset_hours(&self, hours: i64) {
        // Daemons map the file into their memory, so it must not be replaced or truncated.
        let file = fs::OpenOptions::new().write(true).create(true).truncate(false).open(self.clock_file());
        let seconds = hours * 3600;
        file.and_then(|mut file| file.write_all(&seconds.to_ne_bytes())).expect("the host's directory is writable");
    }

    /// Makes the next daemon start from a new copy of the program, as after an upgrade.
    pub fn upgrade(&self) {
        // Copy in a child process. If this process opened the file, the children of other tests could
        // inherit the descriptor, and executing the copy would fail with "Text file busy".
        let copied = Command::new("cp").arg(&self.settings.program).arg(self.upgraded_program()).status();
        assert!(copied.is_ok_and(|status| status.success()), "cannot copy the program");
    }

    fn upgraded_program(&self) -> PathBuf {
        self.settings.dir.join("skep")
    }

    fn clock_file(&self) -> PathBuf {
        self.settings.dir.join("clock")
    }

    /// Mounts an overlay on the host's `/etc`, so that tests do not change the files of this
    /// machine.
    #[track_caller]
    pub fn isolate_etc(&self) {
        let etc = self.settings.dir.join("etc").display().to_string();
        let options = format!("lowerdir=/etc,upperdir={etc}/upper,workdir={etc}/work");
        let script = format!("mkdir -p {etc}/upper {etc}/work && mount -t overlay overlay -o {options} /etc");
        let ran = self.exec("sh", &["-c", &script]);
        assert!(ran.success, "{ran:?}");
    }

    /// Runs the `skep` client on this host.
    #[must_use]
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        let mut client = self.command(Path::new("timeout"));
        client.args(["--foreground", &CLIENT_TIMEOUT.as_secs().to_string()]).arg(&self.settings.program);
        let started = Instant::now();
        let output = client.args(["-H", &self.socket()]).args(args).output();
        let output = output.expect("nsenter runs (package util-linux)");
        assert!(started.elapsed() < CLIENT_TIMEOUT, "skep {args:?} hangs on {}:\n{}", self.name(), self.log());
        CommandOutput {
            success: output.status.success(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Runs the `skep` client and returns its standard output. Panics if it fails.
    #[track_caller]
    pub fn ok(&self, args: &[&str]) -> String {
        let ran = self.run(args);
        assert!(ran.success, "skep {args:?} on {}: {}{}\n{}", self.name(), ran.stdout, ran.stderr, self.log());
        ran.stdout
    }

    /// Runs the `skep` client and returns its error output. Panics if it succeeds.
    #[track_caller]
    pub fn fails(&self, args: &[&str]) -> String {
        let ran = self.run(args);
        assert!(!ran.success, "skep {args:?} on {} should fail: {}", self.name(), ran.stdout);
        ran.stderr
    }

    /// Runs the `docker` client with the classic builder. Returns its output and errors. Panics if
    /// it fails.
    #[allow(clippy::must_use_candidate, reason = "called for its side effects")]
    pub fn docker(&self, args: &[&str]) -> String {
        let mut client = Command::new("docker");
        client.env("DOCKER_BUILDKIT", "0").arg("-H").arg(self.socket()).args(args);
        let output = client.output().expect("docker is installed");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "docker {args:?}: {text}");
        text
    }

    /// Runs the `docker` client. Returns its exit code and error output. Panics if it succeeds.
    #[allow(clippy::must_use_candidate, reason = "called for its side effects")]
    pub fn docker_fails(&self, args: &[&str]) -> String {
        let client = Command::new("docker").arg("-H").arg(self.socket()).args(args).stdin(Stdio::null()).output();
        let output = client.expect("docker is installed");
        assert!(!output.status.success(), "docker {args:?} should fail: {}", String::from_utf8_lossy(&output.stdout));
        format!("{} {}", output.status.code().unwrap_or(-1), String::from_utf8_lossy(&output.stderr))
    }

    /// Runs a program in the host's namespaces.
    #[must_use]
    pub fn exec(&self, program: &str, args: &[&str]) -> CommandOutput {
        let output = self.command(Path::new(program)).args(args).output().expect("nsenter runs (package util-linux)");
        CommandOutput {
            success: output.status.success(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Returns the daemon's Prometheus metrics. The keys include the labels.
    #[must_use]
    pub fn metrics(&self) -> BTreeMap<String, f64> {
        let text = self.exec("busybox", &["wget", "-q", "-O", "-", &format!("http://{METRICS}/metrics")]).stdout;
        let parse_line =
            |line: &str| line.rsplit_once(' ').and_then(|(name, value)| Some((name.to_owned(), value.parse().ok()?)));
        text.lines().filter(|line| !line.starts_with('#')).filter_map(parse_line).collect()
    }

    /// Starts a background program in the host's namespaces. Dropping the cluster kills the program
    /// only if `args` contain the host's directory.
    pub fn spawn(&self, program: &str, args: &[&str]) {
        let child = self.command(Path::new(program)).args(args).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        drop(child.expect("the program is installed"));
    }

    /// Runs `work` on a thread in the host's network namespace.
    pub fn within_network<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        within_network_of(self.holder.id(), work)
    }

    /// Runs `work` on a thread in the namespace in which the daemon keeps overlay networks.
    pub fn within_overlay<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = self.dir().join("run/overlay/netns");
        within_namespace(Path::new(&format!("/proc/{}/root{}", self.holder.id(), inside.display())), work)
    }

    /// Returns the path of the cgroup that contains all processes of the host.
    #[must_use]
    pub fn cgroup(&self) -> &str {
        &self.settings.cgroup
    }

    /// Returns the host's directory, in which tests can create files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.settings.dir
    }

    /// Returns the names and PIDs of the host's running containers.
    #[must_use]
    pub fn running(&self) -> Vec<(String, i64)> {
        let list = self.ok(&["ps", "--format", "{{.ID}}"]);
        // The data may be on a disk that only this host has mounted.
        let containers = format!("/proc/{}/root{}/containers", self.holder_pid(), self.data().display());
        let inspect = |id: &str| {
            // Read the daemon's record of the container, which includes its PID.
            let dir = fs::read_dir(&containers)
                .ok()?
                .flatten()
                .find(|entry| entry.file_name().to_string_lossy().starts_with(id))?;
            let record: Value = serde_json::from_slice(&fs::read(dir.path().join("container.json")).ok()?).ok()?;
            let name = record["config"]["name"].as_str()?.to_owned();
            Some((name, record["state"]["Running"]["pid"].as_i64()?))
        };
        let mut running: Vec<_> = list.lines().filter_map(inspect).collect();
        running.sort();
        running
    }

    /// Runs a program of the host in the network namespace of the container whose name starts with
    /// `container`.
    #[track_caller]
    #[must_use]
    pub fn inside(&self, container: &str, command: &[&str]) -> String {
        let running = self.running();
        let found = running.iter().find(|(name, _)| name.starts_with(container));
        let pid = found.unwrap_or_else(|| panic!("{container} is not on {}: {running:?}", self.name())).1.to_string();
        let ran = self.exec("nsenter", &[&["-t", &pid, "-n"], command].concat());
        ran.stdout + &ran.stderr
    }

    /// Sends a GET request from this host. Returns an empty string if there is no response within 3
    /// s.
    #[must_use]
    pub fn curl(&self, url: &str) -> String {
        self.exec("curl", &["-s", "-m", "3", "-g", url]).stdout
    }

    /// Returns the IPv4 addresses that the DNS server of a container returns for a name.
    #[track_caller]
    #[must_use]
    pub fn look_up(&self, container: &str, name: &str) -> BTreeSet<String> {
        let answer = self.inside(container, &["busybox", "nslookup", "-type=a", name, "127.0.0.11"]);
        // Skip the output before the first `Name:`, which contains the DNS server's own address.
        let addresses = answer.split("Name:").skip(1).collect::<String>();
        addresses.lines().filter_map(|line| line.strip_prefix("Address:")).map(|text| text.trim().to_owned()).collect()
    }

    /// Waits until this host's daemon reports the replicas of `service` as `want`, such as `3/3`.
    #[track_caller]
    pub fn await_replicas(&self, service: &str, want: &str) {
        wait_until(&format!("{service} has {want} replicas"), LIMIT, || {
            let list = self.run(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]);
            let found = list.stdout.lines().any(|line| line == format!("{service} {want}"));
            (found, format!("{list:?}\n{}", self.run(&["service", "ps", "--no-trunc", service]).stdout))
        });
    }

    /// Waits until the update of `service` has the state `want`, such as `completed`.
    #[track_caller]
    pub fn await_update(&self, service: &str, want: &str) {
        wait_until(&format!("the update of {service} is {want}"), LIMIT, || {
            let state = self.run(&["service", "inspect", "--format", "{{.UpdateStatus.State}}", service]);
            let tasks = self.run(&["service", "ps", "--no-trunc", service]).stdout;
            (state.stdout.trim() == want, format!("{state:?}\n{tasks}"))
        });
    }

    pub(crate) fn release(&mut self) {
        // Killing fails if the process has already exited.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
        self.reap();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Ok(pid) = i32::try_from(self.holder.id()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// Returns a pipe with an empty `daemon.json`, so that this machine's configuration does not affect
/// tests.
fn empty_config() -> Stdio {
    let (reader, mut writer) = std::io::pipe().expect("a pipe can be created");
    writer.write_all(b"{}").expect("a pipe has space for two bytes");
    reader.into()
}

/// Sends a signal to processes, and ignores those that have already exited.
pub(crate) fn signal_all(pids: &[Pid], signal: Signal) {
    for &pid in pids {
        let _ = kill(pid, signal);
    }
}
