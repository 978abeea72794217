//! `skep rebalance`: shows the moves that the cluster has chosen, starts them, and waits for them.

use std::collections::BTreeSet;

use skep_api_types::node::RebalancingPlan;
use skep_api_types::service::Service;
use skep_model::service::UpdateObstacle;

use crate::client::{Client, escape};
use crate::output::{OutputArg, escape_controls, print_aligned, print_line, print_prose};
use crate::watcher::Watcher;

const PATH: &str = "/skep/v1/rebalancing";
/// Maximum number of services that are named for each reason to stay.
const NAMES_MAX: usize = 10;

#[derive(clap::Args)]
#[command(mut_arg("format", |format| format.requires("dry_run")))]
pub(crate) struct RebalanceArgs {
    #[command(flatten)]
    format: OutputArg,
    /// Only show which tasks would move
    #[arg(long)]
    dry_run: bool,
    /// Exit immediately instead of waiting for the moves
    #[arg(short, long, conflicts_with = "dry_run")]
    detach: bool,
}

pub(crate) async fn run(client: &Client, args: RebalanceArgs) -> anyhow::Result<()> {
    let plan: RebalancingPlan = client.get(PATH).await?;
    if !args.format.is_for_people() {
        return args.format.print(&plan);
    }
    let RebalancingPlan { mut moves, staying } = plan;
    for (reason, mut names) in staying {
        let more = names.split_off(names.len().min(NAMES_MAX)).len();
        if more > 0 {
            names.push(format!("and {more} more"));
        }
        print_line(&escape_controls(&format!("Staying ({reason}): {}", names.join(", "))))?;
    }
    if moves.is_empty() {
        return print_line("Nothing to move.");
    }
    moves.sort_by(|a, b| a.task.cmp(&b.task));
    let rows = moves.iter().map(|it| {
        let effect = if it.interrupts { "the service is down until the new task runs" } else { "" };
        [it.task.as_str(), &it.from, &it.to, effect].map(escape_controls).to_vec()
    });
    print_aligned(&Vec::from_iter(
        [["TASK", "FROM", "TO", "NOTE"].map(str::to_owned).to_vec()].into_iter().chain(rows),
    ))?;
    if args.dry_run {
        return Ok(());
    }
    client.post(PATH).await?;
    if args.detach {
        return Ok(());
    }
    print_prose("\nMoving the tasks. The cluster goes on if you press Ctrl-C.")?;
    let mut failed = Vec::new();
    for name in moves.iter().map(|it| it.service.as_str()).collect::<BTreeSet<_>>() {
        let update = Watcher::new("skep operation ls")
            .run(async |_| {
                let service: Option<Service> = client.find(&format!("/services/{}", escape(name))).await?;
                let update = service.and_then(|service| service.update_status).unwrap_or_default();
                Ok(update.state.is_none_or(|state| !state.is_in_progress()).then_some(update))
            })
            .await?;
        if update.obstacle == Some(UpdateObstacle::FailedMoves) {
            failed.push(name);
        }
    }
    anyhow::ensure!(
        failed.is_empty(),
        "new tasks of {} have failed, so the others stay: see 'skep why'",
        failed.join(", ")
    );
    print_line("The tasks have moved.")
}
