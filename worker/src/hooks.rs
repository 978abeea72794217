//! Runs the commands `post_start` and `pre_stop` of a task in its container.

use std::time::Duration;

use skep_engine::{ContainerState, Engine, EngineError, ExecSpec};
use skep_model::container::LifecycleHook;
use skep_model::units::Nanos;
use skep_model::{Task, with_causes};

/// The time that all `pre_stop` commands of a task get together, unless its stop grace period is longer.
const PRE_STOP_TIMEOUT_MIN: Duration = Duration::from_secs(10);
/// The number of bytes from the end of a failed command's output that its error has.
const OUTPUT_LEN_MAX: usize = 500;

/// Runs the `post_start` commands of a task whose container has just started, until one fails.
///
/// There is no time limit, so the caller must drop the future when the task should stop. A command that is running then
/// ends with the container. If the container exits first, this succeeds, because its exit says more than the error.
pub(crate) async fn run_post_start(engine: &Engine, task: &Task) -> Result<(), String> {
    for (index, hook) in task.spec.container.extra.post_start.iter().enumerate() {
        if let Err(problem) = run(engine, &task.name(), hook).await {
            return if has_exited(engine, task).await { Ok(()) } else { Err(format!("post_start[{index}] {problem}")) };
        }
    }
    Ok(())
}

/// Runs the `pre_stop` commands of a task, if its container is running. Failures are only logged: a task must stop when
/// the leader says so.
pub(crate) async fn run_pre_stop(engine: &Engine, task: &Task) {
    let container = &task.spec.container;
    let name = task.name();
    if container.extra.pre_stop.is_empty() || !is_running(engine, &name) {
        return;
    }
    let run_all = async {
        for (index, hook) in container.extra.pre_stop.iter().enumerate() {
            if let Err(problem) = run(engine, &name, hook).await {
                tracing::warn!(task = name, "pre_stop[{index}] {problem}");
            }
        }
    };
    let timeout = container.stop_grace_period.map_or(Duration::ZERO, Nanos::duration).max(PRE_STOP_TIMEOUT_MIN);
    if tokio::time::timeout(timeout, run_all).await.is_err() {
        tracing::warn!(task = name, "pre_stop did not end within {timeout:?}");
    }
}

/// Runs one command. The error completes a sentence about it.
async fn run(engine: &Engine, container: &str, hook: &LifecycleHook) -> Result<(), String> {
    let LifecycleHook { command, user, dir, env, privileged } = hook.clone();
    let spec = ExecSpec { command, user, env, privileged, working_dir: dir, ..ExecSpec::default() };
    let failed = |error: EngineError| format!("could not run: {}", with_causes(&error));
    let exec = engine.execs().create(container, spec).map_err(failed)?;
    let mut streams = engine.execs().start(&exec, None).await.map_err(failed)?;

    let mut output = Vec::new();
    while let Some((_, bytes)) = streams.output.next().await {
        output.extend(bytes);
        output.drain(..output.len().saturating_sub(OUTPUT_LEN_MAX));
    }
    let code = engine.execs().wait(&exec).await.map_err(failed)?;
    let output = String::from_utf8_lossy(&output).replace(char::is_control, " ");
    match (code, output.trim()) {
        (0, _) => Ok(()),
        (_, "") => Err(format!("exited with code {code}")),
        (_, output) => Err(format!("exited with code {code}: {output}")),
    }
}

fn is_running(engine: &Engine, container: &str) -> bool {
    engine.containers().inspect(container).is_ok_and(|found| matches!(found.state, ContainerState::Running(_)))
}

/// Returns whether the task's container has exited. The engine may learn that shortly after the end of an exec.
async fn has_exited(engine: &Engine, task: &Task) -> bool {
    const NOTICE_TIMEOUT: Duration = Duration::from_millis(500);
    let Ok(mut state) = engine.containers().watch(&task.name()) else { return true };
    let exited = state.wait_for(|state| !matches!(state, ContainerState::Running(_)));
    tokio::time::timeout(NOTICE_TIMEOUT, exited).await.is_ok()
}
