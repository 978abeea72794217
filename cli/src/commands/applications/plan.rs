//! `skep plan`: shows what a deployment would change, or what the loss of a node would do.

use skep_api_types::maintenance::LossForecast;
use skep_model::survival::{Consequence, Effect, Topic};

use crate::client::{Client, escape};
use crate::commands::report::ReportFormat;
use crate::commands::up::{self, DeployArgs};
use crate::output::problems::wrapped;
use crate::output::{Tone, escape_controls, print_line};

#[derive(clap::Args)]
pub(crate) struct PlanArgs {
    /// Show instead what would happen if this node were lost now
    #[arg(long, value_name = "NODE", conflicts_with = "services")]
    lose: Option<String>,
    #[command(flatten)]
    pub(crate) deploy: DeployArgs,
}

pub(crate) async fn run(client: &Client, args: PlanArgs) -> anyhow::Result<()> {
    let Some(node) = args.lose else { return up::plan(client, args.deploy).await };
    let forecast: LossForecast = client.get(&format!("/skep/v1/nodes/{}/loss", escape(&node))).await?;
    match args.deploy.report.format {
        Some(ReportFormat::Json) => return print_line(&serde_json::to_string(&forecast)?),
        Some(ReportFormat::Markdown) => anyhow::bail!("with --lose, the only format is json"),
        None => {}
    }
    let LossForecast { node, consequences } = forecast;
    print_line(&format!("If {} were lost now:", escape_controls(&node)))?;
    for (topic, title, otherwise) in [
        (Topic::Quorum, "Quorum", None),
        (Topic::Service, "Services", Some("none runs on this node")),
        (Topic::Capacity, "Room", None),
        (Topic::Data, "Data", Some("no service has data on this node")),
        (Topic::Domain, "Domains", None),
    ] {
        let own: Vec<&Consequence> = consequences.iter().filter(|it| it.topic == topic).collect();
        if own.is_empty() && otherwise.is_none() {
            continue;
        }
        print_line(&format!("\n{}", Tone::Plain.paint(title).bold()))?;
        if let Some(text) = otherwise.filter(|_| own.is_empty()) {
            print_consequence(Effect::Survives, text, "")?;
        }
        own.into_iter().try_for_each(|it| print_consequence(it.effect, &it.text, &it.remedy.to_string()))?;
    }
    Ok(())
}

fn print_consequence(effect: Effect, text: &str, remedy: &str) -> anyhow::Result<()> {
    const INDENT: &str = "           ";
    let (tone, word) = match effect {
        Effect::Survives => (Tone::Good, "ok"),
        Effect::Pauses => (Tone::Busy, "pauses"),
        Effect::Degrades => (Tone::Busy, "degrades"),
        Effect::Unknown => (Tone::Plain, "check"),
        Effect::Fails => (Tone::Bad, "fails"),
    };
    let mut lines = wrapped(INDENT, text);
    print_line(&format!("  {} {}", tone.paint(format!("{word:<8}")), lines.next().unwrap_or_default().trim_start()))?;
    lines.chain(wrapped(INDENT, remedy).filter(|_| !remedy.is_empty())).try_for_each(|line| print_line(&line))
}
