//! Chooses the next step of a task from its observed and its desired state.

use skep_model::TaskState;

/// A step in the lifecycle of a task, such as preparing or starting its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskStep {
    Accept,
    /// Pull the image and create the container.
    Prepare,
    /// The container is ready: wait until the manager wants the task to run.
    AwaitStart,
    Start,
    /// The container is running: wait until it ends, or until the task should stop.
    Watch,
    /// The task should not run any more.
    Stop,
}

/// Returns the next step towards the desired state, or `None` if there is nothing left to do. The
/// observed state only moves forward, unless the container is restarted.
#[must_use]
pub fn next_step(observed: TaskState, desired: TaskState) -> Option<TaskStep> {
    use TaskState as S;
    match observed {
        S::Complete | S::Shutdown | S::Failed | S::Rejected | S::Remove | S::Orphaned => None,
        _ if !desired.is_wanted() => Some(TaskStep::Stop),
        S::New | S::Pending | S::Assigned => Some(TaskStep::Accept),
        S::Accepted | S::Preparing => Some(TaskStep::Prepare),
        S::Ready if desired < S::Running => Some(TaskStep::AwaitStart),
        S::Ready | S::Starting => Some(TaskStep::Start),
        S::Running => Some(TaskStep::Watch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_moves_forward_and_stops_when_it_should_not_run() {
        use TaskState as S;
        for (observed, desired, want) in [
            (S::Assigned, S::Running, Some(TaskStep::Accept)),
            (S::Accepted, S::Ready, Some(TaskStep::Prepare)),
            (S::Ready, S::Ready, Some(TaskStep::AwaitStart)),
            (S::Ready, S::Running, Some(TaskStep::Start)),
            (S::Starting, S::Running, Some(TaskStep::Start)),
            (S::Running, S::Running, Some(TaskStep::Watch)),
            (S::Running, S::Shutdown, Some(TaskStep::Stop)),
            (S::Preparing, S::Remove, Some(TaskStep::Stop)),
            (S::Failed, S::Shutdown, None),
            (S::Complete, S::Running, None),
            (S::Ready, S::Complete, Some(TaskStep::Start)),
            (S::Running, S::Complete, Some(TaskStep::Watch)),
            (S::Complete, S::Complete, None),
        ] {
            assert_eq!(next_step(observed, desired), want, "{observed:?} towards {desired:?}");
        }
    }
}
