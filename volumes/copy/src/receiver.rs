//! The receiver's side of a transfer.

use std::sync::Mutex;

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
    /// The number of bytes that differed, in all passes.
    pub bytes: u64,
    pub report: Report,
}

/// Makes the directories equal to the sender's, in the same order, and writes them to disk.
///
/// After an error, the directories may be incomplete. The next transfer then compares their content.
pub fn receive(
    channel: &dyn Channel,
    destinations: &[Destination],
    observer: &dyn Observer,
) -> Result<Received, CopyError> {
    let mut input = Input::new(channel);
    let mut output = Output::new(channel);
    let (tokens, may_compare) = match input.next()? {
        Update::Begin { tokens, may_compare } if tokens.len() == destinations.len() => (tokens, may_compare),
        other => return Err(unexpected(&other)),
    };
    let mut replicas = Vec::new();
    for (destination, offered) in destinations.iter().zip(tokens) {
        let mut replica = Replica::open(destination, offered, &Heartbeat(Mutex::new(&mut output), observer))?;
        let is_listed = replica.choose_listing(offered, may_compare);
        output.push(&Listed::Tree { is_known: replica.has(offered), is_listed })?;
        if is_listed {
            list(&destination.copy.dir, &mut output, observer).map_err(|error| reason(error, &mut input))?;
        }
        replicas.push(replica);
    }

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
                output.push(&Listed::Ready)?;
                output.flush()?;
                bytes += replicas[tree].apply(&mut input, read_commit, observer)?;
                output.push(&Listed::Ready)?;
            }
            Update::Finish(mut report) if replicas.iter().all(Replica::is_complete) => {
                report.differences.resize(replicas.len(), None);
                report.differences.iter_mut().flatten().for_each(|path| *path = sanitize(path));
                return Ok(Received { bytes, report });
            }
            other => return Err(unexpected(&other)),
        }
    }
}

fn read_commit(input: &mut Input<'_>) -> Result<Token, CopyError> {
    loop {
        match input.next()? {
            Update::Progress { .. } => {}
            Update::Commit(token) => return Ok(token),
            other => return Err(unexpected(&other)),
        }
    }
}

/// Returns the sender's reason if it has closed the channel, and otherwise `error`.
fn reason(error: CopyError, input: &mut Input<'_>) -> CopyError {
    if matches!(error, CopyError::Stream(_))
        && let Ok(update @ Update::Failed { .. }) = input.next()
    {
        return unexpected(&update);
    }
    error
}

/// An observer that shows the waiting sender that the receiver still works.
struct Heartbeat<'a, 'o>(Mutex<&'a mut Output<'o>>, &'a dyn Observer);

impl Observer for Heartbeat<'_, '_> {
    fn is_cancelled(&self) -> bool {
        if let Ok(mut output) = self.0.try_lock()
            && output.is_due()
        {
            // The next message fails in the same way.
            drop(output.push(&Listed::Busy).and_then(|()| output.flush()));
        }
        self.1.is_cancelled()
    }

    fn set_progress(&self, _: u64, _: u64) {}
}
