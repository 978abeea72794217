//! Creates a new cluster from the backup of a lost one, on a host that is in no cluster.
//!
//! The agent only starts once all objects are stored. If the daemon stops before that, it deletes
//! the new cluster at its next start, and the user repeats the command.

mod histories;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_backup::{Destination, Job, Request, permanent};
use skep_host_files::disk;
use skep_images::sharing::directory::DirectoryPeer;
use skep_images::sharing::{ImagePeer, PeerPull};
use skep_images::store::ManifestsAndConfigs;
use skep_manager::recovery::{Recovery, RecoveryReport};
use skep_model::backup::{Backup, History, Location, S3Location};
use skep_model::work::{Place, WorkError, WorkOutput};
use skep_model::{BackupTarget, NodeId, Object, SecretBytes, Timestamp, with_causes};

use self::histories::Survey;
pub use self::histories::{BackedUpCluster, running_managers};
use super::cluster_backup::{BackedUpImage, ClusterState, STATE_FILE, Unsealed};
use super::{InitRequest, Swarm, SwarmError, failed};

/// The directory in the data root that holds the files of the backup while they are read.
const TEMPORARY_DIR: &str = "cluster-restore";
/// A backup whose date is more than this ahead of the present was made with a wrong clock, or this host has one.
const CLOCK_ERROR_MAX: Duration = Duration::from_hours(1);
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
    /// The ID of the cluster to restore, or its beginning. `None` requires that the repository has one history.
    pub cluster: Option<String>,
    /// The ID of a backup of the cluster, or its beginning. `None`: its newest one that is intact.
    pub snapshot: Option<String>,
    /// See [`BackupTarget::is_drill`].
    pub is_drill: bool,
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
    /// Returns the clusters that this host could restore from a repository.
    pub async fn backed_up_clusters(
        &self,
        source: &RestoreSource,
        key: &SecretBytes,
    ) -> Result<Vec<BackedUpCluster>, SwarmError> {
        let _guard = self.membership_lock.lock().await;
        let reader = self.open_repository(source, key).await?;
        Ok(Survey::read(&reader).await.map_err(to_error)?.clusters)
    }

    /// Creates a new cluster with this node as its first manager, and with the objects and images of
    /// a backup. Changes nothing if the request, the key or the backup is wrong.
    pub async fn restore(&self, request: RestoreRequest) -> Result<RestoreSummary, SwarmError> {
        let _guard = self.membership_lock.lock().await;
        let RestoreRequest { source, key, cluster, snapshot, is_drill, init } = request;
        let reader = self.open_repository(&source, &key).await?;

        // Choose the history, and the state in it.
        let Survey { clusters, mut states, unusable: mut unusable_backups } =
            Survey::read(&reader).await.map_err(to_error)?;
        let chosen = histories::choose(&clusters, cluster.as_deref()).map_err(to_error)?;
        let inherited = History { cluster: None, ancestors: clusters[chosen].inheritance() };
        let (backup, ClusterState { summary, objects }) = match snapshot {
            Some(id) => {
                unusable_backups.clear();
                reader.state_with_id(&inherited, &id).await.map_err(to_error)?
            }
            None => {
                reader.require_plausible_date(&states[chosen].0, &inherited)?;
                states.swap_remove(chosen)
            }
        };
        drop(states);

        self.require_no_volumes(&objects)?;
        let settings = summary.settings;
        let mut cluster = self.prepare_cluster(InitRequest {
            spec: settings.spec,
            pools: settings.default_addr_pool,
            subnet_size: settings.subnet_size,
            data_path_port: if init.data_path_port == 0 { settings.data_path_port } else { init.data_path_port },
            ..init
        })?;
        cluster.cluster.builds = settings.builds;
        cluster.cluster.sealing_key = settings.sealing_key;
        cluster.cluster.previous_sealing_key = settings.previous_sealing_key;
        cluster.cluster.registry_logins = settings.registry_logins;
        let mut missing_images: Vec<_> =
            summary.missing_images.iter().map(|it| format!("{it}: not in the backup")).collect();
        missing_images.extend(self.import_images(&reader, &backup, summary.images).await?);
        let node = cluster.first.id;
        let location = match source {
            RestoreSource::Directory(path) => Location::Directory { node, path },
            RestoreSource::S3(location) => Location::S3(location),
        };
        let now = Timestamp::from_system(SystemTime::now());
        let mut listing = Vec::from_iter(reader.listing.iter().filter(|backup| inherited.contains(backup)).cloned());
        // The last backup of each volume is restored. Those with impossible dates only count if there is no other.
        let present = now.max(backup.time).plus(CLOCK_ERROR_MAX);
        listing.sort_by_key(|backup| backup.time <= present);
        let target = BackupTarget {
            is_drill,
            other_clusters: inherited.others(&reader.listing),
            ancestors: inherited.ancestors,
            original_managers: clusters[chosen].managers.clone(),
            ..BackupTarget::new(location, key, reader.master_key.clone(), now)
        };
        let (objects, report) = Recovery { objects, listing, target, batch: rand::random(), now }.plan(&cluster.first);
        cluster.restored = Some(objects);
        self.create_cluster(cluster).await?;
        tracing::info!(backup = backup.short_id(), time = %backup.time, "restored the cluster from a backup");
        Ok(RestoreSummary { node, backup, unusable_backups, missing_images, report })
    }

    /// Opens a repository and lists its backups. The caller must hold the membership lock.
    async fn open_repository(&self, source: &RestoreSource, key: &SecretBytes) -> Result<Reader, SwarmError> {
        self.require_not_member().await.map_err(|error| match error {
            SwarmError::AlreadyMember => SwarmError::Invalid(
                "this needs a host that is in no cluster: for this cluster's volumes, use 'skep restore'. If the \
                 cluster is new and empty, run 'skep swarm leave --force' first"
                    .to_owned(),
            ),
            other => other,
        })?;
        let place = match source {
            RestoreSource::Directory(path) if Path::new(path).is_absolute() => Place::Directory(path.clone()),
            RestoreSource::Directory(path) => {
                return Err(SwarmError::Invalid(format!("{path} is not an absolute path")));
            }
            RestoreSource::S3(location) => Place::S3(location.clone()),
        };
        let program = self.engine.program().to_owned();
        let request = Request { place: place.clone(), key: key.clone(), job: Job::Open { may_create: false } };
        let WorkOutput { master_key, backups: listing, .. } = run(&program, &request).await.map_err(to_error)?;
        let dir = self.engine.data_dir().join(TEMPORARY_DIR);
        Ok(Reader { program, dir, place, key: key.clone(), master_key, listing })
    }

    /// Fails if this host has a volume that a restored one would replace.
    fn require_no_volumes(&self, objects: &[Object]) -> Result<(), SwarmError> {
        let mut names = Vec::new();
        for object in objects {
            if let Object::ManagedVolume(volume) = object
                && !volume.copies.is_empty()
                && self.engine.volumes().get(&volume.name).is_ok()
            {
                let remark = if volume.backups.is_empty() { " (without a backup)" } else { "" };
                names.push(format!("{}{remark}", volume.name));
            }
        }
        if names.is_empty() {
            return Ok(());
        }
        Err(SwarmError::Invalid(format!(
            "this host still has volumes with the names of the cluster's: {}. They may have data that is in no backup, so \
             use another host, or save their files first. 'skep volume rm' deletes them for good",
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
        images
            .pull_from_peers(PeerPull {
                image: &image.name,
                recipient: skep_images::Recipient::Application,
                peers: &peers,
                on_progress: &|_, _| (),
            })
            .await?;
        if image.tag.is_empty() { Ok(()) } else { images.tag(&image.name, &image.tag) }
    }
}

/// Reads backups of the cluster into a directory, and deletes it when it is dropped.
struct Reader {
    program: PathBuf,
    dir: PathBuf,
    place: Place,
    /// The user's key.
    key: SecretBytes,
    master_key: SecretBytes,
    /// All backups in the repository, oldest first.
    listing: Vec<Backup>,
}

async fn run(program: &Path, request: &Request) -> Result<WorkOutput, WorkError> {
    skep_backup::run(program, request, None::<tokio::io::Empty>, |_| (), std::future::pending()).await
}

impl Reader {
    /// Replaces the content of the directory with these files of a backup.
    async fn fetch(&self, backup: &Backup, names: Vec<String>) -> Result<(), WorkError> {
        let created = skep_durable_file::create_directory(&self.dir, 0o700);
        created.map_err(|error| permanent(format!("cannot create {}: {}", self.dir.display(), with_causes(&error))))?;
        let destination = Destination { snapshot: backup.snapshot.clone(), dir: self.dir.clone(), only: Some(names) };
        let job = Job::Restore(vec![destination]);
        run(&self.program, &Request { place: self.place.clone(), key: self.master_key.clone(), job }).await.map(drop)
    }

    /// Fails if the state with the latest date is from the future, and others are not. It may then be an old one.
    fn require_plausible_date(&self, latest: &Backup, history: &History) -> Result<(), SwarmError> {
        let now = Timestamp::from_system(SystemTime::now());
        let is_past = |backup: &Backup| backup.time <= now.plus(CLOCK_ERROR_MAX);
        let mut states = self.listing.iter().filter(|backup| backup.volume.is_empty() && history.contains(backup));
        let Some(past) = states.rfind(|backup| is_past(backup)).filter(|_| !is_past(latest)) else { return Ok(()) };
        Err(SwarmError::Invalid(format!(
            "backup {} has the date {}, which is in the future: correct this host's clock. If the cluster's clock \
             was wrong instead, add '--backup {}' for the backup of {}",
            latest.short_id(),
            latest.time,
            past.short_id(),
            past.time
        )))
    }

    /// Returns the newest intact state in `backups`. Adds newer ones to `unusable`.
    async fn find_state(
        &self,
        backups: &[&Backup],
        unusable: &mut Vec<String>,
    ) -> Result<Option<(Backup, ClusterState)>, WorkError> {
        for &backup in backups.iter().rev() {
            if !backup.volume.is_empty() {
                continue;
            }
            let reason = match self.fetch(backup, vec![STATE_FILE.to_owned()]).await {
                Err(error) if error.is_temporary => return Err(error),
                Err(error) => error.message,
                Ok(()) => match self.unseal().await? {
                    Unsealed::State(state)
                        if state.summary.time == backup.time && state.summary.history.cluster == backup.cluster =>
                    {
                        return Ok(Some((backup.clone(), *state)));
                    }
                    Unsealed::State(_) | Unsealed::Forged => "a manager with this key has not made it".to_owned(),
                    Unsealed::OfDevelopmentBuild => {
                        "it is from a development build before Skep 0.1, and only that build can restore it".to_owned()
                    }
                },
            };
            unusable.push(format!("{}: {reason}", backup.short_id()));
        }
        Ok(None)
    }

    /// Returns the state in a history whose ID starts with `id`.
    async fn state_with_id(&self, history: &History, id: &str) -> Result<(Backup, ClusterState), WorkError> {
        let is_it = |it: &&Backup| it.volume.is_empty() && it.snapshot.starts_with(id) && history.contains(it);
        let candidates: Vec<&Backup> = self.listing.iter().filter(is_it).collect();
        if candidates.len() > 1 {
            return Err(permanent(format!("the IDs of several backups start with {id:?}")));
        }
        let mut unusable = Vec::new();
        let found = self.find_state(&candidates, &mut unusable).await?;
        found.ok_or_else(|| match unusable.first() {
            Some(reason) => permanent(format!("cannot use backup {reason}")),
            None => permanent(format!("the cluster has no backup of its state with the ID {id:?}")),
        })
    }

    async fn unseal(&self) -> Result<Unsealed, WorkError> {
        let path = self.dir.join(STATE_FILE);
        let key = self.key.clone();
        let unsealed = tokio::task::spawn_blocking(move || {
            // A forged backup can have a symlink or a device here.
            if !path.symlink_metadata().is_ok_and(|meta| meta.is_file() && meta.len() <= STATE_LEN_MAX) {
                return Ok(Unsealed::Forged);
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
