//! Watches the operations on volumes and backups. The leader carries them out, so they continue
//! without the client.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressStyle};
use serde::de::DeserializeOwned;
use skep_api_types::operation::{Operation, OperationKind, Started};
use skep_model::operation::Phase;

use crate::client::{Client, escape};
use crate::converge::release::Interrupted;
use crate::output::{bytes, escape_controls, print_line, print_note, print_prose};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long requests may fail, for example during the election of a leader, before the client gives up.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
const OPERATIONS_PATH: &str = "/skep/v1/operations";
const BAR_TEMPLATE: &str = "{bar:24} {binary_bytes}/{binary_total_bytes} {wide_msg}";
const COUNTER_TEMPLATE: &str = "{spinner} {binary_bytes} {wide_msg}";
const SPINNER_TEMPLATE: &str = "{spinner} {wide_msg}";

/// The option of all commands that start operations.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct DetachArg {
    /// Exit immediately instead of waiting for the result
    #[arg(short, long)]
    pub(crate) detach: bool,
}

impl DetachArg {
    /// Returns the operations of a batch once all have ended. With `--detach`, prints the ID of the
    /// batch and returns none. `cancel` is the command that cancels them.
    pub(crate) async fn watch(
        self,
        client: &Client,
        started: &Started,
        cancel: &str,
    ) -> anyhow::Result<Vec<Operation>> {
        if self.detach {
            return print_line(&started.batch).map(|()| Vec::new());
        }
        let watching = async {
            let mut view = BatchView::new(&started.batch);
            loop {
                let operations = view.refresh(client).await?;
                anyhow::ensure!(!operations.is_empty(), "the cluster no longer knows the operation: see 'skep status'");
                if operations.iter().all(|operation| operation.phase.has_ended()) {
                    return Ok(operations);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        until_interrupted(watching, cancel).await
    }
}

/// Runs `watching` until the user presses Ctrl-C. `cancel` is the command that cancels the operation.
pub(crate) async fn until_interrupted<T>(
    watching: impl Future<Output = anyhow::Result<T>>,
    cancel: &str,
) -> anyhow::Result<T> {
    tokio::select! {
        result = watching => return result,
        result = tokio::signal::ctrl_c() => result?,
    }
    print_note(format!("The operation continues in the cluster. To cancel it, run '{cancel}'."));
    Err(Interrupted.into())
}

/// Sends a GET request, and repeats it while the daemon or the leader is away.
pub(crate) async fn get_with_retries<T: DeserializeOwned>(client: &Client, path: &str) -> anyhow::Result<Option<T>> {
    let start = Instant::now();
    loop {
        match client.find(path).await {
            Err(_) if start.elapsed() < OUTAGE_MAX => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result.context("cannot watch the operation, which continues in the cluster"),
        }
    }
}

/// Returns an error with the messages of the operations that have failed, if any.
pub(crate) fn check(operations: &[Operation]) -> anyhow::Result<()> {
    let failed = operations.iter().filter(|operation| operation.phase == Phase::Failed);
    let errors: Vec<_> = failed.map(|it| escape_controls(&format!("{} failed: {}", subject(it), it.message))).collect();
    anyhow::ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Returns the operations that have succeeded.
pub(crate) fn succeeded(operations: &[Operation]) -> impl Iterator<Item = &Operation> {
    operations.iter().filter(|operation| operation.phase == Phase::Succeeded)
}

/// Cancels the batches of the selected operations. Returns whether there were any.
pub(crate) async fn cancel(client: &Client, is_selected: impl Fn(&Operation) -> bool) -> anyhow::Result<bool> {
    let mut operations: Vec<Operation> = client.get(OPERATIONS_PATH).await?;
    operations.retain(is_selected);
    let can_cancel = |operation: &Operation| operation.phase != Phase::Starting;
    // If it is too late for all of them, the daemon says so.
    if operations.iter().any(can_cancel) {
        operations.retain(can_cancel);
    }
    for batch in operations.iter().map(|operation| &operation.batch).collect::<BTreeSet<_>>() {
        client.post(&format!("/skep/v1/batches/{}/cancel", escape(batch))).await?;
    }
    operations.iter().try_for_each(|operation| print_escaped(&format!("Cancelled the {}.", subject(operation))))?;
    Ok(!operations.is_empty())
}

/// Prints a line that may contain text from a node.
pub(crate) fn print_escaped(text: &str) -> anyhow::Result<()> {
    print_prose(&escape_controls(text))
}

/// Prints the result of a move that has succeeded.
pub(crate) fn print_move(operation: &Operation) -> anyhow::Result<()> {
    let volumes = operation.volumes.join(", ");
    let node = &operation.node;
    let sent = bytes(operation.bytes);
    let pause = format_duration(operation.pause.duration());
    print_escaped(&format!("Moved {volumes} to {node}: {sent} sent, services stopped for {pause}."))?;
    print_left_directories(operation)
}

/// Says where the files are now, if an operation has replaced a directory of the user.
pub(crate) fn print_left_directories(operation: &Operation) -> anyhow::Result<()> {
    operation.left_directories.iter().try_for_each(|sentence| print_escaped(&format!("{sentence}.")))
}

/// Formats a duration as `0.25s`, `3m10s` or `26h5m`.
pub(crate) fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        ..60 => format!("{:.2}s", duration.as_secs_f64()),
        seconds @ 60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
    }
}

fn subject(operation: &Operation) -> String {
    let volumes = operation.volumes.join(", ");
    match operation.kind {
        OperationKind::Move => format!("move of {volumes}"),
        OperationKind::Promote => format!("promotion of {volumes}"),
        OperationKind::UpdateStandby => format!("standby copy of {volumes}"),
        OperationKind::BackUp => format!("backup of {volumes}"),
        OperationKind::BackUpCluster => "backup of the cluster's state".to_owned(),
        OperationKind::Restore => format!("restore of {volumes}"),
        OperationKind::SetTarget => "setup of the backup target".to_owned(),
        OperationKind::Prune => "pruning of backups".to_owned(),
        OperationKind::Verify => "check of the backups".to_owned(),
        OperationKind::TestCommand => "command of a backup test".to_owned(),
    }
}

/// Describes the phase of an operation. Returns `None` if it has ended.
fn describe_phase(operation: &Operation) -> Option<String> {
    let phase = match (operation.phase, operation.kind) {
        (Phase::Waiting, _) => "waiting".to_owned(),
        (Phase::Copying, OperationKind::Move | OperationKind::Restore) => format!("copying to {}", operation.node),
        (Phase::Copying, _) => format!("running on {}", operation.node),
        (Phase::Stopping, _) => "stopping the services".to_owned(),
        (Phase::Finishing, _) => "copying the last changes".to_owned(),
        (Phase::Starting, _) => format!("starting the services on {}", operation.node),
        (Phase::Succeeded | Phase::Failed, _) => return None,
    };
    let reason = if operation.message.is_empty() { String::new() } else { format!(" ({})", operation.message) };
    Some(escape_controls(&format!("{}: {phase}{reason}", subject(operation))))
}

/// The display of a batch on standard error: a progress bar on a terminal, otherwise one line for
/// each phase.
pub(crate) struct BatchView {
    path: String,
    bar: ProgressBar,
    /// The last line of each operation, by its ID.
    printed: BTreeMap<String, String>,
}

impl BatchView {
    pub(crate) fn new(batch: &str) -> Self {
        let path = format!("{OPERATIONS_PATH}?batch={}", escape(batch));
        Self { path, bar: ProgressBar::new_spinner(), printed: BTreeMap::new() }
    }

    /// Fetches the operations of the batch, and shows their progress.
    pub(crate) async fn refresh(&mut self, client: &Client) -> anyhow::Result<Vec<Operation>> {
        let operations: Vec<Operation> = get_with_retries(client, &self.path).await?.unwrap_or_default();
        let lines = operations.iter().filter_map(|operation| Some((operation, describe_phase(operation)?)));
        if self.bar.is_hidden() {
            for (operation, line) in lines {
                if self.printed.insert(operation.id.clone(), line.clone()).as_ref() != Some(&line) {
                    print_note(line);
                }
            }
        } else if let Some((operation, line)) = lines.min_by_key(|(it, _)| it.phase == Phase::Waiting) {
            let progress = operation.progress.unwrap_or_default();
            self.bar.set_style(ProgressStyle::with_template(match (progress.done_bytes, progress.total_bytes) {
                (0, 0) => SPINNER_TEMPLATE,
                (_, 0) => COUNTER_TEMPLATE,
                _ => BAR_TEMPLATE,
            })?);
            self.bar.update(|state| {
                state.set_len(progress.total_bytes.max(progress.done_bytes));
                state.set_pos(progress.done_bytes);
            });
            self.bar.set_message(line);
        }
        Ok(operations)
    }
}

impl Drop for BatchView {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::connect;

    #[tokio::test]
    async fn failed_operation_is_reported_with_its_escaped_message() {
        let dir = tempfile::tempdir().unwrap();
        let json = r#"[{"ID":"a","Batch":"a","Kind":"move","Volumes":["data"],"Phase":"failed",
            "Message":"full\u001b[2J","Node":"n2","Bytes":0,"Pause":0,"Progress":null,"Backups":[]}]"#;
        let (client, started) = (connect(dir.path(), json, "unused"), Started { batch: "a".into() });
        let operations = DetachArg { detach: false }.watch(&client, &started, "").await.unwrap();
        assert_eq!(check(&operations).unwrap_err().to_string(), r"move of data failed: full\u{1b}[2J");
    }
}
