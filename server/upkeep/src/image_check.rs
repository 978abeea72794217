//! Asks the registries whether the tags of services stand for newer images. It pulls nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_http::DaemonState;
use skep_http::caller::now;
use skep_images::credentials::RegistryAccess;
use skep_images::digest::Digest;
use skep_images::store::{BaseImage, Image};
use skep_images::{Platform, familiar, repository};
use skep_loops::Loop;
use skep_manager::Manager;
use skep_manager_core::access::registry_logins;
use skep_manager_core::applications::image_check::{CheckResult, due_services};
use skep_manager_core::control::Command;
use skep_model::address_rules::AddressRules;
use skep_model::image_check::OutdatedImage;
use skep_model::user::Principal;
use skep_model::{Service, with_causes};
use skep_raft_store::Tables;

/// How often the leader tests whether a check is due.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The time for all requests about one service.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The label in which Compose files and Docker's client keep the image's name as the user has written it.
const WRITTEN_IMAGE_LABEL: &str = "com.docker.stack.image";

/// Checks the images whenever that is due. A loop of the leader.
pub async fn run(state: Arc<DaemonState>, manager: Manager, rounds: Loop) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let tables = manager.stale_view();
        let Some((services, is_complete)) = due_services(&tables, now()) else { continue };

        if is_complete {
            crate::registries::check_passwords(&state, &manager, &rounds).await;
        }

        let mut result = CheckResult { is_complete, ..CheckResult::default() };
        for service in services {
            let check = ServiceCheck { state: &state, tables: &tables, service: &service };
            match rounds.step(tokio::time::timeout(TIMEOUT, check.run())).await {
                Ok(Ok(Some(found))) => result.outdated.push(found),
                Ok(Ok(None)) => drop(result.current.insert(service.id)),
                Ok(Err(error)) => {
                    tracing::info!(
                        service = service.spec.name,
                        error = with_causes(&*error),
                        "cannot check for a newer image"
                    );
                }
                Err(_) => {
                    tracing::info!(service = service.spec.name, "cannot check for a newer image: the registry is slow")
                }
            }
        }
        // After an error, the check is still due.
        drop(manager.execute(Principal::Root, Command::ReportImageCheck { result }).await);
    }
}

struct ServiceCheck<'a> {
    state: &'a DaemonState,
    tables: &'a Tables,
    service: &'a Service,
}

impl ServiceCheck<'_> {
    /// Returns the service's own tag if that has a newer image, or else the tag of its base if that has one.
    async fn run(&self) -> anyhow::Result<Option<OutdatedImage>> {
        let deployed = &self.service.spec.task_template.container.image;
        let Some((tag, digest)) = deployed.split_once('@') else { return Ok(None) };
        let outdated = |tag: &str, is_base, digest| OutdatedImage {
            service: self.service.id,
            deployed: deployed.clone(),
            tag: familiar(tag).to_owned(),
            is_base,
            since: now(),
            digest,
            digest_since: now(),
        };

        // The managers have a copy of each image that is in no registry.
        let local = self.state.engine.images().variants(deployed).unwrap_or_default();
        let repository = repository(tag);
        let is_published = local.iter().all(|image| image.published_in(&repository).any(|known| known == digest));
        let has_tag = tag.rsplit('/').next().is_some_and(|name| name.contains(':'));
        let is_pinned = self.service.spec.labels.get(WRITTEN_IMAGE_LABEL).is_some_and(|written| written.contains('@'));
        if is_published && has_tag && !is_pinned {
            let latest = self.state.engine.images().transfer().digest_of(tag, &self.access(tag).await).await?;
            if latest.as_deref() != Some(digest) && self.has_tag_moved(tag, digest, &local).await? {
                // The digest becomes a part of a service's spec.
                let latest = latest.filter(|text| text.parse::<Digest>().is_ok());
                return Ok(Some(outdated(tag, false, latest.unwrap_or_default())));
            }
        }

        // A new base only helps if the user builds the image.
        for image in local.iter().filter(|_| !is_published) {
            let Some(BaseImage { tag, id }) = self.state.engine.images().store().base_of(&image.id) else { continue };
            let latest = self.image_id(&tag, &image.platform()).await?;
            if latest != id {
                return Ok(Some(outdated(&tag, true, latest.to_string())));
            }
        }
        Ok(None)
    }

    /// Returns whether `tag` stands for another image than `digest`, on a platform on which the service has tasks. The index
    /// of an official image also changes with each build for another platform.
    async fn has_tag_moved(&self, tag: &str, digest: &str, local: &[Image]) -> anyhow::Result<bool> {
        for platform in self.platforms() {
            let in_use = match local.iter().find(|image| image.architecture == platform.architecture) {
                Some(image) => image.id.clone(),
                None => self.image_id(&format!("{}@{digest}", repository(tag)), &platform).await?,
            };
            if self.image_id(tag, &platform).await? != in_use {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the platforms of the service's tasks. A job that has not run yet may run on any node.
    fn platforms(&self) -> Vec<Platform> {
        let tasks = self.tables.tasks_of_service(self.service.id);
        let mut nodes = Vec::from_iter(tasks.filter_map(|task| self.tables.nodes.get(task.node_id?)));
        if nodes.is_empty() {
            nodes.extend(self.tables.nodes.iter());
        }
        let architectures = BTreeSet::from_iter(nodes.iter().map(|node| node.description.architecture_alias()));
        architectures.into_iter().filter_map(|name| Platform::parse_list(name).ok()?.pop()).collect()
    }

    async fn image_id(&self, name: &str, platform: &Platform) -> anyhow::Result<Digest> {
        Ok(self.state.engine.images().transfer().image_id(name, platform, &self.access(name).await).await?)
    }

    async fn access(&self, name: &str) -> RegistryAccess {
        let login = registry_logins::for_image(self.tables, self.service.owner, name);
        let anonymous = RegistryAccess::anonymous(AddressRules::NoMetadata);
        self.state.engine.images().choose_access(name, anonymous, login.as_ref()).await
    }
}
