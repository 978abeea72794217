//! Asks the cluster to remove an application, and watches it do so.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use hyper::Method;
use skep_api_types::application::Application;
use skep_api_types::operation::Started;

use crate::client::{Client, escape, read_json};
use crate::commands::volume::removal::await_removal;
use crate::converge::release::application_path;
use crate::operations::{self, print_escaped};
use crate::watcher::Watcher;

/// Maximum time to wait for the tasks of a removed application.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns whether an application has anything apart from volumes.
pub(crate) fn is_deployed(application: &Application) -> bool {
    application.is_removing
        || application.current > 0
        || !application.services.is_empty()
        || !application.objects.is_empty()
}

/// Removes an application, and puts these volumes of it into the trash. Unless `detach` is set, waits for the end, and
/// reports the objects that the cluster had to keep. Returns the ID of the operation.
pub(crate) async fn remove(
    client: &Client,
    application: &Application,
    volumes: &BTreeSet<String>,
    detach: bool,
) -> anyhow::Result<String> {
    let path = application_path(&application.name);
    let names = Vec::from_iter(volumes.iter().cloned());
    let response = client.send(Method::DELETE, &format!("{path}?volumes={}", escape(&names.join(",")))).await?;
    let Started { id } = read_json(response).await?;
    for service in &application.services {
        print_escaped(&format!("Removing service {}", service.name))?;
    }
    if detach {
        return Ok(id);
    }
    // The ID is empty if a repeated request has found the removal complete.
    if !id.is_empty() {
        await_end(client, &id, &application.name).await?;
    }

    let left = client.find::<Application>(&path).await?.unwrap_or_default();
    for object in &application.objects {
        match left.objects.contains(object) {
            true => print_escaped(&format!("Keeping {object}, which is still in use"))?,
            false => print_escaped(&format!("Removing {object}"))?,
        }
    }
    names.iter().try_for_each(|name| print_escaped(&format!("Removing volume {name}")))?;
    if !names.is_empty() {
        await_removal(client, &names).await?;
    }
    Ok(id)
}

async fn await_end(client: &Client, id: &str, name: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    let ended = Watcher::of_final_operation(id)
        .run(async |_| {
            let ended = operations::result(client, id, None).await?;
            anyhow::ensure!(
                ended.is_some() || Instant::now() < deadline,
                "the tasks of {name} have not stopped after {REMOVAL_TIMEOUT:?}: check 'skep node ls'. The cluster goes on"
            );
            Ok(ended)
        })
        .await?;
    operations::require_success(&ended)
}
