//! Runs the commands that a service wants before and after its backup, such as `pg_dump`, and those of backup tests.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_backup::{permanent, temporary};
use skep_engine::{Engine, EngineError, ExecSpec, ExecState};
use skep_model::with_causes;
use skep_model::work::{Hook, WorkError};

use crate::conversion::TASK_ID_LABEL;
use crate::work::WorkContext;

/// A command that runs longer than this is killed, and fails the backup.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// The time that each `after` command still gets once the work is cancelled.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The number of bytes from the end of a failed command's output that are kept.
const OUTPUT_LEN_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Before,
    After,
    Test,
}

/// Runs the commands until one fails.
pub(super) async fn run_before(context: &WorkContext, hooks: &[Hook]) -> Result<(), WorkError> {
    for hook in hooks {
        run(&context.engine, Purpose::Before, hook, context.cancelled.cancelled()).await?;
    }
    Ok(())
}

/// Runs all commands, also if the work is cancelled. Returns the first error.
pub(super) async fn run_after(context: &WorkContext, hooks: &[Hook]) -> Result<(), WorkError> {
    let mut result = Ok(());
    for hook in hooks {
        let cancelled = async {
            context.cancelled.cancelled().await;
            tokio::time::sleep(GRACE_PERIOD).await;
        };
        let ended = run(&context.engine, Purpose::After, hook, cancelled).await;
        result = result.and(ended);
    }
    result
}

/// Runs the command of a backup test.
pub(super) async fn run_test(context: &WorkContext, hook: &Hook) -> Result<(), WorkError> {
    run(&context.engine, Purpose::Test, hook, context.cancelled.cancelled()).await
}

async fn run(
    engine: &Engine,
    purpose: Purpose,
    hook: &Hook,
    cancelled: impl Future<Output = ()>,
) -> Result<(), WorkError> {
    let task = hook.task.to_string();
    let name = match purpose {
        Purpose::Before => "the backup's 'before' command",
        Purpose::After => "the backup's 'after' command",
        Purpose::Test => "the command",
    };
    let subject = format!("{name} in task {task}");
    let mut containers = engine.containers().list().into_iter();
    let container = containers.find(|container| container.config.labels.get(TASK_ID_LABEL) == Some(&task));
    let container = container.ok_or_else(|| temporary(format!("cannot run {subject}: it has no container")))?.id;
    let failed = |error: EngineError| WorkError {
        message: format!("cannot run {subject}: {}", with_causes(&error)),
        is_temporary: !matches!(error, EngineError::ExecStart(_)),
    };
    let spec = ExecSpec { command: hook.command.clone(), ..ExecSpec::default() };
    let exec = engine.execs().create(&container, spec).map_err(failed)?;
    let mut streams = engine.execs().start(&exec, None).await.map_err(failed)?;
    let mut output = Vec::new();
    let exited = async {
        while let Some((_, bytes)) = streams.output.next().await {
            output.extend(bytes);
            output.drain(..output.len().saturating_sub(OUTPUT_LEN_MAX));
        }
        engine.execs().wait(&exec).await
    };
    let problem = tokio::select! {
        code = exited => match code.map_err(failed)? {
            0 => return Ok(()),
            code => format!("exited with code {code}"),
        },
        () = tokio::time::sleep(TIMEOUT) => format!("did not end within {} minutes", TIMEOUT.as_secs() / 60),
        () = cancelled => "was cancelled".to_owned(),
    };
    kill_exec(engine, &exec, &container);
    let output = String::from_utf8_lossy(&output).replace(char::is_control, " ");
    Err(permanent(match output.trim() {
        "" => format!("{subject} {problem}"),
        output if purpose == Purpose::Test => format!("{subject} {problem}: {output}"),
        // Viewers and the receivers of alerts see the error. A dump prints data, and can quote its password.
        output => {
            tracing::warn!(task, output, "{name} {problem}");
            format!("{subject} {problem}: 'journalctl -u skep' on that node shows its output")
        }
    }))
}

/// Kills the process of an exec if it still runs.
fn kill_exec(engine: &Engine, exec: &str, container: &str) {
    let Ok(ExecState::Running { pid }) = engine.execs().get(exec).map(|exec| exec.state()) else { return };
    // The process may have just ended, and one outside of the container may have its ID.
    if std::fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| cgroups.contains(container)) {
        // This only fails if the process has ended.
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
}
