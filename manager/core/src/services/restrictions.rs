//! Keeps a rollback from giving back access that the team has revoked (ADR 94).
//!
//! `routes` handles logins, allowed addresses and removed routes, and `ports` the published ports. `access` has the
//! types that they share.

mod access;
mod ports;
mod routes;

use skep_model::ServiceSpec;

pub use self::access::{AccessNote, Removals};

/// Changes the `earlier` specs so that they admit no client that the `present` ones refuse, unless `removals` allows it.
/// Returns what the user should know about the result.
pub fn keep(present: &[&ServiceSpec], earlier: &mut [&mut ServiceSpec], removals: Removals) -> Vec<AccessNote> {
    let mut notes = Vec::new();
    for spec in earlier.iter_mut() {
        notes.extend(ports::restrict(present, spec, removals));
        notes.extend(restored_secrets(present, spec));
    }
    notes.extend(routes::restrict(present, earlier, removals));
    notes.sort();
    notes.dedup();
    notes
}

/// Finds the secrets of which the containers get another version. These do return, because a wrong value is a common
/// reason for a rollback.
fn restored_secrets(present: &[&ServiceSpec], earlier: &ServiceSpec) -> Vec<AccessNote> {
    let Some(running) = present.iter().find(|spec| spec.name == earlier.name) else { return Vec::new() };
    let mut notes = Vec::new();
    for old in &earlier.task_template.container.secrets {
        let mut mounted = running.task_template.container.secrets.iter();
        if mounted.any(|new| new.file.name == old.file.name && new.secret_id != old.secret_id) {
            notes.push(AccessNote::SecretRestored { service: earlier.name.clone(), secret: old.secret_name.clone() });
        }
    }
    notes
}
