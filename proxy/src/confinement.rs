//! Takes all rights from the proxy process that it does not need.
//!
//! Afterwards, it can use its listeners and connect to tasks. It cannot open a file, start a
//! program, or reach another process.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use libseccomp::error::SeccompError;
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Gid, Uid, chdir, chroot, setgroups, setresgid, setresuid};

use crate::log;

/// The ID of the user and the group `nobody`.
const NOBODY: u32 = 65534;
/// The directory that becomes the root of the process.
const EMPTY_DIR: &str = "empty";
const OPEN_FILES: u64 = 1 << 18;
/// The `ioctl` that makes a socket non-blocking.
const FIONBIO: i32 = libc::FIONBIO as i32;

/// The system calls that are allowed with any arguments. Some exist on only one architecture.
const SYSTEM_CALLS: &str = "\
    read readv write writev close fcntl ftruncate \
    accept4 listen recvfrom recvmsg shutdown socketpair getsockname getpeername getsockopt \
    epoll_create1 epoll_ctl epoll_wait epoll_pwait epoll_pwait2 eventfd2 poll ppoll \
    brk madvise mremap munmap \
    futex rseq set_robust_list sched_getaffinity sched_yield getpid gettid exit exit_group \
    rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack restart_syscall \
    clock_gettime clock_nanosleep gettimeofday nanosleep time getrandom";

/// Raises the limit for open files as far as needed and possible, and returns it.
pub(crate) fn raise_open_files() -> io::Result<u64> {
    if setrlimit(Resource::RLIMIT_NOFILE, OPEN_FILES, OPEN_FILES).is_ok() {
        return Ok(OPEN_FILES);
    }
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    Ok(hard)
}

/// Closes the descriptors that the daemon has inherited and passed on. Call this before opening any.
pub(crate) fn close_inherited_files() -> io::Result<()> {
    let entries = std::fs::read_dir("/proc/self/fd")?.flatten();
    let open: Vec<i32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for descriptor in open.into_iter().filter(|&descriptor| descriptor > libc::STDERR_FILENO) {
        // This fails for the descriptor of the directory, which is already closed.
        let _ = nix::unistd::close(descriptor);
    }
    Ok(())
}

/// Confines this process. It must run as root, and have only one thread.
pub(crate) fn confine(dir: &Path, netns: &Path) -> io::Result<()> {
    let step = |action: &str, result: io::Result<()>| {
        result.map_err(|error| io::Error::other(format!("cannot {action}: {error}")))
    };
    step("limit the size of the log", limit_log())?;
    step("enter the network namespace", File::open(netns).and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNET)?)))?;
    step("enter an empty root directory", enter_empty_root(&dir.join(EMPTY_DIR)))?;
    step("give up root privileges", become_nobody())?;
    step("install the seccomp filter", restrict_system_calls().map_err(io::Error::other))
}

fn limit_log() -> io::Result<()> {
    // A write to a full log then fails instead of killing the process.
    SigSet::from(Signal::SIGXFSZ).thread_block()?;
    Ok(setrlimit(Resource::RLIMIT_FSIZE, log::LEN_MAX, log::LEN_MAX)?)
}

fn enter_empty_root(root: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o555).create(root)?;
    chroot(root)?;
    Ok(chdir("/")?)
}

fn become_nobody() -> io::Result<()> {
    let uid = Uid::from_raw(NOBODY);
    let gid = Gid::from_raw(NOBODY);
    let root = Uid::from_raw(0);
    setgroups(&[])?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    // The change of user clears all capabilities, unless the process has inherited special securebits.
    if setresuid(root, root, root).is_ok() {
        return Err(io::Error::other("the process has kept its capabilities"));
    }
    prctl::set_dumpable(false)?;
    Ok(prctl::set_no_new_privs()?)
}

/// Makes all other system calls fail with `ENOSYS`. glibc then falls back from `clone3`, whose flags
/// a filter cannot read, to `clone`.
fn restrict_system_calls() -> Result<(), SeccompError> {
    let equals = |index, value: u64| ScmpArgCompare::new(index, ScmpCompareOp::Equal, value);
    let masked = |index, mask: i32, value: i32| {
        ScmpArgCompare::new(index, ScmpCompareOp::MaskedEqual(mask.unsigned_abs().into()), value.unsigned_abs().into())
    };
    let is = |index, value: i32| masked(index, i32::MAX, value);
    let conditional = [
        ("mmap", vec![masked(2, libc::PROT_EXEC, 0)]),
        ("mprotect", vec![masked(2, libc::PROT_EXEC, 0)]),
        ("clone", vec![masked(0, libc::CLONE_THREAD, libc::CLONE_THREAD)]),
        ("tgkill", vec![equals(0, std::process::id().into())]),
        ("prctl", vec![is(0, libc::PR_SET_NAME)]),
        ("ioctl", vec![is(1, FIONBIO)]),
        ("socket", vec![is(0, libc::AF_INET), masked(1, 0xf, libc::SOCK_STREAM), is(2, 0)]),
        // Client sockets belong to the host's network namespace, so an attacker could reconnect one to
        // reach the host. They are IPv6 sockets if the kernel has IPv6. Allow only IPv4 addresses.
        ("connect", vec![equals(2, size_of::<libc::sockaddr_in>() as u64)]),
        // Refuse IPv6 options: `IPV6_ADDRFORM` would turn a client socket into an IPv4 socket.
        ("setsockopt", vec![is(1, libc::SOL_SOCKET)]),
        ("setsockopt", vec![is(1, libc::IPPROTO_TCP)]),
        ("sendto", vec![masked(3, libc::MSG_FASTOPEN, 0)]),
        ("sendmsg", vec![masked(2, libc::MSG_FASTOPEN, 0)]),
    ];
    let mut filter = ScmpFilterContext::new(ScmpAction::Errno(libc::ENOSYS))?;
    for (name, conditions) in SYSTEM_CALLS.split_whitespace().map(|name| (name, Vec::new())).chain(conditional) {
        // An old libseccomp does not know the newest calls. Their users fall back to older ones.
        if let Ok(call) = ScmpSyscall::from_name(name) {
            filter.add_rule_conditional(ScmpAction::Allow, call, &conditions)?;
        }
    }
    filter.load()
}
