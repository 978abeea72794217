//! Runs containers with an external OCI runtime that supports runc's commands.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use libcontainer::oci_spec::runtime::LinuxResources;
use serde::{Deserialize, Serialize};

use crate::container::program::ProgramError;

/// An external OCI runtime.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalRuntime {
    /// The name that selects the runtime in `--runtime`.
    pub name: String,
    pub path: PathBuf,
    /// Global arguments for the runtime, placed before its subcommand (such as `create`).
    pub args: Vec<String>,
}

/// The standard streams to give to a process.
pub(crate) enum RuntimeStdio<'a> {
    Pipes([&'a OwnedFd; 3]),
    /// The runtime creates a terminal and sends its master side to this socket.
    Terminal(PathBuf),
}

/// A wrapper for the command line of an external OCI runtime, such as runc.
pub(crate) struct RuntimeCli<'a> {
    pub(crate) runtime: &'a ExternalRuntime,
    pub(crate) root: &'a Path,
}

impl RuntimeCli<'_> {
    /// Creates a container from a bundle, starts it, and returns the id of its first process. The
    /// process becomes a child of the caller if the caller is a subreaper. `dir` is used for
    /// temporary files.
    pub(crate) fn run(&self, id: &str, bundle: &Path, dir: &Path, streams: &RuntimeStdio<'_>) -> Result<i32, String> {
        let bundle = bundle.display().to_string();
        let pid = self.start_process(&["create", "--bundle", &bundle], id, dir, streams)?;
        if let Err(reason) = self.run_command(&["start", id], dir) {
            // Ignore cleanup errors, and return the error that caused the cleanup.
            let _ = self.delete(id, dir);
            return Err(reason);
        }
        Ok(pid)
    }

    /// Starts an additional process in a container. `process` is a file with the `process` part of
    /// an OCI runtime spec.
    pub(crate) fn exec(&self, id: &str, process: &Path, dir: &Path, streams: &RuntimeStdio<'_>) -> Result<i32, String> {
        let process = process.display().to_string();
        self.start_process(&["exec", "--detach", "--process", &process], id, dir, streams)
    }

    pub(crate) fn set_paused(&self, id: &str, paused: bool, dir: &Path) -> io::Result<()> {
        self.run_command(&[if paused { "pause" } else { "resume" }, id], dir).map_err(io::Error::other)
    }

    /// Changes a container's resource limits, which are in the format of the OCI runtime spec.
    pub(crate) fn limit(&self, id: &str, limits: &LinuxResources, dir: &Path) -> io::Result<()> {
        let file = dir.join("limits.json");
        fs::write(&file, serde_json::to_vec(limits)?)?;
        self.run_command(&["update", "--resources", &file.display().to_string(), id], dir).map_err(io::Error::other)
    }

    /// Kills the remaining processes of a container and deletes its state. Does nothing if the
    /// container is already deleted.
    pub(crate) fn delete(&self, id: &str, dir: &Path) -> io::Result<()> {
        if !self.root.join(id).exists() {
            return Ok(());
        }
        self.run_command(&["delete", "--force", id], dir).map_err(io::Error::other)
    }

    fn start_process(&self, command: &[&str], id: &str, dir: &Path, streams: &RuntimeStdio<'_>) -> Result<i32, String> {
        let pid_file = dir.join("runtime.pid");
        let mut runtime = self.command(dir);
        runtime.args(command).arg("--pid-file").arg(&pid_file);
        match streams {
            RuntimeStdio::Pipes([stdin, stdout, stderr]) => {
                let copy = |fd: &OwnedFd| fd.try_clone().map(Stdio::from).map_err(|error| error.to_string());
                runtime.stdin(copy(stdin)?).stdout(copy(stdout)?).stderr(copy(stderr)?);
            }
            RuntimeStdio::Terminal(socket) => {
                runtime.arg("--console-socket").arg(socket);
                runtime.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            }
        }
        self.finish(runtime.arg(id), dir)?;
        let pid = fs::read_to_string(&pid_file).map_err(|error| format!("{}: {error}", pid_file.display()))?;
        pid.trim().parse().map_err(|_| format!("{} returned an invalid process id: {pid:?}", self.runtime.name))
    }

    fn run_command(&self, command: &[&str], dir: &Path) -> Result<(), String> {
        let mut runtime = self.command(dir);
        runtime.args(command).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.finish(&mut runtime, dir)
    }

    fn command(&self, dir: &Path) -> Command {
        let mut command = Command::new(&self.runtime.path);
        command.args(&self.runtime.args).arg("--root").arg(self.root);
        command.arg("--log").arg(log_file(dir)).args(["--log-format", "json"]);
        command
    }

    fn finish(&self, command: &mut Command, dir: &Path) -> Result<(), String> {
        let name = &self.runtime.name;
        let log = log_file(dir);
        // Remove the runtime's log, so that errors of earlier commands are not reported again.
        let _ = fs::remove_file(&log);
        let status = command
            .status()
            .map_err(|error| format!("cannot run runtime {name} ({}): {error}", self.runtime.path.display()))?;
        if status.success() {
            return Ok(());
        }
        let messages = fs::read_to_string(&log).unwrap_or_default();
        Err(last_message(&messages)
            .unwrap_or_else(|| format!("runtime {name} failed ({status}) without an error message")))
    }
}

/// Parses the error message of an external runtime. Returns `None` unless the message says that
/// `program` is missing or not executable.
pub(super) fn parse_program_error(message: &str, program: &str) -> Option<ProgramError> {
    let message = message.to_lowercase();
    let contains_any = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
    // runc writes `exec: "NAME"`. crun, youki and runsc use the word "executable".
    if !contains_any(&["exec: \"", "executable ", "executable:"]) {
        None
    } else if contains_any(&["not found", "no such file"]) {
        Some(ProgramError::not_found(program))
    } else if contains_any(&["permission", "not permitted", "is a directory"]) {
        Some(ProgramError::permission_denied(program))
    } else {
        None
    }
}

fn log_file(dir: &Path) -> PathBuf {
    dir.join("runtime.log")
}

/// Returns the last message of a log in the JSON lines format.
fn last_message(log: &str) -> Option<String> {
    let message = |line: &str| Some(serde_json::from_str::<serde_json::Value>(line).ok()?["msg"].as_str()?.to_owned());
    log.lines().rev().find_map(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_error_of_the_runtime_is_reported() {
        let log = "{\"level\":\"warn\",\"msg\":\"first\"}\n{\"level\":\"error\",\"msg\":\"no such file\"}\nnonsense\n";
        assert_eq!(last_message(log).as_deref(), Some("no such file"));
        let dir = tempfile::tempdir().unwrap();
        let runtime = ExternalRuntime { name: "gone".into(), path: "/not/there".into(), args: Vec::new() };
        fs::create_dir(dir.path().join("id")).unwrap();
        let error =
            RuntimeCli { runtime: &runtime, root: dir.path() }.delete("id", dir.path()).unwrap_err().to_string();
        assert!(error.contains("gone") && error.contains("/not/there"), "{error}");
    }

    #[test]
    fn only_errors_about_the_program_get_its_exit_codes() {
        for (message, code) in [
            (r#"exec: "app": executable file not found in $PATH"#, Some(127)),
            ("executable file `app` not found in $PATH: No such file or directory", Some(127)),
            (r#"exec: "app": permission denied"#, Some(126)),
            ("cannot stat `/data`: No such file or directory", None),
        ] {
            assert_eq!(parse_program_error(message, "app").map(|error| error.code), code, "{message}");
        }
    }
}
