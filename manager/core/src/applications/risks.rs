//! Finds the service changes that can lose data or let someone in, and need a confirmation (ADR 82).

use std::collections::BTreeMap;
use std::path::Path;

use skep_model::application::ApplicationSpec;
use skep_model::container::{Mount, MountKind};
use skep_model::managed_volume::VolumeSharing;
use skep_model::route::Route;
use skep_model::{Application, Release, ServiceMode, ServiceSpec};
use skep_tables::{Key, Tables};

use super::request::{Deployment, Notes};
use crate::managed_volumes::{edit, rename, stored};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::routes;
use crate::services::restrictions::{self, is_scaled_to_zero};

/// Returns a few sentences for each risk of a deployment. `after` has its changes.
pub(super) fn find(
    before: &Tables,
    after: &Tables,
    application: &Application,
    deployment: &Deployment,
    spec: &ApplicationSpec,
    notes: &Notes,
) -> Vec<String> {
    // `predecessors` has its own question or warning for these volumes.
    let has_own_question = |volume: &str| {
        !deployment.answers_questions
            || deployment.answers.contains_key(volume)
            || notes.questions.iter().any(|question| question.volume == volume)
    };
    let mut risks = Vec::new();
    for new in spec.services.iter().map(|service| &service.spec) {
        let name = &new.name;
        let old = before.services.by_name(name).map(|service| &service.spec);
        risks.extend(dropped_mounts(before, after, application, new, &has_own_question));
        risks.extend(exposed_version(before, after, name));

        // With 'x-per-replica: false', the file has the answer.
        for volume in with_second_writer(after, old, new).filter(|&volume| !deployment.per_replica.contains_key(volume))
        {
            risks.push(format!("{} {SECOND_WRITER_ADVICE}.", describe_second_writer(name, volume)));
        }
    }
    risks
}

/// Describes the routes and ports that open before the tasks behind them are replaced. The new version may have its own
/// login, or the file may be the wrong one.
fn exposed_version(before: &Tables, after: &Tables, name: &str) -> Option<String> {
    let running =
        before.services.by_name(name).filter(|service| !service.stopped && !is_scaled_to_zero(&service.spec))?;
    let old = &running.spec;
    let new = &after.services.by_name(name)?.spec;
    if old.task_template == new.task_template {
        return None;
    }

    let opened = Vec::from_iter(restrictions::opened(&[old], &[new]).iter().map(|entry| format!("the {entry}")));
    (!opened.is_empty()).then(|| {
        format!(
            "The login or address restriction of {} would end at once, while the present version of service {name} \
             still answers. To avoid that, deploy the new version first, and remove the restriction afterwards.",
            opened.join(", ")
        )
    })
}

/// Returns a warning for each route that moves to a service that does not exist yet.
pub(super) fn early_route_moves(before: &Tables, spec: &ApplicationSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    let services = spec.services.iter().map(|service| &service.spec);
    for new in services.filter(|new| before.services.by_name(&new.name).is_none()) {
        for address in new.routes.iter().filter(|route| route.redirect.is_empty()).map(Route::address) {
            if routes::all(before).any(|(_, route)| route.address() == address) {
                warnings.push(format!(
                    "route {address} moves to the new service {} at once, so its requests wait or fail until that \
                     service is ready",
                    new.name
                ));
            }
        }
    }
    warnings
}

/// Returns a warning for each group of services that restart at the same time, and may be the members of one database:
/// they have the same image, and each writes to volumes of its own.
pub(super) fn simultaneous_restarts(before: &Tables, after: &Tables, spec: &ApplicationSpec) -> Vec<String> {
    let mut by_image: BTreeMap<&str, Vec<&ServiceSpec>> = BTreeMap::new();
    for name in spec.services.iter().map(|service| &service.spec.name) {
        let Some((old, new)) = before.services.by_name(name).zip(after.services.by_name(name)) else { continue };
        let restarts = !old.stopped && old.spec.task_template != new.spec.task_template;
        let is_single = new.spec.mode == ServiceMode::Replicated { replicas: 1 };
        if restarts && is_single && written_volumes(&new.spec).next().is_some() {
            by_image.entry(&new.spec.task_template.container.image).or_default().push(&new.spec);
        }
    }

    let mut warnings = Vec::new();
    for services in by_image.into_values() {
        // A service waits for those that it depends on, and members share no files.
        let is_member = |service: &ServiceSpec| {
            services.iter().filter(|other| other.name != service.name).all(|other| {
                let shares_files = written_volumes(service).any(|own| written_volumes(other).any(|name| name == own));
                !shares_files && service.depends_on.iter().all(|dependency| dependency.service != other.name)
            })
        };
        let names = Vec::from_iter(services.iter().filter(|it| is_member(it)).map(|it| it.name.as_str()));
        if names.len() > 1 {
            warnings.push(format!(
                "{} restart at the same time. If they are the members of one database, make them one service with \
                 replicas, and set 'x-per-replica: true' on its volume: replicas restart one at a time",
                names.join(", ")
            ));
        }
    }
    warnings
}

/// Fails if a service would lose the mount of its data by the return to a release.
pub(super) fn check_rollback(tables: &Tables, application: &Application, target: &Release) -> Result<(), ControlError> {
    let services = target.spec.services.iter();
    let risks =
        Vec::from_iter(services.flat_map(|it| dropped_mounts(tables, tables, application, &it.spec, &|_| false)));
    if risks.is_empty() {
        return Ok(());
    }
    Err(ControlError::invalid(format!(
        "nothing was changed. {} If you mean it, add --yes to 'skep rollback -p {} {}'",
        risks.join(" "),
        application.name,
        target.number
    )))
}

/// Describes each mount with data that the new spec of a service lacks.
fn dropped_mounts(
    before: &Tables,
    after: &Tables,
    application: &Application,
    new: &ServiceSpec,
    has_own_question: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let name = &new.name;
    let mounts = match before.services.by_name(name) {
        Some(old) => old.spec.task_template.container.mounts.clone(),
        None => last_mounts(before, application, name),
    };
    let describe = |mount: &Mount| {
        let Mount { source, target, .. } = mount.of_first_replica();
        let kind = if mount.kind == MountKind::Bind { "" } else { "volume " };
        format!(
            "Service {name} would no longer mount {kind}{source} at {target}. It would start without this data, and a \
             restart or a rollback could lose what it writes there."
        )
    };
    mounts
        .iter()
        .filter(|mount| has_data(after, mount) && is_dropped(mount, new, has_own_question))
        .map(describe)
        .collect()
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

const SECOND_WRITER_ADVICE: &str = "On a named volume, 'x-per-replica: true' gives each replica its own files, and \
    'x-per-replica: false' confirms that they share them";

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
            "nothing was changed. An earlier version of Skep has deployed {}, so a new replica would start without the \
             files in volume {volume}. Deploy the application once more, and try again",
            new.name
        )));
    }
    let Some(volume) = with_second_writer(tables, Some(old), new).next() else { return Ok(()) };
    Err(ControlError::invalid(format!(
        "nothing was changed. {} If that is safe, set the replicas in the Compose file or with --scale, and run 'skep up'",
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
fn is_dropped(old: &Mount, new: &ServiceSpec, has_own_question: impl Fn(&str) -> bool) -> bool {
    let container = &new.task_template.container;
    let covering = container.mounts.iter().filter(|mount| Path::new(&old.target).starts_with(&mount.target));
    match covering.max_by_key(|mount| mount.target.len()) {
        Some(mount) if mount.read_only => false,
        Some(mount) => match mount.kind {
            MountKind::Tmpfs | MountKind::Image => true,
            MountKind::Bind => old.kind != MountKind::Bind,
            MountKind::Volume | MountKind::Cluster => {
                let source = mount.of_first_replica().source;
                old.kind != MountKind::Bind && source != old.of_first_replica().source && !has_own_question(&source)
            }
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

fn written_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.task_template.container.mounts.iter().filter(|mount| !mount.read_only).filter_map(Mount::local_volume)
}
