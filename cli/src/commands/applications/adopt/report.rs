//! Prints the plan of an adoption.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use skep_adoption::{Member, Plan};
use skep_api_types::adoption::{AdoptRequest, AdoptionPlan, PlannedCopy};
use skep_api_types::docker::{Details, DetailsRequest};
use skep_model::NodeId;
use skep_model::list::shortened;
use skep_model::port::PortConfig;

use super::docker::{Survey, on_node};
use super::files::Files;
use crate::client::Client;
use crate::output::{bytes, escape_controls, hang, print_line, terminal_width};

const WIDTH_MAX: usize = 120;

pub(super) fn require_no_blockers<'a>(
    plans: impl Iterator<Item = &'a Plan<'a>>,
    survey: &Survey,
) -> anyhow::Result<()> {
    let plans = Vec::from_iter(plans);
    let mut lines = String::new();
    for plan in &plans {
        let prefix = if plans.len() > 1 { format!("{}: ", plan.application) } else { String::new() };
        lines.extend(plan.remarks.blockers.iter().map(|text| format!("\n- {prefix}{}", escape_controls(text))));
    }
    let names = plans.iter().map(|plan| plan.application.as_str()).collect::<Vec<_>>().join(", ");
    ensure!(lines.is_empty(), "cannot adopt {names}, and nothing was changed:{lines}{}", survey.gaps());
    Ok(())
}

/// Prints a heading with a list, unless that is empty.
pub(super) fn print_section(heading: &str, items: impl IntoIterator<Item = String>) -> anyhow::Result<()> {
    let width = terminal_width().map_or(usize::MAX, |width| width.min(WIDTH_MAX));
    let lines: Vec<String> =
        items.into_iter().flat_map(|it| hang("  - ", &escape_controls(&it), width).collect::<Vec<_>>()).collect();
    if lines.is_empty() { Ok(()) } else { print_line(&format!("\n{heading}\n{}", lines.join("\n"))) }
}

/// Asks each node for the sizes of its data, and for the files that its containers have written.
async fn details(
    client: &Client,
    plan: &Plan<'_>,
    copies: &[&PlannedCopy],
) -> anyhow::Result<BTreeMap<NodeId, Details>> {
    let mut requests: BTreeMap<NodeId, DetailsRequest> = BTreeMap::new();
    for replica in plan.services.iter().flat_map(|service| &service.member.replicas) {
        requests.entry(replica.host.node).or_default().containers.insert(replica.container.id.clone());
    }
    for copy in copies {
        requests.entry(copy.node_id.parse()?).or_default().directories.insert(copy.source.clone());
    }
    let ask = async |(node, request): (&NodeId, &DetailsRequest)| {
        anyhow::Ok((*node, client.post_json(&format!("{}/skep/v1/docker/details", on_node(*node)), request).await?))
    };
    Ok(futures::future::try_join_all(requests.iter().map(ask)).await?.into_iter().collect())
}

fn list(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}

pub(super) async fn print_plan(
    client: &Client,
    plan: &Plan<'_>,
    files: &Files,
    request: &AdoptRequest,
    effect: &AdoptionPlan,
) -> anyhow::Result<()> {
    let is_own =
        |copy: &&PlannedCopy| files.project.services.iter().any(|service| copy.services.contains(&service.spec.name));
    let copies = Vec::from_iter(effect.copies.iter().filter(is_own));
    let details = details(client, plan, &copies).await?;
    let verb = if files.new.is_some() && files.paths.len() == 1 { "a new file, " } else { "" };
    print_line(&escape_controls(&format!("Skep would run {} from {verb}{}.", plan.application, list(&files.paths))))?;
    if files.rejected.is_empty() {
        print_section("The files differ from what Docker runs:", files.differences.clone())?;
    } else {
        let heading = format!(
            "{} differs from what Docker runs. To deploy it anyway, name it with --file.",
            list(&files.rejected)
        );
        print_section(&escape_controls(&heading), files.differences.clone())?;
    }

    let describe_port = |port: &PortConfig| match (port.published_port, port.host_ip) {
        (0, _) => format!("a free port for {}", port.target_port),
        (number, Some(address)) => format!("port {address}:{number}"),
        (number, None) => format!("port {number}"),
    };
    let services = files.project.services.iter().map(|service| {
        let mut facts = vec![match plan.image(service) {
            Some(_) => format!("Docker's image {}", service.image),
            None => format!("a new image {}", service.image),
        }];
        facts.extend(service.spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).map(describe_port));
        facts.extend(service.spec.schedule.iter().map(|schedule| format!("schedule \"{}\"", schedule.cron)));
        for route in &service.spec.routes {
            let certificate =
                if request.certificates.contains_key(&route.host) { " with Traefik's certificate" } else { "" };
            facts.push(format!(
                "{}{certificate}{}",
                route.url(),
                if route.is_restricted() { " (protected)" } else { "" }
            ));
        }
        format!("{}: {}", service.key, facts.join(", "))
    });
    print_section("Services:", services)?;

    let copies = copies.iter().map(|copy| {
        let size = copy.node_id.parse().ok().and_then(|node: NodeId| details.get(&node)?.sizes.get(&copy.source));
        let size = size.map(|size| format!(", {}", bytes(*size))).unwrap_or_default();
        format!("volume {} on {}{size}", copy.volume, copy.node)
    });
    print_section("Data that is copied. Docker keeps its own:", copies.collect::<BTreeSet<_>>())?;

    let labels: BTreeSet<&String> = request.node_labels.values().flat_map(BTreeMap::keys).collect();
    let others = (request.secrets.iter().map(|it| format!("secret {}", it.name)))
        .chain(request.configs.iter().map(|it| format!("config {}", it.name)))
        .chain(request.networks.iter().map(|it| format!("network {}", it.name)))
        .chain(labels.into_iter().map(|key| format!("node label {key}")));
    print_section("Also taken over:", others)?;

    let mut written = Vec::new();
    for service in &plan.services {
        // A swarm mounts secrets and configs without listing them.
        let container = &service.spec.task_template.container;
        let secrets = container.secrets.iter().map(|it| Path::new("/run/secrets").join(&it.file.name));
        let mounted: Vec<PathBuf> =
            secrets.chain(container.configs.iter().map(|it| Path::new("/").join(&it.file.name))).collect();
        for replica in &service.member.replicas {
            let paths = details.get(&replica.host.node).and_then(|it| it.written.get(&replica.container.id));
            let paths = shortened(paths.into_iter().flatten().filter(|path| !mounted.contains(&path.into())).cloned());
            written.extend((!paths.is_empty()).then(|| format!("{}: {}", replica.name(), paths.join(", "))));
        }
    }
    print_section("Files outside of volumes, which stay behind in Docker's containers:", written)?;

    print_section("Note:", plan.remarks.warnings.clone())?;
    print_line("")
}

/// Prints what concerns all applications. `replaced` is the proxy that routes replace.
pub(super) fn print_notes(replaced: Option<&Member<'_>>, effect: &AdoptionPlan) -> anyhow::Result<()> {
    let proxy = replaced.map(|proxy| format!("Docker's {} stops, and Skep's proxy takes ports 80 and 443", proxy.key));
    let notes = Vec::from_iter(proxy.into_iter().chain(effect.warnings.iter().cloned()));
    if notes.is_empty() {
        return Ok(());
    }
    print_section("In the switch:", notes)?;
    print_line("")
}
