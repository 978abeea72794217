//! The timeline of a cluster.
//!
//! Each manager turns each commit into the same events, and keeps them outside of Raft. [`fold`] joins their
//! lists. The order of events says nothing about causes, so no problem is explained by them.

mod events;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::history::{EventKind, HistoryEvent};

pub use events::of_commit;

/// The longest time between two crashes of one series.
const SERIES_GAP_MAX: Duration = Duration::from_secs(600);
/// The longest time between two backups of one series. Backups are often hourly.
const BACKUP_GAP_MAX: Duration = Duration::from_secs(90 * 60);

/// Sorts events by time, drops duplicates, and turns each series of equal events into one.
///
/// The events may have been folded before. A change of an application ends its series.
#[must_use]
pub fn fold(mut events: Vec<HistoryEvent>) -> Vec<HistoryEvent> {
    events.sort_by_key(|event| (event.time, event.kind));
    let mut folded: Vec<HistoryEvent> = Vec::new();
    let mut latest: BTreeMap<(String, EventKind, String), usize> = BTreeMap::new();
    for event in events {
        let gap = match event.kind {
            EventKind::Crash | EventKind::Restart | EventKind::Failure => SERIES_GAP_MAX,
            EventKind::Backup => BACKUP_GAP_MAX,
            _ => Duration::ZERO,
        };
        let key = (event.application.clone(), event.kind, event.text.clone());
        let series = latest.get(&key).map(|&index| &mut folded[index]);
        if let Some(series) = series.filter(|series| event.time <= series.last_time.plus(gap)) {
            let is_same_series = event.time <= series.last_time;
            series.count =
                if is_same_series { series.count.max(event.count) } else { series.count.saturating_add(event.count) };
            if event.last_time > series.last_time {
                *series = HistoryEvent { time: series.time, count: series.count, ..event };
            }
            continue;
        }
        if matches!(event.kind, EventKind::Release | EventKind::Change) {
            latest.retain(|(application, ..), &mut index| {
                *application != event.application || folded[index].last_time >= event.time
            });
        }
        latest.insert(key, folded.len());
        folded.push(event);
    }
    folded
}
