//! Images of this host, and queries to registries.

pub mod distribute;
mod list;
mod pull;

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_api_types::container::GraphDriver;
use skep_api_types::image::{DeletedItem, LocalImageUse};
use skep_api_types::progress::{Aux, Progress, ProgressDetail};
use skep_api_types::system::{AuthConfig, AuthResponse};
use skep_api_types::{Empty, image as api, json};
use skep_engine::{EngineError, ImageHistoryEntry};
use skep_http::filters::Filters;
use skep_http::json::parse;
use skep_http::query::{Query, is_on};
use skep_http::stream::{progress_response, read_body, stream_response};
use skep_http::{ApiError, ForceQuery, State};
use skep_images::attestation::Attestation;
use skep_images::credentials::Credentials;
use skep_images::oci::Descriptor;
use skep_images::pull::{PullProgress, ResolvedImage};
use skep_images::push::PushResult;
use skep_images::store::{Image, ImageConfig};
use skep_images::{Platform, familiar};
use skep_model::owned_image::ImageOrigin;
use skep_model::{SecretBytes, with_causes};
use tokio::sync::mpsc;

use crate::image_scope::ImageScope;

pub(super) use list::{list, summary};

const QUEUED_PROGRESS_MAX: usize = 256;
/// Timeout for the check of credentials by a registry.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

fn tags(image: &Image) -> Vec<String> {
    image.tags.iter().map(|tag| familiar(tag).to_owned()).collect()
}

fn digests(image: &Image) -> Vec<String> {
    image.digests.iter().map(|digest| familiar(digest).to_owned()).collect()
}

/// Serves `/images/NAME/json` and similar paths. Names may contain slashes, so the router cannot
/// split the path.
pub(super) async fn get(
    state: State,
    scope: ImageScope,
    Path(rest): Path<String>,
    query: ImageQuery,
) -> Result<Response, ApiError> {
    let Some((name, what)) = rest.rsplit_once('/') else {
        return match rest.as_str() {
            "search" => Err(ApiError::unsupported(
                "searching images is not supported, as it needs Docker Hub: pull an image by its full name",
            )),
            other => Err(ApiError::not_found(format!("page not found: /images/{other}"))),
        };
    };
    let scope = scope.for_name(name);
    let name = &scope.find(name)?;
    match what {
        "json" => {
            let platform = one_platform(&query)?;
            let shows_variants = values(&query, "manifests").any(|text| is_on(text));
            if platform.is_some() && shows_variants {
                return Err(ApiError::bad_request(
                    "conflicting options: manifests and platform options cannot both be set",
                ));
            }
            let mut image = describe(&state, &state.engine.images().get_for(name, platform.as_ref())?);
            if scope.is_confined() {
                // Others may have the same image, under names of their own.
                let is_own = |other: &String| scope.find(other).is_ok();
                image.repo_tags.retain(is_own);
                image.repo_digests.retain(is_own);
                image.parent.clear();
            } else if shows_variants {
                image.manifests = Some(list::manifests(&state, &state.engine.images().variants(name)?));
            }
            Ok(Json(image).into_response())
        }
        "history" => {
            let image = state.engine.images().get_for(name, one_platform(&query)?.as_ref())?;
            Ok(Json(history(&state, &image.id)?).into_response())
        }
        "get" => save(&state, std::slice::from_ref(name), &query),
        // Not part of Docker's API: the files of the image, for `skep build --output`.
        "export" => {
            let image = state.engine.images().get_for(name, one_platform(&query)?.as_ref())?;
            let files = state.engine.images().files(&image).map_err(ApiError::internal)?;
            Ok(stream_response("application/x-tar", move |to| files.archive(to)))
        }
        "attestations" => {
            let image = state.engine.images().get_for(name, one_platform(&query)?.as_ref())?;
            Ok(Json(attestations(&state, &image, &query)?).into_response())
        }
        other => Err(ApiError::not_found(format!("page not found: /images/{name}/{other}"))),
    }
}

/// Returns all details of an image.
fn describe(state: &State, image: &Image) -> api::Image {
    let (author, comment) = state.engine.images().author_and_comment(image);
    api::Image {
        id: image.id.to_string(),
        repo_tags: tags(image),
        repo_digests: digests(image),
        parent: state.engine.images().parent(image).map(|id| id.to_string()).unwrap_or_default(),
        comment,
        created: image.created,
        author,
        architecture: image.architecture.clone(),
        os: image.os.clone(),
        variant: image.variant.clone(),
        size: image.size_bytes,
        virtual_size: image.size_bytes,
        config: describe_config(&image.config),
        root_fs: api::RootFs { kind: "layers".into(), layers: image.layers.iter().map(ToString::to_string).collect() },
        graph_driver: GraphDriver {
            name: state.engine.images().storage_driver().as_str().to_owned(),
            ..GraphDriver::default()
        },
        metadata: api::ImageMetadata { last_tag_time: image.tagged_at },
        ..api::Image::default()
    }
}

fn describe_config(config: &ImageConfig) -> api::ImageConfig {
    let set = |keys: &BTreeMap<String, _>| keys.keys().map(|key| (key.clone(), Empty {})).collect();
    api::ImageConfig {
        user: config.user.clone(),
        env: config.env.clone(),
        entrypoint: config.entrypoint.clone(),
        cmd: config.cmd.clone(),
        working_dir: config.working_dir.clone(),
        labels: config.labels.clone(),
        volumes: set(&config.volumes),
        exposed_ports: set(&config.exposed_ports),
        stop_signal: config.stop_signal.clone(),
        healthcheck: config.healthcheck.clone(),
        on_build: config.on_build.clone(),
        shell: config.shell.clone(),
    }
}

fn describe_platform(platform: &Platform) -> api::Platform {
    let Platform { architecture, os, variant } = platform.clone();
    api::Platform { architecture, os, variant }
}

/// Returns the descriptor of an image's manifest, or `None` if the image is gone or has no stored manifest.
pub(crate) fn manifest_descriptor(engine: &skep_engine::Engine, id: &str) -> Option<api::Descriptor> {
    let image = engine.images().get(id).ok()?;
    let (manifest, _) = engine.images().manifests(&image)?;
    let platform = Some(describe_platform(&image.platform()));
    Some(api::Descriptor { platform, ..describe_descriptor(manifest.descriptor()) })
}

/// Converts a descriptor for a response, without its platform.
fn describe_descriptor(descriptor: Descriptor) -> api::Descriptor {
    api::Descriptor {
        media_type: descriptor.media_type,
        digest: descriptor.digest.into(),
        size: descriptor.size.unwrap_or(0),
        platform: None,
        annotations: descriptor.annotations.into_iter().collect(),
    }
}

/// Returns the attestations of an image, optionally only those with certain predicate types.
fn attestations(state: &State, image: &Image, query: &ImageQuery) -> Result<Vec<api::Attestation>, ApiError> {
    let kinds: Vec<_> = values(query, "type").collect();
    let is_wanted = |one: &&Attestation| kinds.is_empty() || kinds.contains(&&one.predicate_type);
    let shows_text = values(query, "statement").any(|text| is_on(text));
    let described = image.attestations.iter().filter(is_wanted).map(|one| {
        let statement = if shows_text {
            let text = state.engine.images().statement(one)?;
            Some(serde_json::from_slice(&text).map_err(ApiError::internal)?)
        } else {
            None
        };
        let descriptor = describe_descriptor(one.descriptor());
        Ok(api::Attestation { descriptor, predicate_type: one.predicate_type.clone(), statement })
    });
    described.collect()
}

fn history(state: &State, name: &str) -> Result<Vec<api::HistoryItem>, ApiError> {
    let item = |line: ImageHistoryEntry| api::HistoryItem {
        id: line.id.unwrap_or_else(|| "<missing>".into()),
        created: line.created.as_nanos() / 1_000_000_000,
        created_by: line.created_by,
        tags: line.tags,
        size: line.size_bytes,
        comment: line.comment,
    };
    Ok(state.engine.images().history(name)?.into_iter().map(item).collect())
}

/// The query parameters of image requests. Some may be repeated.
pub(super) type ImageQuery = axum::extract::Query<Vec<(String, String)>>;

fn values<'a>(query: &'a ImageQuery, name: &'static str) -> impl Iterator<Item = &'a String> {
    query.iter().filter(move |(key, _)| key == name).map(|(_, value)| value)
}

fn platforms(query: &ImageQuery) -> Result<Vec<Platform>, ApiError> {
    platforms_in(query, "platform")
}

fn platforms_in(query: &ImageQuery, name: &'static str) -> Result<Vec<Platform>, ApiError> {
    values(query, name).filter_map(|text| parse_platform_json(Some(text)).transpose()).collect()
}

/// Returns the requested platform, or an error if the request contains several.
fn one_platform(query: &ImageQuery) -> Result<Option<Platform>, ApiError> {
    let mut platforms = platforms(query)?;
    if platforms.len() > 1 {
        return Err(ApiError::bad_request("this request is for a single platform, but several were given"));
    }
    Ok(platforms.pop())
}

/// Serves `/images/get?names=a&names=b`.
pub(super) async fn save_several(state: State, query: ImageQuery) -> Result<Response, ApiError> {
    let names = values(&query, "names").flat_map(|names| names.split(','));
    let names: Vec<_> = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    save(&state, &names, &query)
}

fn save(state: &State, names: &[String], query: &ImageQuery) -> Result<Response, ApiError> {
    if names.is_empty() {
        return Err(ApiError::bad_request("no image specified: set names"));
    }
    let images = state.engine.images().images_to_save(names, &platforms(query)?)?;
    let engine = state.engine.clone();
    Ok(stream_response("application/x-tar", move |to| engine.images().save(&images, to)))
}

pub(super) async fn load(
    state: State,
    scope: ImageScope,
    query: ImageQuery,
    request: Request,
) -> Result<Response, ApiError> {
    let engine = state.engine.clone();
    let platforms = platforms(&query)?;
    scope.require_candidate()?;
    let recipient = scope.recipient;
    let load = move |archive: &mut dyn std::io::Read| engine.images().load(archive, &platforms, recipient);
    let loaded = read_body(request.into_body(), load).await.map_err(ApiError::internal)?;
    for name in loaded.as_ref().map(|loaded| loaded.names.clone()).unwrap_or_default() {
        scope.clone().for_name(&name).record_own(&name).await?;
    }
    let messages: Vec<_> = match loaded {
        Ok(loaded) => loaded.messages.iter().map(|text| Progress::output(format!("{text}\n"))).collect(),
        Err(error) => vec![Progress::failure(with_causes(&error))],
    };
    let (lines, stream) = mpsc::channel(messages.len().max(1));
    for value in messages {
        // `try_send` drops nothing, because the channel has capacity for all messages.
        drop(lines.try_send(value));
    }
    Ok(progress_response(stream))
}

/// Returns an image name with another tag or digest. Returns the name unchanged if `tag` is empty.
pub(super) fn tagged(name: &str, tag: &str) -> String {
    match tag {
        "" => name.to_owned(),
        digest if digest.contains(':') => format!("{}@{digest}", without_tag(name)),
        tag => format!("{}:{tag}", without_tag(name)),
    }
}

pub(super) fn without_tag(name: &str) -> &str {
    let name = name.split_once('@').map_or(name, |(name, _)| name);
    match name.rsplit_once(':') {
        Some((bare, tag)) if !tag.contains('/') => bare,
        _ => name,
    }
}

/// The query parameters of requests that tag or push an image.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct TagOrPushQuery {
    repo: String,
    tag: String,
    platform: Option<String>,
}

/// Serves POST requests for an image.
pub(super) async fn post(
    state: State,
    scope: ImageScope,
    Path(rest): Path<String>,
    Query(query): Query<TagOrPushQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (name, what) = rest.rsplit_once('/').unwrap_or(("", &rest));
    match what {
        "tag" => {
            state.engine.images().tag(name, &tagged(&query.repo, &query.tag))?;
            Ok(StatusCode::CREATED.into_response())
        }
        "distribute" => distribute::run(&state, name).await,
        "push" => {
            let credentials = match credentials(&headers) {
                Credentials::Anonymous => scope.registry_access(name, Credentials::Anonymous).await.credentials,
                own => own,
            };
            push(&state, name, &query.tag, parse_platform_json(query.platform.as_ref())?, credentials)
        }
        other => Err(ApiError::not_found(format!("page not found: /images/{name}/{other}"))),
    }
}

fn push(
    state: &State,
    name: &str,
    tag: &str,
    platform: Option<Platform>,
    credentials: Credentials,
) -> Result<Response, ApiError> {
    let engine = state.engine.clone();
    let names = if tag.is_empty() { engine.images().names_in(name) } else { vec![tagged(name, tag)] };
    // Return an error status for missing images before the response starts.
    if names.is_empty() || names.iter().any(|name| engine.images().get(name).is_err()) {
        return Err(ApiError::not_found(format!("An image does not exist locally with the tag: {name}")));
    }
    for name in &names {
        engine.images().get_for(name, platform.as_ref())?;
    }
    let repository = name.to_owned();
    let (lines, stream) = mpsc::channel(QUEUED_PROGRESS_MAX);
    tokio::spawn(async move {
        let begin = Progress::status(format!("The push refers to repository [{repository}]"));
        drop(lines.send(begin).await);
        for name in names {
            let (progress, steps) = mpsc::channel::<PullProgress>(QUEUED_PROGRESS_MAX);
            let pushed = async {
                let pushed = engine.images().push(&name, platform.as_ref(), &credentials, &progress).await;
                drop(progress);
                pushed
            };
            let (pushed, ()) = tokio::join!(pushed, relay(steps, &lines));
            let failed = pushed.is_err();
            let last = pushed.map_or_else(|error| vec![Progress::failure(with_causes(&error))], pushed_lines);
            for message in last {
                drop(lines.send(message).await);
            }
            if failed {
                break;
            }
        }
    });
    Ok(progress_response(stream))
}

fn pushed_lines(PushResult { tag, digest, size_bytes }: PushResult) -> Vec<Progress> {
    let status = Progress::status(format!("{tag}: digest: {digest} size: {size_bytes}"));
    let aux = Some(Aux::Pushed { tag, digest: digest.to_string(), size: size_bytes });
    vec![status, Progress { progress_detail: Some(ProgressDetail::default()), aux, ..Progress::default() }]
}

/// Forwards progress messages of a pull or push to the client.
async fn relay(mut steps: mpsc::Receiver<PullProgress>, lines: &mpsc::Sender<Progress>) {
    while let Some(step) = steps.recv().await {
        // Ignore send errors: the pull or push continues if the client disconnects.
        drop(lines.send(step_line(&step)).await);
    }
}

fn step_line(step: &PullProgress) -> Progress {
    let (current, total) = step.bytes.unzip();
    let progress_detail = Some(ProgressDetail { current, total });
    Progress { id: step.id.clone(), progress_detail, ..Progress::status(step.status.clone()) }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CreateQuery {
    from_image: Option<String>,
    from_src: Option<String>,
    repo: Option<String>,
    tag: Option<String>,
    message: Option<String>,
    platform: Option<String>,
}

/// Returns the registry credentials from the `X-Registry-Auth` header, as the client sent them.
pub(super) fn registry_auth(headers: &HeaderMap) -> Result<SecretBytes, ApiError> {
    Credentials::from_header(auth_header(headers)).map_err(ApiError::bad_request)?;
    Ok(SecretBytes::new(auth_header(headers).to_vec()))
}

fn auth_header(headers: &HeaderMap) -> &[u8] {
    headers.get("x-registry-auth").map_or(&[][..], |header| header.as_bytes())
}

fn credentials(headers: &HeaderMap) -> Credentials {
    // Clients without credentials may send an invalid value. The registry returns an error if it
    // requires a login.
    Credentials::from_header(auth_header(headers)).unwrap_or_default()
}

/// Parses a platform, given as `OS[/ARCHITECTURE[/VARIANT]]`.
pub(super) fn platform(text: &str) -> Result<Option<Platform>, ApiError> {
    let named = Some(text).filter(|text| !text.is_empty());
    named.map(|text| text.parse().map_err(ApiError::bad_request)).transpose()
}

/// Parses a platform, given as a JSON object.
fn parse_platform_json(text: Option<&String>) -> Result<Option<Platform>, ApiError> {
    let given = text.filter(|text| !text.is_empty());
    let read = given.map(|text| json::read::<Platform>(text.as_bytes()).map(|platform| platform.normalized()));
    read.transpose().map_err(|error| ApiError::bad_request(format!("invalid platform: {error}")))
}

/// Pulls or imports an image.
pub(super) async fn create(state: State, scope: ImageScope, request: Request) -> Result<Response, ApiError> {
    let Query(query): Query<CreateQuery> = Query::from_uri(request.uri())?;
    let pairs = ImageQuery::try_from_uri(request.uri()).map_err(ApiError::bad_request)?;
    let changes = values(&pairs, "changes").cloned().collect();
    if let Some(source) = query.from_src.as_deref() {
        return import(state, source, &query, changes, request.into_body()).await;
    }
    let name = query.from_image.filter(|name| !name.is_empty());
    let name =
        name.ok_or_else(|| ApiError::bad_request("no image specified: set fromImage, or fromSrc to import one"))?;
    let name = tagged(&name, query.tag.as_deref().unwrap_or_default());
    if skep_images::normalize(&name).is_none() {
        return Err(ApiError::bad_request(format!("invalid reference format: {name:?}")));
    }
    let platform = platform(query.platform.as_deref().unwrap_or_default())?;
    let scope = scope.for_name(&name);
    if scope.is_confined() {
        scope.application()?;
    }
    let own = credentials(request.headers());
    let access = scope.registry_access(&name, own).await;
    pull::run(&state, scope, name, platform, access).await
}

async fn import(
    state: State,
    source: &str,
    query: &CreateQuery,
    changes: Vec<String>,
    body: Body,
) -> Result<Response, ApiError> {
    let fetched = match source {
        "-" => None,
        // Like in Docker, the URL's scheme may be omitted.
        url => {
            let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
            if !url.starts_with("http://") && !url.starts_with("https://") {
                return Err(ApiError::bad_request(format!("cannot download {url:?}: use an http or https URL")));
            }
            let dir = skep_buildkit::ContextDir::new(&state.engine).map_err(ApiError::internal)?;
            Some(skep_builder::download(&url, dir.path()).await.map_err(ApiError::bad_request)?)
        }
    };
    let repo = query.repo.clone().unwrap_or_default();
    let name = tagged(&repo, query.tag.as_deref().unwrap_or_default());
    let message =
        query.message.clone().filter(|text| !text.is_empty()).unwrap_or_else(|| format!("Imported from {source}"));
    let platform = platform(query.platform.as_deref().unwrap_or_default())?.unwrap_or_else(Platform::host);
    if platform.os != "linux" {
        return Err(ApiError::bad_request(format!("operating system is not supported: {}: use linux", platform.os)));
    }
    let engine = state.engine.clone();
    let import =
        move |archive: &mut dyn std::io::Read| engine.images().import(archive, &name, &message, &changes, platform);
    let imported = match fetched {
        Some(file) => tokio::task::spawn_blocking(move || import(&mut std::io::BufReader::new(file))).await,
        None => read_body(body, import).await,
    };
    let image = imported.map_err(ApiError::internal)??;
    Ok(Json(Progress::status(image.id)).into_response())
}

pub(super) async fn remove(
    state: State,
    Path(name): Path<String>,
    Query(query): Query<ForceQuery>,
    params: ImageQuery,
) -> Result<Json<Vec<DeletedItem>>, ApiError> {
    let platforms = platforms_in(&params, "platforms")?;
    let removal = state.engine.images().remove(&name, &platforms, query.is_on())?;
    Ok(Json(deleted_items(&removal)))
}

fn deleted_items(removal: &skep_images::store::ImageRemovalResult) -> Vec<DeletedItem> {
    let untagged = removal.untagged.iter().map(|tag| DeletedItem::Untagged(familiar(tag).to_owned()));
    untagged.chain(removal.deleted.iter().map(|id| DeletedItem::Deleted(id.to_string()))).collect()
}

#[derive(Deserialize)]
pub(super) struct PruneQuery {
    filters: Option<String>,
}

/// Removes images without a tag, or with `dangling=false` all images that no container uses. A
/// manager keeps the images of services.
pub(super) async fn prune(state: State, Query(query): Query<PruneQuery>) -> Result<Json<api::PruneResponse>, ApiError> {
    let known = ["dangling", "label", "label!", "until"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let dangling = filters.flag("dangling").map_err(ApiError::bad_request)?.unwrap_or(true);
    let until = filters.until().map_err(ApiError::bad_request)?;
    // Workers may have no credentials for the registry, and then fetch images from the managers.
    let tables = state.swarm.manager().await.ok().map(|manager| manager.stale_view()).unwrap_or_default();
    let needed = skep_manager_core::nodes::images::service_images(&tables)
        .into_keys()
        .chain(skep_manager_core::access::owned_images::recent(&tables, skep_http::caller::now()))
        .filter_map(skep_images::name_with_digest)
        .collect();
    let is_selected = |image: &Image| {
        (!dangling || image.tags.is_empty())
            && image.digests.is_disjoint(&needed)
            && filters.labels("label", &image.config.labels)
            && !filters.any_label("label!", &image.config.labels)
            && until.is_none_or(|at| image.created < at)
    };
    let removal = state.engine.images().prune(is_selected);
    Ok(Json(api::PruneResponse { images_deleted: deleted_items(&removal), space_reclaimed: removal.bytes }))
}

/// Checks credentials with a registry.
pub(super) async fn auth(state: State, body: axum::body::Bytes) -> Result<Json<AuthResponse>, ApiError> {
    let body: AuthConfig = parse(&body)?;
    let credentials = if body.identitytoken.is_empty() {
        Credentials::Basic { username: body.username, password: SecretBytes::new(body.password.into_bytes()) }
    } else {
        Credentials::Token(SecretBytes::new(body.identitytoken.into_bytes()))
    };
    let requested =
        tokio::time::timeout(LOGIN_TIMEOUT, state.engine.images().login(&body.serveraddress, &credentials)).await;
    match requested {
        Ok(Ok(())) => Ok(Json(AuthResponse { status: "Login Succeeded".into(), identity_token: String::new() })),
        Ok(Err(error @ EngineError::Pull(_))) => Err(ApiError::unauthorized(with_causes(&error))),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(ApiError::unauthorized(format!(
            "registry {} did not respond within {LOGIN_TIMEOUT:?}",
            body.serveraddress
        ))),
    }
}

/// Serves `/distribution/NAME/json`: returns an image's descriptor and platforms. See
/// [`Images::resolve`](skep_engine::Images::resolve) for images that are in no registry.
pub(super) async fn distribution(
    state: State,
    scope: ImageScope,
    Path(rest): Path<String>,
    Query(query): Query<DistributionQuery>,
    headers: HeaderMap,
) -> Result<Json<api::Distribution>, ApiError> {
    let name = rest.strip_suffix("/json").ok_or_else(|| ApiError::not_found("page not found"))?;
    if skep_images::builtin::is_builtin(name) {
        return Err(ApiError::not_found(format!("{name} is a built-in image and not in a registry")));
    }
    let (resolved, mut warning) =
        resolve(&state, &scope.for_name(name), name, query.local, credentials(&headers)).await?;
    state.image_platforms.add(&resolved.digest, &resolved.platforms);
    if query.local.is_none() {
        state.image_warnings.replace(&resolved.digest, warning.take());
    }
    Ok(Json(api::Distribution {
        warning,
        descriptor: api::Descriptor {
            media_type: resolved.media_type,
            digest: resolved.digest,
            size: resolved.size_bytes,
            ..api::Descriptor::default()
        },
        platforms: resolved.platforms.iter().map(describe_platform).collect(),
    }))
}

/// Resolves a name to a digest. Also returns a warning if that is not the registry's.
async fn resolve(
    state: &State,
    scope: &ImageScope,
    name: &str,
    usage: Option<LocalImageUse>,
    own: Credentials,
) -> Result<(ResolvedImage, Option<String>), ApiError> {
    let images = state.engine.images();
    let local = scope.find(name).ok().filter(|local| images.get(local).is_ok());
    let is_unpublished = match scope.entry(name).filter(|_| scope.is_confined()) {
        Some(entry) => entry.origin != ImageOrigin::Registry,
        None => images.is_unpublished(name),
    };
    let prefers_local = match usage {
        None | Some(LocalImageUse::Fallback) => scope.is_confined() && is_unpublished,
        Some(LocalImageUse::Unpublished) => is_unpublished,
        Some(LocalImageUse::Any) => true,
    };
    if let Some(local) = local.filter(|_| prefers_local || name.contains('@') && scope.is_confined()) {
        return Ok((images.resolve_locally(&local).await?, is_unpublished.then(|| unpublished_warning(name))));
    }
    let access = scope.registry_access(name, own).await;
    if scope.is_confined() {
        return Ok((images.resolve_in_registry(name, &access).await?, None));
    }
    let (resolved, failure) = images.resolve(name, &access).await?;
    Ok((resolved, failure.map(|reason| format!("using the local image {name}: {reason}"))))
}

#[derive(Deserialize)]
pub(super) struct DistributionQuery {
    /// Only set by Skep's client.
    local: Option<LocalImageUse>,
}

pub(super) fn unpublished_warning(name: &str) -> String {
    format!("using the local image {name}, which was not pulled from a registry")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_replaces_the_previous_one() {
        assert_eq!(tagged("hive:5000/web", "2"), "hive:5000/web:2");
        assert_eq!(tagged("hive:5000/web:1", "2"), "hive:5000/web:2");
        assert_eq!(tagged("web", "sha256:7"), "web@sha256:7");
        assert_eq!(tagged("web@sha256:7", "2"), "web:2");
        assert_eq!(tagged("web:1", ""), "web:1");
    }

    #[test]
    fn platform_keys_are_case_insensitive() {
        let text = r#"{"OS": "linux", "Architecture": "arm64"}"#.to_owned();
        assert_eq!(parse_platform_json(Some(&text)).unwrap().unwrap().architecture, "arm64");
    }
}
