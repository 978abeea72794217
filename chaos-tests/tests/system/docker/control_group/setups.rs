//! Deploys the shop, with Docker Compose or with Skep. The web service is on host 1. The database is on another node,
//! if there is one.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_chaos_tests::{CommandOutput, Dockerd, Host, LIMIT, TestCluster, repository, wait_for, wait_until};

use crate::shop::terminal;

const DATABASE_STOP_LIMIT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Setup {
    Compose,
    OneNode,
    /// A manager and a worker.
    TwoNodes,
    /// Three managers. The database is exclusive, and has a standby copy.
    ThreeNodes,
}

impl Setup {
    pub(super) const ALL: [Self; 4] = [Self::Compose, Self::OneNode, Self::TwoNodes, Self::ThreeNodes];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Compose => "compose",
            Self::OneNode => "1",
            Self::TwoNodes => "2",
            Self::ThreeNodes => "3",
        }
    }

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Compose => "Compose",
            Self::OneNode => "Skep on 1 node",
            Self::TwoNodes => "on 2 nodes",
            Self::ThreeNodes => "on 3 nodes",
        }
    }

    const fn servers(self) -> u8 {
        match self {
            Self::Compose | Self::OneNode => 1,
            Self::TwoNodes => 2,
            Self::ThreeNodes => 3,
        }
    }

    /// Creates the servers, and one more host for the client.
    pub(super) fn create_hosts(self) -> TestCluster {
        TestCluster::new(self.servers() + 1)
    }
}

/// The servers of one setup, and their daemons.
pub(super) struct Shop<'a> {
    pub(super) setup: Setup,
    cluster: &'a TestCluster,
    /// `None` if Skep runs the shop.
    docker: Option<Dockerd<'a>>,
}

/// The place where the database runs. A failover changes it.
pub(super) struct Database<'a> {
    pub(super) host: &'a Host,
    /// The main process of its container.
    pid: Pid,
    /// The directory of its volume. Only `host` sees the files.
    pub(super) volume: PathBuf,
}

impl Database<'_> {
    pub(super) fn signal(&self, signal: Signal) {
        kill(self.pid, signal).unwrap();
    }
}

impl<'a> Shop<'a> {
    /// Gives each server a small disk, and starts its daemon. Returns `None` if this machine lacks Docker's engine.
    pub(super) fn start_daemons(setup: Setup, cluster: &'a TestCluster) -> Option<Self> {
        let mut shop = Self { setup, cluster, docker: None };
        for host in shop.servers() {
            terminal(host).ok("truncate --size 2G ../disk; mkfs.ext4 -q -m 0 ../disk");
            shop.mount_disk(host);
        }
        if setup == Setup::Compose {
            // This is Skep's default. Without it, Docker would stop its containers with its daemon, and be easier to beat.
            shop.docker = Some(Dockerd::install_with(cluster.host(1), r#""live-restore": true,"#)?);
        } else {
            shop.servers().for_each(Host::start_daemon);
        }
        Some(shop)
    }

    pub(super) fn host(&self, number: usize) -> &'a Host {
        self.cluster.host(number)
    }

    pub(super) fn client_host(&self) -> &'a Host {
        self.host(usize::from(self.setup.servers()) + 1)
    }

    fn servers(&self) -> impl Iterator<Item = &'a Host> {
        self.cluster.hosts().take(self.setup.servers().into())
    }

    /// Returns the data directory of a server's daemon, where its disk is mounted.
    pub(super) fn data(&self, host: &Host) -> PathBuf {
        if self.setup == Setup::Compose { host.dir().join("docker/data") } else { host.data() }
    }

    fn mount_disk(&self, host: &Host) {
        let data = self.data(host).display().to_string();
        terminal(host).ok(&format!("mkdir -p {data}; mount -o loop,noinit_itable ../disk {data}"));
    }

    /// Runs shell commands on a server. The command `client` is Docker's or Skep's client.
    fn run(&self, host: &Host, commands: &str) -> CommandOutput {
        match &self.docker {
            Some(docker) => docker.run(&format!("client() {{ timeout 300 docker \"$@\"; }}; cd shop; {commands}")),
            None => terminal(host).run(&format!("client() {{ skep \"$@\"; }}; {commands}")),
        }
    }

    #[track_caller]
    fn ok(&self, host: &Host, commands: &str) {
        let ran = self.run(host, commands);
        assert!(ran.success, "setup {}, on {}: {commands}\n{}", self.setup.name(), host.name(), ran.stdout);
    }

    pub(super) fn deploy(&self) {
        self.import_image();
        let project = terminal(self.host(1));
        project.write("compose.yaml", include_str!("compose.yaml"));
        match self.setup {
            Setup::Compose => self.ok(self.host(1), "client compose up --detach"),
            Setup::OneNode => {
                self.cluster.form_swarm_of(1, 1);
                self.allow_database_on("n1");
                project.ok("skep up");
            }
            Setup::TwoNodes => {
                self.cluster.form_swarm_of(2, 1);
                self.allow_database_on("n2");
                project.ok("skep up");
            }
            Setup::ThreeNodes => {
                self.form_swarm_with_host_3_as_leader();
                self.allow_database_on("n2");
                project.write("compose.override.yaml", include_str!("failover.yaml"));
                project.ok("skep up");
                self.allow_database_on("n3");
                // Without --from, the command only lists the copies, and fails.
                project.awaits("skep restore shop_db", "\nstandby");
            }
        }
    }

    /// Imports the image `shop` on each server: Debian with PostgreSQL and Python, and the shop's programs.
    fn import_image(&self) {
        let workshop = terminal(self.client_host());
        workshop.write("web.py", include_str!("web.py"));
        workshop.write("start-db", include_str!("start-db"));
        let archive = self.client_host().dir().join("shop.tar").display().to_string();
        workshop.ok(&format!(
            "cp \"$('{}/scripts/debian-image' preinstalled)\" {archive}
             tar --append --file {archive} --mode a+r --transform 's,^,./shop/,' web.py start-db",
            repository().display()
        ));
        for host in self.servers() {
            self.ok(host, &format!("client import {archive} shop"));
        }
        fs::remove_file(archive).unwrap();
    }

    /// With this leader, a link between the leader and the database carries no orders.
    fn form_swarm_with_host_3_as_leader(&self) {
        let leader = self.host(3);
        leader.ok(&["swarm", "init", "--advertise-addr", leader.addr()]);
        let token = leader.ok(&["swarm", "join-token", "--quiet", "manager"]);
        for host in [self.host(1), self.host(2)] {
            host.ok(&["swarm", "join", "--token", token.trim(), &format!("{}:2377", leader.addr())]);
        }
    }

    fn allow_database_on(&self, node: &str) {
        // A node reports its name shortly after it has joined.
        wait_until(&format!("{node} has its label"), LIMIT, || {
            let ran = self.host(1).run(&["node", "update", "--label-add", "db=true", node]);
            (ran.success, ran.stderr)
        });
    }

    pub(super) fn find_database(&self) -> Database<'a> {
        let print_pid = "client inspect --format '{{.State.Pid}}' $(client ps --quiet --filter volume=shop_db)";
        wait_for("the database runs", LIMIT, || {
            let mut outputs = String::new();
            for host in self.servers() {
                let output = self.run(host, print_pid).stdout;
                if let Ok(pid @ 1..) = output.trim().parse::<i32>() {
                    let volume = self.data(host).join("volumes/shop_db/_data");
                    return Ok(Database { host, pid: Pid::from_raw(pid), volume });
                }
                outputs += &output;
            }
            Err(outputs)
        })
    }

    /// Stops the daemon of a server. Its containers keep running.
    pub(super) fn stop_daemon(&self, host: &Host) {
        match &self.docker {
            Some(docker) => docker.stop(Signal::SIGTERM),
            None => host.stop_daemon(),
        }
    }

    pub(super) fn start_daemon(&self, host: &Host) {
        match &self.docker {
            Some(docker) => docker.start(),
            None => host.start_daemon(),
        }
    }

    /// Shuts the host of the database down, as systemd would.
    pub(super) fn shut_down(&self, database: &Database) {
        let host = database.host;
        if let Some(docker) = &self.docker {
            docker.stop(Signal::SIGTERM);
            database.signal(Signal::SIGINT);
            wait_until("the database exits", DATABASE_STOP_LIMIT, || {
                (kill(database.pid, None).is_err(), String::new())
            });
            host.disconnect();
            docker.end_containers();
        } else {
            self.ok(host, &format!("skep shutdown --data-root {0}/data --exec-root {0}/run", host.dir().display()));
            host.power().cut();
        }
    }

    /// Starts a host that was shut down.
    pub(super) fn boot(&self, host: &Host) {
        self.mount_disk(host);
        host.reconnect();
        self.start_daemon(host);
    }

    /// Returns the state of the shop, and the logs of the daemons.
    pub(super) fn logs(&self) -> String {
        if self.docker.is_some() {
            return fs::read_to_string(self.host(1).dir().join("docker/log")).unwrap_or_default();
        }
        let mut logs = self.run(self.host(1), "skep service ps --no-trunc shop_web shop_db || true; skep why").stdout;
        for host in self.servers() {
            logs += &format!("--- log of {}:\n{}", host.name(), host.log());
        }
        logs
    }
}
