//! Keeps services away from nodes whose processor cannot run their image.

use std::sync::Arc;

use skep_images::credentials::Credentials;
use skep_model::ServiceSpec;
use skep_model::resources::Platform;
use skep_raft_store::Tables;

use crate::DaemonState;

/// The architectures of images that also run on the 64-bit processors of the same family.
const COMPATIBLE: [(&str, &str); 2] = [("386", "amd64"), ("arm", "arm64")];

/// Returns the platforms of an image with a digest, unless only its registry knows them.
async fn of_image(state: &DaemonState, image: &str) -> Option<Vec<Platform>> {
    let (_, digest) = image.split_once('@')?;
    let found = match state.image_platforms.get(digest) {
        Some(found) => found,
        None => {
            state.engine.images().variants(image).ok()?;
            state.engine.images().resolve(image, &Credentials::default()).await.ok()?.0.platforms
        }
    };
    let found = found.into_iter().filter(|it| !matches!(it.architecture.as_str(), "" | "unknown"));
    Some(found.map(|it| Platform { architecture: it.architecture, os: it.os }).collect::<Vec<_>>())
        .filter(|it| !it.is_empty())
}

/// Lists the platforms of the image in a service's placement if some node has another one, unless the
/// client has listed platforms itself.
pub(crate) async fn restrict(state: &DaemonState, tables: &Tables, spec: &mut ServiceSpec) {
    let task = &spec.task_template;
    let before = tables.services.by_name(&spec.name).map(|service| &service.spec.task_template);
    let has_same_image = before.is_some_and(|before| before.container.image == task.container.image);
    // An update of the image repeats the platforms of the old one.
    let is_inherited =
        before.is_some_and(|before| !has_same_image && before.placement.platforms == task.placement.platforms);
    if !task.placement.platforms.is_empty() && !is_inherited {
        return;
    }
    let Some(mut platforms) = of_image(state, &task.container.image).await else { return };
    if task.placement.platforms.iter().any(|listed| platforms.iter().any(|it| it.runs_on(listed))) {
        return;
    }
    for (narrow, wide) in COMPATIBLE {
        let has = |name: &str| platforms.iter().any(|platform| platform.architecture == name);
        if has(narrow) && !has(wide) {
            platforms.push(Platform { architecture: wide.into(), os: "linux".into() });
        }
    }
    let mut known = tables.nodes.iter().map(|node| &node.description.platform).filter(|it| !it.os.is_empty());
    let runs_everywhere = known.all(|node| platforms.iter().any(|platform| platform.runs_on(node)));
    Arc::make_mut(&mut spec.task_template).placement.platforms = if runs_everywhere { Vec::new() } else { platforms };
}
