//! `skep service update`

use std::sync::Arc;

use skep_api_types::service::Service;
use skep_model::container::ContainerSpec;
use skep_model::{ServiceSpec, TaskSpec};

use super::spec::{ServiceSpecArgs, find_network};
use super::{RegistryAuthUpdate, post_update, roll_back, routes};
use crate::client::Client;
use crate::commands::values::{name_of, words};
use crate::converge::{self, ServiceChange, WaitArgs};
use crate::output::print_line;

#[derive(clap::Args)]
pub(crate) struct ServiceUpdateArgs {
    #[command(flatten)]
    spec: ServiceSpecArgs,
    /// Service image
    #[arg(long)]
    image: Option<String>,
    /// Replace the tasks even if nothing has changed, with the newest build of a local image
    #[arg(long)]
    force: bool,
    /// Roll back to the previous specification
    #[arg(long)]
    rollback: bool,
    /// Remove an environment variable (repeatable)
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Remove a secret (repeatable)
    #[arg(long, value_name = "SECRET")]
    secret_rm: Vec<String>,
    /// Remove a config (repeatable)
    #[arg(long, value_name = "CONFIG")]
    config_rm: Vec<String>,
    /// Remove a constraint (repeatable)
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    /// Remove a label by its key (repeatable)
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Remove a container label by its key (repeatable)
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
    /// Remove a mount by its target path (repeatable)
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,
    /// Remove a generic resource (repeatable)
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
    /// Remove a placement preference (repeatable)
    #[arg(long, value_name = "PREF")]
    placement_pref_rm: Vec<String>,
    /// Remove a previously added supplementary user group from the container (repeatable)
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,
    /// Remove a custom host-to-IP mapping (repeatable)
    #[arg(long, value_name = "NAME[:IP]")]
    host_rm: Vec<String>,
    /// Remove a custom DNS server (repeatable)
    #[arg(long, value_name = "IP")]
    dns_rm: Vec<String>,
    /// Remove a DNS option (repeatable)
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,
    /// Remove a DNS search domain (repeatable)
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,
    /// Remove a sysctl option (repeatable)
    #[arg(long, value_name = "NAME")]
    sysctl_rm: Vec<String>,
    /// Remove a ulimit option (repeatable)
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,
    /// Remove a network (repeatable)
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    /// Remove a published port by its target port (repeatable)
    #[arg(long, value_name = "PORT[/PROTOCOL]")]
    publish_rm: Vec<String>,
    /// Remove a route (repeatable)
    #[arg(long, value_name = "HOST[/PATH]")]
    route_rm: Vec<String>,
    /// Remove the schedule; like any other job, the service then runs now and after each update
    #[arg(long, conflicts_with = "schedule")]
    schedule_rm: bool,
    /// Command to run, with its arguments
    #[arg(long, value_name = "COMMAND")]
    args: Option<String>,
    /// Name or ID of the service
    pub(super) service: String,
}

pub(super) async fn update(client: &Client, args: ServiceUpdateArgs) -> anyhow::Result<()> {
    if args.rollback {
        roll_back(client, &args.service).await?;
    } else {
        let found: Service = client.get(&format!("/services/{}", args.service)).await?;
        let mut spec = found.spec.clone();
        let task = Arc::make_mut(&mut spec.task_template);
        if let Some(image) = &args.image {
            task.container.image = args.spec.image(client, image).await;
        }
        if let Some(command) = &args.args {
            task.container.args = words(command)?;
        }
        for name in &args.network_rm {
            let network = find_network(client, name).await?;
            task.networks.retain(|attached| attached.target != network.id && attached.target != network.name);
        }
        task.force_update += u64::from(args.force);
        args.apply_removals(&mut spec);
        routes::remove(&mut spec, &args.route_rm)?;
        args.spec.apply(client, &mut spec).await?;
        let mounts = &spec.task_template.container.mounts;
        spec.volume_policies.retain(|policy| mounts.iter().any(|mount| mount.source == policy.volume));
        let auth = args.spec.registry_auth(&spec.task_template.container.image)?;
        post_update(client, &found, &spec, auth.map_or(RegistryAuthUpdate::Keep, RegistryAuthUpdate::Set)).await?;
    }
    let change = if args.rollback { ServiceChange::Rollback } else { ServiceChange::Update };
    let wait = WaitArgs { change, ..args.spec.wait.clone() };
    if wait.detach { print_line(&args.service) } else { converge::wait(client, &args.service, &wait).await }
}

impl ServiceUpdateArgs {
    fn apply_removals(&self, spec: &mut ServiceSpec) {
        if let Some(endpoint) = &mut spec.endpoint_spec {
            endpoint.ports.retain(|port| {
                let target = format!("{}/{}", port.target_port, port.protocol.as_str());
                !self.publish_rm.iter().any(|removed| *removed == target || format!("{removed}/tcp") == target)
            });
        }
        if self.schedule_rm {
            spec.schedule = None;
        }
        spec.labels.retain(|key, _| !self.label_rm.contains(key));
        let TaskSpec { placement, resources, container, .. } = Arc::make_mut(&mut spec.task_template);
        placement.constraints.retain(|constraint| !self.constraint_rm.contains(constraint));
        placement.preferences.retain(|preference| {
            !self.placement_pref_rm.contains(&format!("spread={}", preference.spread.spread_descriptor))
        });
        if let Some(reservations) = &mut resources.reservations {
            reservations.generic.retain(|resource| !contains(&self.generic_resource_rm, resource.kind()));
        }
        self.apply_container_removals(container);
    }

    fn apply_container_removals(&self, container: &mut ContainerSpec) {
        container.env.retain(|variable| !contains(&self.env_rm, name_of(variable)));
        container.hosts.retain(|host| {
            let (ip, name) = host.split_once(' ').unwrap_or((host, ""));
            !contains(&self.host_rm, name) && !self.host_rm.contains(&format!("{name}:{ip}"))
        });
        container.secrets.retain(|secret| !self.secret_rm.contains(&secret.secret_name));
        container.configs.retain(|config| !self.config_rm.contains(&config.config_name));
        container.mounts.retain(|mount| !self.mount_rm.contains(&mount.target));
        container.ulimits.retain(|ulimit| !self.ulimit_rm.contains(&ulimit.name));
        container.groups.retain(|group| !self.group_rm.contains(group));
        if let Some(dns) = &mut container.dns {
            dns.nameservers.retain(|server| !self.dns_rm.contains(server));
            dns.options.retain(|option| !self.dns_option_rm.contains(option));
            dns.search.retain(|domain| !self.dns_search_rm.contains(domain));
        }
        container.labels.retain(|key, _| !self.container_label_rm.contains(key));
        container.sysctls.retain(|name, _| !self.sysctl_rm.contains(name));
    }
}

fn contains(names: &[String], text: &str) -> bool {
    names.iter().any(|name| name == text)
}
