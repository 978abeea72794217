//! Lets the helper process ask the daemon to freeze the writers of a volume.
//!
//! The helper connects to a socket, and the daemon answers once the writers are frozen. The helper then sends a byte
//! or exits, and the daemon thaws them.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::socket::{Shutdown, shutdown};
use skep_model::encoding::encode;
use skep_model::units::Nanos;
use skep_model::work::WorkError;
use skep_model::{Extensible, with_causes};
use skep_volume_copy::{CopyError, Hold, Writers};

use crate::frames;
use crate::priority::NormalPriority;

const ANSWER_LEN_MAX: usize = 64 << 10;

#[derive(Debug, Extensible)]
enum Answer {
    Frozen,
    /// The writers run again, after this pause.
    Thawed(Nanos),
    /// The pause has reached this limit.
    Exceeded(Nanos),
    Failed(WorkError),
    /// Like `Thawed`, after a pause that the other backups of the application have shared.
    ThawedTogether(Nanos),
}

/// The daemon's side, for one pause. Dropping it deletes the socket.
#[derive(Debug)]
pub struct PauseServer {
    listener: UnixListener,
    path: PathBuf,
}

impl PauseServer {
    /// Creates a socket in `dir`, which only root may be able to enter.
    pub fn bind(dir: &Path) -> io::Result<Self> {
        let path = dir.join(format!("pause-{:016x}", rand::random::<u64>()));
        Ok(Self { listener: with_short_path(&path, UnixListener::bind)?, path })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Blocks until the pause is over, or until [`close`](Self::close) is called before it. Afterwards, `was_joint`
    /// says whether other backups have shared the pause.
    pub fn serve(&self, writers: &dyn Writers, was_joint: impl FnOnce() -> bool) {
        let Ok((mut stream, _)) = self.listener.accept() else { return };
        let nanos = |duration: Duration| Nanos(duration.as_nanos().try_into().unwrap_or(i64::MAX));
        let paused = writers.hold().and_then(|hold| {
            let waited =
                frames::write(&mut stream, &encode(&Answer::Frozen)).and_then(|()| stream.read_exact(&mut [0]));
            waited.map_err(CopyError::Stream)?;
            hold.release()
        });
        let was_joint = was_joint();
        let answer = match paused {
            Ok(pause) if was_joint => Answer::ThawedTogether(nanos(pause)),
            Ok(pause) => Answer::Thawed(nanos(pause)),
            Err(CopyError::PauseExceeded(limit)) => Answer::Exceeded(nanos(limit)),
            Err(error) => {
                Answer::Failed(WorkError { message: with_causes(&error), is_temporary: error.is_temporary() })
            }
        };
        // The helper may have failed for a reason of its own.
        drop(frames::write(&mut stream, &encode(&answer)));
    }

    pub fn close(&self) {
        // This only fails if the socket is closed already.
        let _ = shutdown(self.listener.as_raw_fd(), Shutdown::Both);
    }
}

impl Drop for PauseServer {
    fn drop(&mut self) {
        // A socket that stays is harmless.
        drop(fs::remove_file(&self.path));
    }
}

/// Calls `use_path` with another path for the same file. That of a socket may only have 107 bytes.
fn with_short_path<T>(path: &Path, use_path: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let dir = File::open(path.parent().unwrap_or(path))?;
    use_path(Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(path.file_name().unwrap_or_default()))
}

/// The helper's side.
pub(crate) struct RemoteWriters<'a> {
    pub(crate) socket: &'a Path,
    pub(crate) limit: Duration,
    /// The time at which the writers were frozen.
    pub(crate) frozen_at: OnceLock<Instant>,
    /// Whether other backups have shared the pause.
    pub(crate) was_joint: AtomicBool,
}

struct RemoteHold<'a> {
    was_joint: &'a AtomicBool,
    stream: UnixStream,
    start: Instant,
    limit: Duration,
    /// The frozen service must not wait for other processes, too.
    _priority: NormalPriority,
}

impl Writers for RemoteWriters<'_> {
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError> {
        let priority = NormalPriority::begin();
        let was_joint = &self.was_joint;
        let mut stream = with_short_path(self.socket, UnixStream::connect).map_err(CopyError::Stream)?;
        read_answer(&mut stream, was_joint)?;
        let start = *self.frozen_at.get_or_init(Instant::now);
        Ok(Box::new(RemoteHold { was_joint, stream, start, limit: self.limit, _priority: priority }))
    }
}

impl Hold for RemoteHold<'_> {
    fn check(&self) -> Result<(), CopyError> {
        if self.start.elapsed() < self.limit { Ok(()) } else { Err(CopyError::PauseExceeded(self.limit)) }
    }

    fn release(mut self: Box<Self>) -> Result<Duration, CopyError> {
        self.stream.write_all(&[0]).map_err(CopyError::Stream)?;
        read_answer(&mut self.stream, self.was_joint)
    }
}

/// Returns the length of the pause so far.
fn read_answer(stream: &mut UnixStream, was_joint: &AtomicBool) -> Result<Duration, CopyError> {
    let answer = frames::read(stream, ANSWER_LEN_MAX).and_then(|frame| frames::decode(&frame));
    match answer.map_err(CopyError::Stream)? {
        Answer::Frozen => Ok(Duration::ZERO),
        Answer::Thawed(pause) => Ok(pause.duration()),
        Answer::ThawedTogether(pause) => {
            was_joint.store(true, Ordering::Relaxed);
            Ok(pause.duration())
        }
        Answer::Exceeded(limit) => Err(CopyError::PauseExceeded(limit.duration())),
        Answer::Failed(WorkError { message, is_temporary }) => Err(CopyError::Other { message, is_temporary }),
    }
}
