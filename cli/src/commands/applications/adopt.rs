//! `skep adopt`: reads what Docker runs, shows a plan, and asks the cluster to take it over.

mod docker;
mod files;
mod list;
mod report;
mod routes;
mod selection;
mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use skep_adoption::{Plan, Workload};
use skep_api_types::adoption::{AdoptRequest, AdoptionPlan, OtherApplication};
use skep_api_types::application::RolloutOptions;
use skep_api_types::payload::PayloadSpec;
use skep_compose::project::ComposeProject;
use skep_compose::service::PullPolicy;
use skep_image_spec::name::with_default_tag;
use skep_model::NodeId;

use self::docker::Survey;
use self::files::Files;
use self::routes::Routes;
use self::selection::Selected;
use crate::client::Client;
use crate::commands::deployment::{self, Action, Options, Style};
use crate::commands::init::ensure_cluster;
use crate::commands::selection::ComposeProjectArgs;
use crate::confirmation::confirm;
use crate::converge::release;
use crate::output::{OutputArg, print_line, print_warning};
use crate::watcher::DetachArg;

#[derive(clap::Args)]
pub(crate) struct AdoptArgs {
    /// Compose projects, stacks, services or containers of Docker, which move in one switch [default: list them]
    #[arg(value_name = "NAME[@NODE]")]
    names: Vec<String>,
    /// Move everything that Docker runs
    #[arg(long, conflicts_with_all = ["names", "project_name", "file", "output"])]
    all: bool,
    /// Let Docker run the application of -p again, with all that moved together with it, on its old data. Also cancels a
    /// move
    #[arg(long, conflicts_with_all = ["file", "format", "routes", "output", "names", "all"])]
    undo: bool,
    /// Make one application with this name [default: one for each name]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Deploy this Compose file, even if it differs from what runs (repeatable) [default: the project's files, if they
    /// do not differ]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    #[command(flatten)]
    project: ComposeProjectArgs,
    /// Where to write a new Compose file [default: compose.adopted.yaml in the project's directory, or NAME/compose.yaml]
    #[arg(short, long, value_name = "FILE", conflicts_with = "file")]
    output: Option<PathBuf>,
    /// Replace Traefik: turn its labels into routes, and take over its certificates
    #[arg(long)]
    routes: bool,
    /// Give the applications back to Docker if no task becomes ready for this long [default: 5m]
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    /// Only show the plan. With --output, also write that file
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: DetachArg,
    #[command(flatten)]
    format: OutputArg,
}

pub(crate) async fn run(client: &Client, args: AdoptArgs) -> anyhow::Result<()> {
    if args.undo {
        let name = args.project_name.as_ref().context("name the application with -p NAME")?;
        return watch::undo(client, name, args.yes, args.dry_run, args.wait).await;
    }
    if args.names.is_empty() && !args.all {
        return list::print(client, &args.format).await;
    }
    ensure!(args.format.is_for_people() || args.dry_run, "--format needs --dry-run, or no name");
    let names = selection::application_names(&args)?;
    ensure_cluster(client).await?;
    if watch::resume(client, &names, args.wait).await? {
        return Ok(());
    }

    let survey = Survey::take(client).await?;
    let everything = survey.fleet.workloads();
    let applications = selection::select(client, &args, &survey, &everything).await?;
    adopt(client, &args, &survey, &applications, &everything).await
}

/// One application of an adoption.
struct Part<'a> {
    plan: Plan<'a>,
    files: Files,
    request: AdoptRequest,
}

impl<'a> Part<'a> {
    /// Chooses the files, and collects everything but the deployment.
    async fn new(
        client: &Client,
        args: &AdoptArgs,
        survey: &Survey,
        application: &Selected<'_>,
        mut plan: Plan<'a>,
        routes: Routes,
    ) -> anyhow::Result<Self> {
        let mut files =
            Files::choose(args, &plan, &application.workloads, application.old_name.as_deref(), survey.local)?;
        let local = survey.local.filter(|_| files.is_local);
        let mut request = plan.request(&mut files.project, local, &Path::is_dir);
        add_secrets(client, &mut plan, &files.project, routes, &mut request).await?;
        for container in plan.failing() {
            let text = format!(
                "container {container} is unhealthy or keeps restarting, and the move would fail in the same way"
            );
            // The user's own file may have the remedy.
            if args.file.is_empty() {
                plan.remarks.block(format!("{text}: fix that, or name a file without its health check with --file"));
            } else {
                plan.remarks.warn(format!("{text}, unless the file changes that"));
            }
        }
        Ok(Self { plan, files, request })
    }
}

/// Returns the request for all applications.
fn combine(parts: &[Part<'_>]) -> AdoptRequest {
    let other =
        |part: &Part<'_>| OtherApplication { name: part.plan.application.clone(), request: part.request.clone() };
    AdoptRequest { others: parts[1..].iter().map(other).collect(), ..parts[0].request.clone() }
}

async fn adopt(
    client: &Client,
    args: &AdoptArgs,
    survey: &Survey,
    applications: &[Selected<'_>],
    everything: &[Workload<'_>],
) -> anyhow::Result<()> {
    let planned = routes::plan(client, &survey.fleet, applications, everything, args.routes).await?;
    report::require_no_blockers(planned.iter().map(|(plan, _)| plan), survey)?;
    let mut parts = Vec::new();
    for (plan, routes) in planned {
        let application = applications.iter().find(|application| application.name == plan.application);
        parts.push(Part::new(client, args, survey, application.expect("each plan has one"), plan, routes).await?);
    }
    report::require_no_blockers(parts.iter().map(|part| &part.plan), survey)?;
    let names = parts.iter().map(|part| part.plan.application.as_str()).collect::<Vec<_>>().join(", ");
    if parts.iter().all(|part| part.request.docker.hosts.is_empty()) {
        ensure!(survey.unknown.is_empty(), "cannot find {names} in Docker{}", survey.gaps());
        bail!("Docker has no container and no volume of {names}: deploy it with 'skep up'");
    }

    // Try it out.
    for Part { plan, files, request } in &mut parts {
        let warnings = add_deployment(client, args, plan, &files.project, Action::Plan, request).await?;
        warnings.into_iter().for_each(|warning| plan.remarks.warn(warning));
    }
    let path = format!("/skep/v1/adoptions/{}", parts[0].plan.application);
    let effect: AdoptionPlan = client.post_json(&format!("{path}/plan"), &combine(&parts)).await?;
    if args.format.is_for_people() {
        for Part { plan, files, request } in &parts {
            report::print_plan(client, plan, files, request, &effect).await?;
        }
        report::print_notes(parts[0].plan.replaced, &effect)?;
    } else {
        parts.iter().flat_map(|part| &part.plan.remarks.warnings).for_each(print_warning);
        args.format.print(&effect)?;
    }
    for (service, problem) in &effect.problems {
        parts[0].plan.remarks.block(format!("{service} could not start: {problem}"));
    }
    report::require_no_blockers(parts.iter().map(|part| &part.plan), survey)?;
    if args.dry_run {
        // With --output, the user wants to read or edit the file first.
        return if args.output.is_some() { parts[0].files.write_new() } else { Ok(()) };
    }
    let pronoun = if parts.len() == 1 { "it" } else { "them" };
    confirm(args.yes, &format!("This stops {names} in Docker, and starts {pronoun} in Skep."))?;

    for Part { plan, files, request } in &mut parts {
        files.write_new()?;
        for (node, volume) in plan.device_volumes(&files.project) {
            client.update(&format!("{}/volumes/create", docker::on_node(node)), &volume).await?;
        }
        add_deployment(client, args, plan, &files.project, Action::Deploy, request).await?;
    }
    let started: skep_api_types::operation::Started = client.post_json(&path, &combine(&parts)).await?;
    watch::until_adopted(client, &started.id, args.wait).await?;
    parts.iter().try_for_each(|part| print_line(&part.files.next_step(&part.plan.application)))?;
    print_line(&format!("To go back to Docker, run 'skep adopt --undo -p {}'.", parts[0].plan.application))
}

fn deployment_options(args: &AdoptArgs, project: &ComposeProject) -> anyhow::Result<Options> {
    let rollout = RolloutOptions {
        origin: release::origin(Some(&project.dir)),
        timeout: release::timeout(args.timeout.as_deref())?,
        ..RolloutOptions::default()
    };
    Ok(Options {
        style: Style::Up,
        with_registry_auth: false,
        remove_orphans: false,
        force: false,
        trust: false,
        adopts: true,
        is_preview: false,
        answers: Default::default(),
        consent: Default::default(),
        force_recreate: None,
        project_id: String::new(),
        rollout,
        rehearse: deployment::Rehearse::AsInFiles,
        query: String::new(),
    })
}

/// Gives the services the images that they have in Docker, and adds their deployment to `request`. Returns warnings.
async fn add_deployment(
    client: &Client,
    args: &AdoptArgs,
    plan: &Plan<'_>,
    project: &ComposeProject,
    action: Action,
    request: &mut AdoptRequest,
) -> anyhow::Result<Vec<String>> {
    let options = &deployment_options(args, project)?;
    let mut project = project.clone();
    let mut imported: BTreeMap<(NodeId, &str, String), String> = BTreeMap::new();
    let mut pinned = BTreeMap::new();
    for service in &mut project.services {
        let Some((node, id)) = plan.image(service) else { continue };
        let tag = with_default_tag(service.image.split('@').next().unwrap_or_default());
        let key = (node, id, tag.clone());
        let image = match (imported.get(&key), action) {
            (Some(known), _) => known.clone(),
            (None, Action::Plan) => format!("{tag}@from-docker"),
            (None, Action::Deploy) => docker::import_image(client, node, id, &tag, plan.has_several_nodes()).await?,
        };
        imported.insert(key, image.clone());
        pinned.insert(image.clone(), image.clone());
        service.image = image;
        service.build = None;
        service.pull_policy = PullPolicy::Unset;
    }
    let prepared = deployment::prepare(client, project, options, action, pinned).await?;
    request.deployment = prepared.request;
    // The adoption creates these.
    request.deployment.external_volumes.retain(|name| !plan.has_volume(name));
    Ok(prepared.warnings.into_iter().chain(prepared.file_warnings.into_iter().map(|(_, warning)| warning)).collect())
}

/// Adds the values of the external secrets, and the certificates.
async fn add_secrets(
    client: &Client,
    plan: &mut Plan<'_>,
    project: &ComposeProject,
    routes: Routes,
    request: &mut AdoptRequest,
) -> anyhow::Result<()> {
    let mut values = routes.secrets;
    for source in plan.secrets() {
        let name = source.name;
        let Some(declared) = project.secrets.iter().find(|secret| secret.name == name) else { continue };
        match (source.holder, &declared.request) {
            (Some((node, container)), None) => {
                values.insert(name.to_owned(), docker::secret(client, node, container, &source).await?);
            }
            (Some((node, container)), Some(written)) => {
                if docker::secret(client, node, container, &source).await? != written.data {
                    plan.remarks.warn(format!("secret {name} gets the value in its file, which differs from Docker's"));
                }
            }
            (None, None) if !client.exists(&format!("/secrets/{name}")).await? => plan.remarks.block(format!(
                "only a running task has the value of secret {name}: start one, or use 'skep secret create {name}'"
            )),
            (None, _) => {}
        }
    }
    request.secrets =
        values.into_iter().map(|(name, data)| PayloadSpec { name, data, ..PayloadSpec::default() }).collect();
    request.certificates = routes.certificates;
    Ok(())
}
