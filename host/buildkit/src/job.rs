//! A single build by a BuildKit client.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skep_builder::{
    BuildClient, BuildError, BuildRecord, BuildRights, ContextSources, MAIN_CONTEXT, NamedContext, RootRights,
    build_for, remote,
};
use skep_buildkit_protocol::SolveRequest;
use skep_buildkit_protocol::upload::BytesMessage;
use skep_buildkit_protocol::upload::upload_client::UploadClient;
use skep_images::store::Image;
use skep_model::with_causes;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::BuildKit;
use super::caches::CacheSettings;
use super::directories::{CachedDirectory, ContextCache};
use super::files::{self, FileSelection};
use super::progress::{BuildProgress, InternalStep};
use super::provenance::Provenance;
use super::request::{self, BuildRequest, ContextSource};
use super::session::{Session, Sessions};
use crate::context_dir::ContextDir;
use crate::request::allows_host_network;

/// How long a request for the progress of a build waits until the build starts.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the progress of a finished build remains available.
const KEEP_FINISHED_FOR: Duration = Duration::from_secs(10);
/// The maximum number of builds, including recently finished ones. Further builds are rejected.
const JOBS_MAX: usize = 1000;
const QUEUED_EVENTS_MAX: usize = 256;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The file with patterns of files to exclude from the build context.
const IGNORE_FILE: &str = ".dockerignore";
/// The temporary directories for the main context, the Dockerfile and `.dockerignore`.
const CONTEXT_DIR: &str = "context";
const DOCKERFILE_DIR: &str = "dockerfile";
const IGNORE_DIR: &str = "ignore";

/// The result that a client returned through the gateway API: the name of an image, or nothing.
pub(super) type GatewayResult = Result<Option<String>, Status>;

/// The result of a build: one image per platform, and its provenance.
#[derive(Clone, Default)]
pub(super) struct BuildResult {
    pub(super) images: Vec<Image>,
    pub(super) provenance: Option<Provenance>,
    /// Keeps the images from being pruned until they are exported.
    _record: BuildRecord,
}

/// The state of a running build.
pub struct BuildJob {
    name: String,
    pub(super) session: String,
    pub progress: BuildProgress,
    pub(super) returned: watch::Sender<Option<GatewayResult>>,
    /// The build context, if it was part of the HTTP request.
    uploaded_context: Option<ContextDir>,
    caches: CacheSettings,
    allows_host_network: bool,
    /// The results that this job has built so far, by name. The names are sequence numbers ("1",
    /// "2"), which clients use to refer to a result in the gateway API.
    built: Mutex<BTreeMap<String, BuildResult>>,
}

impl std::fmt::Debug for BuildJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Job").finish_non_exhaustive()
    }
}

/// All running builds, by the names that clients gave them.
#[derive(Default)]
pub(super) struct Jobs {
    known: Arc<Mutex<HashMap<String, Arc<BuildJob>>>>,
    changed: watch::Sender<()>,
}

/// A running build. Dropping this value marks the build as finished.
pub struct RunningJob {
    job: Arc<BuildJob>,
    name: String,
    known: Arc<Mutex<HashMap<String, Arc<BuildJob>>>>,
}

impl std::fmt::Debug for RunningJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RunningJob").finish_non_exhaustive()
    }
}

impl std::ops::Deref for RunningJob {
    type Target = Arc<BuildJob>;

    fn deref(&self) -> &Arc<BuildJob> {
        &self.job
    }
}

impl Drop for RunningJob {
    fn drop(&mut self) {
        self.job.built.lock().clear();
        self.job.progress.end();
        let known = self.known.clone();
        let name = std::mem::take(&mut self.name);
        tokio::spawn(async move {
            tokio::time::sleep(KEEP_FINISHED_FOR).await;
            known.lock().remove(&name);
        });
    }
}

impl Jobs {
    /// Registers a new build. `uploaded_context` is the build context, if it was part of the HTTP request.
    pub(super) fn begin(
        &self,
        request: &SolveRequest,
        uploaded_context: Option<ContextDir>,
    ) -> Result<RunningJob, Status> {
        let name = request.r#ref.as_str();
        let job = Arc::new(BuildJob {
            name: name.to_owned(),
            session: request.session.clone(),
            progress: BuildProgress::new(name),
            returned: watch::Sender::default(),
            uploaded_context,
            caches: CacheSettings::read(request)?,
            allows_host_network: allows_host_network(&request.entitlements).map_err(Status::permission_denied)?,
            built: Mutex::default(),
        });
        {
            let mut known = self.known.lock();
            if known.len() >= JOBS_MAX {
                return Err(Status::resource_exhausted(format!(
                    "the limit of {JOBS_MAX} concurrent builds is reached: try again later"
                )));
            }
            if known.contains_key(name) {
                return Err(Status::already_exists(format!("build {name} is already running")));
            }
            known.insert(name.to_owned(), job.clone());
        }
        self.changed.send_replace(());
        Ok(RunningJob { job, name: name.to_owned(), known: self.known.clone() })
    }

    /// Returns a build. Waits for it if it has not started yet.
    pub(super) async fn get(&self, name: &str) -> Result<Arc<BuildJob>, Status> {
        let mut changed = self.changed.subscribe();
        let registered = async {
            loop {
                if let Some(job) = self.known.lock().get(name) {
                    return job.clone();
                }
                if changed.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let timed_out = |_| Status::not_found(format!("no such build: {name}"));
        tokio::time::timeout(START_TIMEOUT, registered).await.map_err(timed_out)
    }
}

impl BuildJob {
    /// Returns the result with the given name.
    pub(super) fn built(&self, name: &str) -> BuildResult {
        self.built.lock().get(name).cloned().unwrap_or_default()
    }

    /// Runs a build with the given frontend attributes. Returns the name of its result.
    pub(super) async fn build(
        self: &Arc<Self>,
        kit: &BuildKit,
        attributes: &HashMap<String, String>,
    ) -> Result<String, Status> {
        let mut sources = None;
        loop {
            if let Some(name) = self.try_build(kit, attributes, &mut sources).await? {
                return Ok(name);
            }
        }
    }

    /// Runs a build with the files in `sources`, which the first attempt predicts. If the builder needs another source,
    /// adds it and returns `None`.
    async fn try_build(
        self: &Arc<Self>,
        BuildKit { engine, sessions, directories, .. }: &BuildKit,
        attributes: &HashMap<String, String>,
        sources: &mut Option<ContextSources>,
    ) -> Result<Option<String>, Status> {
        let mut requested = request::read(attributes)?;
        let platforms = std::mem::take(&mut requested.platforms);
        let mut provenance = Provenance::read(attributes, &self.name)?;
        let session = sessions.get(&self.session).await?;
        let dir = ContextDir::new(engine)
            .map_err(|error| Status::internal(format!("cannot create a build context: {error}")))?;
        let mut fetcher = ContextFetcher {
            job: self,
            sessions,
            directories,
            session: &session,
            dir: dir.path(),
            keep_git_dir: remote::keep_git_dir(&requested.options.build_args),
            cached: Vec::new(),
        };
        let (root, mut options) = fetcher.all(requested, sources).await?;
        let cached = std::mem::take(&mut fetcher.cached);
        options.client = BuildClient::new(session.clone());
        options.allows_host_network = self.allows_host_network;
        options.embeds_cache = self.caches.inline;
        options.caches = self.caches.fetch(engine, &session, &self.progress).await;
        let steps = options.steps.clone();
        // The export of the cache also needs the layers of earlier stages, which are in no image.
        let _layers_in_use = engine.images().protect_new_layers().await;
        let (output, mut events) = mpsc::channel(QUEUED_EVENTS_MAX);
        let building_engine = engine.clone();
        // The build is cancelled and its containers are removed when nobody waits for the result.
        let building = AbortOnDropHandle::new(tokio::spawn(async move {
            // `BuildKit::begin` and `BuildKit::serve` only admit root.
            let rights = BuildRights::Root(RootRights);
            let built = tokio::select! {
                built = build_for(&building_engine, &rights, &platforms, &root, &options, &output) => built,
                () = building_engine.budgets().await_scarcity() => Err(BuildError::DiskFull),
            };
            drop((dir, cached));
            built
        }));
        while let Some(output) = events.recv().await {
            self.progress.record(output);
        }
        let built = building.await.map_err(|error| Status::internal(error.to_string()))?;
        if let (Err(BuildError::MissingSource { context, pattern }), Some(sources)) = (&built, sources)
            && sources.add(context, pattern)
        {
            return Ok(None);
        }
        let images = built.map_err(|error| status(&error))?;
        self.caches.export(engine, &session, &self.progress, &steps).await?;
        if let Some(provenance) = &mut provenance {
            provenance.end(steps.clone());
        }
        let mut built = self.built.lock();
        let name = format!("{}", built.len() + 1);
        built.insert(name.clone(), BuildResult { images, provenance, _record: steps });
        Ok(Some(name))
    }
}

fn status(error: &BuildError) -> Status {
    Status::unknown(match error {
        BuildError::Command { command, code } => {
            format!("process \"{command}\" did not complete successfully: exit code: {code}")
        }
        other => with_causes(other),
    })
}

/// Returns [`FileSelection::paths`] for a context.
fn paths_to_fetch(sources: Option<&ContextSources>, context: &str) -> Vec<String> {
    let Some(sources) = sources.filter(|sources| !sources.covers(context, ".")) else { return Vec::new() };
    let mut paths = vec![IGNORE_FILE.to_owned()];
    for pattern in sources.of(context) {
        // The client would take a leading `!` for a negation.
        let pattern = pattern.to_string_lossy();
        paths.push(pattern.strip_prefix('!').map_or_else(|| pattern.to_string(), |rest| format!("[!]{rest}")));
    }
    paths
}

/// Fetches the Dockerfile and the build contexts.
struct ContextFetcher<'a> {
    job: &'a BuildJob,
    sessions: &'a Sessions,
    directories: &'a ContextCache,
    session: &'a Session,
    /// A directory that is deleted after the build.
    dir: &'a Path,
    /// Whether to keep the `.git` directories of repositories.
    keep_git_dir: bool,
    /// Cached directories that are locked for this build.
    cached: Vec<CachedDirectory>,
}

impl ContextFetcher<'_> {
    /// Fetches the Dockerfile and all contexts. Returns the path of the main context, and the build
    /// options.
    async fn all(
        &mut self,
        mut requested: BuildRequest,
        sources: &mut Option<ContextSources>,
    ) -> Result<(PathBuf, skep_builder::BuildOptions), Status> {
        let mut options = std::mem::take(&mut requested.options);
        if let Some(uploaded_context) = &self.job.uploaded_context {
            skep_builder::check_dockerfile(uploaded_context.path(), &options.dockerfile)
                .map_err(|error| status(&error))?;
            return Ok((uploaded_context.path().to_owned(), options));
        }
        if let Some(dir) = &requested.dockerfile_dir {
            let source = ContextSource::Dir { name: dir.clone(), session: None };
            let step = format!("[internal] load build definition from {}", requested.filename);
            let selection = vec![requested.filename.clone(), format!("{}{IGNORE_FILE}", requested.filename)];
            options.dockerfile_dir = Some(self.fetch(&source, DOCKERFILE_DIR, &step, selection, Vec::new()).await?);
        }
        let mut excluded = Vec::new();
        if let (ContextSource::Dir { .. }, Some(dir)) = (&requested.context, &options.dockerfile_dir) {
            excluded = self.excluded(&requested, dir).await?;
            if sources.is_none() && requested.subdir.is_empty() {
                *sources = Some(skep_builder::predict_sources(dir, &options).map_err(|error| status(&error))?);
            }
        }
        options.sent_sources.clone_from(sources);
        let paths = paths_to_fetch(sources.as_ref(), MAIN_CONTEXT);
        let mut root =
            self.fetch(&requested.context, CONTEXT_DIR, "[internal] load build context", paths, excluded).await?;
        if !requested.subdir.is_empty() {
            let sub = root.join(requested.subdir.trim_start_matches('/')).canonicalize();
            let inside = sub.ok().filter(|sub| root.canonicalize().is_ok_and(|root| sub.starts_with(root)));
            root = inside.ok_or_else(|| {
                Status::invalid_argument(format!("the build context has no directory {}", requested.subdir))
            })?;
        }
        for (number, (name, source)) in requested.named.iter().enumerate() {
            let context = match source {
                ContextSource::Image(image) => NamedContext::Image(image.clone()),
                source => {
                    let step = format!("[context {name}] load from client");
                    let paths = paths_to_fetch(sources.as_ref(), name);
                    let ignore_step = format!("[context {name}] load .dockerignore");
                    let excluded = self.ignored_in(source, &ignore_step).await?;
                    let dir = self.fetch(source, &format!("named-{number}"), &step, paths, excluded).await?;
                    NamedContext::Files(dir)
                }
            };
            options.contexts.insert(name.clone(), context);
        }
        let dockerfile_dir = options.dockerfile_dir.as_deref().unwrap_or(&root);
        skep_builder::check_dockerfile(dockerfile_dir, &options.dockerfile).map_err(|error| status(&error))?;
        Ok((root, options))
    }

    /// Returns the patterns of files that the client need not send.
    async fn excluded(&mut self, requested: &BuildRequest, dockerfile_dir: &Path) -> Result<Vec<String>, Status> {
        let own = format!("{}{IGNORE_FILE}", requested.filename);
        if let Ok(patterns) = skep_builder::ignored_patterns(dockerfile_dir, &own) {
            return Ok(patterns);
        }
        self.ignored_in(&requested.context, "[internal] load .dockerignore").await
    }

    /// Returns the patterns in the `.dockerignore` of a context that is a directory of the client.
    async fn ignored_in(&mut self, context: &ContextSource, step: &str) -> Result<Vec<String>, Status> {
        if !matches!(context, ContextSource::Dir { .. }) {
            return Ok(Vec::new());
        }
        let dir = self.fetch(context, IGNORE_DIR, step, vec![IGNORE_FILE.into()], Vec::new()).await?;
        // A missing `.dockerignore` excludes nothing.
        Ok(skep_builder::ignored_patterns(&dir, IGNORE_FILE).unwrap_or_default())
    }

    async fn fetch(
        &mut self,
        source: &ContextSource,
        into: &str,
        step: &str,
        paths: Vec<String>,
        excluded: Vec<String>,
    ) -> Result<PathBuf, Status> {
        let own = self.job.progress.begin(step);
        let dir = self.target_dir(source, into, ![DOCKERFILE_DIR, IGNORE_DIR].contains(&into));
        let fetched = match std::fs::create_dir_all(&dir) {
            Ok(()) => self.fetch_into(source, &dir, own, paths, excluded).await,
            Err(error) => Err(Status::internal(format!("{}: {error}", dir.display()))),
        };
        if fetched.is_err() {
            // Delete the files of the failed transfer, because they may have filled the disk.
            let partial = dir.clone();
            drop(tokio::task::spawn_blocking(move || skep_host_files::removal::remove_tree(partial)).await);
        }
        self.job.progress.finish(own, fetched.as_ref().err().map(Status::message));
        fetched
    }

    /// Returns the directory for fetched files. The contexts in directories of the client are cached.
    fn target_dir(&mut self, source: &ContextSource, into: &str, is_context: bool) -> PathBuf {
        let cached = match source {
            ContextSource::Dir { name, .. } if is_context => self.directories.take(&self.session.shared_key, name),
            _ => None,
        };
        let path = cached.as_ref().map_or_else(|| self.dir.join(into), |cached| cached.path().to_owned());
        self.cached.extend(cached);
        path
    }

    async fn fetch_into(
        &mut self,
        source: &ContextSource,
        dir: &Path,
        step: InternalStep,
        paths: Vec<String>,
        excluded: Vec<String>,
    ) -> Result<PathBuf, Status> {
        match source {
            ContextSource::Dir { name, session } => {
                let other = match session {
                    Some(id) => Some(self.sessions.get(id).await?),
                    None => None,
                };
                let session = other.as_ref().unwrap_or(self.session);
                let bytes = Arc::new(AtomicU64::new(0));
                let selection = FileSelection { dir: name, paths, excluded };
                let receiving = files::receive(session, selection, dir, bytes.clone());
                let line = format!("transferring {name}:");
                self.report_transfer(step, &line, &bytes, receiving).await.map(|()| dir.to_owned())
            }
            ContextSource::Upload(path) => {
                let bytes = Arc::new(AtomicU64::new(0));
                self.report_transfer(
                    step,
                    "transferring context:",
                    &bytes,
                    upload(self.session, path, dir, bytes.clone()),
                )
                .await
                .map(|()| dir.to_owned())
            }
            ContextSource::Url(url) => {
                let fetched =
                    remote::fetch(RootRights, url, self.keep_git_dir, dir).await.map_err(Status::invalid_argument)?;
                Ok(fetched.root)
            }
            ContextSource::Image(image) => {
                Err(Status::invalid_argument(format!("cannot use image {image} as a directory")))
            }
        }
    }

    /// Reports the number of received bytes while `incoming` runs.
    async fn report_transfer<T>(
        &self,
        step: InternalStep,
        line: &str,
        bytes: &AtomicU64,
        incoming: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::pin!(incoming);
        let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
        loop {
            tokio::select! {
                result = &mut incoming => {
                    self.job.progress.update(step, line, bytes.load(Ordering::Relaxed), true);
                    return result;
                }
                _ = interval.tick() => self.job.progress.update(step, line, bytes.load(Ordering::Relaxed), false),
            }
        }
    }
}

/// Unpacks a build context that the client read from its standard input.
async fn upload(session: &Session, path: &str, into: &Path, bytes: Arc<AtomicU64>) -> Result<(), Status> {
    let mut request = tonic::Request::new(tokio_stream::pending::<BytesMessage>());
    let value =
        |text: &str| text.parse().map_err(|_| Status::invalid_argument(format!("invalid upload path {text:?}")));
    request.metadata_mut().insert("urlpath", value(path)?);
    request.metadata_mut().insert("urlhost", value("buildkit-session")?);
    let (channel, origin) = session.channel();
    let mut chunks = UploadClient::with_origin(channel, origin).pull(request).await?.into_inner();
    let (reader, mut writer) = tokio::io::duplex(1 << 20);
    let dir = into.to_owned();
    let unpacking = tokio::task::spawn_blocking(move || {
        skep_builder::unpack_context(tokio_util::io::SyncIoBridge::new(reader), &dir)
    });
    let feeding = async {
        while let Some(chunk) = chunks.message().await? {
            bytes.fetch_add(chunk.data.len() as u64, Ordering::Relaxed);
            // The unpacking task reports errors in the archive. Data after the end of the archive
            // is ignored.
            if tokio::io::AsyncWriteExt::write_all(&mut writer, &chunk.data).await.is_err() {
                break;
            }
        }
        drop(writer);
        Ok::<_, Status>(())
    };
    feeding.await?;
    let unpacked = unpacking.await.map_err(|error| Status::internal(error.to_string()))?;
    unpacked
        .map_err(|error| Status::invalid_argument(format!("cannot read the build context: {}", with_causes(&error))))
}
