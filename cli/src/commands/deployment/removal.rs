//! Asks the cluster to remove an application, and watches it do so.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use skep_api_types::application::Application;

use crate::client::{Client, escape};
use crate::commands::volume::removal::await_removal;
use crate::converge::release::application_path;
use crate::operations::print_escaped;
use crate::watcher::Watcher;

/// Maximum time to wait for the tasks of a removed application.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns whether an application has anything apart from volumes.
pub(in crate::commands) fn is_deployed(application: &Application) -> bool {
    application.is_removing
        || application.current > 0
        || !application.services.is_empty()
        || !application.objects.is_empty()
}

/// Removes an application, and puts these volumes of it into the trash. Unless `detach` is set, waits for the end, and
/// reports the objects that the cluster had to keep.
pub(in crate::commands) async fn remove(
    client: &Client,
    application: &Application,
    volumes: &BTreeSet<String>,
    detach: bool,
) -> anyhow::Result<()> {
    let path = application_path(&application.name);
    let names = Vec::from_iter(volumes.iter().cloned());
    client.delete(&format!("{path}?volumes={}", escape(&names.join(",")))).await?;
    for service in &application.services {
        print_escaped(&format!("Removing service {}", service.name))?;
    }
    if detach {
        return Ok(());
    }

    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    let left = Watcher::new("skep operation ls")
        .run(async |_| {
            let left = client.find::<Application>(&path).await?.unwrap_or_default();
            if !left.is_removing {
                return Ok(Some(left));
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "the tasks of {} have not stopped after {REMOVAL_TIMEOUT:?}: check 'skep node ls'. The cluster goes on",
                application.name
            );
            Ok(None)
        })
        .await?;
    for object in &application.objects {
        match left.objects.contains(object) {
            true => print_escaped(&format!("Keeping {object}, which is still in use"))?,
            false => print_escaped(&format!("Removing {object}"))?,
        }
    }
    names.iter().try_for_each(|name| print_escaped(&format!("Removing volume {name}")))?;
    if names.is_empty() { Ok(()) } else { await_removal(client, &names).await }
}
