//! Stops the task whose writable layer is filling a disk. The only task of a service is paused, and any other is removed.
//!
//! The node decides this alone, because the managers' disks may be full, too. It is the last resort: unused images, previews
//! and builds give way at lower levels. Volumes and plain containers are never touched.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_engine::{ContainerDetails, ContainerState, Engine};
use skep_host_files::disk::footprint;
use skep_host_files::reserve::{Supply, Unit};
use skep_model::condition::Condition;
use skep_model::overlay::NetworkObject;
use skep_model::with_causes;
use skep_overlay_net::Overlay;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::blame::{Blame, Layer};
use super::report::Report;
use super::space::amount;
use super::{deleted_files, layers};
use crate::conversion::SERVICE_ID_LABEL;

const INTERVAL: Duration = Duration::from_millis(500);
/// The delay after an eviction, because freeing the space takes time. Also the shortest one between two measurements of a full disk.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// A disk that stays full is measured again after this many times the duration of the measurement.
const PAUSE_FACTOR: u32 = 20;
/// How long the node reports an eviction. Alerts are only sent for problems that last.
const REPORT_TIME: Duration = Duration::from_secs(3600);
/// The number of earlier evictions that the condition lists. The log has all of them.
const EARLIER_MAX: usize = 10;
/// A paused task continues once the free part of the disk is this many times that at which it counts as full.
const ROOM_FACTOR: u64 = 2;

/// Never returns.
pub(super) async fn run(engine: Arc<Engine>, overlay: Arc<Overlay>, mut report: Report) {
    let mut paused = PausedTasks::load(engine.clone());
    let mut removed = RemovedTasks::default();
    let mut blames: BTreeMap<Unit, Blame> = BTreeMap::new();
    let mut retry_at = Instant::now();
    loop {
        sleep(INTERVAL).await;
        let start = Instant::now();
        if removed.last_at.is_some_and(|at| start - at > REPORT_TIME) {
            removed = RemovedTasks::default();
            blames.values_mut().for_each(Blame::forget_offenders);
        }
        let supplies = Supply::of(engine.data_dir());
        paused.update(supplies.iter().all(|supply| supply.free >= ROOM_FACTOR * supply.floor()));
        report.set(paused.condition().or_else(|| removed.condition.clone()));

        let is_retry_due = retry_at <= start;
        for supply in supplies {
            let blame = blames.entry(supply.unit).or_default();
            let is_due = blame.is_sample_due(supply) || supply.is_used_up() && is_retry_due;
            if !is_due {
                continue;
            }
            let (engine, overlay) = (engine.clone(), overlay.clone());
            let measuring = spawn_blocking(move || measure(&engine, &overlay, supply.unit));
            let Ok(Some((supply, layers))) = measuring.await else { continue };
            match blame.handle_sample(supply, &layers) {
                None => retry_at = Instant::now() + PAUSE_MIN.max(start.elapsed() * PAUSE_FACTOR),
                Some(layer) if layer.is_only_task => paused.add(layer, supply.unit).await,
                Some(layer) => removed.add(&paused.engine, layer, supply.unit).await,
            }
        }
    }
}

/// The tasks that the node has recently removed.
#[derive(Default)]
struct RemovedTasks {
    condition: Option<Condition>,
    /// A clause about each task, the latest first.
    earlier: Vec<String>,
    last_at: Option<Instant>,
}

impl RemovedTasks {
    async fn add(&mut self, engine: &Engine, Layer { container: name, size, .. }: Layer, unit: Unit) {
        if let Err(error) = engine.budgets().evict(&name).await {
            tracing::warn!(name, error = with_causes(&error), "cannot remove a task that fills the disk");
        } else {
            let size = amount(size, unit);
            tracing::warn!(name, size, "removed a task that was filling the disk");
            let cause = format!(
                "its disk was filling up, so it has removed task {name}, which had written {size} outside of volumes"
            );
            self.condition = Some(Condition { evidence: self.earlier.clone(), ..Condition::new(cause) });
            self.earlier.insert(0, format!("it has also removed task {name} ({size})"));
            self.earlier.truncate(EARLIER_MAX);
            self.last_at = Some(Instant::now());
        }
        sleep(PAUSE_MIN).await;
    }
}

/// The tasks that the node has paused. A file for each lets the next daemon resume them.
struct PausedTasks {
    engine: Arc<Engine>,
    dir: PathBuf,
    /// The directory that has most of each task's files, by the name of the task.
    tasks: BTreeMap<String, String>,
}

impl PausedTasks {
    fn load(engine: Arc<Engine>) -> Self {
        let dir = engine.run_dir().join("paused-tasks");
        let files = fs::read_dir(&dir).into_iter().flatten().flatten();
        let read =
            |file: fs::DirEntry| Some((file.file_name().into_string().ok()?, fs::read_to_string(file.path()).ok()?));
        Self { engine, dir, tasks: files.filter_map(read).collect() }
    }

    async fn add(&mut self, Layer { container: name, size, .. }: Layer, unit: Unit) {
        let layer = self.engine.budgets().writable_layer(&name).unwrap_or_default();
        let (engine, task) = (self.engine.clone(), name.clone());
        let pause = move || engine.containers().pause(&task, true).map(|()| layers::largest_directory(&layer, unit));
        let directory = match spawn_blocking(pause).await {
            Ok(Ok(directory)) => directory.display().to_string(),
            Ok(Err(error)) => {
                return tracing::warn!(name, error = with_causes(&error), "cannot pause a task that fills the disk");
            }
            // The daemon is stopping.
            Err(_) => return,
        };

        tracing::warn!(name, size = amount(size, unit), directory, "paused a task that was filling the disk");
        if let Err(error) = fs::create_dir_all(&self.dir).and_then(|()| fs::write(self.dir.join(&name), &directory)) {
            tracing::warn!(
                name,
                error = with_causes(&error),
                "cannot record a paused task: another daemon would not resume it"
            );
        }
        self.tasks.insert(name, directory);
    }

    /// Resumes the tasks if there is room, and forgets those that are no longer paused.
    fn update(&mut self, has_room: bool) {
        let containers = self.engine.containers();
        self.tasks.retain(|name, _| {
            if has_room && containers.pause(name, false).is_ok() {
                tracing::info!(name, "resumed a task, because the disk has room again");
            }
            let state = containers.inspect(name).map(|container| container.state);
            let is_paused = matches!(state, Ok(ContainerState::Running(running)) if running.paused);
            if !is_paused {
                // The next daemon also drops a file that is left.
                drop(fs::remove_file(self.dir.join(name)));
            }
            is_paused
        });
    }

    fn condition(&self) -> Option<Condition> {
        let (first, directory) = self.tasks.first_key_value()?;
        let cause = format!(
            "its disk is full, so it has paused task {first}, which writes to {directory} outside of volumes. The task \
             continues when there is room"
        );
        let skep = format!("skep --node {}", skep_engine::host_name());
        let commands = self.tasks.iter().flat_map(|(name, directory)| {
            [
                format!("to rescue its files, run '{skep} cp {name}:{directory} rescued' on a host with room"),
                format!("to discard them and get a new task, run '{skep} rm -f {name}'"),
            ]
        });
        Some(Condition { evidence: commands.collect(), ..Condition::new(cause) })
    }
}

/// Returns the supply after the measurement, and the layers that may be paused or removed. Blocks.
fn measure(engine: &Engine, overlay: &Overlay, unit: Unit) -> Option<(Supply, Vec<Layer>)> {
    let deleted = deleted_files::measure(engine);
    let tasks = layers::of_tasks(engine);
    let working = working_tasks(overlay, tasks.iter().map(|(container, _)| container));

    let mut layers = Vec::new();
    for (container, dir) in &tasks {
        let name = &container.config.name;
        let service_id = service_of(container);
        let has_ended = matches!(container.state, ContainerState::Exited(_));
        let has_other_task = working.iter().any(|(task, service)| task != name && *service == service_id);
        let mut usage = footprint(dir);
        usage.bytes += deleted.get(&container.id).unwrap_or(&0);
        layers.push(Layer {
            container: name.clone(),
            service_id,
            size: usage.of(unit),
            has_ended,
            is_only_task: !has_ended && !has_other_task,
        });
    }

    // The files of a service's only task also outlast a stop, a deployment and a reboot. Its other containers can go.
    let mut largest: BTreeMap<String, (u64, String)> = BTreeMap::new();
    for layer in layers.iter().filter(|layer| layer.has_ended) {
        if working.values().filter(|service| **service == layer.service_id).count() <= 1 {
            let known = largest.entry(layer.service_id.clone()).or_default();
            *known = known.clone().max((layer.size, layer.container.clone()));
        }
    }
    layers.retain(|layer| largest.get(&layer.service_id).is_none_or(|(_, kept)| *kept != layer.container));

    let supply = Supply::of(engine.data_dir()).into_iter().find(|supply| supply.unit == unit)?;
    Some((supply, layers))
}

fn service_of(container: &ContainerDetails) -> String {
    container.config.labels.get(SERVICE_ID_LABEL).cloned().unwrap_or_default()
}

/// Returns the IDs of the services of all tasks that this node knows to work, by the names of the tasks.
fn working_tasks<'a>(overlay: &Overlay, local: impl Iterator<Item = &'a ContainerDetails>) -> BTreeMap<String, String> {
    let mut working = overlay.with_objects(|objects, _| {
        let serving = objects.values().filter_map(|object| match object {
            NetworkObject::Task(task) if task.serving => Some((task.name.clone(), task.service.to_string())),
            _ => None,
        });
        BTreeMap::from_iter(serving)
    });
    for container in local {
        match &container.state {
            ContainerState::Running(running) if !running.paused => {
                working.insert(container.config.name.clone(), service_of(container))
            }
            _ => working.remove(&container.config.name),
        };
    }
    working
}
