//! Keeps a rollback from giving back access that the team has revoked (ADR 94).
//!
//! `routes`, `logins` and `ports` each compare one kind of setting. `access` has the types that they share.

mod access;
mod logins;
mod ports;
mod routes;

use skep_model::service::UpdateState;
use skep_model::{SecretId, Service, ServiceSpec};
use skep_tables::Tables;

pub use self::access::{AccessNote, EntryPoint, Policy, Present, is_scaled_to_zero};

/// Adds the present restrictions to the `earlier` specs, and returns notes for the user. With [`Policy::KeepClosed`], also
/// drops the specs of removed services that use the host's network.
pub fn keep(present: &Present<'_>, earlier: &mut Vec<&mut ServiceSpec>) -> Vec<AccessNote> {
    let mut notes = Vec::new();
    for spec in earlier.extract_if(.., |spec| stays_removed(present, spec)) {
        notes.push(AccessNote::StaysClosed(EntryPoint::HostService(spec.name.clone())));
    }

    notes.extend(routes::restrict(present, earlier));
    for spec in earlier.iter_mut() {
        notes.extend(ports::restrict(present, spec));
        notes.extend(restrict_replicas(present, spec));
        notes.extend(other_notes(present, spec));
    }

    let restored = Vec::from_iter(earlier.iter().map(|spec| &**spec));
    for entry in opened(&restored, &present.services) {
        if !notes.contains(&AccessNote::StaysClosed(entry.clone())) {
            notes.push(AccessNote::ProtectionRestored(entry));
        }
    }
    // Report the loss of addresses and of HTTPS only if the update succeeded. Otherwise, no client relies on them yet.
    if present.has_succeeded() {
        notes.extend(lost(present, &restored).into_iter().map(AccessNote::Lost));
        notes.extend(routes::without_https(present, &restored));
    }
    notes.sort();
    notes.dedup();
    notes
}

/// Returns the routes and ports of `old` that `new` serves without their login, or to all addresses.
#[must_use]
pub fn opened(old: &[&ServiceSpec], new: &[&ServiceSpec]) -> Vec<EntryPoint> {
    [routes::opened(old, new), ports::opened(old, new)].concat()
}

/// Returns whether a service has replicas, and at least one open route that is not a redirect.
#[must_use]
pub fn serves_pages(spec: &ServiceSpec) -> bool {
    !is_scaled_to_zero(spec) && routes::has_pages(spec)
}

/// Returns whether a service runs, and has a route or a port.
#[must_use]
pub fn is_reachable(spec: &ServiceSpec) -> bool {
    serves_pages(spec) || (!is_scaled_to_zero(spec) && (spec.ports().next().is_some() || listens_on_host(spec)))
}

/// Returns the previous spec of a service with its present restrictions, and the notes for the user. As in Docker, removed
/// ports return.
#[must_use]
pub fn previous_spec(tables: &Tables, service: &Service) -> Option<(ServiceSpec, Vec<AccessNote>)> {
    let state = service.update_status.as_ref().map(|status| status.state);
    let is_unfinished = matches!(state, Some(UpdateState::Updating | UpdateState::Paused));
    let policy = if is_unfinished { Policy::UndoFailure } else { Policy::Reopen };
    let mut previous = service.previous_spec.clone()?;
    let notes = keep(&Present::new(tables, vec![&service.spec], policy), &mut vec![&mut previous]);
    Some((previous, notes))
}

/// Returns whether a service can open ports on its node without publishing them.
fn listens_on_host(spec: &ServiceSpec) -> bool {
    !spec.mode.is_job() && spec.task_template.networks.iter().any(|network| network.target == "host")
}

/// Returns whether a removed service must be left out, because there is no other way to keep its ports closed.
fn stays_removed(present: &Present<'_>, earlier: &ServiceSpec) -> bool {
    present.policy == Policy::KeepClosed && listens_on_host(earlier) && present.service(&earlier.name).is_none()
}

/// Treats a service without replicas as closed. That includes one without a port, because it may be behind another service.
fn restrict_replicas(present: &Present<'_>, earlier: &mut ServiceSpec) -> Option<AccessNote> {
    let current = present.service(&earlier.name)?;
    if earlier.mode.is_job() || is_scaled_to_zero(current) == is_scaled_to_zero(earlier) {
        return None;
    }
    if is_scaled_to_zero(earlier) {
        return present.has_succeeded().then(|| AccessNote::ScaledToZero(earlier.name.clone()));
    }

    let entry = EntryPoint::ScaledService(earlier.name.clone());
    if present.policy != Policy::KeepClosed {
        return Some(AccessNote::Reopened(entry));
    }
    earlier.mode = current.mode;
    Some(AccessNote::StaysClosed(entry))
}

/// Returns the addresses that the present services serve, and the `restored` ones do not.
fn lost(present: &Present<'_>, restored: &[&ServiceSpec]) -> Vec<EntryPoint> {
    let running = Vec::from_iter(present.services.iter().copied().filter(|spec| !is_scaled_to_zero(spec)));
    let restored = Vec::from_iter(restored.iter().copied().filter(|spec| !is_scaled_to_zero(spec)));

    let mut lost = routes::lost(&running, &restored);
    lost.extend(ports::lost(&running, &restored));
    for new in running.iter().filter(|spec| listens_on_host(spec)) {
        if restored.iter().all(|old| old.name != new.name) {
            lost.push(EntryPoint::HostService(new.name.clone()));
        }
    }
    lost
}

/// Names the other settings that can let someone in. These always return, because the earlier program may need them.
fn other_notes(present: &Present<'_>, earlier: &ServiceSpec) -> Vec<AccessNote> {
    let in_use = Vec::from_iter(present.services.iter().flat_map(|spec| secrets(spec)).map(|(id, _)| id));
    let mut notes = Vec::new();
    for (_, name) in secrets(earlier).filter(|(id, _)| !in_use.contains(id)) {
        notes.push(AccessNote::SecretRestored { service: earlier.name.clone(), secret: name.to_owned() });
    }

    if listens_on_host(earlier) && !present.service(&earlier.name).is_some_and(listens_on_host) {
        notes.push(AccessNote::HostNetworkRestored { service: earlier.name.clone() });
    }
    notes
}

/// Returns the ID and the name of each secret that a service mounts, or uses as a certificate.
fn secrets(spec: &ServiceSpec) -> impl Iterator<Item = (SecretId, &str)> {
    let mounted =
        spec.task_template.container.secrets.iter().map(|secret| (secret.secret_id, secret.secret_name.as_str()));
    let certificates = spec.routes.iter().filter_map(|route| route.certificate.as_ref());
    mounted.chain(certificates.filter_map(|secret| Some((secret.id?, secret.name.as_str()))))
}
