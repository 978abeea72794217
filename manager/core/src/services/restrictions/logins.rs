//! Chooses the login that a route has after a rollback.

use skep_model::route::{ForwardAuth, Route, RouteSecret, parse_users};
use skep_model::{Secret, SecretId, ServiceSpec};
use skep_tables::Tables;

use super::access::{AccessNote, Present};
use crate::queries::releases::releases;

/// Gives `route` the logins of `new`, unless its own are stricter.
pub(super) fn keep(present: &Present<'_>, route: &mut Route, new: &Route) -> Vec<AccessNote> {
    let mut notes = Vec::from_iter(new.basic_auth.as_ref().and_then(|users| keep_users(present, route, users)));
    let Some(check) = &new.forward_auth else { return notes };
    let kept = match &route.forward_auth {
        None => check.clone(),
        Some(old) if !present.has_succeeded() => old.clone(),
        // The earlier programs trust the earlier headers, and listen on the earlier port.
        Some(old) if old.service == check.service => ForwardAuth { path: check.path.clone(), ..old.clone() },
        Some(old) => ForwardAuth { headers: old.headers.clone(), ..check.clone() },
    };
    if route.forward_auth.as_ref() != Some(&kept) {
        notes.push(AccessNote::LoginKept(route.address()));
    } else if kept != *check {
        notes.push(AccessNote::LoginRestored(route.address()));
    }
    route.forward_auth = Some(kept);
    notes
}

/// Replaces an outdated version of a route's users. This also covers a route that has no login now, or does not exist.
pub(super) fn update_users(present: &Present<'_>, route: &mut Route) -> Option<AccessNote> {
    let tables = present.tables;
    let old = tables.secrets.get(route.basic_auth.as_ref()?.id?)?;
    let version = version_in(tables, old, present.services.iter().copied()).or_else(|| last_version(tables, old))?;
    keep_users(present, route, &RouteSecret { name: old.series.clone(), id: Some(version) })
}

/// Returns the version of `secret` that a login of `services` uses.
fn version_in<'a>(
    tables: &Tables,
    secret: &Secret,
    services: impl Iterator<Item = &'a ServiceSpec>,
) -> Option<SecretId> {
    let mut ids = services.flat_map(|spec| &spec.routes).filter_map(|route| route.basic_auth.as_ref()?.id);
    ids.find(|&id| tables.secrets.get(id).is_some_and(|other| is_version_of(secret, other)))
}

fn is_version_of(secret: &Secret, other: &Secret) -> bool {
    secret.owner == other.owner && secret.series == other.series
}

/// Returns the version of `secret` from its last rotation, or from the last successful release with such a login.
fn last_version(tables: &Tables, secret: &Secret) -> Option<SecretId> {
    if secret.is_external {
        return tables
            .secrets
            .by_name(&secret.series)
            .filter(|other| is_version_of(secret, other))
            .map(|other| other.id);
    }
    let successful =
        releases(tables, tables.application(secret.owner)?).into_iter().filter(|release| release.has_ever_succeeded());
    successful
        .rev()
        .find_map(|release| version_in(tables, secret, release.spec.services.iter().map(|service| &service.spec)))
}

fn keep_users(present: &Present<'_>, route: &mut Route, new: &RouteSecret) -> Option<AccessNote> {
    if let Some(old) = &route.basic_auth {
        if old.id == new.id || has_all_users(present.tables, new, old) {
            return None;
        }
        // A failed update may have the passwords of an outdated checkout, or of staging.
        if !present.has_succeeded()
            && !has_all_users(present.tables, old, new)
            && !is_rotation(present.tables, old, new)
        {
            return Some(AccessNote::LoginRestored(route.address()));
        }
    }
    route.basic_auth = Some(new.clone());
    Some(AccessNote::LoginKept(route.address()))
}

/// Returns whether `skep secret rotate` has replaced the external secret `old` by `new`.
fn is_rotation(tables: &Tables, old: &RouteSecret, new: &RouteSecret) -> bool {
    let stored = old.id.and_then(|id| tables.secrets.get(id));
    stored.is_some_and(|secret| secret.is_external && last_version(tables, secret) == new.id)
}

/// Returns whether `all` has each user of `some`, with the same password.
fn has_all_users(tables: &Tables, all: &RouteSecret, some: &RouteSecret) -> bool {
    let users = |secret: &RouteSecret| parse_users(tables.secrets.get(secret.id?)?.spec.data.expose()).ok();
    users(all).zip(users(some)).is_some_and(|(all, some)| some.iter().all(|user| all.contains(user)))
}
