//! Keeps a rollback from giving back access that the team has revoked (ADR 94).
//!
//! `routes`, `logins` and `ports` each compare one kind of setting. `access` has the types that they share.

mod access;
mod logins;
mod ports;
mod routes;

use skep_model::service::UpdateState;
use skep_model::{Service, ServiceSpec};
use skep_tables::Tables;

pub use self::access::{AccessNote, EntryPoint, Policy, Present};

/// Adds the present restrictions to the `earlier` specs. Returns what the user should know about the result.
pub fn keep(present: &Present<'_>, earlier: &mut [&mut ServiceSpec]) -> Vec<AccessNote> {
    let mut notes = routes::restrict(present, earlier);
    for spec in earlier.iter_mut() {
        notes.extend(ports::restrict(present, spec));
        notes.extend(container_notes(present, spec));
    }
    if present.policy == Policy::KeepClosed && notes.iter().any(|note| matches!(note, AccessNote::StaysClosed(_))) {
        notes.extend(routes::lost(present, earlier));
        notes.extend(ports::lost(present, earlier));
    }
    notes.sort();
    notes.dedup();
    notes
}

/// Returns the previous spec of a service with its present restrictions, and the notes for the user. As in Docker, removed
/// ports return.
#[must_use]
pub fn previous_spec(tables: &Tables, service: &Service) -> Option<(ServiceSpec, Vec<AccessNote>)> {
    let state = service.update_status.as_ref().map(|status| status.state);
    let is_unfinished = matches!(state, Some(UpdateState::Updating | UpdateState::Paused));
    let policy = if is_unfinished { Policy::UndoFailure } else { Policy::Reopen };
    let mut previous = service.previous_spec.clone()?;
    let notes = keep(&Present { tables, services: vec![&service.spec], policy }, &mut [&mut previous]);
    Some((previous, notes))
}

/// Names the settings of a container that can let someone in. These always return, because the earlier program may need them.
fn container_notes(present: &Present<'_>, earlier: &ServiceSpec) -> Vec<AccessNote> {
    let Some(running) = present.service(&earlier.name) else { return Vec::new() };
    let mut notes = Vec::new();
    for old in &earlier.task_template.container.secrets {
        let mut mounted = running.task_template.container.secrets.iter();
        if mounted.any(|new| new.file.name == old.file.name && new.secret_id != old.secret_id) {
            notes.push(AccessNote::SecretRestored { service: earlier.name.clone(), secret: old.secret_name.clone() });
        }
    }
    let uses_host_network =
        |spec: &ServiceSpec| spec.task_template.networks.iter().any(|network| network.target == "host");
    if uses_host_network(earlier) && !uses_host_network(running) {
        notes.push(AccessNote::HostNetworkRestored { service: earlier.name.clone() });
    }
    notes
}
