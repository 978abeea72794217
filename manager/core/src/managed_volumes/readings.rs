//! Records what moves, backups and updates of standby copies have found out about volumes, and explains it.

use skep_model::managed_volume::{COMPARISON_INTERVAL, Difference};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::units::{Nanos, describe_duration};
use skep_model::volume_operation::Request;
use skep_model::volume_policy::PAUSE_MAX_DEFAULT;
use skep_model::work::WorkOutput;
use skep_model::{ManagedVolume, Service, Timestamp, VolumeOperation};
use skep_tables::Tables;

use super::catalog::stored;
use super::choice::minute;
use super::group::policies;
use super::mounts::names_in_spec;
use super::outcome::edit;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// Maximum length of the path in a [`Difference`], in bytes. A longer one is truncated.
const PATH_LEN_MAX: usize = 255;

/// Stores the findings in the result of an operation that has read volumes.
pub(super) fn record(
    draft: &mut Draft<'_>,
    operation: &VolumeOperation,
    output: &WorkOutput,
) -> Result<(), ControlError> {
    if !matches!(operation.request, Request::Move { .. } | Request::UpdateStandby { .. } | Request::BackUp { .. }) {
        return Ok(());
    }
    let now = draft.now();
    for (index, part) in operation.parts.iter().enumerate() {
        edit(draft, &part.volume, |volume| {
            let findings = &mut volume.findings;
            findings.can_clone = output.can_clone;
            match operation.request {
                Request::UpdateStandby { .. } => findings.standby_pause = output.pause,
                Request::BackUp { .. } => findings.backup_pause = output.pause,
                // The pauses were those of the old node.
                _ => (findings.standby_pause, findings.backup_pause) = Default::default(),
            }
            if let Some(Some(path)) = output.differences.get(index) {
                let path = path[..path.floor_char_boundary(PATH_LEN_MAX)].to_owned();
                let is_of_backup = matches!(operation.request, Request::BackUp { .. });
                findings.difference = Some(Difference { found_at: now, path, is_of_backup });
            }
        })?;
    }
    Ok(())
}

/// Returns the problem of a volume in which the last full comparison has found a difference.
pub(super) fn difference_problem(volume: &ManagedVolume, now: Timestamp) -> Option<Problem> {
    let Difference { found_at, path, is_of_backup } = volume.findings.difference.as_ref()?;
    if now.since(*found_at) >= COMPARISON_INTERVAL {
        return None;
    }
    let copy = if *is_of_backup { "its previous backup" } else { "its copy on another node" };
    let cause = format!(
        "a full comparison at {} found that file {path:?} of volume {:?} differed from {copy}, although it seemed \
         unchanged",
        minute(*found_at),
        volume.name
    );
    let title = format!("a file of volume {:?} may be damaged", volume.name);
    let remedy = Remedy::say("Skep has copied the file again, but check the nodes' disks for errors")
        .and(Remedy::say("If the volume's own disk has damaged the file, restore an earlier backup"));
    Some(Problem {
        services: volume.copies.iter().flat_map(|copy| copy.services()).collect(),
        ..Problem::new(cause)
            .about(ProblemSubject::Volume(volume.id), ProblemKind::Difference, title)
            .with_remedy(remedy)
    })
}

/// Returns advice if the last pause for a volume of a service has reached half of its limit.
#[must_use]
pub fn pause_note(tables: &Tables, service: &Service) -> Option<String> {
    let names = names_in_spec(&service.spec);
    names.iter().filter_map(|name| stored(tables, name)).find_map(|volume| {
        let policies = policies(tables, volume);
        let standby = policies.iter().find_map(|(_, policy)| policy.standby.as_ref());
        let backup_limit = policies.iter().filter_map(|(_, policy)| policy.backup.as_ref()?.max_pause).min();
        let pauses = [
            standby.map(|policy| ("update of the standby copy", volume.findings.standby_pause, policy.max_pause)),
            Some(("backup", volume.findings.backup_pause, backup_limit)),
        ];
        pauses.into_iter().flatten().find_map(|(what, pause, limit)| {
            describe_pause(volume, service, what, pause, limit.unwrap_or(PAUSE_MAX_DEFAULT))
        })
    })
}

fn describe_pause(volume: &ManagedVolume, service: &Service, what: &str, pause: Nanos, limit: Nanos) -> Option<String> {
    if pause.is_zero() || pause.0 < limit.0 / 2 {
        return None;
    }
    let advice = match volume.findings.can_clone {
        true => "Raise max-pause before the volume grows",
        false => {
            "On XFS, the pause does not grow with the size: run 'skep setup --volume-disk DEVICE' on the volume's node"
        }
    };
    Some(format!(
        "The last {what} of volume {} froze {} for {:.1} s, and the limit is {}. {advice}.",
        volume.name,
        service.spec.name,
        pause.duration().as_secs_f64(),
        describe_duration(limit.duration())
    ))
}
