//! The state file of a running node, which several of its parts read and change.

use std::path::PathBuf;

use parking_lot::Mutex;
use skep_model::with_causes;

use crate::state::NodeStateFile;

/// The contents of the state file. Each change is saved at once.
pub(super) struct SavedState {
    dir: PathBuf,
    file: Mutex<NodeStateFile>,
}

impl SavedState {
    pub(super) const fn new(dir: PathBuf, file: NodeStateFile) -> Self {
        Self { dir, file: Mutex::new(file) }
    }

    pub(super) fn get(&self) -> NodeStateFile {
        self.file.lock().clone()
    }

    /// Changes and saves the state. If the disk fails, logs an error, and the change only holds until a restart.
    pub(super) fn change(&self, change: impl FnOnce(&mut NodeStateFile)) {
        let mut state = self.file.lock();
        change(&mut state);
        if let Err(error) = state.save(&self.dir) {
            tracing::error!(dir = %self.dir.display(), error = with_causes(&error), "cannot save the node's state");
        }
    }

    /// Records that the cluster has all objects of its backup.
    pub(super) fn finish_restore(&self) -> std::io::Result<()> {
        let mut state = self.file.lock();
        state.is_restoring = false;
        state.save(&self.dir)
    }

    pub(super) fn raft_dir(&self) -> PathBuf {
        self.dir.join("raft")
    }
}
