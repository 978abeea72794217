//! The routes for clients that use BuildKit: upgrades of connections to gRPC, and builds that start with a classic
//! `/build` request, as by the `docker` CLI before version 23 with `DOCKER_BUILDKIT=1`. Such a client opens the session
//! separately, and the response to the request streams the progress.

use std::collections::HashMap;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::upgrade::OnUpgrade;
use skep_api_types::progress::{Aux, Progress};
use skep_builder::RootRights;
use skep_buildkit::{HOST_NETWORK, Output};
use skep_buildkit_protocol::{Exporter, SolveRequest, SolveResponse, StatusResponse};
use skep_http::stream::progress_response;
use skep_http::{ApiError, Caller, State};
use tokio::sync::mpsc;
use tonic::Status;
use tonic_prost::prost::Message as _;

use super::{BuildQuery, QUEUED_LINES_MAX, lists, map, unpack_body};
use crate::swarm::is_on;

const PROTOCOL: HeaderValue = HeaderValue::from_static("h2c");
/// The value of `remote` if the build context is in the client's session.
const CLIENT_SESSION_CONTEXT: &str = "client-session";

/// Fails for a caller whose builds must be confined.
pub(super) fn require_root(caller: &Caller) -> Result<RootRights, ApiError> {
    let refusal = || ApiError::forbidden("only admins may use BuildKit's API: use 'skep build'");
    (caller.role() == skep_model::user::Role::Admin).then_some(RootRights).ok_or_else(refusal)
}

/// Runs a BuildKit build for a classic build request.
pub(crate) async fn build(
    state: &State,
    rights: RootRights,
    request: Request,
    query: &BuildQuery,
) -> Result<Response, ApiError> {
    let solve_request = solve_request(request.uri(), query)?;
    Output::read(&solve_request).map_err(|status| ApiError::bad_request(status.message()))?;
    let uploaded_context = match query.remote.as_str() {
        "" => Some(unpack_body(&state.engine, false, request).await?),
        _ => None,
    };
    let build_kit = state.build_kit.clone();
    let job = build_kit.begin(rights, &solve_request, uploaded_context);
    let job = job.map_err(|status| ApiError::internal(status.message()))?;
    let (lines, stream) = mpsc::channel(QUEUED_LINES_MAX);
    let quiet = is_on(&query.q);
    tokio::spawn(async move {
        let following = job.clone();
        let solving = async {
            let solved = build_kit.solve_job(&job, &solve_request).await;
            job.progress.end();
            solved
        };
        let following = async {
            let mut seen = 0;
            while let Some(message) = following.progress.next(seen).await {
                seen += 1;
                if quiet {
                    continue;
                }
                if lines.send(trace(&message)).await.is_err() {
                    return false;
                }
            }
            true
        };
        tokio::pin!(solving, following);
        let solved = tokio::select! {
            solved = &mut solving => {
                // Send the remaining progress before the result.
                following.await;
                solved
            }
            is_connected = &mut following => match is_connected {
                true => solving.await,
                // The client has disconnected. Returning cancels the build.
                false => return,
            },
        };
        drop(lines.send(result_line(solved, quiet)).await);
    });
    Ok(progress_response(stream))
}

fn trace(message: &StatusResponse) -> Progress {
    let aux = Some(Aux::Trace(BASE64_STANDARD.encode(message.encode_to_vec())));
    Progress { id: "moby.buildkit.trace".into(), aux, ..Progress::default() }
}

fn result_line(solved: Result<SolveResponse, Status>, quiet: bool) -> Progress {
    match solved {
        Ok(solved) => {
            let id = solved.exporter_response.get("containerimage.digest").cloned().unwrap_or_default();
            if quiet {
                return Progress::output(format!("{id}\n"));
            }
            Progress { id: "moby.image.id".into(), aux: Some(Aux::Image { id }), ..Progress::default() }
        }
        Err(status) => Progress::failure(format!("failed to solve: {}", status.message())),
    }
}

/// Translates the query parameters into a request of BuildKit's API.
fn solve_request(uri: &Uri, query: &BuildQuery) -> Result<SolveRequest, ApiError> {
    if query.session.is_empty() {
        return Err(ApiError::bad_request("BuildKit builds (version=2) need a session: set its id, or use version=1"));
    }
    let (tags, hosts) = lists(uri)?;
    let mut attributes = HashMap::new();
    let mut set = |name: &str, value: &str| {
        if !value.is_empty() {
            attributes.insert(name.to_owned(), value.to_owned());
        }
    };
    set("filename", &query.dockerfile);
    set("target", &query.target);
    set("platform", &query.platform);
    set("cgroup-parent", &query.cgroupparent);
    if query.remote != CLIENT_SESSION_CONTEXT {
        set("context", &query.remote);
    }
    if is_on(&query.pull) {
        set("image-resolve-mode", "pull");
    }
    if query.shmsize > 0 {
        set("shm-size", &query.shmsize.to_string());
    }
    match query.networkmode.as_str() {
        "" | "default" => {}
        mode @ ("host" | "none") => set("force-network-mode", mode),
        other => return Err(ApiError::unsupported(format!("network mode {other:?} is not supported with BuildKit"))),
    }
    let limits = map::<Vec<skep_model::container::Ulimit>>("ulimits", &query.ulimits)?;
    let limits = limits.iter().map(|limit| format!("{}={}:{}", limit.name, limit.soft, limit.hard));
    set("ulimit", &limits.collect::<Vec<_>>().join(","));
    let hosts = hosts.iter().filter_map(|line| line.split_once('\t')).map(|(ip, name)| format!("{name}={ip}"));
    set("add-hosts", &hosts.collect::<Vec<_>>().join(","));
    for (name, value) in map::<HashMap<String, Option<String>>>("buildargs", &query.buildargs)? {
        set(&format!("build-arg:{name}"), &value.unwrap_or_default());
    }
    for (name, value) in map::<HashMap<String, String>>("labels", &query.labels)? {
        attributes.insert(format!("label:{name}"), value);
    }
    if is_on(&query.nocache) {
        attributes.insert("no-cache".to_owned(), String::new());
    }
    Ok(SolveRequest {
        r#ref: format!("{:016x}", rand::random::<u64>()),
        session: query.session.clone(),
        frontend: "dockerfile.v0".to_owned(),
        frontend_attrs: attributes,
        exporters: vec![exporter(query, &tags)?],
        // Requesting the host's network for all steps implies the `network.host` entitlement.
        entitlements: if query.networkmode == "host" { vec![HOST_NETWORK.to_owned()] } else { Vec::new() },
        ..SolveRequest::default()
    })
}

fn exporter(query: &BuildQuery, tags: &[String]) -> Result<Exporter, ApiError> {
    #[derive(serde::Deserialize)]
    struct OutputBody {
        #[serde(alias = "Type")]
        r#type: String,
        #[serde(default, alias = "Attrs")]
        attrs: Option<HashMap<String, String>>,
    }
    let outputs: Vec<OutputBody> = map("outputs", &query.outputs)?;
    if outputs.len() > 1 {
        return Err(ApiError::unsupported("only one output per build is supported: build again for each output"));
    }
    let mut exporter = match outputs.into_iter().next() {
        Some(solve_request) if solve_request.r#type == "cacheonly" => Exporter::default(),
        Some(solve_request) => Exporter { kind: solve_request.r#type, attrs: solve_request.attrs.unwrap_or_default() },
        None => Exporter { kind: "moby".to_owned(), ..Exporter::default() },
    };
    if !tags.is_empty() {
        exporter.attrs.insert("name".to_owned(), tags.join(","));
    }
    Ok(exporter)
}

/// Upgrades an HTTP connection to HTTP/2 without TLS, for gRPC.
fn upgrade_to_h2c(request: Request) -> Result<(OnUpgrade, Response), ApiError> {
    match request.headers().get(header::UPGRADE) {
        Some(protocol) if protocol == PROTOCOL => {}
        Some(other) => {
            return Err(ApiError::bad_request(format!("protocol {other:?} is not supported: upgrade to h2c")));
        }
        None => return Err(ApiError::bad_request("missing upgrade header: BuildKit connections must upgrade to h2c")),
    }
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, PROTOCOL);
    Ok((hyper::upgrade::on(request), response))
}

/// Serves BuildKit's API on the upgraded connection.
pub(crate) async fn grpc(state: State, caller: Caller, request: Request) -> Result<Response, ApiError> {
    let rights = require_root(&caller)?;
    let (upgrade, response) = upgrade_to_h2c(request)?;
    tokio::spawn(async move {
        let Ok(connection) = upgrade.await else { return };
        tokio::select! {
            () = state.stop.cancelled() => {}
            () = state.build_kit.clone().serve(rights, connection) => {}
        }
    });
    Ok(response)
}

/// Opens a session, in which the client serves files, secrets and credentials.
pub(crate) async fn session(state: State, request: Request) -> Result<Response, ApiError> {
    let headers = request.headers().clone();
    let (upgrade, response) = upgrade_to_h2c(request)?;
    let id = headers.get("x-docker-expose-session-uuid").and_then(|id| id.to_str().ok()).map(str::to_owned);
    let id =
        id.ok_or_else(|| ApiError::bad_request("missing header X-Docker-Expose-Session-Uuid with the session id"))?;
    tokio::spawn(async move {
        let Ok(connection) = upgrade.await else { return };
        tokio::select! {
            () = state.stop.cancelled() => {}
            () = state.build_kit.serve_session(id, &headers, connection) => {}
        }
    });
    Ok(response)
}
