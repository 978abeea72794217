//! `skep rebalance`: shows the moves that the cluster has chosen, starts them, and waits for them.

use hyper::Method;
use skep_api_types::maintenance::RebalancingPlan;
use skep_api_types::operation::Started;

use crate::client::{Client, read_json};
use crate::operations;
use crate::output::{CollectedErrors, OutputArg, escape_controls, print_aligned, print_line, print_prose};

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
    let Started { id } = read_json(client.send(Method::POST, PATH).await?).await?;
    if id.is_empty() {
        return print_line("The cluster has changed meanwhile, and nothing moves.");
    } else if args.detach {
        return print_line(&id);
    }
    print_prose("\nMoving the tasks. The cluster goes on if you press Ctrl-C.")?;
    let mut failures = CollectedErrors::default();
    for update in operations::await_family(client, &id).await? {
        failures.record(operations::require_success(&update));
    }
    failures.finish()?;
    print_line("The tasks have moved.")
}
