//! Replicates the service images that are in no public registry to all managers. These images
//! then remain available if the node that built or pulled them fails.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_engine::Engine;
use skep_images::digest::Digest;
use skep_images::sharing::{DOCUMENTS_TIMEOUT, ImagePeer, PeerPull};
use skep_manager_core::access::owned_images;
use skep_manager_core::nodes::images::{service_images, sources_of_services};
use skep_model::with_causes;
use skep_raft_store::Tables;
use tokio::sync::watch;
use tokio::time::Instant;

use super::BulkEndpoint;

/// Minimum delay between two checks of which images services need. One check handles all changes
/// that were made during the delay.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying to copy an image.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The images that this manager has copied, and those it still has to copy.
#[derive(Default)]
struct ImageCopies {
    /// The time of the next attempt for each image that was not copied. `None` means that there is
    /// no further attempt, because a public registry has the image.
    next_attempts: BTreeMap<String, Option<Instant>>,
    /// The images that this manager has copied. They are deleted when no service needs them.
    copied: BTreeSet<String>,
}

impl ImageCopies {
    /// Returns the copied images that no service needs any more, and forgets them.
    fn take_unused(&mut self, needed: &BTreeSet<String>) -> Vec<String> {
        self.next_attempts.retain(|image, _| needed.contains(image));
        self.copied.extract_if(.., |image| !needed.contains(image)).collect()
    }

    fn is_due(&self, image: &str, now: Instant) -> bool {
        self.next_attempts.get(image).is_none_or(|at| at.is_some_and(|at| at <= now))
    }
}

impl BulkEndpoint {
    /// Copies the service images that are in no registry from other nodes to this manager, until
    /// the node stops being a manager.
    ///
    /// `applied` changes whenever the cluster state changes, which triggers a new check for missing
    /// images.
    pub(super) async fn copy_images(self, mut applied: watch::Receiver<u64>) {
        let mut copies = ImageCopies::default();
        loop {
            self.check_images(&mut copies).await;
            tokio::time::sleep(CHECK_INTERVAL).await;
            // Check again after the timeout even if the cluster state is unchanged: copying an
            // image may have failed, or a user may have deleted a copied image.
            if let Ok(Err(_)) = tokio::time::timeout(RETRY_INTERVAL, applied.changed()).await {
                return;
            }
        }
    }

    async fn check_images(&self, copies: &mut ImageCopies) {
        let Some(tables) = self.store().map(|store| store.view()) else { return };
        let needed = service_images(&tables);
        for image in copies.take_unused(&needed.keys().map(|&image| image.to_owned()).collect()) {
            let engine = self.engine.clone();
            drop(tokio::task::spawn_blocking(move || delete_copy(&engine, &image)).await);
        }
        for (image, services) in needed {
            if !copies.is_due(image, Instant::now()) || self.engine.images().get(image).is_ok() {
                continue;
            }
            let sources = sources_of_services(&tables, self.tls.peer().node(), image, services);
            let peers = self.own_image_peers(sources, image);
            let next_attempt = match is_unpublished(&peers, image).await {
                Some(false)
                    if self.engine.images().is_public(image, owned_images::address_rules(&tables, image)).await =>
                {
                    None
                }
                Some(_) if self.copy_image(image, &peers).await => {
                    copies.copied.insert(image.to_owned());
                    continue;
                }
                Some(_) | None => Some(Instant::now() + RETRY_INTERVAL),
            };
            copies.next_attempts.insert(image.to_owned(), next_attempt);
        }
    }

    /// Fetches the image of a service or release from other nodes, unless this manager has it.
    pub async fn ensure_copy(&self, tables: &Tables, image: &str) {
        if self.engine.images().get(image).is_err() {
            let services = service_images(tables).remove(image).unwrap_or_default();
            let sources = sources_of_services(tables, self.tls.peer().node(), image, services);
            self.copy_image(image, &self.own_image_peers(sources, image)).await;
        }
    }

    /// Like [`ensure_copy`](Self::ensure_copy), but only for the images of an owner's services that are in no registry.
    pub async fn ensure_unpublished_copies(&self, tables: &Tables, owner: skep_model::Owner) {
        for (image, services) in service_images(tables) {
            let is_used = (tables.services.find(skep_raft_store::Key::Owner(owner)))
                .any(|service| service.spec.task_template.container.image == image);
            if !is_used || self.engine.images().get(image).is_ok() {
                continue;
            }
            let sources = sources_of_services(tables, self.tls.peer().node(), image, services);
            let peers = self.own_image_peers(sources, image);
            if is_unpublished(&peers, image).await == Some(true) {
                self.copy_image(image, &peers).await;
            }
        }
    }

    /// Fetches an image from `peers`. Returns whether this succeeded.
    async fn copy_image(&self, image: &str, peers: &[Arc<dyn ImagePeer>]) -> bool {
        match self
            .engine
            .images()
            .pull_from_peers(PeerPull {
                image,
                recipient: skep_images::Recipient::Application,
                peers,
                on_progress: &|_, _| (),
            })
            .await
        {
            Ok(_) => {
                tracing::info!(image, "copied the image of a service to this manager");
                true
            }
            Err(error) => {
                let reason = with_causes(&error);
                tracing::warn!(image, reason, "cannot copy the image of a service to this manager");
                false
            }
        }
    }
}

/// Returns true if the image is in no registry, according to the first node that has the image.
/// Returns `None` if no node has it.
async fn is_unpublished(peers: &[Arc<dyn ImagePeer>], image: &str) -> Option<bool> {
    let digest: Digest = image.split_once('@')?.1.parse().ok()?;
    for peer in peers {
        if let Ok(Ok(found)) = tokio::time::timeout(DOCUMENTS_TIMEOUT, peer.documents(&digest)).await
            && !found.documents.is_empty()
        {
            return Some(found.is_unpublished);
        }
    }
    None
}

/// Deletes a copied image, unless a user has given it a name or a container uses it.
fn delete_copy(engine: &Engine, image: &str) {
    if engine.images().get(image).is_ok_and(|copy| copy.tags.is_empty())
        && let Err(error) = engine.images().remove(image, &[], false)
    {
        tracing::debug!(image, %error, "cannot delete an unused copy of a service image");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_deleted_with_their_last_service() {
        let start = Instant::now();
        let mut copies = ImageCopies::default();
        copies.copied.extend(["a".to_owned(), "b".to_owned()]);
        copies.next_attempts.insert("c".to_owned(), Some(start + RETRY_INTERVAL));
        copies.next_attempts.insert("published".to_owned(), None);
        assert!(
            copies.is_due("new", start) && !copies.is_due("c", start) && copies.is_due("c", start + RETRY_INTERVAL)
        );
        assert!(!copies.is_due("published", start + 2 * RETRY_INTERVAL));
        assert_eq!(copies.take_unused(&BTreeSet::from(["a".to_owned()])), ["b"]);
        assert!(copies.take_unused(&BTreeSet::from(["a".to_owned()])).is_empty());
        assert!(copies.is_due("c", start), "an image that is used again is checked at once");
    }
}
