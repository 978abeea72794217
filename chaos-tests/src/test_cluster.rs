//! A set of simulated hosts on one bridge.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::host::{Host, HostSettings};
use crate::namespaces::run_in_namespaces;
use crate::{has_docker, processes};

/// Simulated hosts, connected by a bridge. Dropping it kills their processes and removes their
/// files.
pub struct TestCluster {
    hosts: Vec<Host>,
    switch: Child,
    dir: tempfile::TempDir,
    cgroup: String,
}

impl std::fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestCluster").field("hosts", &self.hosts.len()).finish_non_exhaustive()
    }
}

/// Returns the path of the `skep` binary under test: `SKEP_BIN`, or the one that Cargo built
/// with this program.
#[must_use]
pub fn program() -> PathBuf {
    if let Some(path) = std::env::var_os("SKEP_BIN") {
        return path.into();
    }
    let own = std::env::current_exe().expect("the path of this program is known");
    // Cargo puts programs into the directory of the profile, and tests somewhere below it.
    let mut candidates = own.ancestors().skip(1).map(|dir| dir.join("skep"));
    candidates.find(|path| path.is_file()).unwrap_or_else(|| own.with_file_name("skep"))
}

/// Returns how the names of the directories start that the process `pid` creates for its clusters.
fn name_prefix(pid: u32) -> String {
    format!("skep-{pid}-")
}

/// Returns the cgroup of a cluster, which has the name of its directory.
fn cgroup_of(dir: &Path) -> String {
    format!("/{}", dir.file_name().unwrap_or_default().display())
}

impl TestCluster {
    /// Creates `count` hosts without running daemons. Their names are `n1`, `n2`…, their addresses
    /// 10.77.0.1, 10.77.0.2….
    #[must_use]
    pub fn new(count: u8) -> Self {
        let program = program();
        assert!(program.exists(), "{} is not built: run 'cargo build' first, or set SKEP_BIN", program.display());
        let dir = tempfile::Builder::new().prefix(&name_prefix(std::process::id())).tempdir();
        let dir = dir.expect("a temporary directory can be created");
        let cgroup = cgroup_of(dir.path());
        // Non-root container users must be able to traverse the test directory, like `/var/lib`.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).expect("this process owns the directory");
        let switch = spawn_namespace_holder(&["--net"]);
        let switch_pid = switch.id();
        run_in_namespaces(switch_pid, &["ip", "link", "add", "br0", "type", "bridge"]);
        run_in_namespaces(switch_pid, &["ip", "link", "set", "br0", "up"]);
        let mut cluster = Self { hosts: Vec::new(), switch, dir, cgroup };
        for number in 1..=count {
            cluster.add_host(number, &program);
        }
        cluster
    }

    fn add_host(&mut self, number: u8, program: &Path) {
        let holder = spawn_namespace_holder(&["--net", "--mount", "--uts", "--propagation", "slave"]);
        let (pid, switch) = (holder.id(), self.switch.id());
        let port = format!("port{number}");
        let pid_text = pid.to_string();
        run_in_namespaces(
            switch,
            &["ip", "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &pid_text],
        );
        run_in_namespaces(switch, &["ip", "link", "set", &port, "master", "br0", "up"]);
        let name = format!("n{number}");
        run_in_namespaces(pid, &["hostname", &name]);
        run_in_namespaces(pid, &["ip", "link", "set", "lo", "up"]);
        run_in_namespaces(pid, &["ip", "addr", "add", &format!("10.77.0.{number}/24"), "dev", "eth0"]);
        run_in_namespaces(pid, &["ip", "link", "set", "eth0", "up"]);
        let settings = HostSettings {
            name,
            addr: format!("10.77.0.{number}"),
            port,
            switch,
            dir: self.dir.path().join(format!("n{number}")),
            cgroup: format!("{}/n{number}", self.cgroup),
            program: program.to_owned(),
        };
        self.hosts.push(Host::new(settings, holder));
    }

    /// Removes the clusters of the process `pid`, which has ended without dropping them.
    pub fn remove_all_of(pid: u32) {
        for entry in fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(&name_prefix(pid)) {
                processes::kill_by_path(&entry.path());
                processes::clear_cgroups(&cgroup_of(&entry.path()));
                // Files that remain only take space.
                drop(fs::remove_dir_all(entry.path()));
            }
        }
    }

    /// Creates one host with a running daemon and a busybox image.
    #[must_use]
    pub fn with_busybox() -> Self {
        let cluster = Self::new(1);
        cluster.host(1).start_daemon();
        cluster.host(1).import_busybox();
        cluster
    }

    /// Like [`with_busybox`](Self::with_busybox), but returns `None` if the `docker` client is not installed.
    #[must_use]
    pub fn with_docker_and_busybox() -> Option<Self> {
        has_docker().then(Self::with_busybox)
    }

    /// Sets the MTU of all links between the hosts.
    pub fn set_mtu(&self, bytes: u32) {
        let bytes = bytes.to_string();
        for (number, host) in (1..).zip(&self.hosts) {
            run_in_namespaces(self.switch.id(), &["ip", "link", "set", &format!("port{number}"), "mtu", &bytes]);
            run_in_namespaces(host.holder_pid(), &["ip", "link", "set", "eth0", "mtu", &bytes]);
        }
        run_in_namespaces(self.switch.id(), &["ip", "link", "set", "br0", "mtu", &bytes]);
    }

    /// Makes the switch drop packets above `bytes` to and from host `number`, without ICMP errors.
    /// The kernel may allow 4 more bytes, for a VLAN tag.
    pub fn limit_path_mtu(&self, number: usize, bytes: u32) {
        let bytes = bytes.to_string();
        run_in_namespaces(self.switch.id(), &["ip", "link", "set", &format!("port{number}"), "mtu", &bytes]);
        // Packets that are not segmented yet would pass at any size.
        for host in &self.hosts {
            run_in_namespaces(host.holder_pid(), &["ip", "link", "set", "eth0", "gso_max_segs", "1"]);
        }
    }

    /// Returns a host by its number, starting at 1.
    #[must_use]
    pub fn host(&self, number: usize) -> &Host {
        &self.hosts[number - 1]
    }

    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter()
    }

    /// Creates a swarm of `count` hosts. The first `managers` of them become managers. Returns when
    /// all nodes are ready.
    #[must_use]
    pub fn swarm(count: u8, managers: usize) -> Self {
        let cluster = Self::new(count);
        cluster.hosts().for_each(Host::start_daemon);
        cluster.form_swarm(managers);
        cluster
    }

    /// Creates a swarm of all hosts, whose daemons must be running.
    pub fn form_swarm(&self, managers: usize) {
        self.form_swarm_of(self.hosts.len(), managers);
    }

    /// Creates a swarm of the first `nodes` hosts, whose daemons must be running.
    pub fn form_swarm_of(&self, nodes: usize, managers: usize) {
        let first = self.host(1);
        first.ok(&["swarm", "init", "--advertise-addr", first.addr()]);
        let token = |role: &str| first.ok(&["swarm", "join-token", "-q", role]).trim().to_owned();
        let (manager, worker) = (token("manager"), token("worker"));
        let target = format!("{}:2377", first.addr());
        for (index, host) in self.hosts.iter().enumerate().take(nodes).skip(1) {
            let token = if index < managers { &manager } else { &worker };
            host.ok(&["swarm", "join", "--token", token, "--advertise-addr", host.addr(), &target]);
        }
        crate::wait_until("every node is ready", std::time::Duration::from_secs(20), || {
            let list = first.ok(&["node", "ls", "--format", "{{.Status}}"]);
            (list.lines().filter(|line| *line == "Ready").count() == nodes, list)
        });
    }

    /// Returns the names and PIDs of the running containers on all hosts.
    #[must_use]
    pub fn running(&self) -> Vec<(String, i64)> {
        let mut all: Vec<_> = self.hosts().flat_map(Host::running).collect();
        all.sort();
        all
    }

    /// Returns the number of running tasks in each slot.
    #[must_use]
    pub fn tasks_per_slot(&self) -> BTreeMap<String, usize> {
        let mut slots = BTreeMap::new();
        for (name, _) in self.running() {
            let slot = name.rsplit_once('.').map_or_else(|| name.clone(), |(slot, _)| slot.to_owned());
            *slots.entry(slot).or_default() += 1;
        }
        slots
    }

    /// Waits until no host has any container, running or stopped.
    pub fn await_no_container(&self) {
        crate::wait_until("no container is left", crate::LIMIT, || {
            let left: Vec<String> = self.hosts().map(|host| host.ok(&["ps", "-a", "-q"])).collect();
            (left.iter().all(String::is_empty), left.concat())
        });
    }

    /// Returns the host number (starting at 1) of the leader, as seen by host `observer`.
    #[must_use]
    pub fn leader(&self, observer: usize) -> usize {
        let find_leader = || {
            let list = self.host(observer).run(&["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"]);
            let leader =
                list.stdout.lines().find_map(|line| line.strip_suffix(" Leader")?.strip_prefix('n')?.parse().ok());
            leader.ok_or_else(|| format!("{list:?}"))
        };
        crate::wait_for("a leader is elected", std::time::Duration::from_secs(20), find_leader)
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.hosts().for_each(crate::host::failure_report::print);
        }
        processes::kill_by_path(self.dir.path());
        processes::clear_cgroups(&self.cgroup);
        self.hosts.iter_mut().for_each(Host::release);
        let _ = self.switch.kill();
        let _ = self.switch.wait();
    }
}

/// Starts a process that keeps new namespaces alive.
fn spawn_namespace_holder(namespaces: &[&str]) -> Child {
    let mut child = Command::new("unshare")
        .args(namespaces)
        .args(["sh", "-c", "echo ready; exec sleep 86400"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("unshare runs (package util-linux)");
    let mut ready = [0; 6];
    let mut stdout = child.stdout.take().expect("the output is piped");
    std::io::Read::read_exact(&mut stdout, &mut ready).expect("namespaces can be created (this needs root)");
    child
}
