//! `skep service update`

use std::sync::Arc;

use skep_api_types::service::Service;

use super::removals::RemovalArgs;
use super::spec::ServiceSpecArgs;
use super::{RegistryAuthUpdate, post_update, roll_back};
use crate::client::Client;
use crate::commands::values::words;
use crate::converge::{self, ServiceChange, WaitArgs};
use crate::output::print_line;

#[derive(clap::Args)]
#[command(mut_args = refuse_with_rollback)]
pub(crate) struct ServiceUpdateArgs {
    #[command(flatten)]
    spec: ServiceSpecArgs,
    /// Service image
    #[arg(long)]
    image: Option<String>,
    /// Replace the tasks even if nothing has changed, with the newest build of a local image
    #[arg(long)]
    force: bool,
    /// Roll back to the previous specification
    #[arg(long)]
    rollback: bool,
    #[command(flatten)]
    removals: RemovalArgs,
    /// Command to run, with its arguments
    #[arg(long, value_name = "COMMAND", allow_hyphen_values = true)]
    args: Option<String>,
    /// Name or ID of the service
    pub(super) service: String,
}

/// Makes an option that changes the spec conflict with `--rollback`, which would ignore it.
fn refuse_with_rollback(arg: clap::Arg) -> clap::Arg {
    match arg.get_id().as_str() {
        "rollback" | "service" | "detach" | "quiet" | "timeout" => arg,
        _ => arg.conflicts_with("rollback"),
    }
}

pub(super) async fn update(client: &Client, args: ServiceUpdateArgs) -> anyhow::Result<()> {
    if args.rollback {
        roll_back(client, &args.service).await?;
    } else {
        let found: Service = client.get(&format!("/services/{}", args.service)).await?;
        let mut spec = found.spec.clone();
        let task = Arc::make_mut(&mut spec.task_template);
        if let Some(image) = &args.image {
            task.container.image = args.spec.image(client, image).await;
        }
        if let Some(command) = &args.args {
            task.container.args = words(command)?;
        }
        task.force_update += u64::from(args.force);
        args.removals.apply(client, &mut spec).await?;
        args.spec.apply(client, &mut spec).await?;
        let mounts = &spec.task_template.container.mounts;
        spec.volume_policies.retain(|policy| mounts.iter().any(|mount| mount.source == policy.volume));
        let auth = args.spec.registry_auth(&spec.task_template.container.image)?;
        post_update(client, &found, &spec, auth.map_or(RegistryAuthUpdate::Keep, RegistryAuthUpdate::Set)).await?;
    }
    let change = if args.rollback { ServiceChange::Rollback } else { ServiceChange::Update };
    let wait = WaitArgs { change, ..args.spec.wait.clone() };
    if wait.detach { print_line(&args.service) } else { converge::wait(client, &args.service, &wait).await }
}
