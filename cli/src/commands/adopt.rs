//! `skep adopt`: reads what Docker runs, shows a plan, and asks the cluster to take it over (ADR 67).

mod docker;
mod files;
mod list;
mod report;
mod routes;
mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use skep_adoption::{Fleet, Member, Plan, Workload};
use skep_api_types::adoption::{AdoptRequest, AdoptionPlan};
use skep_api_types::application::RolloutOptions;
use skep_api_types::payload::PayloadSpec;
use skep_compose::project::ComposeProject;
use skep_compose::service::PullPolicy;
use skep_image_spec::name::with_default_tag;
use skep_model::NodeId;

use self::docker::Survey;
use self::files::Files;
use self::routes::Routes;
use super::deployment::{self, Action, Options, Style};
use super::init::ensure_cluster;
use super::selection::{ComposeProjectArgs, check_name};
use crate::client::Client;
use crate::confirmation::confirm;
use crate::converge::release;
use crate::output::{OutputArg, print_line, print_warning};
use crate::watcher::DetachArg;

#[derive(clap::Args)]
pub(crate) struct AdoptArgs {
    /// Compose project, stack, service or container of Docker. Several become one application [default: list them]
    #[arg(value_name = "NAME[@NODE]")]
    names: Vec<String>,
    /// Let Docker run the application of -p again, on the data that it had. Also cancels a move
    #[arg(long, conflicts_with_all = ["file", "format", "routes", "output", "names"])]
    undo: bool,
    /// Name of the application in Skep [default: the name in Docker]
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
    /// Give the application back to Docker if no task becomes ready for this long [default: 5m]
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
    let Some(first) = args.names.first() else { return list::print(client, &args.format).await };
    ensure!(args.format.is_for_people() || args.dry_run, "--format needs --dry-run, or no name");
    let name = match (&args.project_name, &args.names[..]) {
        (Some(name), _) => name.clone(),
        (None, [only]) => only.split('@').next().unwrap_or(only).to_owned(),
        (None, _) => bail!("several things become one application: name it with --project-name"),
    };
    check_name(&name).context("choose a name with --project-name")?;
    ensure_cluster(client).await?;
    if watch::resume(client, &name, args.wait).await? {
        return Ok(());
    }

    let survey = Survey::take(client).await?;
    let mut workloads = Vec::new();
    for text in &args.names {
        match survey.fleet.find(text)? {
            Some(workload) => workloads.push(workload),
            // After `docker compose down`, only the files and the volumes are left.
            None if args.names.len() == 1 && files::describes(&args, first) => {}
            None => bail!("Docker has nothing with the name {text}: 'skep adopt' lists what it has{}", survey.gaps()),
        }
    }
    watch::require_not_adopted(client, &name, &workloads).await?;
    adopt(client, &args, &name, &survey, &workloads).await
}

async fn adopt(
    client: &Client,
    args: &AdoptArgs,
    name: &str,
    survey: &Survey,
    workloads: &[Workload<'_>],
) -> anyhow::Result<()> {
    let fleet: &Fleet = &survey.fleet;
    let everything = fleet.workloads();
    let members: Vec<&Member<'_>> = workloads.iter().flat_map(|workload| &workload.members).collect();
    let (mut plan, routes) = routes::plan(client, fleet, name, &members, &everything, args.routes).await?;
    report::require_no_blockers(&plan, survey)?;
    let mut files = Files::choose(args, &plan, workloads, survey.local)?;
    let local = survey.local.filter(|_| files.is_local);
    let mut request = plan.request(&mut files.project, local, &Path::is_dir);
    add_secrets(client, &mut plan, &files.project, routes, &mut request).await?;
    for container in plan.failing() {
        let text =
            format!("container {container} is unhealthy or keeps restarting, and the move would fail in the same way");
        // The user's own file may have the remedy.
        if args.file.is_empty() {
            plan.remarks.block(format!("{text}: fix that, or name a file without its health check with --file"));
        } else {
            plan.remarks.warn(format!("{text}, unless the file changes that"));
        }
    }
    report::require_no_blockers(&plan, survey)?;
    if request.docker.hosts.is_empty() {
        ensure!(survey.unknown.is_empty(), "cannot find {name} in Docker{}", survey.gaps());
        bail!("Docker has no container and no volume of {name}: deploy it with 'skep up'");
    }

    // Try it out.
    let rollout = RolloutOptions {
        origin: release::origin(Some(&files.project.dir)),
        timeout: release::timeout(args.timeout.as_deref())?,
        ..RolloutOptions::default()
    };
    let options = Options {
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
        query: String::new(),
    };
    let path = format!("/skep/v1/adoptions/{name}");
    let warnings = add_deployment(client, &plan, &files.project, &options, Action::Plan, &mut request).await?;
    warnings.into_iter().for_each(|warning| plan.remarks.warn(warning));
    let effect: AdoptionPlan = client.post_json(&format!("{path}/plan"), &request).await?;
    if args.format.is_for_people() {
        report::print_plan(client, &mut plan, &files, &request, &effect).await?;
    } else {
        plan.remarks.warnings.iter().for_each(print_warning);
        args.format.print(&effect)?;
    }
    effect
        .problems
        .iter()
        .for_each(|(service, problem)| plan.remarks.block(format!("{service} could not start: {problem}")));
    report::require_no_blockers(&plan, survey)?;
    if args.dry_run {
        // With --output, the user wants to read or edit the file first.
        return if args.output.is_some() { files.write_new() } else { Ok(()) };
    }
    confirm(args.yes, &format!("This stops {name} in Docker, and starts it in Skep."))?;

    files.write_new()?;
    for (node, volume) in plan.device_volumes(&files.project) {
        client.update(&format!("{}/volumes/create", docker::on_node(node)), &volume).await?;
    }
    add_deployment(client, &plan, &files.project, &options, Action::Deploy, &mut request).await?;
    let started: skep_api_types::operation::Started = client.post_json(&path, &request).await?;
    watch::until_adopted(client, name, &started.id, args.wait).await?;
    print_line(&files.next_step(name))
}

/// Gives the services the images that they have in Docker, and adds their deployment to `request`. Returns warnings.
async fn add_deployment(
    client: &Client,
    plan: &Plan<'_>,
    project: &ComposeProject,
    options: &Options,
    action: Action,
    request: &mut AdoptRequest,
) -> anyhow::Result<Vec<String>> {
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
