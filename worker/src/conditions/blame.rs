//! Decides which task is filling a disk, by comparing the growth of writable layers with the loss of free space.
//!
//! A writable layer may hold a user's data, so its size alone is no reason to remove it.

use std::collections::BTreeMap;

use skep_host_files::reserve::Supply;

/// The growing layers must have one part in this many of the disk. Otherwise, removing them would not help.
const DISK_SHARE: u64 = 10;

/// The writable layer of a task's container.
#[derive(Clone, Debug)]
pub(super) struct Layer {
    pub(super) container: String,
    pub(super) service_id: String,
    /// In the unit of the supply: bytes or inodes.
    pub(super) size: u64,
    pub(super) has_ended: bool,
    /// Whether no other task of the service can take the work. Such a task is paused instead of removed.
    pub(super) is_only_task: bool,
}

/// The measurements of one supply on its way down.
#[derive(Default)]
pub(super) struct Blame {
    /// The size of each container's layer, by the free amount at that time.
    samples: BTreeMap<u64, BTreeMap<String, u64>>,
    /// The size at which a task has filled the disk, by the ID of its service.
    offenders: BTreeMap<String, u64>,
}

impl Blame {
    /// Returns whether the supply has changed by enough for a new measurement. The steps shrink as the disk fills.
    pub(super) fn is_sample_due(&self, supply: Supply) -> bool {
        self.samples.keys().next().is_none_or(|&last| last.abs_diff(supply.free) > last.max(supply.floor()) / 4)
    }

    /// Records a measurement, and returns the layer whose task has to stop writing.
    pub(super) fn handle_sample(&mut self, supply: Supply, layers: &[Layer]) -> Option<Layer> {
        let culprit = self.choose(supply, layers).cloned();
        // A paused task frees nothing. Its neighbours must not be blamed for the space that it has taken.
        if culprit.as_ref().is_some_and(|layer| layer.is_only_task) {
            self.samples.clear();
        }
        if self.is_sample_due(supply) {
            self.samples.retain(|&free, _| free > supply.free);
            self.samples
                .insert(supply.free, layers.iter().map(|layer| (layer.container.clone(), layer.size)).collect());
        }
        if let Some(layer) = culprit.as_ref().filter(|layer| !layer.has_ended && !layer.is_only_task) {
            self.offenders.entry(layer.service_id.clone()).or_insert(layer.size);
        }
        culprit
    }

    pub(super) fn forget_offenders(&mut self) {
        self.offenders.clear();
    }

    fn choose<'a>(&self, supply: Supply, layers: &'a [Layer]) -> Option<&'a Layer> {
        // The replacement of a removed task usually does the same. It must not starve its neighbours again and again.
        if !supply.is_used_up() {
            let repeats = |layer: &&Layer| {
                !layer.is_only_task && self.offenders.get(&layer.service_id).is_some_and(|size| layer.size > size / 2)
            };
            return self.growing(supply, layers).into_iter().find(repeats).filter(|_| supply.free < supply.total / 2);
        }
        let ended = layers.iter().filter(|layer| layer.has_ended && layer.size >= supply.floor());
        ended.max_by_key(|layer| layer.size).or_else(|| self.growing(supply, layers).first().copied())
    }

    /// Returns the large layers that have grown, the fastest first. The list is empty unless they have used at least half of the recent loss.
    fn growing<'a>(&self, supply: Supply, layers: &'a [Layer]) -> Vec<&'a Layer> {
        let Some((&free_before, sizes)) = self.samples.range(supply.free + supply.floor() / 2..).next() else {
            // The daemon has started on a full disk, so it cannot know what has filled it.
            return Vec::new();
        };
        let loss = free_before - supply.free;
        let growth = |layer: &Layer| layer.size.saturating_sub(sizes.get(&layer.container).copied().unwrap_or(0));

        let mut found = Vec::from_iter(layers.iter().filter(|layer| layer.size >= supply.floor() && growth(layer) > 0));
        found.sort_by_key(|layer| std::cmp::Reverse(growth(layer)));
        let are_cause = found.iter().map(|layer| growth(layer)).sum::<u64>() >= loss / 2;
        let are_large = found.iter().map(|layer| layer.size).sum::<u64>() >= supply.total / DISK_SHARE;
        if are_cause && are_large { found } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use skep_host_files::reserve::Unit;

    use super::*;

    /// Each row has the free part of a disk of 1000 bytes, the layers of services `a` and `b`, and the service whose task is blamed.
    /// That of `b` is its only one.
    #[track_caller]
    fn check(rows: &[(u64, [u64; 2], &str)]) {
        let mut blame = Blame::default();
        for &(free, [a, b], expected) in rows {
            let layers = [("a", a), ("b", b)].map(|(name, size)| Layer {
                container: name.into(),
                service_id: name.into(),
                size,
                has_ended: false,
                is_only_task: name == "b",
            });
            let culprit = blame.handle_sample(Supply { unit: Unit::Bytes, free, total: 1000 }, &layers);
            assert_eq!(culprit.map(|layer| layer.container).unwrap_or_default(), expected, "with {free} free");
        }
    }

    #[test]
    fn large_layer_stays_if_something_else_fills_the_disk() {
        check(&[(400, [550, 0], ""), (10, [560, 0], ""), (0, [560, 0], "")]);
        check(&[(400, [550, 0], ""), (10, [551, 380], "b")]);
    }

    #[test]
    fn daemon_that_starts_on_a_full_disk_waits_until_a_layer_grows() {
        check(&[(0, [700, 0], ""), (0, [700, 0], ""), (100, [700, 0], ""), (0, [800, 0], "a")]);
    }

    #[test]
    fn only_task_is_blamed_once_each_time_that_it_fills_the_disk() {
        check(&[(900, [100, 0], ""), (20, [110, 870], "b"), (19, [111, 870], ""), (130, [0, 870], "")]);
        check(&[(900, [0, 0], ""), (20, [0, 880], "b"), (900, [0, 0], ""), (400, [0, 500], ""), (20, [0, 880], "b")]);
    }

    #[test]
    fn replacement_is_removed_before_the_disk_is_full_again() {
        check(&[(900, [0, 0], ""), (300, [600, 0], ""), (20, [880, 0], "a"), (900, [0, 0], ""), (400, [500, 0], "a")]);
    }
}
