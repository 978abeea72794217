//! Notices when the kernel kills a process of a task for lack of memory, and the task goes on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_engine::{ContainerState, Engine};
use skep_model::TaskId;

use crate::conversion::TASK_ID_LABEL;

/// The tasks whose main process has outlived a kill for lack of memory, each with the number of kills and the time of the last.
#[derive(Default)]
pub(crate) struct OomKills(BTreeMap<TaskId, (u64, Instant)>);

impl OomKills {
    /// How long a kill is reported, unless its container restarts.
    const REPORT_TIME: Duration = Duration::from_secs(3600);

    /// Reads the counters of all running tasks, and returns those with a recent kill.
    pub(crate) fn poll(&mut self, engine: &Engine) -> BTreeMap<TaskId, u64> {
        let before = std::mem::take(&mut self.0);
        for container in engine.containers().list() {
            let task = container.config.labels.get(TASK_ID_LABEL).and_then(|id| id.parse().ok());
            let Some(task) = task.filter(|_| matches!(container.state, ContainerState::Running(_))) else { continue };
            let count = engine.containers().counters(&container.id).map_or(0, |counters| counters.oom_kills());
            if count > 0 {
                let unchanged = before.get(&task).copied().filter(|&(known, _)| known == count);
                self.0.insert(task, unchanged.unwrap_or_else(|| (count, Instant::now())));
            }
        }
        let recent = self.0.iter().filter(|(_, (_, at))| at.elapsed() < Self::REPORT_TIME);
        recent.map(|(&task, &(count, _))| (task, count)).collect()
    }
}
