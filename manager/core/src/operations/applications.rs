//! The headers of the operations on applications and services.

use skep_model::adoption::AdoptionPhase;
use skep_model::application::{ReleaseState, Rollout};
use skep_model::backup_test::{TestPhase, TestRun};
use skep_model::git::{GitRunState, short_commit};
use skep_model::operation::Claim::{Exclusive, Shared};
use skep_model::operation::OperationResult::{self, Failed, Succeeded};
use skep_model::operation::{OperationKind, Priority, Resource};
use skep_model::preview::{Preview, PreviewData};
use skep_model::service::UpdateState;
use skep_model::units::Nanos;
use skep_model::{Adoption, Application, ManagedVolumeId, Operation, OperationId, Owner, Service, Timestamp};
use skep_tables::{Key, Tables};

use super::ids;
use crate::queries::releases::{release, services_of};

const PATIENCE: Nanos = Nanos::from_secs(2 * 3600);
const COPY_PATIENCE: Nanos = Nanos::from_secs(24 * 3600);

pub(super) fn declare(tables: &Tables) -> Vec<Operation> {
    let mut all = Vec::new();
    for application in tables.applications.find(Key::Changing) {
        all.extend(application.rollout.as_ref().and_then(|rollout| of_rollout(tables, application, rollout)));
        all.extend(application.removal.as_ref().map(|_| of_removal(application)));
    }
    let ending =
        tables.applications.find(Key::Preview).filter(|copy| copy.preview.as_ref().is_some_and(Preview::is_removing));
    all.extend(ending.map(|copy| of_removal(copy)));
    all.extend(
        tables.applications.find(Key::Testing).filter_map(|copy| Some(of_test(tables, copy, copy.test_run.as_ref()?))),
    );
    all.extend(tables.services.find(Key::Changing).filter_map(|service| of_update(tables, service)));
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
            let header = Operation::new(ids::same(run.id.to_bytes()), OperationKind::GitRun, title, run.started_at);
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
        ..Operation::new(OperationId::from_u128(0), OperationKind::Release, title, Timestamp::NEVER)
    }
}

fn of_rollout(tables: &Tables, application: &Application, rollout: &Rollout) -> Option<Operation> {
    let release = release(tables, application, rollout.undoes.unwrap_or(application.current))?;
    let mut header = deployment_of(application);
    header.id = ids::same(release.id.to_bytes());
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
    Some(header)
}

fn of_removal(application: &Application) -> Operation {
    let id = ids::derived(format_args!("removal {}", application.id));
    let volumes = application.removal.iter().flat_map(|removal| &removal.volumes);
    Operation {
        owner: application.owner(),
        progress: "stopping its tasks".to_owned(),
        patience: Some(PATIENCE),
        claims: volumes.map(|name| (Resource::Volume(ManagedVolumeId::of(name)), Exclusive)).collect(),
        priority: Priority::Emergency,
        ..Operation::new(id, OperationKind::Down, format!("removal of {}", application.name), Timestamp::NEVER)
    }
}

/// A test claims nothing itself. It works on a copy, and its restores have their own claims.
fn of_test(tables: &Tables, copy: &Application, run: &TestRun) -> Operation {
    let owner = copy.copy_of.filter(|_| copy.preview.is_none()).map_or_else(|| copy.owner(), Owner::Application);
    let name = tables.application_name(owner).unwrap_or_default();
    let title = if copy.preview.is_some() {
        format!("preparation of the data of {name}")
    } else {
        format!("test of the backups of {name}")
    };
    let progress = match run.phase {
        TestPhase::Restoring => "restoring the backups",
        TestPhase::Starting => "waiting until the services are healthy",
        TestPhase::Checking => "running the command",
        TestPhase::Removing => "removing the temporary services",
    };
    Operation {
        owner,
        progress: progress.to_owned(),
        patience: (run.phase == TestPhase::Removing).then_some(PATIENCE),
        ..Operation::new(ids::same(copy.id.to_bytes()), OperationKind::BackupTest, title, run.since)
    }
}

/// An update claims nothing, because Docker never refuses updates. Updates within a release have no header.
fn of_update(tables: &Tables, service: &Service) -> Option<Operation> {
    let id = update_id(service);
    let is_listed = tables.operations.get(id).is_some_and(|stored| !stored.has_ended());
    if !is_listed && tables.application(service.owner).is_some_and(|application| application.rollout.is_some()) {
        return None;
    }
    let status = service.update_status.as_ref()?;
    let header = Operation::new(
        id,
        OperationKind::Update,
        format!("update of service {}", service.spec.name),
        status.started_at,
    );
    Some(Operation { owner: service.owner, progress: status.message.clone(), ..header })
}

/// Returns the ID of a service's last update. Its second half is that of the service's ID.
fn update_id(service: &Service) -> OperationId {
    let start = service.update_status.as_ref().map(|status| status.started_at);
    let mut bytes = ids::derived(format_args!("update {} {start:?}", service.id)).to_bytes();
    bytes[8..].copy_from_slice(&service.id.to_bytes()[8..]);
    ids::same(bytes)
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
    let name = &adoption.application;
    let (id, title) = match adoption.is_undoing {
        true => (undo_id(adoption), format!("return of {name} to Docker")),
        false => (ids::same(adoption.id.to_bytes()), format!("adoption of {name}")),
    };
    let mut header = Operation::new(id, OperationKind::Adoption, title, adoption.since);
    progress.clone_into(&mut header.progress);
    header.patience = Some(if adoption.phase == AdoptionPhase::Copying { COPY_PATIENCE } else { PATIENCE });
    header.claims.extend(
        adoption
            .docker
            .hosts
            .keys()
            .flat_map(|&id| [(Resource::Node(id), Shared), (Resource::Destination(id), Shared)]),
    );
    header.claims.extend(
        tables.applications.by_name(name).map(|application| (Resource::Application(application.id), Exclusive)),
    );
    if adoption.phase <= AdoptionPhase::Finishing {
        header.claims.extend(
            adoption.copies.iter().map(|copy| (Resource::Volume(ManagedVolumeId::of(&copy.volume)), Exclusive)),
        );
    }
    Some(header)
}

fn undo_id(adoption: &Adoption) -> OperationId {
    ids::derived(format_args!("undo {}", adoption.id))
}

pub(super) fn result_of_release(tables: &Tables, header: &Operation) -> Option<OperationResult> {
    match &tables
        .releases
        .find(Key::Owner(header.owner))
        .find(|release| ids::same(release.id.to_bytes()) == header.id)?
        .state
    {
        ReleaseState::Succeeded => Some(Succeeded),
        ReleaseState::Failed(failure) => Some(Failed(failure.cause.clone())),
        ReleaseState::Deploying | ReleaseState::Replaced => None,
    }
}

pub(super) fn result_of_removal(tables: &Tables, owner: Owner) -> Option<OperationResult> {
    tables
        .application(owner)
        .is_none_or(|application| services_of(tables, application).next().is_none())
        .then_some(Succeeded)
}

pub(super) fn result_of_update(tables: &Tables, id: OperationId) -> Option<OperationResult> {
    let service =
        tables.services.iter().find(|service| !service.removed && service.id.to_bytes()[8..] == id.to_bytes()[8..])?;
    let status = service.update_status.as_ref()?;
    match status.state {
        UpdateState::Completed | UpdateState::Updating => (update_id(service) == id).then_some(Succeeded),
        UpdateState::Paused
        | UpdateState::RollbackStarted
        | UpdateState::RollbackPaused
        | UpdateState::RollbackCompleted => Some(Failed(status.message.clone())),
    }
}

pub(super) fn result_of_test(tables: &Tables, header: &Operation) -> Option<OperationResult> {
    let application = tables.application(header.owner)?;
    match application.preview.as_ref().map(|preview| &preview.data) {
        Some(PreviewData::Backup(_)) => Some(Succeeded),
        Some(PreviewData::Failed(cause)) => Some(Failed(cause.clone())),
        Some(PreviewData::Own | PreviewData::Preparing | PreviewData::Wanted(_)) => None,
        None => {
            let last =
                application.backup_tests.last.as_ref().filter(|last| ids::same(last.id.to_bytes()) == header.id)?;
            Some(last.error.clone().map_or(Succeeded, Failed))
        }
    }
}

pub(super) fn result_of_git_run(tables: &Tables, header: &Operation) -> Option<OperationResult> {
    let branches = tables.git_sources.find(Key::Owner(header.owner)).flat_map(|source| source.branches.values());
    match &branches
        .filter_map(|branch| branch.run.as_ref())
        .find(|run| ids::same(run.id.to_bytes()) == header.id)?
        .state
    {
        GitRunState::Succeeded(_) => Some(Succeeded),
        GitRunState::Failed(cause) | GitRunState::Interrupted(cause) => Some(Failed(cause.clone())),
        GitRunState::Running | GitRunState::Withdrawn => None,
    }
}

pub(super) fn result_of_adoption(tables: &Tables, id: OperationId) -> Option<OperationResult> {
    let adoption = tables
        .adoptions
        .iter()
        .find(|adoption| [ids::same(adoption.id.to_bytes()), undo_id(adoption)].contains(&id))?;
    match &adoption.error {
        Some(cause) => Some(Failed(cause.clone())),
        None => (adoption.is_undoing || adoption.phase == AdoptionPhase::Adopted).then_some(Succeeded),
    }
}
