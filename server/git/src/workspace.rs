//! The temporary directory of a check or a run, and the sandboxed programs that work in it.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{LazyLock, mpsc};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use skep_host_files::removal::remove_tree;
use skep_http::DaemonState;
use skep_model::with_causes;
use skep_process::sandbox::{HOME, ID, Sandbox};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The paths of the checkout and of the API's socket in a sandbox.
pub(super) const CHECKOUT: &str = "/checkout";
pub(super) const SOCKET: &str = "/api.sock";
/// The most that a checkout may take of a manager's disk, with its history and submodules.
const SIZE_MAX: u64 = 2 << 30;
const FILES_MAX: u64 = 300_000;
const SIZE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of bytes that are kept of a program's standard output, and of the end of its standard error.
const OUTPUT_LEN_MAX: u64 = 16 << 20;
const ERROR_LEN_MAX: usize = 4096;

/// A directory that only root can enter. It is deleted on drop.
///
/// ```text
/// checkout/   the files of a commit
/// home/       the keys, which only git and ssh see
/// api.sock    the API with the rights of a deployer, which only skep sees
/// ```
pub(super) struct Workspace(PathBuf);

/// The result of a program.
pub(super) struct Output {
    pub(super) has_succeeded: bool,
    pub(super) stdout: String,
    /// The end of its standard error.
    pub(super) stderr: String,
}

fn parent(state: &DaemonState) -> PathBuf {
    state.config.data_root.join("git")
}

/// Deletes the workspaces that an earlier daemon has left. Blocks.
pub(super) fn remove_leftovers(dirs: &[PathBuf]) {
    dirs.iter().for_each(|dir| drop(remove_tree(dir)));
}

/// Returns the directories of all workspaces.
pub(super) fn list(state: &DaemonState) -> Vec<PathBuf> {
    fs::read_dir(parent(state)).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

impl Workspace {
    pub(super) fn new(state: &DaemonState) -> io::Result<Self> {
        let workspace = Self(parent(state).join(format!("{:016x}", rand::random::<u64>())));
        for name in ["root", "checkout", "home", "home/.ssh"] {
            DirBuilder::new().recursive(true).mode(0o700).create(workspace.path(name))?;
            chown(workspace.path(name), Some(ID), Some(ID))?;
        }
        fs::set_permissions(workspace.path("checkout"), fs::Permissions::from_mode(0o755))?;
        Ok(workspace)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Creates a file that only the sandbox's user can read. Call it before any program has run.
    pub(super) fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        fs::write(self.path(name), content)?;
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o600))?;
        chown(self.path(name), Some(ID), Some(ID))
    }

    /// Returns the command for an installed program. It gets the checkout, the keys and the network.
    pub(super) fn program(&self, name: &str) -> Command {
        let paths = vec![(self.path("checkout"), CHECKOUT.into()), (self.path("home"), HOME.into())];
        let mut command = self.command(paths, true, CHECKOUT.into());
        command.arg(name).env("PATH", "/usr/local/bin:/usr/bin:/bin");
        let is_proxy = |name: &str| ["https_proxy", "no_proxy"].contains(&name.to_lowercase().as_str());
        command.envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_proxy)));
        command
    }

    /// Returns the command for the client, in a directory of the checkout. It gets nothing else but the socket.
    pub(super) fn client(&self, directory: &str) -> Command {
        let paths = vec![(self.path("checkout"), CHECKOUT.into()), (self.path("api.sock"), SOCKET.into())];
        let mut command = self.command(paths, false, Path::new(CHECKOUT).join(directory));
        command.arg("skep");
        command
    }

    fn command(&self, paths: Vec<(PathBuf, PathBuf)>, runs_programs: bool, current_dir: PathBuf) -> Command {
        let sandbox = Sandbox { mount_point: self.path("root"), paths, runs_programs, current_dir };
        let mut command = Command::new("/proc/self/exe");
        command.arg0("skep").arg("sandbox").arg(serde_json::to_string(&sandbox).unwrap_or_default());
        command.env_clear().env("HOME", HOME).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Returns once the checkout is too large, with a sentence about that.
    pub(super) async fn overflow(&self) -> String {
        loop {
            tokio::time::sleep(SIZE_INTERVAL).await;
            let dir = self.path("checkout");
            if tokio::task::spawn_blocking(move || is_too_large(dir)).await.unwrap_or(false) {
                return format!("the repository has more than {} GiB or {FILES_MAX} files", SIZE_MAX >> 30);
            }
        }
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        let dir = std::mem::take(&mut self.0);
        tokio::task::spawn_blocking(move || {
            // A program that was just killed may still create a file.
            if let Err(error) = remove_tree(&dir).or_else(|_| remove_tree(&dir)) {
                tracing::warn!(dir = %dir.display(), error = with_causes(&error), "cannot delete a checkout");
            }
        });
    }
}

fn is_too_large(top: PathBuf) -> bool {
    let mut bytes = 0;
    let mut files = 0;
    let mut unread = vec![top];
    while let Some(dir) = unread.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            bytes += metadata.len().max(metadata.blocks() * 512);
            files += 1;
            if bytes > SIZE_MAX || files > FILES_MAX {
                return true;
            }
            unread.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
    false
}

/// Runs a command of a workspace, and passes its standard error to `log` as it arrives. If the future is dropped, the
/// program is killed with its children.
pub(super) async fn run(command: &mut Command, mut log: impl FnMut(&[u8])) -> io::Result<Output> {
    let mut child = spawn(std::mem::replace(command, Command::new(""))).await?;
    let group = ProcessGroup(child.id().map(|pid| Pid::from_raw(pid.cast_signed())));
    let stdout = child.stdout.take().expect("the output is piped");
    let mut stderr = child.stderr.take().expect("the output is piped");

    let mut tail = Vec::new();
    let read_errors = async {
        let mut buffer = vec![0; ERROR_LEN_MAX];
        while let len @ 1.. = stderr.read(&mut buffer).await? {
            log(&buffer[..len]);
            tail.extend(&buffer[..len]);
            tail.drain(..tail.len().saturating_sub(ERROR_LEN_MAX));
        }
        Ok(())
    };
    let (stdout, ()) = tokio::try_join!(read_limited(stdout), read_errors)?;
    let status = child.wait().await?;
    // The ID of the group may now be given to another process.
    std::mem::forget(group);

    let mut stderr = String::from_utf8_lossy(&tail).into_owned();
    if status.code().is_none() {
        stderr += &format!("\nthe program has ended with {status}, perhaps for lack of memory");
    }
    Ok(Output { has_succeeded: status.success(), stdout, stderr })
}

/// Starts a program from a thread that never ends. Linux kills a sandbox when the thread that has started it ends, as
/// those of the runtime do when they are idle.
async fn spawn(mut command: Command) -> io::Result<Child> {
    type Job = Box<dyn FnOnce() + Send>;
    static JOBS: LazyLock<mpsc::Sender<Job>> = LazyLock::new(|| {
        let (sender, jobs) = mpsc::channel::<Job>();
        std::thread::spawn(move || jobs.into_iter().for_each(|job| job()));
        sender
    });

    let (runtime, (sender, child)) = (Handle::current(), oneshot::channel());
    let job = move || {
        let _context = runtime.enter();
        drop(sender.send(command.kill_on_drop(true).spawn()));
    };
    // If the job is lost, the receiver fails.
    drop(JOBS.send(Box::new(job)));
    child.await.map_err(io::Error::other)?
}

async fn read_limited(from: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut bytes = Vec::new();
    if from.take(OUTPUT_LEN_MAX).read_to_end(&mut bytes).await? as u64 == OUTPUT_LEN_MAX {
        return Err(io::Error::other("its output is too long"));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Kills the processes of a group on drop.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // Ignore errors: the processes may have ended.
        let _ = self.0.map(|group| killpg(group, Signal::SIGKILL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn program_outlives_the_thread_that_has_asked_for_it() {
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig=KILL", "sh", "-c", "echo; read line; exit 0"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let started = async {
            let mut child = spawn(command).await.unwrap();
            child.stdout.as_mut().unwrap().read_u8().await.unwrap();
            child
        };
        let runtime = Handle::current();
        let asker = move || std::thread::spawn(move || runtime.block_on(started)).join().unwrap();
        assert!(tokio::task::spawn_blocking(asker).await.unwrap().wait().await.unwrap().success());
    }
}
