//! Decides whether the replicas of an application share a volume, or each have their own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::anonymous_volumes::{REPLICA_SUFFIX, SERVICE_LABEL};
use skep_model::application::ApplicationSpec;
use skep_model::managed_volume::{CopyState, VolumeCopy, VolumeSharing};
use skep_model::owner::Author;
use skep_model::task::Slot;
use skep_model::{Application, ManagedVolume, Service, ServiceMode, ServiceSpec};
use skep_tables::{Key, Tables};

use super::request::{Deployment, Notes};
use crate::applications::choices::Dialect;
use crate::managed_volumes::directories::describe_place;
use crate::managed_volumes::mounts::names_in_spec;
use crate::managed_volumes::neighbours::Neighbours;
use crate::managed_volumes::{Catalog, bind_mounts, edit, split, stored};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::risks::mounts::written_volumes;

/// Gives each replica its own volume, where the deployment asks for that.
///
/// Further replicas get the volumes `NAME.2`, `NAME.3` and so on. The replicas of a service that has at most one on each
/// node all keep the plain name, because the node already tells their copies apart. Existing data keeps its name.
pub(super) fn separate(tables: &Tables, deployment: &Deployment, spec: &mut ApplicationSpec) {
    for (name, _) in deployment.per_replica.iter().filter(|&(_, &is_separate)| is_separate) {
        let specs = spec.services.iter_mut().map(|service| &mut service.spec);
        let users: Vec<&mut ServiceSpec> = specs
            .filter(|spec| mounts_by_name(spec, name) && matches!(spec.mode, ServiceMode::Replicated { .. }))
            .collect();
        let has_numbered_data = stored(tables, &format!("{name}.2")).is_some_and(|volume| volume.has_data());
        let has_data_per_node = stored(tables, name).is_some_and(|volume| {
            volume.copies_of_replicas().any(|copy| copy.users.iter().all(|user| user.slot != Slot::Replica(1)))
        });
        let has_one_per_node = matches!(&users[..], [only] if only.task_template.placement.max_replicas == 1);
        let was_shared = stored(tables, name).is_some_and(|volume| volume.is_shared());

        for user in users {
            let task = Arc::make_mut(&mut user.task_template);
            if !has_numbered_data && !was_shared && (has_data_per_node || has_one_per_node) {
                task.placement.max_replicas = 1;
                continue;
            }
            let mounts = task.container.mounts.iter_mut().filter(|mount| mount.local_volume().is_some());
            let sources = mounts
                .map(|mount| &mut mount.source)
                .chain(user.volume_policies.iter_mut().map(|policy| &mut policy.volume));
            sources.filter(|source| *source == name).for_each(|source| source.push_str(REPLICA_SUFFIX));
        }
    }
}

/// Returns whether all replicas of a service mount the volume with this name.
fn mounts_by_name(spec: &ServiceSpec, name: &str) -> bool {
    spec.task_template.container.mounts.iter().any(|mount| mount.local_volume() == Some(name))
}

const fn is_global(spec: &ServiceSpec) -> bool {
    matches!(spec.mode, ServiceMode::Global | ServiceMode::GlobalJob)
}

/// Stores for each volume of `spec` whether it is shared. Fails if the users of a shared volume cannot run on one node.
/// Call it after the services have changed.
pub(super) fn settle(
    draft: &mut Draft<'_>,
    application: &Application,
    deployment: &Deployment,
    spec: &ApplicationSpec,
    author: Author,
    notes: &mut Notes,
) -> Result<(), ControlError> {
    let tables = &draft.tables().clone();
    let catalog = std::cell::LazyCell::new(|| Catalog::new(tables));
    let names: BTreeSet<String> = spec.services.iter().flat_map(|service| names_in_spec(&service.spec)).collect();
    for volume in names.iter().filter_map(|name| stored(tables, name)) {
        let name = &volume.name;
        let mut users: Vec<&Arc<Service>> = tables.services.find(Key::Mounts(name.clone())).collect();
        users.retain(|service| !service.removed && service.one_off.is_none());
        users.sort_by_key(|service| &service.spec.name);

        // An external volume keeps its meaning for the services of others. A network share is the same on all nodes.
        let is_only_user = author == Author::Admin && users.iter().all(|service| service.owner == application.owner());
        let mut on_nodes = tables.nodes.find(Key::Volumes).filter_map(|node| node.description.volume(name));
        if volume.owner != Some(application.owner()) && !is_only_user || on_nodes.any(|found| found.has_device) {
            continue;
        }

        let mut sharing = wanted_sharing(deployment, volume, &users);
        if sharing == VolumeSharing::Shared {
            users.iter().try_for_each(|service| check_replicas(name, &service.spec))?;
            if volume.is_split() {
                sharing = VolumeSharing::Undecided;
                let problem = split::problem(tables, &ManagedVolume { sharing, ..ManagedVolume::clone(volume) });
                notes.warnings.extend(problem.map(|problem| format!("{problem}. {}", problem.remedy)));
            } else {
                check_services(tables, name, &Neighbours::of(&catalog, application.owner(), name))?;
            }
        }
        if deployment.dialect == Dialect::Compose {
            notes.files.extend(describe(draft.base(), volume, sharing, &users));
        }
        if sharing != volume.sharing {
            edit(draft, name, |volume| set_sharing(volume, sharing))?;
        }
    }
    Ok(())
}

fn wanted_sharing(deployment: &Deployment, volume: &ManagedVolume, users: &[&Arc<Service>]) -> VolumeSharing {
    let specs = || users.iter().map(|service| &service.spec);
    let keeps_plain_name =
        |spec: &ServiceSpec| mounts_by_name(spec, &volume.name) && matches!(spec.mode, ServiceMode::Replicated { .. });
    if specs().all(is_global) || specs().any(|spec| spec.fresh_volumes) {
        return VolumeSharing::PerNode;
    }
    match deployment.per_replica.get(&volume.name) {
        Some(true) if specs().any(keeps_plain_name) => VolumeSharing::PerNode,
        // With a number in its name, the volume is shared by the replicas that have this number.
        Some(_) => VolumeSharing::Shared,
        None if deployment.dialect == Dialect::Compose || volume.is_shared() => VolumeSharing::Shared,
        None => VolumeSharing::PerNode,
    }
}

/// Changes the sharing of a volume. If a user has joined its copies, the backups of the kept one become those of the volume.
fn set_sharing(volume: &mut ManagedVolume, sharing: VolumeSharing) {
    const FIRST_REPLICA: &str = "1";
    volume.sharing = sharing;
    let kept = volume.copies_of_replicas().next().filter(|_| sharing == VolumeSharing::Shared);
    let Some(label) = kept.map(|copy| copy.replica()) else { return };
    let exchange = |old: &str| match old {
        _ if old == label => FIRST_REPLICA.to_owned(),
        FIRST_REPLICA => label.clone(),
        _ => old.to_owned(),
    };
    for backup in &mut volume.backups {
        backup.replica = exchange(&backup.replica);
    }
    // The user may have kept the wrong copy, so those in the trash stay connected to their backups.
    for copy in &mut volume.copies {
        let trashed = copy.trash.as_ref().map(|trash| VolumeCopy { users: trash.users.clone(), ..copy.clone() });
        let trashed = trashed.filter(|copy| copy.users.iter().any(|user| matches!(user.slot, Slot::Replica(_))));
        copy.backup_label = trashed.map(|copy| exchange(&copy.replica())).filter(|label| label != FIRST_REPLICA);
    }
}

/// Fails if the replicas of a service cannot run on one node.
fn check_replicas(volume: &str, spec: &ServiceSpec) -> Result<(), ControlError> {
    let ServiceMode::Replicated { replicas: replicas @ 2.. } = spec.mode else { return Ok(()) };
    let blocker = match spec.task_template.placement.max_replicas {
        _ if !mounts_by_name(spec, volume) => return Ok(()),
        limit if (1..replicas).contains(&limit) => "max_replicas_per_node",
        _ if spec.host_ports().any(|port| port.published_port != 0) => "'mode: host' of its port",
        _ => return Ok(()),
    };
    Err(ControlError::invalid(format!(
        "the {replicas} replicas of {} share volume {volume}, but cannot run on one node. If each replica needs its own \
         files, as in a replicated database, set 'x-per-replica: true' on the volume. If they need the same files, \
         remove {blocker}",
        spec.name
    )))
}

/// Fails if no node suits all services that a volume ties together.
fn check_services(tables: &Tables, volume: &str, neighbours: &Neighbours<'_>) -> Result<(), ControlError> {
    let specs = || neighbours.services().iter().map(|service| &service.spec);
    // A service without any suitable node has its own problem, which the scheduler explains.
    let has_node =
        |spec: &ServiceSpec| tables.nodes.iter().any(|node| bind_mounts::allows(tables, &spec.task_template, node));
    if specs().count() < 2 || !specs().all(has_node) || tables.nodes.iter().any(|node| neighbours.can_run_on(node)) {
        return Ok(());
    }

    let volumes: BTreeSet<String> = specs().flat_map(names_in_spec).collect();
    let volumes: Vec<_> = volumes.iter().filter_map(|name| stored(tables, name)).collect();
    // Services with separate copies of a volume need not meet.
    if volumes.iter().any(|volume| volume.is_split()) {
        return Ok(());
    }

    let mut facts = BTreeSet::new();
    for spec in specs() {
        let name = &spec.name;
        facts.extend(spec.task_template.placement.constraints.iter().map(|text| format!("{name} needs {text}")));
        let files_node = spec.task_template.files_node.and_then(|id| tables.nodes.get(id));
        facts.extend(files_node.map(|node| format!("{name} mounts files of node {}", node.display_name())));
    }
    let placed = volumes.iter().filter(|volume| volume.copies_in(CopyState::Current).next().is_some());
    facts.extend(placed.map(|volume| format!("volume {} is {}", volume.name, describe_place(volume))));
    let names = BTreeSet::from_iter(neighbours.names());
    Err(ControlError::invalid(format!(
        "volume {volume} ties the services {} to one node, but no node suits them all ({}). If they need the same \
         files, change the constraints, or bring their volumes together with 'skep volume move'. Otherwise, give each \
         service its own volume ('x-per-replica: true' does that for the replicas of one service)",
        Vec::from_iter(names).join(", "),
        Vec::from_iter(facts).join("; ")
    )))
}

/// Returns a sentence about the nodes of a volume's users, if that is news. `before` is the state before the deployment.
fn describe(
    before: &Tables,
    volume: &ManagedVolume,
    sharing: VolumeSharing,
    users: &[&Arc<Service>],
) -> Option<String> {
    let name = &volume.name;
    let is_known = |spec: &ServiceSpec| {
        before
            .services
            .by_name(&spec.name)
            .is_some_and(|old| old.spec.mode == spec.mode && mounts_by_name(&old.spec, name))
    };
    let is_anonymous = |spec: &ServiceSpec| {
        spec.named_volumes()
            .get(name)
            .and_then(|mount| mount.volume_options.as_ref())
            .is_some_and(|options| options.labels.contains_key(SERVICE_LABEL))
    };
    let specs = || users.iter().map(|service| &service.spec).filter(|spec| mounts_by_name(spec, name));
    if before.nodes.len() < 2 || volume.project_path.is_some() || specs().all(is_known) || specs().any(is_anonymous) {
        return None;
    }
    if let Some(global) = specs().find(|spec| is_global(spec)) {
        return Some(format!("Service {} is global, so each node has its own volume {name}.", global.name));
    }
    let has_several =
        specs().count() > 1 || specs().any(|spec| matches!(spec.mode, ServiceMode::Replicated { replicas: 2.. }));
    let names: Vec<&str> = specs().map(|spec| spec.name.as_str()).collect();
    (sharing == VolumeSharing::Shared && has_several)
        .then(|| format!("All replicas of {} run on one node, because they share volume {name}.", names.join(", ")))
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
