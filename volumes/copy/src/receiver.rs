//! The receiver's side of a transfer.

use parking_lot::Mutex;

use crate::error::CopyError;
use crate::listing::list;
use crate::protocol::{Channel, Input, Listed, Output, Report, Token, Update};
use crate::replica::{Destination, Replica};
use crate::space::Space;
use crate::updates::{sanitize, unexpected};
use crate::writers::{Observer, check};

/// The result of a transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Received {
    /// The number of bytes of file content that were received, in all passes.
    pub bytes: u64,
    pub report: Report,
}

/// Makes each destination equal to the sender's directory at the same position, and writes it to disk.
///
/// # Errors
///
/// - [`CopyError::NoSpace`] or [`CopyError::DiskFull`] if the copy does not fit on the disk.
/// - [`CopyError::File`] if a file cannot be written, or the sender names an invalid file.
/// - [`CopyError::Stream`] if the connection is lost.
/// - [`CopyError::Protocol`] if the sender's messages are invalid, or are for another number of directories.
/// - [`CopyError::Other`] with the sender's message, if the sender fails.
/// - [`CopyError::Cancelled`] if `observer` cancels the transfer.
///
/// The destinations may then be incomplete. The next transfer compares their content, and repairs them.
pub fn receive(
    channel: &dyn Channel,
    destinations: &[Destination],
    observer: &dyn Observer,
) -> Result<Received, CopyError> {
    let mut input = Input::new(channel);
    let mut output = Output::new(channel);
    let mut replicas = begin(destinations, &mut input, &mut output, observer)?;

    let mut bytes = 0;
    loop {
        output.flush()?;
        check(observer, None)?;
        match input.next()? {
            Update::Progress { done_bytes, total_bytes } => {
                observer.set_progress(done_bytes.min(total_bytes), total_bytes)
            }
            Update::Pass { tree, growth } if tree < replicas.len() => {
                let available = Space::of(&destinations[tree].copy.dir)?.available()?;
                if growth > available {
                    return Err(CopyError::NoSpace { needed: growth, available });
                }
                // The first `Ready` accepts the pass. The second confirms that the pass is on disk.
                output.push(&Listed::Ready)?;
                output.flush()?;
                bytes += replicas[tree].apply(&mut input, read_commit, observer)?;
                output.push(&Listed::Ready)?;
            }
            // A sender must not declare a copy finished that it has never filled.
            Update::Finish(mut report) if replicas.iter().all(Replica::is_complete) => {
                // The report is shown to people, and the sender is not trusted.
                report.differences.resize(replicas.len(), None);
                for path in report.differences.iter_mut().flatten() {
                    *path = sanitize(path);
                }
                return Ok(Received { bytes, report });
            }
            other => return Err(unexpected(&other)),
        }
    }
}

/// Reads the sender's first message, opens the copies, and tells the sender what each copy contains.
fn begin<'a>(
    destinations: &'a [Destination],
    input: &mut Input<'_>,
    output: &mut Output<'_>,
    observer: &dyn Observer,
) -> Result<Vec<Replica<'a>>, CopyError> {
    let (tokens, may_compare) = match input.next()? {
        Update::Begin { tokens, may_compare } if tokens.len() == destinations.len() => (tokens, may_compare),
        other => return Err(unexpected(&other)),
    };
    let mut replicas = Vec::new();
    for (destination, sender_token) in destinations.iter().zip(tokens) {
        // Catching up with a standby copy can take long.
        let heartbeat = Heartbeat { output: Mutex::new(&mut *output), observer };
        let mut replica = Replica::open(destination, sender_token, &heartbeat)?;

        let is_listed = replica.choose_listing(sender_token, may_compare);
        output.push(&Listed::Tree { is_known: replica.has(sender_token), is_listed })?;
        if is_listed {
            list(&destination.copy.dir, output, observer).map_err(|error| prefer_senders_error(error, input))?;
        }
        replicas.push(replica);
    }
    Ok(replicas)
}

/// Waits for the `Commit` that ends a pass, and returns its token.
fn read_commit(input: &mut Input<'_>) -> Result<Token, CopyError> {
    loop {
        match input.next()? {
            Update::Progress { .. } => {}
            Update::Commit(token) => return Ok(token),
            other => return Err(unexpected(&other)),
        }
    }
}

/// Replaces the error of a lost connection by the sender's own error, if the sender sent one before it closed the
/// channel.
fn prefer_senders_error(error: CopyError, input: &mut Input<'_>) -> CopyError {
    if matches!(error, CopyError::Stream(_))
        && let Ok(update @ Update::Failed { .. }) = input.next()
    {
        return unexpected(&update);
    }
    error
}

/// An observer that sends `Busy` during its checks for cancellation, so that the waiting sender does not time out.
struct Heartbeat<'a, 'o> {
    output: Mutex<&'a mut Output<'o>>,
    observer: &'a dyn Observer,
}

impl Observer for Heartbeat<'_, '_> {
    fn is_cancelled(&self) -> bool {
        if let Some(mut output) = self.output.try_lock()
            && output.is_due()
        {
            // Ignoring an error is safe: the next message fails in the same way.
            drop(output.push(&Listed::Busy).and_then(|()| output.flush()));
        }
        self.observer.is_cancelled()
    }

    fn set_progress(&self, _: u64, _: u64) {}
}
