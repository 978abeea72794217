//! Explains drills, damaged backups, other clusters in the target, and the tests of backups.

use std::time::Duration;

use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::units::describe_duration;
use skep_model::{Application, BackupTarget, ClusterId, Timestamp};
use skep_tables::Tables;

use crate::managed_volumes::choice::minute;
use crate::managed_volumes::findings::{damage_remedy, damaged_backups};
use crate::managed_volumes::target;
use crate::queries::releases::services_of;

/// How long another cluster counts as a writer after its last backup. One that runs makes a backup every day.
const WRITER_TIME: Duration = Duration::from_secs(2 * 24 * 3600);
/// How long damage is mentioned after it was found, even if no backup is affected.
const DAMAGE_NOTE_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

pub(super) fn find(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let Some(target) = target(tables) else { return Vec::new() };
    let mut problems = Vec::new();
    if target.is_drill {
        let cause = "it makes no backups, runs no scheduled jobs, orders no certificates and sends no alerts";
        let remedy =
            Remedy::run("If the original cluster is gone for good, take its place", "skep recover --take-over");
        problems.push(Problem::new(cause).with_remedy(remedy).about(
            ProblemSubject::Cluster,
            ProblemKind::Drill,
            "this cluster is a drill",
        ));
    }

    if let Some(backups) = damaged_backups(tables) {
        let problem = Problem::new(format!("these backups are damaged, and cannot be restored: {backups}"));
        let problem = problem.with_remedy(damage_remedy());
        problems.push(problem.about(
            ProblemSubject::BackupTarget,
            ProblemKind::Damage,
            "the backup target has lost data",
        ));
    }

    let writers = target.other_clusters.iter().filter(|&(_, &last)| is_writer(target, last, now));
    let writers: Vec<String> = writers.map(|(&cluster, &last)| describe_cluster(cluster, last)).collect();
    if !writers.is_empty() {
        let problem = Problem::new(writers.join("; ") + ". This cluster neither restores nor deletes them")
            .with_remedy(
                Remedy::say("Turn off the cluster that you no longer need")
                    .or(Remedy::run("Give it another target", "skep backup init --replace TARGET")),
            );
        problems.push(problem.about(
            ProblemSubject::BackupTarget,
            ProblemKind::OtherCluster,
            "another cluster writes backups to the same target",
        ));
    }

    for application in deployed(tables) {
        let name = &application.name;
        let Some(error) = application.backup_tests.last.as_ref().and_then(|last| last.error.as_ref()) else { continue };
        let problem = Problem::new(error)
            .with_remedy(Remedy::run(
                "Run a test now, which shows the log of a failed service",
                format!("skep backup test -p {name}"),
            ))
            .about(
                ProblemSubject::Application(application.id),
                ProblemKind::BackupTest,
                format!("the last test of the backups of {name} has failed"),
            );
        problems.push(problem);
    }
    problems
}

/// Returns the facts about backups that are no problems.
#[must_use]
pub fn backup_notes(tables: &Tables, now: Timestamp) -> Vec<String> {
    let Some(target) = target(tables) else { return Vec::new() };
    let mut notes = Vec::new();
    for application in deployed(tables) {
        let Some(success) = &application.backup_tests.last_success else { continue };
        notes.push(format!(
            "the backups of {} last passed a test {} ago, with the data of {}",
            application.name,
            describe_duration(now.since(success.ended_at)),
            minute(success.backup_time)
        ));
    }
    notes.sort();

    let found_at = target.checks.damage_found_at.filter(|&at| now.since(at) < DAMAGE_NOTE_TIME);
    if let Some(at) = found_at.filter(|_| target.checks.damaged_snapshots.is_empty()) {
        notes.push(format!(
            "the backup target had lost or damaged files on {}. All listed backups are complete, but check the storage",
            minute(at)
        ));
    }
    for (&cluster, &last) in &target.other_clusters {
        if !target.is_drill && !is_writer(target, last, now) {
            let backups = describe_cluster(cluster, last);
            notes.push(format!("{backups}. They stay untouched, unless you run 'skep recover --backups-of {cluster}'"));
        }
    }
    notes
}

/// Returns whether another cluster has made a backup while this one has used the target. A drill expects that.
fn is_writer(target: &BackupTarget, last_backup: Timestamp, now: Timestamp) -> bool {
    !target.is_drill && last_backup > target.meta.created_at && now.since(last_backup) < WRITER_TIME
}

fn describe_cluster(cluster: ClusterId, last_backup: Timestamp) -> String {
    format!("the backup target has backups of another cluster, {cluster}, up to {}", minute(last_backup))
}

fn deployed(tables: &Tables) -> impl Iterator<Item = &Application> {
    let tested =
        tables.applications.iter().map(AsRef::as_ref).filter(|application| application.backup_tests.last.is_some());
    tested.filter(|application| services_of(tables, application).next().is_some())
}
