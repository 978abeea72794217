//! Plans an adoption with or without Traefik's routes.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use skep_adoption::traefik::{self, ClusterSettings, Traefik};
use skep_adoption::{Fleet, Member, Plan, Switch, Workload};
use skep_api_types::dns::DnsStatus;
use skep_api_types::route::RouteSettingsBody;
use skep_model::SecretBytes;
use skep_model::route::Route;

use super::docker;
use super::selection::Selected;
use crate::client::Client;

/// What routes need.
#[derive(Default)]
pub(super) struct Routes {
    pub(super) secrets: BTreeMap<String, SecretBytes>,
    pub(super) certificates: BTreeMap<String, SecretBytes>,
}

/// Returns the plans in the order of their deployment.
pub(super) async fn plan<'a>(
    client: &Client,
    fleet: &'a Fleet,
    applications: &'a [Selected<'a>],
    everything: &'a [Workload<'a>],
    with_routes: bool,
) -> anyhow::Result<Vec<(Plan<'a>, Routes)>> {
    let members = |application: &'a Selected<'a>| application.workloads.iter().flat_map(|workload| &workload.members);
    let plans = |switch: &Switch<'a>| {
        let plan = |application: &'a Selected<'a>| {
            Plan::new(fleet, &application.name, &Vec::from_iter(members(application)), switch)
        };
        Vec::from_iter(applications.iter().map(plan))
    };
    let mut switch = Switch { members: applications.iter().flat_map(members).collect(), replaced: None };
    let traefik = Traefik::find(everything);
    if with_routes {
        let traefik = traefik?;
        switch.replaced = Some(traefik.member);
        let mut plans = plans(&switch);
        // Nothing is left of a stack that only has the proxy.
        plans.retain(|plan| !plan.services.is_empty());
        ensure!(!plans.is_empty(), "--routes replaces Traefik: name the applications behind it, or use --all");
        return replace(client, traefik, plans).await;
    }

    let mut plans = plans(&switch);
    if let Ok(traefik) = traefik {
        let is_site = |member: &&Member<'_>| traefik::has_labels(member) && member.ids() != traefik.member.ids();
        let mut sites = everything.iter().flat_map(|workload| &workload.members).filter(is_site);
        if sites.any(|site| site.is_running() && switch.contains(site) != switch.contains(traefik.member)) {
            let text =
                "Traefik only reaches the sites that are on its side: adopt it together with all of them, or use --all";
            plans[0].remarks.warn(text.to_owned());
        }
    }
    Ok(plans.into_iter().map(|plan| (plan, Routes::default())).collect())
}

/// Gives the plans the routes of `traefik`.
async fn replace<'a>(
    client: &Client,
    mut traefik: Traefik<'_>,
    mut plans: Vec<Plan<'a>>,
) -> anyhow::Result<Vec<(Plan<'a>, Routes)>> {
    for path in traefik.config_files() {
        if let Some((_, content)) = read(client, &traefik, &path).await?.pop_first() {
            traefik.set_config(&path, content.expose())?;
            break;
        }
    }
    if let Some(path) = traefik.dynamic_path() {
        for (file, content) in read(client, &traefik, &path).await? {
            traefik.add_dynamic(&file, content.expose())?;
        }
    }
    let settings: RouteSettingsBody = client.get("/skep/v1/routes/settings").await?;
    let cluster = ClusterSettings {
        trusted_proxies: settings.trusted_proxies.iter().filter_map(|range| range.parse().ok()).collect(),
        has_dns_provider: client.get::<DnsStatus>("/skep/v1/dns").await?.provider.is_some(),
    };
    let secrets = traefik.translate(&mut plans, &cluster);
    let mut stores = Vec::new();
    for path in traefik.certificate_files() {
        stores.extend(read(client, &traefik, &path).await?.pop_first().map(|(_, content)| (path, content)));
    }

    let mut planned = Vec::new();
    for (plan, secrets) in plans.into_iter().zip(secrets) {
        let secure = routes_of(&plan).filter(|route| !route.http_only);
        let hosts = Vec::from_iter(secure.map(|route| route.host.as_str()));
        let mut certificates = BTreeMap::new();
        for (path, content) in &stores {
            let found = traefik::certificates(content.expose(), &hosts);
            certificates.extend(found.with_context(|| format!("cannot read Traefik's {path}"))?);
        }
        planned.push((plan, Routes { secrets, certificates }));
    }

    // The service of a forward authentication must exist before the routes that ask it.
    let asked = planned.iter().flat_map(|(plan, _)| routes_of(plan)).filter_map(|route| route.forward_auth.as_ref());
    let asked = Vec::from_iter(asked.map(|auth| auth.service.clone()));
    planned.sort_by_key(|(plan, _)| !plan.services.iter().any(|service| asked.contains(&service.spec.name)));
    Ok(planned)
}

/// Returns the file at `path` in Traefik's container, or the files below it. A missing path has none.
async fn read(client: &Client, traefik: &Traefik<'_>, path: &str) -> anyhow::Result<BTreeMap<String, SecretBytes>> {
    let replica = traefik.member.first().context("Traefik has no container")?;
    let mut files = docker::files(client, replica.host.node, &replica.container.id, path).await?;
    let configs = traefik.mounted_configs(path)?;
    if !configs.is_empty() {
        files.retain(|_, content| !content.is_empty());
    }
    files.extend(configs);
    Ok(files)
}

fn routes_of<'p>(plan: &'p Plan<'_>) -> impl Iterator<Item = &'p Route> {
    plan.services.iter().flat_map(|service| &service.spec.routes)
}
