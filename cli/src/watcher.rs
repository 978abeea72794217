//! Watches work that the cluster carries out. All commands wait through this module, so they show progress, outlast an
//! election and react to Ctrl-C in the same way.

mod display;

use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

pub(crate) use self::display::{Amount, Display};
use crate::client::is_outage;
use crate::output::print_note;

/// The range of the time between two polls. It grows with the time that the work has taken.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
const INTERVAL_MAX: Duration = Duration::from_millis(250);
/// How long requests may fail, for example during an election or a restart of the daemon.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// The time after which a poll counts as lost. A host that loses power closes no connection.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// The option of all commands that start operations.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct DetachArg {
    /// Print the ID of the operation, instead of waiting for its result
    #[arg(short, long)]
    pub(crate) detach: bool,
}

/// The settings of one wait.
pub(crate) struct Watcher {
    /// The sentence for a user who will not see the end.
    detach_message: String,
    outage_max: Duration,
    is_quiet: bool,
}

impl Watcher {
    /// Watches work whose state `command` shows later.
    pub(crate) fn new(command: &str) -> Self {
        Self::with_detach_message(format!("The cluster goes on by itself: see '{command}'."))
    }

    /// Watches the operation `id`, or its parts.
    pub(crate) fn of_operation(id: &str) -> Self {
        Self::with_detach_message(format!(
            "The operation continues in the cluster. To cancel it, run 'skep operation cancel {id:.12}'."
        ))
    }

    /// Watches an operation that cannot be cancelled.
    pub(crate) fn of_final_operation(id: &str) -> Self {
        Self::new(&format!("skep operation watch {id:.12}"))
    }

    pub(crate) const fn with_detach_message(detach_message: String) -> Self {
        Self { detach_message, outage_max: OUTAGE_MAX, is_quiet: false }
    }

    pub(crate) fn quiet(self, is_quiet: bool) -> Self {
        Self { is_quiet, ..self }
    }

    /// Sets how long to retry while the manager is unreachable.
    pub(crate) fn outage_max(self, outage_max: Duration) -> Self {
        Self { outage_max, ..self }
    }

    /// Repeats `check` until it returns a value or an error, or the user presses Ctrl-C.
    ///
    /// A poll that fails because the manager or the leader is away is repeated, so it must not change the cluster.
    pub(crate) async fn run<T>(
        self,
        check: impl AsyncFnMut(&mut Display) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        self.run_with(&mut signal(SignalKind::interrupt())?, check).await
    }

    /// Like [`run`](Self::run), for a command that has been listening for Ctrl-C before.
    pub(crate) async fn run_with<T>(
        self,
        interrupts: &mut Signal,
        check: impl AsyncFnMut(&mut Display) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        tokio::select! {
            result = self.poll(check) => return result,
            _ = interrupts.recv() => {}
        }
        print_note(format!("Stopped waiting. {}", self.detach_message));
        Err(Interrupted.into())
    }

    /// Like [`run`](Self::run), but leaves Ctrl-C to the caller.
    pub(crate) async fn poll<T>(
        &self,
        mut check: impl AsyncFnMut(&mut Display) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        let mut display = Display::new(self.is_quiet);
        let started = Instant::now();
        let mut last_answer = started;
        loop {
            let outage = match tokio::time::timeout(POLL_TIMEOUT, check(&mut display)).await {
                Ok(Ok(Some(value))) => return Ok(value),
                Ok(Ok(None)) => None,
                Ok(Err(error)) if is_outage(&error) => Some(error),
                Ok(Err(error)) => return Err(error),
                Err(_) => Some(anyhow::anyhow!("the manager does not answer")),
            };
            match outage {
                None => {
                    last_answer = Instant::now();
                    display.remove_stale_rows();
                }
                Some(error) if last_answer.elapsed() >= self.outage_max => {
                    print_note(&self.detach_message);
                    return Err(error.context("the result is unknown"));
                }
                Some(_) => display.show("outage", "waiting for the manager, which does not answer or has no leader"),
            }
            tokio::time::sleep((started.elapsed() / 50).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        }
    }
}

/// The error after Ctrl-C. The result of the work is unknown, so a script must not continue.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl Interrupted {
    /// The exit code that shells use for SIGINT.
    pub(crate) const EXIT_CODE: u8 = 130;
}

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("interrupted")
    }
}

impl std::error::Error for Interrupted {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{Client, fake};

    #[tokio::test]
    async fn outage_is_waited_out_but_a_refusal_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let daemon = fake::connect(dir.path(), "7", "no such job");
        let away = Client::for_host("unix:///nonexistent").unwrap();
        let watcher = Watcher::new("skep status").quiet(true);

        let mut clients = [&away, &away, &daemon].into_iter();
        assert_eq!(watcher.poll::<u8>(async |_| clients.next().unwrap().find("/").await).await.unwrap(), 7);
        assert_eq!(
            watcher.poll(async |_| daemon.post("/").await.map(Some)).await.unwrap_err().to_string(),
            "no such job"
        );
        let error = watcher.outage_max(Duration::ZERO).poll::<u8>(async |_| away.find("/").await).await.unwrap_err();
        assert_eq!(error.to_string(), "the result is unknown");
    }
}
