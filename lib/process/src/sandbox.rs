//! Confines the current process to a few directories, without the rights of root.
//!
//! This is for trusted programs that read untrusted files, and follow the paths and links in them.

use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, chroot, setgroups, setresgid, setresuid};
use serde::{Deserialize, Serialize};

/// The user and group ID of a confined process. Neither Debian nor systemd gives it to an account.
pub const ID: u32 = 60_600;
/// The home directory of that user.
pub const HOME: &str = "/home";
/// The most memory that a process can allocate, in bytes.
const MEMORY_MAX: u64 = 2 << 30;

/// The files that installed programs need to start, to resolve names, and to verify servers.
const SYSTEM_PATHS: [&str; 17] = [
    "/bin",
    "/dev/null",
    "/dev/urandom",
    "/etc/alternatives",
    "/etc/ca-certificates",
    "/etc/crypto-policies",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/nsswitch.conf",
    "/etc/pki",
    "/etc/resolv.conf",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/etc/ssl/openssl.cnf",
    "/lib",
    "/lib64",
    "/usr",
];

/// Everything that a process can still reach after [`enter`](Self::enter).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sandbox {
    /// An existing directory, on which the new root is mounted. Other processes do not see that mount.
    pub mount_point: PathBuf,
    /// Files and directories of the host, each followed by its path in the sandbox.
    pub paths: Vec<(PathBuf, PathBuf)>,
    /// Whether the process also gets the installed programs and the network.
    pub runs_programs: bool,
    /// The working directory, as a path in the sandbox.
    pub current_dir: PathBuf,
}

impl Sandbox {
    /// Confines this process for good. It must run as root, and have only one thread. It is killed when its parent ends.
    pub fn enter(&self) -> io::Result<()> {
        // If the host runs out of memory, this process is the first to be killed.
        fs::write("/proc/self/oom_score_adj", "1000")?;
        setrlimit(Resource::RLIMIT_DATA, MEMORY_MAX, MEMORY_MAX)?;
        setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
        umask(Mode::from_bits_truncate(0o022));

        let network = if self.runs_programs { CloneFlags::empty() } else { CloneFlags::CLONE_NEWNET };
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWIPC | network)?;
        self.mount_root()?;
        chroot(&self.mount_point)?;
        std::env::set_current_dir("/")?;

        let (uid, gid) = (Uid::from_raw(ID), Gid::from_raw(ID));
        setgroups(&[])?;
        setresgid(gid, gid, gid)?;
        setresuid(uid, uid, uid)?;
        prctl::set_no_new_privs()?;
        // A change of the user ID resets this setting, so it comes last.
        prctl::set_pdeathsig(Signal::SIGKILL)?;

        let dir = self.current_dir.display();
        let named = |error: io::Error| io::Error::new(error.kind(), format!("cannot enter {dir}: {error}"));
        std::env::set_current_dir(&self.current_dir).map_err(named)
    }

    fn mount_root(&self) -> io::Result<()> {
        const NONE: Option<&str> = None;
        let root = &self.mount_point;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
        mount(Some("tmpfs"), root, Some("tmpfs"), MsFlags::MS_NOSUID, Some("size=16m,mode=755"))?;

        // ssh refuses to run for a user without an account.
        fs::create_dir(root.join("etc"))?;
        fs::write(root.join("etc/passwd"), format!("sandbox:x:{ID}:{ID}::{HOME}:/bin/sh\n"))?;
        fs::create_dir(root.join("tmp"))?;
        std::os::unix::fs::chown(root.join("tmp"), Some(ID), Some(ID))?;

        let system = SYSTEM_PATHS.iter().map(Path::new).filter(|path| self.runs_programs && path.exists());
        let own = self.paths.iter().map(|(source, target)| (source.as_path(), target.as_path()));
        for (source, target) in system.map(|path| (path, path)).chain(own) {
            let target = root.join(target.trim_prefix("/"));
            if source.is_dir() {
                fs::create_dir_all(&target)?;
            } else {
                fs::create_dir_all(target.parent().unwrap_or(root))?;
                fs::write(&target, "")?;
            }
            mount(Some(source), &target, NONE, MsFlags::MS_BIND, NONE)?;
        }
        Ok(())
    }
}
