//! `skep app export`: writes the Compose file of an application.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use skep_api_types::image::Image;
use skep_api_types::network::{Network, NetworkCreate};
use skep_compose::export::Export;
use skep_model::owner::NAMESPACE_LABEL;

use crate::client::Client;
use crate::commands::deployment;
use crate::output::print_text;

pub(crate) async fn application(client: &Client, name: &str, output: Option<&Path>) -> anyhow::Result<()> {
    let mut services = deployment::services(client, name).await?;
    ensure!(!services.is_empty(), "application {name} has no services: see 'skep stack ls'");
    services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    let networks: Vec<Network> = client.get("/networks").await?;

    let mut export = Export { name: name.to_owned(), ..Export::default() };
    for mut spec in services.into_iter().map(|service| service.spec) {
        let image = client.find::<Image>(&format!("/images/{}/json", spec.task_template.container.image)).await;
        let of_image = image.ok().flatten().unwrap_or_default().config.volumes;
        let implied: Vec<String> =
            spec.named_anonymous_volumes().filter(|it| of_image.contains_key(*it)).map(str::to_owned).collect();
        let task = Arc::make_mut(&mut spec.task_template);
        task.container.mounts.retain(|mount| !implied.contains(&mount.target));
        for used in &mut task.networks {
            let Some(network) = networks.iter().find(|network| network.id == used.target) else { continue };
            used.target.clone_from(&network.name);
            if network.labels.get(NAMESPACE_LABEL).is_some_and(|owner| owner == name) {
                let own = export.networks.entry(network.name.clone()).or_insert_with(|| settings(network));
                // The subnet only matters to a fixed address.
                if matches!(used.address(), Ok(Some(_))) {
                    own.ipam = network.ipam.clone();
                }
            }
        }
        export.services.push(spec);
    }

    let text = export.to_yaml()?;
    let Some(path) = output else { return print_text(&text) };
    // Variables may have passwords.
    let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("cannot create {}", path.display()))
}

fn settings(network: &Network) -> NetworkCreate {
    let mut options = network.options.clone();
    options.retain(|key, _| !key.ends_with(".vxlanid_list"));
    NetworkCreate {
        internal: network.internal,
        attachable: network.attachable,
        enable_ipv6: network.enable_ipv6.then_some(true),
        labels: network.labels.clone(),
        options,
        ..NetworkCreate::default()
    }
}
