//! Turns a Compose project into the one request that deploys it, for `skep up` and `skep stack deploy`.
//!
//! The client reads files, and builds, pulls and uploads images. The leader decides everything else.

mod builds;
mod directories;
mod images;
pub(crate) mod new_volumes;
pub(crate) mod removal;
pub(crate) mod run;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::sync::Arc;

use skep_api_types::application::{
    Application, Changes, DeployRequest, ImageQuery, RolloutOptions, ServiceAction, ServiceChange, ServiceRequest,
    has_only_internal_networks,
};
use skep_api_types::image::LocalImageUse;
use skep_api_types::service::Service;
use skep_api_types::system::Info;
use skep_compose::project::{ComposeProject, StackObject};
use skep_compose::service::{ComposeService, PullPolicy};
use skep_compose::small_files::BindMountContext;
use skep_compose::value_files::ValueFiles;
use skep_image_spec::name::with_default_tag;
use skep_model::container::{ConfigReference, MountKind, SecretReference};
use skep_model::risk::Risk;
use skep_model::{ConfigId, SecretBytes, SecretId, ServiceSpec};

pub(crate) use self::images::ResolveImagePolicy;
use self::new_volumes::AnswerArgs;
use crate::client::{Client, needs_confirmation};
use crate::commands::build::FilesRead;
use crate::commands::digests::{resolve_digest, with_digest};
use crate::commands::releases::print_changes;
use crate::commands::risks::{self, ConsentArgs};
use crate::confirmation::confirm;
use crate::converge::release::application_path;
pub(crate) use crate::converge::release::services;
use crate::credentials::DockerCliConfig;
use crate::local_files::{LocalFiles, repository_of};
use crate::output::{all_warnings, escape_controls, mute_warnings, print_line, print_note, print_warning};

/// The command whose conventions a deployment follows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// As `docker compose up`: builds images, and lets services use the files of this host.
    Up,
    /// As `docker stack deploy`: replaces an unfinished deployment, stops old tasks first, and keeps credentials.
    Stack(ResolveImagePolicy),
}

/// The options of a deployment.
#[derive(Clone)]
pub(crate) struct Options {
    pub(crate) style: Style,
    pub(crate) with_registry_auth: bool,
    pub(crate) remove_orphans: bool,
    pub(crate) force: bool,
    pub(crate) trust: bool,
    /// Whether the deployment takes over from Docker.
    pub(crate) adopts: bool,
    pub(crate) is_preview: bool,
    pub(crate) answers: AnswerArgs,
    pub(crate) consent: ConsentArgs,
    /// The keys of the services that get new tasks in any case. An empty list means all services.
    pub(crate) force_recreate: Option<Vec<String>>,
    /// See [`skep_model::project::Project::id`].
    pub(crate) project_id: String,
    pub(crate) rollout: RolloutOptions,
    pub(crate) rehearse: Rehearse,
    /// The query of the request.
    pub(crate) query: String,
}

/// Whether the cluster tries a deployment on a copy of the data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rehearse {
    /// It does so first if the files have `x-rehearse`.
    AsInFiles,
    First,
    /// It deploys nothing.
    Only,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Deploy,
    /// Changes nothing on this host or in the cluster.
    Plan,
}

/// Deploys a project. Prints and returns the changes.
pub(crate) async fn deploy(client: &Client, project: &ComposeProject, options: &Options) -> anyhow::Result<Changes> {
    let changes = match send(client, project.clone(), options, Action::Deploy).await {
        Err(error) if needs_confirmation(&error) && std::io::stdin().is_terminal() => {
            print_warning(&error);
            confirm(false, &format!("This makes {} trusted.", project.name))?;
            send(client, project.clone(), &Options { trust: true, ..options.clone() }, Action::Deploy).await?
        }
        result => result?,
    };
    let name = &project.name;
    let number = changes.release;
    if options.rehearse == Rehearse::Only {
        print_changes(name, &changes)?;
    } else if changes.is_new {
        print_line(&format!("Deploying release {number} of {name}"))?;
        print_changes(name, &changes)?;
    } else if options.is_preview && number == 0 {
        print_line(&format!("The cluster prepares the data of {name}, and then deploys it"))?;
    } else {
        print_line(&format!("No changes since release {number} of {name}"))?;
    }
    Ok(changes)
}

/// Returns the changes that [`deploy`] would make.
pub(crate) async fn plan(client: &Client, project: ComposeProject, options: &Options) -> anyhow::Result<Changes> {
    send(client, project, options, Action::Plan).await
}

/// Like [`plan`], but prints nothing and asks no registry. An image only changes if its name does.
pub(crate) async fn outline(client: &Client, project: ComposeProject, options: &Options) -> anyhow::Result<Changes> {
    let client = &client.for_application(&project.name);
    let path = format!("{}/plan", application_path(&project.name));
    let tags = project.services.iter().map(|service| with_default_tag(&service.image));
    let pinned = tags.map(|tag| (tag.clone(), tag)).collect();
    let options = Options { style: Style::Stack(ResolveImagePolicy::Never), ..options.clone() };
    let request = prepare(client, project, &options, Action::Plan, pinned).await?.request;
    match client.post_json(&path, &request).await {
        // Only the deployment asks the user.
        Err(error) if needs_confirmation(&error) => {
            client.post_json(&path, &DeployRequest { trust: true, ..request }).await
        }
        result => result,
    }
}

/// Returns the services and objects of a project, in a form that can be compared.
pub(crate) fn content(project: &ComposeProject) -> anyhow::Result<Vec<u8>> {
    let services = Vec::from_iter(project.services.iter().map(with_payloads));
    let payloads = [requests(&project.secrets), requests(&project.configs)];
    Ok(serde_json::to_vec(&(services, payloads, requests(&project.networks), requests(&project.volumes)))?)
}

async fn send(client: &Client, project: ComposeProject, options: &Options, action: Action) -> anyhow::Result<Changes> {
    let client = &client.for_application(&project.name);
    let value_files = project.value_files.clone();
    let name = project.name.clone();
    let exposures = exposures(&project, options.style);
    let is_rule = project.rehearses && options.rehearse == Rehearse::AsInFiles;
    let options = &Options { rehearse: if is_rule { Rehearse::First } else { options.rehearse }, ..options.clone() };
    check_cluster_version(client, &project).await?;
    let Prepared { mut request, warnings, file_warnings, remarks } =
        prepare(client, project, options, action, BTreeMap::new()).await?;
    warnings.iter().for_each(print_warning);
    let of_files = file_warnings.iter().map(|(_, warning)| warning.clone());
    request.warnings = all_warnings().into_iter().chain(exposures).chain(of_files).collect();
    let changes = submit(client, &name, request, &value_files, options, action).await?;
    for (_, warning) in file_warnings.iter().filter(|(service, _)| !changes.kept_files.contains(service)) {
        print_warning(warning);
    }
    changes.warnings.iter().for_each(print_warning);
    risks::print(&changes.risks);
    // Remarks ask for nothing, so they are not repeated for each new image.
    for service in changes.services.iter().filter(|service| has_new_settings(service)) {
        remarks.get(&service.name).into_iter().flatten().for_each(|remark| print_note(format!("note: {remark}")));
    }
    changes.notes.iter().for_each(|note| print_note(escape_controls(note)));
    changes.questions.iter().for_each(|question| print_note(new_volumes::explain(question)));
    Ok(changes)
}

/// Fails if the project has a setting that the cluster is too old for. An old daemon would drop it without a word.
async fn check_cluster_version(client: &Client, project: &ComposeProject) -> anyhow::Result<()> {
    let needs =
        project.services.iter().map(|it| (it.spec.needed_version(), format!("a setting of service {}", it.key)));
    let for_patches = project.patches.iter().map(|_| (skep_model::ClusterVersion::REHEARSALS, "x-patches".to_owned()));
    let Some((needed, setting)) =
        needs.chain(for_patches).max().filter(|(needed, _)| *needed > skep_model::ClusterVersion::FIRST)
    else {
        return Ok(());
    };
    // Only admins may ask.
    if let Ok(swarm) = client.get::<skep_api_types::swarm::Swarm>("/swarm").await {
        let current = swarm.cluster_version;
        anyhow::ensure!(
            current >= needed,
            "{setting} needs cluster version {needed}, but the cluster has version {current}: upgrade all nodes"
        );
    }
    Ok(())
}

/// Returns the warnings about the ports that a deployment opens to everybody.
pub(crate) fn exposures(project: &ComposeProject, style: Style) -> Vec<String> {
    let networks = requests(&project.networks);
    let mut warnings = Vec::new();
    for service in &project.services {
        if style != Style::Up || !has_only_internal_networks(&service.spec, &networks) {
            warnings.extend(service.spec.ports().filter_map(|port| port.exposure(&service.key)));
        }
    }
    warnings
}

fn has_new_settings(change: &ServiceChange) -> bool {
    change.action == ServiceAction::Create || change.fields.iter().any(|it| it.field != "image")
}

/// A request whose images and files the daemon has.
pub(crate) struct Prepared {
    pub(crate) request: DeployRequest,
    pub(crate) warnings: Vec<String>,
    /// The warnings about the files of hosts, each after the name of its service.
    pub(crate) file_warnings: Vec<(String, String)>,
    /// The differences from Compose that need no action, by the name of their service.
    remarks: BTreeMap<String, Vec<String>>,
}

/// Does the client's part of a deployment. `pinned` has the images that are already chosen, by their names in `project`.
pub(crate) async fn prepare(
    client: &Client,
    mut project: ComposeProject,
    options: &Options,
    action: Action,
    mut pinned: BTreeMap<String, String>,
) -> anyhow::Result<Prepared> {
    let path = application_path(&project.name);
    let is_up = options.style == Style::Up;
    let (info, running, application) = tokio::try_join!(
        client.get::<Info>("/info"),
        services(client, &project.name),
        client.find::<Application>(&path)
    )?;
    if action == Action::Deploy {
        mute_warnings(application.iter().flat_map(|found| found.warnings.clone()).collect());
    }

    // Decide how the services get the files that they mount.
    let has_host_files = is_up && client.socket().is_some();
    let has_other_nodes = info.swarm.nodes.unwrap_or(1) > 1;
    // A bind mount would take the application from its deployers, so they count like other nodes.
    let has_deployers = application.as_ref().is_some_and(|found| found.has_deployers);
    let context = BindMountContext {
        is_only_node: client.socket().is_some() && !has_other_nodes && !has_deployers && !options.is_preview,
        is_on_node: has_host_files && !options.is_preview,
        previous_writable_binds: running.iter().flat_map(writable_binds).collect(),
    };
    let creates = context.is_on_node && action == Action::Deploy;
    let mut described =
        new_volumes::take_directories(&mut project, application.as_ref().filter(|_| is_up), &running, creates)?;
    described.id.clone_from(&options.project_id);
    if is_up && !options.is_preview {
        described.repository = new_volumes::repository_marks(&project.dir);
    }
    if is_up && (!context.is_on_node || has_deployers) {
        send_files_of_repository(&mut project, &running);
    }
    if is_up && !context.is_only_node {
        directories::upload(client, &mut project, &running, action == Action::Plan).await?;
    }
    let mut files = project.distribute_files(&LocalFiles, &context)?;
    for (service, dir) in &files.missing {
        if has_other_nodes {
            let warning = "starts empty on this node: any files of an earlier deployment stay on their node";
            files.warnings.push((service.clone(), format!("{} {warning}", dir.display())));
        }
        if action == Action::Deploy {
            // Ignore errors: the task will report the missing directory.
            drop(std::fs::create_dir_all(dir));
        }
    }
    let remarks = project.services.iter().map(|service| (service.spec.name.clone(), service.remarks.clone())).collect();

    // Get the images that no release has.
    let mut query = image_query(&project, options)?;
    // The builds also list the files that no Dockerfile copies, which do not count.
    let values = Some(project.value_files.used_values());
    let kept: BTreeMap<String, String> = client.post_json(&format!("{path}/images"), &query.reusable).await?;
    pinned.extend(kept.clone());
    provide_images(client, &project, action, &mut pinned, &mut query.build_digests).await?;
    let policy = if let Style::Stack(policy) = options.style { policy } else { ResolveImagePolicy::Missing };
    images::prepare(client, &mut project, &running, policy, &pinned).await?;

    let is_recreated = |service: &&ComposeService| {
        options.force_recreate.as_ref().is_some_and(|keys| keys.is_empty() || keys.contains(&service.key))
    };
    let mut request = DeployRequest {
        services: Vec::new(),
        unselected: project.unselected().collect(),
        remove_orphans: options.remove_orphans,
        networks: requests(&project.networks),
        volumes: requests(&project.volumes),
        secrets: requests(&project.secrets),
        configs: requests(&project.configs),
        external_volumes: project.external_volumes.iter().filter(|_| is_up).cloned().collect(),
        has_host_files,
        answers: Default::default(),
        project: described,
        answers_questions: is_up,
        follows_compose: is_up,
        per_replica: project.per_replica.clone(),
        force_recreate: project.services.iter().filter(is_recreated).map(|service| service.spec.name.clone()).collect(),
        ignores_docker_volumes: options.answers.new_volumes,
        keep_registry_auth: !is_up,
        trust: options.trust,
        is_preview: options.is_preview,
        generated_secrets: project.generated_secrets.clone(),
        values,
        based_on: application.and_then(|found| found.releases.last().map(|newest| newest.number)).unwrap_or(0),
        force: options.force,
        warnings: Default::default(),
        rehearses: Some(project.rehearses),
        patches: project.patches.clone(),
        options: RolloutOptions { accept: options.consent.accepted(), ..options.rollout.clone() },
    };
    for service in &project.services {
        let tag = with_default_tag(&service.image);
        let mut wanted = service_request(service, options, kept.contains_key(&tag))?;
        if action == Action::Plan && wanted.refresh_image {
            builds::predict_platforms(&project, &tag, &info.architecture, &mut wanted.spec)?;
        }
        request.services.push(ServiceRequest { build_digest: query.build_digests.get(&tag).cloned(), ..wanted });
    }

    options.answers.add_first_answers(&project.name, &mut request);
    Ok(Prepared { request, warnings: project.warnings, file_warnings: files.warnings, remarks })
}

/// Returns the request for a service, without its build digest. With `keeps_image`, a release already has its image.
fn service_request(service: &ComposeService, options: &Options, keeps_image: bool) -> anyhow::Result<ServiceRequest> {
    let mut spec = with_payloads(service);
    if keeps_image {
        // The leader must know that the image is not the user's own choice.
        Arc::make_mut(&mut spec.task_template).container.image = with_default_tag(&service.image);
    }
    // Nodes fetch an image that was built here from each other.
    let needs_auth =
        options.with_registry_auth && (service.build.is_none() || service.pull_policy == PullPolicy::Always);
    let auth = if needs_auth { DockerCliConfig::header_for_image(&service.image)? } else { None };
    Ok(ServiceRequest {
        spec,
        build_digest: None,
        refresh_image: !keeps_image,
        automatic_order: Some(options.style == Style::Up && !service.has_update_order),
        needs_host_files: service.needs_host_files,
        registry_auth: SecretBytes::new(auth.unwrap_or_default().into_bytes()),
    })
}

/// Sends a request. Repeats it with the answers and uploads that the leader asks for. A plan may leave them open.
async fn submit(
    client: &Client,
    name: &str,
    mut request: DeployRequest,
    value_files: &ValueFiles,
    options: &Options,
    action: Action,
) -> anyhow::Result<Changes> {
    let path = application_path(name);
    let operation = match (action, options.rehearse) {
        (Action::Plan, _) => "plan?",
        (Action::Deploy, Rehearse::AsInFiles) => "deploy?",
        (Action::Deploy, Rehearse::First) => "rehearse?deploy=true&",
        (Action::Deploy, Rehearse::Only) => "rehearse?",
    };
    loop {
        let changes: Changes = client.post_json(&format!("{path}/{operation}{}", options.query), &request).await?;
        if !changes.questions.is_empty() && (action == Action::Deploy || options.answers.has_answer()) {
            options.answers.answer(&mut request, &changes.questions).await?;
        } else if changes.risks.iter().any(Risk::prevents_release) && action == Action::Deploy {
            options.consent.obtain(&changes.risks, &mut request.options.accept, &retry_command(name)).await?;
        } else if !changes.missing_seeds.is_empty() && action == Action::Deploy {
            new_volumes::upload_seeds(client, &mut request, &changes, value_files).await?;
        } else {
            return Ok(changes);
        }
    }
}

/// Returns the command that repeats this deployment of the application `name`.
pub(crate) fn retry_command(name: &str) -> String {
    let is_push = new_volumes::is_checkout(std::path::Path::new("."));
    if is_push { format!("skep git retry -p {name}") } else { risks::own_command() }
}

/// Treats the files that services read from other directories of the repository like those of the project.
fn send_files_of_repository(project: &mut ComposeProject, running: &[Service]) {
    let Some(repository) = repository_of(&project.dir).map(ToOwned::to_owned) else { return };
    let mounts = running.iter().flat_map(|service| &service.spec.task_template.container.mounts);
    let bound = mounts.filter(|mount| mount.kind == MountKind::Bind).map(|mount| mount.source.clone().into()).collect();
    project.send_files_of(&LocalFiles, &repository, &bound);
}

fn requests<T: Clone>(objects: &[StackObject<T>]) -> Vec<T> {
    objects.iter().filter_map(|object| object.request.clone()).collect()
}

/// Returns the service name and the target path for each writable bind mount of a service.
fn writable_binds(service: &Service) -> impl Iterator<Item = (String, String)> {
    let mounts = service.spec.task_template.container.mounts.iter();
    let writable = mounts.filter(|mount| mount.kind == MountKind::Bind && !mount.read_only);
    writable.map(|mount| (service.spec.name.clone(), mount.target.clone()))
}

/// The images of a project, by their tags.
struct ProjectImages {
    /// The digests of the inputs of the images that are built.
    build_digests: BTreeMap<String, String>,
    /// The images that the user does not want to be built or pulled again.
    reusable: ImageQuery,
}

fn image_query(project: &ComposeProject, options: &Options) -> anyhow::Result<ProjectImages> {
    let mut build_digests = BTreeMap::new();
    for service in project.services.iter().filter(|service| service.build.is_some()) {
        if let std::collections::btree_map::Entry::Vacant(entry) = build_digests.entry(with_default_tag(&service.image))
        {
            entry.insert(builds::input_digest(service)?.unwrap_or_default());
        }
    }

    let is_refreshed = |service: &ComposeService| match service.pull_policy {
        PullPolicy::Always | PullPolicy::Refresh => true,
        PullPolicy::Build => service.build.is_some(),
        PullPolicy::Unset => options.style == Style::Stack(ResolveImagePolicy::Always),
        PullPolicy::Missing | PullPolicy::Never => false,
    };
    let tags = project.services.iter().map(|service| with_default_tag(&service.image));
    let mut images: BTreeMap<_, _> = tags.map(|tag| (tag.clone(), build_digests.get(&tag).cloned())).collect();
    for service in project.services.iter().filter(|service| is_refreshed(service)) {
        images.remove(&with_default_tag(&service.image));
    }
    Ok(ProjectImages { build_digests, reusable: ImageQuery { images, adopts: options.adopts } })
}

/// Builds the images that `pinned` lacks, and adds them. A plan only asks the registry about those that it would pull.
async fn provide_images(
    client: &Client,
    project: &ComposeProject,
    action: Action,
    pinned: &mut BTreeMap<String, String>,
    build_digests: &mut BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let (with_build, others): (Vec<_>, Vec<_>) = project.services.iter().partition(|service| service.build.is_some());
    let mut built = Vec::new();
    for service in with_build.into_iter().chain(others) {
        let tag = with_default_tag(&service.image);
        if pinned.contains_key(&tag) || built.contains(&tag) {
            continue;
        }
        let is_pulled = service.pull_policy == PullPolicy::Always;
        let image = match (&service.build, action) {
            (Some(_), Action::Plan) => format!("{tag}@new-build"),
            (Some(_), Action::Deploy) => {
                if builds::build(client, project, service).await? == FilesRead::More {
                    // The digest would not change with those files. No inputs have this value, so the next deployment builds again.
                    build_digests.insert(tag.clone(), "incomplete".to_owned());
                }
                built.push(tag.clone());
                if is_pulled {
                    continue;
                }
                resolve_digest(client, &tag, LocalImageUse::Any).await?.0
            }
            (None, Action::Plan)
                if is_pulled
                    || service.pull_policy == PullPolicy::Refresh
                    || !client.exists(&format!("/images/{tag}/json")).await? =>
            {
                with_digest(client, &tag, LocalImageUse::Fallback).await
            }
            (None, _) => continue,
        };
        pinned.insert(tag, image);
    }
    Ok(())
}

/// Returns the spec with its secrets and configs. The leader sets their IDs, as it chooses the versions.
fn with_payloads(service: &ComposeService) -> ServiceSpec {
    let mut spec = service.spec.clone();
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    container.secrets.extend(service.secrets.iter().map(|secret| SecretReference {
        file: secret.target.clone(),
        secret_id: SecretId::from_u128(0),
        secret_name: secret.name.clone(),
    }));
    container.configs.extend(service.configs.iter().map(|config| ConfigReference {
        file: config.target.clone(),
        config_id: ConfigId::from_u128(0),
        config_name: config.name.clone(),
    }));
    spec
}
