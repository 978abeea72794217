//! Creates a new cluster from the backup of a lost one, on a host that is in no cluster.
//!
//! The agent only starts once all objects are stored. If the daemon stops before that, it deletes
//! the new cluster at its next start, and the user repeats the command.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use skep_backup::{Destination, Job, Request, permanent};
use skep_host_files::disk;
use skep_images::sharing::directory::DirectoryPeer;
use skep_images::sharing::{ImagePeer, PeerPull};
use skep_images::store::ManifestsAndConfigs;
use skep_manager::recovery::{Recovery, RecoveryReport};
use skep_model::backup::{Attempt, Backup, Location, S3Location};
use skep_model::work::{Place, WorkError, WorkOutput};
use skep_model::{BackupTarget, Meta, NodeId, Object, SecretBytes, Timestamp, with_causes};

use super::cluster_backup::{BackedUpImage, ClusterState, STATE_FILE};
use super::{InitRequest, Swarm, SwarmError, failed};

/// The directory in the data root that holds the files of the backup while they are read.
const TEMPORARY_DIR: &str = "cluster-restore";
/// The maximum size of the sealed state, in bytes. A larger one counts as forged.
const STATE_LEN_MAX: u64 = 1 << 30;

/// The place of the repository to restore from.
#[derive(Clone, Debug)]
pub enum RestoreSource {
    /// An absolute path on this host.
    Directory(String),
    S3(S3Location),
}

/// The parameters for restoring a whole cluster.
#[derive(Clone, Debug)]
pub struct RestoreRequest {
    pub source: RestoreSource,
    /// The key that the user has kept.
    pub key: SecretBytes,
    /// The ID of a backup of the cluster, or its beginning. `None`: the newest one that is intact.
    pub snapshot: Option<String>,
    /// See [`BackupTarget::is_read_only`].
    pub is_read_only: bool,
    /// The addresses and the availability of the node. The spec and the address pools come from the
    /// backup, and so does the port of the data path if it is zero here.
    pub init: InitRequest,
}

/// The result of a restore. The leader is still restoring the volumes.
#[derive(Clone, Debug)]
pub struct RestoreSummary {
    pub node: NodeId,
    /// The backup of the cluster's state that was used.
    pub backup: Backup,
    /// The newer backups that are damaged or forged, each with its short ID and the reason.
    pub unusable_backups: Vec<String>,
    /// The images that could not be restored, each with the reason.
    pub missing_images: Vec<String>,
    pub report: RecoveryReport,
}

impl Swarm {
    /// Creates a new cluster with this node as its first manager, and with the objects and images of
    /// a backup. Changes nothing if the request, the key or the backup is wrong.
    pub async fn restore(&self, request: RestoreRequest) -> Result<RestoreSummary, SwarmError> {
        let _guard = self.membership_lock.lock().await;
        self.require_not_member().await.map_err(|error| match error {
            SwarmError::AlreadyMember => SwarmError::Invalid(
                "--from needs a host that is in no cluster: to restore this cluster's volumes, use --all".to_owned(),
            ),
            other => other,
        })?;
        let RestoreRequest { source, key, snapshot, is_read_only, init } = request;
        let place = match &source {
            RestoreSource::Directory(path) if Path::new(path).is_absolute() => Place::Directory(path.clone()),
            RestoreSource::Directory(path) => {
                return Err(SwarmError::Invalid(format!("{path} is not an absolute path")));
            }
            RestoreSource::S3(location) => Place::S3(location.clone()),
        };
        let program = self.engine.program().to_owned();
        let dir = self.engine.data_dir().join(TEMPORARY_DIR);
        let mut reader = Reader { program, dir, place, key: key.clone() };
        let opened = reader.run(Job::Open { may_create: false }).await.map_err(to_error)?;
        reader.key = opened.master_key.clone();
        let mut unusable_backups = Vec::new();
        let found = reader.find_state(&opened.backups, snapshot.as_deref(), &key, &mut unusable_backups).await;
        let (backup, ClusterState { summary, objects }) = found.map_err(to_error)?;
        self.require_no_volumes(&objects)?;
        let settings = summary.settings;
        let mut cluster = self.prepare_cluster(InitRequest {
            spec: settings.spec,
            pools: settings.default_addr_pool,
            subnet_size: settings.subnet_size,
            data_path_port: if init.data_path_port == 0 { settings.data_path_port } else { init.data_path_port },
            ..init
        })?;
        let mut missing_images: Vec<_> =
            summary.missing_images.iter().map(|it| format!("{it}: not in the backup")).collect();
        missing_images.extend(self.import_images(&reader, &backup, summary.images).await?);
        let node = cluster.first.id;
        let target = BackupTarget {
            id: BackupTarget::ID,
            meta: Meta::default(),
            location: match source {
                RestoreSource::Directory(path) => Location::Directory { node, path },
                RestoreSource::S3(location) => Location::S3(location),
            },
            key,
            master_key: opened.master_key,
            is_read_only,
            cluster_backups: Vec::new(),
            cluster_attempt: Attempt::default(),
            prune_attempt: Attempt::default(),
            verify_attempt: Attempt::default(),
        };
        let batch = rand::random();
        let now = Timestamp::from_system(SystemTime::now());
        let (objects, report) = Recovery { objects, listing: opened.backups, target, batch, now }.plan(&cluster.first);
        cluster.restored = Some(objects);
        self.create_cluster(cluster).await?;
        tracing::info!(backup = backup.short_id(), time = %backup.time, "restored the cluster from a backup");
        Ok(RestoreSummary { node, backup, unusable_backups, missing_images, report })
    }

    /// Fails if this host has a volume that a restored one would replace.
    fn require_no_volumes(&self, objects: &[Object]) -> Result<(), SwarmError> {
        let existing = objects.iter().filter_map(|object| match object {
            Object::ManagedVolume(volume) if !volume.copies.is_empty() => self.engine.volumes().get(&volume.name).ok(),
            _ => None,
        });
        let names: Vec<String> = existing.map(|volume| volume.name).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(SwarmError::Invalid(format!(
            "this host has volumes with the same names as in the backup: {}. Use another host, or delete them with \
             'skep volume rm' if you no longer need their data",
            names.join(", ")
        )))
    }

    /// Returns the images that could not be imported. A damaged one must not prevent the whole restore.
    async fn import_images(
        &self,
        reader: &Reader,
        backup: &Backup,
        images: Vec<BackedUpImage>,
    ) -> Result<Vec<String>, SwarmError> {
        let mut missing = Vec::new();
        let mut imported_layers = BTreeSet::new();
        for image in images {
            let needed = image.layers.iter().filter(|layer| !imported_layers.contains(*layer)).cloned().collect();
            let imported = match reader.fetch(backup, needed).await {
                Ok(()) => self.import_image(&image, &reader.dir).await.map_err(|error| with_causes(&error)),
                Err(error) if error.is_temporary => return Err(to_error(error)),
                Err(error) => Err(error.message),
            };
            match imported {
                Ok(()) => imported_layers.extend(image.layers),
                Err(reason) => missing.push(format!("{}: {reason}", image.name)),
            }
        }
        Ok(missing)
    }

    /// Imports an image as if another node had sent it, which verifies all digests.
    async fn import_image(&self, image: &BackedUpImage, dir: &Path) -> Result<(), skep_engine::EngineError> {
        let documents =
            ManifestsAndConfigs { documents: image.documents.clone(), is_unpublished: image.is_unpublished };
        let peers: [Arc<dyn ImagePeer>; 1] = [Arc::new(DirectoryPeer { dir: dir.to_owned(), documents })];
        let images = self.engine.images();
        images.pull_from_peers(PeerPull { image: &image.name, peers: &peers, on_progress: &|_, _| () }).await?;
        if image.tag.is_empty() { Ok(()) } else { images.tag(&image.name, &image.tag) }
    }
}

/// Reads backups of the cluster into a directory, and deletes it when it is dropped.
struct Reader {
    program: PathBuf,
    dir: PathBuf,
    place: Place,
    /// The user's key, and the master key once the repository is open.
    key: SecretBytes,
}

impl Reader {
    async fn run(&self, job: Job) -> Result<WorkOutput, WorkError> {
        let request = Request { place: self.place.clone(), key: self.key.clone(), job };
        skep_backup::run(&self.program, &request, None::<tokio::io::Empty>, |_| (), std::future::pending()).await
    }

    /// Replaces the content of the directory with these files of a backup.
    async fn fetch(&self, backup: &Backup, names: Vec<String>) -> Result<(), WorkError> {
        let created = skep_durable_file::create_directory(&self.dir, 0o700);
        created.map_err(|error| permanent(format!("cannot create {}: {}", self.dir.display(), with_causes(&error))))?;
        let destination = Destination { snapshot: backup.snapshot.clone(), dir: self.dir.clone(), only: Some(names) };
        self.run(Job::Restore(vec![destination])).await.map(drop)
    }

    /// Returns the newest intact backup whose ID starts with `wanted`. Adds newer ones to `unusable`.
    async fn find_state(
        &self,
        listing: &[Backup],
        wanted: Option<&str>,
        key: &SecretBytes,
        unusable: &mut Vec<String>,
    ) -> Result<(Backup, ClusterState), WorkError> {
        let prefix = wanted.unwrap_or_default();
        let candidates: Vec<_> =
            listing.iter().filter(|it| it.volume.is_empty() && it.snapshot.starts_with(prefix)).collect();
        if wanted.is_some() && candidates.len() > 1 {
            return Err(permanent(format!("the IDs of several backups start with {prefix:?}")));
        }
        for backup in candidates.into_iter().rev() {
            let reason = match self.fetch(backup, vec![STATE_FILE.to_owned()]).await {
                Err(error) if error.is_temporary => return Err(error),
                Err(error) => error.message,
                Ok(()) => match self.unseal(key).await? {
                    Some(state) if state.summary.time == backup.time => return Ok((backup.clone(), state)),
                    _ => "a manager with this key has not made it".to_owned(),
                },
            };
            unusable.push(format!("{}: {reason}", backup.short_id()));
        }
        Err(permanent(match (unusable.first(), wanted) {
            (Some(newest), _) => format!("cannot use backup {newest}"),
            (None, Some(id)) => format!("the repository has no backup of a cluster with the ID {id:?}"),
            (None, None) => "the repository has no backup of a cluster".to_owned(),
        }))
    }

    async fn unseal(&self, key: &SecretBytes) -> Result<Option<ClusterState>, WorkError> {
        let path = self.dir.join(STATE_FILE);
        let key = key.clone();
        let unsealed = tokio::task::spawn_blocking(move || {
            // A forged backup can have a symlink or a device here.
            if !path.symlink_metadata().is_ok_and(|meta| meta.is_file() && meta.len() <= STATE_LEN_MAX) {
                return Ok(None);
            }
            let sealed = std::fs::read(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
            ClusterState::unseal(&sealed, &key)
        });
        unsealed.await.map_err(|error| error.to_string()).flatten().map_err(permanent)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        disk::remove_any(&self.dir);
    }
}

fn to_error(error: WorkError) -> SwarmError {
    match error.is_temporary {
        true => failed("restoring the cluster")(&error.message),
        false => SwarmError::Invalid(format!("cannot restore the cluster: {}", error.message)),
    }
}
