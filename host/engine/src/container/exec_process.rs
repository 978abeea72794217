//! Starts an additional process in a running container, for `docker exec` and health checks.
//!
//! A container with `CAP_SYS_PTRACE` can take over every process that it sees (CVE-2016-9962). libcontainer's own exec
//! becomes visible while it still has the host's files and all capabilities. So this module uses another order:
//!
//! 1. The shim forks a helper. The helper stays in the host's PID namespace, where the container cannot see it.
//! 2. The helper enters the container's cgroup and its other namespaces, and gives up its privileges.
//! 3. The helper forks the process, which is created in the container's PID namespace, and exits.
//! 4. The shim is a subreaper, so it becomes the parent of the process.
//!
//! A custom seccomp profile must therefore allow `clone`. Freezing the container instead would also freeze the exec,
//! and not every host has AppArmor. A container's first process cannot use this order, because it mounts `/proc` from
//! inside its PID namespace.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use libcontainer::oci_spec::runtime::Process;
use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::Executor as _;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::stat::{Mode, umask};
use nix::sys::wait::{Id, WaitPidFlag, waitid, waitpid};
use nix::unistd::{ForkResult, Pid, chdir, dup2_stderr, dup2_stdin, dup2_stdout, getcwd, setsid};
use skep_host_files::disk;
use skep_model::with_causes;

use crate::container::cgroup::Cgroup;
use crate::container::program::{self, CODE_NOT_EXECUTABLE, ProgramError};
use crate::container::runtime::RuntimeStdio;
use crate::container::starter::ProgramExecutor;
use crate::sys;

/// The namespaces to enter. The mount namespace comes last, because it hides the host's `/proc`.
const NAMESPACES: [&str; 6] = ["ipc", "uts", "net", "pid", "cgroup", "mnt"];

/// A process that is about to start in a running container.
pub(super) struct ExecProcess<'a> {
    pub(super) container_id: &'a str,
    /// The process id of the container's first process.
    pub(super) container_pid: i32,
    pub(super) cgroup: &'a Cgroup,
    pub(super) process: &'a Process,
    pub(super) stdio: RuntimeStdio<'a>,
    /// Drops the privileges. Errors of the helper and of the process are written to its pipe.
    pub(super) executor: ProgramExecutor,
}

impl ExecProcess<'_> {
    /// Starts the process, and returns its id. The caller must be a subreaper with only one thread.
    ///
    /// # Errors
    ///
    /// Fails if the helper could not fork the process. The executor's pipe then has the reason, unless the helper was killed.
    pub(super) fn spawn(self) -> io::Result<Pid> {
        let (pid_reader, pid_writer) = io::pipe()?;
        let helper = match sys::fork()? {
            ForkResult::Parent { child } => child,
            ForkResult::Child => self.run_helper(&pid_writer.into()),
        };
        drop(pid_writer);
        waitpid(helper, None)?;

        let mut bytes = [0; 4];
        io::Read::read_exact(&mut &pid_reader, &mut bytes).map_err(|_| io::Error::other("the process was killed"))?;
        let pid = Pid::from_raw(i32::from_ne_bytes(bytes));

        // A tracer could have made the process write another id. This call fails unless the id is that of our child.
        waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT)?;
        Ok(pid)
    }

    fn run_helper(&self, pid_writer: &OwnedFd) -> ! {
        let forked = self
            .enter_container()
            .map_err(|error| format!("cannot enter the container: {}", with_causes(&error)))
            .and_then(|()| self.executor.confine(self.process, Some(pid_writer)))
            .and_then(|()| sys::fork().map_err(|error| format!("cannot create a process: {error}")));
        let error = match forked {
            Ok(ForkResult::Parent { child }) => {
                let is_written = nix::unistd::write(pid_writer, &child.as_raw().to_ne_bytes()).is_ok();
                std::process::exit(i32::from(!is_written))
            }
            Ok(ForkResult::Child) => self.execute_program(),
            Err(reason) => ProgramError { reason, code: CODE_NOT_EXECUTABLE },
        };
        self.executor.exit_with(&error)
    }

    /// Gives this process the container's surroundings. It keeps its privileges.
    fn enter_container(&self) -> io::Result<()> {
        let open = |name| File::open(format!("/proc/{}/ns/{name}", self.container_pid));
        let namespaces = NAMESPACES.into_iter().map(open).collect::<io::Result<Vec<_>>>()?;
        // The container may have exited, and a process of the host may have its id now.
        if !disk::read_lossy(format!("/proc/{}/cgroup", self.container_pid))?.contains(self.container_id) {
            return Err(io::Error::other("it has exited"));
        }

        // These steps need the host's files.
        let console = match &self.stdio {
            RuntimeStdio::Terminal(socket) => Some(sys::connect(socket)?),
            RuntimeStdio::Pipes(_) => None,
        };
        self.set_attributes()?;
        self.cgroup.join(self.container_pid)?;

        for namespace in namespaces {
            setns(namespace, CloneFlags::empty())?;
        }

        if let RuntimeStdio::Pipes([stdin, stdout, stderr]) = self.stdio {
            dup2_stdin(stdin)?;
            dup2_stdout(stdout)?;
            dup2_stderr(stderr)?;
        }
        if let Some(console) = console {
            // libcontainer closes the socket.
            let console = std::mem::ManuallyDrop::new(console);
            libcontainer::tty::setup_console(create_syscall().as_ref(), Some(console.as_raw_fd()), false, None)
                .map_err(io::Error::other)?;
        }

        chdir(self.process.cwd())?;
        // This fails if a link in `/proc` has led to a directory outside of the container (CVE-2024-21626).
        getcwd()?;
        Ok(())
    }

    /// Sets the limits and other attributes that the process inherits.
    fn set_attributes(&self) -> io::Result<()> {
        let process = self.process;
        if let Some(score) = process.oom_score_adj() {
            fs::write("/proc/self/oom_score_adj", score.to_string())?;
        }
        if let Some(profile) = process.apparmor_profile() {
            libcontainer::apparmor::apply_profile(profile).map_err(io::Error::other)?;
        }
        for limit in process.rlimits().iter().flatten() {
            create_syscall().set_rlimit(limit).map_err(io::Error::other)?;
        }
        if let Some(mask) = process.user().umask() {
            umask(Mode::from_bits_truncate(mask));
        }
        if process.no_new_privileges() == Some(true) {
            prctl::set_no_new_privs()?;
        }
        let variables = libcontainer::utils::parse_env(process.env().as_deref().unwrap_or_default());
        self.executor.setup_envs(variables).map_err(io::Error::other)?;
        // Without `CAP_SYS_PTRACE`, the container then cannot inspect the process until it runs its program.
        Ok(prctl::set_dumpable(false)?)
    }

    /// Replaces the new process with its program. Returns only if that fails.
    fn execute_program(&self) -> ProgramError {
        // Ignore errors: a custom seccomp profile may forbid these calls, and the program also runs without job control.
        let _ = setsid();
        if matches!(self.stdio, RuntimeStdio::Terminal(_)) {
            let _ = sys::set_controlling_terminal(&io::stdin());
        }
        let args = self.process.args().as_deref().unwrap_or_default();
        let search_path = std::env::var_os("PATH").unwrap_or_default();
        match args.first().map(|name| program::validate(name, &search_path)) {
            Some(Err(error)) => error,
            Some(Ok(())) | None => program::execute(args),
        }
    }
}
