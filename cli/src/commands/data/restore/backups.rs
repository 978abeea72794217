//! Restores volumes from backups.

use skep_api_types::backup::{Backup, BackupList, RestoreRequest};
use skep_api_types::managed_volume::{ManagedVolume, VolumeCopy};
use skep_api_types::operation::Started;
use skep_model::managed_volume::CopyState;

use super::RestoreArgs;
use super::sources::Source;
use crate::client::Client;
use crate::commands::backup::BACKUPS_PATH;
use crate::commands::volume::copies::managed_volumes;
use crate::commands::volume::trash::{TrashWatch, describe_age, describe_place};
use crate::confirmation::confirm;
use crate::operations::{self, print_escaped};
use crate::output::{bytes, escape_controls, format_time, print_note, print_warning};
use crate::watcher::DetachArg;

/// Asks the user, and restores the backups or the copy that `request` selects.
pub(super) async fn restore(client: &Client, mut request: RestoreRequest, args: &RestoreArgs) -> anyhow::Result<()> {
    let volumes = managed_volumes(client).await?;
    let mut names = Vec::new();
    let mut question = None;
    if request.new_name.is_empty() {
        let backups: Vec<Backup> = client.post_json(&format!("{BACKUPS_PATH}/restore-plan"), &request).await?;
        names = backups.iter().map(|backup| backup.volume.clone()).collect();
        let restored = volumes.iter().filter(|volume| request.backup.is_empty() && names.contains(&volume.name));
        restored.filter_map(newer_standby).for_each(print_warning);
        question = describe_backups(&backups, &volumes);
        // A backup that ends meanwhile must not take the place of the one that the user has seen.
        let backups = backups.into_iter().map(|backup| backup.id).collect();
        request = RestoreRequest { backups, node: request.node, ..RestoreRequest::default() };
    }

    let warnings: Vec<String> = client.post_json(&format!("{BACKUPS_PATH}/restore-warnings"), &request).await?;
    warnings.iter().for_each(|warning| print_warning(escape_controls(warning)));
    if let Some(question) = question.or_else(|| (!warnings.is_empty()).then_some("The restore has these risks.")) {
        confirm(args.yes, question)?;
    }

    let started = client.post_json(&format!("{BACKUPS_PATH}/restore"), &request).await?;
    watch(client, args.wait, &started).await?;
    TrashWatch::of(&volumes).report(client, &names).await;
    Ok(())
}

/// Returns a backup, and the others that were made in its pause.
pub(super) async fn of_same_moment(client: &Client, source: &Source) -> anyhow::Result<Vec<Backup>> {
    if source.joint_pause.is_empty() {
        let request =
            RestoreRequest { volume: Some(source.volume.clone()), backup: source.id.clone(), ..Default::default() };
        return client.post_json(&format!("{BACKUPS_PATH}/restore-plan"), &request).await;
    }
    let mut list: BackupList = client.get(BACKUPS_PATH).await?;
    list.backups.retain(|backup| backup.joint_pause == source.joint_pause);
    Ok(list.backups)
}

/// Names each backup, its age and the data that it replaces. Returns the consequence if there is such data.
fn describe_backups(backups: &[Backup], volumes: &[ManagedVolume]) -> Option<&'static str> {
    let mut replaces_data = false;
    for backup in backups {
        let name = &backup.volume;
        let own = volumes.iter().filter(|volume| volume.name == *name);
        let current: Vec<&VolumeCopy> = own.flat_map(|volume| volume.copies_in(CopyState::Current)).collect();
        let effect = match current[..] {
            [] => format!("becomes volume {name}"),
            [copy] => format!("replaces volume {name} {}", describe_place(copy)),
            _ => format!("replaces replica {} of volume {name}", backup.replica),
        };
        replaces_data |= !current.is_empty();
        let age = describe_age(Some(backup.time));
        let size = bytes(backup.size);
        print_note(escape_controls(&format!("Backup {} from {age}, {size}, {effect}.", backup.short_id())));
    }
    std::collections::BTreeSet::from_iter(backups.iter().flat_map(|backup| &backup.later_changes))
        .into_iter()
        .for_each(print_warning);
    replaces_data.then_some("The services lose all writes since then. The replaced data stays in the trash for 7 days.")
}

/// Returns a warning if a volume's data is lost, and its standby copy is newer than its backups.
fn newer_standby(volume: &ManagedVolume) -> Option<String> {
    let is_lost = !volume.copies_in(CopyState::Current).any(|copy| copy.is_on_ready_node() && !copy.is_reverted);
    let time = volume.copies_in(CopyState::Standby).next().filter(|_| is_lost)?.data_time?;
    let name = escape_controls(&volume.name);
    (time > volume.last_backup?).then(|| {
        format!(
            "the standby copy from {} is newer than the backup: see 'skep restore {name} --from standby'",
            format_time(time)
        )
    })
}

pub(crate) async fn watch(client: &Client, wait: DetachArg, started: &Started) -> anyhow::Result<()> {
    let ended = wait.watch(client, started).await?;
    for operation in operations::succeeded(&ended) {
        let volumes = operation.volumes.join(", ");
        print_escaped(&format!("Restored {volumes} on {}: {}.", operation.node, bytes(operation.bytes)))?;
        operations::print_left_directories(operation)?;
        if !operation.message.is_empty() {
            print_note(escape_controls(&format!("{volumes}: {}", operation.message)));
        }
    }
    operations::check(&ended)
}
