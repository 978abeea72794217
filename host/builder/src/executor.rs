//! Runs a build: reads the Dockerfile, builds independent stages in parallel, and reports the
//! result.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use skep_dockerfile::instruction;
use skep_dockerfile::parse::{self, Dockerfile};
use skep_dockerfile::sources::ContextSources;
use skep_engine::Engine;
use skep_host_files::root::clean;
use skep_images::store::Image;
use skep_images::{familiar, normalize, short_id};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::builder::StageBuilder;
use crate::context::SourceTree;
use crate::error::BuildError;
use crate::events::BuildEvent;
use crate::options::BuildOptions;
use crate::plan::BuildPlan;
use crate::rights::BuildRights;
use crate::stage_state::StageState;

/// The maximum number of queued events per stage. A stage's events wait until all events of earlier
/// stages are sent. A stage pauses when its queue is full.
const QUEUED_EVENTS_MAX: usize = 1024;

/// The number of stages that may be built in parallel on hosts with few CPUs. It can be higher than
/// the number of CPUs, because stages mostly wait for their commands.
const PARALLEL_MIN: usize = 4;

/// Builds an image from the directory `context`, and sends events to `output`.
pub async fn build(
    engine: &Arc<Engine>,
    rights: &BuildRights,
    context: &Path,
    options: &BuildOptions,
    output: &mpsc::Sender<BuildEvent>,
) -> Result<Image, BuildError> {
    let _layers_in_use = engine.images().protect_new_layers().await;
    let name = if options.dockerfile.is_empty() { "Dockerfile" } else { &options.dockerfile };
    let dockerfile_dir = options.dockerfile_dir.as_deref().unwrap_or(context);
    let file = read_dockerfile(dockerfile_dir, name)?;
    let tags: BTreeSet<String> = options
        .tags
        .iter()
        .map(|tag| normalize(tag).ok_or_else(|| BuildError::Dockerfile(format!("invalid reference format: {tag:?}"))))
        .collect::<Result<_, _>>()?;
    let context = SourceTree::context(context, dockerfile_dir, name)
        .map_err(|error| BuildError::Dockerfile(format!(".dockerignore: {error}")))?;
    let plan = BuildPlan::new(engine.clone(), rights.clone(), options.clone(), context, file)
        .map_err(BuildError::Dockerfile)?;
    let plan = Arc::new(plan);
    let stage = run(&plan, output).await?;
    let _turn = plan.lock_step(&stage.key).await;
    let image = plan.store_image(stage, tags.clone())?;
    let send = async |what| output.send(what).await.map_err(|_| BuildError::Cancelled);
    if let Some(names) = plan.unused_args() {
        let text = format!("[Warning] One or more build-args [{names}] were not consumed\n");
        send(BuildEvent::Text(text)).await?;
    }
    send(BuildEvent::Image(image.id.to_string())).await?;
    send(BuildEvent::Text(format!("Successfully built {}\n", short_id(&image.id)))).await?;
    for tag in &tags {
        send(BuildEvent::Text(format!("Successfully tagged {}\n", familiar(tag)))).await?;
    }
    tags.iter().for_each(|tag| engine.images().emit_event("tag", &image.id, tag));
    Ok(image)
}

/// Builds the needed stages and returns the target stage. Builds independent stages in parallel.
/// Unless `interleaves_output` is set, their events are sent in the order of the Dockerfile.
async fn run(plan: &Arc<BuildPlan>, output: &mpsc::Sender<BuildEvent>) -> Result<StageState, BuildError> {
    let target = plan.target().map_err(BuildError::Dockerfile)?;
    let mut waiting = BTreeMap::new();
    let mut stage_events = Vec::new();
    let mut step = 0;
    for &number in &plan.needed {
        if plan.options.interleaves_output {
            waiting.insert(number, (step, output.clone()));
        } else {
            let (output, events) = mpsc::channel(QUEUED_EVENTS_MAX);
            waiting.insert(number, (step, output));
            stage_events.push((number, events));
        }
        step += plan.step_count(number);
    }
    let (show_stage, shown_stage) = watch::channel(if plan.options.interleaves_output { usize::MAX } else { 0 });
    let relay = async move {
        for (number, mut events) in stage_events {
            show_stage.send_replace(number);
            while let Some(event) = events.recv().await {
                if output.send(event).await.is_err() {
                    // The client disconnected. Stages stop when they send their next event.
                    return;
                }
            }
        }
    };
    let build = async {
        let parallel_max =
            std::thread::available_parallelism().map_or(PARALLEL_MIN, |cores| cores.get().max(PARALLEL_MIN));
        let mut running = JoinSet::new();
        let mut finished = BTreeMap::<usize, StageState>::new();
        loop {
            let ready = |number: &usize| plan.uses(*number).iter().all(|used| finished.contains_key(used));
            let next = waiting.keys().copied().find(|number| running.len() < parallel_max && ready(number));
            if let Some((number, (step, output))) = next.and_then(|number| waiting.remove_entry(&number)) {
                let used = plan.uses(number).into_iter().filter_map(|used| Some((used, finished.get(&used)?.clone())));
                let plan = plan.clone();
                let finished = used.collect();
                let shown_stage = shown_stage.clone();
                let builder = StageBuilder { plan, number, finished, output, shown_stage, step, position: 0 };
                running.spawn(async move { (number, builder.build().await) });
                continue;
            }
            match running.join_next().await {
                Some(Ok((number, Ok(stage)))) => drop(finished.insert(number, stage)),
                Some(Ok((_, Err(error)))) => {
                    // Cancel the other stages, and discard their output.
                    waiting.clear();
                    running.shutdown().await;
                    break Err(error);
                }
                Some(Err(error)) => match error.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    // Tokio cancelled the stage's task, which means that the daemon is shutting
                    // down.
                    Err(_) => break Err(BuildError::Cancelled),
                },
                None => break Ok(finished.remove(&target).unwrap_or_default()),
            }
        }
    };
    let (built, ()) = tokio::join!(build, relay);
    let mut stage = built?;
    stage.config_builder.config.labels.extend(plan.options.labels.clone());
    Ok(stage)
}

/// Checks the syntax of a Dockerfile without building it.
pub fn check_dockerfile(context: &Path, name: &str) -> Result<(), BuildError> {
    let name = if name.is_empty() { "Dockerfile" } else { name };
    read_dockerfile(context, name).map(drop)
}

/// Predicts the sources of a build whose Dockerfile is in `dir`.
pub fn predict_sources(dir: &Path, options: &BuildOptions) -> Result<ContextSources, BuildError> {
    let file = read_dockerfile(dir, &options.dockerfile)?;
    Ok(ContextSources::predict(&file, &options.target, &|name| options.build_args.get(name).cloned().flatten()))
}

/// Reads and parses a Dockerfile, and validates all instructions. Values that contain variables can
/// only be validated later.
fn read_dockerfile(context: &Path, name: &str) -> Result<Dockerfile, BuildError> {
    let file = skep_host_files::root::open_in_root(context, &clean(name))
        .map_err(|error| BuildError::Dockerfile(format!("Cannot locate specified Dockerfile: {name}: {error}")))?;
    let text = parse::read(file).map_err(|error| BuildError::Dockerfile(format!("cannot read {name}: {error}")))?;
    let file = parse::dockerfile(&text).map_err(BuildError::Dockerfile)?;
    let checked = file.instructions.iter().try_for_each(|step| instruction::check(step, file.escape));
    checked.map(|()| file).map_err(BuildError::Dockerfile)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn all_instructions_are_checked_before_a_build() {
        let dir = tempfile::tempdir().unwrap();
        for (text, want) in [
            ("FROM a\nRUN make\nENV $X=1", ""),
            ("FROM a\nRUN make\nENV X", "ENV (line 3)"),
            ("FROM a\nRUN make\nFROM b\nCOPY onlyone", "COPY (line 4)"),
        ] {
            fs::write(dir.path().join("Dockerfile"), text).unwrap();
            let error = check_dockerfile(dir.path(), "").map_or_else(|error| error.to_string(), |()| String::new());
            assert!(error.contains(want) && error.is_empty() == want.is_empty(), "{text}: {error}");
        }
    }
}
