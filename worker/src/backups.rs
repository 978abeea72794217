//! Makes and restores backups on this node, and serves a repository to other nodes.
//!
//! The crate `skep-backup` reads and writes the repository, in a helper process.

mod hooks;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use skep_backup::{Destination, Job, Reading, Request, Server, permanent, temporary};
use skep_host_files::removal::remove_tree;
use skep_model::backup::Backup;
use skep_model::work::{Action, Consistency, Hook, Place, Repository, WorkError, WorkOutput, WorkResult};
use skep_model::{CopyId, SecretBytes, Timestamp, with_causes};

use crate::work::{BackupRunner, WorkContext};

/// The directory in the data root that holds the files of a cluster's backup while it is made.
const CLUSTER_DIR: &str = "cluster-backup";

/// Provides the cluster's state and images for a backup. The daemon implements it.
pub trait ClusterExporter: Send + Sync + 'static {
    /// Writes the files of the backup at `time` into the empty directory `dir`. Encrypts the state with `key`.
    ///
    /// # Errors
    ///
    /// Fails if this node is not a manager, or if the files cannot be written.
    fn export<'a>(
        &'a self,
        dir: &'a Path,
        key: &'a SecretBytes,
        time: Timestamp,
    ) -> BoxFuture<'a, Result<(), WorkError>>;
}

/// The work of this node that uses a repository.
pub struct Backups {
    /// The lock also protects [`CLUSTER_DIR`].
    exporter: tokio::sync::Mutex<Arc<dyn ClusterExporter>>,
}

impl std::fmt::Debug for Backups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backups").finish_non_exhaustive()
    }
}

impl BackupRunner for Backups {
    fn run(&self, action: Action, context: WorkContext) -> BoxFuture<'_, Result<WorkOutput, WorkError>> {
        async move {
            let mut output = self.perform(action, &context).await?;
            output.backups.drain(..output.backups.len().saturating_sub(WorkResult::BACKUPS_MAX));
            Ok(output)
        }
        .boxed()
    }
}

impl Backups {
    #[must_use]
    pub fn new(exporter: Arc<dyn ClusterExporter>) -> Self {
        Self { exporter: tokio::sync::Mutex::new(exporter) }
    }

    async fn perform(&self, action: Action, context: &WorkContext) -> Result<WorkOutput, WorkError> {
        match action {
            Action::BackUp { repository, copies, consistency, before, after, .. } => {
                // This also shows whether the target works, before the service is disturbed.
                let result = match find_finished(context, &repository, copies.iter().map(|it| &it.1)).await {
                    Ok(Some(output)) => Ok(output),
                    Ok(None) => back_up(context, &repository, copies, consistency, &before).await,
                    Err(error) => Err(error),
                };
                let finished = hooks::run_after(context, &after).await;
                result.and_then(|output| finished.map(|()| output))
            }
            Action::Restore { repository, copies } => {
                let mut destinations = Vec::new();
                for (copy, snapshot) in copies {
                    destinations.push(Destination {
                        snapshot,
                        dir: context.incomplete_copy_dir(copy).await?,
                        only: None,
                    });
                }
                run_in(context, &repository, Job::Restore(destinations)).await
            }
            Action::ServeRepository { place, access, expected, .. } => {
                serve(context, &Server::new(place, access, expected)).await;
                Ok(WorkOutput::default())
            }
            Action::OpenRepository { place, key, must_exist } => {
                run(context, Request { place, key, job: Job::Open { may_create: !must_exist } }).await
            }
            Action::BackUpCluster { repository, key, backup } => {
                let recent = run_in(context, &repository, Job::ListRecent).await?.backups;
                Ok(WorkOutput { recent, ..self.back_up_cluster(context, &repository, &key, backup).await? })
            }
            Action::Prune { repository, snapshots } => run_in(context, &repository, Job::Prune(snapshots)).await,
            Action::Verify { repository, share, may_repair } => {
                run_in(context, &repository, Job::Verify { share, may_repair }).await
            }
            Action::TestCommand(hook) => hooks::run_test(context, &hook).await.map(|()| WorkOutput::default()),
            Action::Send { .. }
            | Action::Receive { .. }
            | Action::Duplicate { .. }
            | Action::Adopt(_)
            | Action::RunOnHost(_)
            | Action::Reboot(_)
            | Action::Install { .. } => Err(permanent("this work does not use a repository")),
        }
    }

    async fn back_up_cluster(
        &self,
        context: &WorkContext,
        repository: &Repository,
        key: &SecretBytes,
        backup: Backup,
    ) -> Result<WorkOutput, WorkError> {
        let exporter = context.cancelled.run_until_cancelled(self.exporter.lock()).await.ok_or_else(cancelled)?;
        let dir = context.engine.data_dir().join(CLUSTER_DIR);
        // A crash may have left the directory.
        delete(dir.clone()).await;
        let result = async {
            let files = dir.join("files");
            let created = tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(&files).await;
            created.map_err(|error| permanent(format!("cannot create {}: {}", dir.display(), with_causes(&error))))?;
            context
                .cancelled
                .run_until_cancelled(exporter.export(&files, key, backup.time))
                .await
                .ok_or_else(cancelled)??;
            let reading = Reading { states: vec![dir.join("state")], ..Reading::default() };
            let job = Job::BackUp { operation: context.id.operation, dirs: vec![(files, backup)], reading };
            run_in(context, repository, job).await
        };
        let result = result.await;
        delete(dir).await;
        result
    }
}

/// Returns the result of an earlier attempt, if it has backed up all copies at the same instant.
async fn find_finished(
    context: &WorkContext,
    repository: &Repository,
    wanted: impl Iterator<Item = &Backup>,
) -> Result<Option<WorkOutput>, WorkError> {
    let found = run_in(context, repository, Job::Find(context.id.operation)).await?.backups;
    // Two backups of one copy come from different attempts.
    let only = |wanted: &Backup| {
        let mut same = found.iter().filter(|backup| backup.volume == wanted.volume && backup.replica == wanted.replica);
        same.next().filter(|_| same.next().is_none()).cloned()
    };
    let backups: Option<Vec<Backup>> = wanted.map(only).collect();
    Ok(backups.map(|backups| {
        let pause = backups.first().map(|backup| backup.pause).unwrap_or_default();
        WorkOutput { pause, backups, ..WorkOutput::default() }
    }))
}

async fn back_up(
    context: &WorkContext,
    repository: &Repository,
    copies: Vec<(CopyId, Backup)>,
    consistency: Consistency,
    before: &[Hook],
) -> Result<WorkOutput, WorkError> {
    hooks::run_before(context, before).await?;
    let (copies, backups): (Vec<CopyId>, Vec<Backup>) = copies.into_iter().unzip();
    let run = async |dirs: Vec<PathBuf>, reading| {
        let job =
            Job::BackUp { operation: context.id.operation, dirs: dirs.into_iter().zip(backups).collect(), reading };
        run_in(context, repository, job).await
    };
    context.read_for_backup(copies, consistency, run).await
}

/// Serves one stream at a time. A new stream replaces the previous one, whose client may have crashed.
async fn serve(context: &WorkContext, server: &Server) {
    let mut next = context.accept().await;
    while let Some(stream) = next {
        let mut accepted = std::pin::pin!(context.accept());
        next = tokio::select! {
            next = &mut accepted => next,
            error = server.serve(stream) => {
                tracing::debug!(error = with_causes(&error), "a client of the backup repository has disconnected");
                accepted.await
            }
        };
    }
}

async fn run_in(context: &WorkContext, repository: &Repository, job: Job) -> Result<WorkOutput, WorkError> {
    run(context, Request { place: repository.place.clone(), key: repository.master_key.clone(), job }).await
}

async fn run(context: &WorkContext, request: Request) -> Result<WorkOutput, WorkError> {
    let peer = match &request.place {
        Place::Peer(peer) => Some(context.connect(peer).await?),
        Place::Directory(_) | Place::S3(_) => None,
    };
    let on_progress = |progress| context.set_progress(progress);
    skep_backup::run(context.engine.program(), &request, peer, on_progress, context.cancelled.cancelled()).await
}

async fn delete(dir: PathBuf) {
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || remove_tree(dir)).await
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(error = with_causes(&error), "cannot delete the temporary files of a backup");
    }
}

fn cancelled() -> WorkError {
    temporary("the work was cancelled")
}
