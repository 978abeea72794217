//! Decides which of Docker's workloads move, and which applications they become.

use std::io::IsTerminal as _;

use anyhow::{Context as _, bail, ensure};
use skep_adoption::{Workload, connected};
use skep_model::adoption::AdoptionPhase;

use super::docker::Survey;
use super::{AdoptArgs, files, watch};
use crate::client::Client;
use crate::commands::selection::check_name;
use crate::confirmation::ask;
use crate::output::{escape_controls, print_warning};

/// An application that an adoption creates.
pub(super) struct Selected<'a> {
    pub(super) name: String,
    /// The name in Docker, if there is only one.
    pub(super) old_name: Option<String>,
    /// Empty if only the files and the volumes of a project are left.
    pub(super) workloads: Vec<Workload<'a>>,
}

/// Adds an application for each workload. One whose name is invalid or ambiguous gets a similar one.
fn add_each<'a>(applications: &mut Vec<Selected<'a>>, workloads: &[&Workload<'a>]) {
    for workload in workloads {
        let mut name = workload.name.clone();
        let is_ambiguous = workloads.iter().filter(|other| other.name == name).count() > 1
            || applications.iter().any(|other| other.name == name);
        if let Some(host) = workload.hosts().first().filter(|_| is_ambiguous) {
            name = format!("{name}-{}", host.name);
        }
        let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
        applications.push(Selected {
            name,
            old_name: Some(workload.name.clone()),
            workloads: vec![(*workload).clone()],
        });
    }
}

fn without_node(text: &str) -> &str {
    text.split('@').next().unwrap_or(text)
}

/// Returns the names of the applications that the command line asks for.
pub(super) fn application_names(args: &AdoptArgs) -> anyhow::Result<Vec<String>> {
    let names = match &args.project_name {
        Some(name) => vec![name.clone()],
        None => args.names.iter().map(|text| without_node(text).to_owned()).collect(),
    };
    if let [only] = &names[..] {
        check_name(only).context("choose a name with --project-name")?;
    }
    ensure!(
        names.len() == 1 || args.file.is_empty() && args.output.is_none(),
        "--file and --output are for one application: each of several gets NAME/compose.yaml"
    );
    Ok(names)
}

pub(super) async fn select<'a>(
    client: &Client,
    args: &AdoptArgs,
    survey: &'a Survey,
    everything: &[Workload<'a>],
) -> anyhow::Result<Vec<Selected<'a>>> {
    let adoptions = watch::all(client).await?;
    let has_moved = |workload: &Workload<'_>| {
        let mut moved = adoptions.iter().filter(|adoption| adoption.phase != AdoptionPhase::Returned);
        moved.any(|adoption| workload.ids().iter().any(|id| adoption.parts.contains(*id)))
    };
    let (available, stopped): (Vec<_>, Vec<_>) =
        everything.iter().filter(|workload| !has_moved(workload)).partition(|workload| workload.is_active());
    if args.all {
        ensure!(survey.unknown.is_empty(), "cannot find everything that Docker runs:{}", survey.gaps());
        ensure!(!available.is_empty(), "Docker runs nothing that has not moved yet: see 'skep adopt'");
        if !stopped.is_empty() {
            print_warning(format!(
                "these are stopped or have ended, and only move if you name them: {}",
                names(&stopped, ", ")
            ));
        }
        let mut applications = Vec::new();
        add_each(&mut applications, &available);
        applications.sort_by(|left, right| left.name.cmp(&right.name));
        return Ok(applications);
    }

    let mut applications = named(args, survey)?;
    for application in &applications {
        watch::require_not_adopted(&adoptions, &application.name, &application.workloads)?;
    }
    let chosen = Vec::from_iter(applications.iter().flat_map(|application| &application.workloads));
    let mut others = available;
    others.retain(|other| chosen.iter().all(|workload| workload.ids() != other.ids()));
    let neighbours = connected(&chosen, &others);
    if !neighbours.is_empty() && wants_too(args, &neighbours)? {
        add_each(&mut applications, &neighbours);
    }
    Ok(applications)
}

fn names(workloads: &[&Workload<'_>], separator: &str) -> String {
    workloads.iter().map(|workload| workload.name.as_str()).collect::<Vec<_>>().join(separator)
}

fn named<'a>(args: &AdoptArgs, survey: &'a Survey) -> anyhow::Result<Vec<Selected<'a>>> {
    let mut workloads = Vec::new();
    for text in &args.names {
        match survey.fleet.find(text)? {
            Some(workload) => workloads.push(workload),
            // After `docker compose down`, only the files and the volumes are left.
            None if args.names.len() == 1 && files::describes(args, text) => {}
            None => bail!("Docker has nothing with the name {text}: 'skep adopt' lists what it has{}", survey.gaps()),
        }
    }
    let old_name = if let [only] = &args.names[..] { Some(without_node(only).to_owned()) } else { None };
    let mut applications = Vec::new();
    match args.project_name.clone().or_else(|| old_name.clone()) {
        Some(name) => applications.push(Selected { name, old_name, workloads }),
        None => add_each(&mut applications, &Vec::from_iter(&workloads)),
    }
    Ok(applications)
}

/// Offers to move the workloads that share a network with the named ones. A script only gets the command for that.
fn wants_too(args: &AdoptArgs, neighbours: &[&Workload<'_>]) -> anyhow::Result<bool> {
    let has_own_files = !args.file.is_empty() || args.output.is_some();
    if !args.yes && !has_own_files && args.format.is_for_people() && std::io::stdin().is_terminal() {
        let question = format!("It shares networks with {}. Move all in one switch? [Y/n]", names(neighbours, ", "));
        let answer = ask(&escape_controls(&question))?;
        return Ok(["", "y", "yes"].contains(&answer.to_lowercase().as_str()));
    }
    let all = format!("{} {}", args.names.join(" "), names(neighbours, " "));
    print_warning(format!("to move all that share its networks in one switch, run 'skep adopt {all}'"));
    Ok(false)
}
