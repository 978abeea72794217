//! Warnings for a client that creates or updates a service.

use skep_http::State;
use skep_manager_core::access::confinement::reason_for_trust;
use skep_model::owner::Trust;
use skep_model::port::PortConfig;
use skep_model::{Application, Service, ServiceSpec};
use skep_raft_store::Tables;

/// Returns the warnings for a new spec. `before` is the spec that it replaces.
pub(super) fn for_spec(state: &State, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Vec<String> {
    let mut warnings = spec.warnings();
    let is_new = |port: &&PortConfig| before.is_none_or(|before| !before.ports().any(|old| old == *port));
    warnings.extend(spec.ports().filter(is_new).filter_map(|port| port.exposure(&spec.name)));
    let container = &spec.task_template.container;
    warnings.extend(container.image.split_once('@').and_then(|(_, digest)| state.image_warnings.replace(digest, None)));
    if spec.mode.is_job() || before.is_some_and(|before| before.task_template == spec.task_template) {
        return warnings;
    }
    let declared =
        state.engine.images().get(&container.image).into_iter().flat_map(|image| image.config.volumes.into_keys());
    let anonymous = container.mounts.iter().filter(|mount| mount.is_anonymous_volume());
    let targets = anonymous.map(|mount| mount.target.clone()).chain(declared.filter(|path| !spec.has_mount_at(path)));
    warnings.extend(targets.map(|target| {
        format!(
            "the volume at {target} has no name, so each update or restart empties it: to keep its data, mount a \
             named volume there"
        )
    }));
    warnings
}

/// Returns a warning if a client scales or restarts a service that will not run.
pub(super) fn no_task_starts(before: &Service, spec: &ServiceSpec) -> Option<String> {
    let name = &spec.name;
    let is_forced = spec.task_template.force_update != before.spec.task_template.force_update;
    if spec.is_scaled_to_zero() {
        is_forced
            .then(|| format!("service {name} has 0 replicas, so no task starts: use 'skep service scale {name}=1'"))
    } else if before.stopped && !spec.mode.is_job() {
        Some(format!("service {name} is stopped, so no task starts: use 'skep start {name}'"))
    } else {
        None
    }
}

/// Returns a warning for each application that a change has made trusted.
pub fn trust_warnings(before: &Tables, after: &Tables) -> Vec<String> {
    let was_trusted =
        |new: &Application| before.applications.get(new.id).is_some_and(|old| old.trust == Trust::Trusted);
    let trusted = after.applications.iter().filter(|new| new.trust == Trust::Trusted && !was_trusted(new));
    let warning = |application: &Application| {
        let reason = reason_for_trust(after, application).map(|reason| format!(", because {reason}"));
        format!(
            "application {} becomes trusted{}: only admins can change it",
            application.name,
            reason.unwrap_or_default()
        )
    };
    trusted.map(|application| warning(application)).collect()
}
