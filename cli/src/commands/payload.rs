//! `skep secret …` and `skep config …`, which have the same subcommands.

use std::io::Read as _;

use serde::Serialize;
use skep_api_types::CreatedObject;
use skep_api_types::payload::{Payload, PayloadSpec};
use skep_model::SecretBytes;
use skep_model::container::Driver;

use crate::client::Client;
use crate::commands::values::to_map;
use crate::output::{CollectedErrors, FormatArg, ListArgs, ago, print_line};

#[derive(clap::Subcommand)]
pub(crate) enum SecretCommand {
    /// Create a secret from a file or standard input
    Create(CreateArgs),
    /// List secrets
    Ls(ListArgs),
    /// Display detailed information on one or more secrets, without their content
    Inspect(InspectArgs),
    /// Remove one or more secrets
    Rm(RemoveArgs),
}

#[derive(clap::Subcommand)]
pub(crate) enum ConfigCommand {
    /// Create a config from a file or standard input
    Create(CreateArgs),
    /// List configs
    Ls(ListArgs),
    /// Display detailed information on one or more configs
    Inspect(InspectArgs),
    /// Remove one or more configs
    Rm(RemoveArgs),
}

#[derive(clap::Args)]
pub(crate) struct CreateArgs {
    /// Set metadata, as key=value (repeatable)
    #[arg(short, long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Template driver that expands the content for each task; only golang is supported
    #[arg(long, value_name = "DRIVER")]
    template_driver: Option<String>,
    /// Name of the new secret or config
    name: String,
    /// File with the content, or - for standard input
    file: String,
}

#[derive(clap::Args)]
pub(crate) struct InspectArgs {
    /// Names or IDs of the secrets or configs
    #[arg(required = true)]
    names: Vec<String>,
    /// Print the information in a human friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(clap::Args)]
pub(crate) struct RemoveArgs {
    /// Names or IDs of the secrets or configs to remove
    #[arg(required = true)]
    names: Vec<String>,
}

pub(crate) async fn run_secret(client: &Client, command: SecretCommand) -> anyhow::Result<()> {
    match command {
        SecretCommand::Create(args) => create(client, "secrets", args).await,
        SecretCommand::Ls(args) => list(client, "secrets", &args).await,
        SecretCommand::Inspect(args) => inspect(client, "secrets", args).await,
        SecretCommand::Rm(args) => remove(client, "secrets", args).await,
    }
}

pub(crate) async fn run_config(client: &Client, command: ConfigCommand) -> anyhow::Result<()> {
    match command {
        ConfigCommand::Create(args) => create(client, "configs", args).await,
        ConfigCommand::Ls(args) => list(client, "configs", &args).await,
        ConfigCommand::Inspect(args) => inspect(client, "configs", args).await,
        ConfigCommand::Rm(args) => remove(client, "configs", args).await,
    }
}

async fn create(client: &Client, kind: &str, args: CreateArgs) -> anyhow::Result<()> {
    let mut bytes = Vec::new();
    if args.file == "-" {
        std::io::stdin().read_to_end(&mut bytes)?;
    } else {
        bytes = std::fs::read(&args.file).map_err(|error| anyhow::anyhow!("cannot read {}: {error}", args.file))?;
    }
    let request = PayloadSpec {
        name: args.name,
        labels: to_map(&args.labels),
        data: SecretBytes::new(bytes),
        templating: args.template_driver.as_deref().map(Driver::named),
    };
    let created: CreatedObject = client.post_json(&format!("/{kind}/create"), &request).await?;
    print_line(&created.id)
}

/// A table row of `skep secret ls` and `skep config ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SecretOrConfigRow {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    created: String,
    updated: String,
}

async fn list(client: &Client, kind: &str, args: &ListArgs) -> anyhow::Result<()> {
    let payloads: Vec<Payload> = client.get(&format!("/{kind}?{}", args.query()?)).await?;
    let row = |payload: Payload| SecretOrConfigRow {
        id: payload.id,
        name: payload.spec.name,
        created: ago(payload.created_at),
        updated: ago(payload.updated_at),
    };
    let rows: Vec<SecretOrConfigRow> = payloads.into_iter().map(row).collect();
    args.print_sorted("Name", &[("ID", "ID"), ("Name", "NAME"), ("Created", "CREATED"), ("Updated", "UPDATED")], &rows)
}

async fn inspect(client: &Client, kind: &str, args: InspectArgs) -> anyhow::Result<()> {
    let mut values = Vec::new();
    for name in args.names {
        values.push(client.get_unparsed(&format!("/{kind}/{name}")).await?);
    }
    args.format.print_all_or_pretty(&values, args.pretty)
}

async fn remove(client: &Client, kind: &str, args: RemoveArgs) -> anyhow::Result<()> {
    let mut failures = CollectedErrors::default();
    for name in args.names {
        if failures.record(client.delete(&format!("/{kind}/{name}")).await).is_some() {
            print_line(&name)?;
        }
    }
    failures.finish()
}
