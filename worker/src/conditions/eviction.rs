//! Frees a full disk by removing the task whose writable layer is filling it.
//!
//! The node decides this alone, because the managers' disks may be full, too. It is the last resort: unused images, previews
//! and builds give way at lower levels. Volumes and plain containers are never touched.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_engine::{ContainerState, Engine};
use skep_host_files::disk::footprint;
use skep_host_files::reserve::{Supply, Unit};
use skep_model::condition::Condition;
use skep_model::with_causes;
use tokio::time::sleep;

use super::blame::{Blame, Layer};
use super::deleted_files;
use super::report::Report;
use super::space::amount;
use crate::conversion::{SERVICE_ID_LABEL, TASK_ID_LABEL};

const INTERVAL: Duration = Duration::from_millis(500);
/// The delay after an eviction, because freeing the space takes time. Also the shortest one between two measurements of a full disk.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// A disk that stays full is measured again after this many times the duration of the measurement.
const PAUSE_FACTOR: u32 = 20;
/// How long the node reports an eviction. Alerts are only sent for problems that last.
const REPORT_TIME: Duration = Duration::from_secs(3600);
/// The number of earlier evictions that the condition lists. The log has all of them.
const EARLIER_MAX: usize = 10;

/// Never returns.
pub(super) async fn run(engine: Arc<Engine>, mut report: Report) {
    let mut reported_until = Instant::now();
    let mut earlier = Vec::new();
    let mut blames: BTreeMap<Unit, Blame> = BTreeMap::new();
    let mut retry_at = Instant::now();
    loop {
        sleep(INTERVAL).await;
        let start = Instant::now();
        if reported_until < start {
            report.set(None);
            earlier.clear();
            blames.values_mut().for_each(Blame::forget_offenders);
        }

        let is_retry_due = retry_at <= start;
        for supply in Supply::of(engine.data_dir()) {
            let blame = blames.entry(supply.unit).or_default();
            let is_due = blame.is_sample_due(supply) || supply.is_used_up() && is_retry_due;
            if !is_due {
                continue;
            }
            let measured = engine.clone();
            let Ok(Some((supply, layers))) = tokio::task::spawn_blocking(move || measure(&measured, supply.unit)).await
            else {
                continue;
            };
            let Some(Layer { container: name, size, .. }) = blame.handle_sample(supply, &layers) else {
                retry_at = Instant::now() + PAUSE_MIN.max(start.elapsed() * PAUSE_FACTOR);
                continue;
            };

            if let Err(error) = engine.budgets().evict(&name).await {
                tracing::warn!(name, error = with_causes(&error), "cannot remove a task that fills the disk");
            } else {
                reported_until = Instant::now() + REPORT_TIME;
                let size = amount(size, supply.unit);
                tracing::warn!(name, size, "removed a task that was filling the disk");
                let cause = format!(
                    "its disk was filling up, so it has removed task {name}, which had written {size} outside of volumes"
                );
                report.set(Some(Condition { evidence: earlier.clone(), ..Condition::new(cause) }));
                earlier.insert(0, format!("it has also removed task {name} ({size})"));
                earlier.truncate(EARLIER_MAX);
            }
            sleep(PAUSE_MIN).await;
        }
    }
}

/// Returns the supply after the measurement, and the layers of all tasks. Blocks.
fn measure(engine: &Engine, unit: Unit) -> Option<(Supply, Vec<Layer>)> {
    let deleted = deleted_files::measure(engine);
    let mut layers = Vec::new();
    for container in engine.containers().list() {
        // A plain container can inherit the label from its image, but not the name.
        let config = &container.config;
        let is_task = config.labels.get(TASK_ID_LABEL).is_some_and(|id| config.name.ends_with(&format!(".{id}")));
        let Some(dir) = engine.budgets().writable_layer(&container.id).filter(|_| is_task) else { continue };
        let mut usage = footprint(&dir);
        usage.bytes += deleted.get(&container.id).unwrap_or(&0);
        layers.push(Layer {
            container: config.name.clone(),
            service_id: config.labels.get(SERVICE_ID_LABEL).cloned().unwrap_or_default(),
            size: usage.of(unit),
            has_ended: matches!(container.state, ContainerState::Exited(_)),
        });
    }
    let supply = Supply::of(engine.data_dir()).into_iter().find(|supply| supply.unit == unit)?;
    Some((supply, layers))
}
