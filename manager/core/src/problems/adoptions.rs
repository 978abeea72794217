//! Finds the problems of applications that move from Docker, or have moved.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::adoption::AdoptionPhase;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::{Adoption, NodeState, Timestamp};
use skep_tables::{Key, Tables};

/// The time in which all nodes report that Docker's containers have stopped.
const REPORT_DELAY: Duration = Duration::from_secs(10);

pub(super) fn find(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::new();
    for adoption in tables.adoptions.iter() {
        if !adoption.blocker.is_empty() {
            let problem = Problem::new(&adoption.blocker).about(
                ProblemSubject::Cluster,
                ProblemKind::Adoption(adoption.application.clone()),
                format!("the move of {} between Docker and Skep waits", adoption.title()),
            );
            problems.push(problem.with_remedy(Remedy::say("Make sure that Skep and Docker run on that node")));
        }
        let mut applications = adoption.applications().filter_map(|name| tables.applications.by_name(name));
        let runs_in_skep = applications.any(|application| tables.services.has(Key::Owner(application.owner())));
        if adoption.phase == AdoptionPhase::Adopted && runs_in_skep && now.since(adoption.stopped_at) > REPORT_DELAY {
            problems.extend(old_copies(tables, adoption));
        }
    }
    problems
}

/// Returns a problem for each service and container that Docker has started again.
fn old_copies(tables: &Tables, adoption: &Adoption) -> impl Iterator<Item = Problem> {
    let mut found = BTreeMap::new();
    for node in tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready) {
        let running = &node.description.running_in_docker;
        let host = node.display_name();
        for service in adoption.docker.services.iter().filter(|service| running.contains(&service.id)) {
            let command = format!("docker service update --constraint-add node.id==moved-to-skep {}", service.name);
            found.insert(
                service.name.clone(),
                (host.clone(), Remedy::run("Stop it on a manager of Docker's swarm", command)),
            );
        }
        let containers = adoption.docker.hosts.get(&node.id).into_iter().flat_map(|host| &host.containers);
        for container in containers.filter(|container| running.contains(&container.name)) {
            let remedy = Remedy::run(format!("Stop it on {host}"), format!("docker stop {}", container.name));
            found.insert(container.name.clone(), (host.clone(), remedy));
        }
    }
    found.into_iter().map(|(name, (host, remedy))| {
        let problem = Problem::new(format!("it has moved to Skep, so the copy on {host} works with outdated data"));
        let title = format!("Docker runs {name} again");
        let remedy = remedy.and(Remedy::say("Turn off whatever deploys to Docker, such as a CI job"));
        problem.about(ProblemSubject::Cluster, ProblemKind::OldCopy(name), title).with_remedy(remedy)
    })
}
