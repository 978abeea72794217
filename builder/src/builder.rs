//! Builds a stage of a Dockerfile, step by step.
//!
//! The cache key of a step is a digest of everything that its result depends on: the previous
//! steps, the instruction after variable expansion, build arguments, and the content of copied
//! files. The cache maps keys to layers. An entry becomes invalid when its layer is deleted
//! together with the last image that contains it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::{fmt, io};

use sha2::{Digest as _, Sha256};
use skep_api::SecretBytes;
use skep_api::container::Ulimit;
use skep_engine::{EngineError, MountedLayers, NetworkMode, ResourceLimits, resolve_user};
use skep_host_files::root::{self, clean};
use skep_images::builtin::is_builtin;
use skep_images::credentials::Credentials;
use skep_images::digest::Digest;
use skep_images::dockerfile::instruction::{Draft, arguments, set_env};
use skep_images::dockerfile::parse::{self, Instruction};
use skep_images::dockerfile::words;
use skep_images::store::{ConfigBlob, HistoryEntry, Image};
use skep_images::{Platform, normalize, short};
use skep_log_drivers::Stream;
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use crate::cache::Steps;
use crate::plan::Plan;
use crate::running::args;

/// The options of a build.
#[derive(Clone, Debug, Default)]
pub struct BuildOptions {
    /// The Dockerfile's path in the context.
    pub dockerfile: String,
    pub tags: Vec<String>,
    /// Build arguments by name. `None` unsets an argument.
    pub build_args: BTreeMap<String, Option<String>>,
    pub labels: BTreeMap<String, String>,
    /// The stage to build. If empty, the last stage.
    pub target: String,
    pub no_cache: bool,
    /// The names of stages that do not use the cache.
    pub no_cache_stages: Vec<String>,
    /// If not empty, only layers of these images are used as cache.
    pub cache_from: Vec<String>,
    /// Images with an exported build cache (`--cache-from`). It is used in addition to this host's
    /// cache.
    pub caches: Vec<String>,
    /// Receives the results of the steps, for a cache export.
    pub steps: Steps,
    /// Whether to include the build cache in the image (`--cache-to type=inline`).
    pub embeds_cache: bool,
    /// Whether to pull base images even if they exist locally.
    pub pull: bool,
    /// The target platform. By default, the platform of this host.
    pub platform: Option<Platform>,
    pub network: NetworkMode,
    /// Whether steps may use the host's network (the `network.host` entitlement).
    pub allows_host_network: bool,
    /// Additional lines for `/etc/hosts`, in the form `IP name…`.
    pub hosts: Vec<String>,
    pub limits: ResourceLimits,
    pub shm_size_bytes: i64,
    pub cgroup_parent: String,
    pub ulimits: Vec<Ulimit>,
    /// The directory of the Dockerfile, if it is not in the context.
    pub dockerfile_dir: Option<PathBuf>,
    /// Named contexts (`--build-context`). They take precedence over stages and images with the
    /// same name.
    pub contexts: BTreeMap<String, NamedContext>,
    pub client: Client,
    /// Whether the output of parallel stages is sent immediately. Otherwise, it is sent in the
    /// order of the Dockerfile.
    pub at_once: bool,
}

/// An additional build context.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamedContext {
    /// A directory of files.
    Files(PathBuf),
    /// An image's name.
    Image(String),
}

/// The future returned by the methods of [`BuildSession`].
pub type SessionFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The connection to the client of a build, which provides secrets, registry credentials and SSH
/// agents.
pub trait BuildSession: Send + Sync {
    /// Returns the secret for `RUN --mount=type=secret,id=…`, or `None` if the client has none with
    /// this id.
    fn secret<'a>(&'a self, id: &'a str) -> SessionFuture<'a, Result<Option<SecretBytes>, String>>;

    /// Returns the credentials for a registry.
    fn credentials<'a>(&'a self, registry: &'a str) -> SessionFuture<'a, Credentials>;

    /// Returns whether the client provides an SSH agent for `RUN --mount=type=ssh,id=…`.
    fn has_agent<'a>(&'a self, _id: &'a str) -> SessionFuture<'a, bool> {
        Box::pin(async { false })
    }

    /// Forwards a connection from a build step to the client's SSH agent until either side closes
    /// it.
    fn connect_agent<'a>(&'a self, _id: &'a str, _connection: UnixStream) -> SessionFuture<'a, ()> {
        Box::pin(async {})
    }
}

/// The client of a build. By default, there is no connection to it, and it provides no secrets,
/// credentials or SSH agents.
#[derive(Clone, Default)]
pub struct Client(Option<Arc<dyn BuildSession>>);

impl Client {
    pub fn new(session: impl BuildSession + 'static) -> Self {
        Self(Some(Arc::new(session)))
    }

    pub(super) async fn secret(&self, id: &str) -> Result<Option<SecretBytes>, String> {
        match &self.0 {
            Some(session) => session.secret(id).await,
            None => Ok(None),
        }
    }

    pub(super) async fn has_agent(&self, id: &str) -> bool {
        match &self.0 {
            Some(session) => session.has_agent(id).await,
            None => false,
        }
    }

    pub(super) async fn connect_agent(&self, id: &str, connection: UnixStream) {
        if let Some(session) = &self.0 {
            session.connect_agent(id, connection).await;
        }
    }

    async fn credentials(&self, registry: &str) -> Credentials {
        match &self.0 {
            Some(session) => session.credentials(registry).await,
            None => Credentials::default(),
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Client" } else { "Client(none)" })
    }
}

/// A build step: one instruction of the Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The number of the step, starting at 1. The steps of all stages in the build are numbered
    /// together.
    pub number: usize,
    /// The total number of steps.
    pub of: usize,
    /// The instruction with its flags.
    pub text: String,
    /// The name of the stage. Empty if the Dockerfile has only one stage without a name.
    pub stage: String,
    /// The position of the step among the steps of its stage that can change files, starting at 1,
    /// and the number of these steps. `None` if the step cannot change files.
    pub place: Option<(usize, usize)>,
}

/// An event during a build. Steps are identified by their numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BuildOutput {
    Started(Step),
    /// The result of the step was found in the cache.
    Cached(usize),
    /// The step runs in the container with this id.
    Running(usize, String),
    /// Output of the step's command.
    Written(usize, Stream, Vec<u8>),
    /// The step is done. The string is its cache key.
    Ended(usize, String),
    Failed(usize, String),
    /// A message that does not belong to a step.
    Text(String),
    /// The id of the built image.
    Image(String),
}

impl BuildOutput {
    /// Returns the event as text in the format of Docker's classic builder.
    pub fn text(&self) -> Option<String> {
        Some(match self {
            Self::Started(step) => format!("Step {}/{} : {}\n", step.number, step.of, step.text),
            Self::Cached(_) => " ---> Using cache\n".into(),
            Self::Running(_, id) => format!(" ---> Running in {}\n", short(id)),
            Self::Written(_, stream, bytes) => {
                let text = String::from_utf8_lossy(bytes);
                // Show the standard error stream in red.
                if *stream == Stream::Stderr { format!("\x1b[91m{text}\x1b[0m") } else { text.into_owned() }
            }
            Self::Ended(_, key) => format!(" ---> {}\n", short(key)),
            Self::Text(text) => text.clone(),
            Self::Failed(..) | Self::Image(_) => return None,
        })
    }
}

/// The reason why a build failed.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error("{0}")]
    Dockerfile(String),
    #[error("The command '{command}' returned a non-zero code: {code}")]
    Command { command: String, code: i32 },
    #[error("{step} failed: {reason}")]
    Step { step: String, reason: String },
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("build cancelled: the client disconnected")]
    Cancelled,
}

/// The state of a stage after the steps built so far.
#[derive(Clone, Default)]
pub(super) struct Stage {
    pub(super) draft: Draft,
    pub(super) layers: Vec<Digest>,
    pub(super) history: Vec<HistoryEntry>,
    /// The platform of the stage's image.
    pub(super) platform: Platform,
    /// Values of the build arguments declared so far.
    pub(super) args: BTreeMap<String, String>,
    /// The cache key of the last step.
    pub(super) key: String,
}

impl Stage {
    /// Adds the layer created by a step. The layer's digest becomes part of the cache key of later
    /// steps, because running the same command again may create different files.
    pub(super) fn add_layer(&mut self, layer: Digest) {
        self.key = key(&[&self.key, &layer]);
        self.layers.push(layer);
    }
}

/// The default for the `PATH` variable.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Builds one stage.
pub(super) struct Builder {
    pub(super) plan: Arc<Plan>,
    pub(super) number: usize,
    /// The finished stages that this stage depends on.
    pub(super) done: BTreeMap<usize, Stage>,
    pub(super) output: mpsc::Sender<BuildOutput>,
    /// The number of the current step, see [`Step::number`].
    pub(super) step: usize,
    /// The number of steps of this stage so far that can change files.
    pub(super) place: usize,
}

/// Returns whether an instruction can add layers to a stage. FROM adds the layers of the base
/// image.
fn changes_files(instruction: &Instruction) -> bool {
    matches!(instruction.name.as_str(), "FROM" | "RUN" | "COPY" | "ADD" | "WORKDIR")
}

impl Builder {
    pub(super) async fn send(&self, output: BuildOutput) -> Result<(), BuildError> {
        self.output.send(output).await.map_err(|_| BuildError::Cancelled)
    }

    pub(super) async fn build(mut self) -> Result<Stage, BuildError> {
        let built = self.run_steps().await;
        if let Err(error) = &built {
            self.send(BuildOutput::Failed(self.step, error.to_string())).await?;
        }
        built
    }

    async fn run_steps(&mut self) -> Result<Stage, BuildError> {
        let plan = self.plan.clone();
        let parsed = &plan.stages[self.number];
        self.next_step(&parsed.from).await?;
        let platform = plan.platform(parsed)?;
        let mut stage = self.base(&plan.base_name(parsed)?, platform.as_ref()).await?;
        self.send(BuildOutput::Ended(self.step, stage.key.clone())).await?;
        let triggers = std::mem::take(&mut stage.draft.config.on_build);
        if !triggers.is_empty() {
            self.send(BuildOutput::Text(format!("# Executing {} build triggers\n", triggers.len()))).await?;
        }
        for trigger in triggers {
            let instruction = parse::trigger(parsed.from.line, &trigger).map_err(BuildError::Dockerfile)?;
            self.apply(&mut stage, &instruction).await?;
        }
        for instruction in &parsed.body {
            self.next_step(instruction).await?;
            self.apply(&mut stage, instruction).await?;
            self.send(BuildOutput::Ended(self.step, stage.key.clone())).await?;
        }
        Ok(stage)
    }

    async fn next_step(&mut self, instruction: &Instruction) -> Result<(), BuildError> {
        self.step += 1;
        if changes_files(instruction) {
            self.place += 1;
        }
        let of = 1 + self.plan.stages[self.number].body.iter().filter(|step| changes_files(step)).count();
        let step = Step {
            number: self.step,
            of: self.plan.steps,
            text: format!("{} {}{}", instruction.name, instruction.written_flags(), instruction.rest),
            stage: self.plan.stage_name(self.number),
            place: changes_files(instruction).then_some((self.place, of)),
        };
        self.send(BuildOutput::Started(step)).await
    }

    /// Returns the initial state of a stage whose FROM names `scratch`, another stage, or an image.
    async fn base(&self, name: &str, platform: Option<&Platform>) -> Result<Stage, BuildError> {
        let named = self.plan.options.contexts.get(name);
        if name == "scratch" || matches!(named, Some(NamedContext::Image(image)) if image == "scratch") {
            let mut draft = Draft::default();
            set_env(&mut draft.config.env, "PATH", PATH);
            let platform = platform.cloned().unwrap_or_else(Platform::own);
            return Ok(Stage { key: key(&["scratch", &platform.to_string()]), draft, platform, ..Stage::default() });
        }
        if named.is_none()
            && let Some(other) = self.plan.stage_of(name, self.number).and_then(|other| self.done.get(&other))
        {
            let mut stage = other.clone();
            stage.draft.cmd_is_own = false;
            return Ok(stage);
        }
        let image = self.image(name, platform).await?;
        let store = self.plan.engine.image_store();
        let blob: Option<ConfigBlob> =
            store.config_blob(&image.id).ok().and_then(|raw| serde_json::from_slice(&raw).ok());
        let mut draft = Draft { config: image.config.clone(), ..Draft::default() };
        if !draft.config.env.iter().any(|var| var.starts_with("PATH=")) {
            set_env(&mut draft.config.env, "PATH", PATH);
        }
        Ok(Stage {
            draft,
            layers: image.layers.clone(),
            history: blob.map(|blob| blob.history).unwrap_or_default(),
            args: BTreeMap::new(),
            platform: image.platform(),
            key: image.id.trim_start_matches("sha256:").to_owned(),
        })
    }

    pub(super) async fn image(&self, name: &str, platform: Option<&Platform>) -> Result<Image, BuildError> {
        let name = match self.plan.options.contexts.get(name) {
            Some(NamedContext::Image(image)) => image,
            Some(NamedContext::Files(_)) => {
                return Err(BuildError::Dockerfile(format!(
                    "the context {name} is a directory, which cannot be a base image: use it in COPY --from"
                )));
            }
            None => name,
        };
        let image = match self.plan.engine.image_for(name, platform) {
            Ok(image) if !self.plan.options.pull || is_builtin(name) => image,
            _ => {
                let full = normalize(name).unwrap_or_default();
                let registry = full.split('/').next().unwrap_or_default();
                let credentials = self.plan.options.client.credentials(registry).await;
                let (progress, mut messages) = mpsc::channel(64);
                let drain = async { while messages.recv().await.is_some() {} };
                let pulled = async {
                    let pulled = self.plan.engine.pull(name, platform, &credentials, &progress).await;
                    drop(progress);
                    pulled
                };
                tokio::join!(pulled, drain).0?
            }
        };
        self.plan.options.steps.record_material(name, &image);
        Ok(image)
    }

    /// Returns the cached result of a step, like [`Plan::cached`]. Returns `None` if the user has
    /// disabled the cache for this stage.
    pub(super) fn cached(&self, key: &str) -> Option<Option<Digest>> {
        let name = self.plan.stages[self.number].name.as_deref().unwrap_or_default();
        let ignores = self.plan.options.no_cache_stages.iter().any(|stage| stage.eq_ignore_ascii_case(name));
        if ignores { None } else { self.plan.cached(key) }
    }

    /// Returns the value of a variable. ENV takes precedence over ARG.
    pub(super) fn lookup(stage: &Stage, name: &str) -> Option<String> {
        let env =
            stage.draft.config.env.iter().find_map(|var| var.strip_prefix(name)?.strip_prefix('=').map(str::to_owned));
        env.or_else(|| stage.args.get(name).cloned())
    }

    async fn apply(&self, stage: &mut Stage, instruction: &Instruction) -> Result<(), BuildError> {
        let before = stage.clone();
        let lookup = |name: &str| Self::lookup(&before, name);
        if let Some(applied) = stage.draft.apply(instruction, self.plan.escape, &lookup) {
            applied.map_err(BuildError::Dockerfile)?;
            let state = serde_json::to_string(&stage.draft.config).unwrap_or_default();
            stage.key = key(&[&before.key, &instruction.name, &state]);
            if self.cached(&stage.key).is_some() {
                self.send(BuildOutput::Cached(self.step)).await?;
            } else {
                self.plan.store_result(&stage.key, None)?;
            }
            self.add_history(stage, instruction, true);
            return Ok(());
        }
        let expand = |word: &str| words::expand(word, self.plan.escape, &lookup).map_err(BuildError::Dockerfile);
        match instruction.name.as_str() {
            "ARG" => {
                self.arg(stage, instruction, &lookup)?;
                self.add_history(stage, instruction, true);
                Ok(())
            }
            "WORKDIR" => {
                let wanted = expand(&instruction.rest)?;
                self.workdir(stage, instruction, &wanted).await
            }
            "RUN" => self.run_command(stage, instruction).await,
            "COPY" | "ADD" => {
                let words = arguments(&instruction.rest, self.plan.escape);
                let words = words.iter().map(|word| expand(word)).collect::<Result<Vec<_>, _>>()?;
                self.copy(stage, instruction, &words).await
            }
            other => Err(BuildError::Dockerfile(format!("{other} is not allowed here"))),
        }
    }

    fn arg(
        &self,
        stage: &mut Stage,
        instruction: &Instruction,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), BuildError> {
        for word in words::split(&instruction.rest, self.plan.escape) {
            let (name, value) = self.plan.arg(&word, lookup).map_err(BuildError::Dockerfile)?;
            if let Some(value) = value.or_else(|| self.plan.globals.get(&name).cloned()) {
                stage.args.insert(name, value);
            }
        }
        Ok(())
    }

    async fn workdir(&self, stage: &mut Stage, instruction: &Instruction, wanted: &str) -> Result<(), BuildError> {
        let current = if stage.draft.config.working_dir.is_empty() { "/" } else { &stage.draft.config.working_dir };
        let dir = format!("/{}", clean(&absolute(current, wanted)).display());
        stage.draft.config.working_dir.clone_from(&dir);
        let user = stage.draft.config.user.clone();
        stage.key = key(&[&stage.key, "WORKDIR", &dir, &user]);
        let failed = |error: io::Error| BuildError::Step { step: format!("WORKDIR {dir}"), reason: error.to_string() };
        let store = self.plan.engine.image_store();
        if let Some(layer) = self.cached(&stage.key) {
            self.send(BuildOutput::Cached(self.step)).await?;
            self.add_history(stage, instruction, layer.is_none());
            layer.into_iter().for_each(|layer| stage.add_layer(layer));
            return Ok(());
        }
        let mounted = MountedLayers::new(&self.plan.engine, &stage.layers).map_err(failed)?;
        let exists = root::open_in_root(&mounted.root(), &clean(&dir)).is_ok();
        if exists {
            self.add_history(stage, instruction, true);
            return self.plan.store_result(&stage.key, None);
        }
        // Like with BuildKit, the directory belongs to the current USER.
        let owner = resolve_user(&mounted.root(), &user, &[]).map_err(|error| failed(io::Error::other(error)))?;
        root::ensure_dir(&mounted.root(), &clean(&dir), Some((owner.uid, owner.gid))).map_err(failed)?;
        let layer = mounted.seal(store).map_err(failed)?;
        self.plan.store_result(&stage.key, Some(&layer))?;
        stage.add_layer(layer);
        self.add_history(stage, instruction, false);
        Ok(())
    }

    /// Adds a step to the image's history.
    pub(super) fn add_history(&self, stage: &mut Stage, instruction: &Instruction, empty_layer: bool) {
        let text = match instruction.name.as_str() {
            "RUN" => {
                // Clients parse this format: the number of build arguments, the arguments, then the
                // command.
                let args: Vec<String> = args(stage).collect();
                let prefix =
                    if args.is_empty() { String::new() } else { format!("|{} {} ", args.len(), args.join(" ")) };
                prefix + &stage.draft.command(&instruction.rest).join(" ")
            }
            name => format!("/bin/sh -c #(nop)  {name} {}{}", instruction.written_flags(), instruction.rest),
        };
        stage.history.push(HistoryEntry {
            created: Some(self.plan.time().to_string()),
            created_by: text,
            empty_layer,
            ..HistoryEntry::default()
        });
    }
}

/// Resolves a path relative to the absolute path `base`.
pub(super) fn absolute(base: &str, path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("{}/{path}", base.trim_end_matches('/')) }
}

/// Returns a cache key for the combination of `parts`.
pub(super) fn key(parts: &[&str]) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hex::encode(hash.finalize())
}
