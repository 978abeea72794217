//! A node that is installed as those of users are.

use std::fs;
use std::path::{Path, PathBuf};

use skep_chaos_tests::{Host, Installation, LIMIT, Terminal, wait_for};
use skep_model::reboot::INSTALLED;

/// Lets root log in on the other nodes. They all use the same key.
const CONFIGURE_SSH: &str = r#"
[ -e key ] || ssh-keygen -q -t ed25519 -N '' -f key
mkdir -p /run/sshd /etc/ssh
printf '%s\n' "IdentityFile $PWD/key" 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' 'LogLevel error' \
    >/etc/ssh/ssh_config"#;

pub(super) struct Node<'a> {
    pub(super) host: &'a Host,
    /// A shell in `dir`, in which `skep` is the node's current binary.
    pub(super) shell: Terminal<'a>,
    /// The directory with the binaries and the projects, which all nodes share.
    dir: PathBuf,
    installation: Installation<'a>,
}

impl<'a> Node<'a> {
    pub(super) fn install(host: &'a Host, dir: &Path, binary: &str) -> Self {
        let installation = Installation::prepare(host);
        let shell = installation.terminal(dir.to_owned());
        shell.ok(CONFIGURE_SSH);
        shell.ok(&format!("./{binary} setup --no-start"));
        let node = Self { host, shell, dir: dir.to_owned(), installation };
        node.boot();
        node
    }

    /// Starts the SSH server, and the daemon of whichever binary is installed.
    pub(super) fn boot(&self) {
        self.host.reconnect();
        let login = format!("-o AuthorizedKeysFile=$PWD/key.pub -o SetEnv={}", self.installation.variable());
        let options = "-o PidFile=none -o StrictModes=no -o ClientAliveInterval=10";
        self.shell.ok(&format!("/usr/sbin/sshd -f /dev/null -h $PWD/key {login} {options}"));
        self.shell.ok("skep setup");
    }

    /// Returns whether `binary` is installed. Its daemon may not have started yet.
    pub(super) fn has(&self, binary: &str) -> bool {
        // The binaries of the test differ in their sizes.
        let installed = fs::metadata(format!("/proc/{}/root{INSTALLED}", self.host.holder_pid())).unwrap();
        installed.len() == fs::metadata(self.dir.join(binary)).unwrap().len()
    }

    #[track_caller]
    pub(super) fn assert_runs(&self, binary: &str) {
        self.shell.ok(&format!("cmp {binary} {INSTALLED}; cmp {binary} /proc/{}/exe", self.host.daemon_pid()));
    }

    /// Returns the running tasks. Waits for a daemon that restarts.
    pub(super) fn tasks(&self) -> Vec<Task> {
        let list = wait_for("the daemon lists its containers", LIMIT, || {
            let ran = self.shell.run("skep container inspect -f '{{.Name}} {{.State.Pid}}' $(skep ps -q)");
            if ran.success { Ok(ran.stdout) } else { Err(ran.stdout) }
        });
        list.lines().map(|line| Task { node: self.host.name().to_owned(), name_and_pid: line.to_owned() }).collect()
    }

    /// Runs a command in the node's replica of the database, and returns its output.
    pub(super) fn in_database(&self, command: &str) -> String {
        self.shell
            .run(&format!("skep exec $(skep ps -q -f label=com.docker.swarm.service.name=shop_db) {command}"))
            .stdout
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Task {
    pub(super) node: String,
    pub(super) name_and_pid: String,
}
