//! Commands for volumes and backups.

pub(crate) mod backup;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod volume;
