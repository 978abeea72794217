//! The sender's choice of passes.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::clone::try_clone;
use crate::error::CopyError;
use crate::protocol::{Channel, Output, Update};
use crate::sender::Sender;
use crate::writers::{Observer, Writers};

/// The highest number of passes while the files change.
const LIVE_PASSES_MAX: usize = 3;
/// A difference in bytes that is too small for another live pass.
const SMALL_DIFFERENCE: u64 = 8 << 20;

/// The way in which the sender deals with processes that write to its files.
#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// Repeats passes while that shrinks the difference. The result is not consistent.
    Live,
    /// Runs one pass while the writers are held.
    Held(&'a dyn Writers),
    /// Holds the writers as briefly as possible: while the files are cloned into `staging`, or else
    /// for a last pass after live ones. `staging` is an empty directory on the files' file system.
    Frozen { writers: &'a dyn Writers, staging: Option<&'a Path> },
}

impl fmt::Debug for Mode<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Live => "Live",
            Self::Held(_) => "Held",
            Self::Frozen { .. } => "Frozen",
        })
    }
}

/// Sends directories to a [`receive`](crate::receive) at the other end of the channel, which also
/// gets any error. Returns the time for which the writers were paused.
///
/// `rate` is the limit in bytes per second while the writers run. Zero: none.
pub fn send(
    channel: &dyn Channel,
    dirs: &[PathBuf],
    mode: Mode<'_>,
    rate: u64,
    observer: &dyn Observer,
) -> Result<Duration, CopyError> {
    let mut sender = Sender::new(channel, rate, observer);
    match run_passes(&mut sender, dirs, mode, observer) {
        Ok(pause) => sender.send(&Update::Finish { pause }).map(|()| pause),
        Err(error @ CopyError::Stream(_)) => Err(error),
        Err(error) => {
            refuse(channel, &error);
            Err(error)
        }
    }
}

/// Makes the [`receive`](crate::receive) at the other end of the channel fail with an error.
pub fn refuse(channel: &dyn Channel, error: &CopyError) {
    let mut output = Output::new(channel);
    let update = Update::Failed { message: &error.with_cause(), is_temporary: error.is_temporary() };
    // If this fails, the receiver reports the lost connection.
    drop(output.push(&update).and_then(|()| output.flush()));
}

fn run_passes(
    sender: &mut Sender<'_>,
    dirs: &[PathBuf],
    mode: Mode<'_>,
    observer: &dyn Observer,
) -> Result<Duration, CopyError> {
    sender.begin(dirs)?;
    let writers = match mode {
        Mode::Live => return run_live_passes(sender, dirs).map(|()| Duration::ZERO),
        Mode::Held(writers) => writers,
        Mode::Frozen { writers, staging } => {
            if let Some(staging) = staging
                && let Some(clone) = try_clone(dirs, staging, writers, observer)?
            {
                return sender.pass(&clone.dirs, None).map(|_| clone.pause);
            }
            run_live_passes(sender, dirs)?;
            writers
        }
    };
    let hold = writers.hold()?;
    sender.pass(dirs, Some(&*hold))?;
    hold.release()
}

fn run_live_passes(sender: &mut Sender<'_>, dirs: &[PathBuf]) -> Result<(), CopyError> {
    let mut previous = u64::MAX;
    for _ in 0..LIVE_PASSES_MAX {
        let difference = sender.pass(dirs, None)?;
        // The next pass then only waits for its own writes.
        sender.sync()?;
        if difference < SMALL_DIFFERENCE || difference > previous / 4 * 3 {
            break;
        }
        previous = difference;
    }
    Ok(())
}
