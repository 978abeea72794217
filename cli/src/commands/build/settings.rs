//! `skep builder settings`

use skep_api_types::build::BuildSettings;
use skep_compose::values::size;

use crate::client::Client;
use crate::output::{bytes, escape_controls, print_line};

const SETTINGS_PATH: &str = "/skep/v1/builder/settings";

#[derive(clap::Args)]
pub(crate) struct SettingsArgs {
    /// Build only on these nodes. They see the source code, and decide what the images contain
    #[arg(long, value_name = "NODE,…", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Build on the manager that receives a build, which is the default
    #[arg(long, conflicts_with = "nodes")]
    no_nodes: bool,
    /// Memory that one build can use, such as 2g; 0 for the default: half of the node's, but less if little is free
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory: Option<i64>,
    /// Number of builds that a node runs at once [default: 1]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=64))]
    parallel: Option<u32>,
}

pub(super) async fn run(client: &Client, args: SettingsArgs) -> anyhow::Result<()> {
    let mut settings: BuildSettings = client.get(SETTINGS_PATH).await?;
    let has_nodes = args.no_nodes || !args.nodes.is_empty();
    if has_nodes || args.memory.is_some() || args.parallel.is_some() {
        let changed = BuildSettings {
            nodes: if has_nodes { args.nodes } else { settings.nodes },
            memory: args.memory.unwrap_or(settings.memory),
            parallel: args.parallel.unwrap_or(settings.parallel),
        };
        client.put(SETTINGS_PATH, &changed).await?;
        settings = client.get(SETTINGS_PATH).await?;
    }

    settings.nodes.sort();
    let nodes = escape_controls(&settings.nodes.join(", "));
    let memory = u64::try_from(settings.memory).ok().filter(|&size| size > 0).map(bytes);
    print_line(&format!("Nodes:     {}", if nodes.is_empty() { "the manager that receives a build" } else { &nodes }))?;
    print_line(&format!(
        "Memory:    {}",
        memory.as_deref().unwrap_or("half of the node's, but less if little is free")
    ))?;
    print_line(&format!("Parallel:  {} on each node", settings.parallel))
}
