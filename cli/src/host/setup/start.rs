//! Starts the installed daemon, with systemd or without it.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, setsid};
use skep_config::Roots;
use skep_daemon::daemon_pid;

use crate::output::print_prose;

const SOCKET: &str = "/run/skep/skep.sock";
/// Log of a daemon that was started without systemd.
const LOG: &str = "/var/log/skep.log";
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a `systemctl` command. The unit has no start timeout. During `skep upgrade`, the installer restores the
/// previous binary after 3 minutes. This timeout is longer, so that `setup` does not restore it at the same time.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(240);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PRINTED_LOG_LINES: usize = 5;

/// Starts the daemon and waits until it responds. If it already runs, restarts it only if `restart`
/// is set. Containers keep running.
pub(super) fn start(program: &Path, restart: bool) -> anyhow::Result<()> {
    if Path::new("/run/systemd/system").is_dir() {
        return start_with_systemd(restart);
    }
    let roots = Roots::find(None, None, None)?;
    if let Some(pid) = daemon_pid(&roots.data) {
        if !restart {
            return Ok(());
        }
        kill(Pid::from_raw(pid), Signal::SIGTERM)?;
        let start = Instant::now();
        while daemon_pid(&roots.data).is_some() {
            ensure!(start.elapsed() < STOP_TIMEOUT, "the running daemon (process {pid}) did not stop in time");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    start_in_background(program)?;
    print_prose(&format!(
        "This host does not use systemd: configure its init system to run '{} daemon' at boot. The daemon's log is {LOG}.",
        program.display()
    ))
}

fn start_with_systemd(restart: bool) -> anyhow::Result<()> {
    let start = if restart { "restart" } else { "start" };
    for arguments in [&["daemon-reload"][..], &["enable", "skep.service"], &[start, "skep.service"]] {
        systemctl(arguments)?;
    }
    Ok(())
}

fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let command = format!("systemctl {}", arguments.join(" "));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let output = tokio::process::Command::new("systemctl").args(arguments).kill_on_drop(true).output();
        tokio::time::timeout(SYSTEMD_TIMEOUT, output).await
    });
    let Ok(output) = result else {
        bail!("'{command}' has not finished within {SYSTEMD_TIMEOUT:?}\nSee 'journalctl -u skep'.");
    };
    let output = output.context("cannot run systemctl")?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "'{command}' failed: {}\nSee 'journalctl -u skep'.", message.trim());
    Ok(())
}

fn start_in_background(program: &Path) -> anyhow::Result<()> {
    let log = open_log(Path::new(LOG)).with_context(|| format!("cannot open {LOG}"))?;
    let mut command = Command::new(program);
    command.arg("daemon").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).current_dir("/");
    // Start a new session, so that the daemon keeps running after the user logs out.
    detach(&mut command);
    let mut daemon = command.spawn().context("cannot start the daemon")?;
    let start = Instant::now();
    while !responds() {
        if let Some(status) = daemon.try_wait()? {
            bail!("the daemon exited with {status}:\n{}", last_lines()?);
        }
        ensure!(start.elapsed() < START_TIMEOUT, "the daemon does not respond yet: see {LOG}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Opens the daemon's log, and takes all access to it away from others than its owner and its group.
fn open_log(path: &Path) -> std::io::Result<File> {
    let log = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
    let meta = log.metadata()?;
    // The log may be a symlink to a device, such as /dev/null.
    if meta.is_file() {
        log.set_permissions(Permissions::from_mode(meta.permissions().mode() & 0o770))?;
    }
    Ok(log)
}

/// Returns whether the daemon responds to a ping within [`RESPONSE_TIMEOUT`]. A successful connection
/// is not sufficient, because the daemon listens before it is ready.
pub(super) fn responds() -> bool {
    let ping = || {
        let mut socket = UnixStream::connect(SOCKET)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.write_all(b"GET /_ping HTTP/1.0\r\n\r\n")?;
        socket.read(&mut [0])
    };
    ping().is_ok_and(|len| len > 0)
}

#[expect(unsafe_code, reason = "the only way to change the session of a child process")]
fn detach(command: &mut Command) {
    // SAFETY: `setsid` is safe to call between fork and exec.
    unsafe { command.pre_exec(|| setsid().map(drop).map_err(Into::into)) };
}

fn last_lines() -> anyhow::Result<String> {
    let log = std::io::read_to_string(File::open(LOG)?)?;
    let lines: Vec<&str> = log.lines().collect();
    Ok(lines[lines.len().saturating_sub(PRINTED_LOG_LINES)..].join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_cannot_read_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mode = || open_log(&path).unwrap().metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o600);
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        assert_eq!(mode(), 0o640);
    }
}
