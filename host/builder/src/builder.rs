//! Builds a stage of a Dockerfile, step by step.
//!
//! The cache key of a step is a digest of everything that its result depends on: the previous
//! steps, the instruction after variable expansion, build arguments, and the content of copied
//! files. The cache maps keys to layers. An entry becomes invalid when its layer is deleted
//! together with the last image that contains it.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use skep_dockerfile::instruction::{ImageConfigBuilder, arguments, set_env};
use skep_dockerfile::parse::{self, Instruction};
use skep_dockerfile::words;
use skep_engine::{MountedLayers, resolve_user};
use skep_host_files::root::{self, clean};
use skep_images::builtin::is_builtin;
use skep_images::credentials::RegistryAccess;
use skep_images::digest::Digest;
use skep_images::store::{BaseImage, ConfigBlob, HistoryEntry, Image};
use skep_images::{Platform, Recipient, normalize};
use tokio::sync::{mpsc, watch};

use crate::cache::cache_key;
use crate::error::BuildError;
use crate::events::{BuildEvent, BuildStep};
use crate::options::NamedContext;
use crate::plan::BuildPlan;
use crate::stage_state::{StageState, absolute, args};

/// The default for the `PATH` variable.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Builds one stage.
pub(super) struct StageBuilder {
    pub(super) plan: Arc<BuildPlan>,
    pub(super) number: usize,
    /// The finished stages that this stage depends on.
    pub(super) finished: BTreeMap<usize, StageState>,
    pub(super) output: mpsc::Sender<BuildEvent>,
    /// The number of the last stage whose output reaches the client. The output of later stages
    /// waits in a queue.
    pub(super) shown_stage: watch::Receiver<usize>,
    /// The number of the current step, see [`BuildStep::number`].
    pub(super) step: usize,
    /// Counts this stage's steps so far. Only steps that can change files are counted.
    pub(super) position: usize,
}

/// Returns whether an instruction can add layers to a stage. FROM adds the layers of the base
/// image.
fn changes_files(instruction: &Instruction) -> bool {
    matches!(instruction.name.as_str(), "FROM" | "RUN" | "COPY" | "ADD" | "WORKDIR")
}

impl StageBuilder {
    pub(super) async fn send(&self, output: BuildEvent) -> Result<(), BuildError> {
        self.output.send(output).await.map_err(|_| BuildError::Cancelled)
    }

    pub(super) async fn build(mut self) -> Result<StageState, BuildError> {
        let built = self.run_steps().await;
        if let Err(error) = &built
            && !matches!(error, BuildError::MissingSource { .. })
        {
            self.send(BuildEvent::Failed(self.step, error.to_string())).await?;
        }
        built
    }

    async fn run_steps(&mut self) -> Result<StageState, BuildError> {
        let plan = self.plan.clone();
        let parsed = &plan.stages[self.number];
        self.next_step(&parsed.from).await?;
        let platform = plan.platform(parsed)?;
        let mut stage = self.base(&plan.base_name(parsed)?, platform.as_ref()).await?;
        self.send(BuildEvent::Ended(self.step, stage.key.clone())).await?;
        let triggers = std::mem::take(&mut stage.config_builder.config.on_build);
        if !triggers.is_empty() {
            self.send(BuildEvent::Text(format!("# Executing {} build triggers\n", triggers.len()))).await?;
        }
        for trigger in triggers {
            let instruction = parse::trigger(parsed.from.line, &trigger).map_err(BuildError::Dockerfile)?;
            self.apply(&mut stage, &instruction).await?;
        }
        for instruction in &parsed.body {
            self.next_step(instruction).await?;
            self.apply(&mut stage, instruction).await?;
            self.send(BuildEvent::Ended(self.step, stage.key.clone())).await?;
        }
        Ok(stage)
    }

    async fn next_step(&mut self, instruction: &Instruction) -> Result<(), BuildError> {
        self.step += 1;
        if changes_files(instruction) {
            self.position += 1;
        }
        let count = 1 + self.plan.stages[self.number].body.iter().filter(|step| changes_files(step)).count();
        let step = BuildStep {
            number: self.step,
            total: self.plan.steps,
            text: format!("{} {}{}", instruction.name, instruction.format_flags(), instruction.rest),
            stage: self.plan.stage_name(self.number),
            position: changes_files(instruction).then_some((self.position, count)),
        };
        self.send(BuildEvent::Started(step)).await
    }

    /// Returns the initial state of a stage whose FROM names `scratch`, another stage, or an image.
    async fn base(&self, name: &str, platform: Option<&Platform>) -> Result<StageState, BuildError> {
        let named = self.plan.options.context(name);
        if name == "scratch" || matches!(named, Some(NamedContext::Image(image)) if image == "scratch") {
            let mut config_builder = ImageConfigBuilder::default();
            set_env(&mut config_builder.config.env, "PATH", PATH);
            let platform = platform.cloned().unwrap_or_else(Platform::host);
            return Ok(StageState {
                key: cache_key(&["scratch", &platform.to_string()]),
                config_builder,
                platform,
                ..StageState::default()
            });
        }
        if named.is_none()
            && let Some(other) = self.plan.find_stage(name, self.number).and_then(|other| self.finished.get(&other))
        {
            let mut stage = other.clone();
            stage.config_builder.is_cmd_set = false;
            return Ok(stage);
        }
        let image = self.image(name, platform).await?;
        let store = self.plan.engine.images().store();
        let blob: Option<ConfigBlob> =
            store.config_blob(&image.id).ok().and_then(|raw| serde_json::from_slice(&raw).ok());
        let mut config_builder = ImageConfigBuilder { config: image.config.clone(), ..ImageConfigBuilder::default() };
        if !config_builder.config.env.iter().any(|var| var.starts_with("PATH=")) {
            set_env(&mut config_builder.config.env, "PATH", PATH);
        }
        let name = if let Some(NamedContext::Image(other)) = named { other } else { name };
        Ok(StageState {
            config_builder,
            base: (!name.contains('@') && is_from_registry(name, &image))
                .then(|| BaseImage { tag: skep_images::with_default_tag(name), id: image.id.clone() }),
            layers: image.layers.clone(),
            history: blob.map(|blob| blob.history).unwrap_or_default(),
            args: BTreeMap::new(),
            platform: image.platform(),
            key: image.id.trim_start_matches("sha256:").to_owned(),
        })
    }

    pub(super) async fn image(&self, name: &str, platform: Option<&Platform>) -> Result<Image, BuildError> {
        let name = match self.plan.options.context(name) {
            Some(NamedContext::Image(image)) => image,
            Some(NamedContext::Files(_)) => {
                return Err(BuildError::Dockerfile(format!(
                    "the context {name} is a directory, which cannot be a base image: use it in COPY --from"
                )));
            }
            None => name,
        };
        // An admin's base image stays, as with Docker.
        let rights = &self.plan.rights;
        let recipient = if rights.is_confined() { rights.recipient(&self.plan.options) } else { Recipient::default() };
        let image = match self.plan.local_image(name, platform) {
            // An ID names the result of another build, which no registry has.
            Some(image) if is_builtin(name) || image.id.as_str() == name => image,
            // A stranger may have published an image under the name of one that was made here.
            Some(image) if self.plan.options.is_for_application && !is_from_registry(name, &image) => image,
            Some(_) if self.plan.options.pull => self.pull(recipient, name, platform).await?,
            // Another node may have a newer base, and have built the running release on it.
            Some(image) if self.plan.options.has_deployed_other_base(name, &image) => {
                match self.plan.patched_base(name, platform) {
                    Some(deployed) => deployed,
                    None => self.pull(recipient, name, platform).await.unwrap_or(image),
                }
            }
            Some(image) => image,
            None => self.pull(recipient, name, platform).await?,
        };
        self.plan.options.steps.lease(&self.plan.engine, &image.id);
        self.plan.options.steps.record_material(name, &image);
        Ok(image)
    }

    async fn pull(&self, recipient: Recipient, name: &str, platform: Option<&Platform>) -> Result<Image, BuildError> {
        let full = normalize(name).unwrap_or_default();
        let registry = full.split('/').next().unwrap_or_default();
        let credentials = self.plan.options.client.credentials(registry).await;
        let access = RegistryAccess { credentials, rules: self.plan.rights.address_rules() };
        let (progress, mut messages) = mpsc::channel(64);
        let drain = async { while messages.recv().await.is_some() {} };
        let pulled = async {
            let pulled = self.plan.engine.images().pull(recipient, name, platform, &access, &progress).await;
            drop(progress);
            pulled
        };
        let image = tokio::join!(pulled, drain).0?;
        self.plan.remember_pull(name, platform, &image)?;
        Ok(image)
    }

    /// Returns the cached result of a step, like [`BuildPlan::cached`]. Returns `None` if the user has
    /// disabled the cache for this stage.
    pub(super) fn cached(&self, key: &str) -> Option<Option<Digest>> {
        if self.ignores_cache() { None } else { self.plan.cached(key) }
    }

    pub(super) fn ignores_cache(&self) -> bool {
        let name = self.plan.stages[self.number].name.as_deref().unwrap_or_default();
        let options = &self.plan.options;
        options.no_cache || options.no_cache_stages.iter().any(|stage| stage.eq_ignore_ascii_case(name))
    }

    /// Returns the value of a variable. ENV takes precedence over ARG.
    pub(super) fn lookup(stage: &StageState, name: &str) -> Option<String> {
        let env = stage
            .config_builder
            .config
            .env
            .iter()
            .find_map(|var| var.strip_prefix(name)?.strip_prefix('=').map(str::to_owned));
        env.or_else(|| stage.args.get(name).cloned())
    }

    async fn apply(&self, stage: &mut StageState, instruction: &Instruction) -> Result<(), BuildError> {
        let before = stage.clone();
        let lookup = |name: &str| Self::lookup(&before, name);
        if let Some(applied) = stage.config_builder.apply(instruction, self.plan.escape, &lookup) {
            applied.map_err(BuildError::Dockerfile)?;
            let state = serde_json::to_string(&stage.config_builder.config).unwrap_or_default();
            stage.key = cache_key(&[&before.key, &instruction.name, &state]);
            if self.cached(&stage.key).is_some() {
                self.send(BuildEvent::Cached(self.step)).await?;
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
                let requested = expand(&instruction.rest)?;
                self.workdir(stage, instruction, &requested).await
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
        stage: &mut StageState,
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

    async fn workdir(
        &self,
        stage: &mut StageState,
        instruction: &Instruction,
        requested: &str,
    ) -> Result<(), BuildError> {
        let current = if stage.config_builder.config.working_dir.is_empty() {
            "/"
        } else {
            &stage.config_builder.config.working_dir
        };
        let dir = format!("/{}", clean(&absolute(current, requested)).display());
        stage.config_builder.config.working_dir.clone_from(&dir);
        let user = stage.config_builder.config.user.clone();
        stage.key = cache_key(&[&stage.key, "WORKDIR", &dir, &user]);
        let failed = |error: io::Error| BuildError::Step { step: format!("WORKDIR {dir}"), reason: error.to_string() };
        let store = self.plan.engine.images().store();
        let _turn = self.plan.lock_step(&stage.key).await;
        if let Some(layer) = self.cached(&stage.key) {
            self.send(BuildEvent::Cached(self.step)).await?;
            self.add_history(stage, instruction, layer.is_none());
            layer.into_iter().for_each(|layer| stage.add_layer(layer));
            return Ok(());
        }
        let mounted = MountedLayers::new(self.plan.engine.images(), &stage.layers).map_err(failed)?;
        let exists = root::open_in_root(&mounted.root(), &clean(&dir)).is_ok();
        if exists {
            self.add_history(stage, instruction, true);
            return self.plan.store_result(&stage.key, None);
        }
        // As in BuildKit, a new WORKDIR directory belongs to the current USER.
        let owner = resolve_user(&mounted.root(), &user, &[]).map_err(|error| failed(io::Error::other(error)))?;
        root::ensure_dir(&mounted.root(), &clean(&dir), Some((owner.uid, owner.gid))).map_err(failed)?;
        let layer = mounted.commit(store, self.plan.rights.recipient(&self.plan.options)).map_err(failed)?;
        self.plan.store_result(&stage.key, Some(&layer))?;
        stage.add_layer(layer);
        self.add_history(stage, instruction, false);
        Ok(())
    }

    /// Adds a step to the image's history.
    pub(super) fn add_history(&self, stage: &mut StageState, instruction: &Instruction, empty_layer: bool) {
        let text = match instruction.name.as_str() {
            "RUN" => {
                // Clients parse the history entry of RUN in this format: the number of build
                // arguments, the arguments, then the command.
                let args: Vec<String> = args(stage).collect();
                let prefix =
                    if args.is_empty() { String::new() } else { format!("|{} {} ", args.len(), args.join(" ")) };
                prefix + &stage.config_builder.command(&instruction.rest).join(" ")
            }
            name => format!("/bin/sh -c #(nop)  {name} {}{}", instruction.format_flags(), instruction.rest),
        };
        stage.history.push(HistoryEntry {
            created: Some(self.plan.time().to_string()),
            created_by: text,
            empty_layer,
            ..HistoryEntry::default()
        });
    }
}

/// Returns whether the repository of `name` is known to have `image`.
fn is_from_registry(name: &str, image: &Image) -> bool {
    image.published_in(&skep_images::repository(name)).next().is_some()
}
