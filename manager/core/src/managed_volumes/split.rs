//! Explains how to join the copies of a volume that should have only one.
//!
//! Each copy may have data that the others lack, so only the user can choose.

use skep_model::ManagedVolume;
use skep_model::managed_volume::{CopyState, VolumeCopy, VolumeSharing, VolumeUser};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::task::Slot;
use skep_tables::{Key, Tables};

/// Returns the problem of a volume whose users should see each other's files, but have separate copies.
pub(crate) fn problem(tables: &Tables, volume: &ManagedVolume) -> Option<Problem> {
    if volume.sharing == VolumeSharing::PerNode || !volume.is_split() {
        return None;
    }
    // Docker's own commands create no releases. For them, separate copies are normal.
    let services: Vec<_> = tables
        .services
        .find(Key::Mounts(volume.name.clone()))
        .filter(|service| !service.removed && service.one_off.is_none())
        .collect();
    let is_released = services
        .iter()
        .any(|service| tables.application(service.owner).is_some_and(|application| application.current > 0));
    let is_on_purpose = matches!(services[..], [only] if only.spec.task_template.placement.max_replicas == 1);
    if !is_released || is_on_purpose {
        return None;
    }

    let name = &volume.name;
    let nodes: Vec<&str> = volume.copies_of_replicas().map(|copy| copy.node_name.as_str()).collect();
    let services: Vec<String> = services.iter().map(|service| service.spec.name.clone()).collect();
    let cause = format!("nodes {} each have their own files", nodes.join(" and "));
    let users = services.join(" ");
    let mut remedy = Remedy::run("To join the copies, bring all files into one of them", "skep cp -a SOURCE TARGET")
        .and(Remedy::run("Then stop the services", format!("skep stop {users}")))
        .and(Remedy::run("Put each other node's copy into the trash", format!("skep volume rm --on NODE {name}")))
        .and(Remedy::run("Deploy again", "skep up"));
    if services.len() == 1 {
        remedy =
            remedy.or(Remedy::say("Let each replica keep its own files, with 'x-per-replica: true' on the volume"));
    }
    let problem = Problem::new(cause).about(
        ProblemSubject::Volume(volume.id),
        ProblemKind::Split,
        format!("volume {name:?} is split"),
    );
    Some(Problem { evidence: volume.copies_of_replicas().map(describe).collect(), services, remedy, ..problem })
}

fn describe(copy: &VolumeCopy) -> String {
    let name = |user: &VolumeUser| match user.slot {
        Slot::Replica(number) => format!("{}.{number}", user.service),
        Slot::Node(_) => user.service.clone(),
    };
    let users: Vec<String> = copy.users.iter().map(name).collect();
    format!("the copy on {} has the files of {}", copy.node_name, users.join(", "))
}

/// Returns a problem for each host that has joined with an earlier copy of a volume, while the services use another.
pub(super) fn returned_copies(tables: &Tables, volume: &ManagedVolume) -> Vec<Problem> {
    let name = &volume.name;
    let Some(current) = volume.copies_of_replicas().find(|copy| tables.nodes.contains(copy.node)) else {
        return Vec::new();
    };
    let services = Vec::from_iter(current.services());

    let mut problems = Vec::new();
    for node in tables
        .nodes
        .find(Key::Volumes)
        .filter(|node| volume.copies.iter().all(|copy| copy.node != node.id || !copy.is_unconfirmed))
    {
        let reported = node.description.volume(name).and_then(|found| found.copy);
        let Some(id) = reported.filter(|&id| volume.copy(id).is_none()) else { continue };
        let host = node.display_name();
        let cause =
            format!("node {host} has returned with an earlier copy of volume {name:?}, which is not used or backed up");
        let mut remedy = Remedy::run("Find the path of its files", format!("skep --node {host} volume inspect {name}"))
            .and(Remedy::run("Bring those that you need into the service", "skep cp -a SOURCE TARGET"))
            .and(Remedy::run("Then remove the copy", format!("skep volume rm --on {host} {name}")));
        if volume.copies_in(CopyState::Current).count() == 1 {
            let users = services.join(" ");
            let home = &current.node_name;
            remedy = remedy.or(Remedy::run("Go on with the earlier copy", format!("skep stop {users}"))
                .then(format!("skep volume rm --on {home} {name}"))
                .then(format!("skep start {users}")));
        }
        let problem = Problem::new(cause).about(
            ProblemSubject::Volume(volume.id),
            ProblemKind::Copy(id),
            format!("volume {name:?} has an unused copy"),
        );
        problems.push(Problem { services: services.clone(), node: host, remedy, ..problem });
    }
    problems
}
