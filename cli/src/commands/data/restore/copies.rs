//! Makes a copy on a node the current one: a standby copy, an outdated one, one in the trash, or a disk that went back.

use std::time::SystemTime;

use skep_api_types::managed_volume::{
    AcceptRequest, FailoverRequest, ManagedVolume, PromoteRequest, RecoverRequest, RecoveredCopy, VolumeCopy,
};
use skep_api_types::operation::Started;
use skep_api_types::volume_operation::VolumeOperation;
use skep_model::Timestamp;
use skep_model::managed_volume::CopyState;

use super::RestoreArgs;
use crate::client::{Client, escape};
use crate::commands::volume::copies::{VOLUMES_PATH, managed_volumes};
use crate::commands::volume::trash::{TrashWatch, describe_age, describe_place};
use crate::confirmation::confirm;
use crate::operations::{self, format_duration, print_escaped};
use crate::output::{escape_controls, format_time, print_note, print_warning};

const FAILOVERS_PATH: &str = "/skep/v1/volume-failovers";
const RECOVERIES_PATH: &str = "/skep/v1/volume-recoveries";

/// Brings copies back from the trash.
pub(super) async fn recover(client: &Client, request: RecoverRequest, args: &RestoreArgs) -> anyhow::Result<()> {
    let plan: Vec<RecoveredCopy> = client.post_json(&format!("{RECOVERIES_PATH}/plan"), &request).await?;
    let mut question = Vec::new();
    for RecoveredCopy { volume, copy, replaced } in &plan {
        let age = describe_age(copy.data_time);
        if copy.trash.as_ref().is_some_and(|trash| trash.state != CopyState::Current) {
            print_warning(format!("the copy lacks all writes after {age}: 'skep restore {volume}' lists the others"));
            question.push(format!("This was a standby or outdated copy of volume {volume}."));
        }
        let Some(replaced) = replaced else { continue };
        question.push(format!("The copy from {age} replaces volume {volume} {}.", describe_place(replaced)));
    }
    if plan.iter().any(|recovered| recovered.replaced.is_some()) {
        question.push("The replaced data stays in the trash for 7 days.".to_owned());
    }
    confirm(args.yes || question.is_empty(), &question.join("\n"))?;

    let watch = TrashWatch::of(&managed_volumes(client).await?);
    let started = client.post_json(RECOVERIES_PATH, &request).await?;
    let ended = args.wait.watch(client, &started).await?;
    for VolumeOperation { volumes, node, .. } in operations::succeeded(&ended) {
        print_escaped(&format!("Restored {} on {node}, from the trash.", volumes.join(", ")))?;
    }
    watch.report(client, plan.iter().map(|recovered| &recovered.volume)).await;
    operations::check(&ended)
}

/// Restores several volumes from their standby copies. Skips healthy volumes, unless `--discard-data` is set.
pub(super) async fn promote_standby_copies(
    client: &Client,
    names: &[String],
    args: &RestoreArgs,
) -> anyhow::Result<()> {
    let mut request = FailoverRequest { volumes: names.to_vec(), force: args.discard_data };
    let plan: Vec<RecoveredCopy> = client.post_json(&format!("{FAILOVERS_PATH}/plan"), &request).await?;
    // If another node fails during the question, its volumes must not be included.
    request.volumes = plan.iter().map(|entry| entry.volume.clone()).collect();
    for name in names.iter().filter(|name| !request.volumes.contains(name)) {
        print_note(escape_controls(&format!("Volume {name} stays as it is, because its node is up.")));
    }

    confirm_promotion(client, &plan, args).await?;

    let watch = TrashWatch::of(&managed_volumes(client).await?);
    await_promotion(client, &client.post_json(FAILOVERS_PATH, &request).await?, watch, args).await
}

/// Continues with the standby or outdated copy `id` of a volume.
pub(super) async fn promote(client: &Client, name: &str, id: &str, args: &RestoreArgs) -> anyhow::Result<()> {
    let path = format!("{VOLUMES_PATH}/{}/promote", escape(name));
    let request = PromoteRequest { copy: Some(id.to_owned()), force: args.discard_data };
    let plan: Vec<RecoveredCopy> = client.post_json(&format!("{path}/plan"), &request).await?;
    confirm_promotion(client, &plan, args).await?;

    let watch = TrashWatch::of(&managed_volumes(client).await?);
    await_promotion(client, &client.post_json(&path, &request).await?, watch, args).await
}

/// Names each volume that a promotion replaces, with the writes that it loses, and asks the user.
async fn confirm_promotion(client: &Client, plan: &[RecoveredCopy], args: &RestoreArgs) -> anyhow::Result<()> {
    let mut question = Vec::new();
    for RecoveredCopy { volume, copy, replaced } in plan {
        let volume: ManagedVolume = client.get(&format!("{VOLUMES_PATH}/{}", escape(volume))).await?;
        print_loss(&volume, copy, replaced.as_ref());
        question.push(describe_replacement(&volume.name, replaced.as_ref()));
    }
    confirm(args.yes, &question.join("\n"))
}

/// Prints what is lost if `copy` replaces `current`, and warns about newer copies.
fn print_loss(volume: &ManagedVolume, copy: &VolumeCopy, current: Option<&VolumeCopy>) {
    let name = &volume.name;
    let loss = describe_loss(copy, current, Timestamp::from_system(SystemTime::now()));
    print_note(escape_controls(&format!("{name}: {loss}")));
    for other in volume.copies_in(CopyState::Outdated).filter(|other| other.data_time > copy.data_time) {
        print_warning(escape_controls(&format!("the copy on {} is newer: see 'skep restore {name}'", other.node)));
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
}

fn describe_replacement(name: &str, current: Option<&VolumeCopy>) -> String {
    let mut place = current.map(|current| format!(" {}", describe_place(current))).unwrap_or_default();
    if let Some(reverted) = current.filter(|current| current.is_reverted) {
        place += &format!(", which is from {}", describe_age(reverted.data_time));
    }
    format!("This replaces the current data of volume {name}{place}.")
}

async fn await_promotion(
    client: &Client,
    started: &Started,
    watch: TrashWatch,
    args: &RestoreArgs,
) -> anyhow::Result<()> {
    let ended = args.wait.watch(client, started).await?;
    for VolumeOperation { volumes, node, .. } in operations::succeeded(&ended) {
        print_escaped(&format!("Restored {} from the copy on {node}.", volumes.join(", ")))?;
    }
    ended.iter().try_for_each(operations::print_left_directories)?;
    watch.report(client, ended.iter().flat_map(|operation| &operation.volumes)).await;
    operations::check(&ended)
}

/// Continues with the data on disks that have returned to an earlier state.
pub(super) async fn accept(client: &Client, names: Vec<String>, args: &RestoreArgs) -> anyhow::Result<()> {
    let all = managed_volumes(client).await?;
    let mut question = Vec::new();
    for volume in all.iter().filter(|volume| names.contains(&volume.name)) {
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
    confirm(args.yes, &question.join("\n"))?;
    let watch = TrashWatch::of(&all);
    client.update("/skep/v1/volume-acceptances", &AcceptRequest { volumes: names.clone() }).await?;
    print_escaped(&format!("The services of {} start on the data of their disk.", names.join(", ")))?;
    watch.report(client, &names).await;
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
