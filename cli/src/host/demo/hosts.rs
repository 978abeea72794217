//! Simulated hosts for `skep demo`. Each runs a daemon in its own network, UTS and mount
//! namespaces. The bridge that connects the hosts is in a separate network namespace, so the
//! machine's network configuration does not change.

use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{LinkBridge, LinkUnspec, LinkVeth};
use skep_host_net::{LOOPBACK_INDEX, Netlink, Netns, link_index};

use super::machine;

/// Directory for everything that the demo creates.
pub(super) const DIR: &str = "/run/skep-demo";
/// The domain of the application in the tour and the tutorial.
pub(super) const DOMAIN: &str = "shop.localhost";
/// Links in [`DIR`] to the network namespaces of the bridge, and of the machine.
const SWITCH_LINK: &str = "switch";
const MACHINE_LINK: &str = "machine";
const PREFIX_LEN: u8 = 24;
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the IP address in the demo subnet whose last octet is `number`.
const fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 77, number)
}

/// Returns the directory in which the demo's commands run.
pub(super) fn project_dir() -> PathBuf {
    Path::new(DIR).join("shop")
}

/// Returns the network namespace in which the running demo was started.
pub(super) fn machine_network() -> anyhow::Result<Netns> {
    linked_network(MACHINE_LINK)
}

fn linked_network(link: &str) -> anyhow::Result<Netns> {
    // After a crash, the link may lead to another process with the same ID. The lock ends with the demo.
    let is_running = File::open(Path::new(DIR).join("lock")).is_ok_and(|lock| lock.try_lock_shared().is_err());
    ensure!(is_running, "the demo's hosts do not exist: start them with 'skep demo shell'");
    Ok(Netns::open(&Path::new(DIR).join(link))?)
}

/// Creates a link to the network namespace of the calling thread, with which other processes can enter it.
fn link_own_network(link: &str) -> io::Result<()> {
    symlink(Path::new("/proc").join(fs::read_link("/proc/thread-self")?).join("ns/net"), Path::new(DIR).join(link))
}

type NamespaceJob = Box<dyn FnOnce() + Send>;

/// A thread that runs in new network, mount and UTS namespaces. Its child processes and threads
/// inherit these namespaces.
struct NamespaceThread {
    jobs: mpsc::Sender<NamespaceJob>,
    network: Netns,
}

impl NamespaceThread {
    fn create(hostname: String) -> anyhow::Result<Self> {
        let (jobs, queue) = mpsc::channel::<NamespaceJob>();
        let (sender, result) = mpsc::channel();
        std::thread::spawn(move || {
            let network = enter_new_namespaces(&hostname);
            let is_entered = network.is_ok();
            if sender.send(network).is_ok() && is_entered {
                queue.into_iter().for_each(|job| job());
            }
        });
        let network = result.recv()?.context("cannot create namespaces")?;
        Ok(Self { jobs, network })
    }

    fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> anyhow::Result<T> {
        let (sender, result) = mpsc::channel();
        self.jobs
            .send(Box::new(move || drop(sender.send(work()))))
            .ok()
            .context("the thread of the simulated host has exited")?;
        result.recv().context("the thread of the simulated host has exited")
    }
}

fn enter_new_namespaces(hostname: &str) -> io::Result<Netns> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    nix::unistd::sethostname(hostname)?;
    Netns::open(Path::new("/proc/thread-self/ns/net"))
}

/// A simulated host.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum DemoHost {
    Demo1 = 1,
    Demo2,
    Demo3,
}

impl std::fmt::Display for DemoHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "demo{}", *self as u8)
    }
}

/// All simulated hosts and their network.
pub(super) struct DemoCluster {
    switch: NamespaceThread,
    hosts: Vec<(DemoHost, NamespaceThread)>,
    /// A file lock that prevents a second demo from running.
    _lock: File,
}

impl DemoCluster {
    /// Creates the hosts and starts their daemons.
    pub(super) async fn create() -> anyhow::Result<Self> {
        create_dir(Path::new(DIR))?;
        let lock = File::create(Path::new(DIR).join("lock"))?;
        ensure!(lock.try_lock().is_ok(), "the demo is already running on this machine");
        let hosts = DemoHost::ALL.into_iter().map(|host| Ok((host, NamespaceThread::create(host.to_string())?)));
        let hosts = hosts.collect::<anyhow::Result<_>>()?;
        let cluster = Self { switch: NamespaceThread::create("demo".into())?, hosts, _lock: lock };
        // A demo that was killed has left its hosts behind.
        cluster.remove_content()?;
        let started = cluster.start().await;
        if started.is_err() {
            cluster.remove()?;
        }
        started.map(|()| cluster)
    }

    async fn start(&self) -> anyhow::Result<()> {
        create_dir(&project_dir())?;
        link_own_network(MACHINE_LINK)?;
        self.switch.run(|| link_own_network(SWITCH_LINK))??;
        self.connect().await?;
        self.hosts.iter().try_for_each(|(host, namespaces)| host.start_daemon(namespaces))
    }

    /// Connects all hosts with a bridge.
    async fn connect(&self) -> io::Result<()> {
        let switch = Netlink::open_in(&self.switch.network).await?;
        let bridge = add_link(&switch, LinkBridge::new("switch").up().build(), "switch").await?;
        switch
            .handle()
            .address()
            .add_ip(bridge, address(254).into(), PREFIX_LEN)
            .execute()
            .await
            .map_err(io::Error::other)?;
        for (host, namespaces) in &self.hosts {
            let port = host.to_string();
            let peer = LinkUnspec::new_with_name("eth0").setns_by_fd(namespaces.network.as_raw_fd()).build();
            let pair = LinkVeth::new(&port, "eth0").set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]));
            add_link(&switch, pair.controller(bridge).up().build(), &port).await?;
            host.set_up_network(&namespaces.network).await?;
        }
        Ok(())
    }

    /// Starts a program on the first host, for which [`DOMAIN`] leads to that host.
    pub(super) fn spawn_on_first_host(&self, mut command: Command) -> anyhow::Result<Child> {
        // Older versions of curl do not know that names below `localhost` are local.
        let names = Path::new(DIR).join("hosts");
        fs::write(&names, format!("127.0.0.1 localhost {DOMAIN} {}\n", DemoHost::Demo1))?;
        let (_, namespaces) = &self.hosts[0];
        namespaces.run(move || {
            mount(Some(&names), "/etc/hosts", None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            Ok(command.spawn()?)
        })?
    }

    /// Runs `work` on a new thread in a network namespace that can reach all demo hosts.
    pub(super) fn spawn_client<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<JoinHandle<T>> {
        self.switch.run(move || std::thread::spawn(work))
    }

    /// Removes all hosts with their containers and files.
    pub(super) fn remove(&self) -> anyhow::Result<()> {
        self.remove_content()?;
        fs::remove_dir_all(DIR).with_context(|| format!("cannot delete {DIR}"))
    }

    /// Removes everything except for the lock.
    fn remove_content(&self) -> anyhow::Result<()> {
        for (host, namespaces) in self.hosts.iter().filter(|(host, _)| host.dir().exists()) {
            host.uninstall(namespaces)?;
        }
        for entry in fs::read_dir(DIR)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else if entry.file_name() != "lock" {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

/// Creates a directory that the users of containers can traverse.
fn create_dir(path: &Path) -> anyhow::Result<()> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o711).create(path);
    created.with_context(|| format!("cannot create {}", path.display()))
}

/// Adds a network interface and returns its index.
async fn add_link(netlink: &Netlink, link: rtnetlink::packet_route::link::LinkMessage, name: &str) -> io::Result<u32> {
    netlink.handle().link().add(link).execute().await.map_err(io::Error::other)?;
    link_index(netlink.handle(), name).await.ok_or_else(|| io::Error::other(format!("{name} does not exist")))
}

impl DemoHost {
    pub(super) const ALL: [Self; 3] = [Self::Demo1, Self::Demo2, Self::Demo3];

    pub(super) const fn address(self) -> Ipv4Addr {
        address(self as u8)
    }

    fn dir(self) -> PathBuf {
        Path::new(DIR).join((self as u8).to_string())
    }

    pub(super) fn socket(self) -> String {
        format!("unix://{}/skep.sock", self.dir().display())
    }

    /// Connects this host to the network, or cuts it off.
    pub(super) fn set_connected(self, is_connected: bool) -> anyhow::Result<()> {
        let network = linked_network(SWITCH_LINK)?;
        let port = LinkUnspec::new_with_name(self.to_string());
        let link = if is_connected { port.up() } else { port.down() };
        // Netlink calls are async but the caller is not, so create a temporary runtime.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let switch = Netlink::open_in(&network).await?;
            switch.handle().link().set(link.build()).execute().await.context("cannot change the link of the host")
        })
    }

    /// Adds this host to the cluster of the first one, and waits until it is ready.
    pub(super) fn join(self) -> anyhow::Result<()> {
        linked_network(SWITCH_LINK)?;
        let first = Self::Demo1;
        first.output(&["init"])?;
        let state = self.output(&["info", "--format", "{{.Swarm.LocalNodeState}}"])?;
        ensure!(state.trim() == "inactive", "{self} is already in the cluster");
        let token = first.output(&["swarm", "join-token", "--quiet", "manager"])?;
        self.output(&["join", token.trim(), &first.address().to_string()])?;
        self.await_ready()
    }

    /// Waits until this host, which has joined the cluster, is a working manager.
    pub(super) fn await_ready(self) -> anyhow::Result<()> {
        let start = Instant::now();
        let ready = format!("{self} Ready Reachable");
        while !Self::Demo1
            .output(&["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"])?
            .contains(&ready)
        {
            ensure!(start.elapsed() < machine::timeout(START_TIMEOUT), "{self} has joined, but is not ready");
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    async fn set_up_network(self, network: &Netns) -> io::Result<()> {
        let netlink = Netlink::open_in(network).await?;
        let index = link_index(netlink.handle(), "eth0")
            .await
            .ok_or_else(|| io::Error::other("the simulated host has no eth0 interface"))?;
        let add = netlink.handle().address().add_ip(index, self.address().into(), PREFIX_LEN);
        add.execute().await.map_err(io::Error::other)?;
        for index in [LOOPBACK_INDEX, index] {
            let up = LinkUnspec::new_with_ifindex(index).up().build();
            netlink.handle().link().set(up).execute().await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Starts the daemon and waits until it responds.
    fn start_daemon(self, namespaces: &NamespaceThread) -> anyhow::Result<()> {
        create_dir(&self.dir())?;
        let config = self.dir().join("daemon.json");
        fs::write(&config, "{}")?;
        let path = self.dir().join("log");
        let log = File::create(&path)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["daemon", "--host", &self.socket(), "--config-file"]).arg(config).args(self.roots());
        // The default would reboot the user's machine.
        command.args(["--reboot-command", "echo 'the hosts of the demo cannot reboot' >&2; exit 1"]);
        if machine::is_slow() {
            command.args(["--raft-heartbeat", "1s"]);
        }
        // Ctrl-C must not stop the daemon before its containers are removed.
        command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut daemon = namespaces.run(move || command.spawn())?.context("cannot start the daemon")?;
        let start = Instant::now();
        while self.output(&["version"]).is_err() {
            let has_ended = daemon.try_wait()?.is_some() || start.elapsed() > machine::timeout(START_TIMEOUT);
            ensure!(!has_ended, "the daemon failed to start:\n{}", fs::read_to_string(&path)?.trim_end());
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the daemon options that set this host's data root and exec root.
    fn roots(self) -> [String; 4] {
        let path = |name: &str| self.dir().join(name).display().to_string();
        ["--data-root".into(), path("data"), "--exec-root".into(), path("exec")]
    }

    /// Stops the daemon and deletes the host's data.
    fn uninstall(self, namespaces: &NamespaceThread) -> anyhow::Result<()> {
        // This path also works after a new build has replaced the program's file.
        let mut command = Command::new("/proc/self/exe");
        command.args(["uninstall", "--yes", "--discard-data"]).args(self.roots());
        let output = namespaces.run(move || command.output())??;
        ensure!(
            output.status.success(),
            "cannot remove the host {self}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }

    /// Returns `skep` as a client of this host, in the project's directory.
    pub(super) fn command(self) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["-H", &self.socket()]).current_dir(project_dir());
        Ok(command)
    }

    /// Runs a `skep` command for this host, and returns its output.
    pub(super) fn output(self, command: &[&str]) -> anyhow::Result<String> {
        let output = self.command()?.args(command).output()?;
        ensure!(
            output.status.success(),
            "'skep {}' failed: {}",
            command.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
