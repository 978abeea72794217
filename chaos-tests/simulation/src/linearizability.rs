//! Checks whether the history of a register is linearizable, that is, whether an unreplicated
//! register could have given the same responses.
//!
//! Each operation must take effect at one moment between its call and its response. The search
//! tries the operations in every possible order (Wing and Gong), and caches the states that it has
//! visited (Lowe).

use std::collections::HashSet;

/// A client's read or write of a register. Every write uses a unique value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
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
pub(crate) struct Event {
    pub(crate) operation: Operation,
    pub(crate) called: u64,
    pub(crate) responded: Option<u64>,
}

/// Returns whether `events` are linearizable for a register with the initial value 0.
pub(crate) fn is_linearizable(events: &[Event]) -> bool {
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
        assert_eq!(is_linearizable(events), expected, "{events:?}");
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
}
