//! The transitions between the states of a container. This module does no I/O: it returns actions,
//! which the engine carries out.

use std::time::Duration;

use skep_model::Timestamp;

use crate::container::config::ContainerConfig;
use crate::container::restart::RestartBackoff;
use crate::container::state::{ContainerExit, ContainerState, RunningState};

/// The state that the user wants for a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DesiredState {
    /// The container should run. Its restart policy decides whether it is restarted after an exit.
    #[default]
    Run,
    Stop,
    /// The container is being stopped, and will then be started again (`docker restart`).
    Restart,
    /// The container must never run again.
    Retired,
}

/// Something that happened to a container.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LifecycleEvent {
    StartRequested,
    StopRequested,
    RestartRequested,
    /// The container could not be stopped for a restart.
    RestartFailed,
    /// The container must never run again.
    Retired,
    /// The stopped container has got a new configuration, and is like a new one, apart from its files.
    Reconfigured,
    /// The delay before an automatic restart is over.
    DelayEnded,
    /// The container's first process has started.
    Started(RunningState),
    StartFailed(ContainerExit),
    /// The first process has exited. The container's resources still have to be released.
    ProcessExited,
    /// The resources of the exited container are released.
    Released(ContainerExit),
}

/// An action that the engine has to carry out after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LifecycleAction {
    None,
    StartAfter(Duration),
    Remove,
}

/// The data that a container's state machine keeps between events, such as the restart count.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerLifecycle {
    pub(crate) desired_state: DesiredState,
    backoff: RestartBackoff,
    /// The number of automatic restarts.
    pub(crate) restarts: u32,
}

impl ContainerLifecycle {
    /// Restores the lifecycle data from the container's record on disk.
    pub(crate) fn restore(is_stopped_by_user: bool, restarts: u32) -> Self {
        let desired_state = if is_stopped_by_user { DesiredState::Stop } else { DesiredState::Run };
        Self { desired_state, restarts, ..Self::default() }
    }

    /// Updates the state of a container after an event. Returns the action that the engine has to
    /// carry out.
    pub(crate) fn apply(
        &mut self,
        state: &mut ContainerState,
        event: LifecycleEvent,
        config: &ContainerConfig,
    ) -> LifecycleAction {
        match event {
            LifecycleEvent::Retired => self.desired_state = DesiredState::Retired,
            LifecycleEvent::Reconfigured => {
                *self = Self::default();
                *state = ContainerState::Created;
            }
            LifecycleEvent::StartRequested | LifecycleEvent::RestartRequested | LifecycleEvent::RestartFailed
                if self.desired_state == DesiredState::Retired => {}
            LifecycleEvent::StartRequested => {
                (self.desired_state, self.backoff) = (DesiredState::Run, RestartBackoff::default())
            }
            LifecycleEvent::RestartRequested => self.desired_state = DesiredState::Restart,
            LifecycleEvent::RestartFailed => self.desired_state = DesiredState::Stop,
            LifecycleEvent::StopRequested => {
                if self.desired_state == DesiredState::Run {
                    self.desired_state = DesiredState::Stop;
                }
                if let ContainerState::Restarting(exit) = state {
                    *state = ContainerState::Exited(exit.clone());
                }
            }
            LifecycleEvent::DelayEnded => self.restarts += 1,
            LifecycleEvent::Started(running) => *state = ContainerState::Running(running),
            LifecycleEvent::ProcessExited => {
                if let ContainerState::Running(running) = state {
                    running.has_exited = true;
                }
            }
            LifecycleEvent::StartFailed(exit) => {
                *state = ContainerState::Exited(exit);
                return self.after_exit(config);
            }
            LifecycleEvent::Released(exit) => {
                if let Some(delay) = self.restart_delay(&exit, config) {
                    *state = ContainerState::Restarting(exit);
                    return LifecycleAction::StartAfter(delay);
                }
                *state = ContainerState::Exited(exit);
                return self.after_exit(config);
            }
        }
        LifecycleAction::None
    }

    /// Returns the delay before an automatic restart, or `None` if the container stays stopped.
    fn restart_delay(&mut self, exit: &ContainerExit, config: &ContainerConfig) -> Option<Duration> {
        if self.desired_state != DesiredState::Run {
            return None;
        }
        let never_ran = exit.started_at == Timestamp::NEVER;
        let ran = if never_ran { Duration::ZERO } else { exit.finished_at.since(exit.started_at) };
        self.backoff.handle_exit(config.restart, exit.code, ran)
    }

    fn after_exit(&self, config: &ContainerConfig) -> LifecycleAction {
        if config.auto_remove && self.desired_state != DesiredState::Restart {
            LifecycleAction::Remove
        } else {
            LifecycleAction::None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::container::config::RestartPolicy;

    fn exit(code: i32) -> ContainerExit {
        let at = Timestamp::from_nanos(1);
        ContainerExit {
            code,
            started_at: at,
            finished_at: at,
            oom_killed: false,
            host_shortage: None,
            error: String::new(),
            cause: crate::ExitCause::Process,
        }
    }

    /// Applies events to an exited container. Returns the last action and the name of the final
    /// state.
    fn run(
        config: &ContainerConfig,
        events: impl IntoIterator<Item = LifecycleEvent>,
    ) -> (LifecycleAction, &'static str) {
        let (mut lifecycle, mut state) = (ContainerLifecycle::default(), ContainerState::Exited(exit(0)));
        let last = events.into_iter().map(|event| lifecycle.apply(&mut state, event, config)).last();
        (last.unwrap(), state.as_str())
    }

    #[test]
    fn restart_policy_applies_unless_a_user_has_stopped_the_container() {
        let config = ContainerConfig { restart: RestartPolicy::Always, ..ContainerConfig::default() };
        let (action, state) = run(&config, [LifecycleEvent::Released(exit(0))]);
        assert_matches!(action, LifecycleAction::StartAfter(_));
        assert_eq!(state, "restarting");
        let stopped = [LifecycleEvent::StopRequested, LifecycleEvent::Released(exit(0))];
        assert_eq!(run(&config, stopped), (LifecycleAction::None, "exited"));
        let stopped_before_restart = [LifecycleEvent::Released(exit(0)), LifecycleEvent::StopRequested];
        assert_eq!(run(&config, stopped_before_restart), (LifecycleAction::None, "exited"));
        let started_again =
            [LifecycleEvent::StopRequested, LifecycleEvent::StartRequested, LifecycleEvent::Released(exit(0))];
        assert_matches!(run(&config, started_again).0, LifecycleAction::StartAfter(_));
    }

    #[test]
    fn temporary_container_is_removed_after_its_exit_but_not_during_a_restart() {
        let config = ContainerConfig { auto_remove: true, ..ContainerConfig::default() };
        assert_eq!(run(&config, [LifecycleEvent::Released(exit(0))]).0, LifecycleAction::Remove);
        assert_eq!(run(&config, [LifecycleEvent::StartFailed(exit(127))]).0, LifecycleAction::Remove);
        let restart =
            [LifecycleEvent::RestartRequested, LifecycleEvent::StopRequested, LifecycleEvent::Released(exit(0))];
        assert_eq!(run(&config, restart).0, LifecycleAction::None);
        let failed_restart =
            [LifecycleEvent::RestartRequested, LifecycleEvent::RestartFailed, LifecycleEvent::Released(exit(0))];
        assert_eq!(run(&config, failed_restart).0, LifecycleAction::Remove);
    }
}
