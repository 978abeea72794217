//! Creates and updates the objects of a stack.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_api_types::network::{CreateResponse, Network, NetworkCreate};
use skep_api_types::service::{self, Service as StoredService};
use skep_api_types::volume::VolumeCreate;
use skep_compose::preflight;
use skep_compose::project::{ComposeProject, StackObject};
use skep_compose::scope::PREDEFINED_NETWORKS;
use skep_compose::service::{ComposeService, PullPolicy};
use skep_model::ServiceSpec;
use skep_model::container::{ConfigReference, MountKind, SecretReference};
use skep_model::route::{Route, RouteSecret};
use skep_model::service::UpdateState;

use super::payloads::{self, StoredSecretOrConfig};
use crate::client::{Client, escape, read_json};
use crate::commands::service::{RegistryAuthUpdate, post_update};
use crate::commands::stack::services;
use crate::credentials::DockerCliConfig;
use crate::output::{print_line, print_warning};

/// Options for creating and updating the services of a stack.
#[derive(Clone, Copy, Debug)]
pub(in crate::commands) struct DeployOptions {
    /// Whether to remove services that are no longer in the Compose files.
    pub(in crate::commands) prune: bool,
    /// Whether nodes get the user's credentials for registries.
    pub(in crate::commands) with_registry_auth: bool,
}

/// Returns the service name and the target path for each writable bind mount of a service.
pub(in crate::commands) fn writable_binds(service: &StoredService) -> impl Iterator<Item = (String, String)> {
    let mounts = service.spec.task_template.container.mounts.iter();
    let writable = mounts.filter(|mount| mount.kind == MountKind::Bind && !mount.read_only);
    writable.map(|mount| (service.spec.name.clone(), mount.target.clone()))
}

/// Creates or updates everything that belongs to a stack. Does not wait for tasks.
pub(in crate::commands) async fn deploy(
    client: &Client,
    project: &ComposeProject,
    options: DeployOptions,
) -> anyhow::Result<()> {
    project.warnings.iter().for_each(print_warning);
    let all_services: Vec<StoredService> = client.get("/services").await?;
    preflight::check_ports(project, &all_services, options.prune)?;
    let existing = services(client, &project.name).await?;
    for service in existing.iter().filter(|service| options.prune && !project.contains(&service.spec.name)) {
        print_line(&format!("Removing service {}", service.spec.name))?;
        client.delete(&format!("/services/{}", service.id)).await?;
    }
    let ids = StackObjectIds::create(client, project).await?;
    for volume in &project.volumes {
        ensure_volume(client, volume).await?;
    }
    for service in &project.services {
        let existing = existing.iter().find(|existing| existing.spec.name == service.name());
        deploy_service(client, options, &ids, service, existing).await?;
    }
    Ok(())
}

/// The IDs of the networks, secrets and configs that services use, by name in the Compose project.
struct StackObjectIds {
    networks: BTreeMap<String, String>,
    secrets: BTreeMap<String, StoredSecretOrConfig>,
    configs: BTreeMap<String, StoredSecretOrConfig>,
}

impl StackObjectIds {
    /// Creates all missing networks, secrets and configs of a project.
    async fn create(client: &Client, project: &ComposeProject) -> anyhow::Result<Self> {
        let mut networks = BTreeMap::new();
        for network in &project.networks {
            networks.insert(network.name.clone(), ensure_network(client, network).await?);
        }
        let secrets = payloads::ensure(client, &project.name, "secret", &project.secrets).await?;
        let configs = payloads::ensure(client, &project.name, "config", &project.configs).await?;
        Ok(Self { networks, secrets, configs })
    }

    /// Returns the complete spec of a service, with IDs instead of names.
    fn resolve(&self, service: &ComposeService) -> anyhow::Result<ServiceSpec> {
        let mut spec = service.spec.clone();
        let task = Arc::make_mut(&mut spec.task_template);
        for network in &mut task.networks {
            if let Some(id) = self.networks.get(&network.target) {
                network.target.clone_from(id);
            }
        }
        for secret in &service.secrets {
            let StoredSecretOrConfig { id, name } = &self.secrets[&secret.name];
            let (secret_id, secret_name) = (id.parse()?, name.clone());
            task.container.secrets.push(SecretReference { file: secret.target.clone(), secret_id, secret_name });
        }
        for config in &service.configs {
            let StoredSecretOrConfig { id, name } = &self.configs[&config.name];
            let (config_id, config_name) = (id.parse()?, name.clone());
            task.container.configs.push(ConfigReference { file: config.target.clone(), config_id, config_name });
        }
        for secret in spec.routes.iter_mut().flat_map(Route::secrets_mut) {
            let StoredSecretOrConfig { id, name } = &self.secrets[&secret.name];
            *secret = RouteSecret { name: name.clone(), id: Some(id.parse()?) };
        }
        Ok(spec)
    }
}

/// Returns the ID of a network. Creates the network if it does not exist, unless it is external.
async fn ensure_network(client: &Client, network: &StackObject<NetworkCreate>) -> anyhow::Result<String> {
    let name = &network.name;
    if PREDEFINED_NETWORKS.contains(&name.as_str()) {
        return Ok(name.clone());
    }
    if let Some(found) = client.find::<Network>(&format!("/networks/{}?scope=swarm", escape(name))).await? {
        let changed = network.request.iter().flat_map(|request| changed_settings(&found, request)).collect::<Vec<_>>();
        if !changed.is_empty() {
            print_warning(format!(
                "network {name} exists with other settings ({}): remove the stack first to change them",
                changed.join(", ")
            ));
        }
        return Ok(found.id);
    }
    let request = network.request.as_ref().ok_or_else(|| {
        anyhow::anyhow!(
            "network {name} is declared as external, but could not be found: create it with \
             'skep network create -d overlay {name}'"
        )
    })?;
    print_line(&format!("Creating network {name}"))?;
    let created: CreateResponse = client.post_json("/networks/create", request).await?;
    Ok(created.id)
}

/// Returns the names of settings in which an existing network differs from the request to create it.
fn changed_settings(found: &Network, wanted: &NetworkCreate) -> Vec<String> {
    let flags = [
        ("Internal", wanted.internal != found.internal),
        ("Attachable", wanted.attachable != found.attachable),
        ("EnableIPv6", wanted.enable_ipv6.is_some_and(|wanted| wanted != found.enable_ipv6)),
        ("Subnet", wanted.ipam.config.iter().any(|pool| !has_subnet(found, &pool.subnet))),
    ];
    let flags = flags.into_iter().filter(|(_, is_changed)| *is_changed).map(|(name, _)| name.to_owned());
    let options = wanted.options.iter().filter(|(name, value)| found.options.get(*name) != Some(value));
    flags.chain(options.map(|(name, _)| name.clone())).collect()
}

fn has_subnet(network: &Network, subnet: &str) -> bool {
    subnet.is_empty() || network.ipam.config.iter().any(|pool| pool.subnet == subnet)
}

/// Creates a cluster volume if it does not exist. The spec of an existing volume cannot be changed.
async fn ensure_volume(client: &Client, volume: &StackObject<VolumeCreate>) -> anyhow::Result<()> {
    let (name, Some(request)) = (&volume.name, &volume.request) else { return Ok(()) };
    if !client.exists(&format!("/volumes/{}", escape(name))).await? {
        print_line(&format!("Creating volume {name}"))?;
        client.update("/volumes/create", request).await?;
    }
    Ok(())
}

async fn deploy_service(
    client: &Client,
    options: DeployOptions,
    ids: &StackObjectIds,
    service: &ComposeService,
    existing: Option<&StoredService>,
) -> anyhow::Result<()> {
    let name = service.name();
    let mut spec = ids.resolve(service)?;
    // Nodes fetch an image that was built here from each other.
    let needs_auth =
        options.with_registry_auth && (service.build.is_none() || service.pull_policy == PullPolicy::Always);
    let auth = if needs_auth { DockerCliConfig::header_for_image(&service.image)? } else { None };
    let task = Arc::make_mut(&mut spec.task_template);
    let is_other_mode =
        |existing: &&StoredService| std::mem::discriminant(&existing.spec.mode) != std::mem::discriminant(&spec.mode);
    if let Some(existing) = existing.filter(|existing| !is_other_mode(existing)) {
        // Keep the counter of forced updates: a change would restart all tasks.
        task.force_update = existing.spec.task_template.force_update;
        task.runtime.clone_from(&existing.spec.task_template.runtime);
        let auth = match auth {
            Some(header) => RegistryAuthUpdate::Set(header),
            None => RegistryAuthUpdate::Keep,
        };
        // An unchanged spec is still sent to run a job again, to change credentials, or to resume
        // a paused update.
        let update = existing.update_status.as_ref().and_then(|status| status.state);
        let is_needed = (spec.mode.is_job() && spec.schedule.is_none())
            || !matches!(auth, RegistryAuthUpdate::Keep)
            || update.is_some_and(UpdateState::is_paused);
        if existing.spec == spec && !is_needed {
            return print_line(&format!("Service {name} is up to date"));
        }
        print_line(&format!("Updating service {name} (id: {})", existing.id))?;
        return post_update(client, existing, &spec, auth).await;
    }
    if let Some(existing) = existing {
        print_line(&format!("Removing service {name}, as its mode has changed"))?;
        client.delete(&format!("/services/{}", existing.id)).await?;
    }
    print_line(&format!("Creating service {name}"))?;
    let created: service::CreateResponse =
        read_json(client.post_with_auth("/services/create", auth, &spec).await?).await?;
    created.warnings.iter().for_each(|warning| print_warning(format!("service {name}: {warning}")));
    Ok(())
}
