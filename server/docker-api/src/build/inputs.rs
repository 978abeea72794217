//! Builds with inputs that Docker's `POST /build` has no place for: additional contexts, a
//! Dockerfile outside of the context, and SSH agents.

use std::path::{Path, PathBuf};

use axum::extract::Request;
use axum::response::Response;
use skep_api_types::build::{AdditionalContext, BuildInputs, CONTEXT_DIR, DOCKERFILE_DIR};
use skep_api_types::progress::{StepEvent, StepState};
use skep_builder::{BuildClient, BuildEvent, BuildOptions, NamedContext};
use skep_http::query::Query;
use skep_http::{ApiError, Caller, State};
use skep_model::user::Role;

use super::settings::{self, BuildOrder};
use super::{
    BuildQuery, PreparedBuild, RequestSecrets, fetch_context, map, open_sealed_secrets, other_node, read_options,
    read_scope, start, unpack_body,
};

/// Handles `POST /skep/v1/build`. [`BuildInputs`] describes the request.
pub async fn build(state: State, caller: Caller, mut request: Request) -> Result<Response, ApiError> {
    let Query(query): Query<BuildQuery> = Query::from_uri(request.uri())?;
    let inputs: BuildInputs = map("inputs", &query.inputs)?;
    // A manager may already have chosen this node.
    let mut order = map::<Option<BuildOrder>>("order", &query.order)?.filter(|_| caller.role() == Role::Admin);
    let mut scope = None;
    if order.is_none() {
        open_sealed_secrets(&state, &caller, &inputs.application, request.headers_mut()).await?;
        let scope = scope.insert(read_scope(&state, &caller, &inputs.application, &mut request).await?);
        order = settings::order(scope, &inputs.application);
    }
    let (rights, mut options) = read_options(&state, &query, request.uri(), request.headers(), order.as_ref()).await?;
    if let (Some(scope), Some(order)) = (&scope, &order)
        && !inputs.application.is_empty()
        && let Some(node) = settings::other_node(&state, &inputs.application).await?
    {
        return other_node::build(&state, node, order, &inputs, scope.clone(), request).await;
    }
    let mut secrets = RequestSecrets::read(request.headers())?;
    for (id, key) in inputs.agents {
        secrets.agents.insert(id, super::agents::take(&state.build_agents, &key)?);
    }
    options.client = BuildClient::new(secrets);
    let archive = unpack_body(&state.engine, order.as_ref().is_some_and(|order| order.is_preview), request).await?;
    let top = archive.path().to_owned();
    let mut dirs = vec![archive];
    let root = if query.remote.is_empty() {
        directory(&top, CONTEXT_DIR)?
    } else {
        let (dir, root) = fetch_context(&state, &rights, &query.remote, &mut options).await?;
        dirs.push(dir);
        root
    };
    if let Ok(dir) = directory(&top, DOCKERFILE_DIR) {
        options.dockerfile_dir = Some(dir);
        options.dockerfile = "Dockerfile".to_owned();
    }
    for (name, source) in inputs.contexts {
        let context = match source {
            AdditionalContext::Directory(dir) => NamedContext::Files(directory(&top, &dir)?),
            AdditionalContext::Image(image) => NamedContext::Image(image),
            AdditionalContext::Url(url) => {
                let (dir, root) = fetch_context(&state, &rights, &url, &mut BuildOptions::default()).await?;
                dirs.push(dir);
                NamedContext::Files(root)
            }
        };
        options.contexts.insert(name, context);
    }
    start(&state, &query, PreparedBuild { rights, options, root, dirs, reports_steps: true, order, scope })
}

/// Returns the path of a directory at the top of the unpacked archive. Refuses symbolic links,
/// which could lead to files of the host.
fn directory(top: &Path, name: &str) -> Result<PathBuf, ApiError> {
    let path = top.join(name);
    let is_plain_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if !is_plain_name || !path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Err(ApiError::bad_request(format!("the archive of the build has no directory {name:?}")));
    }
    Ok(path)
}

/// Converts an event of the builder. Returns `None` if clients do not need it to follow the steps.
pub(super) fn step_event(event: &BuildEvent) -> Option<StepEvent> {
    let (number, state) = match event {
        BuildEvent::Started(step) => {
            (step.number, StepState::Started { instruction: step.text.clone(), total: step.total })
        }
        BuildEvent::Cached(number) => (*number, StepState::Cached),
        BuildEvent::Running(number, _) => (*number, StepState::Running),
        BuildEvent::Written(number, ..) => (*number, StepState::Output),
        BuildEvent::Failed(number, _) => (*number, StepState::Failed),
        BuildEvent::Ended(..) | BuildEvent::Text(_) | BuildEvent::Image(_) => return None,
    };
    Some(StepEvent { number, state })
}
