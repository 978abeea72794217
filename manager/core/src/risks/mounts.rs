//! Finds the data that would lose its mount, or get a second writer.

use std::collections::BTreeSet;
use std::path::Path;

use skep_model::condition::ConditionKind;
use skep_model::container::{Mount, MountKind};
use skep_model::managed_volume::VolumeSharing;
use skep_model::project::directory_volume;
use skep_model::risk::{Risk, RiskKind, RiskState};
use skep_model::{Application, ServiceMode, ServiceSpec};
use skep_tables::{Key, Tables};

use super::{Change, Source};
use crate::managed_volumes::{edit, rename, stored};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// Returns a risk for each service whose task would be replaced while its node has paused it to protect its files.
pub(super) fn paused_files(change: &Change<'_>) -> Vec<Risk> {
    let tables = change.before;
    let nodes = tables.nodes.iter().filter(|node| node.description.conditions.contains_key(&ConditionKind::Eviction));
    let mut risks = Vec::new();
    for node in nodes {
        let tasks = node.description.paused_tasks.iter().filter_map(|&id| tables.tasks.get(id));
        for task in tasks.filter(|task| task.is_runnable() && task.node_id == Some(node.id)) {
            let name = &task.service_name;
            let Some(old) = change.running.service(name) else { continue };
            if change.next.service(name).is_none_or(|new| new.spec.task_template != old.spec.task_template) {
                let host = node.display_name();
                let sentence = format!(
                    "Service {name} loses the files that have filled the disk of node {host}, because they are in no volume. \
                     'skep why {host}' shows how to rescue them."
                );
                risks.push(Risk::new(RiskKind::LostMount, name, sentence));
            }
        }
    }
    risks
}

/// Returns a risk for each mount with data that its service, or the one that replaces it, would no longer have.
///
/// The user has already said what the `answered` volumes start with, and so has accepted that they replace others. The
/// files of the `project` move with its directory.
pub(super) fn lost_mounts(change: &Change<'_>) -> Vec<Risk> {
    let Change { before, after, application, running, next, source } = *change;
    let (answered, project) = match source {
        Source::Files { answered, project } => (Some(answered), Some(&project.path).filter(|path| !path.is_empty())),
        Source::Rollback => (None, None),
    };
    let names = BTreeSet::from_iter(running.services.iter().chain(&next.services).map(|service| &service.spec.name));

    let mut risks = Vec::new();
    for name in names {
        let mounts = match running.service(name) {
            Some(old) => old.spec.task_template.container.mounts.clone(),
            None => last_mounts(before, application, name),
        };
        let kept = next.service(name);
        let successors = || next.services.iter().map(|it| &it.spec).filter(|it| kept.is_none() || it.name == *name);
        for mount in mounts.iter().filter(|mount| has_data(after, mount)) {
            let Mount { source, target, .. } = mount.of_first_replica();
            let replacements =
                || successors().flat_map(mounts_of).filter(|new| Path::new(&target).starts_with(&new.target));
            let is_in_project = |new: &Mount| project.is_some_and(|path| Path::new(&new.source).starts_with(path));
            if mount.kind == MountKind::Bind && replacements().any(is_in_project) {
                continue;
            }

            let uses = |spec: &ServiceSpec| mounts_of(spec).any(|other| other.of_first_replica().source == source);
            let goes_on = |spec: &ServiceSpec| {
                uses(spec)
                    && (!is_dropped(mount, spec) || running.service(&spec.name).is_some_and(|old| uses(&old.spec)))
            };
            let data = describe(mount);
            let sentence = match kept {
                Some(new) if is_dropped(mount, &new.spec) => format!(
                    "Service {name} would no longer mount {data}. It would start without this data, and a restart or a \
                     rollback could lose what it writes there."
                ),
                Some(new) => match mounts_of(&new.spec).find(|new| hides_part(new, mount, &mounts)) {
                    Some(new) => {
                        format!("A new mount of {name} would hide the files that {data} has in {}.", new.target)
                    }
                    None => continue,
                },
                None if successors().any(goes_on) => continue,
                None => format!("Service {name} would be removed, and no service would mount {data}."),
            };
            let mut risk = Risk::new(RiskKind::LostMount, &source, sentence);
            if replacements().any(|new| answered.is_some_and(|all| all.contains(&new.of_first_replica().source))) {
                risk.state = RiskState::Accepted;
            }
            risks.push(risk);
        }
    }
    risks
}

/// Returns a risk for each mount with data that the code of `earlier` had, and that it lacks in `next`.
pub(super) fn missing_mounts(tables: &Tables, earlier: &ServiceSpec, next: &ServiceSpec) -> Vec<Risk> {
    let missing = mounts_of(earlier).filter(|mount| has_data(tables, mount) && is_dropped(mount, next));
    let risk = |mount: &Mount| {
        let sentence = format!(
            "The earlier code of {} would lack {}, and could lose what it writes there.",
            next.name,
            describe(mount)
        );
        Risk::new(RiskKind::LostMount, mount.of_first_replica().source, sentence)
    };
    missing.map(risk).collect()
}

fn mounts_of(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task_template.container.mounts.iter()
}

/// Returns a phrase such as "volume shop_db at /data".
fn describe(mount: &Mount) -> String {
    let Mount { source, target, kind, .. } = mount.of_first_replica();
    format!("{}{source} at {target}", if kind == MountKind::Bind { "" } else { "volume " })
}

/// Returns whether `new` puts another volume over a directory that `old` has held. `all` are the earlier mounts.
fn hides_part(new: &Mount, old: &Mount, all: &[Mount]) -> bool {
    let holders = all.iter().filter(|mount| Path::new(&new.target).starts_with(&mount.target));
    let is_other_volume = new.local_volume().is_some() && !new.read_only && new.source != old.source;
    is_other_volume && new.target != old.target && holders.max_by_key(|mount| mount.target.len()) == Some(old)
}

/// Returns a risk for each volume to which a further replica would write, unless the Compose file has `decided` that.
pub(super) fn second_writers(
    tables: &Tables,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
    decided: &BTreeSet<String>,
) -> Vec<Risk> {
    let risk = |volume: &str| Risk::new(RiskKind::SecondWriter, volume, describe_second_writer(&new.name, volume));
    with_second_writer(tables, old, new).filter(|volume| !decided.contains(*volume)).map(risk).collect()
}

/// Returns whether a directory of a project is a volume with data.
pub(super) fn has_directory_volume(tables: &Tables, application: &str, path: &str) -> bool {
    stored(tables, &directory_volume(application, path)).is_some_and(|volume| volume.has_data())
}

/// Leaves only the present mounts in the records of an application's volumes. Call it before the services are removed.
pub(crate) fn forget_dropped_mounts(draft: &mut Draft<'_>, application: &str) -> Result<(), ControlError> {
    let tables = draft.base();
    let Some(application) = tables.applications.by_name(application) else { return Ok(()) };
    let volumes = tables.managed_volumes.find(Key::Owner(application.owner()));
    for volume in volumes.filter(|volume| !rename::is_further_replica(tables, volume)) {
        let mut targets = volume.targets.clone();
        targets.retain(|user, _| {
            tables.services.by_name(user).is_none_or(|service| service.spec.named_volumes().contains_key(&volume.name))
        });
        if targets != volume.targets {
            edit(draft, &volume.name, |volume| volume.targets = targets)?;
        }
    }
    Ok(())
}

/// Returns the volumes that a service had when `skep down` removed it.
fn last_mounts(tables: &Tables, application: &Application, service: &str) -> Vec<Mount> {
    let volumes = tables.managed_volumes.find(Key::Owner(application.owner()));
    let volumes = volumes.filter(|volume| !rename::is_further_replica(tables, volume));
    let mounts: Vec<Mount> = volumes
        .filter_map(|volume| {
            Some(Mount {
                source: volume.name.clone(),
                target: volume.targets.get(service)?.clone(),
                ..Mount::default()
            })
        })
        .collect();
    // Skip a path with several volumes: the records do not show their order.
    let is_certain = |mount: &&Mount| mounts.iter().filter(|other| other.target == mount.target).count() == 1;
    mounts.iter().filter(is_certain).cloned().collect()
}

fn describe_second_writer(service: &str, volume: &str) -> String {
    format!(
        "Several replicas of {service} would write to the same files in volume {volume}, which destroys a database."
    )
}

/// Fails if the update of a single service would give a writer of a shared volume a second replica. Docker's API
/// has no way to ask.
pub(crate) fn check_scaling(tables: &Tables, old: &ServiceSpec, new: &ServiceSpec) -> Result<(), ControlError> {
    if let Some(volume) = undecided_volume(tables, old, new) {
        return Err(ControlError::invalid(format!(
            "nothing was changed. No deployment has said whether the replicas of {} share volume {volume}, so a new one \
             would start without its files. Deploy the application once more, and try again",
            new.name
        )));
    }
    let Some(volume) = with_second_writer(tables, Some(old), new).next() else { return Ok(()) };
    Err(ControlError::invalid(format!(
        "nothing was changed. {} If that is safe, set 'x-per-replica: false' on the volume, and the replicas in the Compose \
         file or with --scale. Then run 'skep up'",
        describe_second_writer(&new.name, volume)
    )))
}

/// Returns a volume that further replicas would split, because no release has said whether they share it.
fn undecided_volume<'a>(tables: &Tables, old: &ServiceSpec, new: &'a ServiceSpec) -> Option<&'a str> {
    let (ServiceMode::Replicated { replicas: before }, ServiceMode::Replicated { replicas }) = (old.mode, new.mode)
    else {
        return None;
    };
    let application = tables.application(tables.services.by_name(&old.name)?.owner)?;
    if replicas <= before.max(1) || application.current == 0 {
        return None;
    }
    new.task_template.container.mounts.iter().filter_map(Mount::local_volume).find(|name| {
        stored(tables, name).is_some_and(|volume| {
            volume.sharing == VolumeSharing::Undecided
                && volume.owner == Some(application.owner())
                && volume.copies_of_replicas().count() == 1
        })
    })
}

/// Returns whether a service may keep data in a mount. A volume that the user has just renamed does not count.
fn has_data(tables: &Tables, mount: &Mount) -> bool {
    match mount.kind {
        _ if mount.read_only => false,
        MountKind::Volume if mount.local_volume().is_some() && !mount.of_first_replica().source.contains("{{") => {
            stored(tables, &mount.of_first_replica().source).is_some_and(|volume| volume.has_data())
        }
        MountKind::Volume | MountKind::Cluster => !mount.source.is_empty(),
        MountKind::Bind => mount.binds_data(),
        MountKind::Tmpfs | MountKind::Image => false,
    }
}

/// Returns whether a new spec has nothing, or other data, in the place of a mount.
fn is_dropped(old: &Mount, new: &ServiceSpec) -> bool {
    let container = &new.task_template.container;
    // The file or directory that a mount shows at the target of `old`.
    let place = |mount: &Mount| {
        let subpath = mount.volume_options.as_ref().map_or("", |options| &options.subpath);
        let rest = Path::new(&old.target).strip_prefix(&mount.target).unwrap_or_else(|_| Path::new(""));
        Path::new(&mount.of_first_replica().source).join(subpath).join(rest)
    };
    let covering = container.mounts.iter().filter(|mount| Path::new(&old.target).starts_with(&mount.target));
    match covering.max_by_key(|mount| mount.target.len()) {
        Some(mount) if mount.read_only => false,
        Some(mount) => match mount.kind {
            MountKind::Tmpfs | MountKind::Image => true,
            MountKind::Bind => place(mount) != place(old),
            MountKind::Volume | MountKind::Cluster => old.kind != MountKind::Bind && place(mount) != place(old),
        },
        // The client sends a small file as a config.
        None => container.configs.iter().all(|config| config.file.name != old.target),
    }
}

/// Returns the shared volumes to which only one replica of a service has written, if the service now gets more replicas.
fn with_second_writer<'a>(
    tables: &'a Tables,
    old: Option<&'a ServiceSpec>,
    new: &'a ServiceSpec,
) -> impl Iterator<Item = &'a str> {
    let has_several = matches!(new.mode, ServiceMode::Replicated { replicas: 2.. });
    written_volumes(new).filter(move |&name| {
        let volume = stored(tables, name).filter(|volume| has_several && volume.is_shared());
        let Some(copy) = volume.and_then(|volume| volume.copies_of_replicas().next()) else { return false };
        let writes = |spec: &ServiceSpec| written_volumes(spec).any(|written| written == name);
        let had_several = match old.filter(|old| writes(old)).map(|old| old.mode) {
            Some(ServiceMode::Replicated { replicas: replicas @ 1.. }) => replicas > 1,
            _ => copy.users.iter().filter(|user| user.service == new.name).count() > 1,
        };
        !had_several
    })
}

/// Returns the local volumes that a service can write to.
pub(crate) fn written_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.task_template.container.mounts.iter().filter(|mount| !mount.read_only).filter_map(Mount::local_volume)
}
