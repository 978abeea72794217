//! Finds the directories of copies, and holds the containers that write to them.

use std::path::PathBuf;
use std::time::Duration;

use skep_engine::{Engine, FreezeError, WriteHold};
use skep_model::managed_volume::CopyId;
use skep_model::with_causes;
use skep_model::work::Consistency;
use skep_volume_copy::{CopyError, Hold, TrackedDir, Writers};

use crate::copies::CopyKeeper;
use crate::tracking::{Role, tracked};

/// The copies that a transfer or a backup reads. All functions block.
pub(super) struct SourceCopies<'a> {
    engine: &'a Engine,
    keeper: &'a CopyKeeper,
    copies: &'a [CopyId],
    consistency: Consistency,
    /// The names of the copies that are visible as volumes.
    volumes: Vec<String>,
    dirs: Vec<PathBuf>,
}

impl<'a> SourceCopies<'a> {
    /// Fails if a copy is missing, or is a user's directory that was replaced.
    pub(super) fn find(
        keeper: &'a CopyKeeper,
        copies: &'a [CopyId],
        consistency: Consistency,
    ) -> Result<Self, CopyError> {
        keeper.require_same_directories(copies).map_err(|message| other(message, false))?;
        let engine = keeper.engine();
        let mut source = Self { engine, keeper, copies, consistency, volumes: Vec::new(), dirs: Vec::new() };
        for &copy in copies {
            let missing = || other(format!("the data of the volume is missing on its node (copy {copy})"), false);
            let (volume, dir) = engine.volumes().copies().find(copy).ok_or_else(missing)?;
            source.volumes.extend(volume);
            source.dirs.push(dir);
        }
        Ok(source)
    }

    pub(super) fn tracked(&self, role: Role) -> Vec<TrackedDir> {
        self.copies.iter().zip(&self.dirs).map(|(&copy, dir)| tracked(self.engine, copy, dir.clone(), role)).collect()
    }

    /// Returns the longest time for which the writers may be held. There is no limit while none of them runs.
    pub(super) fn pause_limit(&self) -> Duration {
        match self.consistency {
            Consistency::Frozen(limit) if self.engine.freezer().require_stopped(&self.volumes).is_err() => {
                limit.duration()
            }
            Consistency::Frozen(_) | Consistency::Live | Consistency::Stopped => Duration::MAX,
        }
    }

    /// Fails if a copy was deleted, renamed or replaced. A pass may then have read only a part of it.
    fn require_unmoved(&self) -> Result<(), CopyError> {
        let is_unmoved = Self::find(self.keeper, self.copies, self.consistency)?.dirs == self.dirs;
        if is_unmoved { Ok(()) } else { Err(other("the volume was replaced during the copy".into(), true)) }
    }
}

impl Writers for SourceCopies<'_> {
    fn hold(&self) -> Result<Box<dyn Hold + '_>, CopyError> {
        let held = match self.consistency {
            Consistency::Frozen(limit) => self.engine.freezer().freeze(&self.volumes, limit.duration()),
            Consistency::Live | Consistency::Stopped => self.engine.freezer().require_stopped(&self.volumes),
        };
        Ok(Box::new(HeldCopies { hold: held.map_err(copy_error)?, source: self }))
    }
}

struct HeldCopies<'a> {
    hold: WriteHold,
    source: &'a SourceCopies<'a>,
}

impl Hold for HeldCopies<'_> {
    fn check(&self) -> Result<(), CopyError> {
        self.hold.check().map_err(copy_error)
    }

    fn release(self: Box<Self>) -> Result<Duration, CopyError> {
        let pause = self.hold.release().map_err(copy_error)?;
        self.source.require_unmoved().map(|()| pause)
    }
}

fn copy_error(error: FreezeError) -> CopyError {
    match error {
        FreezeError::Expired(limit) => CopyError::PauseExceeded(limit),
        FreezeError::Started => other(with_causes(&error), true),
        FreezeError::Running(_) | FreezeError::Failed(_) => other(with_causes(&error), false),
    }
}

pub(super) const fn other(message: String, is_temporary: bool) -> CopyError {
    CopyError::Other { message, is_temporary }
}
