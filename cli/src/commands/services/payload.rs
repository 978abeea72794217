//! `skep secret …` and `skep config …`, which have the same subcommands.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;
use skep_api_types::CreatedObject;
use skep_api_types::application::{Application, RotateRequest, Rotation};
use skep_api_types::payload::{Payload, PayloadSpec};
use skep_compose::host::FileReader as _;
use skep_compose::scope::NAMESPACE_LABEL;
use skep_model::SecretBytes;
use skep_model::container::Driver;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::client::{Client, escape};
use crate::commands::selection::ApplicationArg;
use crate::commands::values::to_map;
use crate::converge::release::{self, RolloutArgs, application_path, origin};
use crate::local_files::LocalFiles;
use crate::names::current_application;
use crate::operations;
use crate::output::{CollectedErrors, FormatArg, ListArgs, ago, capitalize, pretty, print_line, print_warning};
use crate::watcher::DetachArg;

#[derive(clap::Subcommand)]
pub(crate) enum SecretCommand {
    /// Create a secret from a file or standard input
    Create(CreateArgs),
    /// List secrets
    Ls(ListArgs),
    /// Display detailed information on one or more secrets, without their content
    Inspect(InspectArgs),
    /// Replace the value of a secret, and update the services that use it
    Rotate(RotateArgs),
    /// Encrypt a value or an env file for one application, so that you can commit it
    Seal(crate::commands::seal::SealArgs),
    /// Replace the cluster's key for sealed values
    RotateKey(crate::commands::seal::RotateKeyArgs),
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
    /// Replace the content of a config, and update the services that use it
    Rotate(RotateArgs),
    /// Remove one or more configs
    Rm(RemoveArgs),
}

#[derive(clap::Args)]
#[command(mut_arg("project_name", |name| name.help("Application that owns it. Its deployers may then use and change it, and 'skep down' keeps it")))]
pub(crate) struct CreateArgs {
    /// Set metadata, as key=value (repeatable)
    #[arg(short, long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    #[command(flatten)]
    application: ApplicationArg,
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
pub(crate) struct RotateArgs {
    #[command(flatten)]
    application: ApplicationArg,
    #[command(flatten)]
    wait: DetachArg,
    /// Name of the secret or config
    name: String,
    /// File with the new value, or - for standard input
    file: String,
}

#[derive(clap::Args)]
pub(crate) struct RemoveArgs {
    /// Remove it even if a rollback to an earlier release would need it
    #[arg(short, long)]
    force: bool,
    /// Names or IDs of the secrets or configs to remove
    #[arg(required = true)]
    names: Vec<String>,
}

pub(crate) async fn run_secret(client: &Client, command: SecretCommand) -> anyhow::Result<()> {
    match command {
        SecretCommand::Create(args) => create(client, "secrets", args).await,
        SecretCommand::Ls(args) => list(client, "secrets", &args).await,
        SecretCommand::Inspect(args) => inspect(client, "secrets", args).await,
        SecretCommand::Rotate(args) => rotate(client, "secret", args).await,
        SecretCommand::RotateKey(args) => crate::commands::seal::rotate_key(client, args).await,
        SecretCommand::Seal(args) => crate::commands::seal::run(client, args).await,
        SecretCommand::Rm(args) => remove(client, "secrets", args).await,
    }
}

pub(crate) async fn run_config(client: &Client, command: ConfigCommand) -> anyhow::Result<()> {
    match command {
        ConfigCommand::Create(args) => create(client, "configs", args).await,
        ConfigCommand::Ls(args) => list(client, "configs", &args).await,
        ConfigCommand::Inspect(args) => inspect(client, "configs", args).await,
        ConfigCommand::Rotate(args) => rotate(client, "config", args).await,
        ConfigCommand::Rm(args) => remove(client, "configs", args).await,
    }
}

fn read_content(file: &str) -> anyhow::Result<SecretBytes> {
    let bytes = LocalFiles.read(Path::new(file)).with_context(|| format!("cannot read {file}"))?;
    Ok(SecretBytes::new(bytes))
}

/// `kind` is `secret` or `config`.
async fn rotate(client: &Client, kind: &str, args: RotateArgs) -> anyhow::Result<()> {
    let RotateArgs { application, wait, name, file } = args;
    let mut interrupts = signal(SignalKind::interrupt())?;
    // The secrets of a Compose file have the application's prefix, and those of `secret create -p` do not.
    let (first, second) = match application.given()? {
        Some(owner) => (format!("{owner}_{name}"), name),
        None => (name.clone(), current_application().map_or_else(|| name.clone(), |local| format!("{local}_{name}"))),
    };
    let old: Payload = match client.find(&format!("/{kind}s/{}", escape(&first))).await? {
        Some(found) => found,
        None => client.get(&format!("/{kind}s/{}", escape(&second))).await?,
    };
    let name = &old.spec.name;
    let request = RotateRequest { application: application.given()?, data: read_content(&file)?, origin: origin(None) };
    let Rotation { services: users, operations, is_unchanged } =
        client.post_json(&format!("/skep/v1/{kind}s/{}/rotate", old.id), &request).await?;
    let result = match users.join(", ").as_str() {
        _ if is_unchanged => "already has this value.".to_owned(),
        "" => "has a new value. No service uses it.".to_owned(),
        users => format!("has a new value. Updating {users}."),
    };
    print_line(&format!("{} {name} {result}", capitalize(kind)))?;
    if let Some(application) = old.spec.labels.get(NAMESPACE_LABEL).filter(|_| !is_unchanged) {
        print_warning(format!(
            "the Compose file of {application} sets this {kind}: update its source before you deploy again"
        ));
    }
    if wait.detach && !operations.is_empty() {
        // One line, so that `tail -n 1` passes all IDs to `skep operation watch`.
        return print_line(&operations.join(" "));
    }
    for id in &operations {
        await_restart(client, id, &mut interrupts).await?;
    }
    Ok(())
}

/// Waits for the release or the update with the operation `id`.
async fn await_restart(client: &Client, id: &str, interrupts: &mut Signal) -> anyhow::Result<()> {
    let operation = operations::fetch(client, id).await?.into_iter().find(|operation| operation.id == id);
    if let Some(name) = operation.and_then(|operation| operation.application)
        && let Some(Application { releases, .. }) = client.find(&application_path(&name)).await?
        && let Some(release) = releases.iter().find(|release| release.operation == id)
    {
        return release::wait(client, &name, release.number, &RolloutArgs::default(), interrupts).await.map(drop);
    }
    operations::await_family(client, id).await?.iter().try_for_each(operations::require_success)
}

async fn create(client: &Client, kind: &str, args: CreateArgs) -> anyhow::Result<()> {
    let data = read_content(&args.file)?;
    let labels = to_map(&args.labels);
    let request =
        PayloadSpec { name: args.name, labels, data, templating: args.template_driver.as_deref().map(Driver::named) };
    let query = args.application.given()?.map(|name| format!("?application={}", escape(&name))).unwrap_or_default();
    let created: CreatedObject = client.post_json(&format!("/{kind}/create{query}"), &request).await?;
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
    /// Docker's names for `created` and `updated`.
    created_at: String,
    updated_at: String,
    labels: BTreeMap<String, String>,
}

async fn list(client: &Client, kind: &str, args: &ListArgs) -> anyhow::Result<()> {
    let payloads: Vec<Payload> = client.get(&format!("/{kind}?{}", args.query()?)).await?;
    let row = |payload: Payload| SecretOrConfigRow {
        id: payload.id,
        name: payload.spec.name,
        created: ago(payload.created_at),
        updated: ago(payload.updated_at),
        created_at: ago(payload.created_at),
        updated_at: ago(payload.updated_at),
        labels: payload.spec.labels,
    };
    let rows: Vec<SecretOrConfigRow> = payloads.into_iter().map(row).collect();
    args.print_sorted("Name", &[("ID", "ID"), ("Name", "NAME"), ("Created", "CREATED"), ("Updated", "UPDATED")], &rows)
}

async fn inspect(client: &Client, kind: &str, args: InspectArgs) -> anyhow::Result<()> {
    let mut values = Vec::new();
    for name in args.names {
        let path = format!("/{kind}/{name}");
        if args.format.is_pretty(args.pretty) {
            let describe = if kind == "configs" { pretty::config } else { pretty::secret };
            describe(&client.get(&path).await?).print()?;
        } else {
            values.push(client.get_unparsed(&path).await?);
        }
    }
    if values.is_empty() { Ok(()) } else { args.format.print_all(&values) }
}

async fn remove(client: &Client, kind: &str, args: RemoveArgs) -> anyhow::Result<()> {
    let mut failures = CollectedErrors::default();
    for name in args.names {
        if failures.record(client.delete(&format!("/{kind}/{name}?force={}", args.force)).await).is_some() {
            print_line(&name)?;
        }
    }
    failures.finish()
}
