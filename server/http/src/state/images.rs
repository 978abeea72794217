//! What the daemon remembers between the request that resolves an image and the one that uses it.

use std::collections::BTreeMap;

use parking_lot::Mutex;
/// Maximum number of images whose platforms are remembered. At this limit, one of them is dropped.
const IMAGES_MAX: usize = 1024;

/// The platforms of the images that clients have resolved in a registry, by their digests.
#[derive(Default, Debug)]
pub struct ResolvedPlatforms(Mutex<BTreeMap<String, Vec<skep_images::Platform>>>);

impl ResolvedPlatforms {
    pub fn add(&self, digest: &str, platforms: &[skep_images::Platform]) {
        let mut known = self.0.lock();
        if known.len() >= IMAGES_MAX {
            known.pop_first();
        }
        known.insert(digest.to_owned(), platforms.to_vec());
    }

    pub fn get(&self, digest: &str) -> Option<Vec<skep_images::Platform>> {
        self.0.lock().get(digest).cloned()
    }
}

/// Maximum number of warnings that wait for a service. At this limit, one of them is dropped.
const PENDING_MAX: usize = 256;

/// Warnings that a local image was used in place of the registry's, by the image's digest.
///
/// Docker's clients resolve a tag in one request, whose response has no place for warnings. The
/// warning is therefore kept for their next request, which creates or updates the service.
#[derive(Default, Debug)]
pub struct PendingImageWarnings(Mutex<BTreeMap<String, String>>);

impl PendingImageWarnings {
    /// Replaces the warning for a digest, and returns the previous one.
    pub fn replace(&self, digest: &str, warning: Option<String>) -> Option<String> {
        let mut pending = self.0.lock();
        let Some(warning) = warning else { return pending.remove(digest) };
        if pending.len() >= PENDING_MAX {
            pending.pop_first();
        }
        pending.insert(digest.to_owned(), warning)
    }
}
