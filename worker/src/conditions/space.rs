//! Watches the free space and the free inodes of the node's disks, and finds out what uses them.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_engine::{ContainerDetails, Engine};
use skep_host_files::disk::{Footprint, footprint};
use skep_host_files::reserve::{Supply, Unit};
use skep_model::condition::Condition;
use skep_model::units::ByteSize;

use super::forecast::{self, Forecast};
use super::layers;
use super::report::Report;

const INTERVAL: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// The intervals at which all files are measured: during a shortage, and otherwise, to have something to compare with.
const SURVEY_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// The least time between two measurements. Each reads all directories.
const SURVEY_INTERVAL_MIN: Duration = Duration::from_secs(60);
const BASELINE_INTERVAL: Duration = Duration::from_secs(12 * 3600);
/// The number of measurements that are kept. Growth is counted from the oldest one.
const BASELINES_MAX: usize = 3;
/// The number of users of a disk that a condition names.
const NAMED_MAX: usize = 3;

/// The usage of each volume, container and other part of the node's data, by its description.
type Survey = BTreeMap<String, Footprint>;

/// A supply that is used up, or soon will be.
struct Shortage {
    dir: PathBuf,
    supply: Supply,
    time_left: Option<Duration>,
}

/// Reports the worst shortage on the file systems of `dirs`. Never returns.
pub(super) async fn test(engine: Arc<Engine>, dirs: Vec<PathBuf>, mut full: Report, mut filling: Report) {
    let mut forecasts: BTreeMap<(&Path, Unit), Forecast> = BTreeMap::new();
    let mut sample_at = Instant::now();
    let mut surveys =
        Surveys { engine, baselines: VecDeque::new(), baseline_at: Instant::now() + SAMPLE_INTERVAL, latest: None };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let is_sample_due = sample_at <= Instant::now();
        if is_sample_due {
            sample_at += SAMPLE_INTERVAL;
        }

        let mut shortages = Vec::new();
        for (dir, supply) in dirs.iter().flat_map(|dir| Supply::of(dir).into_iter().map(move |supply| (dir, supply))) {
            let forecast = forecasts.entry((dir, supply.unit)).or_default();
            if is_sample_due {
                forecast.add(supply.free);
            }
            let time_left = forecast.time_left();
            if time_left.is_some() || supply.free < (supply.total / 10).min(20 * supply.floor()) {
                shortages.push(Shortage { dir: dir.clone(), supply, time_left });
            }
        }

        let worst = shortages
            .into_iter()
            .min_by_key(|shortage| (!shortage.supply.is_used_up(), shortage.time_left.unwrap_or(Duration::MAX)));
        let evidence = surveys.explain(worst.as_ref()).await;
        let is_full = worst.as_ref().is_some_and(|shortage| shortage.supply.is_used_up());
        let condition = worst.map(|shortage| Condition { evidence, ..Condition::new(shortage.describe()) });
        full.set(condition.clone().filter(|_| is_full));
        filling.set(condition.filter(|_| !is_full));
    }
}

impl Shortage {
    fn describe(&self) -> String {
        let state = match (self.supply.unit, self.time_left.map(forecast::describe)) {
            (Unit::Bytes, _) if self.supply.is_used_up() => "is full".to_owned(),
            (Unit::Bytes, Some(when)) => format!("will be full {when}"),
            (Unit::Bytes, None) => "is almost full".to_owned(),
            (Unit::Inodes, _) if self.supply.is_used_up() => {
                "has run out of inodes, because it has too many files".to_owned()
            }
            (Unit::Inodes, Some(when)) => format!("will run out of inodes {when}"),
            (Unit::Inodes, None) => "has few inodes left, because it has too many files".to_owned(),
        };
        format!("its disk with {} {state}", self.dir.display())
    }
}

/// The measurements of the node's files.
struct Surveys {
    engine: Arc<Engine>,
    baselines: VecDeque<Survey>,
    baseline_at: Instant,
    /// The last measurement during the current shortage.
    latest: Option<Measurement>,
}

struct Measurement {
    at: Instant,
    /// The fewest free bytes or inodes since then.
    free: u64,
    survey: Survey,
    /// The result of [`describe_layers`].
    layers: BTreeMap<String, String>,
}

impl Measurement {
    /// Returns whether to measure again: after a while, or after files were deleted.
    fn is_outdated(&self, supply: &Supply) -> bool {
        let was_freed = supply.free > self.free.saturating_add(supply.floor() / 4);
        self.at.elapsed() > if was_freed { SURVEY_INTERVAL_MIN } else { SURVEY_INTERVAL }
    }
}

impl Surveys {
    /// Names the users of the disk that have grown most. Measures them if that is due.
    async fn explain(&mut self, shortage: Option<&Shortage>) -> Vec<String> {
        let Some(shortage) = shortage.filter(|shortage| shortage.dir.starts_with(self.engine.data_dir())) else {
            self.latest = None;
            if self.baseline_at <= Instant::now() {
                self.baseline_at = Instant::now() + BASELINE_INTERVAL;
                self.baselines.push_front(self.measure().await);
                self.baselines.truncate(BASELINES_MAX);
            }
            return Vec::new();
        };
        match &mut self.latest {
            Some(latest) if !latest.is_outdated(&shortage.supply) => {
                latest.free = latest.free.min(shortage.supply.free)
            }
            Some(_) | None => {
                let survey = self.measure().await;
                let (engine, supply) = (self.engine.clone(), shortage.supply);
                let layers =
                    tokio::task::spawn_blocking(move || describe_layers(&engine, supply)).await.unwrap_or_default();
                self.latest = Some(Measurement { at: Instant::now(), free: supply.free, survey, layers });
            }
        }

        let unit = shortage.supply.unit;
        let mut users = Vec::new();
        for (name, usage) in self.latest.iter().flat_map(|latest| &latest.survey) {
            let before =
                self.baselines.back().and_then(|baseline| baseline.get(name)).map_or(0, |before| before.of(unit));
            users.push((usage.of(unit).saturating_sub(before), usage.of(unit), name));
        }
        users.retain(|&(_, size, _)| size >= shortage.supply.floor() / 4);
        users.sort();
        let describe = |(growth, size, name): (u64, u64, &String)| {
            let change = if (1..size).contains(&growth) {
                format!(", after growing by {}", amount(growth, unit))
            } else {
                String::new()
            };
            let layer = self.latest.as_ref().and_then(|latest| latest.layers.get(name)).map_or("", String::as_str);
            format!("{name}: {}{change}{layer}", amount(size, unit))
        };
        users.into_iter().rev().take(NAMED_MAX).map(describe).collect()
    }

    async fn measure(&self) -> Survey {
        let engine = self.engine.clone();
        tokio::task::spawn_blocking(move || survey(&engine)).await.unwrap_or_default()
    }
}

pub(super) fn amount(count: u64, unit: Unit) -> String {
    match unit {
        Unit::Bytes => ByteSize(count.cast_signed()).to_string(),
        Unit::Inodes => format!("{count} files"),
    }
}

/// Says where each task with a large writable layer writes, and what will follow. The keys are those of a [`Survey`].
fn describe_layers(engine: &Engine, supply: Supply) -> BTreeMap<String, String> {
    let large =
        layers::of_tasks(engine).into_iter().filter(|(_, dir)| footprint(dir).of(supply.unit) >= supply.floor());
    let describe = |(container, dir): (ContainerDetails, PathBuf)| {
        let text = format!(
            ". It writes to {}, which is in no volume. If it fills the disk, it is paused, or removed with these files if its \
             service has other tasks",
            layers::largest_directory(&dir, supply.unit).display()
        );
        (format!("container {}", container.config.name), text)
    };
    large.map(describe).collect()
}

fn survey(engine: &Engine) -> Survey {
    let root = engine.data_dir();
    let mut dirs = vec![
        ("images and the build cache".to_owned(), root.join("image")),
        ("the logs of services".to_owned(), engine.log_archive_dir()),
        ("the cluster's state".to_owned(), root.join("swarm")),
        ("standby copies and the trash".to_owned(), root.join("volumes/.copies")),
    ];
    dirs.extend(
        engine
            .containers()
            .list()
            .into_iter()
            .map(|container| (format!("container {}", container.config.name), container.data_dir)),
    );
    let volumes = engine.volumes().list().into_iter().filter(|volume| !volume.has_device());
    dirs.extend(volumes.map(|volume| (format!("volume {}", volume.name), engine.volumes().dir(&volume.name))));
    let mut survey = Survey::from_iter(dirs.into_iter().map(|(name, dir)| (name, footprint(&dir))));
    let deleted = super::deleted_files::measure(engine);
    for container in engine.containers().list() {
        let Some(&bytes) = deleted.get(&container.id) else { continue };
        survey.insert(
            format!("deleted files that container {} keeps open", container.config.name),
            Footprint { bytes, inodes: 0 },
        );
    }

    let mut rest = Footprint {
        bytes: crate::host_state::disk_usage(root).used.0.unsigned_abs(),
        inodes: Supply::of(root)
            .iter()
            .filter(|supply| supply.unit == Unit::Inodes)
            .map(|supply| supply.total.saturating_sub(supply.free))
            .sum(),
    };
    for usage in survey.values() {
        rest.bytes = rest.bytes.saturating_sub(usage.bytes);
        rest.inodes = rest.inodes.saturating_sub(usage.inodes);
    }
    survey.insert("other files of the host, including bind mounts".to_owned(), rest);
    survey
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_of_a_disk_are_measured_again_once_space_was_freed() {
        let is_outdated = |seconds, free| {
            let measurement = Measurement {
                at: Instant::now() - Duration::from_secs(seconds),
                free: 5 << 30,
                survey: Survey::new(),
                layers: BTreeMap::new(),
            };
            measurement.is_outdated(&Supply { unit: Unit::Bytes, free, total: 100 << 30 })
        };
        assert_eq!([4 << 30, (5 << 30) + 4096, 6 << 30].map(|free| is_outdated(61, free)), [false, false, true]);
        assert!(!is_outdated(5, 6 << 30));
    }
}
