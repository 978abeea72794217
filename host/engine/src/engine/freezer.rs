//! Keeps containers from writing to volumes while the volumes are copied.

use std::io::{self, Read as _, Write as _};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use skep_model::with_causes;
use skep_process::helper::HelperProgram;

use super::container::Container;
use super::volumes::{Volumes, WriteWatch};
use crate::container::freezing::{CgroupFreezer, EXPIRED_EXIT_CODE};
use crate::container::state::ContainerState;

/// How long to wait for a writer that is starting, or that another copy has frozen.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why containers could write to a volume during a copy.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    #[error("container {0} is running and can write to the volume: stop it first")]
    Running(String),
    /// Another attempt may succeed.
    #[error("a container that can write to the volume was started during the last pass")]
    Started,
    #[error("the pause has reached its limit of {0:?}")]
    Expired(Duration),
    #[error("cannot freeze the containers that write to the volume")]
    Failed(#[from] io::Error),
}

/// Freezes the containers that can write to volumes. All functions block.
pub struct Freezer {
    helper: Arc<HelperProgram>,
    volumes: Arc<Volumes>,
}

impl fmt::Debug for Freezer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Freezer").finish_non_exhaustive()
    }
}

/// A period in which no container writes to some volumes. Dropping it thaws the containers.
pub struct WriteHold {
    watch: Arc<WriteWatch>,
    frozen: Vec<(Arc<Container>, CgroupFreezer)>,
    /// The helper process and the time of its start. `None` if nothing is frozen.
    helper: Option<(Child, Instant)>,
    limit: Duration,
}

impl fmt::Debug for WriteHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteHold").finish_non_exhaustive()
    }
}

impl Freezer {
    pub(super) fn new(helper: Arc<HelperProgram>, volumes: Arc<Volumes>) -> Self {
        Self { helper, volumes }
    }

    /// Checks that no running container can write to the volumes.
    pub fn require_stopped(&self, volumes: &[String]) -> Result<WriteHold, FreezeError> {
        let (watch, writers) = self.volumes.watch_writers(volumes);
        match writers.first() {
            Some(writer) => Err(FreezeError::Running(writer.name())),
            None => Ok(WriteHold { watch, frozen: Vec::new(), helper: None, limit: Duration::ZERO }),
        }
    }

    /// Freezes all containers that can write to the volumes, for at most `limit`. Containers that the
    /// user has paused stay paused afterwards.
    pub fn freeze(&self, volumes: &[String], limit: Duration) -> Result<WriteHold, FreezeError> {
        let start = Instant::now();
        let mut hold = loop {
            if let Some(hold) = self.try_claim(volumes, limit) {
                break hold;
            }
            if start.elapsed() > BUSY_TIMEOUT {
                return Err(FreezeError::Started);
            }
            thread::sleep(BUSY_POLL_INTERVAL);
        };
        if hold.frozen.is_empty() {
            return Ok(hold);
        }
        let mut command = self.helper.command();
        command.arg("freeze").arg(limit.as_millis().min(i32::MAX as u128).to_string());
        command.args(hold.frozen.iter().map(|(_, freezer)| &freezer.0)).process_group(0).current_dir("/");
        let mut helper =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).as_std_mut().spawn()?;
        let stdout = helper.stdout.take();
        hold.helper = Some((helper, Instant::now()));
        if stdout.is_some_and(|mut stdout| stdout.read_exact(&mut [0]).is_ok()) {
            return Ok(hold);
        }
        let error = hold.thaw().err().unwrap_or(FreezeError::Expired(limit));
        // The cgroup of a container that has just exited is gone.
        Err(if hold.frozen.iter().all(|(container, _)| container.is_alive()) { error } else { FreezeError::Started })
    }

    /// Marks all writers as frozen. Returns `None` if one of them is starting, or is frozen already.
    fn try_claim(&self, volumes: &[String], limit: Duration) -> Option<WriteHold> {
        let (watch, writers) = self.volumes.watch_writers(volumes);
        let mut hold = WriteHold { watch, frozen: Vec::new(), helper: None, limit };
        for writer in writers {
            let guard = writer.lock_cgroup();
            let ContainerState::Running(running) = writer.state() else { return None };
            if running.paused || running.has_exited {
                continue;
            }
            if !writer.try_begin_freeze() {
                return None;
            }
            drop(guard);
            hold.frozen.push((writer, running.cgroup.freezer()));
        }
        Some(hold)
    }
}

impl WriteHold {
    /// Fails if a container may have written since the hold began.
    pub fn check(&self) -> Result<(), FreezeError> {
        if self.helper.as_ref().is_some_and(|(_, start)| start.elapsed() >= self.limit) {
            return Err(FreezeError::Expired(self.limit));
        }
        if self.watch.has_new_writer() { Err(FreezeError::Started) } else { Ok(()) }
    }

    /// Thaws the containers, and returns how long they were frozen. Fails if a container may have
    /// written since the hold began.
    pub fn release(mut self) -> Result<Duration, FreezeError> {
        self.check()?;
        self.thaw()
    }

    fn thaw(&mut self) -> Result<Duration, FreezeError> {
        let Some((mut helper, start)) = self.helper.take() else { return Ok(Duration::ZERO) };
        // A process that is being forked may also hold the pipe, so do not only close it. Writing fails
        // if the helper has exited.
        drop(helper.stdin.take().map(|mut stdin| stdin.write_all(b"\n")));
        let output = helper.wait_with_output()?;
        match output.status.code() {
            Some(0) => Ok(start.elapsed().min(self.limit)),
            Some(EXPIRED_EXIT_CODE) => Err(FreezeError::Expired(self.limit)),
            _ => {
                for (container, freezer) in &self.frozen {
                    if let Err(error) = freezer.thaw() {
                        tracing::error!(container = %container.id, error = with_causes(&error), "cannot thaw a container");
                    }
                }
                let reason = String::from_utf8_lossy(&output.stderr);
                Err(io::Error::other(format!("the helper failed ({}): {reason}", output.status)).into())
            }
        }
    }
}

impl Drop for WriteHold {
    fn drop(&mut self) {
        // The copy has failed already, for another reason.
        drop(self.thaw());
        self.frozen.iter().for_each(|(container, _)| container.end_freeze());
    }
}
