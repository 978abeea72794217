//! `skep volume move`

use skep_api_types::managed_volume::MoveRequest;

use super::copies::VOLUMES_PATH;
use crate::client::{Client, escape};
use crate::commands::values::size;
use crate::operations::{self};
use crate::watcher::DetachArg;

#[derive(clap::Args)]
pub(crate) struct MoveArgs {
    /// Node to move from, if the volume's replicas are on several nodes
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Maximum bytes per second while the service runs, such as 50MB [default: no limit]
    #[arg(long, value_name = "SIZE")]
    rate: Option<String>,
    #[command(flatten)]
    wait: DetachArg,
    /// Name of the volume
    volume: String,
    /// Name or ID of the new node
    node: String,
}

pub(super) async fn move_volume(client: &Client, args: MoveArgs) -> anyhow::Result<()> {
    let name = &args.volume;
    let rate = args.rate.as_deref().map(size).transpose()?.unwrap_or_default().unsigned_abs();
    let request = MoveRequest { to: args.node, from: args.from, rate };
    let started = client.post_json(&format!("{VOLUMES_PATH}/{}/move", escape(name)), &request).await?;
    let ended = args.wait.watch(client, &started).await?;
    operations::succeeded(&ended).try_for_each(operations::print_move)?;
    operations::check(&ended)
}
