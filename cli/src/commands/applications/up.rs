//! `skep up`, `skep plan` and `skep down`: an application from a Compose file, as with `docker compose`.

pub(crate) mod addresses;
mod watch;

use std::collections::BTreeSet;

use skep_api_types::application::{Application, Report, ReportStatus, RolloutOptions};
use skep_api_types::managed_volume::RemoveRequest;
use skep_api_types::system::Info;
use skep_compose::project::ComposeProject;
use skep_compose::service::{ComposeService, PullPolicy};
use skep_compose::variant::SecretCommands;
use skep_model::anonymous_volumes::without_replica;
use skep_model::problem::ProblemKind;
use skep_model::risk::Risk;
use tokio::signal::unix::{Signal, SignalKind, signal};
use watch::WatchedFiles;

pub(crate) use self::addresses::await_certificates;
use crate::client::Client;
use crate::commands::deployment::new_volumes::{AnswerArgs, project_id};
use crate::commands::deployment::{self, Options, Rehearse, Style, removal};
use crate::commands::init::ensure_cluster;
use crate::commands::releases::{ValuesArg, print_changes};
use crate::commands::report::ReportArg;
use crate::commands::risks::ConsentArgs;
use crate::commands::selection::ProjectSelectionArgs;
use crate::commands::volume::copies::managed_volumes;
use crate::commands::volume::removal::remove_copies;
use crate::commands::volume::trash::TrashWatch;
use crate::confirmation::confirm;
use crate::converge::preparation::{self, NotDeployed};
use crate::converge::release::{self, RolloutArgs, WaitOutcome, application_path, short_name};
use crate::local_files::LocalFiles;
use crate::operations::print_escaped;
use crate::output::{print_error, print_line, print_prose, print_warning};
use crate::watcher::{DetachArg, Interrupted};

const GIT_HINT: &str = "commit the value in .env, after 'skep secret seal' if it is secret";
const DOWN_BY_NAME_HINT: &str = "hint: 'skep down -p NAME' needs no Compose file. 'skep stack ls' lists the names.";

/// The options of `skep up` that `skep plan` has, too.
#[derive(Default, clap::Args)]
pub(crate) struct DeployArgs {
    /// Services to deploy, with those that they depend on [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Leave the services that they depend on as they are
    #[arg(long)]
    no_deps: bool,
    /// Replace the tasks even if nothing has changed
    #[arg(long)]
    force_recreate: bool,
    /// Number of tasks of a service (repeatable)
    #[arg(long, value_name = "SERVICE=NUMBER")]
    scale: Vec<String>,
    #[command(flatten)]
    pub(crate) select: ProjectSelectionArgs,
    /// Build images even if their files and arguments have not changed
    #[arg(long)]
    build: bool,
    /// When to pull images [default: each service's pull_policy, or missing]
    #[arg(long, value_name = "WHEN")]
    pull: Option<PullArg>,
    /// Pull the latest image for each tag, and build on the latest base images
    #[arg(long, conflicts_with_all = ["pull", "build"])]
    refresh: bool,
    /// Send your registry credentials to the nodes that run the services. Only nodes with another
    /// CPU architecture need them: the others fetch the images from this node
    #[arg(long)]
    with_registry_auth: bool,
    /// Try the release on a copy of the data, and check that the present release still works afterwards. 'skep up'
    /// only deploys after a pass
    #[arg(long)]
    rehearse: bool,
    /// Remove services that are no longer in the Compose files
    #[arg(long)]
    remove_orphans: bool,
    /// Make the application trusted: it may then use hosts and other applications, and its deployers can
    /// only look at it (admins only)
    #[arg(long)]
    trust: bool,
    #[command(flatten)]
    answers: AnswerArgs,
    #[command(flatten)]
    consent: ConsentArgs,
    #[command(flatten)]
    values: ValuesArg,
    #[command(flatten)]
    pub(crate) report: ReportArg,
}

impl DeployArgs {
    fn options(&self, project_id: String, force: bool, rollout: RolloutOptions) -> Options {
        let Self { with_registry_auth, remove_orphans, trust, answers, force_recreate, .. } = *self;
        Options {
            style: Style::Up,
            with_registry_auth,
            remove_orphans,
            force,
            trust,
            adopts: false,
            is_preview: false,
            answers,
            consent: self.consent.clone(),
            force_recreate: force_recreate.then(|| self.services.clone()),
            project_id,
            rollout,
            rehearse: if self.rehearse { Rehearse::First } else { Rehearse::AsInFiles },
            query: self.values.query(),
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    pub(crate) deploy: DeployArgs,
    /// Replace a release that is still being deployed
    #[arg(long)]
    replace: bool,
    /// Build and deploy again whenever files of the project change
    #[arg(short, long, conflicts_with_all = ["detach", "format"])]
    watch: bool,
    /// Wait until the services work, also with --detach, as in Compose
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    rollout: RolloutArgs,
}

/// The pull policies that `--pull` accepts.
#[derive(Clone, Copy, clap::ValueEnum)]
enum PullArg {
    Always,
    Missing,
    Never,
}

impl From<PullArg> for PullPolicy {
    fn from(arg: PullArg) -> Self {
        match arg {
            PullArg::Always => Self::Always,
            PullArg::Missing => Self::Missing,
            PullArg::Never => Self::Never,
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct DownArgs {
    #[command(flatten)]
    pub(crate) select: ProjectSelectionArgs,
    /// Also remove the application's volumes on all nodes. Their data stays in the trash for 7 days, and their backups
    /// stay, too
    #[arg(short, long)]
    volumes: bool,
    /// Delete the data of the volumes for good, also its copies in the trash, and free the space
    #[arg(long, requires = "volumes", conflicts_with = "detach")]
    discard_data: bool,
    /// Do not ask for confirmation before removing volumes
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: DetachArg,
}

/// A parsed Compose project, and the files to watch for changes.
struct WatchedProject {
    project: ComposeProject,
    /// See [`skep_model::project::Project::id`].
    id: String,
    /// The files that `--watch` monitors.
    watched: WatchedFiles,
}

impl WatchedProject {
    /// Reads the project. `services` are enabled even if their profiles are not.
    fn read(select: &ProjectSelectionArgs, services: &[String]) -> anyhow::Result<Self> {
        let sources = select.open()?;
        let (project, loaded) = select.convert(&sources, services, select.git_commit.is_some().then_some(GIT_HINT))?;
        let watched = WatchedFiles::new(&loaded, &project);
        let id = if sources.has_chosen_name() { String::new() } else { project_id(&sources.dir, &loaded.files)? };
        Ok(Self { project, id, watched })
    }
}

pub(crate) async fn up(client: &Client, mut args: UpArgs) -> anyhow::Result<()> {
    args.rollout.detach &= !args.wait;
    args.deploy.report.collect(async |report| deploy_and_watch(client, &args, report).await).await
}

async fn deploy_and_watch(client: &Client, args: &UpArgs, report: &mut Report) -> anyhow::Result<()> {
    let mut interrupts = signal(SignalKind::interrupt())?;
    let mut app = WatchedProject::read(&args.deploy.select, &args.deploy.services)?;
    loop {
        match run(client, args, app.project, app.id, &mut interrupts, report).await {
            Err(error) if args.watch && !error.is::<Interrupted>() => print_error(&error),
            Ok(WaitOutcome::Succeeded) if args.watch => {}
            result => return result.map(drop),
        }
        app = loop {
            print_prose("Watching for changes. Press Ctrl-C to stop watching; the application keeps running.")?;
            tokio::select! {
                () = app.watched.changed() => print_line("The files have changed.")?,
                _ = interrupts.recv() => return Ok(()),
            }
            match WatchedProject::read(&args.deploy.select, &args.deploy.services) {
                Ok(app) => break app,
                Err(error) => print_error(&error),
            }
        };
    }
}

/// Builds and deploys the application, and waits until it runs.
async fn run(
    client: &Client,
    args: &UpArgs,
    mut project: ComposeProject,
    project_id: String,
    interrupts: &mut Signal,
    report: &mut Report,
) -> anyhow::Result<WaitOutcome> {
    apply_options(&mut project, &args.deploy)?;
    let rollout = args.deploy.select.rollout_options(&args.rollout, &project)?;
    let mut options = args.deploy.options(project_id, args.replace, rollout);
    ensure_cluster(client).await?;
    loop {
        submit(client, &project, &options, interrupts, report).await?;
        let error = match await_release(client, &args.rollout, interrupts, report).await {
            Err(error) => error,
            outcome => return outcome,
        };

        // A backup or a rehearsal has found a risk that the request could not know.
        let stopped = error.downcast_ref::<NotDeployed>();
        let Some(NotDeployed { risks, .. }) = stopped.filter(|it| it.risks.iter().any(Risk::prevents_release)) else {
            return Err(error);
        };
        let mut accepted = risks.iter().filter(|risk| !risk.prevents_release()).map(Risk::id).collect();
        let command = deployment::retry_command(&project.name);
        tokio::select! {
            obtained = options.consent.obtain(risks, &mut accepted, &command) => obtained?,
            _ = interrupts.recv() => anyhow::bail!("cancelled: nothing was changed"),
        }
        options.consent.extend(accepted);
    }
}

/// Builds the images of a preview that the cluster has created, and sends its deployment.
pub(crate) async fn submit_preview(
    client: &Client,
    mut project: ComposeProject,
    rollout: RolloutOptions,
    build: bool,
    interrupts: &mut Signal,
    report: &mut Report,
) -> anyhow::Result<()> {
    let args = DeployArgs { build, ..DeployArgs::default() };
    apply_options(&mut project, &args)?;
    let options = Options { is_preview: true, ..args.options(String::new(), false, rollout) };
    submit(client, &project, &options, interrupts, report).await
}

/// The options of `skep service run` that apply when it reads the service from the Compose files.
#[derive(clap::Args)]
pub(crate) struct FromFilesArgs {
    #[command(flatten)]
    pub(crate) select: ProjectSelectionArgs,
    /// Use the service as the Compose files describe it, even if it is deployed, and build its image
    #[arg(long)]
    pub(crate) build: bool,
    /// Create a new volume empty, even if it seems to replace one with data
    #[arg(long)]
    new_volumes: bool,
    #[command(flatten)]
    consent: ConsentArgs,
}

impl FromFilesArgs {
    /// Returns the project with only the service `key`, even if its profile is not enabled, and the options to deploy it.
    pub(crate) fn read(&self, key: &str) -> anyhow::Result<(ComposeProject, Options)> {
        // This refuses the name of an environment, which would get the values of the main application.
        self.select.context()?;
        let args = DeployArgs {
            services: vec![key.to_owned()],
            no_deps: true,
            build: self.build,
            answers: AnswerArgs::without_renames(self.new_volumes),
            consent: self.consent.clone(),
            ..DeployArgs::default()
        };
        let WatchedProject { mut project, id, .. } = WatchedProject::read(&self.select, &args.services)?;
        apply_options(&mut project, &args)?;
        Ok((project, args.options(id, false, RolloutOptions::default())))
    }
}

/// Builds the images, and sends the deployment.
async fn submit(
    client: &Client,
    project: &ComposeProject,
    options: &Options,
    interrupts: &mut Signal,
    report: &mut Report,
) -> anyhow::Result<()> {
    let name = &project.name;
    report.application.clone_from(name);
    report.commit.clone_from(&options.rollout.origin.commit);

    let changes = tokio::select! {
        changes = deployment::deploy(client, project, options) => changes?,
        _ = interrupts.recv() => anyhow::bail!("interrupted: 'skep releases -p {name}' shows whether a release has begun"),
    };
    report.release = changes.release;
    report.has_changes = changes.is_new;
    report.services = changes.services;
    report.risks = changes.risks;
    report.status = ReportStatus::Started;
    Ok(())
}

/// Waits for the release in `report`. Prints the addresses if it succeeds.
pub(crate) async fn await_release(
    client: &Client,
    rollout: &RolloutArgs,
    interrupts: &mut Signal,
    report: &mut Report,
) -> anyhow::Result<WaitOutcome> {
    let name = &report.application;

    report.rehearsal = None;
    let outcome = release::wait_with(client, name, report.release, rollout, interrupts, &mut report.rehearsal).await?;
    if outcome == WaitOutcome::Succeeded {
        report.urls = addresses::print(client, name, interrupts).await?;
        print_closed_ports(client, name).await?;
        report.status = ReportStatus::Succeeded;
    }
    Ok(outcome)
}

/// Prints the published ports that cannot be reached, although their services work.
async fn print_closed_ports(client: &Client, application: &str) -> anyhow::Result<()> {
    // The release has succeeded, even if the cluster cannot answer now.
    let mut problems = crate::commands::why::fetch(client, application).await.unwrap_or_default();
    problems.retain(|problem| problem.key.kind == ProblemKind::Ports);
    crate::output::problems::print_list(&problems)
}

/// Prints what `skep up` would change. Fails if a task would not get a node.
pub(crate) async fn plan(client: &Client, args: DeployArgs) -> anyhow::Result<()> {
    args.report.collect(async |report| print_plan(client, &args, report).await).await
}

async fn print_plan(client: &Client, args: &DeployArgs, report: &mut Report) -> anyhow::Result<()> {
    let WatchedProject { mut project, id, .. } = WatchedProject::read(&args.select, &args.services)?;
    apply_options(&mut project, args)?;
    let name = project.name.clone();
    *report =
        Report { application: name.clone(), status: ReportStatus::Planned, has_changes: true, ..Report::default() };
    deployment::exposures(&project, Style::Up).iter().for_each(print_warning);

    let info = client.get::<Info>("/info").await?;
    if info.swarm.local_node_state == "inactive" {
        let keys: Vec<&str> = project.services.iter().map(|service| service.key.as_str()).collect();
        return print_prose(&format!("'skep up' would create a cluster of one, and start {}.", keys.join(", ")));
    }
    if args.rehearse {
        let options = Options { rehearse: Rehearse::Only, ..args.options(id, false, RolloutOptions::default()) };
        return rehearse(client, &project, &options, report).await;
    }
    let changes = deployment::plan(client, project, &args.options(id, false, RolloutOptions::default())).await?;
    report.has_changes = print_changes(&name, &changes)?;
    report.services.clone_from(&changes.services);
    report.risks.clone_from(&changes.risks);
    if !report.has_changes {
        print_prose(&format!("No changes: {name} runs what is in this directory."))?;
    }
    let blocked = changes.services.iter().filter(|service| !service.problem.is_empty());
    let blocked: Vec<&str> = blocked.map(|service| short_name(&name, &service.name)).collect();
    anyhow::ensure!(blocked.is_empty(), "not all tasks can start: {}", blocked.join(", "));
    Ok(())
}

/// Builds the images, and waits for a rehearsal that deploys nothing. Fails unless it passes.
async fn rehearse(
    client: &Client,
    project: &ComposeProject,
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<()> {
    let name = &project.name;
    let changes = deployment::deploy(client, project, options).await?;
    report.has_changes = changes.is_new;
    report.services = changes.services;
    report.risks = changes.risks;
    if !changes.is_new {
        return print_prose(&format!("No changes: {name} runs what is in this directory."));
    }
    preparation::await_plan(client, &application_path(name), &changes.operation, &mut report.rehearsal).await?;
    print_prose(&format!("{name} has not changed. To deploy this version, run 'skep up'."))
}

/// Applies the options that select and change services.
fn apply_options(project: &mut ComposeProject, args: &DeployArgs) -> anyhow::Result<()> {
    anyhow::ensure!(!project.services.is_empty(), "no service is enabled: select some with --profile");
    if args.no_deps { project.select_only(&args.services) } else { project.select(&args.services) }?;
    project.scale(&args.scale)?;
    apply_pull_policy(project, args);
    let mut builds = project.services.iter().filter_map(|service| service.build.as_ref());
    builds.try_for_each(|build| build.check_context(&LocalFiles))
}

/// Applies `--pull` and `--refresh`. An image that is built on request is not replaced by the registry's.
fn apply_pull_policy(project: &mut ComposeProject, args: &DeployArgs) {
    for service in &mut project.services {
        let is_built = service.build.is_some() && (args.build || service.pull_policy == PullPolicy::Build);
        service.pull_policy = match service.pull_policy {
            PullPolicy::Unset | PullPolicy::Missing | PullPolicy::Build if args.refresh => PullPolicy::Refresh,
            // With `build`, this value only means that no registry has the service's own image.
            PullPolicy::Never if args.refresh && service.build.is_some() => PullPolicy::Refresh,
            _ if is_built => PullPolicy::Build,
            own => args.pull.map_or(own, Into::into),
        };
    }
}

/// Returns whether a volume of an application is one of a project, as opposed to one of an earlier or another file.
fn declares(project: &ComposeProject, application: &Application, volume: &String) -> bool {
    let is_used = |service: &ComposeService| {
        let is_named = |name: &String| name == volume || name == without_replica(volume);
        service.spec.named_volumes().keys().any(is_named)
            || application.anonymous_volumes.get(volume) == Some(&service.spec.name)
    };
    let is_declared = project.services.iter().any(is_used) || project.volumes.iter().any(|it| it.name == *volume);
    is_declared && !project.external_volumes.contains(volume)
}

/// Says what becomes of the `removed` volumes. Only those `with_copies` on nodes can go into the trash.
fn removal_question(removed: &BTreeSet<String>, with_copies: &BTreeSet<String>, purged: &BTreeSet<String>) -> String {
    let trashed = &(removed & with_copies) - purged;
    let lines = [
        ("These volumes go into the trash, for 7 days", &trashed),
        ("The data of these volumes is deleted for good, on all nodes", purged),
        (
            "These volumes have no trash. A device keeps their data, and a storage driver deletes it",
            &(removed - with_copies),
        ),
    ];
    let lines = lines.into_iter().filter(|(_, names)| !names.is_empty());
    let lines = lines.map(|(text, names)| format!("{text}: {}.", Vec::from_iter(names.iter().cloned()).join(", ")));
    lines.collect::<Vec<_>>().join("\n")
}

pub(crate) async fn down(client: &Client, mut args: DownArgs) -> anyhow::Result<()> {
    args.select.project.profile = vec!["*".to_owned()];
    let (name, project) = match &args.select.names.project_name {
        Some(_) => (args.select.application()?, None),
        None => {
            let read = args.select.open().and_then(|mut sources| {
                sources.variant.secret_commands = SecretCommands::Skip;
                args.select.convert(&sources, &[], None)
            });
            let (project, _) = read.map_err(|error| anyhow::anyhow!("{error:#}\n{DOWN_BY_NAME_HINT}"))?;
            (project.name.clone(), Some(project))
        }
    };
    let application: Application = client.find(&application_path(&name)).await?.unwrap_or_default();
    let is_declared = |name: &String| project.as_ref().is_none_or(|project| declares(project, &application, name));
    // With Compose, the data in ./data outlasts this command, wherever the volume is now.
    let is_selected = |name: &String| is_declared(name) && !application.directories.contains_key(name);
    let (volumes, mut others): (BTreeSet<_>, BTreeSet<_>) = application.volumes.iter().cloned().partition(is_selected);
    others.retain(|name| !application.directories.contains_key(name));
    if args.volumes {
        for (volume, path) in &application.directories {
            print_escaped(&format!(
                "Keeping ./{path}, as Compose does. 'skep volume rm {volume}' removes its volume."
            ))?;
        }
        if !others.is_empty() {
            let list = Vec::from_iter(others).join(", ");
            print_prose(&format!(
                "Keeping the volumes that the Compose files do not declare: {list}. 'skep volume rm' removes them."
            ))?;
        }
    }
    let deleted = if args.volumes { volumes.clone() } else { BTreeSet::new() };
    let known = if args.volumes { managed_volumes(client).await? } else { Vec::new() };
    let own = known.iter().filter(|volume| volume.application == name && is_selected(&volume.name));
    let with_copies: BTreeSet<String> = own.filter(|it| !it.copies.is_empty()).map(|it| it.name.clone()).collect();
    let purged = if args.discard_data { with_copies.clone() } else { BTreeSet::new() };
    if deleted.is_empty() && purged.is_empty() && !removal::is_deployed(&application) {
        return print_prose(&format!("Application {name} is not deployed: there is nothing to remove."));
    }

    let question = removal_question(&deleted, &with_copies, &purged);
    confirm(args.yes || question.is_empty(), &question)?;
    let watch = TrashWatch::of(&known);
    let operation = removal::remove(client, &application, &deleted, args.wait.detach).await?;
    if args.wait.detach {
        return print_line(&operation);
    }
    if !purged.is_empty() {
        let request = RemoveRequest { volumes: Vec::from_iter(purged), trash: true, ..RemoveRequest::default() };
        remove_copies(client, &request).await?;
        print_escaped(&format!("Deleted the data of {} for good.", request.volumes.join(", ")))?;
    } else if args.volumes {
        watch.report(client, &deleted).await;
    }
    if deleted != volumes {
        print_prose("The volumes were kept. To delete them, repeat this command with --volumes.")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::{connect, parse_args};

    #[tokio::test]
    async fn down_with_an_invalid_file_suggests_the_project_name() {
        let dir = tempfile::tempdir().unwrap();
        let client = connect(dir.path(), "[]", "unused");
        let file = dir.path().join("compose.yaml");
        std::fs::write(&file, "name: shop\nservices: {web: {image: a, colour: red}}").unwrap();
        let error = down(&client, parse_args(&["down", "-f", file.to_str().unwrap()])).await.unwrap_err().to_string();
        assert!(error.contains("unknown key") && error.contains("skep down -p NAME"), "{error}");
    }
}
