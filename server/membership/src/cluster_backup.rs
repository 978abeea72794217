//! The files of a cluster's backup: its sealed state, and the layers of its images.
//!
//! The records of the state are the cluster version, a [`Summary`], and one record for each object.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use skep_backup::{permanent, seal, temporary};
use skep_engine::Engine;
use skep_images::sharing::directory;
use skep_manager::recovery::{ClusterSettings, backed_up_objects};
use skep_manager_core::access::owned_images;
use skep_manager_core::nodes::images::service_images;
use skep_manager_core::{managed_volumes, routes};
use skep_model::backup::History;
use skep_model::encoding::{Decode, DecodeError, decode, encode};
use skep_model::work::WorkError;
use skep_model::{ClusterVersion, Extensible, Object, SecretBytes, Timestamp, with_causes};
use skep_raft_store::Tables;
use skep_transport::BulkEndpoint;
use skep_worker::ClusterExporter;
use tokio::sync::watch;

use crate::local_manager::Role;

/// The name of the file with the state. All other files are layers.
pub(super) const STATE_FILE: &str = "state";
/// The number of images that are looked up in their registries at the same time.
const LOOKUPS_MAX: usize = 8;

/// The parts of a backup's state that are not stored objects.
#[derive(Debug, Extensible)]
pub(super) struct Summary {
    /// The time of the snapshot. A worker could otherwise put an old state into a new snapshot.
    pub(super) time: Timestamp,
    pub(super) settings: ClusterSettings,
    pub(super) images: Vec<BackedUpImage>,
    /// The images that neither a node nor a public registry had.
    pub(super) missing_images: Vec<String>,
    pub(super) history: History,
    /// The control addresses of the managers, at which a restore looks for the cluster.
    pub(super) managers: Vec<String>,
}

#[derive(Debug, Extensible)]
pub(super) struct BackedUpImage {
    /// The name with the digest.
    pub(super) name: String,
    /// The tag by which a service uses the image. Empty if services use the digest.
    pub(super) tag: String,
    /// The index, manifest and configuration.
    pub(super) documents: Vec<Vec<u8>>,
    pub(super) is_unpublished: bool,
    /// The names of the files with the layers.
    pub(super) layers: Vec<String>,
}

/// The state in a backup.
#[derive(Debug)]
pub(super) struct ClusterState {
    pub(super) summary: Summary,
    pub(super) objects: Vec<Object>,
}

/// The content of a backup's state file.
#[derive(Debug)]
pub(super) enum Unsealed {
    State(Box<ClusterState>),
    /// The file was not sealed with the user's key.
    Forged,
    /// The file has a format from before the first release.
    OfDevelopmentBuild,
}

impl ClusterState {
    fn seal(&self, version: ClusterVersion, key: &SecretBytes) -> Vec<u8> {
        let records = [encode(&version), encode(&self.summary)].into_iter().chain(self.objects.iter().map(encode));
        seal::seal(key, &records.map(SecretBytes::new).collect::<Vec<_>>())
    }

    /// Decrypts and decodes a state. Fails if it needs a newer version of Skep: a restore must not fall back to an
    /// older backup then.
    pub(super) fn unseal(sealed: &[u8], key: &SecretBytes) -> Result<Unsealed, String> {
        fn read<T: Decode<()>>(record: &SecretBytes) -> Result<T, String> {
            decode(record.expose()).map_err(|error| format!("cannot decode the backup: {}", with_causes(&error)))
        }
        let records = seal::unseal(key, sealed).unwrap_or_default();
        let [version, summary, objects @ ..] = records.as_slice() else { return Ok(Unsealed::Forged) };
        if matches!(decode::<ClusterVersion>(version.expose()), Err(DecodeError::Older { .. })) {
            return Ok(Unsealed::OfDevelopmentBuild);
        }

        let version: ClusterVersion = read(version)?;
        let supported = crate::supported_version();
        if version > supported {
            return Err(format!(
                "the backup has cluster version {version}, and this Skep supports up to {supported}: install a newer one"
            ));
        }
        let objects = objects.iter().map(read).collect::<Result<_, _>>()?;
        Ok(Unsealed::State(Box::new(Self { summary: read(summary)?, objects })))
    }
}

/// Writes the files of a backup while this node is a manager.
pub(super) struct Exporter {
    pub(super) role: watch::Receiver<Role>,
    pub(super) engine: Arc<Engine>,
    pub(super) bulk: BulkEndpoint,
}

impl ClusterExporter for Exporter {
    fn export<'a>(
        &'a self,
        dir: &'a Path,
        key: &'a SecretBytes,
        time: Timestamp,
    ) -> BoxFuture<'a, Result<(), WorkError>> {
        async move {
            let manager = self.role.borrow().manager().ok_or_else(|| temporary("this node is not a manager"))?;
            let tables = manager.read().await.map_err(|error| temporary(with_causes(&error)))?;
            let cluster = tables.cluster().ok_or_else(|| temporary("this manager has no state yet"))?;
            let mut summary = Summary {
                time,
                settings: ClusterSettings::of(cluster),
                images: Vec::new(),
                missing_images: Vec::new(),
                history: managed_volumes::history(&tables),
                managers: tables.nodes.iter().filter_map(|node| Some(node.raft.as_ref()?.addr.clone())).collect(),
            };
            self.add_images(&tables, dir, &mut summary).await?;
            let state = ClusterState { summary, objects: backed_up_objects(&tables).collect() };
            let version = cluster.version;
            let key = key.clone();
            let path = dir.join(STATE_FILE);
            blocking(move || std::fs::write(path, state.seal(version, &key))).await
        }
        .boxed()
    }
}

impl Exporter {
    /// Adds the images that a new cluster might not get from a registry. A missing image does not
    /// fail the backup, because the rest of it is still needed.
    async fn add_images(&self, tables: &Tables, dir: &Path, summary: &mut Summary) -> Result<(), WorkError> {
        let lookup = |image: &str| {
            let image = image.to_owned();
            async move { (!self.is_in_public_registry(tables, &image).await).then_some((image, String::new())) }.boxed()
        };
        let lookups: Vec<_> = service_images(tables).into_keys().map(lookup).collect();
        let private: Vec<_> = futures::stream::iter(lookups).buffered(LOOKUPS_MAX).collect().await;
        let mut wanted: Vec<(String, String)> = private.into_iter().flatten().collect();
        // A service can also use a local image by its tag only.
        let used: BTreeSet<&str> = tables.services.iter().flat_map(|it| it.spec.task_template.images()).collect();
        for tag in used {
            if self.engine.images().is_unpublished(tag) {
                wanted.extend(self.engine.images().pinned(tag).await.ok().map(|name| (name, tag.to_owned())));
            }
        }
        for (name, tag) in wanted {
            self.bulk.ensure_copy(tables, &name).await;
            let store = self.engine.images().store().clone();
            let image = name.clone();
            let dir = dir.to_owned();
            let Some((found, layers)) = blocking(move || directory::export(&store, &image, &dir)).await? else {
                tracing::warn!(image = name, "the cluster's backup lacks an image, because no node provides it");
                summary.missing_images.push(name);
                continue;
            };
            let documents = found.documents;
            let is_unpublished = found.is_unpublished;
            summary.images.push(BackedUpImage { name, tag, documents, is_unpublished, layers });
        }
        Ok(())
    }

    /// Returns whether a registry offers the image without a login, and is unlikely to be lost with the cluster.
    async fn is_in_public_registry(&self, tables: &Tables, image: &str) -> bool {
        let repository = skep_images::repository(image);
        let host = repository.split('/').next().unwrap_or_default();
        let is_local = host.contains(':') || !host.contains('.') || host.parse::<std::net::IpAddr>().is_ok();
        let is_routed = routes::all(tables).any(|(_, route)| route.host == host);
        let is_built = |found: skep_images::store::Image| !found.unpublished.is_empty();
        let images = self.engine.images();
        let rules = owned_images::address_rules(tables, image);
        !is_local && !is_routed && !images.get(image).is_ok_and(is_built) && images.is_public(image, rules).await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, WorkError> {
    let result = tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other).flatten();
    result.map_err(|error| permanent(format!("cannot write the cluster's backup: {}", with_causes(&error))))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn backup_of_a_development_build_is_recognized_and_not_decoded() {
        let key = SecretBytes::new(b"key".to_vec());
        // Each record starts with its format. The first record has the cluster version.
        let records = [SecretBytes::new(vec![4, 2]), SecretBytes::new(vec![4, 0])];

        let unsealed = ClusterState::unseal(&seal::seal(&key, &records), &key);
        assert_matches!(unsealed, Ok(Unsealed::OfDevelopmentBuild));
    }
}
