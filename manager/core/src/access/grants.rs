//! Gives applications what admins deploy or grant, and makes them trusted or confined.

use std::collections::BTreeSet;

use skep_image_spec::name::{familiar, repository};
use skep_model::operation::Resource;
use skep_model::owner::{Author, Grants, PortGrant, Trust};
use skep_model::{Application, Extensible, Owner, Service, ServiceSpec};
use skep_tables::Key;

use crate::access::{confinement, ownership};
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;

/// An admin's change of what an application may do.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct AccessChange {
    pub trust: Option<Trust>,
    pub add_domains: BTreeSet<String>,
    pub remove_domains: BTreeSet<String>,
    pub add_ports: BTreeSet<PortGrant>,
    pub remove_ports: BTreeSet<PortGrant>,
    /// The new value of [`Grants::metadata`].
    pub metadata: Option<bool>,
}

/// Changes the grants of an owner, if it is an application.
fn edit(draft: &mut Draft<'_>, owner: Owner, change: impl FnOnce(&mut Grants)) -> Result<(), ControlError> {
    let Some(before) = draft.tables().application(owner) else { return Ok(()) };
    let mut grants = before.grants.clone();
    change(&mut grants);
    if grants == before.grants { Ok(()) } else { draft.put(Application { grants, ..Application::clone(before) }) }
}

/// Lets the containers of other owners resolve the names in a spec that an admin has written.
pub(crate) fn grant_names(draft: &mut Draft<'_>, owner: Owner, spec: &ServiceSpec) -> Result<(), ControlError> {
    let task = &spec.task_template;
    let names = task.networks.iter().flat_map(|network| &network.aliases).chain([&task.container.hostname]);
    edit(draft, owner, |grants| {
        grants.names.extend(names.filter(|name| !name.is_empty()).map(|name| name.to_lowercase()))
    })
}

/// Hides the host's tags in the repository of an image from other applications.
pub(crate) fn grant_image(draft: &mut Draft<'_>, owner: Owner, image: &str) -> Result<(), ControlError> {
    // A branch chooses the names of its images, which are no tags of the host.
    if draft.tables().is_temporary(owner) {
        return Ok(());
    }
    edit(draft, owner, |grants| {
        grants.images.entry(repository(image)).or_default();
    })
}

/// Completes an admin's changes: grants what the changed services use, and makes the applications trusted that
/// need more. Fails if that would take an application from its deployers.
pub(super) fn grant_and_trust(draft: &mut Draft<'_>) -> Result<(), ControlError> {
    let before = draft.base();
    let transaction = draft.transaction();
    let mut changed_owners = BTreeSet::new();
    for service in confinement::changed_services(before, &transaction) {
        grant(draft, service)?;
        changed_owners.insert(service.owner);
    }

    for owner in confinement::affected_owners(before, &transaction) {
        let tables = draft.tables();
        let Some(application) = tables.application(owner).filter(|application| application.trust == Trust::Confined)
        else {
            continue;
        };
        let Some(reason) = confinement::reason_for_trust(tables, application) else { continue };
        let name = &application.name;
        if application.preview().is_some() {
            return Err(ControlError::invalid(format!(
                "a preview must not reach beyond itself, but {reason}. Change that in compose.preview.yaml"
            )));
        }
        let has_deployers = ownership::deployers(tables, owner).next().is_some();
        if has_deployers || !confinement::services_from_deployers(tables, application).is_empty() {
            // The option of a deployment only confirms that for its own application.
            let kind =
                if changed_owners.contains(&owner) { ControlErrorKind::NeedsTrust } else { ControlErrorKind::Conflict };
            let message = format!(
                "application {name} would become trusted, because {reason}. Its deployers could then only look at it. \
                 To confirm that, deploy it with 'skep up --trust', or run 'skep app update -p {name} --trust' first"
            );
            return Err(ControlError::new(kind, message));
        }
        draft.put(Application { trust: Trust::Trusted, ..Application::clone(application) })?;
    }
    Ok(())
}

/// Grants what a service uses.
fn grant(draft: &mut Draft<'_>, service: &Service) -> Result<(), ControlError> {
    let spec = &service.spec;
    if spec.author == Author::Admin {
        grant_names(draft, service.owner, spec)?;
    }
    for image in spec.task_template.images() {
        let (tables, full) = (draft.tables(), repository(image));
        let reserved = ownership::reserving_application(tables, familiar(&full), &['-', '_'])
            .map(|application| application.owner());
        if reserved == Some(service.owner) {
            grant_image(draft, service.owner, image)?;
        }
    }
    let domains = spec.routes.iter().map(|route| route.host.clone()).collect();
    let ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).map(PortGrant::of).collect();
    add(draft, service.owner, &domains, &ports)
}

/// Grants domains and ports to `owner`. Takes them from the other applications that no longer use them, whose
/// deployers could otherwise get them back whenever they are free.
fn add(
    draft: &mut Draft<'_>,
    owner: Owner,
    domains: &BTreeSet<String>,
    ports: &BTreeSet<PortGrant>,
) -> Result<(), ControlError> {
    edit(draft, owner, |grants| {
        grants.domains.extend(domains.iter().cloned());
        grants.ports.extend(ports);
    })?;
    if domains.is_empty() && ports.is_empty() {
        return Ok(());
    }

    let tables = draft.tables().clone();
    for other in tables.applications.iter().map(|other| other.owner()).filter(|other| *other != owner) {
        let specs =
            || tables.services.find(Key::Owner(other)).filter(|service| !service.removed).map(|service| &service.spec);
        let uses_domain = |granted: &str| {
            let mut routes = specs().flat_map(|spec| &spec.routes);
            routes.any(|route| skep_model::owner::domain_covers(granted, &route.host))
        };
        let uses_port = |granted: PortGrant| {
            let mut used = specs().flat_map(|spec| &spec.endpoint_spec).flat_map(|endpoint| &endpoint.ports);
            used.any(|port| granted.covers(PortGrant::of(port)))
        };
        edit(draft, other, |grants| {
            grants.domains.retain(|granted| !domains.contains(granted) || uses_domain(granted));
            grants.ports.retain(|granted| granted.port == 0 || !ports.contains(granted) || uses_port(*granted));
        })?;
    }
    Ok(())
}

/// Carries out `skep app update`.
pub(crate) fn update_access(draft: &mut Draft<'_>, name: &str, change: &AccessChange) -> Result<(), ControlError> {
    let found =
        draft.tables().applications.by_name(name).ok_or_else(|| ControlError::not_found("application", name))?;
    if found.original().is_some() {
        return Err(ControlError::invalid(format!("application {name} is temporary, and gets no further rights")));
    }
    let mut application = Application::clone(found);
    for domain in &change.remove_domains {
        if !application.grants.domains.remove(domain) {
            return Err(ControlError::invalid(format!("application {name} was not granted the domain {domain}")));
        }
    }
    for port in &change.remove_ports {
        if !application.grants.ports.remove(port) {
            return Err(ControlError::invalid(format!("application {name} was not granted the port {port}")));
        }
    }
    application.grants.metadata = change.metadata.unwrap_or(application.grants.metadata);

    let conflict = |reason| ControlError::new(ControlErrorKind::Conflict, format!("cannot update {name}: {reason}"));
    if application.trust == Trust::Trusted && change.trust == Some(Trust::Confined) {
        // A rollback could bring back a release that needs the trust.
        let title = format!("confinement of {name}");
        crate::operations::require_unclaimed(draft.base(), Resource::Application(application.id), &title)?;
        if let Some(reason) = confinement::reason_for_trust(draft.tables(), &application)
            .or_else(|| confinement::reason_in_tasks(draft.tables(), found))
        {
            return Err(conflict(reason));
        }
    }
    application.trust = change.trust.unwrap_or(application.trust);
    let owner = application.owner();
    draft.put(application)?;
    add(draft, owner, &change.add_domains, &change.add_ports)?;

    // Taking away what is in use must not make the application trusted.
    confinement::check(draft.base(), &draft.transaction()).map_err(conflict)
}
