//! Turns a Compose project into the one request that deploys it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_api_types::application::{Application, DeployRequest, ReleaseImage, ServiceRequest};
use skep_api_types::image::{Image, LocalImageUse};
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_compose::preflight;
use skep_compose::project::{ComposeProject, StackObject};
use skep_compose::service::{ComposeService, PullPolicy};
use skep_compose::small_files::BindMountContext;
use skep_model::container::{ConfigReference, Mount, MountKind, SecretReference};
use skep_model::service::{UpdateConfig, UpdateOrder};
use skep_model::{ConfigId, SecretBytes, SecretId, ServiceSpec, TaskSpec};

use super::{DeployArgs, builds, directories, volumes};
use crate::client::Client;
use crate::commands::image::with_default_tag;
use crate::commands::releases::application_path;
use crate::commands::service::{resolve_digest, with_digest};
use crate::commands::stack::deploy::writable_binds;
use crate::commands::stack::images::{self, ResolveImagePolicy};
use crate::commands::stack::services;
use crate::credentials::DockerCliConfig;
use crate::local_files::LocalFiles;
use crate::output::{print_line, print_warning};

/// The start of the constraint that keeps a service on the node with its files.
const NODE_CONSTRAINT: &str = "node.id==";

/// Builds, pulls and uploads what the project needs, and returns the request. With `is_dry_run`,
/// changes nothing on this host or in the cluster. `local_node` is the id of the daemon's node.
pub(super) async fn prepare(
    client: &Client,
    args: &DeployArgs,
    mut project: ComposeProject,
    local_node: String,
    is_dry_run: bool,
) -> anyhow::Result<DeployRequest> {
    let (name, path) = (project.name.clone(), application_path(&project.name));
    let (nodes, running, application) = tokio::try_join!(
        client.get::<Vec<Node>>("/nodes"),
        services(client, &name),
        client.find::<Application>(&path)
    )?;
    let application = application.unwrap_or_default();
    preflight::check_platforms(&project, &nodes)?;
    volumes::check_external(client, &project).await?;
    directories::upload(client, &mut project, is_dry_run).await?;
    let context = BindMountContext {
        is_only_node: client.socket().is_some() && nodes.len() == 1,
        local_node: client.socket().is_some().then_some(local_node),
        previous_writable_binds: running.iter().flat_map(writable_binds).collect(),
    };
    place_files(&mut project, &context, (&running, &nodes), is_dry_run)?;
    let (pinned, build_digests) = choose_images(client, &project, &application, is_dry_run).await?;
    images::prepare(client, &mut project, ResolveImagePolicy::Missing, &pinned).await?;
    project.warnings.iter().for_each(print_warning);

    let mut request = DeployRequest {
        networks: requests(&project.networks),
        volumes: requests(&project.volumes),
        secrets: requests(&project.secrets),
        configs: requests(&project.configs),
        based_on: application.releases.last().map_or(0, |newest| newest.number),
        ..DeployRequest::default()
    };
    for orphan in running.iter().map(|service| &service.spec.name).filter(|name| !project.contains(name)) {
        match args.remove_orphans {
            true => request.removed.push(orphan.clone()),
            false => print_warning(format!(
                "service {orphan} is no longer in the Compose files: --remove-orphans removes it"
            )),
        }
    }
    for service in &project.services {
        // Nodes fetch an image that was built here from each other.
        let needs_auth =
            args.with_registry_auth && (service.build.is_none() || service.pull_policy == PullPolicy::Always);
        let auth = if needs_auth { DockerCliConfig::header_for_image(&service.image)? } else { None };
        let has_auth = running.iter().any(|other| other.spec.name == service.name() && other.has_registry_auth);
        if auth.is_none() && has_auth && !is_dry_run {
            let name = service.name();
            print_line(&format!("Removing the registry credentials that an earlier deployment gave to {name}"))?;
        }
        request.services.push(ServiceRequest {
            spec: complete_spec(service),
            build_digest: build_digests.get(&service.image).cloned().unwrap_or_default(),
            registry_auth: SecretBytes::new(auth.unwrap_or_default().into_bytes()),
        });
    }
    Ok(request)
}

fn requests<T: Clone>(objects: &[StackObject<T>]) -> Vec<T> {
    objects.iter().filter_map(|object| object.request.clone()).collect()
}

/// Distributes the bind-mounted files. A service that needs the files of one node keeps them, even if
/// this deployment comes from another host or checkout: it would find an empty directory here.
fn place_files(
    project: &mut ComposeProject,
    context: &BindMountContext,
    (running, nodes): (&[Service], &[Node]),
    is_dry_run: bool,
) -> anyhow::Result<()> {
    let own: Vec<_> = project.services.iter().map(|it| it.spec.task_template.placement.constraints.clone()).collect();
    let warnings_len = project.warnings.len();
    let missing = project.distribute_files(&LocalFiles, context)?;
    let orphans: Vec<&Service> = running.iter().filter(|other| !project.contains(&other.spec.name)).collect();
    for (service, own) in project.services.iter_mut().zip(own) {
        // A renamed service is recognized by its data directory.
        let renamed =
            || orphans.iter().copied().find(|old| shares_data(&old.spec.task_template, &service.spec.task_template));
        let before = running.iter().find(|other| other.spec.name == service.name());
        let Some(before) = before.or_else(renamed) else { continue };
        let Some(node) = keep_files(service.task_mut(), own, &before.spec.task_template, context, nodes) else {
            continue;
        };
        let (key, host) = (&service.key, &node.description.hostname);
        let added = project.warnings.split_off(warnings_len);
        project.warnings.extend(added.into_iter().filter(|warning| !warning.contains(&format!("service {key} "))));
        project.warnings.push(format!("service {key} keeps the files that it uses on node {host}"));
    }
    let is_used =
        |dir: &&PathBuf| project.services.iter().flat_map(|it| it.mounts()).any(|it| Path::new(&it.source) == *dir);
    for dir in missing.iter().filter(is_used) {
        if nodes.len() > 1 {
            let dir = dir.display();
            print_warning(format!(
                "{dir} starts empty on this node: any files of an earlier deployment stay on their node"
            ));
        }
        if !is_dry_run {
            // Ignore errors: the task will report the missing directory.
            drop(std::fs::create_dir_all(dir));
        }
    }
    Ok(())
}

/// Returns whether two tasks write to bind mounts with the same target and the same directory name.
fn shares_data(one: &TaskSpec, other: &TaskSpec) -> bool {
    let keys = |task: &TaskSpec| -> Vec<_> {
        let writable = task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Bind && !mount.read_only);
        writable
            .map(|mount| (mount.target.clone(), Path::new(&mount.source).file_name().map(OsStr::to_owned)))
            .collect()
    };
    keys(one).iter().any(|key| keys(other).contains(key))
}

/// Gives `task` the node and the bind sources of the running version `before`, if its own would
/// differ. `own` are the constraints in the Compose file. Returns the node if anything has changed.
fn keep_files<'a>(
    task: &mut TaskSpec,
    own: Vec<String>,
    before: &TaskSpec,
    context: &BindMountContext,
    nodes: &'a [Node],
) -> Option<&'a Node> {
    let mut pins = before.placement.constraints.iter().filter(|constraint| !own.contains(constraint));
    let pinned = pins.find_map(|constraint| constraint.strip_prefix(NODE_CONSTRAINT))?;
    let node = nodes.iter().find(|known| known.id == pinned)?;
    let is_bind = |mount: &&Mount| mount.kind == MountKind::Bind;
    let is_moved = own.iter().any(|constraint| !before.placement.constraints.contains(constraint));
    if is_moved || ![&*task, before].iter().all(|spec| spec.container.mounts.iter().any(|mount| is_bind(&mount))) {
        return None;
    }
    let is_local = context.local_node.as_ref() == Some(&node.id);
    let has_files = |dir: &str| std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    let mut has_changed = !is_local;
    let targets: Vec<String> = task.container.mounts.iter().map(|mount| mount.target.clone()).collect();
    for mount in task.container.mounts.iter_mut().filter(|mount| mount.kind == MountKind::Bind) {
        // The same directory of another checkout has the same last component.
        let has_same_name = |old: &&Mount| Path::new(&old.source).file_name() == Path::new(&mount.source).file_name();
        let candidates: Vec<&Mount> = before.container.mounts.iter().filter(is_bind).filter(has_same_name).collect();
        let old = match candidates[..] {
            // The target may have changed, but a further mount is another directory.
            [only] if !targets.contains(&only.target) => Some(only),
            _ => candidates.into_iter().find(|old| old.target == mount.target),
        };
        if let Some(old) = old.filter(|old| !is_local || (has_files(&old.source) && !has_files(&mount.source))) {
            mount.source.clone_from(&old.source);
            has_changed = true;
        }
    }
    if !is_local {
        task.placement.constraints = [own, vec![format!("{NODE_CONSTRAINT}{pinned}")]].concat();
    }
    has_changed.then_some(node)
}

/// Maps from the name of an image in the Compose files.
type ByImageName = BTreeMap<String, String>;

/// Builds the images whose inputs differ from those of all releases. Returns the images that are
/// decided, each with its digest, and the digests of the inputs of built images.
async fn choose_images(
    client: &Client,
    project: &ComposeProject,
    application: &Application,
    is_dry_run: bool,
) -> anyhow::Result<(ByImageName, ByImageName)> {
    let (mut pinned, mut build_digests) = (ByImageName::new(), ByImageName::new());
    let current = application.release(application.current);
    let known = || current.into_iter().chain(application.releases.iter().rev()).flat_map(|release| &release.images);
    for service in project.services.iter().filter(|service| service.build.is_some()) {
        let name = &service.image;
        if build_digests.contains_key(name) {
            continue;
        }
        let digest = builds::input_digest(service)?.unwrap_or_default();
        let may_reuse = !matches!(service.pull_policy, PullPolicy::Build | PullPolicy::Always);
        let is_same = |image: &&ReleaseImage| image.name == *name && image.build_digest == digest;
        let tag = with_default_tag(name);
        if let Some(image) = known().find(is_same).filter(|_| may_reuse) {
            pinned.insert(name.clone(), image.pinned.clone());
        } else if is_dry_run {
            pinned.insert(name.clone(), format!("{tag}@new-build"));
        } else {
            builds::build(client, project, service).await?;
            if service.pull_policy != PullPolicy::Always {
                pinned.insert(name.clone(), resolve_digest(client, &tag, LocalImageUse::Any).await?.0);
            }
        }
        build_digests.insert(name.clone(), digest);
    }
    for service in project.services.iter().filter(|service| !build_digests.contains_key(&service.image)) {
        if let Some(image) = choose_existing(client, service, application, is_dry_run).await? {
            pinned.insert(service.image.clone(), image);
        }
    }
    Ok((pinned, build_digests))
}

/// Returns the image of the current release for a service that is not built, unless this node has got
/// another image of that name since the application began to use it. An older image on one manager
/// therefore never replaces a newer one in the cluster.
async fn choose_existing(
    client: &Client,
    service: &ComposeService,
    application: &Application,
    is_dry_run: bool,
) -> anyhow::Result<Option<String>> {
    let tag = with_default_tag(&service.image);
    let local: Option<Image> = client.find(&format!("/images/{tag}/json")).await?;
    let mut current = application.release(application.current).into_iter().flat_map(|release| &release.images);
    let is_pulled = service.pull_policy == PullPolicy::Always;
    if let Some(used) = current.find(|image| image.name == service.image && image.pinned.contains('@') && !is_pulled) {
        let first = application.releases.iter().find(|it| it.images.iter().any(|image| image.pinned == used.pinned));
        let is_newer =
            local.as_ref().zip(first).is_some_and(|(local, first)| local.metadata.last_tag_time > first.created_at);
        // If the image is the local one, resolving its tag also warns that it is not the registry's.
        let digest = used.pinned.rsplit('@').next().unwrap_or_default();
        let is_local =
            local.as_ref().is_some_and(|it| matches!(&it.repo_digests[..], [only] if only.ends_with(digest)));
        if !is_newer && !is_local {
            return Ok(Some(used.pinned.clone()));
        }
    }
    // A plan asks the registry, but does not pull.
    let would_pull = is_dry_run && (is_pulled || local.is_none());
    Ok(if would_pull { Some(with_digest(client, &tag, LocalImageUse::Fallback).await) } else { None })
}

/// Returns the spec with its secrets, configs and default update order.
fn complete_spec(service: &ComposeService) -> ServiceSpec {
    let mut spec = service.spec.clone();
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    // The leader sets the ids, as it chooses the versions.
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
    if !service.has_update_order && can_run_twice(&spec) {
        let config = spec.update_config.get_or_insert(UpdateConfig::ABSENT);
        (config.order, config.stop_first_if_full) = (UpdateOrder::StartFirst, true);
        let start_first =
            UpdateConfig { order: UpdateOrder::StartFirst, stop_first_if_full: true, ..UpdateConfig::ABSENT };
        spec.rollback_config.get_or_insert(start_first);
    }
    spec
}

/// Returns whether the old and the new task of a replica can run side by side: they share no data
/// that they write, and no port or device of a host.
fn can_run_twice(spec: &ServiceSpec) -> bool {
    let task = &spec.task_template;
    let is_writable = |mount: &Mount| !mount.read_only && mount.kind != MountKind::Tmpfs;
    !spec.mode.is_job()
        && !task.container.mounts.iter().any(is_writable)
        && task.container.devices.is_empty()
        && spec.host_ports().next().is_none()
        && !task.networks.iter().any(|network| network.target == "host")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_keeps_its_data_directory_when_deployed_from_elsewhere() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = ["first/data", "second/data"].map(|path| dir.path().join(path).display().to_string());
        std::fs::create_dir_all(format!("{first}/rows")).unwrap();
        let task = |node: &str, source: &str, target: &str| {
            let mut task = TaskSpec::default();
            task.placement.constraints.push(format!("{NODE_CONSTRAINT}{node}"));
            let (kind, source, target) = (MountKind::Bind, source.into(), target.into());
            task.container.mounts.push(Mount { kind, source, target, ..Mount::default() });
            task
        };
        let nodes = ["n1", "n2"].map(|id| Node { id: id.into(), ..Node::default() });
        // Columns: the client's node, the new source and target, the expected source.
        for (node, source, target, expected) in [
            ("n2", second.as_str(), "/v", first.as_str()),
            ("n2", &second, "/w", &first),
            ("n1", &second, "/v", &first),
            ("n1", "/other", "/v", "/other"),
        ] {
            let context = BindMountContext { local_node: Some(node.into()), ..BindMountContext::default() };
            let mut new = task(node, source, target);
            keep_files(&mut new, Vec::new(), &task("n1", &first, "/v"), &context, &nodes);
            assert_eq!(new, task("n1", expected, target), "from {node}: {source}:{target}");
        }
        assert!(shares_data(&task("n1", &first, "/v"), &task("n2", &second, "/v")));
        assert!(!shares_data(&task("n1", &first, "/v"), &task("n2", &second, "/w")));
    }

    #[test]
    fn only_services_without_shared_data_or_ports_run_twice() {
        for (container, rest, expected) in [
            ("", "", true),
            (r#""Mounts":[{"Type":"tmpfs"},{"Type":"bind","ReadOnly":true}]"#, "", true),
            ("", r#","EndpointSpec":{"Ports":[{"TargetPort":80}]}"#, true),
            (r#""Mounts":[{"Type":"bind"}]"#, "", false),
            (r#""Mounts":[{"Type":"volume"}]"#, "", false),
            ("", r#","EndpointSpec":{"Ports":[{"PublishMode":"host"}]}"#, false),
            ("", r#","Mode":{"ReplicatedJob":{}}"#, false),
        ] {
            let json = format!(r#"{{"TaskTemplate":{{"ContainerSpec":{{{container}}}}}{rest}}}"#);
            assert_eq!(can_run_twice(&serde_json::from_str(&json).unwrap()), expected, "{json}");
        }
    }
}
