//! Wrappers for system calls that need `unsafe` or are missing in the crates we use.

#![expect(unsafe_code, reason = "all unsafe code of this crate is in this module, with one operation per block")]

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use tokio::io::unix::AsyncFd;

/// Makes this thread create all further files as another user. The thread keeps its capabilities.
pub(crate) fn create_files_as(uid: u32, gid: u32) -> io::Result<()> {
    let header = CapabilityHeader { version: CAPABILITY_VERSION, pid: 0 };
    let mut sets = [CapabilitySets::default(); 2];
    // SAFETY: the header and the sets are valid during the call and have the length that
    // `CAPABILITY_VERSION` requires.
    let read = unsafe { libc::syscall(libc::SYS_capget, &raw const header, sets.as_mut_ptr()) };
    if read < 0 {
        return Err(io::Error::last_os_error());
    }
    // `setfsgid` and `setfsuid` return the previous id and do not report errors.
    nix::unistd::setfsgid(gid.into());
    nix::unistd::setfsuid(uid.into());
    // SAFETY: `header` and `sets` are valid during the call and have the layout that
    // `CAPABILITY_VERSION` requires.
    let written = unsafe { libc::syscall(libc::SYS_capset, &raw const header, sets.as_ptr()) };
    if written < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Closes all file descriptors except the standard streams and `keep`. Afterwards, the process must
/// execute a program or exit, without using or dropping the owners of these descriptors.
pub(crate) fn close_other_fds<'a>(keep: impl Iterator<Item = &'a OwnedFd>) {
    let mut kept: Vec<u32> = keep.map(|fd| fd.as_raw_fd().cast_unsigned()).collect();
    kept.sort_unstable();
    let mut first = 3;
    for fd in kept {
        close_range(first, fd.saturating_sub(1));
        first = fd + 1;
    }
    close_range(first, u32::MAX);
}

fn close_range(first: u32, last: u32) {
    /// The highest descriptor that is closed one by one if `close_range` is not available (before
    /// Linux 5.9).
    const FALLBACK_FD_MAX: u32 = 1023;
    // SAFETY: the call has no pointer arguments, and the closed descriptors are not used again.
    if unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) } < 0 {
        for fd in first..=last.min(FALLBACK_FD_MAX) {
            // SAFETY: the descriptor is not used again.
            unsafe { libc::close(fd.cast_signed()) };
        }
    }
}

/// Forks this process, which must have only one thread.
pub(crate) fn fork() -> nix::Result<nix::unistd::ForkResult> {
    // SAFETY: without other threads, no lock can be held in the child.
    unsafe { nix::unistd::fork() }
}

/// Makes a terminal the controlling terminal of this process, which must lead a session.
pub(crate) fn set_controlling_terminal(terminal: &impl AsFd) -> io::Result<()> {
    // SAFETY: the argument is an integer, not a pointer.
    let result = unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCSCTTY, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Version 3 of the kernel's capability interface, with two words per set.
const CAPABILITY_VERSION: u32 = 0x2008_0522;

#[repr(C)]
struct CapabilityHeader {
    version: u32,
    pid: i32,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct CapabilitySets {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// Reads `CLOCK_BOOTTIME`.
pub(crate) fn time_since_boot() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for a write.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    assert_eq!(result, 0, "Linux has this clock");
    nix::sys::time::TimeSpec::from(time).into()
}

/// Returns a file descriptor that becomes readable when the process exits.
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: `pidfd_open` takes only integers, no pointers.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    let fd = RawFd::try_from(fd).map_err(io::Error::other)?;
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Sends a signal to the process of `pidfd`. Unlike `kill`, this cannot reach another process that
/// has reused the process id.
pub(crate) fn pidfd_signal(pidfd: &OwnedFd, signal: i32) -> io::Result<()> {
    let no_info: *const libc::siginfo_t = std::ptr::null();
    // SAFETY: no memory is passed; the descriptor is open.
    let result = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), signal, no_info, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Registers a file descriptor with Tokio, to wait until it is readable.
pub(crate) fn watch_fd(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the `AsyncFd` owns the descriptor, which therefore stays open while registered.
    unsafe { AsyncFd::register(fd) }.map_err(Into::into)
}

/// Sets a file descriptor to non-blocking mode.
pub(crate) fn set_nonblocking(fd: &OwnedFd) -> io::Result<()> {
    let flags = OFlag::from_bits_truncate(fcntl(fd, FcntlArg::F_GETFL)?);
    fcntl(fd, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(())
}

/// Sets the size of a terminal.
pub(crate) fn set_terminal_size(terminal: &impl AsFd, rows: u16, columns: u16) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the kernel only reads the size, which is valid during the call.
    let result = unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Receives a file descriptor over `socket`. Runtimes send the master side of a terminal in this
/// way.
pub(crate) fn receive_fd(socket: &UnixStream) -> io::Result<OwnedFd> {
    let mut byte = [0; 64];
    let mut space = nix::cmsg_space!([RawFd; 1]);
    let mut parts = [io::IoSliceMut::new(&mut byte)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), flags)?;
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = part
            && let Some(&fd) = fds.first()
        {
            return Ok(inherited_fd(fd));
        }
    }
    Err(io::Error::other("received no file descriptor"))
}

/// Sends a copy of a file descriptor, for [`receive_fd`].
pub(crate) fn send_fd(socket: &UnixStream, fd: &impl AsFd) -> io::Result<()> {
    let fds = [fd.as_fd().as_raw_fd()];
    let rights = [ControlMessage::ScmRights(&fds)];
    sendmsg::<()>(socket.as_raw_fd(), &[io::IoSlice::new(&[0])], &rights, MsgFlags::empty(), None)?;
    Ok(())
}

/// Creates a Unix socket at `path` and listens on it. Works with paths of any length, although the
/// kernel limits addresses to about 100 bytes.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    with_short_path(path, |short| {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        UnixListener::bind(short)
    })
}

/// Connects to a Unix socket at `path`, which may have any length.
pub(crate) fn connect(path: &Path) -> io::Result<UnixStream> {
    with_short_path(path, |short| UnixStream::connect(short))
}

fn with_short_path<T>(path: &Path, act: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path of a socket must have a file name"));
    };
    let dir = File::open(parent)?;
    act(&Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name))
}

/// Restores the default action of the signals that this process may ignore, so that a container does not inherit that.
///
/// Rust ignores SIGPIPE, `nohup` ignores SIGHUP, and `skep daemon &` in a script ignores SIGINT and SIGQUIT. A shell
/// cannot trap a signal that was ignored at its start, so it would miss its stop signal.
pub(crate) fn reset_ignored_signals() {
    // glibc's `posix_spawn` ignores the two signals of its threads, and its `sigaction` refuses to change them.
    const THREAD_SIGNALS: [libc::c_int; 2] = [32, 33];
    const SIGNAL_SET_LEN: usize = 8;
    let default_action = [0_u64; 4];
    for signal in [libc::SIGPIPE, libc::SIGHUP, libc::SIGINT, libc::SIGQUIT].into_iter().chain(THREAD_SIGNALS) {
        // SAFETY: the kernel only reads its `struct sigaction`, which has 32 bytes. All zeros mean `SIG_DFL`.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, &raw const default_action, 0_usize, SIGNAL_SET_LEN) };
    }
}

/// Makes a write to a closed pipe fail, instead of terminating this process.
pub(crate) fn ignore_sigpipe() {
    // SAFETY: `SIG_IGN` installs no signal handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Takes ownership of a file descriptor that this process inherited.
pub(crate) fn inherited_fd(fd: RawFd) -> OwnedFd {
    // SAFETY: `fd` comes from the command line, which this program wrote itself before `exec`, or
    // from a message that passes ownership.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// A compiled seccomp filter.
pub(crate) struct SeccompFilter(Vec<libc::sock_filter>);

impl SeccompFilter {
    /// Parses a BPF program as exported by libseccomp. Returns `None` if it is invalid.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let (instructions, rest) = bytes.as_chunks::<8>();
        // 4096 is the kernel's limit (BPF_MAXINSNS).
        if instructions.is_empty() || instructions.len() > 4096 || !rest.is_empty() {
            return None;
        }
        let instruction = |&[c0, c1, jt, jf, k0, k1, k2, k3]: &[u8; 8]| libc::sock_filter {
            code: u16::from_ne_bytes([c0, c1]),
            jt,
            jf,
            k: u32::from_ne_bytes([k0, k1, k2, k3]),
        };
        Some(Self(instructions.iter().map(instruction).collect()))
    }

    /// Installs the filter for the calling thread and its future children. It cannot be removed.
    /// Requires no-new-privileges or CAP_SYS_ADMIN.
    pub(crate) fn install(&self) -> io::Result<()> {
        let len = u16::try_from(self.0.len()).map_err(io::Error::other)?;
        let program = libc::sock_fprog { len, filter: self.0.as_ptr().cast_mut() };
        // SAFETY: the program and its instructions are valid during the call, and the kernel only
        // reads them.
        let result = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

/// The shortest time slice that the kernel supports.
const SHORT_TIME_SLICE_NANOS: u64 = 100_000;

/// Sets a short CPU time slice for this thread and its future children. With a short time slice,
/// the kernel schedules a thread sooner when many others want to run, but its total share of the
/// CPU stays the same. This suits processes that do little work but have to respond quickly.
///
/// Kernels before 6.12 accept the setting but ignore it.
pub fn set_short_time_slice() -> io::Result<()> {
    set_time_slice(SHORT_TIME_SLICE_NANOS)
}

/// Resets the CPU time slice to the kernel's default.
pub fn reset_time_slice() -> io::Result<()> {
    set_time_slice(0)
}

fn set_time_slice(nanos: u64) -> io::Result<()> {
    // SAFETY: `sched_attr` contains only integers, for which zero is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = u32::try_from(size_of_val(&attributes)).expect("the structure is small");
    // SAFETY: the kernel writes at most `size` bytes, which is the size of the structure. Process
    // id 0 is this thread.
    if unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) } != 0 {
        return Err(io::Error::last_os_error());
    }
    attributes.size = size;
    attributes.sched_runtime = nanos;
    // SAFETY: the kernel only reads `attributes`, which is valid during the call.
    match unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Releases the memory pages with the program's code and constants. The kernel reads pages again
/// from the program's file when they are needed.
///
/// This reduces the memory of processes that mostly sleep. Only pages that were never written are
/// released.
pub fn release_code_pages() -> io::Result<()> {
    let program = fs::read_link("/proc/self/exe")?;
    let smaps = fs::read_to_string("/proc/self/smaps")?;
    for (start, end) in unmodified_mappings(&smaps, &format!(" {}", program.display())) {
        let address = start as *mut libc::c_void;
        // SAFETY: the range is a read-only mapping of the program's file. The advice only disables
        // read-ahead.
        unsafe { libc::madvise(address, end - start, libc::MADV_RANDOM) };
        // SAFETY: the range is an unmodified, read-only mapping of the program's file. Released
        // pages are read again from the file when they are used.
        let release = |advice| unsafe { libc::madvise(address, end - start, advice) } == 0;
        // Only the first advice works on locked code, which is locked again when it next runs. It needs Linux 5.18.
        if !release(libc::MADV_DONTNEED_LOCKED) && !release(libc::MADV_DONTNEED) {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Decides when to return freed heap memory to the kernel. On its own, the allocator only releases memory at the end of
/// the heap, but memory freed after a burst of work is usually in the middle.
///
/// A trim locks the allocator, for longer the larger the heap is. So does asking the allocator how much is free.
#[derive(Debug, Default)]
pub struct HeapTrimmer {
    /// The resident memory in bytes at the previous call, and its lowest value since the last trim.
    previous: usize,
    lowest: usize,
    /// The time of the next periodic trim.
    due: Option<Instant>,
}

/// The growth of the resident memory, in bytes, that does not count as a burst.
const GROWTH_MIN: usize = 2 << 20;
/// The pause after a trim, as a multiple of its duration.
const TRIM_PAUSE_FACTOR: u32 = 10_000;

impl HeapTrimmer {
    /// Trims the heap if that is due. Call this every few seconds.
    pub fn release_to_kernel(&mut self) {
        let start = Instant::now();
        if self.should_trim(resident(), start) {
            release_to_kernel();
            self.record_trim(resident(), start, start.elapsed());
        }
    }

    /// A trim is also due once the memory has grown by a quarter, and has stopped growing.
    fn should_trim(&mut self, resident: usize, now: Instant) -> bool {
        let is_growing = resident > std::mem::replace(&mut self.previous, resident) + GROWTH_MIN;
        self.lowest = self.lowest.min(resident);
        let has_grown = resident > self.lowest + GROWTH_MIN.max(self.lowest / 4);
        self.due.is_none_or(|due| now >= due) || has_grown && !is_growing
    }

    fn record_trim(&mut self, resident: usize, start: Instant, duration: Duration) {
        *self = Self { previous: resident, lowest: resident, due: Some(start + duration * TRIM_PAUSE_FACTOR) };
    }
}

/// Returns the resident memory of this process in bytes, or 0 if it is unknown.
fn resident() -> usize {
    let pages = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = pages.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    pages
        * nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)
            .ok()
            .flatten()
            .map_or(0, |len| len.unsigned_abs() as usize)
}

#[cfg(target_env = "gnu")]
fn release_to_kernel() {
    // SAFETY: `malloc_trim` only releases pages that no allocation uses.
    unsafe { libc::malloc_trim(0) };
}

/// Allocators other than glibc's return freed memory to the kernel themselves.
#[cfg(not(target_env = "gnu"))]
const fn release_to_kernel() {}

/// Parses `smaps`, the text of `/proc/self/smaps`. Returns the start and end address of each
/// mapping of the executable that is read-only and has no modified pages (`Anonymous: 0 kB`).
///
/// `program` is a space followed by the executable's path. The space keeps it from matching the end
/// of a longer path.
fn unmodified_mappings(smaps: &str, program: &str) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    let mut current = None;
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        let first = words.next().unwrap_or_default();
        if let Some((start, end)) = first.split_once('-') {
            let is_read_only = matches!(words.next(), Some("r-xp" | "r--p")) && line.ends_with(program);
            let parse = |text: &str| usize::from_str_radix(text, 16).ok();
            current = parse(start).zip(parse(end)).filter(|_| is_read_only);
        } else if first == "Anonymous:" && words.next() == Some("0") {
            found.extend(current.take());
        }
    }
    found
}

#[must_use]
pub fn host_name() -> String {
    nix::unistd::gethostname().map_or_else(|_| String::new(), |name| name.to_string_lossy().into_owned())
}

/// Returns the host's memory in bytes.
#[must_use]
pub fn memory_total() -> i64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    line.and_then(|line| line.split_whitespace().next()?.parse::<i64>().ok()).unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_time_slice_is_inherited_until_it_is_reset() {
        let slice = || {
            let stats = fs::read_to_string("/proc/thread-self/sched").unwrap_or_default();
            let line = stats.lines().find_map(|line| line.strip_prefix("se.slice"));
            line.map(|line| line.trim_start_matches([' ', ':']).to_owned())
        };
        std::thread::spawn(move || {
            let before = slice();
            set_short_time_slice().unwrap();
            // Older kernels do not report time slices or do not support setting them.
            if let Some(short) = slice().filter(|_| before != slice()) {
                assert_eq!(short, SHORT_TIME_SLICE_NANOS.to_string());
            }
            assert_eq!(std::thread::spawn(slice).join().unwrap(), slice());
            reset_time_slice().unwrap();
            assert_eq!(slice(), before);
        })
        .join()
        .unwrap();
    }

    #[test]
    #[cfg(target_env = "gnu")]
    fn memory_freed_in_the_middle_of_the_heap_is_returned() {
        const BLOCK: usize = 2048;
        let blocks: Vec<Vec<u8>> = (0..(64 << 20) / BLOCK).map(|_| vec![1; BLOCK]).collect();
        // Keep every hundredth block, including the last one.
        let retained: Vec<_> = blocks.into_iter().rev().step_by(100).collect();
        let before = resident();
        HeapTrimmer::default().release_to_kernel();
        assert!(resident() + (32 << 20) < before, "{before} bytes before, {} now", resident());
        drop(retained);
    }

    #[test]
    fn large_heap_is_only_trimmed_after_a_burst_or_a_long_time() {
        let (mut trimmer, start) = (HeapTrimmer::default(), Instant::now());
        trimmer.record_trim(1000 << 20, start, Duration::from_millis(180));
        let samples = [(10, 1010), (20, 1010), (30, 1200), (40, 1200), (50, 1400), (60, 1401)];
        let trims = samples.map(|(second, mib)| trimmer.should_trim(mib << 20, start + Duration::from_secs(second)));
        assert_eq!(trims, [false, false, false, false, false, true]);

        trimmer.record_trim(1000 << 20, start, Duration::from_millis(180));
        let trims = [1799, 1800].map(|second| trimmer.should_trim(1000 << 20, start + Duration::from_secs(second)));
        assert_eq!(trims, [false, true]);
    }

    #[test]
    fn only_unmodified_pages_of_the_program_are_released() {
        let smaps = "\
            00400000-00500000 r--p 00000000 fe:00 1    /bin/skep\nSize: 1 kB\nAnonymous:             0 kB\n\
            00500000-00600000 r-xp 00000000 fe:00 1    /bin/skep\nAnonymous:             0 kB\n\
            00600000-00700000 r--p 00000000 fe:00 1    /bin/skep\nAnonymous:            12 kB\n\
            00700000-00800000 rw-p 00000000 fe:00 1    /bin/skep\nAnonymous:             0 kB\n\
            00800000-00900000 r-xp 00000000 fe:00 1    /lib/libc.so\nAnonymous:             0 kB\n";
        assert_eq!(unmodified_mappings(smaps, " /bin/skep"), [(0x0040_0000, 0x0050_0000), (0x0050_0000, 0x0060_0000)]);
        release_code_pages().unwrap();
        release_code_pages().unwrap();
    }

    #[test]
    fn locked_code_is_released_too() {
        if skep_test_support::is_root() {
            skep_process::helper::keep_code_in_memory().unwrap();
            release_code_pages().unwrap();
        }
    }
}
