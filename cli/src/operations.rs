//! Watches operations by their IDs. The leader carries them out, so they continue without the client.
//!
//! [`result`] works for all kinds. Operations on volumes and backups also have a list with the number of copied bytes.

use std::time::Duration;

use anyhow::{Context as _, bail};
use skep_api_types::operation::{Operation, OperationState, Started};
use skep_api_types::volume_operation::{VolumeOperation, VolumeOperationKind};
use skep_model::operation::OperationKind;
use skep_model::volume_operation::Phase;

use crate::client::{Client, escape};
use crate::output::{bytes, escape_controls, print_line, print_prose};
use crate::watcher::{Amount, DetachArg, Display, Watcher};

pub(crate) const OPERATIONS_PATH: &str = "/skep/v1/operations";
const VOLUME_OPERATIONS_PATH: &str = "/skep/v1/volume-operations";

/// Returns the operations whose ID starts with `id`, and their parts.
pub(crate) async fn fetch(client: &Client, id: &str) -> anyhow::Result<Vec<Operation>> {
    Ok(client.find(&format!("{OPERATIONS_PATH}?id={}", escape(id))).await?.unwrap_or_default())
}

/// Returns the operation `id` once it has ended, or `None` while it runs. It shows the progress on `display`, if there is one.
pub(crate) async fn result(
    client: &Client,
    id: &str,
    display: Option<&mut Display>,
) -> anyhow::Result<Option<Operation>> {
    let found = fetch(client, id).await?.into_iter().find(|operation| operation.id == id);
    let operation = found.context("the cluster no longer knows the operation: see 'skep status'")?;
    if operation.state.has_ended() {
        return Ok(Some(operation));
    }
    if let Some(display) = display {
        display.show(id, &format!("{}: {}", operation.title, operation.details));
    }
    Ok(None)
}

/// Returns the unfinished operations of one kind. This is for those that Docker's API starts, which returns no ID.
pub(crate) async fn running(client: &Client, kind: OperationKind) -> anyhow::Result<Vec<Operation>> {
    let mut all: Vec<Operation> = client.get(OPERATIONS_PATH).await?;
    all.retain(|operation| operation.kind == kind && !operation.state.has_ended());
    Ok(all)
}

/// Fails unless an operation that has ended has succeeded.
pub(crate) fn require_success(Operation { title, details, state, .. }: &Operation) -> anyhow::Result<()> {
    match state {
        OperationState::Succeeded => Ok(()),
        OperationState::Cancelled => bail!(escape_controls(&format!("the {title} was cancelled {details}"))),
        OperationState::Failed | OperationState::Queued | OperationState::Running => {
            bail!(escape_controls(&format!("the {title} has failed: {details}")))
        }
    }
}

/// Shows the operation `id` and its parts until all have ended, and returns them.
pub(crate) async fn await_family(client: &Client, id: &str) -> anyhow::Result<Vec<Operation>> {
    Watcher::of_operation(id)
        .run(async |display| {
            let family = fetch(client, id).await?;
            for operation in family.iter().filter(|operation| !operation.state.has_ended()) {
                display.show(&operation.id, &format!("{}: {}", operation.title, operation.details));
            }
            Ok(family.iter().all(|operation| operation.state.has_ended()).then_some(family))
        })
        .await
}

impl DetachArg {
    /// Returns the operations of a batch once all have ended. With `--detach`, prints the ID of the
    /// batch and returns none.
    pub(crate) async fn watch(self, client: &Client, started: &Started) -> anyhow::Result<Vec<VolumeOperation>> {
        if self.detach {
            return print_line(&started.id).map(|()| Vec::new());
        }
        Watcher::of_operation(&started.id)
            .run(async |display| {
                let operations = show_batch(client, display, &started.id).await?;
                anyhow::ensure!(!operations.is_empty(), "the cluster no longer knows the operation: see 'skep status'");
                Ok(operations.iter().all(|operation| operation.phase.has_ended()).then_some(operations))
            })
            .await
    }
}

/// Returns an error with the messages of the operations that have failed, if any.
pub(crate) fn check(operations: &[VolumeOperation]) -> anyhow::Result<()> {
    let failed = operations.iter().filter(|operation| operation.phase == Phase::Failed);
    let errors: Vec<_> = failed.map(|it| escape_controls(&format!("{} failed: {}", subject(it), it.message))).collect();
    anyhow::ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Returns the operations that have succeeded.
pub(crate) fn succeeded(operations: &[VolumeOperation]) -> impl Iterator<Item = &VolumeOperation> {
    operations.iter().filter(|operation| operation.phase == Phase::Succeeded)
}

/// Prints a line that may contain text from a node.
pub(crate) fn print_escaped(text: &str) -> anyhow::Result<()> {
    print_prose(&escape_controls(text))
}

/// Prints the result of a move that has succeeded.
pub(crate) fn print_move(operation: &VolumeOperation) -> anyhow::Result<()> {
    let volumes = operation.volumes.join(", ");
    let node = &operation.node;
    let sent = bytes(operation.bytes);
    let pause = format_duration(operation.pause.duration());
    print_escaped(&format!("Moved {volumes} to {node}: {sent} sent, services stopped for {pause}."))?;
    print_left_directories(operation)
}

/// Says where the files are now, if an operation has replaced a directory of the user.
pub(crate) fn print_left_directories(operation: &VolumeOperation) -> anyhow::Result<()> {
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

fn subject(operation: &VolumeOperation) -> String {
    let volumes = operation.volumes.join(", ");
    match operation.kind {
        VolumeOperationKind::Move => format!("move of {volumes}"),
        VolumeOperationKind::Promote => format!("promotion of {volumes}"),
        VolumeOperationKind::UpdateStandby => format!("standby copy of {volumes}"),
        VolumeOperationKind::BackUp => format!("backup of {volumes}"),
        VolumeOperationKind::BackUpCluster => "backup of the cluster's state".to_owned(),
        VolumeOperationKind::Restore => format!("restore of {volumes}"),
        VolumeOperationKind::SetTarget => "setup of the backup target".to_owned(),
        VolumeOperationKind::Prune => "pruning of backups".to_owned(),
        VolumeOperationKind::Verify => "check of the backups".to_owned(),
        VolumeOperationKind::TestCommand => "command of a backup test".to_owned(),
    }
}

/// Describes the phase of an operation. Returns `None` if it has ended.
fn describe_phase(operation: &VolumeOperation) -> Option<String> {
    let phase = match (operation.phase, operation.kind) {
        (Phase::Waiting, _) => "waiting".to_owned(),
        (Phase::Copying, VolumeOperationKind::Move | VolumeOperationKind::Restore) => {
            format!("copying to {}", operation.node)
        }
        (Phase::Copying, _) => format!("running on {}", operation.node),
        (Phase::Stopping, _) => "stopping the services".to_owned(),
        (Phase::Finishing, _) => "copying the last changes".to_owned(),
        (Phase::Starting, _) => format!("starting the services on {}", operation.node),
        (Phase::Succeeded | Phase::Failed, _) => return None,
    };
    let reason = if operation.message.is_empty() { String::new() } else { format!(" ({})", operation.message) };
    Some(escape_controls(&format!("{}: {phase}{reason}", subject(operation))))
}

/// Fetches the operations of a batch, and shows their progress.
pub(crate) async fn show_batch(
    client: &Client,
    display: &mut Display,
    batch: &str,
) -> anyhow::Result<Vec<VolumeOperation>> {
    let operations: Vec<VolumeOperation> =
        client.find(&format!("{VOLUME_OPERATIONS_PATH}?batch={}", escape(batch))).await?.unwrap_or_default();
    for operation in &operations {
        let Some(text) = describe_phase(operation) else { continue };
        let progress = operation.progress.unwrap_or_default();
        display.show_amount(
            &operation.id,
            &text,
            Amount::Bytes { done: progress.done_bytes, total: progress.total_bytes },
        );
    }
    Ok(operations)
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
        let (client, started) = (connect(dir.path(), json, "unused"), Started { id: "a".into() });
        let operations = DetachArg { detach: false }.watch(&client, &started).await.unwrap();
        assert_eq!(check(&operations).unwrap_err().to_string(), r"move of data failed: full\u{1b}[2J");
    }
}
