//! Building images with the classic builder API: the build context is the request's body, and the
//! response streams the progress as JSON lines.

pub mod agents;
pub(crate) mod buildkit;
pub mod inputs;
mod other_node;
pub(crate) mod settings;

use std::collections::BTreeMap;
use std::path::PathBuf;

use axum::Json;
use axum::extract::Request;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use skep_api_types::build_cache::PruneResponse;
use skep_api_types::json;
use skep_api_types::progress::{Aux, MissingSource, Progress};
use skep_builder::{
    BuildClient, BuildError, BuildEvent, BuildOptions, BuildRights, BuildSession, SessionFuture, build_for, remote,
};
use skep_buildkit::{CacheRetention, ContextDir, allows_host_network, extra_hosts};
use skep_engine::{Engine, Excess, NetworkMode, ResourceLimits};
use skep_host_files::reserve::GuardedReader;
use skep_http::filters::Filters;
use skep_http::query::{Query, number_or_zero, time};
use skep_http::stream::{progress_response, read_body};
use skep_http::{ApiError, Caller, State};
use skep_images::credentials::Credentials;
use skep_images::store::Image;
use skep_images::{Platform, Recipient};
use skep_model::{SecretBytes, with_causes};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use self::agents::ClientAgent;
use self::settings::BuildOrder;
use super::networks::endpoints::find_attachable;
use super::swarm::is_on;
use crate::image_scope::{ImageScope, explain_pull_error};

const QUEUED_LINES_MAX: usize = 256;

/// The code of a failure after which another attempt may succeed.
const UNAVAILABLE: i32 = 503;

#[derive(Deserialize, Default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[derive(Debug)]
pub struct BuildQuery {
    dockerfile: String,
    remote: String,
    q: String,
    nocache: String,
    /// The parts of the contexts that the archive has, such as `{"":["src"]}` for the main one. Only sent by Skep's client.
    sources: String,
    pull: String,
    buildargs: String,
    labels: String,
    target: String,
    networkmode: String,
    platform: String,
    cachefrom: String,
    #[serde(deserialize_with = "number_or_zero")]
    memory: i64,
    #[serde(deserialize_with = "number_or_zero")]
    memswap: i64,
    #[serde(deserialize_with = "number_or_zero")]
    cpushares: u64,
    cpusetcpus: String,
    cpusetmems: String,
    cgroupparent: String,
    ulimits: String,
    isolation: String,
    securityopt: String,
    #[serde(deserialize_with = "number_or_zero")]
    cpuperiod: u64,
    #[serde(deserialize_with = "number_or_zero")]
    cpuquota: i64,
    shmsize: i64,
    version: String,
    session: String,
    squash: String,
    outputs: String,
    allow: String,
    /// Only for `POST /skep/v1/build`: the additional contexts and SSH agents, as `BuildInputs` in JSON.
    inputs: String,
    /// Only for calls of a manager to the node that builds.
    #[cfg_attr(feature = "schema", schemars(skip))]
    order: String,
}

impl BuildQuery {
    pub(super) fn options(&self, headers: &HeaderMap) -> Result<BuildOptions, ApiError> {
        let isolation = !matches!(self.isolation.to_ascii_lowercase().as_str(), "" | "default");
        // Clients may send an empty list in different forms.
        let has_items = |list: &str| !matches!(list, "" | "null" | "[]");
        for (what, is_requested) in [
            ("squash", is_on(&self.squash)),
            ("outputs", has_items(&self.outputs)),
            ("isolation", isolation),
            ("security-opt", has_items(&self.securityopt)),
        ] {
            if is_requested {
                return Err(ApiError::unsupported(format!("{what} is not supported yet for builds")));
            }
        }
        Ok(BuildOptions {
            dockerfile: self.dockerfile.clone(),
            tags: Vec::new(),
            cache_from: map("cachefrom", &self.cachefrom)?,
            build_args: map("buildargs", &self.buildargs)?,
            labels: map("labels", &self.labels)?,
            target: self.target.clone(),
            no_cache: is_on(&self.nocache),
            sent_sources: map::<Option<_>>("sources", &self.sources)?.map(skep_builder::ContextSources),
            pull: is_on(&self.pull),
            network: NetworkMode::Bridge,
            // Requesting the host's network for all steps implies the `network.host` entitlement.
            allows_host_network: self.networkmode == "host"
                || allows_host_network(&map::<Vec<String>>("allow", &self.allow)?).map_err(ApiError::bad_request)?,
            hosts: Vec::new(),
            limits: ResourceLimits {
                memory_bytes: self.memory,
                memory_swap_bytes: self.memswap,
                cgroup: skep_engine::CgroupLimits {
                    cpu_shares: self.cpushares,
                    cpuset_cpus: self.cpusetcpus.clone(),
                    cpuset_mems: self.cpusetmems.clone(),
                    cpu_period_micros: self.cpuperiod,
                    cpu_quota_micros: self.cpuquota,
                    ..Default::default()
                },
                ..ResourceLimits::default()
            },
            shm_size_bytes: self.shmsize,
            cgroup_parent: self.cgroupparent.clone(),
            ulimits: map("ulimits", &self.ulimits)?,
            client: BuildClient::new(RequestSecrets::read(headers)?),
            ..BuildOptions::default()
        })
    }
}

fn map<T: serde::de::DeserializeOwned + Default>(name: &str, text: &str) -> Result<T, ApiError> {
    if text.is_empty() {
        return Ok(T::default());
    }
    let read = json::read::<Option<T>>(text.as_bytes()).map(Option::unwrap_or_default);
    read.map_err(|error| ApiError::bad_request(format!("invalid {name}: {error}")))
}

/// Returns the repeatable parameters: tags, and lines for /etc/hosts.
pub(super) fn lists(uri: &Uri) -> Result<(Vec<String>, Vec<String>), ApiError> {
    let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri).map_err(ApiError::bad_request)?;
    let all = |name: &str| {
        let named = pairs.iter().filter(|(key, value)| key == name && !value.is_empty());
        named.map(|(_, value)| value.clone()).collect::<Vec<_>>()
    };
    let lines = all("extrahosts")
        .iter()
        .map(|text| extra_hosts(text))
        .collect::<Result<Vec<_>, _>>()
        .map_err(ApiError::bad_request)?;
    Ok((all("t"), lines.concat()))
}

/// Returns the network for the `RUN` steps of a build.
async fn network(state: &State, mode: &str) -> Result<NetworkMode, ApiError> {
    match mode {
        "" | "default" | "bridge" => Ok(NetworkMode::Bridge),
        "host" => Ok(NetworkMode::Host),
        "none" => Ok(NetworkMode::None),
        named => match named.strip_prefix("container:") {
            Some(name) => Ok(NetworkMode::Container(state.engine.containers().inspect(name)?.id)),
            None => Ok(NetworkMode::Local(vec![find_attachable(state, named).await?.default_endpoint()])),
        },
    }
}

const REGISTRIES_HEADER: &str = "x-registry-config";

#[derive(Deserialize, serde::Serialize, Default)]
#[serde(default)]
struct RegistryEntry {
    username: Option<String>,
    password: Option<String>,
}

/// Returns the key under which Docker's clients send the credentials for a registry.
fn registry_key(registry: &str) -> &str {
    if registry == "docker.io" { "https://index.docker.io/v1/" } else { registry }
}

/// Returns the entries of the `X-Registry-Config` header that have a user name.
fn registry_entries(headers: &HeaderMap) -> Result<BTreeMap<String, RegistryEntry>, ApiError> {
    let Some(header) = headers.get(REGISTRIES_HEADER) else { return Ok(BTreeMap::new()) };
    let invalid = || {
        ApiError::bad_request(
            "invalid X-Registry-Config: expected a JSON object with an entry per registry, in URL-safe base64",
        )
    };
    let bytes = skep_images::credentials::decode_header(header.as_bytes()).map_err(|_| invalid())?;
    let entries: Option<BTreeMap<String, RegistryEntry>> = json::read(&bytes).map_err(|_| invalid())?;
    Ok(entries
        .into_iter()
        .flatten()
        .filter(|(_, entry)| entry.username.as_ref().is_some_and(|name| !name.is_empty()))
        .collect())
}

/// Returns the registry credentials from that header.
fn registry_config(headers: &HeaderMap) -> Result<BTreeMap<String, Credentials>, ApiError> {
    let entry = |(registry, entry): (String, RegistryEntry)| {
        let username = entry.username?;
        let password = SecretBytes::new(entry.password.unwrap_or_default().into_bytes());
        Some((registry, Credentials::Basic { username, password }))
    };
    Ok(registry_entries(headers)?.into_iter().filter_map(entry).collect())
}

const SECRETS_HEADER: &str = "x-skep-build-secrets";

/// Returns the secrets for `RUN --mount=type=secret` by id, from the `X-Skep-Build-Secrets` header.
/// Each value is encoded in base64, and so is the whole JSON object.
fn secrets(headers: &HeaderMap) -> Result<BTreeMap<String, SecretBytes>, ApiError> {
    let Some(header) = headers.get(SECRETS_HEADER) else { return Ok(BTreeMap::new()) };
    let invalid = || {
        ApiError::bad_request(
            "invalid X-Skep-Build-Secrets: expected a JSON object with a base64 value per id, in URL-safe base64",
        )
    };
    let bytes = skep_images::credentials::decode_header(header.as_bytes()).map_err(|_| invalid())?;
    let secrets: BTreeMap<String, String> = serde_json::from_slice(&bytes).map_err(|_| invalid())?;
    let secret = |(id, text): (String, String)| {
        let bytes = BASE64_STANDARD.decode(text).map_err(|_| invalid())?;
        Ok((id, SecretBytes::new(bytes)))
    };
    secrets.into_iter().map(secret).collect()
}

/// Opens the sealed secrets in the headers of a build, which may then go to a node without the keys.
async fn open_sealed_secrets(
    state: &State,
    caller: &Caller,
    application: &str,
    headers: &mut HeaderMap,
) -> Result<(), ApiError> {
    let mut secrets = secrets(headers)?;
    if application.is_empty() || !secrets.values().any(|value| skep_sealed::is_in(value.expose())) {
        return Ok(());
    }
    skep_http::sealing::open_for_build(
        &*state.swarm.manager().await?.read().await?,
        caller,
        application,
        &mut secrets,
    )?;
    let encoded: BTreeMap<_, _> =
        secrets.iter().map(|(id, value)| (id, BASE64_STANDARD.encode(value.expose()))).collect();
    let header = base64::prelude::BASE64_URL_SAFE.encode(serde_json::to_vec(&encoded).map_err(ApiError::internal)?);
    headers.insert(SECRETS_HEADER, header.parse().map_err(ApiError::internal)?);
    Ok(())
}

/// Secrets and credentials from the headers of a build request.
struct RequestSecrets {
    secrets: BTreeMap<String, SecretBytes>,
    /// Credentials by registry host.
    credentials: BTreeMap<String, Credentials>,
    /// The SSH agents by ID.
    agents: BTreeMap<String, ClientAgent>,
}

impl RequestSecrets {
    fn read(headers: &HeaderMap) -> Result<Self, ApiError> {
        Ok(Self { secrets: secrets(headers)?, credentials: registry_config(headers)?, agents: BTreeMap::new() })
    }
}

impl BuildSession for RequestSecrets {
    fn secret<'a>(&'a self, id: &'a str) -> SessionFuture<'a, Result<Option<SecretBytes>, String>> {
        Box::pin(async { Ok(self.secrets.get(id).cloned()) })
    }

    fn credentials<'a>(&'a self, registry: &'a str) -> SessionFuture<'a, Credentials> {
        Box::pin(async move { self.credentials.get(registry_key(registry)).cloned().unwrap_or_default() })
    }

    fn has_agent<'a>(&'a self, id: &'a str) -> SessionFuture<'a, bool> {
        Box::pin(async { self.agents.contains_key(id) })
    }

    fn connect_agent<'a>(&'a self, id: &'a str, connection: UnixStream) -> SessionFuture<'a, ()> {
        Box::pin(async {
            if let Some(agent) = self.agents.get(id) {
                // An error means that the step or the client has closed its connection.
                drop(agent.serve(connection).await);
            }
        })
    }
}

/// Unpacks the build context in the request's body.
async fn unpack_body(engine: &Engine, is_preview: bool, request: Request) -> Result<ContextDir, ApiError> {
    let context = ContextDir::new(engine).map_err(ApiError::internal)?;
    let into = context.path().to_owned();
    let unpacked = read_body(request.into_body(), move |inner| {
        skep_builder::unpack_context(GuardedReader { inner, dir: is_preview.then_some(&into) }, &into)
    })
    .await;
    unpacked
        .map_err(ApiError::internal)?
        .map_err(|error| ApiError::bad_request(format!("cannot read the build context: {}", with_causes(&error))))?;
    Ok(context)
}

pub(super) async fn build(state: State, caller: Caller, mut request: Request) -> Result<Response, ApiError> {
    let Query(query): Query<BuildQuery> = Query::from_uri(request.uri())?;
    if query.version == "2" {
        let rights = buildkit::require_root(&caller)?;
        return buildkit::build(&state, rights, request, &query).await;
    }
    let scope = read_scope(&state, &caller, "", &mut request).await?;
    let order = settings::order(&scope, "");
    let (rights, mut options) = read_options(&state, &query, request.uri(), request.headers(), order.as_ref()).await?;
    let (context, root) = if query.remote.is_empty() {
        let context = unpack_body(&state.engine, order.as_ref().is_some_and(|order| order.is_preview), request).await?;
        let root = context.path().to_owned();
        (context, root)
    } else {
        fetch_context(&state, &rights, &query.remote, &mut options).await?
    };

    start(
        &state,
        &query,
        PreparedBuild { rights, options, root, dirs: vec![context], reports_steps: false, order, scope: Some(scope) },
    )
}

/// Returns the scope of a build, and adds the cluster's logins for it to the request's own.
async fn read_scope(
    state: &State,
    caller: &Caller,
    application: &str,
    request: &mut Request,
) -> Result<ImageScope, ApiError> {
    let (tags, _) = lists(request.uri())?;
    let scope = ImageScope::of(state, caller, application).await?.for_name(tags.first().map_or("", String::as_str));
    let owner = if scope.is_confined() { scope.application()?.owner() } else { scope.owner().unwrap_or_default() };
    // The build must know the bases of the deployed images. Another manager may have built those a moment ago.
    if let Ok(application) = scope.application()
        && let Some(node) = state.swarm.active().await
    {
        node.bulk().ensure_unpublished_copies(&scope.tables, application.owner()).await;
    }

    let mut entries = registry_entries(request.headers())?;
    for login in skep_manager_core::access::registry_logins::of_owner(&scope.tables, owner) {
        let password = Some(String::from_utf8_lossy(login.password.expose()).into_owned());
        let entry = RegistryEntry { username: Some(login.username.clone()), password };
        entries.entry(registry_key(&login.registry).to_owned()).or_insert(entry);
    }
    let header = base64::prelude::BASE64_URL_SAFE.encode(serde_json::to_vec(&entries).map_err(ApiError::internal)?);
    request.headers_mut().insert(REGISTRIES_HEADER, header.parse().map_err(ApiError::internal)?);
    Ok(scope)
}

/// Returns the rights of a build, and its options. Fails if they do not fit together.
async fn read_options(
    state: &State,
    query: &BuildQuery,
    uri: &Uri,
    headers: &HeaderMap,
    order: Option<&BuildOrder>,
) -> Result<(BuildRights, BuildOptions), ApiError> {
    let mut options = query.options(headers)?;
    options.network = network(state, &query.networkmode).await?;
    (options.tags, options.hosts) = lists(uri)?;
    for tag in &options.tags {
        skep_images::normalize_new_tag(tag).map_err(ApiError::bad_request)?;
    }
    options.is_for_application = order.is_some();
    options.deployed_bases = order.map(|order| order.deployed_bases.clone()).unwrap_or_default();
    let rights = order.map_or(BuildRights::Root(skep_builder::RootRights), |order| order.rights(&state.engine));
    rights.check_options(&options).map_err(ApiError::forbidden)?;
    Ok((rights, options))
}

/// Downloads a build context. Returns its temporary directory, and the root of the context in it.
async fn fetch_context(
    state: &State,
    rights: &BuildRights,
    url: &str,
    options: &mut BuildOptions,
) -> Result<(ContextDir, PathBuf), ApiError> {
    let &BuildRights::Root(root) = rights else { return Err(ApiError::forbidden("only admins may build from a URL")) };
    let context = ContextDir::new(&state.engine).map_err(ApiError::internal)?;
    let keep_git_dir = remote::keep_git_dir(&options.build_args);
    let fetched = remote::fetch(root, url, keep_git_dir, context.path()).await.map_err(ApiError::bad_request)?;
    if fetched.is_dockerfile {
        options.dockerfile = "Dockerfile".into();
    }
    Ok((context, fetched.root))
}

/// A build whose files have arrived.
struct PreparedBuild {
    rights: BuildRights,
    options: BuildOptions,
    /// The root of the build context.
    root: PathBuf,
    /// The temporary directories, which are deleted after the build.
    dirs: Vec<ContextDir>,
    /// Whether the messages have the field `step`.
    reports_steps: bool,
    /// Present if the build is for an application.
    order: Option<BuildOrder>,
    /// `None` if a manager has passed the build on, and records its image itself.
    scope: Option<ImageScope>,
}

/// Starts a build, and returns the response that streams its progress.
fn start(state: &State, query: &BuildQuery, build: PreparedBuild) -> Result<Response, ApiError> {
    let PreparedBuild { rights, mut options, root, dirs, reports_steps, order, scope } = build;
    let dockerfile_dir = options.dockerfile_dir.as_deref().unwrap_or(&root);
    skep_builder::check_dockerfile(dockerfile_dir, &options.dockerfile).map_err(ApiError::bad_request)?;
    let platforms = Platform::parse_list(&query.platform).map_err(ApiError::bad_request)?;
    let quiet = is_on(&query.q);
    let (lines, stream) = mpsc::channel(QUEUED_LINES_MAX);
    let state = state.0.clone();
    tokio::spawn(async move {
        let engine = &state.engine;
        let mut turn = None;
        let is_preview = order.as_ref().is_some_and(|order| order.is_preview);
        if let Some(order) = &order {
            let tell = |holder: &str| {
                let status = Progress::status(format!("Waiting for the build of {holder} on this node"));
                if !quiet {
                    drop(lines.try_send(status));
                }
            };
            tokio::select! {
                taken = state.build_queue.wait(&order.application, order.is_preview, order.parallel, tell) => turn = Some(taken),
                () = lines.closed() => return,
            }
            order.limit(&mut options);
        }

        let (output, mut events) = mpsc::channel(QUEUED_LINES_MAX);
        let relay = async {
            while let Some(output) = events.recv().await {
                let value = match output {
                    BuildEvent::Image(id) => Progress { aux: Some(Aux::Image { id }), ..Progress::default() },
                    _ if quiet => continue,
                    other => match (other.text(), inputs::step_event(&other).filter(|_| reports_steps)) {
                        (None, None) => continue,
                        (text, step) => Progress { step, ..Progress::output(text.unwrap_or_default()) },
                    },
                };
                if lines.send(value).await.is_err() {
                    events.close();
                }
            }
        };
        let built = async {
            let built = tokio::select! {
                built = build_for(engine, &rights, &platforms, &root, &options, &output) => built,
                // Cancel the build when the client disconnects, even during a step without output.
                () = lines.closed() => Err(BuildError::Cancelled),
                () = engine.budgets().await_shortage(), if is_preview => Err(BuildError::Budget(Excess::Reserve)),
                () = engine.budgets().await_scarcity(), if !is_preview => Err(BuildError::DiskFull),
            };
            drop(output);
            built
        };
        let (built, ()) = tokio::join!(built, relay);
        let last = match &built {
            Ok(images) => name_images(engine, scope.as_ref(), images, &options.tags)
                .await
                .unwrap_or_else(|error| vec![coded_failure(&error)]),
            Err(error) => vec![failure(error, &options, rights.recipient(&options))],
        };
        let ids = built.iter().flatten().filter(|_| quiet).map(|image| Progress::output(format!("{}\n", image.id)));
        for message in Vec::from_iter(last.into_iter().chain(ids)) {
            drop(lines.send(message).await);
        }
        if let Err(BuildError::Budget(_)) = built {
            // The layers and cache mounts of its steps are what has filled the disk.
            let state = state.clone();
            drop(
                tokio::task::spawn_blocking(move || state.build_kit.prune(CacheRetention { since: None, bytes: 0 }))
                    .await,
            );
        }
        drop((turn, dirs));
    });
    Ok(progress_response(stream))
}

/// Gives the variants of a built image the tags of a confined scope. Without a scope, returns the messages that tell
/// the manager their digests.
async fn name_images(
    engine: &Engine,
    scope: Option<&ImageScope>,
    images: &[Image],
    tags: &[String],
) -> Result<Vec<Progress>, ApiError> {
    let mut messages = Vec::new();
    if scope.is_some_and(|scope| !scope.is_confined()) {
        return Ok(messages);
    }
    let ids: Vec<&str> = images.iter().map(|image| image.id.as_str()).collect();
    for tag in tags {
        let pinned = engine.images().pinned_as(&ids, tag).await?;
        if let Some(scope) = scope {
            scope.record_own(&pinned).await?;
        } else {
            let digest = pinned.rsplit('@').next().unwrap_or_default().to_owned();
            messages
                .push(Progress { aux: Some(Aux::Pushed { tag: tag.clone(), digest, size: 0 }), ..Progress::default() });
        }
    }
    Ok(messages)
}

/// Returns the last message of a failed build. Its code tells a server that is down from a fault in the Dockerfile.
fn coded_failure(error: &ApiError) -> Progress {
    let mut message = Progress::failure(error.to_string());
    if let Some(detail) = message.error_detail.as_mut().filter(|_| error.is_unavailable()) {
        detail.code = Some(UNAVAILABLE);
    }
    message
}

fn failure(error: &BuildError, options: &BuildOptions, recipient: Recipient) -> Progress {
    if let BuildError::Engine(error) = error
        && let Some(explained) = explain_pull_error(error, recipient).filter(|_| options.is_for_application)
    {
        return coded_failure(&explained);
    }
    if let BuildError::OutOfMemory { .. } = error {
        return Progress::failure(format!(
            "{error}. To protect the services on node {}, this build could use {} MiB. An admin can raise that, or \
             choose other nodes, with 'skep settings'",
            skep_engine::host_name(),
            options.limits.memory_bytes >> 20
        ));
    }
    let mut message = Progress::failure(with_causes(error));
    match (error, &mut message.error_detail) {
        (BuildError::Command { code, .. }, Some(detail)) => detail.code = Some(*code),
        (BuildError::MissingSource { context, pattern }, Some(detail)) => {
            detail.missing_source = Some(MissingSource { context: context.clone(), pattern: pattern.clone() });
        }
        _ => {}
    }
    message
}

/// The amount of build cache to keep, in bytes. Old clients send `keep-storage`.
#[derive(Deserialize, Default)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct PruneQuery {
    filters: Option<String>,
    reserved_space: i64,
    max_used_space: i64,
    keep_storage: i64,
}

/// Removes unused build cache.
pub(super) async fn prune(state: State, Query(query): Query<PruneQuery>) -> Result<Json<PruneResponse>, ApiError> {
    // `docker system prune` passes its filters for labels on. The cache has no labels, and dockerd ignores them, too.
    let known = ["until", "unused-for", "label", "label!"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let unused_since = time("unused-for", filters.values("unused-for").next())?;
    let since = filters.until().map_err(ApiError::bad_request)?.or(unused_since);
    let bytes = u64::try_from(query.max_used_space.max(query.reserved_space).max(query.keep_storage)).unwrap_or(0);
    let pruned = state.build_kit.prune(CacheRetention { since, bytes })?;
    Ok(Json(PruneResponse { caches_deleted: pruned.ids, space_reclaimed: pruned.bytes }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_config_keys_are_case_insensitive() {
        let header = base64::prelude::BASE64_URL_SAFE.encode(r#"{"hub": {"Username": "a", "Password": "b"}}"#);
        let mut headers = HeaderMap::new();
        headers.insert("x-registry-config", header.parse().unwrap());
        assert!(registry_config(&headers).is_ok_and(|config| config.contains_key("hub")));
    }
}
