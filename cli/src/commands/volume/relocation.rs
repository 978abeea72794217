//! `skep volume move`, `skep volume promote` and `skep volume accept`

use std::time::SystemTime;

use skep_api_types::managed_volume::{AcceptRequest, ManagedVolume, MoveRequest, PromoteRequest, VolumeCopy};
use skep_api_types::node::Node;
use skep_api_types::volume_operation::VolumeOperation;
use skep_model::Timestamp;
use skep_model::managed_volume::CopyState;

use super::copies::{VOLUMES_PATH, managed_volumes};
use super::trash::{self, RecoverArgs, TrashWatch, describe_age, describe_place};
use crate::client::{Client, escape};
use crate::commands::service::schedule::format_time;
use crate::commands::values::size;
use crate::confirmation::confirm;
use crate::operations::{self, format_duration, print_escaped};
use crate::output::{escape_controls, print_note, print_warning};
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

#[derive(clap::Args)]
pub(crate) struct PromoteArgs {
    /// Node of the copy [default: the node of the copy with the latest data]
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    /// ID of the copy, from 'skep volume inspect'
    #[arg(long, value_name = "ID", conflicts_with = "on")]
    copy: Option<String>,
    /// Give up the current copy even if its node is up
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: DetachArg,
    /// Name of the volume
    volume: String,
}

#[derive(clap::Args)]
pub(crate) struct AcceptArgs {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Names of the volumes
    #[arg(required = true)]
    volumes: Vec<String>,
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

pub(super) async fn promote(client: &Client, args: PromoteArgs) -> anyhow::Result<()> {
    let name = &args.volume;
    let path = format!("{VOLUMES_PATH}/{}", escape(&args.volume));
    let volume: ManagedVolume = client.get(&path).await?;
    let node = match &args.on {
        Some(node) => Some(client.get::<Node>(&format!("/nodes/{}", escape(node))).await?.id),
        None => None,
    };
    let older = || volume.copies.iter().filter(|copy| matches!(copy.state, CopyState::Standby | CopyState::Outdated));
    let is_wanted = |copy: &&VolumeCopy| {
        node.as_ref().is_none_or(|id| *id == copy.node_id) && copy.id.starts_with(args.copy.as_deref().unwrap_or(""))
    };
    let copy = older().filter(is_wanted).max_by_key(|copy| copy.data_time);
    let is_chosen = node.is_some() || args.copy.is_some();
    if copy.is_none() && !is_chosen && args.force && volume.copies_in(CopyState::Trashed).next().is_some() {
        let recovery = RecoverArgs { id: None, yes: args.yes, wait: args.wait, volumes: vec![name.clone()] };
        return trash::recover(client, recovery).await;
    }
    anyhow::ensure!(copy.is_some() || !is_chosen, "volume {name} has no such copy: see 'skep volume inspect {name}'");
    let current = volume.copies_in(CopyState::Current).find(|copy| copy.is_recorded);
    // In the other cases, the daemon refuses the request and says why.
    if let Some(copy) =
        copy.filter(|_| args.force || !current.is_some_and(|it| it.is_on_ready_node() && !it.is_reverted))
    {
        print_note(escape_controls(&describe_loss(copy, current, Timestamp::from_system(SystemTime::now()))));
        for other in older().filter(|other| other.id != copy.id) {
            let time = other.data_time.map_or_else(|| "an unknown time".to_owned(), format_time);
            print_note(escape_controls(&format!(
                "To use the copy on {} from {time}, add --copy {}",
                other.node, other.id
            )));
        }
        if let Some(time) = volume.last_backup.filter(|time| Some(*time) > copy.data_time) {
            print_warning(format!("the backup from {} is newer: see 'skep restore {name}'", format_time(time)));
        }
        if let Some(lost) = current.filter(|copy| !copy.is_on_ready_node() && !volume.is_exclusive) {
            print_warning(format!(
                "the service is not exclusive, so it may still run on {}: make sure that this host is off",
                escape_controls(&lost.node)
            ));
        }
        let mut place = current.map(|current| format!(" {}", describe_place(current))).unwrap_or_default();
        if let Some(reverted) = current.filter(|current| current.is_reverted) {
            place += &format!(", which is from {}", describe_age(reverted.data_time));
        }
        confirm(args.yes, &format!("This replaces the current data of volume {name}{place}."))?;
    }
    let watch = TrashWatch::of(&managed_volumes(client).await?);
    let request = PromoteRequest { copy: copy.map(|copy| copy.id.clone()), force: args.force };
    let started = client.post_json(&format!("{path}/promote"), &request).await?;
    let ended = args.wait.watch(client, &started).await?;
    for VolumeOperation { volumes, node, .. } in operations::succeeded(&ended) {
        print_escaped(&format!("Promoted the copy of {} on {node}.", volumes.join(", ")))?;
    }
    ended.iter().try_for_each(operations::print_left_directories)?;
    watch.report(client, ended.iter().flat_map(|operation| &operation.volumes)).await;
    operations::check(&ended)
}

pub(super) async fn accept(client: &Client, args: AcceptArgs) -> anyhow::Result<()> {
    let all = managed_volumes(client).await?;
    let mut question = Vec::new();
    for volume in all.iter().filter(|volume| args.volumes.contains(&volume.name)) {
        let name = &volume.name;
        for copy in volume.copies.iter().filter(|copy| copy.is_reverted) {
            let age = describe_age(copy.data_time);
            question.push(format!("Volume {name} {} goes on with the data of {age}.", describe_place(copy)));
            for standby in volume.copies_in(CopyState::Standby) {
                question
                    .push(format!("Its standby copy from {} goes into the trash.", describe_age(standby.data_time)));
            }
            if let Some(time) = volume.last_backup.filter(|time| Some(*time) > copy.data_time) {
                question.push(format!("Its backup from {} is newer.", describe_age(Some(time))));
            }
        }
    }
    // Without such a copy, the daemon refuses the request and says why.
    confirm(args.yes || question.is_empty(), &question.join("\n"))?;
    let watch = TrashWatch::of(&all);
    client.update("/skep/v1/volume-acceptances", &AcceptRequest { volumes: args.volumes.clone() }).await?;
    print_escaped(&format!("The services of {} start on the data of their disk.", args.volumes.join(", ")))?;
    watch.report(client, &args.volumes).await;
    Ok(())
}

/// Says which writes are lost if `copy` replaces `current`.
fn describe_loss(copy: &VolumeCopy, current: Option<&VolumeCopy>, now: Timestamp) -> String {
    let Some(time) = copy.data_time else {
        return format!("The age of the copy on {} is unknown. All later writes are lost.", copy.node);
    };
    let lost = format_duration(current.and_then(|copy| copy.down_since).unwrap_or(now).since(time));
    format!("The copy on {} is from {}. Up to {lost} of writes are lost.", copy.node, format_time(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_ends_when_the_node_went_down() {
        let at = |seconds: i64| Timestamp::from_nanos(seconds * 1_000_000_000);
        let copy = VolumeCopy { data_time: Some(at(100)), ..VolumeCopy::default() };
        for (down_since, want) in [(Some(at(130)), "Up to 30.00s of"), (None, "Up to 15m0s of")] {
            let text = describe_loss(&copy, Some(&VolumeCopy { down_since, ..VolumeCopy::default() }), at(1000));
            assert!(text.contains(want), "{text}");
        }
    }
}
