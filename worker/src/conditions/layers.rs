//! Measures the files that tasks write outside of volumes.

use std::fs;
use std::path::{Path, PathBuf};

use skep_engine::{ContainerDetails, Engine};
use skep_host_files::disk::footprint;
use skep_host_files::reserve::Unit;

use crate::conversion::TASK_ID_LABEL;

/// The number of levels that [`largest_directory`] descends. Each reads the remaining files again.
const DEPTH_MAX: usize = 4;

/// Returns the containers of tasks, each with the directory of its writable layer.
pub(super) fn of_tasks(engine: &Engine) -> Vec<(ContainerDetails, PathBuf)> {
    let with_layer = |container: ContainerDetails| {
        // A plain container can inherit the label from its image, but not the name.
        let config = &container.config;
        let is_task = config.labels.get(TASK_ID_LABEL).is_some_and(|id| config.name.ends_with(&format!(".{id}")));
        let dir = engine.budgets().writable_layer(&container.id).filter(|_| is_task)?;
        Some((container, dir))
    };
    engine.containers().list().into_iter().filter_map(with_layer).collect()
}

/// Returns the deepest directory with more than half of a layer's usage, as a path in the container. Blocks.
pub(super) fn largest_directory(layer: &Path, unit: Unit) -> PathBuf {
    let half = footprint(layer).of(unit) / 2;
    let mut found = PathBuf::new();
    for _ in 0..DEPTH_MAX {
        let entries = fs::read_dir(layer.join(&found)).into_iter().flatten().flatten();
        let mut dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let Some(largest) = dirs.find(|dir| footprint(&dir.path()).of(unit) > half) else { break };

        // The name becomes part of a command that a user may copy into a shell.
        let name = largest.file_name();
        if !name.as_encoded_bytes().iter().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(byte)) {
            break;
        }
        found.push(name);
    }
    Path::new("/").join(found)
}
