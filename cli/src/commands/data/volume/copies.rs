//! Lists and inspects the volumes of all nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use skep_api_types::managed_volume::{ManagedVolume, ManagedVolumeList, VolumeCopy};
use skep_api_types::system::Info;
use skep_api_types::volume::{Volume, VolumeList};
use skep_model::managed_volume::CopyState;

use crate::client::{Client, escape, is_not_found};
use crate::output::{Filters, FormatArg, ListArgs, ago, bytes, escape_controls};

pub(crate) const VOLUMES_PATH: &str = "/skep/v1/volumes";

/// Returns the volumes of all nodes. Fails if the daemon is not a manager.
pub(crate) async fn managed_volumes(client: &Client) -> anyhow::Result<Vec<ManagedVolume>> {
    Ok(client.get::<ManagedVolumeList>(VOLUMES_PATH).await?.volumes)
}

/// Like [`managed_volumes`], for commands that also work on a single host. Returns none if the daemon is not a manager,
/// or with `--node`. So an empty list does not mean that there is no data to lose.
pub(crate) async fn visible_volumes(client: &Client) -> anyhow::Result<Vec<ManagedVolume>> {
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
    scope: String,
    mountpoint: String,
    labels: BTreeMap<String, String>,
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
            scope: volume.scope.clone(),
            mountpoint: escape_controls(&volume.mountpoint),
            labels: volume.labels.clone(),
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
    let named = if list.is_quiet() { Vec::new() } else { visible_volumes(client).await.unwrap_or_default() };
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
    list.print_sorted("Name", &columns, &rows)?;
    let trashed = named.iter().filter(|volume| volume.copies_in(CopyState::Trashed).next().is_some()).count();
    if trashed > 0 && !list.has_format() {
        let volumes = if trashed == 1 { "1 volume has".to_owned() } else { format!("{trashed} volumes have") };
        crate::output::print_note(format!("{volumes} earlier data in the trash: see 'skep volume trash'."));
    }
    Ok(())
}

/// Prints the fields of Docker's API for a volume of this node, and the cluster's record.
pub(super) async fn inspect(client: &Client, names: &[String], format: &FormatArg) -> anyhow::Result<()> {
    let named = visible_volumes(client).await.unwrap_or_default();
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
