//! Finds the changes that can lose data or let someone in.
//!
//! Deployments and all kinds of rollbacks use [`find`]. A user accepts each risk by name. The cluster accepts none.
//!
//! `mounts` compares the data of services, and `values` their variables. `access::protection` compares routes and ports.

pub(crate) mod mounts;
mod values;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::application::{ApplicationService, ApplicationSpec, ReleaseReason};
use skep_model::entry_points::EntryPoints;
use skep_model::port::PortConfig;
use skep_model::project::{Project, repository_address};
use skep_model::risk::{Risk, RiskId, RiskKind, RiskState};
use skep_model::route::Route;
use skep_model::{Application, Release, Service, ServiceSpec};
use skep_tables::{Key, Tables};

use crate::access::protection;
use crate::queries::releases::{release, releases, services_of};

/// The running spec of an application, and the next one.
pub(crate) struct Change<'a> {
    pub(crate) before: &'a Tables,
    /// The state with the change, which has the new secrets and the new names of volumes.
    pub(crate) after: &'a Tables,
    pub(crate) application: &'a Application,
    pub(crate) running: &'a ApplicationSpec,
    pub(crate) next: &'a ApplicationSpec,
    pub(crate) source: Source<'a>,
}

/// The origin of the next spec.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    /// The files of a project. The user has said what the `answered` volumes start with.
    Files {
        project: &'a Project,
        answered: &'a BTreeSet<String>,
    },
    Rollback,
}

/// Returns all risks of a change.
pub(crate) fn find(change: &Change<'_>) -> Vec<Risk> {
    let mut risks = mounts::lost_mounts(change);
    risks.extend(mounts::paused_files(change));
    for new in specs(change.next) {
        let old = change.running.service(&new.name).map(|service| &service.spec);
        risks.extend(mounts::second_writers(change.after, old, new, &change.next.decided_volumes));
    }

    let running = EntryPoints::of(specs(change.running));
    let next = EntryPoints::of(specs(change.next));
    let weakenings = protection::weakenings(change.after, &with_closed(change, running.clone()), &next).into_iter();
    risks.extend(weakenings.map(|(subject, sentence)| Risk::new(RiskKind::WeakerProtection, subject, sentence)));

    let has_pages = |all: &EntryPoints| all.routes.iter().any(|(_, route)| route.redirect.is_empty());
    if has_pages(&running) && !has_pages(&next) {
        let name = &change.application.name;
        risks.push(Risk::new(RiskKind::LastRoute, name, format!("Application {name} loses its last route.")));
    }

    // A variable that changes no service had the same value as its default.
    if change.running.services != change.next.services {
        risks.extend(values::risks(&change.application.name, change.running, change.next));
    }

    match change.source {
        Source::Files { project, .. } => {
            // The files may be older than the release that has closed an address.
            let deleted = deleted_addresses(change);
            risks.extend(reopenings(change).into_iter().filter(|risk| deleted.contains(&risk.subject)));
            risks.extend(of_project(change, project));
        }
        Source::Rollback => {
            // No file is missing: the earlier release has run with exactly these values.
            let lost = risks.iter_mut().filter(|risk| risk.kind == RiskKind::LostValue);
            lost.for_each(|risk| risk.state = RiskState::Reported);
            risks.extend(reopenings(change));
            risks.extend(opened_networks(change));
            risks.extend(code_of_removed_users(change));
        }
    }
    risks
}

/// Returns the further risks of a service that gets the code of `earlier`, and keeps its other settings. Nobody has deployed
/// that combination: the code may write to mounts that are gone, or have no password for a port that is new.
pub(crate) fn of_earlier_code(tables: &Tables, earlier: &ServiceSpec, next: &ServiceSpec) -> Vec<Risk> {
    let old = EntryPoints::of([earlier]);
    let new = EntryPoints::of([next]);
    let mut exposed = BTreeSet::from_iter(protection::weakenings(tables, &old, &new).into_keys());
    let pages = next.routes.iter().filter(|route| route.redirect.is_empty());
    exposed.extend(pages.filter(|new| earlier.routes.iter().all(|old| old.port != new.port)).map(Route::address));
    let ports = next.ports().filter(|port| !port.is_local());
    exposed.extend(
        ports.filter(|new| earlier.ports().all(|old| old.target_port != new.target_port)).map(PortConfig::label),
    );

    let mut risks = mounts::missing_mounts(tables, earlier, next);
    for address in exposed {
        let sentence =
            format!("At {address}, the earlier code of {} would be open to more clients than it has been.", next.name);
        risks.push(Risk::new(RiskKind::WeakerProtection, address, sentence));
    }
    risks
}

/// Returns the risk of a rollback that undoes the rotation of a secret.
pub(crate) fn of_earlier_secret(name: &str) -> Risk {
    Risk::new(RiskKind::WeakerProtection, name, format!("Secret {name} would get the value from before its rotation."))
}

/// Marks the open risks that the user has named as accepted.
pub(crate) fn accept(risks: &mut [Risk], accepted: &BTreeSet<RiskId>) {
    for risk in risks.iter_mut().filter(|risk| risk.state == RiskState::Open && accepted.contains(&risk.id())) {
        risk.state = RiskState::Accepted;
    }
}

/// Returns the sentences of the risks that prevent a release, or `None` if there are none.
pub(crate) fn describe_open(risks: &[Risk]) -> Option<String> {
    let open =
        Vec::from_iter(risks.iter().filter(|risk| risk.prevents_release()).map(|risk| risk.description.as_str()));
    (!open.is_empty()).then(|| open.join(" "))
}

/// Returns the risks of a rollback of one service to `restored`. Only the services of `skep up` have any.
pub(crate) fn of_service_rollback(tables: &Tables, service: &Service, restored: &ServiceSpec) -> Vec<Risk> {
    let Some(application) = tables.application(service.owner) else { return Vec::new() };
    let current = release(tables, application, application.current);
    let Some(current) = current.filter(|current| current.spec.follows_compose) else { return Vec::new() };

    let with_spec = |own: &ServiceSpec| {
        let specs =
            services_of(tables, application).map(|other| if other.id == service.id { own } else { &other.spec });
        let services = specs.map(|spec| ApplicationService { spec: spec.clone(), ..ApplicationService::default() });
        ApplicationSpec { services: services.collect(), ..ApplicationSpec::clone(&current.spec) }
    };
    let running = &with_spec(&service.spec);
    let next = &with_spec(restored);
    find(&Change { before: tables, after: tables, application, running, next, source: Source::Rollback })
}

fn specs(spec: &ApplicationSpec) -> impl Iterator<Item = &ServiceSpec> {
    spec.services.iter().map(|service| &service.spec)
}

/// Adds the routes and ports that the last successful release has, and that a failed one has closed.
fn with_closed(change: &Change<'_>, mut running: EntryPoints) -> EntryPoints {
    let all = releases(change.before, change.application);
    let good = all.iter().rfind(|release| release.has_ever_succeeded());
    let Some(good) = good.filter(|good| good.number != change.application.current) else { return running };
    let mut closed = EntryPoints::of(specs(&good.spec));
    closed.routes.retain(|(_, route)| running.serving(route).is_none());
    closed.ports.retain(|(_, port)| running.with_number(port).next().is_none());
    running.routes.append(&mut closed.routes);
    running.ports.append(&mut closed.ports);
    running
}

/// Returns the routes and ports that an earlier successful deployment has had, and that the last one lacks.
fn deleted_addresses(change: &Change<'_>) -> BTreeSet<String> {
    let mut deployed = releases(change.before, change.application);
    deployed.retain(|release| release.has_ever_succeeded() && release.reason == ReleaseReason::Deployment);
    let addresses = |release: &Arc<Release>| {
        let EntryPoints { routes, ports } = EntryPoints::of(specs(&release.spec));
        let routes = routes.into_iter().map(|(_, route)| route.address());
        BTreeSet::from_iter(routes.chain(ports.iter().map(|(_, port)| port.label())))
    };
    let last = deployed.pop().map(addresses).unwrap_or_default();
    deployed.into_iter().flat_map(addresses).filter(|address| !last.contains(address)).collect()
}

/// Returns the routes and ports that a change opens. A service without replicas counts as closed.
fn reopenings(change: &Change<'_>) -> Vec<Risk> {
    let is_on = |spec: &&ServiceSpec| !spec.is_scaled_to_zero();
    let running = EntryPoints::of(specs(change.running).filter(is_on));
    let next = EntryPoints::of(specs(change.next).filter(is_on));
    // If a service runs while another one has its address, the other one may be a gateway that protects it.
    let is_same_or_renamed =
        |holder: &str, service: &str| holder == service || change.running.service(service).is_none();

    let mut risks = Vec::new();
    for (service, route) in next.routes.iter().filter(|(_, route)| route.redirect.is_empty()) {
        let is_open = running.serving_pages(route).is_some_and(|(holder, now)| {
            is_same_or_renamed(holder, service)
                && (now.address() == route.address() || holder == service && now.port == route.port)
        });
        if !is_open {
            let address = route.address();
            risks.push(Risk::new(
                RiskKind::Reopened,
                &address,
                format!("The route {address} leads to {service} again."),
            ));
        }
    }
    for (service, port) in next.ports.iter().filter(|(_, port)| !port.is_local()) {
        if !running.with_number(port).any(|(holder, _)| is_same_or_renamed(holder, service)) {
            let label = port.label();
            risks.push(Risk::new(RiskKind::Reopened, &label, format!("The port {label} of {service} is open again.")));
        }
    }

    let is_on_host = |spec: &ServiceSpec| is_on(&spec) && !spec.mode.is_job() && spec.uses_host_network();
    for name in specs(change.next).filter(|spec| is_on_host(spec)).map(|spec| &spec.name) {
        if !change.running.service(name).is_some_and(|service| is_on_host(&service.spec)) {
            let sentence = format!("Service {name} runs on the host's network again, where all its ports are open.");
            risks.push(Risk::new(RiskKind::Reopened, name, sentence));
        }
    }
    risks
}

/// Returns the internal networks that a change connects to the outside.
fn opened_networks(change: &Change<'_>) -> Vec<Risk> {
    let mut risks = Vec::new();
    for name in change.running.networks.iter().filter(|old| old.internal).map(|old| &old.name) {
        if change.next.networks.iter().any(|new| new.name == *name && !new.internal) {
            risks.push(Risk::new(RiskKind::Reopened, name, format!("Network {name} is no longer internal.")));
        }
    }
    risks
}

/// Returns whether a user who has chosen the code of a service no longer exists. The token may have been stolen.
pub(crate) fn is_from_removed_user(tables: &Tables, spec: &ServiceSpec) -> bool {
    spec.chosen_by.iter().any(|&user| !tables.users.contains(user))
}

fn code_of_removed_users(change: &Change<'_>) -> Vec<Risk> {
    let mut risks = Vec::new();
    for spec in specs(change.next).filter(|spec| is_from_removed_user(change.after, spec)) {
        let name = &spec.name;
        if !change.running.service(name).is_some_and(|running| running.spec.has_code_of(spec)) {
            let sentence = format!("Service {name} would run code that a removed user has chosen.");
            risks.push(Risk::new(RiskKind::RemovedUser, name, sentence));
        }
    }
    risks
}

/// Compares the project with those of earlier deployments.
fn of_project(change: &Change<'_>, project: &Project) -> Vec<Risk> {
    let Change { application, before, .. } = change;
    let name = &application.name;
    let mut risks = Vec::new();

    let mut known = application.repositories.clone();
    let sources = before.git_sources.find(Key::Owner(application.owner()));
    known.extend(sources.map(|source| repository_address(&source.spec.url)));
    if !known.is_empty() && !project.repository.is_empty() && known.is_disjoint(&project.repository) {
        let sentence = format!(
            "Application {name} was deployed from another Git repository. These files would replace its services, and \
             use its volumes."
        );
        risks.push(Risk::new(RiskKind::OtherRepository, name, sentence));
    }

    for directory in &project.directories {
        let path = &directory.path;
        let digests = application.directory_digests.get(path).zip(directory.digest.as_ref());
        if digests.is_some_and(|(old, new)| old != new) && mounts::has_directory_volume(before, name, path) {
            let sentence = format!(
                "This commit changes ./{path}, but the services would keep the earlier files: a directory that they can \
                 write to is a volume."
            );
            risks.push(Risk::new(RiskKind::IgnoredFiles, path, sentence));
        }
    }
    risks
}
