//! Lists, inspects and removes the volumes of all nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde::Serialize;
use skep_api_types::managed_volume::{ManagedVolume, ManagedVolumeList, RemoveRequest, VolumeCopy};
use skep_api_types::system::Info;
use skep_api_types::volume::{Volume, VolumeList};
use skep_model::managed_volume::CopyState;

use crate::client::{Client, escape, is_not_found};
use crate::confirmation::confirm;
use crate::operations::POLL_INTERVAL;
use crate::output::{
    CollectedErrors, Filters, FormatArg, ListArgs, ago, bytes, escape_controls, print_line, print_note, print_warning,
};

pub(crate) const VOLUMES_PATH: &str = "/skep/v1/volumes";
/// How long to wait until the nodes that are ready have deleted their copies.
const DELETION_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(clap::Args)]
pub(crate) struct VolumeRemoveArgs {
    /// Do not ask for confirmation, and do not report an error if a volume does not exist
    #[arg(short, long)]
    force: bool,
    /// Only delete the copies on this node
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    /// Only delete the outdated copies that a failover or a restore has left
    #[arg(long, conflicts_with = "on")]
    outdated: bool,
    /// Names of the volumes
    #[arg(required = true)]
    volumes: Vec<String>,
}

/// Returns the volumes of all nodes. Returns none if the daemon is not a manager, or if the user has
/// selected one node with `--node`.
pub(crate) async fn managed_volumes(client: &Client) -> anyhow::Result<Vec<ManagedVolume>> {
    if client.has_node() || !client.get::<Info>("/info").await?.swarm.control_available {
        return Ok(Vec::new());
    }
    Ok(client.find::<ManagedVolumeList>(VOLUMES_PATH).await?.unwrap_or_default().volumes)
}

/// Returns the names of the nodes that have these copies, separated by commas.
pub(crate) fn node_names<'a>(copies: impl Iterator<Item = &'a VolumeCopy>) -> String {
    let names: BTreeSet<&str> = copies.map(|copy| copy.node.as_str()).collect();
    escape_controls(&names.into_iter().collect::<Vec<_>>().join(", "))
}

/// A table row of `skep volume ls`.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeRow {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    driver: String,
    node: String,
    services: String,
    size: String,
    standby: String,
    outdated: String,
    last_backup: String,
}

impl VolumeRow {
    fn new(volume: &Volume, named: Option<&ManagedVolume>) -> Self {
        let services: Vec<&str> = volume.services.iter().flatten().map(String::as_str).collect();
        let row = Self {
            id: escape_controls(&volume.name),
            name: escape_controls(&volume.name),
            driver: volume.driver.clone(),
            node: escape_controls(volume.node.as_deref().unwrap_or_default()),
            services: services.join(","),
            ..Self::default()
        };
        let Some(named) = named.filter(|_| volume.cluster_volume.is_none()) else { return row };
        let own = named.copies_in(CopyState::Current).find(|copy| volume.node_id.as_ref() == Some(&copy.node_id));
        let standby = named.copies_in(CopyState::Standby).next();
        let describe = |copy: &VolumeCopy| format!("{}, {}", copy.node, ago(copy.data_time.unwrap_or_default()));
        Self {
            size: own.filter(|copy| copy.size > 0).map(|copy| bytes(copy.size)).unwrap_or_default(),
            standby: escape_controls(&standby.map(describe).unwrap_or_default()),
            outdated: node_names(named.copies_in(CopyState::Outdated)),
            last_backup: named.last_backup.map(ago).unwrap_or_default(),
            ..row
        }
    }
}

pub(super) async fn list(client: &Client, list: &ListArgs) -> anyhow::Result<()> {
    let query = list.query()?;
    let nodes = if list.is_quiet() { "" } else { "&nodes=all" };
    let VolumeList { mut volumes, .. } = client.get(&format!("/volumes?{query}{nodes}")).await?;
    // Without a leader, the list has only the volumes of this node.
    let named = if list.is_quiet() { Vec::new() } else { managed_volumes(client).await.unwrap_or_default() };
    // No node reports a volume whose copies are all older or lost.
    for found in named.iter().filter(|found| found.is_recorded() && query == Filters::default().query()) {
        if volumes.iter().all(|volume| volume.name != found.name) {
            let name = found.name.clone();
            let services = Some(found.services.clone());
            volumes.push(Volume { name, driver: "local".into(), services, ..Volume::default() });
        }
    }
    let row = |volume: &Volume| VolumeRow::new(volume, named.iter().find(|found| found.name == volume.name));
    let rows: Vec<VolumeRow> = volumes.iter().map(row).collect();
    let has_nodes = volumes.iter().any(|volume| volume.services.is_some());
    let is_used = |cell: fn(&VolumeRow) -> &String| rows.iter().any(|row| !cell(row).is_empty());
    let columns = [
        (("Driver", "DRIVER"), true),
        (("Name", "VOLUME NAME"), true),
        (("Node", "NODE"), has_nodes),
        (("Services", "SERVICES"), has_nodes),
        (("Size", "SIZE"), is_used(|row| &row.size)),
        (("Standby", "STANDBY"), is_used(|row| &row.standby)),
        (("Outdated", "OUTDATED ON"), is_used(|row| &row.outdated)),
        (("LastBackup", "LAST BACKUP"), is_used(|row| &row.last_backup)),
    ];
    let columns: Vec<_> = columns.into_iter().filter_map(|(column, is_shown)| is_shown.then_some(column)).collect();
    list.print_sorted("Name", &columns, &rows)
}

/// Prints the fields of Docker's API for a volume of this node, and the cluster's record.
pub(super) async fn inspect(client: &Client, names: &[String], format: &FormatArg) -> anyhow::Result<()> {
    let named = managed_volumes(client).await.unwrap_or_default();
    let mut found = Vec::new();
    for name in names {
        let record = named.iter().find(|volume| volume.name == *name && volume.kept_copies().next().is_some());
        found.push(match (client.get_unparsed(&format!("/volumes/{}", escape(name))).await, record) {
            (Ok(local), Some(record)) if record.is_recorded() => {
                let mut merged = serde_json::to_value(record)?;
                for (key, value) in local.as_object().into_iter().flatten() {
                    merged[key] = value.clone();
                }
                merged
            }
            (Err(error), Some(record)) if is_not_found(&error) => serde_json::to_value(record)?,
            (local, _) => local?,
        });
    }
    format.print_all(&found)
}

pub(super) async fn remove(client: &Client, args: &VolumeRemoveArgs) -> anyhow::Result<()> {
    let named = managed_volumes(client).await.unwrap_or_else(|error| {
        print_warning(format!("cannot list the volumes of other nodes: {error:#}"));
        Vec::new()
    });
    let mut failures = CollectedErrors::default();
    for name in &args.volumes {
        let removed = match remove_one(client, args, name, named.iter().find(|volume| volume.name == *name)).await {
            Err(error) if args.force && is_not_found(&error) => Ok(()),
            removed => removed,
        };
        if failures.record(removed).is_some() {
            print_line(name)?;
        }
    }
    failures.finish()
}

async fn remove_one(
    client: &Client,
    args: &VolumeRemoveArgs,
    name: &str,
    named: Option<&ManagedVolume>,
) -> anyhow::Result<()> {
    let request = RemoveRequest { volumes: vec![name.to_owned()], node: args.on.clone(), outdated: args.outdated };
    let mut copies: Vec<&VolumeCopy> = named.into_iter().flat_map(ManagedVolume::kept_copies).collect();
    if let Some(node) = &args.on {
        copies.retain(|copy| copy.node == *node || copy.node_id == *node);
    } else if args.outdated {
        copies.retain(|copy| copy.state == CopyState::Outdated);
    } else {
        let path = format!("/volumes/{}", escape(name));
        let is_recorded = named.is_some_and(ManagedVolume::is_recorded);
        // Volumes that no service has used have nothing in common but their name.
        let is_local = |it: Volume| !is_recorded || it.cluster_volume.is_some() || it.options.contains_key("device");
        if copies.is_empty() || client.find(&path).await?.is_some_and(is_local) {
            return client.delete(&format!("{path}?force={}", args.force)).await;
        }
        let nodes = node_names(copies.iter().copied());
        anyhow::ensure!(is_recorded || copies.len() == 1, "volume {name} is on nodes {nodes}: choose one with --on");
    }
    let kind = if args.outdated { "outdated copies" } else { "data" };
    let nodes = node_names(copies.iter().copied());
    confirm(args.force || copies.is_empty(), &format!("This deletes the {kind} of volume {name} on {nodes}."))?;
    delete_copies(client, &request).await
}

/// Makes the cluster delete copies, and waits until the nodes that are ready have done so.
pub(crate) async fn delete_copies(client: &Client, request: &RemoveRequest) -> anyhow::Result<()> {
    client.update("/skep/v1/volume-removals", request).await?;
    await_deletion(client, &request.volumes).await
}

/// Waits until the nodes that are ready have deleted the copies of these volumes that they were told to.
pub(crate) async fn await_deletion(client: &Client, names: &[String]) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let ManagedVolumeList { mut volumes, .. } = client.get(VOLUMES_PATH).await?;
        volumes.retain(|volume| names.contains(&volume.name));
        let left = |is_ready: bool| {
            let deleted = volumes.iter().flat_map(|volume| volume.copies_in(CopyState::Deleted));
            node_names(deleted.filter(|copy| copy.node_state != "removed" && copy.is_on_ready_node() == is_ready))
        };
        let (busy, down) = (left(true), left(false));
        if busy.is_empty() || start.elapsed() > DELETION_TIMEOUT {
            if !busy.is_empty() {
                print_warning(format!("the data on {busy} is not deleted yet: a container may still use it"));
            }
            if !down.is_empty() {
                print_note(format!("These nodes are down, and delete their copies when they return: {down}"));
            }
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
