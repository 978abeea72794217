//! The nodes and the limits for the builds of applications.

use skep_api_types::build::BuildSettings;
use skep_compose::values::size;

use super::Setting;
use crate::commands::values::replace;
use crate::output::bytes;

pub(super) const PATH: &str = "/skep/v1/builder/settings";

#[derive(Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Builds")]
pub(super) struct BuildSettingsArgs {
    /// Build only on these nodes. They see the source code, and decide what the images contain [default: the manager
    /// that receives a build]
    #[arg(long = "build-nodes", value_name = "NODE,…", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Memory that one build can use, such as 2g; 0 for the default: half of the node's, but less if little is free
    #[arg(long = "build-memory", value_name = "SIZE", value_parser = size)]
    memory: Option<i64>,
    /// Number of builds that a node runs at once [default: 1]
    #[arg(long = "build-parallel", value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=64))]
    parallel: Option<u32>,
}

impl BuildSettingsArgs {
    pub(super) fn apply(&self, settings: &mut BuildSettings) {
        replace(&mut settings.nodes, super::list(&self.nodes));
        replace(&mut settings.memory, self.memory);
        replace(&mut settings.parallel, self.parallel);
    }
}

pub(super) fn describe(mut settings: BuildSettings) -> Vec<Setting> {
    settings.nodes.sort();
    let memory = u64::try_from(settings.memory).ok().filter(|&size| size > 0).map(bytes);
    vec![
        Setting::new("build-nodes", settings.nodes.join(",")).if_empty("the manager that receives a build"),
        Setting::new("build-memory", memory.unwrap_or_default()).if_empty("up to half of the node's"),
        Setting::new("build-parallel", settings.parallel),
    ]
}
