//! The daemons to compare: Skep and Debian's dockerd, each on its own host.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use serde_json::Value;
use skep_chaos_tests::{ApiClient, Host, LIMIT, program, repository, wait_for, wait_until};

use crate::results::SKEP;

/// Address of the registry that `Host::start_registry` starts.
pub(crate) const REGISTRY: &str = "10.77.0.1:5000";
/// The variable that leaves out the baselines, which take most of the time.
const ONLY_SKEP_VARIABLE: &str = "SKEP_BENCH_ONLY_SKEP";
/// Timeout for swarm operations. Without a leader, dockerd needs much longer than Skep.
const SWARM_TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Implementation {
    Skep,
    /// The newest dockerd that Debian has, with its own containerd.
    Docker,
}

impl Implementation {
    /// Returns the implementations to measure.
    pub(crate) fn all() -> Vec<Self> {
        if measures_baselines() { vec![Self::Skep, Self::Docker] } else { vec![Self::Skep] }
    }

    pub(crate) fn name(self) -> &'static str {
        static DOCKER: LazyLock<String> = LazyLock::new(|| {
            let output = Command::new(docker_programs().join("dockerd")).arg("--version").output();
            let text = String::from_utf8(output.expect("scripts/bootstrap bench installs dockerd").stdout);
            // The text is "Docker version 26.1.5+dfsg1, build 411e817".
            let words: Vec<&str> = text.as_deref().unwrap_or_default().split([' ', '.']).collect();
            format!("Docker {}.{}", words[2], words[3])
        });
        match self {
            Self::Skep => SKEP,
            Self::Docker => &DOCKER,
        }
    }
}

pub(crate) fn measures_baselines() -> bool {
    std::env::var_os(ONLY_SKEP_VARIABLE).is_none()
}

fn docker_programs() -> PathBuf {
    repository().join("target/newest/docker-engine")
}

/// A daemon on a host, and the client that sends commands to it.
pub(crate) struct Daemon<'a> {
    pub(crate) host: &'a Host,
    pub(crate) implementation: Implementation,
    pub(crate) name: &'static str,
    client: Vec<String>,
}

impl<'a> Daemon<'a> {
    /// Creates a daemon that is driven by its native client: `skep` for Skep, `docker` for dockerd.
    pub(crate) fn new(host: &'a Host, implementation: Implementation) -> Self {
        let mut daemon = Self { host, implementation, name: implementation.name(), client: Vec::new() };
        let client = match implementation {
            Implementation::Skep => program().display().to_string(),
            Implementation::Docker => "docker".to_owned(),
        };
        daemon.client = vec![client, "-H".to_owned(), format!("unix://{}", daemon.socket().display())];
        daemon
    }

    /// Returns a Skep daemon that is used with the `docker` client.
    pub(crate) fn with_docker_client(host: &'a Host) -> Self {
        let mut daemon = Self::new(host, Implementation::Skep);
        "docker".clone_into(&mut daemon.client[0]);
        daemon
    }

    pub(crate) fn run(&self, args: &[&str]) -> Duration {
        let start = Instant::now();
        let output = self.command(args).output().expect("the client runs");
        let duration = start.elapsed();
        assert!(output.status.success(), "{} {args:?}: {}", self.name, String::from_utf8_lossy(&output.stderr));
        duration
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.client[0]);
        command.args(&self.client[1..]).args(args).stdin(Stdio::null());
        // This directory has the plugin buildx.
        command.env("DOCKER_CONFIG", repository().join("target/newest/docker-config"));
        command
    }

    pub(crate) fn api(&self) -> ApiClient {
        ApiClient::connect(&self.socket()).expect("the daemon runs")
    }

    /// Sends a GET request. Returns `None` if it fails or if the status is not 200.
    pub(crate) fn get(&self, path: &str) -> Option<Value> {
        let response = ApiClient::connect(&self.socket()).ok()?.get(path).ok()?;
        (response.status == 200).then_some(response.body)
    }

    pub(crate) fn await_replicas(&self, service: &str, count: u64) {
        let path = format!("/v1.41/services?status=true&filters=%7B%22name%22%3A%5B%22{service}%22%5D%7D");
        wait_until(&format!("{} runs {count} replicas of {service}", self.name), SWARM_TIMEOUT, || {
            let services = self.get(&path).unwrap_or_default();
            let all = services.as_array().map_or(&[][..], Vec::as_slice);
            let found = all.iter().find(|found| found["Spec"]["Name"] == service);
            let running = found.and_then(|found| found["ServiceStatus"]["RunningTasks"].as_u64());
            (running == Some(count), format!("{running:?}"))
        });
    }

    /// Returns the number of running containers on this host.
    pub(crate) fn running(&self) -> usize {
        self.get("/v1.41/containers/json").and_then(|list| Some(list.as_array()?.len())).unwrap_or_default()
    }

    /// Imports the busybox image, which is identical for Skep and dockerd.
    pub(crate) fn import_busybox(&self) {
        let root = self.host.dir().join("busybox-root");
        let script = format!(
            "set -e; mkdir -p {0}/bin {0}/tmp; cp $(which busybox) {0}/bin/busybox; \
             for a in sh true sleep echo yes head cat; do ln -sf busybox {0}/bin/$a; done; tar -C {0} -cf {0}.tar .",
            root.display()
        );
        let status = Command::new("sh").args(["-c", &script]).status().expect("a shell runs");
        assert!(status.success(), "cannot create the image's files: is busybox-static installed?");
        self.run(&["import", &format!("{}.tar", root.display()), "busybox"]);
    }

    pub(crate) fn start(&self) {
        match self.implementation {
            Implementation::Skep => self.host.start_daemon(),
            Implementation::Docker => self.start_dockerd(),
        }
    }

    /// Kills the daemon with SIGKILL.
    pub(crate) fn kill(&self) {
        match self.implementation {
            Implementation::Skep => self.host.kill_daemon(),
            Implementation::Docker => self.stop_dockerd("-KILL"),
        }
    }

    /// Returns the PIDs of the daemon. For Docker, they include containerd.
    pub(crate) fn daemon_pids(&self) -> Vec<String> {
        match self.implementation {
            Implementation::Skep => self.pids("/[^ ]* daemon"),
            Implementation::Docker => self.pids("(dockerd|containerd) "),
        }
    }

    /// Returns the PIDs of the shims. There is one per container.
    pub(crate) fn shim_pids(&self) -> Vec<String> {
        match self.implementation {
            Implementation::Skep => self.pids("shim-watch"),
            Implementation::Docker => self.pids("containerd-shim"),
        }
    }

    fn pids(&self, word: &str) -> Vec<String> {
        let pattern = format!("{word}.*{}", self.host.dir().display());
        let found = Command::new("pgrep").args(["-f", &pattern]).output().expect("pgrep runs (package procps)");
        String::from_utf8_lossy(&found.stdout).lines().map(str::to_owned).collect()
    }

    fn docker_dir(&self) -> PathBuf {
        self.host.dir().join("docker")
    }

    fn socket(&self) -> PathBuf {
        match self.implementation {
            Implementation::Skep => Path::new(self.host.socket().trim_start_matches("unix://")).to_owned(),
            Implementation::Docker => self.docker_dir().join("sock"),
        }
    }

    fn start_dockerd(&self) {
        let dir = self.docker_dir();
        std::fs::create_dir_all(&dir).expect("the host's directory is writable");
        let at = |name: &str| dir.join(name).display().to_string();
        // Remove the stale PID file. A killed dockerd remains a zombie, so a new dockerd would find
        // the PID in use and refuse to start.
        let _ = std::fs::remove_file(dir.join("pid"));
        let socket = format!("unix://{}", at("sock"));
        let dirs = ["--data-root", &at("data"), "--exec-root", &at("exec"), "-p", &at("pid"), "-H", &socket];
        let path = format!("PATH={}:{}", docker_programs().display(), std::env::var("PATH").unwrap_or_default());
        let options = ["--cgroup-parent", "/skep-bench-docker", "--insecure-registry", REGISTRY];
        self.host.spawn("env", &[&[&path, "dockerd"], &dirs[..], &options].concat());
        wait_until("dockerd responds", LIMIT, || (self.get("/_ping").is_some(), String::new()));
    }

    fn stop_dockerd(&self, signal: &str) {
        let pattern = format!("dockerd.*{}", self.docker_dir().display());
        // `pkill` fails if the daemon has already exited.
        let _ = Command::new("pkill").args([signal, "-f", &pattern]).status();
        wait_until("dockerd has exited", LIMIT, || {
            let left = Command::new("pgrep").args(["-f", &pattern]).output().is_ok_and(|found| found.status.success());
            (!left, String::new())
        });
    }
}

impl Drop for Daemon<'_> {
    /// Stops dockerd, which stops its containerd. Skep's daemon is stopped when the `TestCluster` is
    /// dropped.
    fn drop(&mut self) {
        if self.implementation == Implementation::Docker {
            self.stop_dockerd("-TERM");
        }
    }
}

/// Creates a swarm of running daemons. The first `managers` of them become managers.
pub(crate) fn form_swarm(daemons: &[Daemon<'_>], managers: usize) {
    let first = &daemons[0];
    first.run(&["swarm", "init", "--advertise-addr", first.host.addr()]);
    let token = |role: &str| {
        let output = first.command(&["swarm", "join-token", "-q", role]).output().expect("the client runs");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    let (manager, worker) = (token("manager"), token("worker"));
    let target = format!("{}:2377", first.host.addr());
    for (index, daemon) in daemons.iter().enumerate().skip(1) {
        let token = if index < managers { &manager } else { &worker };
        daemon.run(&["swarm", "join", "--token", token, "--advertise-addr", daemon.host.addr(), &target]);
    }
    await_nodes(first, daemons.len());
}

/// Waits until `count` nodes are ready and all managers are reachable.
pub(crate) fn await_nodes(manager: &Daemon<'_>, count: usize) {
    wait_until("every node is ready", SWARM_TIMEOUT, || {
        let nodes = manager.get("/v1.41/nodes").unwrap_or_default();
        let all = nodes.as_array().map_or(&[][..], Vec::as_slice);
        let ready = all.iter().filter(|node| {
            let reachability = &node["ManagerStatus"]["Reachability"];
            node["Status"]["State"] == "ready" && (reachability.is_null() || reachability == "reachable")
        });
        (ready.count() == count, nodes.to_string())
    });
}

/// Returns the index of the leader in `daemons`.
pub(crate) fn leader(daemons: &[Daemon<'_>]) -> usize {
    wait_for("a leader is elected", SWARM_TIMEOUT, || {
        let nodes = daemons.iter().find_map(|daemon| daemon.get("/v1.41/nodes")).unwrap_or_default();
        let all = nodes.as_array().map_or(&[][..], Vec::as_slice);
        let leader = all.iter().find(|node| node["ManagerStatus"]["Leader"] == true);
        let name = leader.and_then(|node| node["Description"]["Hostname"].as_str());
        daemons.iter().position(|daemon| Some(daemon.host.name()) == name).ok_or_else(|| nodes.to_string())
    })
}
