//! Keeps services away from nodes whose CPU architecture cannot run their image.
//!
//! A service's placement lists the platforms of its image even while all nodes can run it, because a node with another
//! CPU architecture may join later.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_http::{ApiError, DaemonState};
use skep_images::credentials::RegistryAccess;
use skep_manager_core::access::owned_images;
use skep_manager_core::applications::ServiceRequest;
use skep_manager_core::queries::platforms::can_run;
use skep_model::constraint::Constraint;
use skep_model::resources::Platform;
use skep_model::{Node, ServiceSpec};
use skep_raft_store::Tables;

/// The architectures of images that also run on the 64-bit CPUs of the same family.
const COMPATIBLE: [(&str, &str); 2] = [("386", "amd64"), ("arm", "arm64")];
/// Maximum number of nodes that a note names. It counts the others.
const NAMED_NODES_MAX: usize = 5;

/// Returns the platforms that can run a service's image, in alphabetical order. Returns `None` if the image has no
/// digest, or if this node knows nothing about it.
async fn of_image(state: &DaemonState, spec: &ServiceSpec) -> Option<Vec<Platform>> {
    let image = image(spec);
    let (_, digest) = image.split_once('@')?;
    let found = match state.image_platforms.get(digest) {
        Some(found) => found,
        None => {
            state.engine.images().variants(image).ok()?;
            let tables = state.swarm.manager().await.ok()?.stale_view();
            let access = RegistryAccess::anonymous(owned_images::address_rules(&tables, image));
            state.engine.images().resolve(image, &access).await.ok()?.0.platforms
        }
    };
    let mut names = BTreeSet::new();
    for platform in found.iter().filter(|it| !matches!(it.architecture.as_str(), "" | "unknown")) {
        names.insert((platform.os.as_str(), platform.architecture.as_str()));
        let wider = COMPATIBLE.into_iter().find(|(narrow, _)| *narrow == platform.architecture);
        names.extend(wider.map(|(_, wide)| (platform.os.as_str(), wide)));
    }
    let platforms = names.into_iter().map(|(os, name)| Platform { os: os.into(), architecture: name.into() });
    Some(platforms.collect::<Vec<_>>()).filter(|it| !it.is_empty())
}

fn image(spec: &ServiceSpec) -> &str {
    &spec.task_template.container.image
}

fn listed(spec: &ServiceSpec) -> &[Platform] {
    &spec.task_template.placement.platforms
}

fn overlap(offered: &[Platform], wanted: &[Platform]) -> bool {
    wanted.iter().any(|wanted| offered.iter().any(|offered| wanted.runs_on(offered)))
}

/// Formats platforms for people: "linux/amd64, linux/arm64".
pub fn describe(platforms: &[Platform]) -> String {
    platforms.iter().map(|it| format!("{}/{}", it.os, it.architecture)).collect::<Vec<_>>().join(", ")
}

/// Records the platforms of the image in a new spec, unless the client has listed some itself. Fails if the image has
/// none of those. If this node does not know the image, one of the `earlier` specs may.
pub async fn restrict(state: &DaemonState, earlier: &[&ServiceSpec], spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let offered = of_image(state, spec).await;
    if listed(spec).is_empty() {
        let same = earlier.iter().find(|other| image(other) == image(spec) && image(spec).contains("@sha256:"));
        let platforms = offered.or_else(|| same.map(|same| same.task_template.placement.allowed_platforms().to_vec()));
        Arc::make_mut(&mut spec.task_template).placement.image_platforms = platforms.unwrap_or_default();
    } else if let Some(offered) = offered.filter(|offered| !overlap(offered, listed(spec))) {
        return Err(ApiError::bad_request(format!(
            "service {} asks for the platform {}, but its image is for {}: change or remove 'platform'",
            spec.name,
            describe(listed(spec)),
            describe(&offered)
        )));
    }
    Ok(())
}

/// Like [`restrict`], for an update. Clients repeat the platforms of the old image, or leave them out.
pub(crate) async fn update(state: &DaemonState, before: &ServiceSpec, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    if listed(spec) == listed(before) {
        if image(spec) == image(before) {
            let known = &before.task_template.placement.image_platforms;
            Arc::make_mut(&mut spec.task_template).placement.image_platforms.clone_from(known);
            return Ok(());
        }
        let is_from_old_image = of_image(state, before).await.is_some_and(|old| old == listed(before));
        let is_impossible = of_image(state, spec).await.is_some_and(|new| !overlap(&new, listed(spec)));
        if is_from_old_image || is_impossible {
            Arc::make_mut(&mut spec.task_template).placement.platforms.clear();
        }
    }
    restrict(state, &[before], spec).await
}

/// Returns a sentence that names the nodes on which a service cannot run because of its image.
pub fn note(tables: &Tables, service: &ServiceRequest) -> Option<String> {
    let spec = &service.spec;
    let is_built = service.build_digest.is_some();
    if service.requires_platform && !is_built {
        return None;
    }
    let constraints = spec.task_template.placement.constraints.iter();
    let constraints: Vec<Constraint> = constraints.filter_map(|text| text.parse().ok()).collect();
    let is_excluded = |node: &&Arc<Node>| {
        !can_run(&spec.task_template, node) && constraints.iter().all(|constraint| constraint.is_satisfied_by(node))
    };
    let excluded: Vec<&Arc<Node>> = tables.nodes.iter().filter(is_excluded).collect();
    let other = format!("linux/{}", excluded.first()?.description.architecture_alias());

    let names: BTreeSet<String> = excluded.iter().map(|node| node.display_name()).collect();
    let mut nodes = names.into_iter().take(NAMED_NODES_MAX).collect::<Vec<_>>().join(", ");
    if excluded.len() > NAMED_NODES_MAX {
        nodes = format!("{nodes} and {} more", excluded.len() - NAMED_NODES_MAX);
    }
    let own = describe(spec.task_template.placement.allowed_platforms());
    let remedy = match is_built {
        true => format!(" To build it for both, add 'platforms: [{own}, {other}]' to 'build'."),
        false => String::new(),
    };
    Some(format!("Service {} cannot run on {nodes} ({other}): its image is for {own}.{remedy}", spec.name))
}
