//! Runs the command of `skep node reboot --run`, reboots the host, and installs upgrades.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use skep_model::reboot::{BootId, install_command};
use skep_model::work::WorkError;
use skep_model::{SecretBytes, with_causes};
use tokio::process::Command;

use super::WorkContext;

/// Runs the user's command, and then writes its exit code to a file.
const WRAPPER: &str = r#"/bin/sh -c "$1"; echo $? >"$2.new" && mv "$2.new" "$2""#;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of bytes from the end of a failed command's output that its error shows.
const OUTPUT_LEN_MAX: u64 = 600;

/// Reboots this host when the leader says so.
#[derive(Debug)]
pub struct Rebooter {
    dir: PathBuf,
    /// The shell command that starts the reboot.
    command: String,
    pub(super) boot: BootId,
}

impl Rebooter {
    /// Reads the ID of the current boot from `dir`, or creates one. `dir` must not survive a reboot.
    ///
    /// # Errors
    ///
    /// Fails if `dir` cannot be created, or the ID cannot be written there.
    pub fn new(dir: PathBuf, command: String) -> io::Result<Self> {
        skep_durable_file::create_directory(&dir, 0o700)?;
        let file = dir.join("boot-id");
        let boot = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok()).unwrap_or_else(BootId::random);
        fs::write(file, boot.to_string())?;
        Ok(Self { dir, command, boot })
    }

    /// Runs a command once, also if the daemon restarts in the meantime: the command may upgrade Skep. It keeps running
    /// if the work is cancelled, because a package manager must not be interrupted.
    pub(super) async fn run(&self, context: &WorkContext, command: &str) -> Result<(), WorkError> {
        self.run_with_key(context, command, "").await
    }

    /// Installs the binary with this SHA-256. The daemon that the installation starts gets the order again, and reports the result.
    pub(super) async fn install(
        &self,
        context: &WorkContext,
        digest: &str,
        unlock_key: &SecretBytes,
    ) -> Result<(), WorkError> {
        let script = install_command(digest);
        self.run_with_key(context, &script, &String::from_utf8_lossy(unlock_key.expose())).await
    }

    async fn run_with_key(&self, context: &WorkContext, command: &str, unlock_key: &str) -> Result<(), WorkError> {
        let name = context.id.operation.to_string();
        let log = self.dir.join(format!("{name}.log"));
        let result = self.dir.join(format!("{name}.exit"));
        let running = async {
            await_other_commands(&self.dir, Some(&log)).await?;
            run_once(command, unlock_key, &log, &result).await
        };
        let ended = context.cancelled.run_until_cancelled(running).await;
        match ended.unwrap_or(Ok(0)) {
            Ok(0) => Ok(()),
            Ok(code) => {
                let output = last_output(&log).unwrap_or_default();
                Err(failure(format!(
                    "the command exited with code {code}{output} (its output is in {})",
                    log.display()
                )))
            }
            Err(error) => Err(failure(format!("cannot run the command: {}", with_causes(&error)))),
        }
    }

    /// Starts the reboot, unless the order is for an earlier boot.
    pub(super) async fn reboot(&self, boot: BootId) -> Result<(), WorkError> {
        if boot != self.boot {
            return Ok(());
        }
        let waited = await_other_commands(&self.dir, None).await;
        waited.map_err(|error| failure(format!("cannot check for running commands: {}", with_causes(&error))))?;
        let command = &self.command;
        tracing::warn!(command, "rebooting the host, as the leader has ordered");
        let ran = shell(command).output().await;
        let ran = ran.map_err(|error| failure(format!("cannot run '{command}': {}", with_causes(&error))))?;
        match ran.status.code() {
            // The shutdown may have killed the command.
            Some(0) | None => Ok(()),
            Some(code) => Err(failure(format!(
                "'{command}' exited with code {code}: {}",
                String::from_utf8_lossy(&ran.stderr).trim()
            ))),
        }
    }
}

const fn failure(message: String) -> WorkError {
    WorkError { message, is_temporary: false }
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    // systemd would take the messages of a program with this variable for the daemon's.
    command.args(["-c", script]).stdin(Stdio::null()).process_group(0).current_dir("/").env_remove("NOTIFY_SOCKET");
    command
}

/// Starts a command unless it runs or has ended, and returns its exit code. Its processes hold a lock on the log.
async fn run_once(command: &str, unlock_key: &str, log: &Path, result: &Path) -> io::Result<i32> {
    let mut child = None;
    loop {
        let output = File::options().create(true).append(true).open(log)?;
        let is_idle = output.try_lock().is_ok();
        if let Ok(code) = fs::read_to_string(result) {
            return code.trim().parse().map_err(io::Error::other);
        }
        if is_idle && child.is_some() {
            return Err(io::Error::other("it was killed"));
        }
        if is_idle {
            let mut wrapper = shell(WRAPPER);
            wrapper.args(["sh", command]).arg(result).env("DEBIAN_FRONTEND", "noninteractive");
            // Other users can read the arguments of a process, but not its environment.
            wrapper.env("SKEP_UNLOCK_KEY", unlock_key);
            child = Some(wrapper.stdout(output.try_clone()?).stderr(output).spawn()?);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the commands of earlier series, which keep running after a time-out. `own` is the log of the current one.
async fn await_other_commands(dir: &Path, own: Option<&Path>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let log = entry?.path();
        let is_other = log.extension().is_some_and(|it| it == "log") && Some(log.as_path()) != own;
        while is_other && !log.with_extension("exit").exists() && File::open(&log)?.try_lock().is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the end of a log on one line, after a colon. Returns an empty string if the log is empty.
fn last_output(log: &Path) -> io::Result<String> {
    let file = File::open(log)?;
    let len = file.metadata()?.len();
    let start = len.saturating_sub(OUTPUT_LEN_MAX);
    let mut bytes = vec![0; usize::try_from(len - start).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, start)?;
    let text = String::from_utf8_lossy(&bytes).replace(char::is_control, " ");
    Ok(if text.trim().is_empty() { String::new() } else { format!(": {}", text.trim()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn command_runs_once_although_the_daemon_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let [log, result, gate] = ["1.log", "1.exit", "gate"].map(|name| dir.path().join(name));
        let command = format!("echo started; until test -e {}; do sleep 0.01; done; exit 3", gate.display());
        for _daemon in 0..2 {
            let waited = tokio::time::timeout(3 * POLL_INTERVAL, run_once(&command, "", &log, &result)).await;
            assert!(waited.is_err(), "the command has not ended");
        }
        assert!(tokio::time::timeout(POLL_INTERVAL, await_other_commands(dir.path(), None)).await.is_err());
        fs::write(gate, "").unwrap();
        for _daemon in 0..2 {
            assert_eq!(run_once(&command, "", &log, &result).await.unwrap(), 3);
        }
        await_other_commands(dir.path(), None).await.unwrap();
        assert_eq!(last_output(&log).unwrap(), ": started");
    }

    #[tokio::test]
    async fn binary_that_does_not_start_leaves_the_node_on_the_one_that_ran() {
        const INSTALL: &str = "echo active; case $3 in info) exit ;; events) exit 124 ;; esac; \
            cp $0 next; mv installed previous; mv next installed";
        for (setup, expected) in [
            (INSTALL, "0 staged installed"),
            (&format!("{INSTALL}; false"), "1 installed previous"),
            ("false", "1 installed previous"),
            ("rm previous; cp $0 previous; exit 124", "1 installed previous"),
            (&INSTALL.replace("124", "1"), "1 installed previous"),
            (&INSTALL.replace("active", "error"), "1 installed previous"),
            (&INSTALL.replace("active", r#"'active: "IsConnecting":true'"#), "1 installed previous"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let script = r#"for name in installed previous; do printf '#!/bin/sh\n%s\n#%s' "$1" $name >$name; done
                printf '#!/bin/sh\n%s\n#staged' "$2" >staged; chmod +x *
                sh -c "sleep() { :; }; $3" sh "$(sha256sum staged | cut -c-64)" ./installed ./staged ./previous >&2
                echo $? $(tail -n1 installed | cut -c2-) $(tail -n1 previous | cut -c2-)"#;
            let output = shell(script)
                .args(["sh", INSTALL, setup, skep_model::reboot::INSTALLER])
                .current_dir(&dir)
                .output()
                .await
                .unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), expected, "{output:?}");
        }
    }
}
