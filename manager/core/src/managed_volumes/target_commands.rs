//! The commands that decide which backups in the target are this cluster's, and who writes to it.

use std::collections::BTreeSet;

use skep_model::backup::Attempt;
use skep_model::volume_operation::Request;
use skep_model::{BackupTarget, Extensible, OperationId, Service};

use super::catalog::target;
use super::{schedule, start};
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::plan::draft::Draft;

/// A command for the backup target. If it creates an operation, its outcome is the ID of the batch.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum TargetCommand {
    /// Ends a drill, so that this cluster replaces the one from which it was restored.
    TakeOver,
    /// Makes the present backups of another cluster part of this one's history. `cluster` is the start of its ID.
    Adopt { cluster: String },
    /// Deletes snapshots that cannot be restored.
    PruneDamaged { snapshots: BTreeSet<String> },
    /// Lists the target again, which shows the backups that other clusters have made.
    Refresh,
}

/// Makes the changes of a command. `id` becomes the ID of its operation.
pub(crate) fn execute(draft: &mut Draft<'_>, id: u128, command: TargetCommand) -> Result<Outcome, ControlError> {
    let missing = || ControlError::invalid("the cluster has no backup target: run 'skep backup init TARGET'");
    let target = target(draft.base()).ok_or_else(missing)?;
    let reopen = Request::SetTarget { location: target.location.clone(), key: target.key.clone(), must_exist: true };
    let request = match command {
        TargetCommand::TakeOver => return take_over(draft, target).map(|()| Outcome::Done),
        TargetCommand::Adopt { cluster } => {
            let mut matching = target.other_clusters.iter().filter(|(id, _)| id.to_string().starts_with(&cluster));
            let (Some((&other, &last)), None, false) = (matching.next(), matching.next(), cluster.is_empty()) else {
                return Err(ControlError::invalid(format!(
                    "{cluster:?} is not the ID of exactly one other cluster in the target: see 'skep backup ls'"
                )));
            };
            let mut changed = BackupTarget::clone(target);
            changed.ancestors.insert(other, last);
            draft.put(changed)?;
            // Opening the target again lists the adopted backups.
            reopen
        }
        TargetCommand::Refresh => reopen,
        TargetCommand::PruneDamaged { snapshots } => {
            if let Some(intact) = snapshots.difference(&target.checks.damaged_snapshots).next() {
                let message = format!("backup {intact:.8} is not damaged: see 'skep backup ls'");
                return Err(ControlError::new(ControlErrorKind::Conflict, message));
            }
            Request::Prune { snapshots: snapshots.into_iter().collect() }
        }
    };
    start::prepare(draft.base(), &request).map_err(|error| ControlError::invalid(error.message))?;
    schedule::create(draft, id, vec![request], false)?;
    Ok(Outcome::Created(OperationId::from_u128(id).to_string()))
}

fn take_over(draft: &mut Draft<'_>, target: &BackupTarget) -> Result<(), ControlError> {
    if !target.is_drill {
        return Ok(());
    }
    // The state is backed up at once, so that the target shows who has taken over.
    draft.put(BackupTarget { is_drill: false, cluster_attempt: Attempt::default(), ..target.clone() })?;

    // Scheduled jobs continue from now on, without the runs that the drill has left out.
    for job in draft.base().services.iter().filter(|service| service.spec.schedule.is_some()) {
        let mut job = Service::clone(job);
        job.schedule_status.done_until = draft.now();
        job.schedule_status.next_run = None;
        draft.put(job)?;
    }
    Ok(())
}
