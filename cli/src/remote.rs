//! Runs commands as root, either locally or on a remote host through the user's `ssh` client.

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, ensure};

/// Exit code with which `ssh` reports a connection error rather than a failed remote command.
const SSH_FAILED: i32 = 255;

/// Options for every SSH connection. They override the user's configuration, so that a host gets no
/// access to the user's SSH agent, X server, Kerberos tickets or forwarded sockets.
pub(crate) const NO_FORWARDING: [&str; 7] =
    ["-o", "ForwardAgent=no", "-o", "ForwardX11=no", "-o", "ClearAllForwardings=yes", "-k"];

/// Runs shell scripts as root on a host.
pub(crate) struct RootShell {
    /// The SSH connection, or `None` if scripts run on the local host.
    ssh: Option<SshConnection>,
    /// Command that runs a shell as root.
    command: &'static str,
}

/// A connection to a host. All commands share it, so the user enters a password at most once.
struct SshConnection {
    /// `[USER@]HOST`, as `ssh` accepts it.
    target: String,
    /// The host that relays the connection.
    jump: Option<String>,
    /// Options for `ssh`.
    options: Vec<String>,
    /// The directory that contains the control socket of the shared SSH connection.
    directory: PathBuf,
}

impl RootShell {
    /// Returns a shell on this host.
    pub(crate) fn local() -> anyhow::Result<Self> {
        ensure!(nix::unistd::geteuid().is_root(), "this command requires root: use sudo");
        Ok(Self { ssh: None, command: "sh -c" })
    }

    /// Connects to a host over SSH, and detects whether commands need `sudo` there.
    pub(crate) fn connect(target: &str, port: Option<u16>) -> anyhow::Result<Self> {
        Self::connect_through(None, target, port)
    }

    /// Like [`connect`](Self::connect), but through another host if `jump` has its `ssh://` URL. That host only
    /// relays the encrypted connection.
    pub(crate) fn connect_through(jump: Option<&str>, target: &str, port: Option<u16>) -> anyhow::Result<Self> {
        // ssh would interpret a leading dash as an option.
        ensure!(!target.is_empty() && !target.starts_with('-'), "invalid host {target:?}: expected [USER@]HOST");
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let directory = std::env::temp_dir().join(format!("skep-ssh-{}-{number}", std::process::id()));
        DirBuilder::new()
            .mode(0o700)
            .create(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        let mut options: Vec<String> = [
            "ControlMaster=auto",
            "ControlPersist=30",
            &format!("ControlPath={}/socket", directory.display()),
            "ConnectTimeout=15",
            // Detect a lost connection within 15 seconds.
            "ServerAliveInterval=5",
            "ServerAliveCountMax=3",
        ]
        .iter()
        .flat_map(|option| ["-o".to_owned(), (*option).to_owned()])
        .collect();
        options.extend(NO_FORWARDING.map(str::to_owned));
        if let Some(port) = port {
            options.extend(["-p".to_owned(), port.to_string()]);
        }
        if let Some(jump) = jump {
            options.extend(["-J".to_owned(), jump.to_owned()]);
        }
        let ssh = SshConnection { target: target.to_owned(), jump: jump.map(str::to_owned), options, directory };
        let mut shell = Self { ssh: Some(ssh), command: "sh -c" };
        let user = shell.run("id -u", None)?;
        if user.trim() != "0" {
            shell.command = "sudo -n sh -c";
            shell.run("true", None).with_context(|| {
                format!(
                    "{target} is not root and cannot use sudo without a password: connect as root, or allow it in \
                     /etc/sudoers"
                )
            })?;
        }
        Ok(shell)
    }

    /// Runs a script with `input` as standard input, and returns its standard output. Returns an
    /// error if the script fails.
    pub(crate) fn run(&self, script: &str, input: Option<File>) -> anyhow::Result<String> {
        // On some systems, sudo removes /usr/local/bin from PATH.
        let script = &format!("PATH=$PATH:/usr/local/bin; {script}");
        let mut command = match &self.ssh {
            None => {
                let mut shell = Command::new("sh");
                shell.args(["-c", script]);
                shell
            }
            Some(ssh) => {
                let mut command = Command::new("ssh");
                let line = format!("{} {}", self.command, shlex::try_quote(script)?);
                command.args(&ssh.options).args(["--", &ssh.target, &line]);
                command
            }
        };
        command.stdin(input.map_or_else(Stdio::null, Stdio::from));
        let output = command.output().context("cannot run ssh: check that it is installed")?;
        let errors = printable(&output.stderr);
        if let Some(SshConnection { target, jump, .. }) = &self.ssh {
            let reason = if errors.trim().is_empty() { "connection lost" } else { errors.trim() };
            let jump = jump.as_ref().map(|jump| format!("-J {jump} ")).unwrap_or_default();
            ensure!(
                output.status.code() != Some(SSH_FAILED),
                "the SSH connection to {target} failed: {reason}\nCheck that 'ssh {jump}{target}' works."
            );
        }
        let reason = match errors.trim().trim_start_matches("skep: ") {
            "" => format!("a shell command failed without an error message ({})", output.status),
            reason => reason.to_owned(),
        };
        ensure!(output.status.success(), "{reason}");
        Ok(printable(&output.stdout))
    }
}

/// Returns standard input for [`RootShell::run`] that contains one short line, such as a token.
pub(crate) fn line_as_input(line: &str) -> io::Result<File> {
    let (input, mut sender) = io::pipe()?;
    writeln!(sender, "{line}")?;
    Ok(File::from(OwnedFd::from(input)))
}

/// Removes control characters from the output of a host, because they could control the user's
/// terminal.
fn printable(output: &[u8]) -> String {
    String::from_utf8_lossy(output).replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), "")
}

impl Drop for SshConnection {
    fn drop(&mut self) {
        let mut close = Command::new("ssh");
        close.args(&self.options).args(["-O", "exit", "--", &self.target]).stderr(Stdio::null());
        // Ignore errors: ssh closes the idle connection after 30 seconds anyway.
        drop(close.output());
        drop(std::fs::remove_dir_all(&self.directory));
    }
}
