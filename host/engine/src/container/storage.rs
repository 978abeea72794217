//! Storage drivers: create the root file system of a container from image layers, and determine its
//! changes.
//!
//! All drivers store layers in the format of overlayfs. Therefore, images work with all drivers,
//! and containers with different drivers can coexist. A container keeps the driver it was created
//! with.

mod overlay;
mod plain;

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use skep_host_files::disk;
use skep_model::with_causes;

use self::overlay::Overlay2;
use self::plain::{Btrfs, Vfs};
use crate::container::config::StorageDriver;
use crate::container::rootfs::StorageBackend;

impl StorageDriver {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Overlay2 => "overlay2",
            Self::Vfs => "vfs",
            Self::Btrfs => "btrfs",
        }
    }

    /// Returns the driver with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Overlay2, Self::Vfs, Self::Btrfs].into_iter().find(|driver| driver.as_str() == name)
    }

    /// Chooses the driver for the data directory `dir`: the requested one, or the one used before,
    /// or one that works. Fails if a requested driver does not work.
    pub(crate) fn choose(requested: Option<Self>, dir: &Path) -> io::Result<Self> {
        let file = dir.join("storage-driver");
        let before = fs::read_to_string(&file).ok().and_then(|name| Self::from_name(name.trim()));
        let driver = Self::choose_after(before, requested, dir)?;
        // Do not save `vfs` if it was only chosen as the last resort, so that a later start of the
        // daemon can switch to a better driver.
        let is_chosen = requested.is_some() || driver != Self::Vfs;
        if is_chosen
            && before != Some(driver)
            && let Err(error) = disk::write_whole(&file, driver.as_str().as_bytes())
        {
            // A warning is enough: the daemon tries to save the driver's name again at its next
            // start.
            tracing::warn!(path = %file.display(), error = with_causes(&error), "cannot save the name of the storage driver");
        }
        Ok(driver)
    }

    fn choose_after(before: Option<Self>, requested: Option<Self>, dir: &Path) -> io::Result<Self> {
        let driver = requested.or(before).unwrap_or_default();
        match (driver.check_support(dir), requested) {
            (Ok(()), _) => Ok(driver),
            (Err(error), Some(_)) => Err(error),
            // Do not switch drivers: existing containers need the previously used driver.
            (Err(error), None) if before.is_some() => {
                let driver_name = driver.as_str();
                tracing::error!(
                    error = with_causes(&error),
                    "the storage driver {driver_name} does not work: containers cannot start"
                );
                Ok(driver)
            }
            // The test of the driver failed only because the disk is full: do not fall back to vfs.
            (Err(error), None) if error.kind() == io::ErrorKind::StorageFull => Ok(driver),
            (Err(error), None) => {
                let dir = dir.display();
                let driver = driver.as_str();
                tracing::warn!(%dir, error = with_causes(&error), "the storage driver {driver} does not work here: using vfs, which copies all files of containers");
                Ok(Self::Vfs)
            }
        }
    }

    fn check_support(self, dir: &Path) -> io::Result<()> {
        match self {
            Self::Overlay2 => overlay::check_support(dir),
            Self::Vfs => Ok(()),
            Self::Btrfs => plain::is_btrfs(dir),
        }
    }

    /// Returns the implementation of this driver.
    pub(crate) fn open(self, data_dir: &Path) -> Arc<dyn StorageBackend> {
        match self {
            Self::Overlay2 => Arc::new(Overlay2),
            Self::Vfs => Arc::new(Vfs),
            Self::Btrfs => Arc::new(Btrfs::new(data_dir)),
        }
    }
}
