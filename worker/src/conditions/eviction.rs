//! Frees a full disk by removing the task whose writable layer is filling it.
//!
//! The node decides this alone, because the managers' disks may be full, too. It is the last resort: unused images, previews
//! and builds give way at lower levels. Volumes and plain containers are never touched.

use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_engine::{ContainerState, Engine};
use skep_host_files::disk::footprint;
use skep_host_files::reserve::Supply;
use skep_model::condition::Condition;
use skep_model::with_causes;
use tokio::time::sleep;

use super::report::Report;
use super::space::amount;
use crate::conversion::TASK_ID_LABEL;

const INTERVAL: Duration = Duration::from_millis(500);
/// The minimum delay between two evictions. Deleting the files takes time.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The pause is also this many times as long as the measurement.
const PAUSE_FACTOR: u32 = 10;
/// How long the node reports an eviction. Alerts are only sent for problems that last.
const REPORT_TIME: Duration = Duration::from_secs(3600);
/// The number of earlier evictions that the condition lists. The log has all of them.
const EARLIER_MAX: usize = 10;
/// A layer counts as growing if one part in [`GROWTH_SHARE`] of it was written within this time.
const GROWTH_WINDOW: Duration = Duration::from_secs(24 * 3600);
const GROWTH_SHARE: u64 = 400;
/// The growing layers must have one part in this many of the disk. Otherwise, something else has filled it.
const DISK_SHARE: u64 = 10;

/// Never returns.
pub(super) async fn run(engine: Arc<Engine>, mut report: Report) {
    let mut reported_until = Instant::now();
    let mut earlier = Vec::new();
    loop {
        sleep(INTERVAL).await;
        if reported_until < Instant::now() {
            report.set(None);
            earlier.clear();
        }
        let Some(supply) = Supply::of(engine.data_dir()).into_iter().find(|supply| supply.is_used_up()) else {
            continue;
        };

        let start = Instant::now();
        let measured = engine.clone();
        let chosen = tokio::task::spawn_blocking(move || choose(&measured, supply)).await.ok().flatten();
        let pause = PAUSE_MIN.max(start.elapsed() * PAUSE_FACTOR);
        if let Some((name, size)) = chosen {
            match engine.budgets().evict(&name).await {
                Ok(()) => {
                    reported_until = Instant::now() + REPORT_TIME;
                    let size = amount(size, supply.unit);
                    tracing::warn!(name, size, "removed a task that was filling the disk");
                    let cause = format!(
                        "its disk was full, so it has removed task {name}, which had written {size} outside of volumes"
                    );
                    report.set(Some(Condition { evidence: earlier.clone(), ..Condition::new(cause) }));
                    earlier.insert(0, format!("it has also removed task {name} ({size})"));
                    earlier.truncate(EARLIER_MAX);
                }
                Err(error) => {
                    tracing::warn!(name, error = with_causes(&error), "cannot remove a task that fills the disk")
                }
            }
        }
        sleep(pause).await;
    }
}

/// Returns the name of the container to remove, and the size of its layer. Those of ended tasks go first.
fn choose(engine: &Engine, supply: Supply) -> Option<(String, u64)> {
    let mut layers = Vec::new();
    for container in engine.containers().list() {
        // A plain container can inherit the label from its image, but not the name.
        let config = &container.config;
        let is_task = config.labels.get(TASK_ID_LABEL).is_some_and(|id| config.name.ends_with(&format!(".{id}")));
        let Some(dir) = engine.budgets().writable_layer(&container.id).filter(|_| is_task) else { continue };
        let size = footprint(&dir, None).of(supply.unit);
        let has_ended = matches!(container.state, ContainerState::Exited(_));
        if size >= supply.floor()
            && (has_ended || footprint(&dir, Some(GROWTH_WINDOW)).of(supply.unit) >= size / GROWTH_SHARE)
        {
            layers.push((has_ended, size, config.name.clone()));
        }
    }

    // A writable layer may hold a user's data. Only remove a running task if such layers are a main cause of the full disk.
    let are_to_blame = layers.iter().map(|(_, size, _)| size).sum::<u64>() >= supply.total / DISK_SHARE;
    let (has_ended, size, name) = layers.into_iter().max()?;
    (has_ended || are_to_blame).then_some((name, size))
}
