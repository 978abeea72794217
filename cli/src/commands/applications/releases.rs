//! `skep releases` and `skep rollback`, and the output of changes between releases.

use serde::Serialize;
use skep_api_types::application::{
    Application, Changes, FieldChange, Release, RollbackRequest, ServiceAction, ServiceChange,
};
use skep_model::application::{ReleaseReason, ReleaseState};
use skep_model::risk::Risk;
use tokio::signal::unix::{SignalKind, signal};

use crate::client::Client;
use crate::commands::risks::{self, ConsentArgs};
use crate::commands::selection::ApplicationArg;
use crate::converge::release::{self, RolloutArgs, WaitOutcome, application_path, short_name};
use crate::output::{OutputArg, Tone, escape_controls, print_line, print_note, print_prose, print_warning};

/// The option of commands that print changes.
#[derive(Default, clap::Args)]
pub(crate) struct ValuesArg {
    /// Show the values of changed variables, commands and labels, which may contain passwords (admins only)
    #[arg(long)]
    show_values: bool,
}

impl ValuesArg {
    /// Returns the parameter for the request's query.
    pub(crate) fn query(&self) -> String {
        format!("values={}", self.show_values)
    }
}

#[derive(clap::Args)]
pub(crate) struct ReleasesArgs {
    #[command(flatten)]
    pub(crate) application: ApplicationArg,
    /// Show the differences between two releases
    #[arg(long, num_args = 2, value_names = ["FROM", "TO"])]
    diff: Vec<u64>,
    #[command(flatten)]
    values: ValuesArg,
    #[command(flatten)]
    format: OutputArg,
}

/// A table row of `skep releases`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReleaseRow {
    number: u64,
    status: &'static str,
    created: String,
    user: String,
    commit: String,
    description: String,
    /// The names of the risks that its author has accepted.
    risks: Vec<String>,
}

pub(crate) async fn list(client: &Client, args: ReleasesArgs) -> anyhow::Result<()> {
    let name = args.application.name()?;
    if let [from, to] = args.diff[..] {
        let path = format!("{}/diff?from={from}&to={to}&{}", application_path(&name), args.values.query());
        let changes: Changes = client.get(&path).await?;
        if !args.format.is_for_people() {
            return args.format.print(&changes);
        }
        if !print_changes(&name, &changes)? {
            print_line(&format!("Releases {from} and {to} have the same services."))?;
        }
        return Ok(());
    }
    let application: Application = client.get(&application_path(&name)).await?;
    anyhow::ensure!(
        !application.releases.is_empty(),
        "application {name} has no releases: 'skep up' creates the first"
    );
    // After `docker stack rm`, the releases still exist, but none of them runs.
    let current = (!application.services.is_empty()).then_some(application.current);
    let row = |release: &Release| ReleaseRow {
        number: release.number,
        status: match release.state {
            ReleaseState::Deploying => "deploying",
            ReleaseState::Failed(_) if release.preparation.is_held => "not deployed",
            ReleaseState::Succeeded if Some(release.number) != current => "succeeded",
            ReleaseState::Succeeded if application.is_rolling_out => "restoring",
            ReleaseState::Succeeded => "current",
            ReleaseState::Failed(_) if Some(release.number) == current => "current, failed",
            ReleaseState::Failed(_) => "failed",
            ReleaseState::Replaced => "replaced",
        },
        created: args.format.time(release.created_at),
        user: release.origin.user.clone(),
        commit: release.origin.commit.clone(),
        description: escape_controls(&describe(release)),
        risks: risk_names(release),
    };
    let columns = [
        ("Number", "RELEASE"),
        ("Status", "STATUS"),
        ("Created", "CREATED"),
        ("User", "USER"),
        ("Commit", "COMMIT"),
        ("Description", "DESCRIPTION"),
    ];
    args.format.list().print(&columns, &application.releases.iter().rev().map(row).collect::<Vec<_>>())
}

fn risk_names(release: &Release) -> Vec<String> {
    release.risks.iter().filter(|risk| !risk.prevents_release()).map(|risk| risk.id().to_string()).collect()
}

/// Returns the cause of a release's failure, or else its purpose, and then its risks.
fn describe(release: &Release) -> String {
    let text = match &release.state {
        // No user has started this release, so also say what it was for.
        ReleaseState::Failed(failure) if matches!(release.reason, ReleaseReason::Patch(_)) => {
            format!("{}: {}", release.reason.describe().unwrap_or_default(), failure.cause)
        }
        ReleaseState::Failed(failure) => failure.cause.clone(),
        ReleaseState::Deploying | ReleaseState::Succeeded | ReleaseState::Replaced => {
            release.reason.describe().unwrap_or_else(|| release.origin.subject.clone())
        }
    };
    if risk_names(release).is_empty() {
        return text;
    }
    format!("{text} (risks: {})", risk_names(release).join(", ")).trim_start().to_owned()
}

#[derive(clap::Args)]
pub(crate) struct RollbackArgs {
    /// Number of the release [default: the last successful one before the current one]
    #[arg(value_name = "NUMBER")]
    release: Option<u64>,
    /// Return only images, commands, health checks, variables, configs and target ports. Mounts, secrets, routes and
    /// replicas stay as they are
    #[arg(long)]
    code_only: bool,
    #[command(flatten)]
    consent: ConsentArgs,
    #[command(flatten)]
    pub(crate) application: ApplicationArg,
    #[command(flatten)]
    values: ValuesArg,
    #[command(flatten)]
    rollout: RolloutArgs,
}

pub(crate) async fn roll_back(client: &Client, args: RollbackArgs) -> anyhow::Result<()> {
    let mut interrupts = signal(SignalKind::interrupt())?;
    let name = args.application.name()?;
    let mut request =
        RollbackRequest { to: args.release, options: args.rollout.options(None)?, code_only: args.code_only };
    request.options.accept = args.consent.accepted();
    let path = format!("{}/rollback?{}", application_path(&name), args.values.query());
    let (changes, to) = loop {
        let changes: Changes = client.post_json(&path, &request).await?;
        let to = changes.rollback_target.unwrap_or_default();
        if !changes.risks.iter().any(Risk::prevents_release) {
            break (changes, to);
        }
        // The consent is for this release, even if another deployment comes first.
        request.to = Some(to);
        if !args.code_only {
            print_note(format!(
                "'skep rollback -p {name} --code-only {to}' keeps mounts, secrets, routes and replicas."
            ));
        }
        let command = risks::own_command() + &args.release.map_or_else(|| format!(" {to}"), |_| String::new());
        let obtained = args.consent.obtain(&changes.risks, &mut request.options.accept, &command);
        tokio::select! {
            obtained = obtained => obtained?,
            _ = interrupts.recv() => anyhow::bail!("cancelled: nothing was changed"),
        }
    };

    let number = changes.release;
    let part = if args.code_only { "the code of " } else { "" };
    print_prose(&format!("Rolling {name} back to {part}release {to}, as release {number}."))?;
    let application: Application = client.get(&application_path(&name)).await?;
    if application.release(to).is_some_and(|target| matches!(target.state, ReleaseState::Failed(_))) {
        print_warning(format!("release {to} failed when it was deployed"));
    }
    risks::print(&changes.risks);
    print_prose("Volumes keep their current data, and jobs such as migrations do not run again.")?;
    changes.notes.iter().try_for_each(|note| print_prose(note))?;
    print_changes(&name, &changes)?;
    changes.warnings.iter().for_each(print_warning);
    if release::wait(client, &name, number, &args.rollout, &mut interrupts).await? == WaitOutcome::Succeeded {
        print_line(&format!("Release {number} of {name} is running."))?;
    }
    // The earlier release may publish a database.
    for service in release::services(client, &name).await? {
        service.spec.ports().filter_map(|port| port.exposure(&service.spec.name)).for_each(print_warning);
    }
    Ok(())
}

/// Prints the services that change, with their settings and tasks. Returns whether there are any.
pub(crate) fn print_changes(application: &str, changes: &Changes) -> anyhow::Result<bool> {
    let mut has_printed = false;
    for service in &changes.services {
        let name = short_name(application, &service.name);
        let tasks = describe_tasks(service);
        let title = match service.action {
            ServiceAction::Keep if tasks.is_empty() && service.problem.is_empty() => continue,
            ServiceAction::Keep => Tone::Plain.paint(format!("  {name}")),
            ServiceAction::Create => Tone::Good.paint(format!("+ {name}")),
            ServiceAction::Update => Tone::Busy.paint(format!("~ {name}")),
            ServiceAction::Remove => Tone::Bad.paint(format!("- {name}")),
        };
        has_printed = true;
        print_line(&format!("{}{}", title.bold(), if tasks.is_empty() { tasks } else { format!(": {tasks}") }))?;
        for FieldChange { field, before, after, is_hidden } in &service.fields {
            let change = match (before, after) {
                (None, _) if *is_hidden => "added".to_owned(),
                (_, None) if *is_hidden => "removed".to_owned(),
                (Some(before), Some(after)) if before == after => "changed".to_owned(),
                (Some(before), Some(after)) => format!("{} → {}", Tone::Bad.paint(before), Tone::Good.paint(after)),
                (None, after) => format!("{} (added)", Tone::Good.paint(after.as_deref().unwrap_or_default())),
                (Some(before), None) => format!("{} (removed)", Tone::Bad.paint(before)),
            };
            print_line(&format!("    {field}: {change}"))?;
        }
        if !service.problem.is_empty() {
            print_line(&format!("    {} {}", Tone::Bad.paint("cannot start:").bold(), service.problem))?;
        }
    }
    Ok(has_printed)
}

/// Describes the tasks that stop and start, for example "replaces 2 tasks on n1, n2".
pub(crate) fn describe_tasks(ServiceChange { stopped_tasks, new_tasks, pauses, .. }: &ServiceChange) -> String {
    let tasks = |count: u64| if count == 1 { "1 task".to_owned() } else { format!("{count} tasks") };
    let nodes = new_tasks.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
    let text = match (*stopped_tasks, new_tasks.values().sum()) {
        (0, 0) => String::new(),
        (stopped, 0) => format!("stops {}", tasks(stopped)),
        (0, new) => format!("starts {} on {nodes}", tasks(new)),
        (stopped, new) if stopped == new => format!("restarts {} on {nodes}", tasks(new)),
        (stopped, new) => format!("stops {}, starts {new} on {nodes}", tasks(stopped)),
    };
    if *pauses { format!("{text}, and pauses meanwhile") } else { text }
}
