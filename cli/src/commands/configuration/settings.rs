//! `skep settings`: shows and changes the settings of the whole cluster.

mod builds;
mod cluster;
mod routes;

use std::fmt::Display;

use serde::Serialize;
use skep_api_types::swarm::Swarm;

use crate::client::Client;
use crate::commands::swarm::show_unlock_key;
use crate::output::{OutputArg, escape_controls, print_note};

#[derive(clap::Args)]
#[command(
    after_help = "Without options, prints the settings. An empty value, as in --build-nodes '', removes a text, \
                        a list or a file."
)]
pub(crate) struct SettingsArgs {
    #[command(flatten)]
    format: OutputArg,
    #[command(flatten)]
    routes: routes::RouteSettingsArgs,
    #[command(flatten)]
    builds: builds::BuildSettingsArgs,
    #[command(flatten)]
    cluster: cluster::ClusterSettingsArgs,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Setting {
    /// The option that changes the setting, without its dashes.
    name: &'static str,
    value: String,
    note: String,
}

impl Setting {
    fn new(name: &'static str, value: impl Display) -> Self {
        Self { name, value: escape_controls(&value.to_string()), note: String::new() }
    }

    fn with_note(self, note: &str) -> Self {
        Self { note: escape_controls(note), ..self }
    }

    /// Describes the default in the note if the setting has no value.
    fn if_empty(self, default: &str) -> Self {
        if self.value.is_empty() { self.with_note(default) } else { self }
    }
}

/// Returns the new list, if the user has given its option. An empty text stands for an empty list.
fn list(given: &[String]) -> Option<Vec<String>> {
    (!given.is_empty()).then(|| given.iter().filter(|text| !text.is_empty()).cloned().collect())
}

pub(crate) async fn run(client: &Client, args: &SettingsArgs) -> anyhow::Result<()> {
    // Parse all options before the first change.
    let Swarm { mut spec, version, .. } = client.get("/swarm").await?;
    let was_locked = spec.encryption_config.auto_lock_managers;
    args.cluster.apply(&mut spec)?;
    let mut of_routes = client.get(routes::PATH).await?;
    args.routes.apply(&mut of_routes)?;
    let mut of_builds = client.get(builds::PATH).await?;
    args.builds.apply(&mut of_builds);

    // Each group has its own request. If the cluster refuses one, the user must still see the earlier ones.
    let mut rows = Vec::new();
    let changed: anyhow::Result<()> = async {
        if args.cluster != cluster::ClusterSettingsArgs::default() {
            client.update(&format!("/swarm/update?version={}", version.index), &spec).await?;
            rows.extend(cluster::describe(&client.get::<Swarm>("/swarm").await?.spec));
            if spec.encryption_config.auto_lock_managers && !was_locked {
                show_unlock_key(client, false).await?;
            }
        }
        if args.routes != routes::RouteSettingsArgs::default() {
            client.put(routes::PATH, &of_routes).await?;
            rows.extend(routes::describe(routes::await_holder(client).await?));
        }
        if args.builds != builds::BuildSettingsArgs::default() {
            client.put(builds::PATH, &of_builds).await?;
            rows.extend(builds::describe(client.get(builds::PATH).await?));
        }
        Ok(())
    }
    .await;

    match (&changed, rows.is_empty()) {
        (Err(_), true) => return changed,
        (Err(_), false) => print_note("Only these settings were stored:"),
        (Ok(()), true) => {
            rows.extend(routes::describe(of_routes));
            rows.extend(builds::describe(of_builds));
            rows.extend(cluster::describe(&spec));
        }
        (Ok(()), false) => {}
    }
    args.format.list().print(&[("Name", "SETTING"), ("Value", "VALUE"), ("Note", "NOTE")], &rows)?;
    changed
}
