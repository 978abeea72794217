//! Runs the shims of containers and execs, and provides what their OCI runtimes need.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use skep_model::with_causes;
use skep_process::helper::HelperProgram;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;

use super::config::EngineConfig;
use super::container::Container;
use crate::container::cgroup::Cgroup;
use crate::container::config::ContainerConfig;
use crate::container::runtime::ExternalRuntime;
use crate::container::seccomp::SeccompProfile;
use crate::container::shim::ShimResponse;
use crate::container::spec;
use crate::container::state::ContainerState;

/// The maximum time that the shim may take to start a container.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The exit code if a start failed before the program was executed. Docker uses the same.
const NOT_EXECUTED_EXIT_CODE: i32 = 128;

/// The engine's access to OCI runtimes, both the built-in one and external ones.
pub(super) struct Runtimes {
    config: Arc<EngineConfig>,
    /// The executable that the engine runs to start helper processes, such as shims.
    helper: Arc<HelperProgram>,
}

impl Runtimes {
    pub(super) fn new(config: Arc<EngineConfig>, helper: Arc<HelperProgram>) -> Self {
        Self { config, helper }
    }

    /// Returns the path of the precompiled default seccomp filter, and compiles the filter if
    /// necessary. Returns `None` if the container does not use that filter.
    pub(super) fn filter(&self, config: &ContainerConfig) -> io::Result<Option<PathBuf>> {
        let compile =
            || SeccompProfile::new(&spec::capabilities(config)).ensure_compiled(&self.config.run_dir.join("seccomp"));
        config.uses_precompiled_seccomp().then(compile).transpose()
    }

    /// Returns the directory where a runtime stores the state of its containers.
    pub(super) fn state_dir(&self, runtime: Option<&ExternalRuntime>) -> PathBuf {
        self.config.run_dir.join(if runtime.is_some() { "external" } else { "state" })
    }

    /// Returns a container's cgroup. If the container is not running, this is the cgroup for its
    /// next start.
    pub(super) fn cgroup(&self, container: &Container) -> Cgroup {
        if let ContainerState::Running(running) = container.state() {
            return running.cgroup;
        }
        let config = container.config();
        let driver = self.config.cgroup_driver;
        let parent = match config.options.cgroup_parent.as_str() {
            // Weights only count among siblings. At the top, the container also gives way to the proxy and the daemon.
            "" if config.is_background && self.config.cgroup_parent == driver.default_parent() => driver.root(),
            "" => &self.config.cgroup_parent,
            own => own,
        };
        Cgroup::new(driver, parent, &container.id)
    }

    /// Starts a shim subcommand of this program, with `listener` as its standard input.
    pub(super) fn spawn_shim(&self, command: &str, dir: &Path, listener: OwnedFd) -> io::Result<Child> {
        // The shim changes its directory itself. In a static binary, `current_dir` would fork the whole daemon.
        self.helper
            .command()
            .arg(command)
            .arg(dir)
            .stdin(Stdio::from(listener))
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
    }
}

/// The reason why a runtime could not start a program.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
struct RuntimeFailure {
    reason: String,
    /// The exit code to report, such as 127, if the program itself could not be executed. `None` if
    /// the start failed for another reason.
    code: Option<i32>,
}

/// Waits until a shim has started its process. Returns the process id.
pub(super) async fn read_response(shim: &mut Child) -> io::Result<i32> {
    let stdout = shim.stdout.take().ok_or_else(|| io::Error::other("the shim has no standard output"))?;
    let mut line = String::new();
    let mut reader = BufReader::new(stdout);
    let Ok(read) = tokio::time::timeout(START_TIMEOUT, reader.read_line(&mut line)).await else {
        // The shim could otherwise start the process after the failure was reported.
        shim.start_kill()?;
        return Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("the shim did not respond within {START_TIMEOUT:?}"),
        ));
    };
    read?;
    match serde_json::from_str(&line) {
        Ok(ShimResponse::Started { pid }) => Ok(pid),
        Ok(ShimResponse::Failed { reason, code }) => Err(io::Error::other(RuntimeFailure { reason, code })),
        Err(_) => Err(io::Error::other("the shim exited without a response")),
    }
}

/// Returns the exit code for a program that could not be executed, or `None` if a start has failed for another reason.
pub(super) fn program_failure(error: &io::Error) -> Option<i32> {
    let cause = error.get_ref()?;
    match cause.downcast_ref::<crate::container::program::ProgramError>() {
        Some(error) => Some(error.code),
        None => cause.downcast_ref::<RuntimeFailure>()?.code,
    }
}

/// Returns the exit code and the message to report for a failed start.
pub(super) fn start_failure(error: &io::Error) -> (i32, String) {
    (program_failure(error).unwrap_or(NOT_EXECUTED_EXIT_CODE), with_causes(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_mount_source_is_not_reported_as_a_missing_executable() {
        let reason = "cannot mount /data: No such file or directory".to_owned();
        let error = io::Error::other(RuntimeFailure { reason: reason.clone(), code: None });
        assert_eq!(start_failure(&error), (128, reason));
    }
}
