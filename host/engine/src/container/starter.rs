//! The last steps of starting a process in a container: sets its user, capabilities and seccomp
//! filter, and executes the program.

use std::fs::{self, File};
use std::io::{self, IsTerminal as _};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use libcontainer::capabilities;
use libcontainer::oci_spec::runtime::{LinuxCapabilities, LinuxSeccomp, Process, Spec, User};
use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use nix::unistd::{Gid, Uid};
use serde::{Deserialize, Serialize};
use skep_model::with_causes;

use crate::container::program::ProgramError;
use crate::container::{oci, program, spec};
use crate::sys;

/// The last step of a process's start in libcontainer: drops the remaining privileges, installs a
/// precompiled seccomp filter, and executes the container's program.
///
/// Invariant: a program with a seccomp filter never runs without it. If the filter cannot be
/// installed, the start fails.
#[derive(Clone)]
pub(crate) struct ProgramExecutor {
    /// The write end of a pipe. If the program cannot be executed, a [`ProgramError`] is written to
    /// it as JSON. Executing the program closes the pipe.
    report: Arc<OwnedFd>,
    filter: Option<Arc<sys::SeccompFilter>>,
    privileges: Option<ProcessPrivileges>,
    /// The user namespace to enter, if any. The namespace file is opened in advance, because its
    /// path is not accessible from inside the container.
    users: Option<Arc<File>>,
}

impl ProgramExecutor {
    pub(crate) fn new(
        filter: Option<&Path>,
        privileges: Option<ProcessPrivileges>,
        report: OwnedFd,
    ) -> Result<Self, String> {
        let read = |path: &Path| {
            let bytes = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
            sys::SeccompFilter::parse(&bytes).ok_or_else(|| format!("{} is damaged: delete the file", path.display()))
        };
        let user_namespace = privileges.as_ref().and_then(|privileges| privileges.user_namespace.as_ref());
        let users = user_namespace.map(|user_namespace| File::open(&user_namespace.namespace)).transpose();
        let users = users.map_err(|error| format!("cannot open the user namespace: {error}"))?;
        let filter = filter.map(read).transpose()?.map(Arc::new);
        Ok(Self { report: Arc::new(report), filter, privileges, users: users.map(Arc::new) })
    }

    /// Restricts this process before it executes the container's program: enters the user
    /// namespace, closes inherited file descriptors, installs the seccomp filter and switches user.
    /// `keep` stays open until the program is executed.
    pub(super) fn confine(&self, process: &Process, keep: Option<&OwnedFd>) -> Result<(), String> {
        if let Some(size) = process.console_size() {
            let side = |number: u64| u16::try_from(number).unwrap_or(u16::MAX);
            // Ignore errors: the program can run with a wrong terminal size.
            drop(sys::set_terminal_size(&io::stdin(), side(size.height()), side(size.width())));
        }
        if let (Some(privileges), Some(users)) = (&self.privileges, &self.users) {
            privileges.enter(users).map_err(|error| format!("cannot enter the user namespace: {error}"))?;
        }
        // Close the descriptors now instead of relying on `O_CLOEXEC`. The kernel resolves the
        // program's path before closing them, so a path such as `/proc/self/fd/7/../..` would lead
        // to the host's files (CVE-2024-21626).
        sys::close_other_fds(keep.into_iter().chain([self.report.as_ref()]));
        if let Some(filter) = &self.filter {
            filter.install().map_err(|error| format!("cannot install the seccomp filter: {error}"))?;
        }
        if let Some(privileges) = &self.privileges {
            privileges
                .switch_user(process.no_new_privileges() == Some(true))
                .map_err(|error| format!("cannot switch to the container's user: {error}"))?;
        }
        Ok(())
    }

    /// Reports an error and exits. The callers cannot return, because `confine` has closed their file descriptors.
    pub(super) fn exit_with(&self, error: &ProgramError) -> ! {
        self.report_error(error);
        std::process::exit(error.code)
    }

    fn report_error(&self, error: &ProgramError) {
        // If writing the error report fails, the shim only learns that the process has exited.
        let _ = nix::unistd::write(&self.report, &serde_json::to_vec(error).unwrap_or_default());
    }
}

impl Executor for ProgramExecutor {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let process = spec.process().as_ref().ok_or(ExecutorError::InvalidArg)?;
        let error = match self.confine(process, None) {
            Ok(()) => program::execute(process.args().as_deref().unwrap_or_default()),
            Err(reason) => ProgramError { reason, code: program::CODE_NOT_EXECUTABLE },
        };
        self.exit_with(&error)
    }

    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let Some(process) = spec.process() else { return Ok(()) };
        let Some(name) = process.args().iter().flatten().next() else { return Ok(()) };
        // Take `PATH` from the spec, because libcontainer has not set the environment of this
        // process yet. If there are several entries, the last one counts.
        let search_path = process.env().iter().flatten().rev().find_map(|entry| entry.strip_prefix("PATH="));
        program::validate(name, search_path.unwrap_or_default().as_ref()).map_err(|error| {
            self.report_error(&error);
            ExecutorValidationError::ArgValidationError(error.reason)
        })
    }
}

/// The user, capabilities and seccomp filter that a process switches to just before it executes its
/// program. Until then, the process runs as root of its user namespace with all capabilities.
///
/// libcontainer could make the switch for a container's first process. But it compiles the seccomp filter for each
/// container, which takes longer than the rest of the start.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ProcessPrivileges {
    /// The values of `process.user`, `process.capabilities` and `linux.seccomp` in the OCI runtime
    /// spec.
    user: User,
    capabilities: Option<LinuxCapabilities>,
    seccomp: Option<LinuxSeccomp>,
    /// The user namespace that the process still has to enter, if any.
    user_namespace: Option<ExecUserNamespace>,
}

/// The user namespace that an exec process has to enter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ExecUserNamespace {
    pub(crate) namespace: PathBuf,
    /// The host user id and group id that will own the exec's terminal.
    pub(crate) terminal: (u32, u32),
}

impl ProcessPrivileges {
    /// Moves the user, capabilities and seccomp profile out of a container's OCI spec, so that
    /// libcontainer starts the process as root.
    pub(crate) fn take_from(spec: &mut Spec) -> Self {
        let seccomp = oci::linux_mut(spec).seccomp_mut().take();
        Self { seccomp, ..Self::take_from_process(oci::process_mut(spec), None) }
    }

    /// Like [`take_from`](Self::take_from), but for an exec. `process` is only the `process` part
    /// of a spec, so the seccomp profile is passed separately.
    pub(crate) fn for_exec(
        process: &mut Process,
        seccomp: Option<LinuxSeccomp>,
        user_namespace: Option<ExecUserNamespace>,
    ) -> Self {
        Self { seccomp, ..Self::take_from_process(process, user_namespace) }
    }

    /// Returns the user id of the program in the container.
    pub(crate) fn uid(&self) -> u32 {
        self.user.uid()
    }

    /// Returns the seccomp profile that was removed from a container's spec.
    pub(crate) const fn seccomp(&self) -> Option<&LinuxSeccomp> {
        self.seccomp.as_ref()
    }

    fn take_from_process(process: &mut Process, user_namespace: Option<ExecUserNamespace>) -> Self {
        let user = process.user().clone();
        let capabilities = process.capabilities().clone();
        let mut root = User::default();
        root.set_additional_gids(Some(Vec::new())).set_umask(user.umask());
        let all = spec::parse_capabilities(&spec::all_capabilities()).expect("oci-spec knows all capabilities");
        process.set_user(root).set_capabilities(Some(spec::capability_sets(all, true)));
        Self { user, capabilities, seccomp: None, user_namespace }
    }

    /// Writes the user and capabilities that `take_from` removed back into the `process` part of a
    /// spec.
    pub(crate) fn restore(&self, process: &mut Process) {
        process.set_user(self.user.clone()).set_capabilities(self.capabilities.clone());
    }

    fn enter(&self, users: &File) -> io::Result<()> {
        if let Some(ExecUserNamespace { terminal: (uid, gid), .. }) = self.user_namespace
            && io::stdin().is_terminal()
        {
            std::os::unix::fs::fchown(io::stdin(), Some(uid), Some(gid))?;
        }
        skep_process::helper::enter_user_namespace(users)
    }

    /// Switches to the program's user and capabilities, and installs its seccomp filter.
    ///
    /// The filter is installed as late as possible, because it may forbid the other steps. With
    /// no-new-privileges, it is the last step. Otherwise, it comes just before the capabilities are
    /// dropped, because installing it needs them.
    fn switch_user(&self, no_new_privileges: bool) -> Result<(), String> {
        let (uid, gid) = (self.user.uid(), self.user.gid());
        let groups: Vec<Gid> = self.user.additional_gids().iter().flatten().copied().map(Gid::from_raw).collect();
        let capabilities = self.capabilities.as_ref().ok_or("the process has no capability sets")?;
        if io::stdin().is_terminal() {
            // Make the container's user own the terminal, so that the program can open
            // `/dev/stdout`. Ignore errors: the terminal may belong to another user of the host.
            let _ = std::os::unix::fs::fchown(io::stdin(), Some(uid), None);
        }
        set_ids(Uid::from_raw(uid), Gid::from_raw(gid), &groups).map_err(|error| error.to_string())?;
        let syscall = create_syscall();
        let text = |error: libcontainer::syscall::SyscallError| with_causes(&error);
        capabilities::reset_effective(syscall.as_ref()).map_err(text)?;
        if !no_new_privileges {
            self.install_seccomp()?;
        }
        capabilities::drop_privileges(capabilities, syscall.as_ref()).map_err(text)?;
        if no_new_privileges { self.install_seccomp() } else { Ok(()) }
    }

    fn install_seccomp(&self) -> Result<(), String> {
        let Some(seccomp) = &self.seccomp else { return Ok(()) };
        libcontainer::seccomp::initialize_seccomp(seccomp).map(drop).map_err(|error| with_causes(&error))
    }
}

/// Switches to a user and its groups, but keeps all capabilities.
fn set_ids(uid: Uid, gid: Gid, groups: &[Gid]) -> nix::Result<()> {
    nix::sys::prctl::set_keepcaps(true)?;
    nix::unistd::setgroups(groups)?;
    nix::unistd::setresgid(gid, gid, gid)?;
    nix::unistd::setresuid(uid, uid, uid)?;
    nix::sys::prctl::set_keepcaps(false)
}
