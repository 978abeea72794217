//! Gives the volume of a project's directory what a bind mount would have: its first files and its subdirectories.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use skep_host_files::root;
use skep_model::container::Mount;
use skep_model::project::FILES_SUBPATH;
use skep_model::with_causes;
use skep_model::work::{CopyOrder, CopyOrigin};
use tokio::task::spawn_blocking;

use super::{CopyKeeper, new_volume};
use crate::images::{ImageAccess, ImagePuller};

/// The delay before a copy is filled again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl CopyKeeper {
    /// Creates the copies that start with the files of an image. Never returns.
    pub(crate) async fn fill_from_seeds(&self, images: &ImagePuller) {
        let mut outcomes = self.outcome.subscribe();
        loop {
            let unseeded = outcomes.borrow_and_update().unseeded.clone();
            let mut has_failed = false;
            for order in &unseeded {
                let CopyOrigin::Image(image) = &order.origin else { continue };
                // The end of the claim makes the keeper look at the result.
                let _claim = self.claim(vec![order.id]).await;
                if let Err(error) = self.fill(images, order, image).await {
                    let error = format!("cannot copy the first files to volume {}: {error}", order.volume);
                    self.seed_errors.send_modify(|errors| drop(errors.insert(image.clone(), error)));
                    has_failed = true;
                }
            }
            if unseeded.is_empty() {
                self.seed_errors.send_modify(|errors| errors.clear());
            }
            if has_failed {
                tokio::time::sleep(RETRY_DELAY).await;
            } else {
                outcomes.changed().await.expect("the keeper has the sender");
            }
        }
    }

    async fn fill(&self, images: &ImagePuller, order: &CopyOrder, image: &str) -> Result<(), String> {
        let access = ImageAccess::of_application(None);
        images.get_for_any_platform(&self.engine, image, &access).await?;
        let engine = self.engine.clone();
        let image = engine.images().get(image).map_err(|error| with_causes(&error))?;
        let order = order.clone();
        let fill = move || {
            let copies = engine.volumes().copies();
            if copies.find(order.id).is_some() {
                return Ok(());
            }
            let files = engine.images().files(&image)?;
            copies.create_aside_from(order.id, new_volume(&order), &files.root(), FILES_SUBPATH)
        };
        spawn_blocking(fill).await.map_err(|error| error.to_string())?.map_err(|error| with_causes(&error))
    }

    /// Returns why the copy of an order could not be filled.
    pub(super) fn seed_error(&self, order: &CopyOrder) -> Option<String> {
        let CopyOrigin::Image(image) = &order.origin else { return None };
        self.seed_errors.borrow().get(image).cloned()
    }

    /// Creates the directory that a task mounts from a volume, if it is missing and the orders say so.
    pub(crate) fn ensure_subpath(&self, mount: &Mount) -> Result<(), String> {
        let subpath = mount.volume_options.as_ref().map_or("", |options| &options.subpath);
        let orders = self.orders.borrow().clone().unwrap_or_default();
        if subpath.is_empty() || !orders.iter().any(|order| order.volume == mount.source && order.creates_subpaths) {
            return Ok(());
        }
        let dir = self.engine.volumes().dir(&mount.source);
        match root::open_path_in_root(&dir, Path::new(subpath)) {
            Err(error) if error.kind() == ErrorKind::NotFound && dir.is_dir() && !dir.is_symlink() => {
                let failed = |error| format!("cannot create {subpath} in volume {}: {error}", mount.source);
                root::ensure_dir(&dir, &root::clean(subpath), None).map(drop).map_err(failed)
            }
            // The start of the container reports other errors.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
