//! How the images of the simulated applications behave.

use std::time::Duration;

use skep_model::Task;
use skep_model::task::Interruption;
pub(crate) const CRASH_DELAY: Duration = Duration::from_secs(4);

pub(crate) const NAME: &str = "shop";

/// The image whose containers exit at once with an error.
pub(crate) const BAD_IMAGE: &str = "shop:bad";

/// The image whose containers exit after [`CRASH_DELAY`], when their release has already succeeded.
pub(crate) const CRASHING_IMAGE: &str = "shop:crashing";

/// Returns when the program of a running task crashes by itself. Most never do.
pub(crate) async fn crash(task: &Task) {
    if task.spec.container.image != CRASHING_IMAGE {
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(CRASH_DELAY).await;
}

/// Returns the reason for the end of a task of the application. Only faults of the host end its good images.
pub(crate) fn interruption(task: &Task) -> Option<Interruption> {
    let is_good = ![BAD_IMAGE, CRASHING_IMAGE].contains(&task.spec.container.image.as_str());
    (task.service_name.starts_with(NAME) && is_good).then_some(Interruption::HostFailure)
}

/// Returns whether a task belongs to the application itself, and not to a copy of it.
pub(crate) fn is_in_production(task: &Task) -> bool {
    task.service_name.split_once('_').is_some_and(|(application, _)| application == NAME)
}

/// Returns the image of a job that gives the database this version of its schema.
pub(crate) fn migration(version: u64) -> String {
    format!("migrate:{version}")
}

/// Returns the version of a [`migration`].
pub(crate) fn schema_of(spec: &skep_model::TaskSpec) -> Option<u64> {
    spec.container.image.strip_prefix("migrate:")?.parse().ok()
}
