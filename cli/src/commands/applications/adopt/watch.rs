//! Shows the progress of an adoption, and of its way back.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use hyper::Method;
use skep_adoption::Workload;
use skep_api_types::adoption::Adoption;
use skep_api_types::application::Application;
use skep_api_types::operation::Started;
use skep_model::adoption::AdoptionPhase;
use tokio::signal::unix::{SignalKind, signal};

use crate::client::{Client, read_json};
use crate::commands::deployment;
use crate::confirmation::confirm;
use crate::converge::release::{self, application_path};
use crate::operations::{format_duration, print_escaped};
use crate::output::{ago, escape_controls, print_line, print_prose};
use crate::watcher::{Amount, DetachArg, Watcher};

const PATH: &str = "/skep/v1/adoptions";

pub(super) async fn all(client: &Client) -> anyhow::Result<Vec<Adoption>> {
    client.get(PATH).await
}

fn find<'a>(adoptions: &'a [Adoption], name: &str) -> Option<&'a Adoption> {
    adoptions.iter().find(|adoption| adoption.applications.iter().any(|application| application == name))
}

pub(super) const fn state(phase: AdoptionPhase) -> &'static str {
    match phase {
        AdoptionPhase::Copying | AdoptionPhase::Stopping | AdoptionPhase::Finishing | AdoptionPhase::Starting => {
            "moving to Skep"
        }
        AdoptionPhase::Adopted => "in Skep",
        AdoptionPhase::Checking | AdoptionPhase::Removing | AdoptionPhase::Returning => "going back to Docker",
        AdoptionPhase::Returned => "back in Docker",
    }
}

const fn activity(phase: AdoptionPhase) -> Option<&'static str> {
    Some(match phase {
        AdoptionPhase::Copying => "Copying the data while Docker runs",
        AdoptionPhase::Stopping => "Stopping Docker's containers",
        AdoptionPhase::Finishing => "Copying the last changes",
        AdoptionPhase::Starting => "Starting in Skep",
        AdoptionPhase::Checking => "Checking that Docker still has everything",
        AdoptionPhase::Removing => "Stopping Skep's tasks",
        AdoptionPhase::Returning => "Starting Docker's containers",
        AdoptionPhase::Adopted | AdoptionPhase::Returned => return None,
    })
}

/// Prints the steps of the operation `id`. Returns the adoption once it has ended.
async fn follow(client: &Client, id: &str) -> anyhow::Result<Adoption> {
    let mut views: BTreeMap<String, release::ReleaseView> = BTreeMap::new();
    Watcher::of_final_operation(id)
        .run(async |display| {
            let adoption = all(client).await?.into_iter().find(|adoption| adoption.operation == id);
            let adoption = adoption.context("another move has begun since: see 'skep operation ls --all'")?;
            let Some(text) = activity(adoption.phase) else { return Ok(Some(adoption)) };
            let progress = adoption.progress.unwrap_or_default();
            display.show_amount(
                "phase",
                text,
                Amount::Bytes { done: progress.done_bytes, total: progress.total_bytes },
            );
            if !adoption.blocker.is_empty() {
                display.show("blocker", &format!("  waiting: {}", adoption.blocker));
            }
            for name in adoption.applications.iter().filter(|_| adoption.phase == AdoptionPhase::Starting) {
                if let Some(application) = client.find::<Application>(&application_path(name)).await? {
                    views
                        .entry(name.clone())
                        .or_default()
                        .show(client, display, &application, application.current)
                        .await;
                }
            }
            Ok(None)
        })
        .await
}

/// Waits until Skep runs the applications. Fails if they have gone back to Docker, or have failed after clients were let in.
pub(super) async fn until_adopted(client: &Client, id: &str, wait: DetachArg) -> anyhow::Result<()> {
    if wait.detach {
        return print_line(id);
    }
    let adoption = follow(client, id).await?;
    let names = adoption.applications.join(", ");
    let (has, it, was) =
        if adoption.applications.len() == 1 { ("has", "it", "It was") } else { ("have", "them", "They were") };
    if adoption.phase == AdoptionPhase::Returned {
        let cause = escape_controls(adoption.error.as_deref().unwrap_or("the move was cancelled"));
        let left = match (&adoption.copies[..], &adoption.error) {
            ([], _) => "",
            (_, Some(_)) => " Whatever Skep's tasks have written is in 'skep volume trash'.",
            (_, None) => " Whatever Skep's tasks have written stays in Skep's volumes.",
        };
        bail!("{names} {has} not moved: {cause}\nDocker has {it} again, on its own data.{left}");
    }
    if let Some(error) = &adoption.error {
        bail!(
            "{names} {has} moved, but then: {}\nClients may have written in Skep, so nothing goes back by itself. See 'skep \
             why'. 'skep adopt --undo -p {}' returns to Docker, and names the data that stays behind.",
            escape_controls(error),
            adoption.applications[0]
        );
    }
    print_line(&format!("Skep runs {names} now. {was} away for {}.", format_duration(adoption.downtime.duration())))?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    for name in &adoption.applications {
        crate::commands::up::addresses::print(client, name, &mut interrupt).await?;
    }
    Ok(())
}

/// Deals with applications that are moving or have moved. Returns false if a new adoption can begin. No `names` means all.
pub(super) async fn resume(client: &Client, names: &[String], wait: DetachArg) -> anyhow::Result<bool> {
    let adoptions = all(client).await?;
    let is_meant =
        |adoption: &&Adoption| names.is_empty() || names.iter().any(|name| adoption.applications.contains(name));
    if let Some(adoption) = adoptions.iter().filter(is_meant).find(|adoption| !adoption.phase.has_ended()) {
        until_adopted(client, &adoption.operation, wait).await?;
        return Ok(true);
    }
    let runs =
        |name: &String| find(&adoptions, name).is_some_and(|it| it.phase == AdoptionPhase::Adopted && it.has_services);
    let Some(first) = names.first().filter(|_| names.iter().all(runs)) else { return Ok(false) };
    for name in names {
        if deployment::services(client, name).await?.is_empty() {
            return Ok(false);
        }
    }
    let names = names.join(", ");
    print_prose(&format!("Skep already runs {names}. 'skep adopt --undo -p {first}' gives it back to Docker."))?;
    Ok(true)
}

/// Fails if Docker still has the workloads as an adoption has left them. Another one would forget how they ran.
pub(super) fn require_not_adopted(
    adoptions: &[Adoption],
    name: &str,
    workloads: &[Workload<'_>],
) -> anyhow::Result<()> {
    let Some(adoption) = find(adoptions, name).filter(|it| it.phase == AdoptionPhase::Adopted) else { return Ok(()) };
    let mut ids = workloads.iter().flat_map(Workload::ids);
    if ids.any(|id| adoption.parts.contains(id)) {
        bail!(
            "{name} has already moved. If it does not run, 'skep up' starts it on Skep's data, and 'skep adopt --undo \
             -p {name}' on Docker's older data"
        );
    }
    Ok(())
}

async fn has_routes(client: &Client, applications: &[String]) -> anyhow::Result<bool> {
    for name in applications {
        if deployment::services(client, name).await?.iter().any(|service| !service.spec.routes.is_empty()) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) async fn undo(
    client: &Client,
    name: &str,
    is_confirmed: bool,
    is_dry_run: bool,
    wait: DetachArg,
) -> anyhow::Result<()> {
    let adoptions = all(client).await?;
    let adoption =
        find(&adoptions, name).with_context(|| format!("{name} was not adopted from Docker: see 'skep adopt'"))?;
    let names = adoption.applications.join(", ");
    let pronoun = if adoption.applications.len() == 1 { "it" } else { "them" };
    let mut volumes: Vec<&str> = adoption.copies.iter().map(|copy| copy.volume.as_str()).collect();
    volumes.sort_unstable();
    volumes.dedup();
    match adoption.phase {
        AdoptionPhase::Returned => return print_line(&format!("Docker already has {names}.")),
        AdoptionPhase::Starting | AdoptionPhase::Adopted => {
            let mut text = format!("This removes {names} from Skep, and starts {pronoun} in Docker.");
            if !volumes.is_empty() {
                text += &format!(
                    "\nDocker has the data of {} ({}). All later writes stay behind in Skep's volumes: {}.",
                    adoption.stopped_at.to_string().get(..19).unwrap_or_default().replace('T', " ") + " UTC",
                    ago(adoption.stopped_at).to_lowercase(),
                    volumes.join(", ")
                );
            }
            if has_routes(client, &adoption.applications).await? {
                text += "\nIf 'skep adopt --routes' has written a compose.override.yaml, delete it afterwards.";
            }
            if is_confirmed || is_dry_run {
                text.lines().try_for_each(print_escaped)?;
            }
            confirm(is_confirmed || is_dry_run, &text)?;
        }
        _ => {}
    }

    if is_dry_run {
        return Ok(());
    }
    let Started { id } = &read_json(client.send(Method::DELETE, &format!("{PATH}/{name}")).await?).await?;
    if wait.detach {
        return print_line(id);
    }
    let ended = follow(client, id).await?;
    match (
        ended.phase,
        ended.error.filter(|error| adoption.phase == AdoptionPhase::Adopted || Some(error) != adoption.error.as_ref()),
    ) {
        (AdoptionPhase::Adopted, error) => {
            bail!(
                "nothing was changed: {}\nIf Docker has the data that you want, run 'skep down -p NAME' for {names}, and deploy {pronoun} to \
                 Docker again. That gives the services of a swarm their replicas, ports and constraints back.",
                escape_controls(&error.unwrap_or_default())
            )
        }
        (_, Some(error)) => bail!("{}", escape_controls(&error)),
        (_, None) if ended.parts.is_empty() => {
            print_prose(&format!("Skep has stopped {name}. Start it with 'docker compose up'."))
        }
        (_, None) => print_line(&format!("Docker runs {names} again.")),
    }
}
