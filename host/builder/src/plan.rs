//! The plan of a build: the stages that are needed, their dependencies, and the global arguments.
//! Also reads and writes the cache entries of the build, and stores the resulting image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use skep_dockerfile::parse::{self, Dockerfile, Instruction};
use skep_dockerfile::words;
use skep_engine::Engine;
use skep_images::Platform;
use skep_images::digest::Digest;
use skep_images::keyed_mutex::KeyGuard;
use skep_images::store::{ConfigBlob, Image, RootFs, StepLayer};
use skep_model::Timestamp;

use crate::cache::{self, UsedCacheMounts, cache_key};
use crate::context::SourceTree;
use crate::error::BuildError;
use crate::options::{BuildOptions, NamedContext, PROXY_ARGS};
use crate::rights::BuildRights;
use crate::run_flags;
use crate::stage_state::StageState;
use crate::stages::{self, ParsedStage};

/// A Dockerfile, together with everything that is needed to build it.
pub(super) struct BuildPlan {
    pub(super) engine: Arc<Engine>,
    pub(super) rights: BuildRights,
    pub(super) options: BuildOptions,
    pub(super) context: SourceTree,
    /// The only layers to use as cache. `None` allows all layers.
    pub(super) allowed_layers: Option<BTreeSet<Digest>>,
    /// The build cache imported from images: layers by the cache keys of their steps.
    pub(super) imported_steps: BTreeMap<String, StepLayer>,
    pub(super) escape: char,
    /// The ARG instructions before the first FROM.
    global_args: Vec<Instruction>,
    /// The values of the global arguments, including predefined ones such as `TARGETPLATFORM`.
    pub(super) globals: BTreeMap<String, String>,
    /// The time from `SOURCE_DATE_EPOCH`, to record in the image instead of the current time.
    epoch: Option<Timestamp>,
    pub(super) stages: Vec<ParsedStage>,
    /// The numbers of the stages to build: the target stage, and all stages that it depends on.
    pub(super) needed: BTreeSet<usize>,
    /// The total number of steps in the needed stages.
    pub(super) steps: usize,
    pub(super) cache_mounts: UsedCacheMounts,
}

/// Returns the predefined platform arguments, such as `BUILDPLATFORM` and `TARGETPLATFORM`.
fn platform_args(target: &Platform) -> BTreeMap<String, String> {
    let parts = |of: &str, platform: &Platform| {
        [
            (format!("{of}PLATFORM"), platform.to_string()),
            (format!("{of}OS"), platform.os.clone()),
            (format!("{of}ARCH"), platform.architecture.clone()),
            (format!("{of}VARIANT"), platform.variant.clone()),
        ]
    };
    parts("BUILD", &Platform::host()).into_iter().chain(parts("TARGET", target)).collect()
}

/// Returns whether a build argument can be used without an ARG instruction.
fn is_predefined(name: &str) -> bool {
    let is_proxy = PROXY_ARGS.iter().any(|proxy| proxy.eq_ignore_ascii_case(name));
    is_proxy || name.starts_with("BUILDKIT_") || name == "SOURCE_DATE_EPOCH"
}

fn layers_of(engine: &Engine, images: &[String]) -> BTreeSet<Digest> {
    images.iter().filter_map(|name| engine.images().get(name).ok()).flat_map(|image| image.layers).collect()
}

impl BuildPlan {
    pub(super) fn new(
        engine: Arc<Engine>,
        rights: BuildRights,
        options: BuildOptions,
        context: SourceTree,
        file: Dockerfile,
    ) -> Result<Self, String> {
        if let Some(image) = options.build_args.get("BUILDKIT_SYNTAX").cloned().flatten() {
            parse::require_frontend(&image)?;
        }
        rights.check_options(&options)?;
        let readable = |names: &[String]| Vec::from_iter(names.iter().filter_map(|name| rights.find_image(name)));
        let cache_from = readable(&options.cache_from);
        let allowed_layers = (!options.cache_from.is_empty()).then(|| layers_of(&engine, &cache_from));
        let imported_steps = cache::imported_steps(&engine, &[cache_from, readable(&options.caches)].concat());
        let globals = platform_args(&options.platform.clone().unwrap_or_else(Platform::host));
        let (global_args, stages) = stages::parse(file.instructions)?;
        let mut plan = Self {
            engine,
            rights,
            options,
            context,
            allowed_layers,
            imported_steps,
            escape: file.escape,
            global_args,
            globals,
            epoch: None,
            stages,
            needed: BTreeSet::new(),
            steps: 0,
            cache_mounts: UsedCacheMounts::default(),
        };
        plan.set_globals()?;
        plan.epoch = plan.source_date_epoch()?;
        plan.find_triggers();
        plan.needed = plan.needed_for(plan.target()?);
        for &number in &plan.needed {
            stages::check_origins(&plan.stages, number, |name| plan.options.context(name).is_some())?;
            plan.stages[number].body.iter().try_for_each(|step| run_flags::check(step, plan.escape))?;
        }
        plan.steps = plan.needed.iter().map(|&number| plan.step_count(number)).sum();
        Ok(plan)
    }

    /// Sets the values of the ARG instructions before the first stage, and sets `TARGETSTAGE`.
    fn set_globals(&mut self) -> Result<(), String> {
        let last = self.stages.last().and_then(|stage| stage.name.clone());
        let target = Some(self.options.target.clone()).filter(|target| !target.is_empty()).or(last);
        self.globals.insert("TARGETSTAGE".into(), target.unwrap_or_else(|| "default".into()));
        let words = self.global_args.iter().flat_map(|instruction| words::split(&instruction.rest, self.escape));
        for word in words.collect::<Vec<_>>() {
            let (name, value) = self.arg(&word, &|name| self.globals.get(name).cloned())?;
            self.globals.extend(value.map(|value| (name, value)));
        }
        Ok(())
    }

    /// Parses a declaration in an ARG instruction: `NAME` or `NAME=DEFAULT`. Returns the name and
    /// the value, which is the default unless the user has set a build argument.
    ///
    /// The default is only expanded if it is used, because `${NAME:?…}` may fail.
    pub(super) fn arg(
        &self,
        word: &str,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(String, Option<String>), String> {
        let (name, default) = words::arg(word)?;
        let given = self.options.build_args.get(name).cloned().flatten();
        let value = match (given, default) {
            (Some(given), _) => Some(given),
            (None, Some(default)) => Some(words::expand(default, self.escape, lookup)?),
            (None, None) => None,
        };
        Ok((name.to_owned(), value))
    }

    /// Returns the time in `SOURCE_DATE_EPOCH`, if it is set.
    fn source_date_epoch(&self) -> Result<Option<Timestamp>, String> {
        const NAME: &str = "SOURCE_DATE_EPOCH";
        let given = self.options.build_args.get(NAME).cloned().flatten();
        let Some(text) = given.or_else(|| self.globals.get(NAME).cloned()).filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let nanos = text.parse::<i64>().ok().and_then(|seconds| seconds.checked_mul(1_000_000_000));
        let nanos = nanos.ok_or_else(|| format!("invalid {NAME}: {text}: must be a number of seconds since 1970"))?;
        Ok(Some(Timestamp::from_nanos(nanos)))
    }

    /// Fails if the client has not sent a source of an instruction. `from` is the value of `--from`, or empty.
    pub(super) fn require_source(&self, from: &str, source: &str) -> Result<(), BuildError> {
        let is_context = from.is_empty() || matches!(self.options.context(from), Some(NamedContext::Files(_)));
        if is_context && self.options.sent_sources.as_ref().is_some_and(|sent| !sent.covers(from, source)) {
            return Err(BuildError::MissingSource { context: from.to_owned(), pattern: source.to_owned() });
        }
        Ok(())
    }

    /// Returns the time to record in the image.
    pub(super) fn time(&self) -> Timestamp {
        self.epoch.unwrap_or_else(|| Timestamp::from_system(SystemTime::now()))
    }

    /// Finds the ONBUILD instructions in the base of each stage. If the base is an image that must
    /// still be pulled, its instructions are not known yet.
    fn find_triggers(&mut self) {
        for number in 0..self.stages.len() {
            let stage = &self.stages[number];
            let Ok(base) = self.base_name(stage) else { continue };
            let context = self.options.context(&base);
            let commands = match (context, self.find_stage(&base, number)) {
                (None, Some(base)) => self.stages[base].on_build(),
                (context, _) => {
                    let name = if let Some(NamedContext::Image(image)) = context { image } else { &base };
                    let platform = self.platform(stage).ok().flatten();
                    let image = self.local_image(name, platform.as_ref());
                    let image = image.inspect(|image| self.options.steps.lease(&self.engine, &image.id));
                    image.map(|image| image.config.on_build).unwrap_or_default()
                }
            };
            let line = stage.from.line;
            let triggers = commands.iter().filter_map(|command| parse::trigger(line, command).ok());
            self.stages[number].triggers = triggers.collect();
        }
    }

    /// Returns an image that the client has, or that one of its builds has pulled before.
    pub(super) fn local_image(&self, name: &str, platform: Option<&Platform>) -> Option<Image> {
        let get = |name: String| self.engine.images().get_for(&name, platform).ok();
        let pulled = || fs::read_to_string(self.cache_path(&self.pull_key(name, platform))).ok();
        self.rights.find_image(name).and_then(get).or_else(|| pulled().and_then(get))
    }

    /// Returns the key for the result of a pull. It changes when an admin pulls a newer image with that name.
    fn pull_key(&self, name: &str, platform: Option<&Platform>) -> String {
        let of_host =
            self.engine.images().get_for(name, platform).map(|image| image.id.to_string()).unwrap_or_default();
        cache_key(&["pull", name, &platform.cloned().unwrap_or_else(Platform::host).to_string(), &of_host])
    }

    /// Remembers the result of a pull for a client that cannot write the host's tags.
    pub(super) fn remember_pull(
        &self,
        name: &str,
        platform: Option<&Platform>,
        image: &Image,
    ) -> Result<(), BuildError> {
        match &self.rights {
            BuildRights::Root(_) => Ok(()),
            BuildRights::Confined(client) if client.is_patch => self.write_entry(&patch_key(&image.id), &image.id),
            BuildRights::Confined(_) => self.write_entry(&self.pull_key(name, platform), &image.id),
        }
    }

    /// Returns the base of the running release, if a patch has pulled it. A deployer can forge the ID of a base,
    /// so the pull must be in this client's own cache.
    pub(super) fn patched_base(&self, name: &str, platform: Option<&Platform>) -> Option<Image> {
        let tag = skep_images::normalize(name);
        let bases = self.options.deployed_bases.iter().filter(|base| skep_images::normalize(&base.tag) == tag);
        let mut pulled = bases.filter(|base| self.cache_path(&patch_key(&base.id)).exists());
        pulled.find_map(|base| self.engine.images().get_for(&base.id, platform).ok())
    }

    /// Returns the number of the stage to build.
    pub(super) fn target(&self) -> Result<usize, String> {
        let requested = &self.options.target;
        if requested.is_empty() {
            let last = self.stages.len().checked_sub(1);
            return last.ok_or_else(|| "dockerfile contains no stages to build: add a FROM instruction".into());
        }
        stages::find(&self.stages, requested).ok_or_else(|| {
            let hint = stages::suggest(&self.stages, requested);
            format!("target stage {requested:?} could not be found{hint}: the Dockerfile has no stage with this name")
        })
    }

    /// Returns the name of a stage for progress messages.
    pub(super) fn stage_name(&self, number: usize) -> String {
        match &self.stages[number].name {
            Some(name) => name.clone(),
            None if self.stages.len() == 1 => String::new(),
            None => format!("stage-{number}"),
        }
    }

    pub(super) fn step_count(&self, number: usize) -> usize {
        1 + self.stages[number].body.len()
    }

    /// Finds a stage by name or number among the first `before` stages.
    pub(super) fn find_stage(&self, name: &str, before: usize) -> Option<usize> {
        stages::find(&self.stages[..before], name)
    }

    /// Returns the stages that `target` depends on, including itself.
    fn needed_for(&self, target: usize) -> BTreeSet<usize> {
        let mut needed = BTreeSet::new();
        let mut open = vec![target];
        while let Some(number) = open.pop() {
            if !needed.insert(number) {
                continue;
            }
            open.extend(self.uses(number));
        }
        needed
    }

    /// Returns the stages that a stage uses as its base, in COPY --from, or in mounts.
    pub(super) fn uses(&self, number: usize) -> BTreeSet<usize> {
        let stage = &self.stages[number];
        let names = self.base_name(stage).into_iter().chain(stage.origins());
        let names = names.filter(|name| self.options.context(name).is_none());
        names.filter_map(|name| self.find_stage(&name, number)).collect()
    }

    pub(super) fn base_name(&self, stage: &ParsedStage) -> Result<String, BuildError> {
        let word = stage.from.rest.split_whitespace().next().unwrap_or_default();
        words::expand(word, self.escape, &|name| self.globals.get(name).cloned()).map_err(BuildError::Dockerfile)
    }

    /// Returns the platform in the FROM instruction of a stage. By default, this is the platform of
    /// the whole build.
    pub(super) fn platform(&self, stage: &ParsedStage) -> Result<Option<Platform>, BuildError> {
        let mut platform = self.options.platform.clone();
        for (flag, value) in &stage.from.flags {
            if flag != "platform" {
                return Err(BuildError::Dockerfile(format!(
                    "unknown flag for FROM: --{flag}: only --platform is supported"
                )));
            }
            let value = words::expand(value, self.escape, &|name| self.globals.get(name).cloned());
            let value = value.map_err(BuildError::Dockerfile)?;
            let parsed = value.parse().map_err(|error| BuildError::Dockerfile(format!("FROM --platform: {error}")));
            platform = Some(parsed?);
        }
        Ok(platform)
    }

    /// Returns the names of build arguments that have no effect, because no ARG instruction
    /// declares them. Ignores predefined arguments such as proxies. Returns `None` if all arguments
    /// are used.
    pub(super) fn unused_args(&self) -> Option<String> {
        let needed = self.needed.iter().map(|&number| &self.stages[number]);
        let in_stages = needed.flat_map(|stage| stage.triggers.iter().chain(&stage.body));
        let declared: BTreeSet<String> = in_stages
            .chain(&self.global_args)
            .filter(|instruction| instruction.name == "ARG")
            .flat_map(|instruction| words::split(&instruction.rest, self.escape))
            .map(|word| word.split('=').next().unwrap_or_default().to_owned())
            .collect();
        let given = self.options.build_args.keys();
        let unused = given.filter(|name| !declared.contains(*name) && !is_predefined(name));
        let names: Vec<_> = unused.map(String::as_str).collect();
        (!names.is_empty()).then(|| names.join(" "))
    }

    /// Stores the result of the target stage as an image. If nothing has changed since an earlier
    /// build, tags and returns the earlier image.
    pub(super) fn store_image(&self, stage: StageState, tags: BTreeSet<String>) -> Result<Image, BuildError> {
        let failed =
            |error: io::Error| BuildError::Step { step: "storing the image".into(), reason: error.to_string() };
        let labels = serde_json::to_string(&stage.config_builder.config.labels).unwrap_or_default();
        let build_cache =
            if self.options.embeds_cache { self.options.steps.with_layers_in(&stage.layers) } else { BTreeMap::new() };
        // Do not change the values of `kind`: they are part of cache keys on disk.
        let kind = if self.options.embeds_cache { "image that tells its steps" } else { "image" };
        let epoch = self.epoch.map(|epoch| epoch.to_string()).unwrap_or_default();
        let base = stage.base.as_ref().map_or("", |base| &base.tag);
        let image_key = cache_key(&[&stage.key, &labels, &stage.config_builder.author, kind, &epoch, base]);
        let recipient = self.rights.recipient(&self.options);
        let existing = fs::read_to_string(self.cache_path(&image_key)).ok().filter(|_| !self.options.no_cache);
        let existing = existing.and_then(|id| id.parse::<Digest>().ok());
        let existing = existing.inspect(|id| self.options.steps.lease(&self.engine, id));
        if let Some(image) = existing.and_then(|id| self.engine.images().get(&id).ok()) {
            for tag in tags {
                self.engine.images().store().tag_for(recipient, &image.id, tag).map_err(failed)?;
            }
            return Ok(self.engine.images().get(&image.id)?);
        }
        let blob = ConfigBlob {
            created: Some(self.created(&stage)),
            config: Some(stage.config_builder.config),
            rootfs: RootFs { kind: "layers".into(), diff_ids: stage.layers },
            history: stage.history,
            author: stage.config_builder.author,
            build_cache,
            base: stage.base,
            ..ConfigBlob::for_platform(stage.platform)
        };
        let raw = serde_json::to_vec(&blob).map_err(|error| failed(error.into()))?;
        self.options.steps.lease(&self.engine, &Digest::of(&raw));
        let image = self.engine.images().store().insert_for(recipient, &raw, tags, BTreeSet::new()).map_err(failed)?;
        self.write_entry(&image_key, &image.id)?;
        Ok(image)
    }

    fn created(&self, stage: &StageState) -> String {
        let last = stage.history.last().filter(|_| self.epoch.is_none()).and_then(|entry| entry.created.clone());
        last.unwrap_or_else(|| self.time().to_string())
    }
}

/// The content of a cache entry for a step that changed no files. This is not the empty string,
/// because a power cut may leave empty files.
const NO_LAYER: &str = "none";

impl BuildPlan {
    pub(super) fn cache_path(&self, key: &str) -> PathBuf {
        self.engine.images().store().step_cache().join(self.rights.own_key(key))
    }

    /// Waits until no other build runs the step with this cache key, so that both get the same result.
    ///
    /// Only builds with interleaved output take turns. A stage of another build may wait for an earlier stage while it runs
    /// a step, which could deadlock.
    pub(super) async fn lock_step(&self, key: &str) -> Option<KeyGuard> {
        if self.options.no_cache || !self.options.interleaves_output {
            return None;
        }
        Some(self.engine.images().caches().lock(&format!("step {key}")).await)
    }

    /// Returns the cached result of a step: `Some(None)` if the step changed no files, `None` if
    /// there is no valid entry.
    pub(super) fn cached(&self, key: &str) -> Option<Option<Digest>> {
        if self.options.no_cache {
            return None;
        }
        let local = fs::read_to_string(self.cache_path(key)).ok().and_then(|text| match text.as_str() {
            NO_LAYER => Some(StepLayer(None)),
            digest => digest.parse().ok().map(|layer| StepLayer(Some(layer))),
        });
        let StepLayer(layer) = local.or_else(|| self.imported_steps.get(key).cloned())?;
        let is_allowed = self.allowed_layers.as_ref().is_none_or(|allowed_layers| match &layer {
            None => !allowed_layers.is_empty(),
            Some(layer) => allowed_layers.contains(layer),
        });
        let is_stored = layer.as_ref().is_none_or(|layer| self.engine.images().store().has_layer(layer));
        (is_allowed && is_stored).then(|| {
            self.options.steps.record(key, layer.as_ref());
            layer
        })
    }

    /// Stores the result of a step in the cache. `layer` is `None` if it changed no files.
    pub(super) fn store_result(&self, key: &str, layer: Option<&Digest>) -> Result<(), BuildError> {
        self.options.steps.record(key, layer);
        self.write_entry(key, layer.map_or(NO_LAYER, |layer| layer.as_str()))
    }

    /// Writes a cache entry: the digest of a layer or an image, or [`NO_LAYER`].
    pub(super) fn write_entry(&self, key: &str, result: &str) -> Result<(), BuildError> {
        let path = self.cache_path(key);
        let written = fs::create_dir_all(path.parent().unwrap_or_else(|| Path::new("/")))
            .and_then(|()| skep_host_files::disk::write_unsynced(&path, result.as_bytes()));
        written.map_err(|error| BuildError::Step { step: "caching a build step".into(), reason: error.to_string() })
    }
}

/// Returns the key of the entry which says that a patch has pulled the image `id`.
fn patch_key(id: &str) -> String {
    cache_key(&["patch", id])
}
