//! Checks whether the history of a register is linearizable, that is, whether an unreplicated
//! register could have given the same responses.
//!
//! Each operation must take effect at one moment between its call and its response. The search
//! tries the operations in every possible order (Wing and Gong), and caches the states that it has
//! visited (Lowe).

use std::collections::HashSet;

/// A client's read or write of a register. Every write uses a unique value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Read(u64),
    /// Replaces the value `from` with `to`.
    Change {
        from: u64,
        to: u64,
    },
}

/// An operation with the times of its call and response. A change without a response may take
/// effect at any later time, or never.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    pub operation: Operation,
    pub called: u64,
    pub responded: Option<u64>,
}

/// The number of events that an error of [`check`] shows.
const SHOWN_EVENTS: usize = 20;

/// Checks whether `events` are linearizable for a register with the initial value 0. All their times must differ.
///
/// # Errors
///
/// Returns a description of the first response that contradicts the others, and of the operations before it.
pub fn check(events: &[Event]) -> Result<(), String> {
    if is_linearizable(events) {
        return Ok(());
    }
    let mut responses: Vec<u64> = events.iter().filter_map(|event| event.responded).collect();
    responses.sort_unstable();
    let time = responses[responses.partition_point(|&time| is_linearizable(&known_at(events, time)))];

    let mut known = known_at(events, time);
    known.sort_by_key(|event| event.responded.unwrap_or(event.called));
    let lines: Vec<String> =
        known[known.len().saturating_sub(SHOWN_EVENTS)..].iter().map(|event| format!("{event:?}")).collect();
    Err(format!("the last of these responses contradicts the others:\n{}", lines.join("\n")))
}

/// Returns the history as it was at `time`, without the later calls and responses.
fn known_at(events: &[Event], time: u64) -> Vec<Event> {
    let called = events.iter().filter(|event| event.called < time);
    let known = called.map(|event| Event { responded: event.responded.filter(|&at| at <= time), ..*event });
    known.filter(|event| event.responded.is_some() || matches!(event.operation, Operation::Change { .. })).collect()
}

fn is_linearizable(events: &[Event]) -> bool {
    let mut visited = HashSet::new();
    let mut queue = vec![(vec![false; events.len()], 0)];
    while let Some((done, value)) = queue.pop() {
        let remaining = || events.iter().enumerate().filter(|&(at, _)| !done[at]);
        // Only operations called before the earliest remaining response can take effect next.
        let Some(first_response) = remaining().filter_map(|(_, event)| event.responded).min() else { return true };
        for (at, event) in remaining().filter(|(_, event)| event.called < first_response) {
            let after = match event.operation {
                Operation::Read(read) if read == value => value,
                Operation::Change { from, to } if from == value => to,
                Operation::Read(_) | Operation::Change { .. } => continue,
            };
            let mut done = done.clone();
            done[at] = true;
            if visited.insert((done.clone(), after)) {
                queue.push((done, after));
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates an event with the given call and response times. `responded` is 0 if there was no
    /// response.
    fn event(operation: Operation, called: u64, responded: u64) -> Event {
        Event { operation, called, responded: (responded > 0).then_some(responded) }
    }

    fn check(events: &[Event], expected: bool) {
        assert_eq!(super::check(events).is_ok(), expected, "{events:?}");
    }

    #[test]
    fn stale_reads_and_lost_changes_are_detected() {
        let change = |from, to| Operation::Change { from, to };
        let read = Operation::Read;
        check(&[], true);
        check(&[event(change(0, 1), 1, 2), event(read(1), 3, 4)], true);
        check(&[event(change(0, 1), 1, 2), event(read(0), 3, 4)], false);
        // During a change, clients may read both values, but not the new one before the old one.
        check(&[event(change(0, 1), 1, 6), event(read(0), 2, 3), event(read(1), 4, 5)], true);
        check(&[event(change(0, 1), 1, 6), event(read(1), 2, 3), event(read(0), 4, 5)], false);
        // A change without a response may take effect late, or never.
        check(&[event(change(0, 1), 1, 0), event(read(0), 2, 3), event(read(1), 4, 5)], true);
        check(&[event(change(0, 1), 1, 0), event(change(0, 2), 2, 3), event(read(2), 4, 5)], true);
        // Two writes that replace the same old value cannot both succeed.
        check(&[event(change(0, 1), 1, 4), event(change(0, 2), 2, 3)], false);
    }

    #[test]
    fn error_ends_with_the_first_wrong_response() {
        let stale = event(Operation::Read(0), 3, 4);
        let events = [event(Operation::Change { from: 0, to: 1 }, 1, 2), stale, event(Operation::Read(7), 5, 6)];
        let error = super::check(&events).unwrap_err();
        assert!(error.ends_with(&format!("{stale:?}")), "{error}");
    }
}
