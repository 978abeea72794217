//! Warnings for a client that creates or updates a service.

use std::collections::BTreeMap;
use std::sync::Mutex;

use skep_model::ServiceSpec;

use crate::State;

/// Maximum number of warnings that wait for a service. At this limit, one of them is dropped.
const PENDING_MAX: usize = 256;

/// Warnings that a local image was used in place of the registry's, by the image's digest.
///
/// Docker's clients resolve a tag in one request, whose response has no place for warnings. The
/// warning is therefore kept for their next request, which creates or updates the service.
#[derive(Default)]
pub(crate) struct PendingImageWarnings(Mutex<BTreeMap<String, String>>);

impl PendingImageWarnings {
    /// Replaces the warning for a digest, and returns the previous one.
    pub(crate) fn replace(&self, digest: &str, warning: Option<String>) -> Option<String> {
        let mut pending = self.0.lock().expect("no thread panics while holding the lock");
        let Some(warning) = warning else { return pending.remove(digest) };
        if pending.len() >= PENDING_MAX {
            pending.pop_first();
        }
        pending.insert(digest.to_owned(), warning)
    }
}

/// Returns the warnings for a new spec. `before` is the spec that it replaces.
pub(super) fn for_spec(state: &State, spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Vec<String> {
    let mut warnings = spec.warnings();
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
