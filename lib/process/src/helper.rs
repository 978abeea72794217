//! Starts helper processes, such as shims and archivers, from the daemon's own binary. Also
//! contains the helper that creates namespaces.
//!
//! A container could open the binary through a helper's `/proc/PID/exe`, and overwrite it later (CVE-2019-5736). So
//! helpers start from a detached, read-only mount, which nobody can remount. A sealed copy would cost memory and time
//! for each container, a bind mount would stay behind after a crash, and libcontainer sets the dumpable flag again.
//! `ps` shows `/` as a helper's executable: find helpers by their command line.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{Gid, Uid};
use skep_host_files::bind;
use tokio::process::Command;

/// The binary from which helper processes are started. Containers can briefly see some helpers, and
/// could overwrite the binary through `/proc/PID/exe` (CVE-2019-5736). Helpers are therefore
/// started from a read-only mount of it.
#[derive(Debug)]
pub struct HelperProgram {
    path: PathBuf,
    /// The read-only mount of the binary. `None` on kernels before 5.12, which cannot create this
    /// mount.
    read_only_mount: Option<OwnedFd>,
}

impl HelperProgram {
    #[must_use]
    pub fn new(path: &Path) -> Self {
        let read_only_mount = bind::open_program_read_only(path);
        if let Err(error) = &read_only_mount {
            tracing::warn!(%error, "cannot protect this program's binary from containers: this requires Linux 5.12 or newer");
        }
        Self { path: path.to_owned(), read_only_mount: read_only_mount.ok() }
    }

    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = match &self.read_only_mount {
            // `mount_fd` is closed on exec, so the helper does not inherit it.
            Some(mount_fd) => Command::new(format!("/proc/self/fd/{}", mount_fd.as_raw_fd())),
            None => Command::new(&self.path),
        };
        command.arg0("skep");
        command
    }
}

/// Keeps the parts of the binary in memory that this process has used or will use. Needs root.
///
/// Before the kernel kills a process for lack of memory, it drops all cached files, including the code of running programs.
/// Those then stall for as long as the shortage lasts: the daemon would miss its heartbeats, and its tasks lose their leases.
pub fn keep_code_in_memory() -> io::Result<()> {
    // See proc_pid_maps(5). The binary is static, so it is the only file that is mapped at the start.
    for line in fs::read_to_string("/proc/self/maps")?.lines() {
        let fields = Vec::from_iter(line.split_whitespace());
        let [range, "r--p" | "r-xp", _offset, _device, inode, ..] = fields[..] else { continue };
        let parse = |text| usize::from_str_radix(text, 16).ok();
        let Some((start, end)) = range.split_once('-').and_then(|(start, end)| parse(start).zip(parse(end))) else {
            continue;
        };
        #[allow(unsafe_code, reason = "nix has no mlock2")]
        // SAFETY: the call neither reads nor changes the memory in the range.
        if inode != "0" && unsafe { libc::mlock2(start as *const libc::c_void, end - start, libc::MLOCK_ONFAULT) } != 0
        {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// The kind of a namespace to create.
#[derive(Clone, Copy, Debug)]
pub enum NamespaceKind<'a> {
    User,
    /// A network namespace that belongs to the user namespace at this path.
    Network(&'a Path),
}

/// Creates a network namespace that belongs to a user namespace, and pins it to the path `pin`.
pub fn pin_network(helper: &HelperProgram, user_namespace: &Path, pin: &Path) -> io::Result<()> {
    pin_namespace(helper, NamespaceKind::Network(user_namespace), pin, |_| Ok(()))
}

/// Creates a namespace in a helper process, because a multi-threaded program cannot do so itself,
/// and pins it to the path `pin`.
pub fn pin_namespace(
    helper: &HelperProgram,
    kind: NamespaceKind<'_>,
    pin: &Path,
    set_up: impl FnOnce(u32) -> io::Result<()>,
) -> io::Result<()> {
    let mut command = helper.command();
    command.arg("hold-namespace");
    let name = match kind {
        NamespaceKind::User => "user",
        NamespaceKind::Network(owner) => {
            command.arg(owner);
            "net"
        }
    };
    let command = command.as_std_mut();
    let mut holder =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).current_dir("/").spawn()?;
    let pinned = wait_until_ready(&mut holder).and_then(|()| {
        set_up(holder.id())?;
        File::create(pin)?;
        let source = format!("/proc/{}/ns/{name}", holder.id());
        mount(Some(source.as_str()), pin, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        Ok(())
    });
    // The helper exits when its standard input is closed.
    drop(holder.stdin.take());
    holder.wait()?;
    pinned
}

fn wait_until_ready(holder: &mut Child) -> io::Result<()> {
    let ready = holder.stdout.as_mut().map_or(Ok(0), |stdout| stdout.read(&mut [0]))?;
    if ready == 1 {
        return Ok(());
    }
    let mut message = String::new();
    if let Some(stderr) = &mut holder.stderr {
        stderr.read_to_string(&mut message)?;
    }
    Err(io::Error::other(format!("cannot create a namespace: {}", message.trim())))
}

/// Runs `skep hold-namespace [OWNER]`: creates a user namespace, or a network namespace that
/// belongs to the user namespace OWNER, and keeps it alive until standard input is closed.
pub fn hold_namespace_main(owner: Option<&Path>) -> i32 {
    let holder = create_namespace(owner).and_then(|()| {
        io::stdout().write_all(b"\n")?;
        io::stdout().flush()?;
        io::copy(&mut io::stdin(), &mut io::sink())
    });
    match holder {
        Ok(_) => 0,
        Err(error) => {
            eprintln!("{error}");
            1
        }
    }
}

fn create_namespace(owner: Option<&Path>) -> io::Result<()> {
    let Some(owner) = owner else { return Ok(unshare(CloneFlags::CLONE_NEWUSER)?) };
    enter_user_namespace(&File::open(owner)?)?;
    unshare(CloneFlags::CLONE_NEWNET)?;
    // IPv6 is disabled by default, as in other containers. The file does not exist if the kernel
    // does not support IPv6.
    let _ = fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1");
    Ok(())
}

/// Enters a user namespace as root. The process must be single-threaded.
pub fn enter_user_namespace(namespace: &File) -> io::Result<()> {
    setns(namespace.as_fd(), CloneFlags::CLONE_NEWUSER)?;
    nix::unistd::setgroups(&[])?;
    let (uid, gid) = (Uid::from_raw(0), Gid::from_raw(0));
    nix::unistd::setresgid(gid, gid, gid)?;
    nix::unistd::setresuid(uid, uid, uid)?;
    Ok(())
}
