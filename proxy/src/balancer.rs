//! Chooses the task for a request.

/// The state of a task, as one request sees it. Smaller is better, in the order of the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// Whether the task has recently failed to accept a connection.
    pub(crate) is_avoided: bool,
    /// Whether the request has already failed at this task.
    pub(crate) has_failed: bool,
    /// Whether the request's sticky cookie is missing or names another task.
    pub(crate) is_unfamiliar: bool,
    /// Whether the task's requests fail or hang, unlike those of others. A sticky session may only work there.
    pub(crate) is_outlier: bool,
    pub(crate) open_requests: usize,
}

/// Returns the best task. Equal tasks take turns if `turn` is increased for each request.
pub(crate) fn choose<T>(tasks: &[T], turn: usize, rank: impl Fn(&T) -> Rank) -> Option<&T> {
    let (before, after) = tasks.split_at(turn.checked_rem(tasks.len())?);
    after.iter().chain(before).min_by_key(|task| rank(task))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn working_task_with_fewest_requests_wins() {
        let open = |open_requests| Rank { open_requests, is_unfamiliar: true, ..Rank::default() };
        let sticky = Rank { is_unfamiliar: false, ..open(9) };
        for (ranks, expected) in [
            ([open(0), open(0), open(0)], [0, 1, 2]),
            ([open(2), open(1), open(3)], [1, 1, 1]),
            ([open(0), open(0), sticky], [2, 2, 2]),
            ([open(5), open(6), Rank { is_avoided: true, ..sticky }], [0, 0, 0]),
            ([Rank { has_failed: true, ..open(0) }, open(7), open(8)], [1, 1, 1]),
            ([Rank { is_avoided: true, ..open(0) }; 3], [0, 1, 2]),
        ] {
            let chosen = [0, 1, 2].map(|turn| *choose(&[0_usize, 1, 2], turn, |&index| ranks[index]).unwrap());
            assert_eq!(chosen, expected, "{ranks:?}");
        }
        assert_eq!(choose(&[], 0, |&rank: &Rank| rank), None);
    }
}
