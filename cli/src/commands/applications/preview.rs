//! `skep preview …`: temporary copies of an application.

mod limits;

use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde::Serialize;
use skep_api_types::application::{Application, Report};
use skep_api_types::operation::Started;
use skep_api_types::preview::{NamedDataGrant, Preview, PreviewRequest, Settings, SettingsChange};
use skep_model::SecretBytes;
use skep_model::backup_test::{TestPhase, TestSpec};
use skep_model::preview::{SECRETS_DIR, VISITOR, application_name, name_for};
use skep_model::units::{Nanos, describe_duration};
use tokio::signal::unix::{SignalKind, signal};

use crate::client::{Client, escape, is_not_found};
use crate::commands::report::ReportArg;
use crate::commands::selection::{ApplicationArg, ProjectSelectionArgs};
use crate::commands::up;
use crate::commands::values::lifetime;
use crate::converge::release::{RolloutArgs, WaitOutcome, application_path, short_name};
use crate::local_files::read_text;
use crate::operations;
use crate::output::{OutputArg, escape_controls, format_time, print_line, print_note, print_prose, print_warning};
use crate::watcher::{DetachArg, Interrupted, Watcher};

const PREVIEWS_PATH: &str = "/skep/v1/previews";
/// How long the client waits for a removal. That takes longer while a node is down.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
const VARIABLE_HINT: &str =
    "a preview does not read .env, which may have secrets of production, so set it in .env.preview";

#[derive(clap::Subcommand)]
pub(crate) enum PreviewCommand {
    /// Deploy the Compose file as a preview, with its own volumes, secrets and domains
    Up(Box<UpArgs>),
    /// List the previews of all applications
    Ls {
        #[command(flatten)]
        format: OutputArg,
    },
    /// Remove a preview, and delete its data
    Down {
        #[command(flatten)]
        application: ApplicationArg,
        #[command(flatten)]
        wait: DetachArg,
        /// Name of the preview
        name: String,
    },
    /// Show or change the rules for the previews of an application
    Settings(Box<SettingsArgs>),
}

#[derive(clap::Args)]
pub(crate) struct UpArgs {
    /// Name of the preview, such as pr-12 or that of a branch
    name: String,
    #[command(flatten)]
    pub(crate) select: ProjectSelectionArgs,
    /// Start a new preview on the last backup of this application. An admin must have allowed that
    #[arg(long, value_name = "APPLICATION")]
    data_from: Option<String>,
    /// Remove it this long after this deployment, such as 12h [default: as in 'skep preview settings']
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    expires: Option<Duration>,
    /// File with the password that visitors need, or - for standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<String>,
    /// Build images even if their files and arguments have not changed
    #[arg(long)]
    build: bool,
    #[command(flatten)]
    rollout: RolloutArgs,
    #[command(flatten)]
    report: ReportArg,
}

#[derive(clap::Args)]
pub(crate) struct SettingsArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Domain of the previews: NAME gets NAME.DOMAIN. Point *.DOMAIN at the cluster
    #[arg(long)]
    domain: Option<String>,
    /// Number of previews that may exist at once; 0 allows no new ones [default: 5]
    #[arg(long, value_name = "NUMBER")]
    limit: Option<u32>,
    /// Longest time for which a preview stays after its last deployment [default: 7d]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    expires: Option<Duration>,
    /// File with the password that the visitors of new previews need, or - for standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<String>,
    /// Let new previews do without a password
    #[arg(long, conflicts_with = "password_file")]
    no_password: bool,
    #[command(flatten)]
    limits: limits::LimitArgs,
    #[command(flatten)]
    format: OutputArg,
    /// Let deployers start previews on the backups of this application
    #[arg(long, value_name = "APPLICATION")]
    allow_data_from: Option<String>,
    /// Take that permission back
    #[arg(long, conflicts_with = "allow_data_from")]
    no_data: bool,
    /// Service in which the command runs [default: the only one that writes to a volume]
    #[arg(long, value_name = "NAME", requires = "command")]
    service: Option<String>,
    /// Time that the services have to start on the backup, and the command after that [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = lifetime, requires = "command")]
    timeout: Option<Duration>,
    /// Command that removes personal data. It runs in an isolated copy of that application, before the preview starts
    #[arg(last = true, requires = "allow_data_from")]
    command: Vec<String>,
}

pub(crate) async fn run(client: &Client, command: PreviewCommand) -> anyhow::Result<()> {
    match command {
        PreviewCommand::Up(args) => args.report.collect(async |report| deploy(client, &args, report).await).await,
        PreviewCommand::Ls { format } => list(client, format).await,
        PreviewCommand::Down { application, wait, name } => remove(client, &application.name()?, name, wait).await,
        PreviewCommand::Settings(args) => settings(client, *args).await,
    }
}

fn path(original: &str, operation: &str) -> String {
    format!("{PREVIEWS_PATH}/{}/{operation}", escape(original))
}

fn nanos(duration: Duration) -> Nanos {
    Nanos(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}

fn read_password(file: &str) -> anyhow::Result<SecretBytes> {
    let text = read_text(file)?;
    anyhow::ensure!(!text.trim().is_empty(), "the password is empty");
    Ok(SecretBytes::new(text.trim_end_matches(['\r', '\n']).into()))
}

async fn find(client: &Client, application: &str) -> anyhow::Result<Option<Preview>> {
    let all: Vec<Preview> = client.find(PREVIEWS_PATH).await?.unwrap_or_default();
    Ok(all.into_iter().find(|preview| preview.application.eq_ignore_ascii_case(application)))
}

async fn deploy(client: &Client, args: &UpArgs, report: &mut Report) -> anyhow::Result<()> {
    // Read the files first, so that a mistake in them costs neither a preview nor a restore.
    let original = args.select.application()?;
    let name = name_for(&original, &args.name);
    let application = application_name(&original, &name);
    let Settings { domain, .. } = client.get(&path(&original, "settings")).await?;
    let host = find(client, &application).await?.map_or_else(|| format!("{name}.{domain}"), |found| found.host);
    let Application { value_files, .. } = client.find(&application_path(&original)).await?.unwrap_or_default();
    let project = match domain.is_empty() {
        // Without a domain, the cluster refuses the preview, and its error explains how to set one.
        true => None,
        false => Some(
            args.select
                .convert(
                    &args.select.open_preview(&name, &application, &host, &value_files)?,
                    &[],
                    Some(VARIABLE_HINT),
                )?
                .0,
        ),
    };

    let request = PreviewRequest {
        name,
        lifetime: args.expires.map(nanos),
        password: args.password_file.as_deref().map(read_password).transpose()?,
        data_from: args.data_from.clone(),
    };
    let created: Preview = client.post_json(&path(&original, "up"), &request).await?;
    let project = project.context("the settings of previews have changed in the meantime: try again")?;
    report.preview = Some(created.clone());
    let preview = if created.preparation.is_some() || created.has_pending_deployment {
        await_earlier_command(client, &application).await?
    } else {
        created
    };
    let has_backup = preview.backup_time.is_some() || args.data_from.is_some();

    let generated: Vec<&str> = project.generated_secrets.iter().map(|name| short_name(&application, name)).collect();
    if !generated.is_empty() && preview.release == 0 {
        print_note(format!("note: these secrets get random values in the preview: {}", generated.join(", ")));
    }
    if has_backup && !preview.has_password {
        print_warning("the preview has data from a backup, but no password: add --password-file");
    }
    let needs_passwords = has_backup && !generated.is_empty() && preview.release == 0;

    let options = args.select.rollout_options(&args.rollout, &project)?;
    let deploying = async {
        let interrupts = &mut signal(SignalKind::interrupt())?;
        up::submit_preview(client, project, options, args.build, interrupts, report).await?;
        if report.release == 0 {
            if args.rollout.detach {
                return print_prose("The cluster prepares the data, and then deploys: see 'skep preview ls'.")
                    .map(|()| WaitOutcome::Detached);
            }
            let prepared = await_data(client, &application).await?;
            report.release = prepared.release;
            report.has_changes = true;
            report.preview = Some(prepared);
        }
        up::await_release(client, &args.rollout, interrupts, report).await
    };
    let outcome = deploying.await;
    if outcome.as_ref().is_err_and(|error| !error.is::<Interrupted>()) {
        handle_failure(client, &preview).await?;
    }
    if outcome.is_err() && report.release > 0 && needs_passwords {
        print_note(format!(
            "hint: a restored database still has the password of production. The command that removes personal \
             data can set the new one, from {SECRETS_DIR}."
        ));
    }
    if outcome.is_ok()
        && let Ok(Some(current)) = find(client, &application).await
    {
        report.preview = Some(current);
    }
    report.urls.sort_by_key(|url| !url.ends_with(&format!("://{}", preview.host)));
    if outcome? == WaitOutcome::Succeeded {
        let login = if preview.has_password { format!(" Visitors log in as {VISITOR}.") } else { String::new() };
        let expires = format_time(preview.expires);
        print_prose(&format!(
            "Preview {} is the application {application}. It expires at {expires}.{login}",
            preview.name
        ))?;
    }
    Ok(())
}

/// Fails with the reason if the cluster has stopped a preview. Removes a new one that has got neither a release nor data.
async fn handle_failure(client: &Client, before: &Preview) -> anyhow::Result<()> {
    let Ok(Some(preview)) = find(client, &before.application).await else { return Ok(()) };
    if let Some(reason) = &preview.stop_reason {
        anyhow::bail!("the preview was stopped: {}", escape_controls(reason));
    }
    if preview.data_error.is_some() {
        return Ok(());
    }
    if preview.is_empty {
        // Ignore errors: the user needs the cause of the failure, and the leader removes an empty preview anyway.
        let request = PreviewRequest { name: preview.name, ..PreviewRequest::default() };
        drop(client.update(&path(&preview.original, "down"), &request).await);
        drop(await_removal(client, &preview.application).await);
    }
    print_note(
        "note: a preview and its builds reach no private addresses or nodes, except those in 'skep preview settings'",
    );
    Ok(())
}

/// Returns whether the removal of a preview has ended in time.
async fn await_removal(client: &Client, application: &str) -> anyhow::Result<bool> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    Watcher::new("skep preview ls")
        .run(async |_| {
            let is_gone = find(client, application).await?.is_none_or(|found| !found.is_removing);
            Ok((is_gone || Instant::now() >= deadline).then_some(is_gone))
        })
        .await
}

/// Waits for the data and the release that another `preview up` has asked for.
async fn await_earlier_command(client: &Client, application: &str) -> anyhow::Result<Preview> {
    let preview = await_data(client, application).await?;
    Watcher::new("skep preview ls")
        .run(async |display| {
            display.show(application, "Waiting for the first deployment");
            let Application { is_rolling_out, .. } = client.get(&application_path(application)).await?;
            Ok((!is_rolling_out).then_some(()))
        })
        .await?;
    Ok(preview)
}

/// Shows the preparation of a preview's data, and returns the preview once its deployment has begun.
async fn await_data(client: &Client, application: &str) -> anyhow::Result<Preview> {
    let mut has_warned = false;
    let preview = Watcher::new("skep preview ls")
        .run(async |display| {
            let preview = find(client, application)
                .await?
                .filter(|found| !found.is_removing)
                .context("the preview was removed")?;
            if !std::mem::replace(&mut has_warned, true) {
                preview.omissions.iter().for_each(|text| print_warning(escape_controls(text)));
            }
            let text = match preview.preparation {
                Some(TestPhase::Restoring) => "Restoring the backups",
                Some(TestPhase::Starting) => "Starting an isolated copy on them",
                Some(TestPhase::Checking) => "Removing personal data",
                Some(TestPhase::Removing | TestPhase::Switching) => "Removing the isolated copy",
                None => return Ok((!preview.has_pending_deployment).then_some(preview)),
            };
            display.show(application, text);
            Ok(None)
        })
        .await?;
    if let Some(error) = &preview.data_error {
        anyhow::bail!("the preview has not received its data, which is deleted again: {}", escape_controls(error));
    }
    if let Some(time) = preview.backup_time {
        print_line(&format!("The preview starts on the backup of {}.", format_time(time)))?;
    }
    Ok(preview)
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PreviewRow {
    name: String,
    of: String,
    application: String,
    host: String,
    commit: String,
    data: String,
    expires: String,
    state: &'static str,
}

async fn list(client: &Client, format: OutputArg) -> anyhow::Result<()> {
    let row = |preview: Preview| PreviewRow {
        state: match preview {
            Preview { stop_reason: Some(_), .. } => "stopped",
            Preview { has_failed: true, .. } => "failed",
            Preview { release: 0, .. } => "new",
            _ => "deployed",
        },
        data: match (preview.preparation, preview.backup_time) {
            _ if preview.data_error.is_some() => "failed".to_owned(),
            (Some(_), _) => "being prepared".to_owned(),
            (None, Some(time)) => format!("backup of {}", format.time(time)),
            (None, None) => "own".to_owned(),
        },
        expires: if preview.is_removing { "being removed".to_owned() } else { format.time(preview.expires) },
        name: preview.name,
        of: preview.original,
        application: preview.application,
        host: preview.host,
        commit: escape_controls(&preview.commit),
    };
    let all: Vec<Preview> = client.get(PREVIEWS_PATH).await?;
    for preview in &all {
        if let Some(reason) = &preview.stop_reason {
            print_warning(format!("{} was stopped: {}", preview.application, escape_controls(reason)));
        }
    }
    let columns = [
        ("Name", "NAME"),
        ("Of", "OF"),
        ("Host", "HOST"),
        ("State", "STATE"),
        ("Commit", "COMMIT"),
        ("Data", "DATA"),
        ("Expires", "EXPIRES"),
    ];
    format.print_list(&columns, all, row)
}

async fn remove(client: &Client, original: &str, name: String, wait: DetachArg) -> anyhow::Result<()> {
    let name = name_for(original, &name);
    let request = PreviewRequest { name: name.clone(), ..PreviewRequest::default() };
    let Started { id } = match client.post_json(&path(original, "down"), &request).await {
        // The job for a closed pull request must not fail because the preview has expired.
        Err(error) if is_not_found(&error) => {
            return print_prose(&format!("{original} has no preview {name}: there is nothing to remove."));
        }
        result => result?,
    };
    if wait.detach {
        return print_line(&id);
    }

    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    let ended = Watcher::of_final_operation(&id)
        .run(async |_| {
            let ended = operations::result(client, &id, None).await?;
            Ok((ended.is_some() || Instant::now() >= deadline).then_some(ended))
        })
        .await?;
    let Some(ended) = ended else {
        return print_prose("The removal continues in the cluster. 'skep preview ls' shows it.");
    };
    operations::require_success(&ended)?;
    print_prose(&format!("Removed preview {name} of {original}, with its data."))
}

async fn settings(client: &Client, args: SettingsArgs) -> anyhow::Result<()> {
    let name = args.application.name()?;
    let cleaning = TestSpec { command: args.command, service: args.service, timeout: args.timeout.map(nanos) };
    let password = args.password_file.as_deref().map(read_password).transpose()?;
    let before: Settings = client.get(&path(&name, "settings")).await?;
    let request = SettingsChange {
        limits: Some(args.limits.apply(before.limits.clone())?).filter(|limits| *limits != before.limits),
        domain: args.domain,
        limit: args.limit,
        lifetime: args.expires.map(nanos),
        password: password.or_else(|| args.no_password.then(SecretBytes::default)),
        data: args
            .allow_data_from
            .or_else(|| args.no_data.then(String::new))
            .map(|source| NamedDataGrant { source, cleaning }),
    };
    if !matches!(
        request,
        SettingsChange { domain: None, limit: None, lifetime: None, password: None, data: None, limits: None }
    ) {
        client.update(&path(&name, "settings"), &request).await?;
    }

    let settings: Settings = client.get(&path(&name, "settings")).await?;
    if !args.format.is_for_people() {
        return args.format.print(&settings);
    }
    if settings.domain.is_empty() {
        return print_prose(&format!("{name} cannot have previews yet: choose their domain with --domain."));
    }
    print_line(&format!("Hosts:     NAME.{}", settings.domain))?;
    print_line(&format!("Limit:     {}", settings.limit))?;
    print_line(&format!("Expire:    {} after their last deployment", describe_duration(settings.lifetime.duration())))?;
    print_line(&format!("Password:  {}", if settings.has_password { "yes" } else { "no" }))?;
    limits::print(&settings.limits)?;
    let Some(NamedDataGrant { source, cleaning }) = settings.data else {
        return print_line("Data:      only their own");
    };
    if cleaning.command.is_empty() {
        print_warning(format!(
            "each deployer of a preview can read all data of {source}: add '-- COMMAND' to clean it"
        ));
        return print_line(&format!("Data:      the backups of {source}, unchanged"));
    }
    let command = cleaning.command.join(" ").replace('\n', " ");
    print_line(&format!("Data:      the backups of {source}, after: {}", escape_controls(&command)))
}
