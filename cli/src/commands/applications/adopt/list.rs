//! `skep adopt` without a name: lists what Docker has, and what each thing would need.

use skep_adoption::{Fleet, Member, Plan, Switch, Workload, traefik};
use skep_api_types::adoption::Adoption;
use skep_api_types::system::Info;
use skep_model::adoption::{AdoptionPhase, SourceKind};

use super::docker::Survey;
use super::report::print_section;
use super::watch;
use crate::client::Client;
use crate::output::{OutputArg, print_prose, print_warning};

#[derive(serde::Serialize)]
#[serde(rename_all = "PascalCase")]
struct WorkloadRow {
    name: String,
    kind: &'static str,
    nodes: String,
    state: String,
    brings: String,
    blockers: Vec<String>,
}

pub(super) async fn print(client: &Client, format: &OutputArg) -> anyhow::Result<()> {
    let survey = Survey::take(client).await?;
    let has_cluster = client.get::<Info>("/info").await?.swarm.local_node_state != "inactive";
    let adoptions = if has_cluster { watch::all(client).await? } else { Vec::new() };
    survey.unknown.iter().for_each(print_warning);

    let mut rows = Vec::new();
    let mut all_blockers = Vec::new();
    for workload in survey.fleet.workloads() {
        let members: Vec<&Member<'_>> = workload.members.iter().collect();
        let is_own = |it: &&Adoption| members.iter().flat_map(|member| member.ids()).any(|id| it.parts.contains(id));
        let adoption = adoptions.iter().filter(is_own).find(|adoption| adoption.phase != AdoptionPhase::Returned);
        let running = members.iter().filter(|member| member.is_running()).count();
        let state = match adoption {
            Some(adoption) if adoption.phase == AdoptionPhase::Adopted && !adoption.has_services => {
                "removed from Skep".to_owned()
            }
            Some(adoption) if adoption.phase == AdoptionPhase::Adopted && running > 0 => {
                "in Skep and in Docker".to_owned()
            }
            Some(adoption) => watch::state(adoption.phase).to_owned(),
            None if running == 0 => "stopped".to_owned(),
            None if running == members.len() => "running".to_owned(),
            None => format!("{running} of {} running", members.len()),
        };
        let (needs, blockers) =
            if adoption.is_some() { Default::default() } else { needs(&survey.fleet, &workload, &members) };
        all_blockers.extend(blockers.iter().map(|text| format!("{}: {text}", workload.name)));
        let hosts: Vec<&str> = workload.hosts().iter().map(|host| host.name.as_str()).collect();
        rows.push(WorkloadRow {
            name: workload.name.clone(),
            kind: workload.kind.as_str(),
            nodes: hosts.join(", "),
            state,
            brings: needs,
            blockers,
        });
    }
    let columns = [("Name", "NAME"), ("Kind", "KIND"), ("Nodes", "NODES"), ("State", "STATE"), ("Brings", "BRINGS")];
    if !format.is_for_people() {
        return format.list().print(&columns, &rows);
    }
    if rows.is_empty() {
        print_prose("Docker has no containers or services on the nodes of this cluster.")?;
    } else {
        format.list().print(&columns, &rows)?;
    }
    print_section("Before these can move:", all_blockers)?;

    let describe = |adoption: &Adoption| {
        let text = adoption.error.clone().or_else(|| Some(adoption.blocker.clone()).filter(|text| !text.is_empty()))?;
        Some(format!("{} ({}): {text}", adoption.applications.join(", "), watch::state(adoption.phase)))
    };
    print_section("Problems of earlier moves:", adoptions.iter().filter_map(describe))?;
    if !rows.is_empty() {
        print_prose("\n'skep adopt NAME…' and 'skep adopt --all' show the plan, and ask before they change anything.")
    } else {
        Ok(())
    }
}

/// Returns a summary of what a workload has, and the reasons why it cannot move.
fn needs(fleet: &Fleet, workload: &Workload<'_>, members: &[&Member<'_>]) -> (String, Vec<String>) {
    let plan = Plan::new(fleet, &workload.name, members, &Switch::default());
    let mut data: Vec<_> = plan
        .sources()
        .into_iter()
        .filter(|(source, is_written)| *is_written || source.kind == SourceKind::Volume)
        .collect();
    data.sort_by(|(a, _), (b, _)| (a.node, &a.path).cmp(&(b.node, &b.path)));
    data.dedup_by(|(a, _), (b, _)| (a.node, &a.path) == (b.node, &b.path));
    let binds = data.iter().filter(|(source, _)| source.kind != SourceKind::Volume).count();
    let counts = [
        (members.len(), "service"),
        (data.len() - binds, "volume"),
        (binds, "bind mount"),
        (plan.secrets().len(), "secret"),
        (plan.configs().len(), "config"),
    ];
    let counted = counts.into_iter().filter(|(count, _)| *count > 0);
    let mut parts: Vec<String> =
        counted.map(|(count, what)| format!("{count} {what}{}", if count == 1 { "" } else { "s" })).collect();
    if members.iter().any(|member| traefik::has_labels(member)) {
        parts.push("Traefik's labels".to_owned());
    }
    (parts.join(", "), plan.remarks.blockers)
}
