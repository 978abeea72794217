//! Gives internal networks the meaning that they have in Compose.
//!
//! In Swarm, a service with a published port also joins the ingress network, which leads to the outside. Under `skep up`,
//! a service whose networks are all internal publishes no port. If it has routes, its tasks join the ingress network for
//! the proxies only: see [`skep_model::TaskSpec::is_isolated`].
//!
//! These decisions are stored in the spec, so an upgrade changes no running service.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::application::ApplicationSpec;
use skep_model::port::PortConfig;
use skep_model::version::ClusterVersion;
use skep_model::{Network, NetworkSpec, Owner, Service, ServiceSpec};
use skep_tables::{Key, Tables};

use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::queries::releases::follows_compose;

/// Removes the published ports of a service and isolates its tasks, if all its networks are internal. `declared` are
/// the networks of its deployment.
pub(super) fn close(
    tables: &Tables,
    owner: Owner,
    declared: &[NetworkSpec],
    spec: &mut ServiceSpec,
    warnings: &mut Vec<String>,
) -> Result<(), ControlError> {
    let will_be_internal = |target: &str| {
        let declared = declared.iter().find(|declared| declared.name == target);
        match (find(tables, target), declared) {
            (Some(found), Some(declared)) if other_user(tables, owner, found).is_none() => declared.internal,
            (Some(found), _) => found.spec.internal,
            (None, declared) => declared.is_some_and(|declared| declared.internal),
        }
    };
    if !has_only(spec, will_be_internal) {
        return Ok(());
    }

    let ports = Vec::from_iter(spec.ports().map(describe));
    if let Some(endpoint) = spec.endpoint_spec.as_mut().filter(|_| !ports.is_empty()) {
        endpoint.ports.clear();
        warnings.push(format!(
            "service {} is only in internal networks, so these ports stay closed: {}. To publish them, add a network \
             that is not internal",
            spec.name,
            ports.join(", ")
        ));
    }
    if joins_ingress(spec) {
        isolate(tables, spec)?;
    }
    Ok(())
}

/// Keeps a closed service of `skep up` closed when `service update` gives it `spec`. Fails if that publishes a port.
pub(crate) fn keep_closed(tables: &Tables, before: &Service, spec: &mut ServiceSpec) -> Result<(), ControlError> {
    let is_internal = |target: &str| find(tables, target).is_some_and(|network| network.spec.internal);
    let had_way_out = joins_ingress(&before.spec) && !before.spec.task_template.is_isolated;
    let was_closed = follows_compose(tables, before.owner) && !had_way_out && before.spec.ports().next().is_none();
    let stays_closed = was_closed && has_only(spec, is_internal);
    if let Some(port) = spec.ports().next().filter(|_| stays_closed) {
        return Err(ControlError::invalid(format!(
            "cannot publish port {} of service {}, whose networks are all internal: add a network that is not internal",
            describe(port),
            spec.name
        )));
    }

    if stays_closed && joins_ingress(spec) {
        return isolate(tables, spec);
    }
    Arc::make_mut(&mut spec.task_template).is_isolated = false;
    Ok(())
}

fn isolate(tables: &Tables, spec: &mut ServiceSpec) -> Result<(), ControlError> {
    // An older node would ignore the field, and let the tasks out.
    let feature = format!("a route to service {}, whose networks are all internal,", spec.name);
    tables
        .require_version(ClusterVersion::COMPOSE_CONTAINERS, &feature)
        .map_err(|error| ControlError::new(ControlErrorKind::Conflict, error))?;
    Arc::make_mut(&mut spec.task_template).is_isolated = true;
    Ok(())
}

/// Makes the existing networks of `spec` internal or not, as it declares them.
///
/// A network that others use stays as it is, because their containers would keep their old routes. That is an error if
/// it should become internal.
pub(super) fn switch(draft: &mut Draft<'_>, owner: Owner, spec: &ApplicationSpec) -> Result<(), ControlError> {
    for NetworkSpec { name, internal, .. } in spec.networks.iter().filter(|_| spec.follows_compose) {
        let tables = draft.tables();
        let Some(found) = tables.networks.by_name(name).filter(|found| found.spec.internal != *internal) else {
            continue;
        };
        match other_user(tables, owner, found) {
            None => {
                let mut network = Network::clone(found);
                network.spec.internal = *internal;
                draft.put(network)?;
            }
            Some(reason) if *internal => {
                let message = format!("cannot make network {name} internal: {reason}");
                return Err(ControlError::new(ControlErrorKind::Conflict, message));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Returns the networks that `draft` makes internal, or the opposite.
pub(super) fn switched<'a>(draft: &'a Draft<'_>, owner: Owner) -> Vec<&'a Arc<Network>> {
    let is_switched = |network: &&Arc<Network>| {
        draft.base().networks.get(network.id).is_some_and(|before| before.spec.internal != network.spec.internal)
    };
    draft.tables().networks.find(Key::Owner(owner)).filter(is_switched).collect()
}

/// Returns the names of the running services in the [`switched`] networks. They need new tasks, because a container gets
/// its default route when it starts.
pub(super) fn affected_services(draft: &Draft<'_>, owner: Owner) -> BTreeSet<String> {
    let networks = switched(draft, owner);
    let users = networks.iter().flat_map(|network| draft.base().services.find(Key::Network(network.id)));
    let running = users.filter(|service| !service.removed && !service.stopped && !service.spec.mode.is_job());
    running.map(|service| service.spec.name.clone()).collect()
}

/// Returns why an application cannot change a network on its own, and what the user can do.
fn other_user(tables: &Tables, owner: Owner, network: &Network) -> Option<String> {
    if network.owner != owner {
        return Some("it is not part of this application, so give yours another name".to_owned());
    }
    let mut services = tables.services.find(Key::Network(network.id));
    if let Some(service) = services.find(|service| service.owner != owner && !service.removed) {
        return Some(format!("service {} uses it, too, so disconnect that first", service.spec.name));
    }
    let (_, attachment) = tables.attachments.in_network(network.id).next()?;
    let container = attachment.names.first().unwrap_or(&attachment.container);
    Some(format!("container {container} uses it, too, so disconnect that first"))
}

/// Finds a network by its ID or its name.
fn find<'a>(tables: &'a Tables, target: &str) -> Option<&'a Arc<Network>> {
    let by_id = target.parse().ok().and_then(|id| tables.networks.get(id));
    by_id.or_else(|| tables.networks.by_name(target))
}

/// Returns whether a service has networks, and all of them are internal.
fn has_only(spec: &ServiceSpec, is_internal: impl Fn(&str) -> bool) -> bool {
    let networks = &spec.task_template.networks;
    !networks.is_empty() && networks.iter().all(|network| is_internal(&network.target))
}

fn joins_ingress(spec: &ServiceSpec) -> bool {
    spec.mesh_ports().next().is_some()
}

/// Formats a port as in a Compose file: `8080:80/tcp`.
fn describe(port: &PortConfig) -> String {
    let target = format!("{}/{}", port.target_port, port.protocol.as_str());
    if port.published_port == 0 { target } else { format!("{}:{target}", port.published_port) }
}
