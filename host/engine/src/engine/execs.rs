//! Runs additional processes in running containers (`docker exec`). Each process has its own shim.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use libcontainer::oci_spec::runtime::{Process, Spec};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_host_files::{disk, root};
use skep_model::with_causes;
use tokio::process::Child;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::container::Container;
use super::error::{EngineError, disk_error};
use super::events::Events;
use super::processes::start_ticks;
use super::runtimes::{Runtimes, read_response, start_failure};
use super::table::ContainerTable;
use crate::container::attached_streams::{AttachedStreams, attach_at};
use crate::container::program::CODE_NOT_FOUND;
use crate::container::shim::{EXIT, ExecConfig, ShimConfig, Stdio};
use crate::container::spec::{
    TTY_GROUP, all_capabilities, capability_sets, console_size, ensure_home, parse_capabilities,
};
use crate::container::starter::{ExecUserNamespace, ProcessPrivileges};
use crate::container::state::{ContainerState, ExitRecord, RunningState};
use crate::container::user;
use crate::sys;

/// The maximum number of execs that the engine remembers for all containers together. At this
/// limit, it forgets the oldest finished exec, or the oldest exec if none has finished.
const EXECS_MAX: usize = 4096;
/// The maximum time to wait for a command to exit after it was killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const UNKNOWN_EXIT_CODE: i32 = 255;
/// File names in an exec's directory.
const SOCKET: &str = "io.sock";
const RECORD: &str = "record.json";

/// The specification of a process to run in a container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ExecSpec {
    pub command: Vec<String>,
    /// Environment variables (`NAME=value`) in addition to the container's.
    pub env: Vec<String>,
    /// The working directory. If empty, the container's working directory is used.
    pub working_dir: String,
    /// The user, as `user[:group]`. If empty, the container's user is used.
    pub user: String,
    pub tty: bool,
    /// The key sequence that detaches a client from the terminal.
    pub detach_keys: Vec<u8>,
    pub open_stdin: bool,
    pub privileged: bool,
    /// The initial rows and columns of the terminal.
    pub terminal_size: Option<[u16; 2]>,
}

/// The state of an exec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecState {
    Created,
    Running {
        pid: i32,
    },
    /// The exec has finished. `pid` is the former process id, or 0 if the process never started.
    Exited {
        code: i32,
        pid: i32,
    },
}

/// An additional process in a container.
#[derive(Clone, Debug)]
pub struct Exec {
    pub id: String,
    pub container: String,
    pub spec: ExecSpec,
    state: watch::Sender<ExecState>,
    socket: PathBuf,
}

impl Exec {
    #[must_use]
    pub fn state(&self) -> ExecState {
        *self.state.borrow()
    }
}

/// The record on disk from which a restarted daemon restores a running exec.
#[derive(Debug, Serialize, Deserialize)]
struct ExecRecord {
    id: String,
    spec: ExecSpec,
    pid: i32,
    /// The process id of the exec's shim.
    shim_pid: i32,
    /// The start time of the shim in clock ticks. Used to detect that another process has reused
    /// the shim's process id.
    shim_start_ticks: u64,
}

/// The execs of all containers.
pub struct Execs {
    /// The number of the next exec, and all execs in the order of their creation.
    execs: Mutex<(u64, BTreeMap<u64, Arc<Exec>>)>,
    runtimes: Arc<Runtimes>,
    table: Arc<ContainerTable>,
    events: Arc<Events>,
    tasks: TaskTracker,
}

impl fmt::Debug for Execs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Execs").finish_non_exhaustive()
    }
}

impl Execs {
    pub(super) fn new(
        runtimes: Arc<Runtimes>,
        table: Arc<ContainerTable>,
        events: Arc<Events>,
        tasks: TaskTracker,
    ) -> Self {
        Self { execs: Mutex::default(), runtimes, table, events, tasks }
    }

    /// Waits until a start of the container that is in progress has succeeded or failed.
    pub async fn await_container_start(&self, name: &str) {
        if let Ok(container) = self.table.find(name)
            && container.require_running().is_err()
        {
            drop(container.begin_operation().await);
        }
    }

    /// Creates an exec and returns its id. [`start`](Self::start) starts the process.
    pub fn create(&self, name: &str, spec: ExecSpec) -> Result<String, EngineError> {
        let container = self.table.find(name)?;
        container.require_unpaused(name)?;
        if spec.command.is_empty() {
            return Err(EngineError::Invalid("No exec command specified: name the program to run".into()));
        }
        let id = hex::encode(rand::random::<[u8; 32]>());
        let action = format!("exec_create: {}", spec.command.join(" "));
        self.events.emit_for_container(&container, &action, &[("execID", id.clone())]);
        self.insert(Arc::new(Exec {
            // Shorten the exec id because the length of a socket's path is limited.
            socket: container.dirs.run.join(format!("exec-{}", &id[..16])).join(SOCKET),
            id: id.clone(),
            container: container.id.clone(),
            spec,
            state: watch::channel(ExecState::Created).0,
        }));
        Ok(id)
    }

    pub fn get(&self, id: &str) -> Result<Arc<Exec>, EngineError> {
        self.find(id).ok_or_else(|| EngineError::NoExec(id.to_owned()))
    }

    /// Returns an error if the exec cannot be started: it has run already, or its container is
    /// paused or not running.
    pub fn require_startable(&self, exec: &Exec) -> Result<(), EngineError> {
        self.table.find(&exec.container)?.require_unpaused(&exec.container)?;
        if exec.state() == ExecState::Created {
            return Ok(());
        }
        Err(EngineError::Conflict(format!("exec {} has already run: create a new one", exec.id)))
    }

    /// Starts an exec and returns a connection that receives all of its output. `size` is the
    /// initial terminal size (rows and columns). `None` uses the size given when the exec was
    /// created.
    pub async fn start(self: &Arc<Self>, id: &str, size: Option<[u16; 2]>) -> Result<AttachedStreams, EngineError> {
        let exec = self.get(id)?;
        self.require_startable(&exec)?;
        let container = self.table.find(&exec.container)?;
        let action = format!("exec_start: {}", exec.spec.command.join(" "));
        self.events.emit_for_container(&container, &action, &[("execID", exec.id.clone())]);
        let spec = ExecSpec { terminal_size: size.or(exec.spec.terminal_size), ..exec.spec.clone() };
        let started = self.run_exec(&container, &spec, &exec.socket, None).await;
        let (attachment, pid, mut child) = match started {
            Ok(started) => started,
            Err(error) => {
                let (mut code, mut reason) = start_failure(&error);
                if let Some(problem) = working_dir_problem(&container, &exec.spec.working_dir) {
                    code = CODE_NOT_FOUND;
                    reason = format!("working directory {:?} {problem}", exec.spec.working_dir);
                }
                exec.state.send_replace(ExecState::Exited { code, pid: 0 });
                if !container.is_alive() {
                    return Err(container.exited_error());
                }
                return Err(EngineError::ExecStart(reason));
            }
        };
        exec.state.send_replace(ExecState::Running { pid });
        save_record(&exec, pid, &child);
        let execs = Arc::clone(self);
        self.tasks.spawn(async move {
            let code = child.wait().await.ok().and_then(|status| status.code()).unwrap_or(UNKNOWN_EXIT_CODE);
            execs.finish(&container, &exec, code);
        });
        Ok(attachment)
    }

    fn finish(&self, container: &Container, exec: &Exec, code: i32) {
        exec.state.send_modify(|state| {
            let pid = if let ExecState::Running { pid } = *state { pid } else { 0 };
            *state = ExecState::Exited { code, pid };
        });
        remove_dir(&exec.socket);
        let attributes = [("execID", exec.id.clone()), ("exitCode", code.to_string())];
        self.events.emit_for_container(container, "exec_die", &attributes);
    }

    /// Restores the execs of a container that were running when the daemon stopped.
    pub(super) fn restore(self: &Arc<Self>, container: &Arc<Container>) {
        for entry in fs::read_dir(&container.dirs.run).into_iter().flatten().flatten() {
            // Skip execs without a saved record, such as health checks.
            let Ok(record) = read_json::<ExecRecord>(&entry.path().join(RECORD)) else { continue };
            let exec = Arc::new(Exec {
                id: record.id,
                container: container.id.clone(),
                spec: record.spec,
                state: watch::channel(ExecState::Running { pid: record.pid }).0,
                socket: entry.path().join(SOCKET),
            });
            self.insert(exec.clone());
            let execs = Arc::clone(self);
            let container = container.clone();
            self.tasks.spawn(async move {
                if let Err(error) = wait_for_exit(record.shim_pid, record.shim_start_ticks).await {
                    tracing::warn!(exec = %exec.id, error = with_causes(&error), "cannot wait for an exec to finish");
                }
                let exit = read_json::<ExitRecord>(&exec.socket.with_file_name(EXIT));
                execs.finish(&container, &exec, exit.map_or(UNKNOWN_EXIT_CODE, |exit| exit.code));
            });
        }
    }

    /// Waits until an exec has finished and returns its exit code.
    pub async fn wait(&self, id: &str) -> Result<i32, EngineError> {
        let mut state = self.get(id)?.state.subscribe();
        let finished = state.wait_for(|state| matches!(state, ExecState::Exited { .. })).await;
        Ok(match finished.as_deref() {
            Ok(ExecState::Exited { code, .. }) => *code,
            Ok(ExecState::Created | ExecState::Running { .. }) | Err(_) => UNKNOWN_EXIT_CODE,
        })
    }

    /// Sends `SIGHUP` to the process of an exec, if it still runs.
    pub fn hang_up(&self, id: &str) {
        if let Ok(ExecState::Running { pid }) = self.get(id).map(|exec| exec.state()) {
            // The process may just have exited.
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGHUP);
        }
    }

    /// Changes the terminal size of an exec.
    pub async fn resize(&self, id: &str, rows: u16, columns: u16) -> Result<(), EngineError> {
        let exec = self.get(id)?;
        let operation = format!("resizing the terminal of exec {id}");
        match attach_at(&exec.socket) {
            Ok(mut attachment) => attachment.input.resize(rows, columns).await.map_err(disk_error(operation)),
            Err(error) => Err(disk_error(operation)(error)),
        }
    }

    /// Runs a command in a running container, and kills it after `limit`. Returns its exit code and
    /// the first `output_len_max` bytes of its output.
    pub(super) async fn run_command(
        &self,
        container: &Container,
        command: &[String],
        limit: Duration,
        output_len_max: usize,
    ) -> Result<(i32, String), EngineError> {
        container.require_unpaused(&container.id)?;
        let operation = format!("running a command in container {}", container.id);
        let spec = ExecSpec { command: command.to_vec(), ..ExecSpec::default() };
        let socket = container.dirs.run.join(format!("exec-{:016x}", rand::random::<u64>())).join(SOCKET);
        let started = self.run_exec(container, &spec, &socket, Some(limit)).await;
        let result = match started {
            Ok((mut attachment, _, mut child)) => {
                let mut output = Vec::new();
                while let Some((_, bytes)) = attachment.output.next().await {
                    let remaining = output_len_max - output.len();
                    output.extend_from_slice(&bytes[..bytes.len().min(remaining)]);
                }
                // The output has ended, so the shim should exit soon. `KILL_TIMEOUT` is only a
                // safeguard: the shim itself kills a command that runs longer than `limit`.
                let status = tokio::time::timeout(KILL_TIMEOUT, child.wait()).await;
                status.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the command did not exit")).flatten().map(
                    |status| {
                        (status.code().unwrap_or(UNKNOWN_EXIT_CODE), String::from_utf8_lossy(&output).into_owned())
                    },
                )
            }
            Err(error) => Err(error),
        };
        remove_dir(&socket);
        result.map_err(disk_error(operation))
    }

    /// Starts the shim, which starts the exec's process. Returns a connection to the process's
    /// standard streams, the process id, and the shim's process.
    async fn run_exec(
        &self,
        container: &Container,
        spec: &ExecSpec,
        socket: &Path,
        limit: Option<Duration>,
    ) -> io::Result<(AttachedStreams, i32, Child)> {
        let dir = socket.parent().ok_or_else(|| io::Error::other("the path of an exec's socket has no directory"))?;
        let ContainerState::Running(running) = container.state() else {
            return Err(io::Error::other("the container is not running"));
        };
        fs::create_dir_all(dir)?;
        let process_path = dir.join("process.json");
        let (process, privileges) = process(container, spec)?;
        let uid = privileges.as_ref().map(ProcessPrivileges::uid);
        let owner = uid.map(|uid| container.dirs.host_user(uid)).transpose()?;
        disk::write_unsynced(&process_path, &serde_json::to_vec(&process)?)?;
        let config = ExecConfig {
            id: container.id.clone(),
            container_pid: running.pid,
            cgroup: running.cgroup,
            root: self.runtimes.state_dir(container.config().runtime.as_ref()),
            runtime: container.config().runtime.clone(),
            process_path,
            filter: self.runtimes.filter(&container.config())?,
            privileges,
            owner,
            stdio: if spec.tty { Stdio::Terminal } else { Stdio::Pipes { open_stdin: spec.open_stdin } },
            limit,
        };
        disk::write_unsynced(&dir.join("exec.json"), &serde_json::to_vec(&config)?)?;
        let listener = sys::listen(socket)?;
        let attachment = attach_at(socket)?;
        let mut child = self.runtimes.spawn_shim("shim-exec", dir, listener.into())?;
        match read_response(&mut child).await {
            Ok(pid) => Ok((attachment, pid, child)),
            Err(error) => {
                drop(child.wait().await);
                remove_dir(socket);
                Err(error)
            }
        }
    }

    fn insert(&self, exec: Arc<Exec>) {
        let mut execs = self.execs.lock();
        let (next, all) = &mut *execs;
        if all.len() >= EXECS_MAX {
            let finished = all.iter().find(|(_, exec)| matches!(exec.state(), ExecState::Exited { .. }));
            let oldest = finished.or_else(|| all.iter().next()).map(|(&number, _)| number);
            all.retain(|&number, _| Some(number) != oldest);
        }
        all.insert(*next, exec);
        *next += 1;
    }

    fn find(&self, id: &str) -> Option<Arc<Exec>> {
        let execs = self.execs.lock();
        let mut matching = execs.1.values().filter(|exec| id.len() >= 4 && exec.id.starts_with(id));
        matching.next().filter(|_| matching.next().is_none()).cloned()
    }

    /// Returns the ids of a container's running execs.
    pub(super) fn running_ids(&self, container: &str) -> Vec<String> {
        let execs = self.execs.lock();
        let running =
            |exec: &&Arc<Exec>| exec.container == container && matches!(exec.state(), ExecState::Running { .. });
        execs.1.values().filter(running).map(|exec| exec.id.clone()).collect()
    }

    pub(super) fn remove_all_of(&self, container: &str) {
        let mut execs = self.execs.lock();
        execs.1.retain(|_, exec| exec.container != container);
    }

    /// Removes the execs of an exited container that were created but never started.
    pub(super) fn remove_unstarted(&self, container: &str) {
        let mut execs = self.execs.lock();
        execs.1.retain(|_, exec| exec.container != container || exec.state() != ExecState::Created);
    }
}

/// Returns why `dir` cannot be a working directory in a running container, or `None` if it can.
fn working_dir_problem(container: &Container, dir: &str) -> Option<&'static str> {
    let ContainerState::Running(RunningState { pid, .. }) = container.state() else { return None };
    let inside = || root::open_path_in_root(Path::new(&format!("/proc/{pid}/root")), Path::new(dir))?.metadata();
    if dir.is_empty() {
        return None;
    }
    match inside() {
        Ok(found) if found.is_dir() => None,
        Ok(_) => Some("is not a directory"),
        Err(_) => Some("does not exist in the container"),
    }
}

/// Saves the record from which a restarted daemon restores a running exec.
fn save_record(exec: &Exec, pid: i32, child: &Child) {
    let shim_pid = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0);
    let shim_start_ticks = start_ticks(shim_pid).unwrap_or(0);
    let record = ExecRecord { id: exec.id.clone(), spec: exec.spec.clone(), pid, shim_pid, shim_start_ticks };
    let result = serde_json::to_vec(&record).map_err(io::Error::other);
    let result = result.and_then(|bytes| disk::write_unsynced(&exec.socket.with_file_name(RECORD), &bytes));
    if let Err(error) = result {
        tracing::warn!(exec = %exec.id, error = with_causes(&error), "cannot save the record of an exec: it will be lost when the daemon restarts");
    }
}

/// Waits until the process `pid` has exited. `ticks` is its start time. Returns immediately if the
/// start time differs, because another process has then reused the id.
async fn wait_for_exit(pid: i32, ticks: u64) -> io::Result<()> {
    let Ok(process) = sys::pidfd_open(pid) else { return Ok(()) };
    if start_ticks(pid) == Some(ticks) {
        drop(sys::watch_fd(process)?.readable().await?);
    }
    Ok(())
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// Removes the directory of a finished exec. On failure, the directory stays until the container is
/// removed.
fn remove_dir(socket: &Path) {
    if let Some(dir) = socket.parent() {
        let _ = skep_host_files::removal::remove_tree(dir);
    }
}

/// Builds the `process` part of the OCI runtime spec for an exec from the container's spec. Also
/// returns the privileges to which the process switches just before it executes its program. The
/// privileges are `None` for external runtimes, which make that switch themselves.
///
/// An exec has the same restrictions as the container's first process. A privileged exec has all
/// capabilities, but keeps the other restrictions.
fn process(container: &Container, spec: &ExecSpec) -> io::Result<(Process, Option<ProcessPrivileges>)> {
    let container_spec: Spec = serde_json::from_slice(&fs::read(container.dirs.data.join("config.json"))?)?;
    let mut process =
        container_spec.process().clone().ok_or_else(|| io::Error::other("the container's spec has no process"))?;
    let shim: ShimConfig = serde_json::from_slice(&fs::read(container.dirs.data.join("shim.json"))?)?;
    if let Some(privileges) = &shim.privileges {
        privileges.restore(&mut process);
    }
    process
        .set_args(Some(spec.command.clone()))
        .set_terminal(Some(spec.tty))
        .set_console_size(spec.terminal_size.filter(|_| spec.tty).map(console_size));
    let mut env = process.env_mut().take().unwrap_or_default();
    let name_of = |text: &str| text.split('=').next().unwrap_or_default().to_owned();
    let mut added = spec.env.clone();
    if spec.tty && !added.iter().any(|var| name_of(var) == "TERM") {
        added.push("TERM=xterm".into());
    }
    let is_own = |name: &str| container.config().env.iter().any(|var| name_of(var) == name);
    if !spec.tty && !is_own("TERM") {
        // This exec has no terminal, so remove the default `TERM` that it would inherit from a
        // container started with `--tty`.
        env.retain(|var| name_of(var) != "TERM");
    }
    env.retain(|var| !added.iter().any(|added| name_of(var) == name_of(added)));
    // A name without a value unsets the variable.
    env.extend(added.into_iter().filter(|var| var.contains('=')));
    if !spec.working_dir.is_empty() {
        process.set_cwd(spec.working_dir.clone().into());
    }
    if !spec.user.is_empty() {
        let config = container.config();
        let user = user::resolve(&container.dirs.rootfs(), &spec.user, &config.groups).map_err(io::Error::other)?;
        process.user_mut().set_uid(user.uid).set_gid(user.gid).set_additional_gids(Some(user.groups));
        let bounding = process.capabilities().as_ref().and_then(|sets| sets.bounding().clone()).unwrap_or_default();
        process.set_capabilities(Some(capability_sets(bounding, user.uid == 0)));
        // Replace the default home directory, which belongs to the container's user.
        if !is_own("HOME") && !spec.env.iter().any(|var| name_of(var) == "HOME") {
            env.retain(|var| name_of(var) != "HOME");
        }
        ensure_home(&mut env, &user.home);
    }
    ensure_home(&mut env, "/");
    process.set_env(Some(env));
    if spec.privileged {
        process.set_capabilities(Some(capability_sets(parse_capabilities(&all_capabilities())?, true)));
    }
    if container.config().runtime.is_some() {
        // External runtimes set the user and the seccomp filter themselves.
        return Ok((process, None));
    }
    let user_namespace = container.dirs.remap.as_ref().map(|remap| {
        Ok::<_, io::Error>(ExecUserNamespace {
            namespace: remap.user_namespace(),
            terminal: remap.host_ids(0, TTY_GROUP)?,
        })
    });
    let seccomp = match &shim.privileges {
        // The exec needs no seccomp profile, because the shim loads the precompiled default filter.
        _ if container.config().uses_default_seccomp() => None,
        Some(privileges) => privileges.seccomp().cloned(),
        None => container_spec.linux().as_ref().and_then(|linux| linux.seccomp().clone()),
    };
    let privileges = ProcessPrivileges::for_exec(&mut process, seccomp, user_namespace.transpose()?);
    Ok((process, Some(privileges)))
}
