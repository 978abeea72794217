//! The shim: a process that starts and supervises one container.
//!
//! `skep shim DIR` reads `DIR/shim.json`, creates the container with libcontainer or an external
//! runtime, starts the container, and reports the result in one line on standard output. The shim
//! then uses `exec` to become `skep shim-watch …`, which needs far less memory and is still the
//! container's parent. This watcher copies the container's output. When the container's first
//! process has exited, the watcher writes `DIR/exit.json` and exits.

use std::ffi::CString;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::oci_spec::runtime::LinuxResources;
use libcontainer::syscall::syscall::SyscallType;
use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, pipe2, setsid};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_host_files::bind::{self, Bind, MountRecursion};
use skep_host_files::disk;
use skep_log_archive::Destination;
use skep_log_drivers::LogWriter;
use skep_log_drivers::config::LogConfig;
use skep_log_drivers::forward::ContainerMetadata;
use skep_model::with_causes;

use crate::container::cgroup::{Cgroup, has_cgroups_v2};
use crate::container::exec_process::ExecProcess;
use crate::container::oom::{OomKillDetector, with_own_oom_score};
use crate::container::program::{CODE_NOT_EXECUTABLE, ProgramError};
use crate::container::runtime::{self, ExternalRuntime, RuntimeCli, RuntimeStdio};
use crate::container::runtime_errors::RuntimeErrorLog;
use crate::container::small_namespace::SmallNamespace;
use crate::container::spec::MOUNT_ERRORS;
use crate::container::starter::{ProcessPrivileges, ProgramExecutor};
use crate::container::state::ExitRecord;
use crate::container::streams::{StdioFds, StdioRelay, now};
use crate::container::{devices, lease};
use crate::sys;

pub(crate) const EXIT: &str = "exit.json";
/// The number of bytes that are read of a process's error report. A tracer in the container could write without an end.
const REPORT_LEN_MAX: u64 = 1 << 20;

/// The configuration of a shim, written by the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ShimConfig {
    pub(crate) id: String,
    /// The directory where the runtime stores the state of all containers.
    pub(crate) root: PathBuf,
    /// The directory that contains `config.json`.
    pub(crate) bundle: PathBuf,
    /// The external OCI runtime that runs the container. `None` selects libcontainer.
    pub(crate) runtime: Option<ExternalRuntime>,
    pub(crate) log: LogConfig,
    pub(crate) log_path: PathBuf,
    pub(crate) log_subject: ContainerMetadata,
    pub(crate) log_archive: Option<Destination>,
    /// The container's directory for state that is not needed after a restart of the host.
    pub(crate) run_dir: PathBuf,
    pub(crate) stdio: Stdio,
    /// The file with the precompiled seccomp filter. `None` if the container has no filter, or if
    /// its filter is only compiled when the container starts.
    pub(crate) filter: Option<PathBuf>,
    pub(crate) privileges: Option<ProcessPrivileges>,
    /// The container's cgroup and its resource limits. `None` unless systemd manages the cgroup.
    /// The shim creates the scope, and sets these limits before the container's program starts.
    pub(crate) systemd_cgroup: Option<(Cgroup, LinuxResources)>,
    /// The cgroup file with the number of out-of-memory kills.
    pub(crate) oom_file: PathBuf,
    /// The host user id that owns the pipes of the standard streams. It is the id of the program's
    /// user, so that the program can open `/dev/stdout`. `None` leaves the owner unchanged.
    pub(crate) owner: Option<u32>,
    pub(crate) needs_lease: bool,
    /// The mount namespace in which to call libcontainer. `None` selects the host's.
    pub(crate) namespace: Option<SmallNamespace>,
}

/// The shim's response to the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ShimResponse {
    Started {
        pid: i32,
    },
    Failed {
        reason: String,
        /// The exit code to report, such as 127, if the program itself could not be executed.
        /// `None` if the start failed for another reason.
        code: Option<i32>,
    },
}

/// The reason why a process could not be started.
struct StartFailure {
    reason: String,
    code: Option<i32>,
}

impl From<String> for StartFailure {
    fn from(reason: String) -> Self {
        Self { reason, code: None }
    }
}

impl From<ProgramError> for StartFailure {
    fn from(ProgramError { reason, code }: ProgramError) -> Self {
        Self { reason, code: Some(code) }
    }
}

impl StartFailure {
    /// Returns the [`ProgramError`] in the pipe `errors`, or libcontainer's `reason` if the pipe is
    /// empty.
    fn from_libcontainer(reason: String, errors: &OwnedFd) -> Self {
        // Do not block: a child process of libcontainer may still hold the pipe's write end.
        let pipe = fcntl(errors, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).ok().and_then(|_| errors.try_clone().ok());
        let read =
            |pipe| ProgramError::deserialize(&mut serde_json::Deserializer::from_reader(fs::File::from(pipe))).ok();
        pipe.and_then(read).map_or_else(|| reason.into(), Self::from)
    }

    /// Converts the error message of an external runtime. `spec_file` contains the OCI runtime
    /// spec, or only its `process` part.
    fn from_external_runtime(message: String, spec_file: &Path) -> Self {
        let spec: Value = read_json(spec_file).unwrap_or_default();
        let program = spec.get("process").unwrap_or(&spec)["args"][0].as_str();
        program
            .and_then(|program| runtime::parse_program_error(&message, program))
            .map_or_else(|| message.into(), Self::from)
    }
}

/// Runs `skep shim DIR`. Only returns on failure.
pub fn shim_main(dir: &Path) -> i32 {
    let StartFailure { reason, code } = match start(dir) {
        Ok(never) => match never {},
        Err(failure) => failure,
    };
    send_response(&ShimResponse::Failed { reason, code });
    1
}

fn send_response(response: &ShimResponse) {
    let mut line = serde_json::to_vec(response).expect("a response is always valid JSON");
    line.push(b'\n');
    // Ignore errors: the write fails if the daemon has exited, and a restarted daemon reads the
    // container's state from disk instead.
    let _ = io::stdout().write_all(&line);
}

fn start(dir: &Path) -> Result<!, StartFailure> {
    leave_directory()?;
    let config: ShimConfig = read_json(&dir.join("shim.json"))?;
    // Start a new process session (`setsid`), to detach from the daemon's. The call fails if this
    // process already leads a session, which is fine.
    let _ = setsid();
    if config.needs_lease {
        lease::check_before_start(&config.run_dir)?;
    }
    let stdio = ContainerStdio::new(config.stdio, dir, config.owner)?;
    sys::reset_ignored_signals();
    let result = match &config.runtime {
        None => create_container(&config, &stdio),
        Some(runtime) => {
            let runner = RuntimeCli { runtime, root: &config.root };
            become_subreaper()
                .and_then(|()| stdio.run_external(|streams| runner.run(&config.id, &config.bundle, dir, streams)))
                .map(Pid::from_raw)
                .map_err(|message| StartFailure::from_external_runtime(message, &config.bundle.join("config.json")))
        }
    };
    sys::ignore_sigpipe();
    let pid = result?;
    let fds = stdio.finish()?;
    send_response(&ShimResponse::Started { pid: pid.as_raw() });
    become_watcher(dir, pid, &fds)?
}

/// Leaves the daemon's working directory, whose file system could otherwise not be unmounted.
fn leave_directory() -> Result<(), String> {
    std::env::set_current_dir("/").map_err(|error| format!("cannot change to the root directory: {error}"))
}

/// The way a process's stdin, stdout and stderr are connected: to pipes or to a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stdio {
    /// Pipes for output, and one for input if `open_stdin` is set.
    Pipes { open_stdin: bool },
    /// One terminal for input and output.
    Terminal,
}

/// The shim's and the container's ends of the standard streams of a process that is about to start.
enum ContainerStdio {
    Pipes {
        shim_fds: StdioFds,
        stdin: OwnedFd,
        stdout: OwnedFd,
        stderr: OwnedFd,
    },
    /// The runtime creates the terminal in the container and sends its master side over a socket.
    Terminal {
        listener: UnixListener,
        path: PathBuf,
    },
}

impl ContainerStdio {
    fn new(stdio: Stdio, dir: &Path, owner: Option<u32>) -> Result<Self, String> {
        let text = |error: nix::Error| error.to_string();
        if stdio == Stdio::Terminal {
            let path = dir.join("console.sock");
            let listener =
                sys::listen(&path).map_err(|error| format!("cannot create the terminal's socket: {error}"))?;
            return Ok(Self::Terminal { listener, path });
        }
        let (out_read, stdout) = pipe2(OFlag::O_CLOEXEC).map_err(text)?;
        let (err_read, stderr) = pipe2(OFlag::O_CLOEXEC).map_err(text)?;
        let (stdin, input) = if stdio == (Stdio::Pipes { open_stdin: true }) {
            let (stdin, input) = pipe2(OFlag::O_CLOEXEC).map_err(text)?;
            (stdin, Some(input))
        } else {
            (empty_input().map_err(|error| format!("cannot open /dev/null: {error}"))?, None)
        };
        let pipes = [Some(&stdout), Some(&stderr), input.as_ref()];
        for pipe in pipes.into_iter().flatten() {
            std::os::unix::fs::fchown(pipe, owner, None).map_err(|error| error.to_string())?;
        }
        let shim_fds = StdioFds { outputs: [Some(out_read), Some(err_read)], input, terminal: false };
        Ok(Self::Pipes { shim_fds, stdin, stdout, stderr })
    }

    /// Passes the container's side of the standard streams to libcontainer.
    fn connect(&self, builder: ContainerBuilder) -> Result<ContainerBuilder, String> {
        let copy = |fd: &OwnedFd| fd.try_clone().map_err(|error| error.to_string());
        Ok(match self {
            Self::Pipes { stdin, stdout, stderr, .. } => {
                builder.with_stdin(copy(stdin)?).with_stdout(copy(stdout)?).with_stderr(copy(stderr)?)
            }
            Self::Terminal { path, .. } => builder.with_console_socket(Some(path)),
        })
    }

    /// Runs an external runtime with the container's side of the standard streams.
    fn run_external<T>(&self, run: impl FnOnce(&RuntimeStdio<'_>) -> Result<T, String>) -> Result<T, String> {
        match self {
            Self::Pipes { stdin, stdout, stderr, .. } => run(&RuntimeStdio::Pipes([stdin, stdout, stderr])),
            // Socket paths are limited to 107 bytes, so refer to the console socket's directory by its short `/proc/PID/fd`
            // path. Only open it here: libcontainer's children would inherit it, and with it a way to the host's files.
            Self::Terminal { path, .. } => {
                let dir = fs::File::open(path.parent().unwrap_or(path))
                    .map_err(|error| format!("cannot open the terminal's directory: {error}"))?;
                let here = format!("/proc/{}/fd/{}", std::process::id(), dir.as_raw_fd());
                run(&RuntimeStdio::Terminal(Path::new(&here).join(path.file_name().unwrap_or_default())))
            }
        }
    }

    /// Returns the shim's side of the standard streams. Call this after the process has started.
    fn finish(self) -> Result<StdioFds, String> {
        match self {
            Self::Pipes { shim_fds, .. } => Ok(shim_fds),
            Self::Terminal { listener, path, .. } => {
                let text = |error: io::Error| format!("cannot receive the terminal from the OCI runtime: {error}");
                let (socket, _) = listener.accept().map_err(text)?;
                let terminal = sys::receive_fd(&socket).map_err(text)?;
                // Ignore errors: a leftover console socket is removed together with the container.
                let _ = fs::remove_file(path);
                let input = Some(terminal.try_clone().map_err(text)?);
                Ok(StdioFds { outputs: [Some(terminal), None], input, terminal: true })
            }
        }
    }
}

/// Opens `/dev/null` through a read-only mount. Otherwise, a process could change the owner and
/// mode of the host's `/dev/null` through its standard input.
fn empty_input() -> io::Result<OwnedFd> {
    let depth = MountRecursion::NonRecursive;
    let options = Bind { depth, read_only: Some(depth), propagation: (libc::MS_PRIVATE, depth) };
    match bind::detached_bind(Path::new("/dev/null"), options) {
        Ok(mount) => Ok(fs::File::open(format!("/proc/self/fd/{}", mount.as_raw_fd()))?.into()),
        // A detached read-only mount needs Linux 5.12. On older kernels, use a pipe without a
        // writer, which also reads as empty.
        Err(_) => Ok(io::pipe()?.0.into()),
    }
}

/// Makes this process the parent of orphaned descendants. An external runtime exits after the
/// start, and the container's first process then becomes a child of this process.
fn become_subreaper() -> Result<(), String> {
    nix::sys::prctl::set_child_subreaper(true).map_err(|error| error.to_string())
}

/// Reads and deletes the error file of the mount hook, if the file exists. Its message is more
/// specific than the runtime's error.
fn take_mount_errors(bundle: &Path) -> Option<String> {
    let path = bundle.join(MOUNT_ERRORS);
    let errors = fs::read_to_string(&path).ok()?;
    drop(fs::remove_file(path));
    Some(errors)
}

/// Waits until the container's process has executed its program. If it could not, returns the error
/// that the process wrote to the pipe `errors`.
fn await_program(errors: OwnedFd) -> Result<(), StartFailure> {
    let mut text = Vec::new();
    // Reading blocks until the container's process calls `exec` or exits: both close the pipe's
    // write end, which has `O_CLOEXEC`.
    fs::File::from(errors).take(REPORT_LEN_MAX).read_to_end(&mut text).map_err(|error| error.to_string())?;
    match serde_json::from_slice::<ProgramError>(&text) {
        Ok(error) => Err(error.into()),
        Err(_) => Ok(()),
    }
}

fn create_container(config: &ShimConfig, stdio: &ContainerStdio) -> Result<Pid, StartFailure> {
    // With cgroups v1, libcontainer fails if another container creates the parent of its cgroup at the same moment.
    if let Some(parent) = config.oom_file.ancestors().nth(2).filter(|_| !has_cgroups_v2()) {
        // It reports any other error itself.
        let _ = fs::create_dir_all(parent);
    }
    let logged = RuntimeErrorLog::collect().map_err(|error| error.to_string())?;
    let fail = |error: libcontainer::error::LibcontainerError| match logged.first() {
        Some(cause) => format!("{}: {cause}", with_causes(&error)),
        None => with_causes(&error),
    };
    let (errors, report) = pipe2(OFlag::O_CLOEXEC).map_err(|error| error.to_string())?;
    let builder = ContainerBuilder::new(config.id.clone(), SyscallType::default())
        .with_root_path(&config.root)
        .map_err(fail)?
        .with_executor(ProgramExecutor::new(config.filter.as_deref(), config.privileges.clone(), report)?);
    let builder = stdio.connect(builder)?.as_init(&config.bundle).with_systemd(false).with_detach(true);
    let build = || with_own_oom_score(|| builder.build());
    let build_in_namespace = || match &config.namespace {
        Some(namespace) => {
            namespace.run(build).map_err(|error| format!("cannot return to the host's mount namespace: {error}"))
        }
        None => Ok(build()),
    };
    let built = match &config.systemd_cgroup {
        Some((cgroup, _)) => cgroup
            .with_scope(build_in_namespace)
            .map_err(|error| format!("cannot create a scope of systemd: {error}"))??,
        None => build_in_namespace()?,
    };
    let (mut container, _) = built
        .map_err(|error| take_mount_errors(&config.bundle).unwrap_or_else(|| fail(error)))
        .map_err(|reason| StartFailure::from_libcontainer(reason, &errors))?;
    let pid = container.pid().ok_or_else(|| "the container has no process".to_owned());
    let started = pid.map_err(StartFailure::from).and_then(|pid| {
        devices::confine(&config.bundle.join("config.json"), pid.as_raw())
            .map_err(|error| format!("cannot restrict access to the host's devices: {error}"))?;
        if let Some((cgroup, limits)) = &config.systemd_cgroup {
            let limited = cgroup.limit(&config.id, limits);
            limited.map_err(|error| format!("cannot set the resource limits: {}", with_causes(&error)))?;
        }
        container.start().map_err(fail)?;
        await_program(errors)?;
        Ok(Pid::from_raw(pid.as_raw()))
    });
    if started.is_err() {
        // Remove the state of a container that never ran.
        let _ = container.delete(true);
    }
    started
}

/// Replaces this process with `skep shim-watch`. The new program inherits standard input, which is
/// the socket on which clients attach.
fn become_watcher(dir: &Path, pid: Pid, fds: &StdioFds) -> Result<!, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let null = fs::OpenOptions::new().write(true).open("/dev/null").map_err(|error| text(&error))?;
    nix::unistd::dup2_stdout(&null).map_err(|error| text(&error))?;
    let mut args = vec!["skep-shim".to_owned(), "shim-watch".to_owned(), dir.display().to_string(), pid.to_string()];
    let [out, err] = &fds.outputs;
    for fd in [out, err, &fds.input] {
        if let Some(fd) = fd {
            fcntl(fd, FcntlArg::F_SETFD(FdFlag::empty())).map_err(|error| text(&error))?;
        }
        args.push(fd.as_ref().map_or(-1, OwnedFd::as_raw_fd).to_string());
    }
    let args: Vec<CString> = args.into_iter().map(|arg| CString::new(arg).expect("no NUL in a path")).collect();
    nix::unistd::execv(c"/proc/self/exe", &args).map_err(|error| text(&error))
}

/// Runs `skep shim-watch DIR PID OUT ERR IN`. OUT, ERR and IN are the file descriptors of the
/// container's standard streams, or -1 for a stream that does not exist.
pub fn watch_main(dir: &Path, pid: i32, fds: [i32; 3]) -> i32 {
    let [out, err, input] = fds.map(|fd| (fd >= 0).then(|| sys::inherited_fd(fd)));
    match watch(dir, Pid::from_raw(pid), [out, err], input) {
        Ok(()) => 0,
        Err(error) => {
            // Write the error to a file, because the shim has no other way to report it.
            let _ = fs::write(dir.join("shim-error"), error.to_string());
            1
        }
    }
}

fn watch(dir: &Path, pid: Pid, outputs: [Option<OwnedFd>; 2], input: Option<OwnedFd>) -> io::Result<()> {
    let config: ShimConfig = read_json(&dir.join("shim.json")).map_err(io::Error::other)?;
    let pidfd = sys::pidfd_open(pid.as_raw())?;
    let enforced = if config.needs_lease { lease::enforce(&config.run_dir, &pidfd) } else { Ok(()) };
    let result = enforced.and_then(|()| relay_until_exit(dir, &config, (pid, &pidfd), outputs, input));
    if result.is_err() && config.needs_lease {
        // Nothing would enforce the lease after this process has ended.
        drop(sys::pidfd_signal(&pidfd, libc::SIGKILL));
    }
    result
}

fn relay_until_exit(
    dir: &Path,
    config: &ShimConfig,
    (pid, pidfd): (Pid, &OwnedFd),
    outputs: [Option<OwnedFd>; 2],
    input: Option<OwnedFd>,
) -> io::Result<()> {
    let writer = LogWriter::open(&config.log_path, &config.log, &config.log_subject)?;
    let writer = writer.map(|writer| writer.with_archive(config.log_archive.clone()));
    let mut oom_kills = OomKillDetector::from_now(&config.oom_file, config.systemd_cgroup.is_some());
    let fds = StdioFds { outputs, input, terminal: config.stdio == Stdio::Terminal };
    let mut streams = StdioRelay::new(fds, Some(sys::inherited_fd(0).into()), writer)?;
    // The shim mostly sleeps from now on, so release its code pages to save memory. Errors are
    // ignored because this is only an optimization.
    let release_memory = || drop(sys::release_code_pages());
    release_memory();
    streams.run(pidfd, None, &|| (), &release_memory)?;
    let oom_killed = oom_kills.any(&config.id, pid.as_raw());
    let record = ExitRecord {
        code: exit_code(pid)?,
        at_nanos: now().as_nanos(),
        oom_killed,
        host_shortage: oom_kills.host_shortage().filter(|_| oom_killed),
    };
    let bytes = serde_json::to_vec(&record)?;
    // If the disk is full, write the record to `run_dir`, which usually is a tmpfs.
    disk::write_unsynced(&dir.join("exit.json"), &bytes)
        .or_else(|_| disk::write_unsynced(&config.run_dir.join("exit.json"), &bytes))
}

fn exit_code(pid: Pid) -> io::Result<i32> {
    loop {
        match waitpid(pid, None::<WaitPidFlag>) {
            Ok(WaitStatus::Exited(_, code)) => return Ok(code),
            Ok(WaitStatus::Signaled(_, signal, _)) => return Ok(128 + signal as i32),
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Result<T, String> {
    let bytes = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    serde_json::from_slice(&bytes).map_err(|error| format!("{}: {error}", path.display()))
}

/// The configuration of an exec, written by the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecConfig {
    pub(crate) id: String,
    /// The process id of the container's first process.
    pub(crate) container_pid: i32,
    pub(crate) cgroup: Cgroup,
    pub(crate) root: PathBuf,
    pub(crate) runtime: Option<ExternalRuntime>,
    /// The file with the `process` part of an OCI runtime spec.
    pub(crate) process_path: PathBuf,
    /// The file with the compiled seccomp filter. See [`ShimConfig::filter`].
    pub(crate) filter: Option<PathBuf>,
    pub(crate) privileges: Option<ProcessPrivileges>,
    pub(crate) stdio: Stdio,
    /// The host user id that owns the process's pipes. See [`ShimConfig::owner`].
    pub(crate) owner: Option<u32>,
    /// The maximum running time, after which the process is killed. `None` means no limit.
    pub(crate) limit: Option<Duration>,
}

/// Runs `skep shim-exec DIR`: starts the process described in `DIR/exec.json` in a container,
/// reports the process id, and exits with the exit code of that process. The shim's standard input
/// is the socket on which clients attach.
pub fn exec_main(dir: &Path) -> i32 {
    let started = exec(dir);
    match started {
        Ok((pid, fds, limit)) => {
            send_response(&ShimResponse::Started { pid: pid.as_raw() });
            let code = watch_exec(pid, fds, limit).unwrap_or(126);
            let record = ExitRecord { code, at_nanos: now().as_nanos(), oom_killed: false, host_shortage: None };
            // Save the exit code in case the daemon has restarted: only the daemon that spawned
            // this shim can get the code from `wait`.
            let _ = disk::write_unsynced(&dir.join(EXIT), &serde_json::to_vec(&record).unwrap_or_default());
            code
        }
        Err(StartFailure { reason, code }) => {
            let code = code.unwrap_or(CODE_NOT_EXECUTABLE);
            send_response(&ShimResponse::Failed { reason, code: Some(code) });
            code
        }
    }
}

fn exec(dir: &Path) -> Result<(Pid, StdioFds, Option<Duration>), StartFailure> {
    leave_directory()?;
    let config: ExecConfig = read_json(&dir.join("exec.json"))?;
    let stdio = ContainerStdio::new(config.stdio, dir, config.owner)?;
    sys::reset_ignored_signals();
    become_subreaper()?;
    let result = match &config.runtime {
        None => create_exec_process(&config, &stdio),
        Some(runtime) => {
            let runner = RuntimeCli { runtime, root: &config.root };
            stdio
                .run_external(|streams| runner.exec(&config.id, &config.process_path, dir, streams))
                .map(Pid::from_raw)
                .map_err(|message| StartFailure::from_external_runtime(message, &config.process_path))
        }
    };
    sys::ignore_sigpipe();
    Ok((result?, stdio.finish()?, config.limit))
}

fn create_exec_process(config: &ExecConfig, stdio: &ContainerStdio) -> Result<Pid, StartFailure> {
    let (errors, report) = pipe2(OFlag::O_CLOEXEC).map_err(|error| error.to_string())?;
    let process = ExecProcess {
        container_id: &config.id,
        container_pid: config.container_pid,
        cgroup: &config.cgroup,
        process: &read_json(&config.process_path)?,
        stdio: match stdio {
            ContainerStdio::Pipes { stdin, stdout, stderr, .. } => RuntimeStdio::Pipes([stdin, stdout, stderr]),
            ContainerStdio::Terminal { path, .. } => RuntimeStdio::Terminal(path.clone()),
        },
        executor: ProgramExecutor::new(config.filter.as_deref(), config.privileges.clone(), report)?,
    };
    let pid = process.spawn();
    // The pipe has the more exact reason for a failure.
    await_program(errors)?;
    Ok(pid.map_err(|error| error.to_string())?)
}

fn watch_exec(pid: Pid, fds: StdioFds, limit: Option<Duration>) -> io::Result<i32> {
    let pidfd = sys::pidfd_open(pid.as_raw())?;
    let mut streams = StdioRelay::new(fds, Some(sys::inherited_fd(0).into()), None)?;
    // Ignore errors from SIGKILL: the process may have just exited.
    streams.run(&pidfd, limit, &|| drop(sys::pidfd_signal(&pidfd, libc::SIGKILL)), &|| ())?;
    exit_code(pid)
}
