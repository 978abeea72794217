//! `skep operation`: lists, watches and cancels the work of the cluster.

use anyhow::{Context as _, bail};
use serde::Serialize;
use skep_api_types::operation::{Operation, OperationState};

use crate::client::{Client, escape};
use crate::operations::{self, OPERATIONS_PATH, print_escaped};
use crate::output::{OutputArg, escape_controls};

#[derive(clap::Subcommand)]
pub(crate) enum OperationCommand {
    /// List the operations that run or wait
    Ls {
        /// Also show the last 200 that have ended
        #[arg(short, long)]
        all: bool,
        #[command(flatten)]
        format: OutputArg,
    },
    /// Show the progress of operations until they end, and fail unless all have succeeded
    Watch {
        /// ID of an operation, or its start
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
    /// Cancel an operation and its parts; a deployment is rolled back
    Cancel {
        /// ID of the operation, or its start
        id: String,
    },
}

pub(crate) async fn run(client: &Client, command: OperationCommand) -> anyhow::Result<()> {
    match command {
        OperationCommand::Ls { all, format } => list(client, all, format).await,
        OperationCommand::Watch { ids } => {
            for id in &ids {
                watch(client, id).await?;
            }
            Ok(())
        }
        OperationCommand::Cancel { id } => cancel(client, &id).await,
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row {
    #[serde(rename = "ID")]
    id: String,
    title: String,
    author: String,
    state: OperationState,
    since: String,
    details: String,
}

async fn list(client: &Client, all: bool, format: OutputArg) -> anyhow::Result<()> {
    let mut operations: Vec<Operation> = client.get(OPERATIONS_PATH).await?;
    operations.retain(|operation| all || !operation.state.has_ended());
    let row = |operation: &Operation| Row {
        id: format!("{:.12}", operation.id),
        title: escape_controls(&operation.title),
        author: escape_controls(operation.author.as_deref().unwrap_or("(cluster)")),
        state: operation.state,
        since: format.time(operation.since),
        details: escape_controls(&operation.details),
    };
    let columns = [
        ("ID", "ID"),
        ("Title", "OPERATION"),
        ("Author", "BY"),
        ("State", "STATE"),
        ("Since", "SINCE"),
        ("Details", "DETAILS"),
    ];
    format.print_list(&columns, &operations, row)
}

/// Returns the operation whose ID starts with `prefix`, and its parts.
async fn fetch(client: &Client, prefix: &str) -> anyhow::Result<Vec<Operation>> {
    anyhow::ensure!(!prefix.is_empty(), "the ID of the operation is empty");
    let all = operations::fetch(client, prefix).await?;
    let count = all.iter().filter(|operation| operation.id.starts_with(prefix)).count();
    anyhow::ensure!(count <= 1, "the IDs of several operations start with {prefix}");
    Ok(all)
}

async fn watch(client: &Client, id: &str) -> anyhow::Result<()> {
    // A host that is no manager would look like an outage.
    let is_unknown = fetch(client, id).await?.is_empty();
    let ended = operations::await_family(client, id).await?;
    ended.first().with_context(|| match is_unknown {
        true => format!("there is no operation {id}: see 'skep operation ls --all'"),
        false => "the operation has ended, and its result is not kept: 'skep status' shows any problem".to_owned(),
    })?;
    let mut errors = Vec::new();
    for operation in &ended {
        match operations::require_success(operation) {
            Ok(()) => print_escaped(&format!("The {} has succeeded.", operation.title))?,
            Err(error) => errors.push(error.to_string()),
        }
    }
    if !errors.is_empty() {
        bail!(errors.join("\n"));
    }
    Ok(())
}

async fn cancel(client: &Client, id: &str) -> anyhow::Result<()> {
    let before = fetch(client, id).await?;
    client.post(&format!("{OPERATIONS_PATH}/{}/cancel", escape(id))).await?;
    let after = fetch(client, id).await?;
    // The cluster only accepts an operation that has ended if its failure is still a problem.
    if let [Operation { title, state: OperationState::Failed, .. }] = &before[..] {
        return print_escaped(&format!("Dismissed the failure of the {title}."));
    }
    for Operation { id, title, .. } in before.iter().filter(|operation| !operation.state.has_ended()) {
        print_escaped(&match after.iter().find(|operation| operation.id == *id && !operation.state.has_ended()) {
            Some(rest) => format!("The {title} ends after this step: {}.", rest.details),
            None => format!("Cancelled the {title}."),
        })?;
    }
    Ok(())
}
