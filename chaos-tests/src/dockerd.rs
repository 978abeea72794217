//! Runs a real Docker Engine on a simulated host.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use nix::sys::signal::Signal;
use parking_lot::Mutex;

use crate::database::debian_archive;
use crate::host::signal_all;
use crate::image::install_busybox;
use crate::{CommandOutput, Host, LIMIT, processes, program, repository, skip, wait_until};

/// Docker on one host. Create it before the host's Skep starts.
#[derive(Debug)]
pub struct Dockerd<'a> {
    host: &'a Host,
    dir: PathBuf,
    process: Mutex<Option<Child>>,
}

/// Returns the directory with Docker's programs: `SKEP_DOCKER_ENGINE`, or the one that `scripts/bootstrap` fills.
fn programs() -> PathBuf {
    std::env::var_os("SKEP_DOCKER_ENGINE").map_or_else(|| repository().join("target/docker-engine"), PathBuf::from)
}

impl<'a> Dockerd<'a> {
    /// Starts Docker. Returns `None`, with a message, if this machine lacks it.
    #[must_use]
    pub fn install(host: &'a Host) -> Option<Self> {
        Self::install_with(host, "")
    }

    /// Like [`install`](Self::install). `settings` are further entries of `daemon.json`, each followed by a comma.
    #[must_use]
    pub fn install_with(host: &'a Host, settings: &str) -> Option<Self> {
        let compose = repository().join("target/cli-plugins/docker-compose");
        if !programs().join("dockerd").exists() || !compose.exists() {
            skip("Docker's engine or its Compose plugin is missing: run make test-all");
            return None;
        }
        let dir = host.dir().join("docker");
        let plugins = dir.join("client/cli-plugins");
        fs::create_dir_all(&plugins)
            .and_then(|()| symlink(compose, plugins.join("docker-compose")))
            .expect("the host has a directory");
        let (path, cgroup) = (dir.display(), host.cgroup());
        let config = format!(
            r#"{{{settings} "data-root": "{path}/data", "exec-root": "{path}/exec", "pidfile": "{path}/pid",
                "hosts": ["unix://{path}/sock"], "cgroup-parent": "{cgroup}/docker"}}"#
        );
        fs::write(dir.join("daemon.json"), config).expect("the host has a directory");
        let docker = Self { host, dir, process: Mutex::default() };
        // Docker has some fixed paths, which the hosts must not share.
        docker.shell(
            "for dir in /run/docker /run/containerd /etc/docker; do mkdir -p $dir; mount -t tmpfs tmpfs $dir; done",
        );
        docker.start();
        Some(docker)
    }

    /// Starts the daemon, and waits until it responds.
    pub fn start(&self) {
        // A process that was killed may still be a zombie.
        for file in ["pid", "exec/containerd/containerd.pid"] {
            drop(fs::remove_file(self.dir.join(file)));
        }
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.join("log"))
            .expect("the host has a directory");
        let path = format!("{}:{}", programs().display(), std::env::var("PATH").unwrap_or_default());
        let mut command = self.host.command(&programs().join("dockerd"));
        command
            .arg("--config-file")
            .arg(self.dir.join("daemon.json"))
            .env("PATH", path)
            .env("DOCKER_SERVICE_PREFER_OFFLINE_IMAGE", "1");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().expect("nsenter runs");
        *self.process.lock() = Some(child);
        wait_until("Docker responds", LIMIT, || (self.run("docker version").success, self.log()));
    }

    /// Returns the URL of the daemon's socket.
    #[must_use]
    pub fn socket(&self) -> String {
        format!("unix://{}/sock", self.dir.display())
    }

    fn log(&self) -> String {
        let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
        log.lines().rev().take(10).collect::<Vec<_>>().join("\n")
    }

    /// Ends the daemon. SIGTERM also stops its containers.
    pub fn stop(&self, signal: Signal) {
        signal_all(&processes::find_by_path(&self.dir.join("daemon.json")), signal);
        if let Some(mut child) = self.process.lock().take() {
            drop(child.wait());
        }
        processes::kill_by_path(&self.dir.join("exec/containerd/containerd.toml"));
    }

    /// Ends all that a power cut would end of Docker's containers. The daemon must have stopped.
    pub fn end_containers(&self) {
        // The shims go first, so that they record no exits.
        processes::kill_by_path(&self.dir.join("exec"));
        processes::clear_cgroups(&format!("{}/docker", self.host.cgroup()));
        let dir = self.dir.display();
        self.shell(&format!("grep -o ' {dir}/[^ ]*' /proc/mounts | sort -r | xargs -r umount -l; rm -r {dir}/exec"));
    }

    /// Stops Docker, and deletes all of its data.
    pub fn uninstall(&self) {
        self.stop(Signal::SIGTERM);
        let dir = self.dir.display();
        self.shell(&format!(
            "grep -o ' {dir}/[^ ]*' /proc/mounts | sort -r | xargs -r umount -l; rm -r {dir}/data {dir}/daemon.json"
        ));
    }

    /// Runs shell commands in the host's directory. `docker` uses this Docker, and `skep` the host's Skep.
    #[must_use]
    pub fn run(&self, commands: &str) -> CommandOutput {
        let (dir, skep, socket) = (self.dir.display(), program(), self.host.socket());
        let prelude = format!(
            "export DOCKER_HOST=unix://{dir}/sock DOCKER_CONFIG={dir}/client DOCKER_BUILDKIT=0; cd {dir}/..
             skep() {{ timeout 300 '{}' -H {socket} \"$@\" </dev/null; }}",
            skep.display()
        );
        self.host.exec("sh", &["-ec", &format!("{prelude}\nexec 2>&1\n{commands}")])
    }

    /// Like [`run`](Self::run). Returns the output and the errors, and panics if a command fails.
    #[track_caller]
    #[allow(clippy::must_use_candidate, reason = "called for its side effects")]
    pub fn shell(&self, commands: &str) -> String {
        let ran = self.run(commands);
        assert!(ran.success, "on {}: {commands}\n{}\n{}", self.host.name(), ran.stdout, self.log());
        ran.stdout
    }

    /// Like [`shell`](Self::shell), but panics if the commands succeed.
    #[track_caller]
    #[must_use]
    pub fn fails(&self, commands: &str) -> String {
        let ran = self.run(commands);
        assert!(!ran.success, "on {}: {commands} should fail\n{}", self.host.name(), ran.stdout);
        ran.stdout
    }

    /// Imports an image with busybox. `changes` are options of `docker import`.
    pub fn import_busybox(&self, name: &str, changes: &str) {
        let root = self.dir.join("busybox");
        if !Path::new(&root).exists() {
            install_busybox(&root);
        }
        self.shell(&format!("tar -C {} -c . | docker import {changes} - {name}", root.display()));
    }

    /// See [`Host::import_debian`].
    pub fn import_debian(&self) {
        self.shell(&format!("docker import {} debian:bookworm-slim", debian_archive().display()));
    }
}
