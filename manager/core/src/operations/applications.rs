//! The headers of the operations on applications and services.

use skep_model::adoption::AdoptionPhase;
use skep_model::application::{AutomaticRollback, ReleaseReason, ReleaseState, Rollout};
use skep_model::backup_test::{TestPhase, TestRun};
use skep_model::git::{GitRunState, short_commit};
use skep_model::operation::Claim::{Exclusive, Shared};
use skep_model::operation::{OperationKind, Priority, Resource};
use skep_model::preparation::{PendingChange, PendingPhase, PendingRelease, Stage};
use skep_model::preview::Preview;
use skep_model::units::Nanos;
use skep_model::{
    Adoption, Application, ManagedVolumeId, ObjectKey, Operation, OperationId, Owner, Release, Service, Timestamp,
};
use skep_tables::{Key, Tables};

use super::ids;
use crate::queries::releases::release;

const PROGRESS_DEADLINE: Nanos = Nanos::from_secs(2 * 3600);
const COPY_DEADLINE: Nanos = Nanos::from_secs(24 * 3600);

pub(super) fn declare(tables: &Tables) -> Vec<Operation> {
    let mut all = Vec::new();
    for application in tables.applications.find(Key::Changing) {
        all.extend(application.rollout.as_ref().and_then(|rollout| of_rollout(tables, application, rollout)));
        all.extend(application.removal.as_ref().map(|removal| of_removal(application, removal.operation)));
    }
    let ending = tables.applications.find(Key::Preview).filter(|copy| copy.preview().is_some_and(Preview::is_removing));
    all.extend(ending.map(|copy| of_removal(copy, ids::of_preview_removal(copy.id))));
    for application in tables.applications.find(Key::Testing) {
        all.extend(application.pending.as_ref().map(|pending| of_pending(tables, application, pending)));
        match application.test_run() {
            Some(run) if run.rehearses.is_none() => all.push(of_test(tables, application, run)),
            // Before its removal, the copy of a rehearsal is a part of its release.
            Some(run) if run.phase == TestPhase::Removing => {
                all.push(of_removal(application, ids::of_preview_removal(application.id)));
            }
            Some(_) | None => {}
        }
    }
    all.extend(tables.services.find(Key::Changing).filter_map(|service| of_update(service)));
    all.extend(tables.adoptions.iter().filter_map(|adoption| of_adoption(tables, adoption)));

    for source in tables.git_sources.iter() {
        let owner = Owner::Application(source.application);
        for run in source
            .branches
            .values()
            .filter_map(|branch| branch.run.as_ref())
            .filter(|run| run.state == GitRunState::Running)
        {
            let title = format!(
                "run of commit {} for {}",
                short_commit(&run.commit),
                tables.application_name(owner).unwrap_or_default()
            );
            let header = Operation::new(
                ids::same(run.id.to_bytes()),
                OperationKind::GitRun,
                ObjectKey::GitSource(source.id),
                title,
                run.started_at,
            );
            all.push(Operation { owner, progress: "building and deploying".to_owned(), ..header });
        }
    }
    all
}

/// Returns the header that a new release of an application would have, apart from its ID.
pub(crate) fn deployment_of(application: &Application) -> Operation {
    let title = format!("deployment of {}", application.name);
    Operation {
        owner: application.owner(),
        claims: [(Resource::Application(application.id), Exclusive)].into(),
        ..Operation::new(
            OperationId::from_u128(0),
            OperationKind::Release,
            ObjectKey::Application(application.id),
            title,
            Timestamp::NEVER,
        )
    }
}

/// Returns whether an operation has deployed the current release of its application.
pub(super) fn is_of_current_release(tables: &Tables, header: &Operation) -> bool {
    let application = tables.application(header.owner);
    let current = application.and_then(|application| release(tables, application, application.current));
    current.is_some_and(|current| ids::same(current.id.to_bytes()) == header.id)
}

/// Returns the release whose failure the cluster has answered with `next`, a rollback of the code.
fn failed_before<'a>(tables: &'a Tables, application: &Application, next: &Release) -> Option<&'a Release> {
    let ReleaseReason::CodeRollback(_) = next.reason else { return None };
    let before = release(tables, application, next.number.checked_sub(1)?)?;
    let ReleaseState::Failed(failure) = &before.state else { return None };
    matches!(failure.rollback, AutomaticRollback::Code(_)).then_some(before)
}

fn of_rollout(tables: &Tables, application: &Application, rollout: &Rollout) -> Option<Operation> {
    let release = release(tables, application, rollout.undoes.unwrap_or(application.current))?;
    let mut header = deployment_of(application);
    header.id = ids::same(release.id.to_bytes());
    header.parent = failed_before(tables, application, release).map(|failed| ids::same(failed.id.to_bytes()));
    header.title += &format!(" (release {})", release.number);
    header.author = Some(release.origin.user.clone()).filter(|user| !user.is_empty());
    header.since = rollout.started_at;
    header.progress = match rollout.undoes {
        Some(_) => format!("returning to release {}", application.current),
        None => "waiting until its services work".to_owned(),
    };

    // A rollback runs no migration, and the earlier code may only work after a restore.
    if rollout.undoes.is_some() || release.reason.rollback_target().is_some() {
        header.priority = Priority::Emergency;
        header.claims.insert(Resource::Application(application.id), Shared);
    }
    header.is_final = rollout.undoes.is_some();
    // The next deployment is probably the fix, so it need not wait for the return from a failed one.
    header.yields_to = rollout.undoes.map(|_| Priority::Routine);
    Some(header)
}

/// The rollout continues this operation, because it has the same ID.
fn of_pending(tables: &Tables, application: &Application, pending: &PendingRelease) -> Operation {
    let mut header = deployment_of(application);
    header.id = ids::same(pending.id.to_bytes());
    match tables.releases.get(pending.id) {
        Some(release) => {
            header.title += &format!(" (release {})", release.number);
            header.author = Some(release.origin.user.clone()).filter(|user| !user.is_empty());
        }
        None => header.title = format!("rehearsal of {}", application.name),
    }
    header.since = pending.since;
    header.progress_deadline = Some(COPY_DEADLINE);

    let batch = ids::of_preparation(pending.id, pending.phase);
    let mut parts = tables.volume_operations.iter().filter(|operation| operation.batch == batch);
    let delay = parts.find_map(|part| match part.blocker {
        Some(_) => Some(" (waiting for another operation)".to_owned()),
        None => (!part.message.is_empty()).then(|| format!(" ({})", part.message)),
    });
    let stage = application.rehearsal.as_ref().filter(|_| pending.phase == PendingPhase::Rehearsal).map(|it| it.stage);
    let phase = match stage {
        None | Some(Stage::Backup) => "backing up the volumes",
        Some(Stage::Restore) => "restoring the backup into a copy",
        Some(Stage::Present) => "starting the present release in the copy",
        Some(Stage::New) => "deploying the new release in the copy",
        Some(Stage::WayBack) => "starting the present release on the new release's data",
    };
    header.progress = format!("{phase}{}", delay.unwrap_or_default());

    // A user who needs to deploy must not wait for a plan or a patch.
    header.yields_to = (!matches!(pending.change, PendingChange::Deployment(_))).then_some(Priority::Routine);
    header
}

fn of_removal(application: &Application, id: OperationId) -> Operation {
    let title = format!("removal of {}", application.name);
    let volumes = application.removal.iter().flat_map(|removal| &removal.volumes);
    let claims = volumes.map(|name| (Resource::Volume(ManagedVolumeId::of(name)), Exclusive));
    Operation {
        owner: application.owner(),
        progress: "stopping its tasks".to_owned(),
        progress_deadline: Some(PROGRESS_DEADLINE),
        claims: claims.chain([(Resource::Application(application.id), Shared)]).collect(),
        priority: Priority::Emergency,
        // A user may deploy the application again at once.
        yields_to: Some(Priority::Routine),
        ..Operation::new(id, OperationKind::Down, ObjectKey::Application(application.id), title, Timestamp::NEVER)
    }
}

/// A test works on a copy, and its restores have their own claims. It only keeps a second test from starting.
fn of_test(tables: &Tables, copy: &Application, run: &TestRun) -> Operation {
    let owner = copy.original().filter(|_| copy.preview().is_none()).map_or_else(|| copy.owner(), Owner::Application);
    let name = tables.application_name(owner).unwrap_or_default();
    let title = if copy.preview().is_some() {
        format!("preparation of the data of {name}")
    } else {
        format!("test of the backups of {name}")
    };
    let progress = match run.phase {
        TestPhase::Restoring => "restoring the backups",
        TestPhase::Starting => "waiting until the services are healthy",
        TestPhase::Checking => "running the command",
        TestPhase::Removing | TestPhase::Switching => "removing the temporary services",
    };
    let tested = copy.original().filter(|_| copy.preview().is_none() && run.phase != TestPhase::Removing);
    Operation {
        owner,
        claims: tested.map(|original| (Resource::NextBackupTest(original), Exclusive)).into_iter().collect(),
        progress: progress.to_owned(),
        is_final: run.phase == TestPhase::Removing,
        progress_deadline: (run.phase == TestPhase::Removing).then_some(PROGRESS_DEADLINE),
        ..Operation::new(
            ids::same(copy.id.to_bytes()),
            OperationKind::BackupTest,
            ObjectKey::Application(copy.id),
            title,
            run.since,
        )
    }
}

/// An update claims nothing, because Docker never refuses updates. Updates within a release have no header.
pub(super) fn of_update(service: &Service) -> Option<Operation> {
    let status = service.update_status.as_ref().filter(|status| status.state.is_in_progress() && !service.removed)?;
    let title = format!("update of service {}", service.spec.name);
    Some(Operation {
        owner: service.owner,
        parent: status.parent,
        progress: status.message.clone(),
        ..Operation::new(
            status.operation?,
            OperationKind::Update,
            ObjectKey::Service(service.id),
            title,
            status.started_at,
        )
    })
}

fn of_adoption(tables: &Tables, adoption: &Adoption) -> Option<Operation> {
    let progress = match adoption.phase {
        AdoptionPhase::Copying => "copying the data while Docker runs",
        AdoptionPhase::Stopping => "stopping Docker's containers",
        AdoptionPhase::Finishing => "copying the last changes",
        AdoptionPhase::Starting => "starting in Skep",
        AdoptionPhase::Checking => "checking that Docker still has everything",
        AdoptionPhase::Removing => "stopping Skep's tasks",
        AdoptionPhase::Returning => "starting Docker's containers",
        AdoptionPhase::Adopted | AdoptionPhase::Returned => return None,
    };
    let name = adoption.title();
    let title = if adoption.is_undoing { format!("return of {name} to Docker") } else { format!("adoption of {name}") };
    let subject = ObjectKey::Adoption(adoption.id);
    let mut header =
        Operation::new(ids::of_adoption(adoption), OperationKind::Adoption, subject, title, adoption.since);
    progress.clone_into(&mut header.progress);
    header.is_final = adoption.phase > AdoptionPhase::Starting;
    header.progress_deadline =
        Some(if adoption.phase == AdoptionPhase::Copying { COPY_DEADLINE } else { PROGRESS_DEADLINE });
    header.claims.extend(
        adoption
            .docker
            .hosts
            .keys()
            .flat_map(|&id| [(Resource::Node(id), Shared), (Resource::Destination(id), Shared)]),
    );
    let applications = adoption.applications().filter_map(|name| tables.applications.by_name(name));
    header.claims.extend(applications.map(|application| (Resource::Application(application.id), Exclusive)));
    if adoption.phase <= AdoptionPhase::Finishing {
        header.claims.extend(
            adoption.copies.iter().map(|copy| (Resource::Volume(ManagedVolumeId::of(&copy.volume)), Exclusive)),
        );
    }
    Some(header)
}
