//! Runs scripts that users have uploaded. A script may contain credentials, so it is never written to a disk: its
//! interpreter reads it from a file in memory.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rustix::io::{FdFlags, fcntl_setfd};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};

/// The limit for standard output. A script that prints more is killed.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// The limits for the end of standard error, which is part of the error message. What comes earlier is discarded.
const STDERR_BYTES_MAX: usize = 1024;
const STDERR_LINES_MAX: usize = 5;
/// The `PATH` of scripts if this process has none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The reason why a script has no result. `stderr` has the last lines that the script printed there.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    #[error("the script must start with a line that names its interpreter, such as #!/bin/sh")]
    NoInterpreter,
    #[error("the script has Windows line endings: convert it with dos2unix")]
    WindowsLineEndings,
    #[error("cannot run the script with {interpreter}: {cause}")]
    Io { interpreter: String, cause: io::Error },
    #[error("the script failed ({status}){}", after_colon(stderr))]
    Failed { status: ExitStatus, stderr: String },
    #[error("the script did not finish within {timeout:?}{}", after_colon(stderr))]
    TimedOut { timeout: Duration, stderr: String },
    #[error("the script printed more than {OUTPUT_BYTES_MAX} bytes")]
    TooMuchOutput,
}

fn after_colon(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(": {text}") }
}

/// Checks the script's first line, without running anything.
pub fn validate(script: &[u8]) -> Result<(), ScriptError> {
    interpreter_of(script).map(drop)
}

/// Runs the script, and returns its standard output if it exits with status 0.
///
/// The script starts in `/`, has no input, and its environment is `PATH`, `HOME` and `env`. Its whole process group is
/// killed after `timeout`, and when the future is dropped.
pub async fn run(script: &[u8], args: &[&str], env: &[(&str, &str)], timeout: Duration) -> Result<String, ScriptError> {
    let (interpreter, option) = interpreter_of(script)?;
    let failed = |cause| ScriptError::Io { interpreter: interpreter.to_owned(), cause };

    let mut command = Command::new(interpreter);
    command.args(option).current_dir("/").env_clear();
    command.env("PATH", std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into()));
    // systemd sets no HOME, and a static binary cannot safely look it up in the user database.
    let default_home = if nix::unistd::geteuid().is_root() { "/root" } else { "/" };
    command.env("HOME", std::env::var_os("HOME").unwrap_or_else(|| default_home.into()));
    command.envs(env.iter().copied());
    let mut group = ProcessGroup::spawn(command, script, args).map_err(failed)?;
    let stdout = group.leader.stdout.take().expect("standard output is a pipe");
    let stderr = group.leader.stderr.take().expect("standard error is a pipe");

    let mut output = Vec::new();
    let mut messages = Vec::new();
    let finish = async {
        let read_output = async {
            stdout.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut output).await.map_err(failed)?;
            if output.len() > OUTPUT_BYTES_MAX { Err(ScriptError::TooMuchOutput) } else { Ok(()) }
        };
        let read_messages = async { read_end(stderr, &mut messages).await.map_err(failed) };
        tokio::try_join!(read_output, read_messages)?;
        group.leader.wait().await.map_err(failed)
    };
    let Ok(status) = tokio::time::timeout(timeout, finish).await else {
        return Err(ScriptError::TimedOut { timeout, stderr: last_lines(&messages) });
    };
    let status = status?;
    if !status.success() {
        return Err(ScriptError::Failed { status, stderr: last_lines(&messages) });
    }
    Ok(String::from_utf8_lossy(&output).into_owned())
}

/// Returns the program in the first line and its one optional argument, as Linux does (see execve(2)). Starting the
/// interpreter directly also works on hosts that forbid executing files in memory (`vm.memfd_noexec`).
fn interpreter_of(script: &[u8]) -> Result<(&str, Option<&str>), ScriptError> {
    let line = script.split(|&byte| byte == b'\n').next().unwrap_or_default();
    let line = str::from_utf8(line).ok().and_then(|line| line.strip_prefix("#!"));
    let line = line.ok_or(ScriptError::NoInterpreter)?;
    if line.ends_with('\r') {
        return Err(ScriptError::WindowsLineEndings);
    }
    let line = line.trim();
    if !line.starts_with('/') {
        return Err(ScriptError::NoInterpreter);
    }
    Ok(match line.split_once([' ', '\t']) {
        Some((program, option)) => (program, Some(option.trim_start())),
        None => (line, None),
    })
}

/// A running script and its children. Dropping it kills them, unless the script has finished.
struct ProcessGroup {
    leader: Child,
}

impl ProcessGroup {
    #[allow(unsafe_code, reason = "only the script may inherit its file, not other children of this process")]
    fn spawn(mut interpreter: Command, script: &[u8], args: &[&str]) -> io::Result<Self> {
        let mut file = File::from(memfd_create(c"script", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(script)?;
        interpreter.arg(format!("/proc/self/fd/{}", file.as_raw_fd())).args(args);
        interpreter.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        // SAFETY: the closure only calls fcntl, which is async-signal-safe, and does not allocate.
        unsafe { interpreter.pre_exec(move || Ok(fcntl_setfd(&file, FdFlags::empty())?)) };
        Ok(Self { leader: interpreter.spawn()? })
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // The leader has an id until it is reaped, so the id cannot belong to another process.
        if let Some(id) = self.leader.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// Reads the whole stream, and keeps its last bytes in `end`.
async fn read_end(mut stream: impl AsyncRead + Unpin, end: &mut Vec<u8>) -> io::Result<()> {
    while stream.read_buf(end).await? > 0 {
        end.drain(..end.len().saturating_sub(STDERR_BYTES_MAX));
    }
    Ok(())
}

/// Joins the last lines into one line without control characters.
fn last_lines(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(STDERR_LINES_MAX)..].join("; ").replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::Mode;
    use tokio::net::unix::pipe;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn script_gets_its_arguments_a_clean_environment_and_no_input() {
        let script = b"#! /usr/bin/env sh\ncat; printf '%s|' \"$@\" \"$GIVEN\" \"${CARGO:-}\"; readlink \"$0\"";
        let output = run(script, &["a b", "-c"], &[("GIVEN", "yes")], TIMEOUT).await.unwrap();
        assert_eq!(output, "a b|-c|yes||/memfd:script (deleted)\n");
    }

    #[tokio::test]
    async fn errors_say_what_to_fix() {
        for (script, message) in [
            ("echo", "must start with a line"),
            ("#!\n", "must start with a line"),
            ("#!/bin/sh\r\necho\r\n", "Windows line endings"),
            ("#!/no/python\n", "cannot run the script with /no/python: No such file"),
            ("#!/bin/sh\nseq 100000 >&2; exit 3", "(exit status: 3): 99996; 99997; 99998; 99999; 100000"),
            ("#!/bin/sh -e\nfalse\ntrue", "(exit status: 1)"),
            ("#!/bin/sh\nyes", "printed more than"),
        ] {
            let error = run(script.as_bytes(), &[], &[], TIMEOUT).await.unwrap_err().to_string();
            assert!(error.contains(message), "{script:?}: {error}");
        }
    }

    #[tokio::test]
    async fn children_are_killed_after_the_timeout_and_when_the_future_is_dropped() {
        for is_dropped in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("pipe");
            nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
            let mut pipe = pipe::OpenOptions::new().open_receiver(&path).unwrap();

            // The child keeps the pipe open for as long as it lives.
            let script =
                b"#!/bin/sh\necho waiting >&2; (echo; exec timeout --foreground 60 tail -f /dev/null) >$1 & wait";
            let timeout = if is_dropped { TIMEOUT } else { Duration::from_secs(2) };
            let task = tokio::spawn(async move { run(script, &[path.to_str().unwrap()], &[], timeout).await });
            pipe.read_u8().await.unwrap();
            if is_dropped {
                task.abort();
            } else {
                let error = task.await.unwrap().unwrap_err();
                assert_eq!(error.to_string(), "the script did not finish within 2s: waiting");
            }
            tokio::time::timeout(TIMEOUT, pipe.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
        }
    }
}
