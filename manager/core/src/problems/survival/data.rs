//! The consequences for volumes, bind mounts and backups.

use std::collections::BTreeSet;

use skep_model::backup::Location;
use skep_model::condition::ConditionKind;
use skep_model::managed_volume::{CopyState, VolumeCopy};
use skep_model::remedy::Remedy;
use skep_model::survival::{Consequence, Effect, Topic};
use skep_model::units::describe_duration;
use skep_model::{ManagedVolume, TaskState};

use super::{Loss, consequence};
use crate::managed_volumes::{Catalog, bind_mounts, failover_after_loss, target};

pub(super) fn consequences(loss: &Loss<'_>) -> Vec<Consequence> {
    let mut consequences = Vec::new();
    if let Some(path) = backup_directory(loss) {
        let text = format!("all backups would be lost, because they are in {path} on this node");
        let remedy = Remedy::run("Keep them outside of the cluster", "skep backup init --replace TARGET");
        consequences.push(consequence(Topic::Data, "", Effect::Fails, text, remedy));
    }
    let catalog = Catalog::new(loss.before);
    for (name, services) in catalog.data_on(loss.node) {
        let unrecorded = ManagedVolume::new(&name);
        consequences.push(of_volume(loss, catalog.get(&name).unwrap_or(&unrecorded), &services));
    }
    for path in
        bind_mounts::in_use(loss.before).into_iter().filter(|mount| mount.node == loss.node.id && mount.is_writable)
    {
        // A constraint may say that other nodes have the same files.
        let effect = if path.is_needed { Effect::Fails } else { Effect::Unknown };
        let text =
            format!("the files of {} in {} would be lost, unless other hosts have them", path.service, path.source);
        let remedy = Remedy::say("Replace the bind mount with a volume, which gets backups");
        consequences.push(consequence(Topic::Data, &path.source, effect, text, remedy));
    }
    consequences
}

/// Returns the directory with the backups, if it is on the lost node.
fn backup_directory<'a>(loss: &Loss<'a>) -> Option<&'a str> {
    match &target(loss.before)?.location {
        Location::Directory { node, path } if *node == loss.node.id => Some(path),
        Location::Directory { .. } | Location::S3(_) => None,
    }
}

fn of_volume(loss: &Loss<'_>, volume: &ManagedVolume, services: &BTreeSet<String>) -> Consequence {
    let name = &volume.name;
    let result = |effect, text: String, remedy: Remedy| consequence(Topic::Data, name, effect, text, remedy);
    let copy = volume.current_on(loss.node.id);
    let size =
        copy.map(|copy| copy.size).filter(|size| !size.is_zero()).map(|size| format!(" ({size})")).unwrap_or_default();

    let has_other_replica = |service: &String| {
        let mut tasks = loss
            .before
            .services
            .by_name(service)
            .into_iter()
            .flat_map(|service| loss.before.tasks_of_service(service.id));
        tasks.any(|task| {
            task.is_runnable() && task.status.state == TaskState::Running && task.node_id != Some(loss.node.id)
        })
    };
    if !services.is_empty() && services.iter().all(has_other_replica) {
        let text = format!(
            "one replica's copy of {name}{size} would be lost: that loses nothing if the replicas share their data"
        );
        return result(Effect::Unknown, text, Remedy::default());
    }
    if let Some(failover) = failover_after_loss(&loss.after, name, loss.now).filter(|_| loss.keeps_quorum) {
        let text = format!("{name}{size} would lose the writes of up to {}", describe_duration(failover.loss));
        return result(Effect::Degrades, text, Remedy::say("To lose nothing, let the service replicate its data"));
    }

    let standby = volume.copies_in(CopyState::Standby).find(|standby| standby.node != loss.node.id);
    let is_full = |copy: &&VolumeCopy| {
        let node = loss.before.nodes.get(copy.node);
        node.is_some_and(|node| node.description.conditions.contains_key(&ConditionKind::DiskFull))
    };
    let remedy = match standby.filter(is_full) {
        Some(copy) => Remedy::say(format!("Free the disk of node {}, which has the standby copy", copy.node_name)),
        None => Remedy::say("To lose less, give the volume x-standby, or let the service replicate its data"),
    };
    let standby = standby.map(|copy| (copy.data_time, format!("'skep restore {name} --from standby'")));
    let backup = copy.and_then(|copy| {
        volume.backup_to_restore(&copy.replica(), loss.before.managed_volumes.iter().map(AsRef::as_ref))
    });
    let backup = backup.filter(|backup| !backup.is_damaged && backup_directory(loss).is_none());
    let backup = backup.map(|backup| (backup.time, format!("'skep restore {name} --from backup'")));
    match standby.into_iter().chain(backup).max() {
        Some((time, command)) => {
            let age = describe_duration(loss.now.since(time));
            let text = format!("{name}{size} would lose the writes of the last {age}, and wait for {command}");
            result(Effect::Fails, text, remedy)
        }
        None => {
            let remedy = match target(loss.before) {
                Some(_) if backup_directory(loss).is_some() => Remedy::say("Keep the backups outside of the cluster"),
                Some(_) => Remedy::run("Make a backup", format!("skep backup now {name}")),
                None => Remedy::run("Turn on backups", "skep backup init TARGET"),
            };
            result(
                Effect::Fails,
                format!("all of {name}{size} would be lost: it has no backup or copy elsewhere"),
                remedy,
            )
        }
    }
}
