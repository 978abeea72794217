//! Plans an adoption with or without Traefik's routes.

use std::collections::BTreeMap;

use anyhow::Context as _;
use skep_adoption::traefik::{self, Traefik};
use skep_adoption::{Fleet, Member, Plan, Workload};
use skep_model::SecretBytes;

use super::docker;
use crate::client::Client;

/// What routes need.
#[derive(Default)]
pub(super) struct Routes {
    pub(super) secrets: BTreeMap<String, SecretBytes>,
    pub(super) certificates: BTreeMap<String, SecretBytes>,
}

pub(super) async fn plan<'a>(
    client: &Client,
    fleet: &'a Fleet,
    name: &str,
    members: &[&'a Member<'a>],
    everything: &'a [Workload<'a>],
    with_routes: bool,
) -> anyhow::Result<(Plan<'a>, Routes)> {
    let traefik = Traefik::find(everything);
    if !with_routes {
        let mut plan = Plan::new(fleet, name, members, None);
        let moves_along =
            traefik.is_ok_and(|traefik| members.iter().any(|member| member.ids() == traefik.member.ids()));
        if !moves_along && members.iter().any(|member| traefik::has_labels(member)) {
            plan.remarks.warn("Traefik cannot reach the application after the move: add --routes".to_owned());
        }
        return Ok((plan, Routes::default()));
    }

    let mut traefik = traefik?;
    let container = traefik.member.first();
    let read = async |path: &str| match container {
        Some(replica) => docker::files(client, replica.host.node, &replica.container.id, path).await,
        None => Ok(BTreeMap::new()),
    };
    for path in traefik.config_files() {
        if let Some((_, content)) = read(&path).await?.pop_first() {
            traefik.set_config(&path, content.expose())?;
            break;
        }
    }
    if let Some(path) = traefik.dynamic_path() {
        anyhow::ensure!(
            container.is_some(),
            "cannot read Traefik's {path}, because it has no container: write x-routes yourself"
        );
        for (file, content) in read(&path).await? {
            traefik.add_dynamic(&file, content.expose())?;
        }
    }
    let mut plan = Plan::new(fleet, name, members, Some(traefik.member));
    let mut routes = Routes { secrets: traefik.translate(&mut plan), certificates: BTreeMap::new() };

    let secure = plan.services.iter().flat_map(|service| &service.spec.routes).filter(|route| !route.http_only);
    let hosts: Vec<&str> = secure.map(|route| route.host.as_str()).collect();
    for path in traefik.certificate_files() {
        if let Some((_, content)) = read(&path).await?.pop_first() {
            let found = traefik::certificates(content.expose(), &hosts);
            routes.certificates.extend(found.with_context(|| format!("cannot read Traefik's {path}"))?);
        }
    }
    Ok((plan, routes))
}
