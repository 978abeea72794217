//! `skep stop`, `start` and `restart` for services.

use std::sync::Arc;

use skep_api_types::commands::ResolvedService;
use skep_api_types::service::Service;

use super::{RegistryAuthUpdate, post_update_with_query};
use crate::client::Client;
use crate::converge::{self, ServiceChange, WaitArgs};
use crate::names::{Names, full_name};
use crate::watcher::Watcher;

/// Time after which the client stops waiting for the tasks. The cluster still stops or starts them.
const START_TIMEOUT: &str = "5m";

/// Stops a service, and waits until its containers have ended.
pub(crate) async fn stop(client: &Client, names: &Names<'_>, service: &ResolvedService) -> anyhow::Result<()> {
    require_whole_service(service, "stop")?;
    client.post(&format!("/skep/v1/services/{}/stop", service.id)).await?;
    Watcher::new("skep ps")
        .poll(async |_| {
            let now = names.service(&service.id).await?;
            if now.containers.is_empty() {
                return Ok(Some(()));
            }
            anyhow::ensure!(now.stopped, "service {} was started again while it was stopping", service.name);
            Ok(None)
        })
        .await
}

/// Starts a service, and waits until its tasks run.
pub(crate) async fn start(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    require_whole_service(service, "start")?;
    client.post(&format!("/skep/v1/services/{}/start", service.id)).await?;
    if !service.stopped && !service.containers.is_empty() {
        return Ok(());
    }
    wait(client, service).await
}

/// Replaces the tasks of a service in a rolling update, or starts the service if it is stopped.
pub(crate) async fn restart(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    let found: Service = client.get(&format!("/services/{}", service.id)).await?;
    if found.stopped {
        return start(client, service).await;
    }
    let name = &service.name;
    anyhow::ensure!(
        found.spec.schedule.is_none(),
        "cannot restart {name}, which is a scheduled job: run it now with 'skep service trigger {name}'"
    );
    let mut spec = found.spec.clone();
    Arc::make_mut(&mut spec.task_template).force_update += 1;
    post_update_with_query(client, &found, &spec, RegistryAuthUpdate::Keep, "&keepImage=1").await?;
    wait(client, service).await
}

fn require_whole_service(service: &ResolvedService, verb: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        service.replica.is_none(),
        "cannot {verb} the single replica {}: {verb} the whole service, or use 'skep service scale'",
        full_name(service)
    );
    Ok(())
}

async fn wait(client: &Client, service: &ResolvedService) -> anyhow::Result<()> {
    let options = WaitArgs { timeout: Some(START_TIMEOUT.into()), change: ServiceChange::Start, ..WaitArgs::default() };
    converge::wait(client, &service.name, &options).await
}
