//! Gives each replica of an application a host name that outlasts its tasks.
//!
//! Programs such as RabbitMQ keep their data under their host name, and start empty under another.
//!
//! A name is derived from the service's key and the slot. The application only stores older names, such as those of
//! Docker. The name is not part of the spec, so recording it restarts nothing.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};
use skep_model::application::HostNames;
use skep_model::container::Mount;
use skep_model::task::Slot;
use skep_model::{Application, ApplicationId, Service, ServiceMode, Task};
use skep_tables::Tables;

use crate::draft::Draft;
use crate::error::ControlError;
use crate::owners::services_of;
use crate::volumes::stored;

/// The number of hexadecimal digits in a name, as in the short ID of a container.
const NAME_LEN: usize = 12;
/// The number of replicas of a renamed service that keep their names.
const FOLLOWING_REPLICAS_MAX: u64 = 100;

/// Returns the host name for a new task, or `None` if the spec or the container decides.
pub fn of_replica(tables: &Tables, service: &Service, slot: Slot) -> Option<String> {
    let application = tables.application(service.owner)?;

    let task = &service.spec.task_template;
    let shares_name = task.network_provider().is_some() || task.networks.iter().any(|network| network.target == "host");
    // A tool with the daemon's socket finds its own container by its host name.
    let needs_container_id = task.container.mounts.iter().any(Mount::binds_daemon_socket);
    if !task.container.hostname.is_empty() || shares_name || needs_container_id || service.one_off.is_some() {
        return None;
    }

    name_in(application, &service.spec.name, slot)
}

fn name_in(application: &Application, service: &str, slot: Slot) -> Option<String> {
    let HostNames::PerReplica(earlier) = &application.host_names else { return None };
    let key = key(application, service);
    let text = match slot {
        Slot::Replica(number) => format!("{key}.{number}"),
        Slot::Node(node) => format!("{key}.{node}"),
    };
    let derived = Sha256::digest(text)[..NAME_LEN / 2].iter().map(|byte| format!("{byte:02x}")).collect();
    Some(earlier.get(&(key, slot)).cloned().unwrap_or(derived))
}

/// Returns a service's name without the application prefix. A copy of the application gets the same data, so it
/// needs the same host names.
pub fn key(application: &Application, service: &str) -> String {
    service.strip_prefix(&format!("{}_", application.name)).unwrap_or(service).to_owned()
}

/// Lets the replicas of an application keep the names that they have now.
pub fn keep(draft: &mut Draft<'_>, id: ApplicationId) -> Result<(), ControlError> {
    match draft.tables().applications.get(id) {
        Some(application) if !matches!(application.host_names, HostNames::PerReplica(_)) => {
            let host_names = present_names(draft.tables(), application);
            draft.put(Application { host_names, ..Application::clone(application) })
        }
        Some(_) | None => Ok(()),
    }
}

/// Gives a renamed service the host names that belong to its data. `renamed` has the old and new names of volumes.
pub fn follow_data(draft: &mut Draft<'_>, id: ApplicationId, renamed: &[(String, String)]) -> Result<(), ControlError> {
    let (before, after) = (draft.base(), draft.tables().clone());
    let Some(application) = after.applications.get(id) else { return Ok(()) };
    let HostNames::PerReplica(mut names) = application.host_names.clone() else { return Ok(()) };

    for service in services_of(&after, application).filter(|service| !before.services.contains(service.id)) {
        let ServiceMode::Replicated { replicas } = service.spec.mode else { continue };
        let own_key = key(application, &service.spec.name);
        let former = service.spec.named_volumes().into_iter().find_map(|(name, mount)| {
            let old_name = renamed.iter().find(|(_, new)| *new == name).map_or(&name, |(old, _)| old);
            let volume = stored(before, old_name)?;
            let owner = before.application(volume.owner?).filter(|owner| owner.id == id || *old_name != name)?;
            let same = volume.targets.keys().find(|user| key(owner, user) == own_key);
            let mut gone = volume
                .targets
                .iter()
                .filter(|&(user, target)| *target == mount.target && after.services.by_name(user).is_none());
            let only = gone.next().filter(|_| gone.next().is_none()).map(|(user, _)| user);
            Some((owner, same.or(only)?))
        });
        let Some((owner, user)) = former.filter(|(_, user)| **user != service.spec.name) else { continue };
        for slot in (1..=replicas.clamp(1, FOLLOWING_REPLICAS_MAX)).map(Slot::Replica) {
            names.extend(name_in(owner, user, slot).map(|name| ((own_key.clone(), slot), name)));
        }
    }

    let host_names = HostNames::PerReplica(names);
    if host_names == application.host_names {
        return Ok(());
    }
    draft.put(Application { host_names, ..Application::clone(application) })
}

/// Returns the name of the last task that has run in each slot.
fn present_names(tables: &Tables, application: &Application) -> HostNames {
    let services = services_of(tables, application).filter(|service| !service.spec.mode.is_job());
    let mut tasks: Vec<&Task> =
        services.flat_map(|service| tables.tasks_of_service(service.id)).map(AsRef::as_ref).collect();
    tasks.sort_by_key(|task| task.running_since);

    let mut names = BTreeMap::new();
    for task in tasks {
        let short_id =
            task.status.container_status.as_ref().and_then(|container| container.container_id.get(..NAME_LEN));
        if let Some(name) = task.host_name.as_deref().or(short_id) {
            names.insert((key(application, &task.service_name), task.slot), name.to_owned());
        }
    }
    HostNames::PerReplica(names)
}
