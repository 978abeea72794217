//! Protects the values of an application whose files were last read by the rules of Compose.
//!
//! `skep up` reads `.env` and removes the quotes in env files, and a stack does neither. So the same files can give a
//! running database another password. The cluster plans both readings, because only it knows sealed values and secrets.

use std::collections::BTreeSet;

use skep_api_types::application::{Application, Changes, ServiceAction};
use skep_compose::environment::Dialect;
use skep_compose::host::ComposeHost;
use skep_compose::project::ComposeProject;
use skep_compose::variant::SecretCommands;
use skep_model::risk::RiskKind;

use super::DeployArgs;
use crate::client::{Client, is_outage};
use crate::commands::deployment::{self, Options};
use crate::converge::release::{application_path, short_name};
use crate::output::escape_controls;

/// Fails if the deployment would change something that the rules of Compose would keep.
pub(super) async fn refuse_changes(
    client: &Client,
    args: &DeployArgs,
    host: &ComposeHost,
    options: &Options,
) -> anyhow::Result<()> {
    let name = &args.stack;
    let read = |dialect| -> anyhow::Result<ComposeProject> {
        let mut sources = args.files.open(dialect, host)?.with_project_name(Some(name.clone()));
        sources.variant.secret_commands = SecretCommands::Skip;
        args.convert(&sources, &sources.load(true)?)
    };
    // What runs cannot come from a reading that fails.
    let Ok(as_compose) = read(Dialect::Compose) else { return Ok(()) };
    let as_stack = read(Dialect::Stack)?;
    if deployment::content(&as_compose)? == deployment::content(&as_stack)? {
        return Ok(());
    }
    // Without a release, Docker's client has deployed the services, if there are any.
    let application = client.find::<Application>(&application_path(name)).await?;
    if application.is_none_or(|application| application.current == 0) {
        return Ok(());
    }

    let expected = match deployment::outline(client, as_compose, options).await {
        Ok(changes) => changes,
        Err(error) if is_outage(&error) => return Err(error),
        Err(_) => return Ok(()),
    };
    let planned = deployment::outline(client, as_stack, options).await?;
    let unexpected = &subjects(name, &planned) - &subjects(name, &expected);
    anyhow::ensure!(
        unexpected.is_empty(),
        "nothing was deployed, because these running values of {name} would change:\n{}\
         They were read by the rules of Compose. Like Docker, 'skep stack deploy' reads no .env, and keeps quotes, $ and # in \
         an env_file.\nTo keep the values, add '--env-file .env', or write them exactly as the containers should get them. \
         To change them, add --accept-new-values",
        String::from_iter(unexpected.iter().map(|subject| format!("  {}\n", escape_controls(subject))))
    );
    Ok(())
}

/// Returns the names of the things that a plan changes, without their values.
fn subjects(stack: &str, plan: &Changes) -> BTreeSet<String> {
    let mut subjects = BTreeSet::new();
    for service in &plan.services {
        let key = short_name(stack, &service.name);
        match service.action {
            ServiceAction::Update => {
                subjects.extend(service.fields.iter().map(|change| format!("{key}: {}", change.field)))
            }
            ServiceAction::Remove => _ = subjects.insert(format!("service {key}")),
            ServiceAction::Keep | ServiceAction::Create => {}
        }
    }
    // If the user has just edited `.env`, both readings change the setting. But only one loses the variable.
    let lost = plan.risks.iter().filter(|risk| risk.kind == RiskKind::LostValue);
    subjects.extend(lost.map(|risk| format!("variable {}", risk.subject)));
    subjects
}
