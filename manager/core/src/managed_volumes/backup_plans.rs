//! Gives each volume the plan for backups that its services ask for, unless that would shorten its history.

use skep_model::backup_plan::BackupPlan;
use skep_model::managed_volume::{CopyState, VolumeCopy};
use skep_model::service::UpdateState;
use skep_model::volume_policy::BackupPolicy;
use skep_model::{ManagedVolume, Service, ServiceSpec, Timestamp};
use skep_tables::{Tables, Transaction};

use super::catalog::{edit, is_temporary, stored};
use super::group::policies;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;
use crate::queries::releases::applied_releases;

/// Returns the plan that applies to a volume.
#[must_use]
pub fn backup_plan(volume: &ManagedVolume) -> BackupPlan {
    volume.backup_plan.clone().unwrap_or_default()
}

/// Returns the settings that a service has for the backups of a volume.
pub(super) fn backup_policy<'a>(tables: &'a Tables, volume: &ManagedVolume) -> Option<&'a BackupPolicy> {
    policies(tables, volume).into_iter().find_map(|(_, policy)| policy.backup.as_ref())
}

fn services<'a>(tables: &'a Tables, volume: &ManagedVolume) -> impl Iterator<Item = &'a Service> {
    let names = volume.copies_in(CopyState::Current).flat_map(VolumeCopy::services);
    let services = names.filter_map(|name| tables.services.by_name(&name)).map(AsRef::as_ref);
    services.filter(|service| !service.removed && service.one_off.is_none())
}

/// Returns the plan that the services of a volume ask for, or `None` if it has no services, or is temporary.
#[must_use]
pub fn requested_plan(tables: &Tables, volume: &ManagedVolume) -> Option<BackupPlan> {
    services(tables, volume).next().filter(|_| !is_temporary(tables, volume))?;
    Some(BackupPlan::requested(backup_policy(tables, volume), &backup_plan(volume)))
}

/// Returns the plan that a volume gets if a service asks for `requested`.
fn granted(volume: &ManagedVolume, requested: &BackupPlan) -> BackupPlan {
    match &volume.backup_plan {
        None if volume.backups.is_empty() => requested.clone(),
        _ => backup_plan(volume).extended_by(requested),
    }
}

/// Returns whether the spec of a service is the result of a rollback.
fn is_rolled_back(tables: &Tables, service: &Service) -> bool {
    let state = service.update_status.as_ref().map(|status| status.state);
    let of_application = tables.application(service.owner).is_some_and(|application| {
        applied_releases(tables, application)
            .last()
            .is_some_and(|newest| newest.number != application.current || newest.reason.rollback_target().is_some())
    });
    of_application
        || matches!(
            state,
            Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused | UpdateState::RollbackCompleted)
        )
}

pub(super) fn plan(tables: &Tables, now: Timestamp, _: &mut NextWakeup) -> Result<Transaction, ControlError> {
    let mut draft = Draft::new(tables, now);
    for volume in tables.managed_volumes.iter() {
        let requested = requested_plan(tables, volume).filter(|plan| Some(plan) != volume.backup_plan.as_ref());
        let Some(requested) = requested else { continue };
        if volume.backup_plan.is_none() || !services(tables, volume).any(|service| is_rolled_back(tables, service)) {
            edit(&mut draft, &volume.name, |volume| volume.backup_plan = Some(granted(volume, &requested)))?;
        }
    }
    Ok(draft.transaction())
}

/// Gives a volume the plan that its services ask for. `seen` is the one that the admin has agreed to.
pub(super) fn shorten(draft: &mut Draft<'_>, name: &str, seen: BackupPlan) -> Result<(), ControlError> {
    let tables = draft.base();
    if stored(tables, name).and_then(|volume| requested_plan(tables, volume)).as_ref() != Some(&seen) {
        let message = format!("the services of volume {name} ask for another plan: see 'skep backup plan {name}'");
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }
    edit(draft, name, |volume| volume.backup_plan = Some(seen))
}

/// Returns a warning for each volume that will not get the plan that a deployment asks for.
#[must_use]
pub fn plan_warnings(tables: &Tables, specs: &[&ServiceSpec]) -> Vec<String> {
    let mut warnings = Vec::new();
    for name in specs.iter().flat_map(|spec| spec.named_volumes().into_keys()) {
        let Some(volume) = stored(tables, &name) else { continue };
        // The services of other applications may have the policy.
        let mut foreign = policies(tables, volume);
        foreign.retain(|(service, _)| specs.iter().all(|spec| spec.name != service.spec.name));
        let own = specs.iter().flat_map(|spec| &spec.volume_policies).filter(|policy| policy.volume == name);
        let policy = own.chain(foreign.into_iter().map(|(_, policy)| policy)).find_map(|policy| policy.backup.as_ref());
        let requested = BackupPlan::requested(policy, &backup_plan(volume));
        let granted = granted(volume, &requested);
        if granted != requested {
            warnings.push(format!(
                "volume {name} keeps a longer history of backups than x-backup asks for ({granted}): an admin can \
                 shorten it with 'skep backup plan --shorten {name}'"
            ));
        }
    }
    warnings
}
