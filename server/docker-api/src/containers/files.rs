//! Files of containers: copying, changes, export and commit.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Request};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::TryStreamExt as _;
use serde::Deserialize;
use skep_api_types::container::FilesystemChange;
use skep_api_types::{Created, container as api};
use skep_engine::{ArchiveProcess, CommitOptions, ExtractOptions, FileChange, PathStat};
use skep_http::json::{parse, require_json};
use skep_http::query::{Query, is_on};
use skep_http::{ApiError, State};
use skep_images::store::ImageConfig;
use tokio::io::AsyncWriteExt as _;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::images::tagged;

#[derive(Deserialize)]
pub(crate) struct PathQuery {
    #[serde(default)]
    path: String,
}

/// Converts a POSIX file mode to Go's `os.FileMode`.
fn go_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => 1 << 31,
        0o120_000 => 1 << 27,
        0o010_000 => 1 << 25,
        0o140_000 => 1 << 24,
        0o020_000 => (1 << 26) | (1 << 21),
        0o060_000 => 1 << 26,
        _ => 0,
    };
    let special = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let special: u32 = special.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, go)| go).sum();
    kind | special | (mode & 0o777)
}

fn stat_header(stat: &PathStat) -> Result<HeaderValue, ApiError> {
    let stat = api::PathStat {
        name: stat.name.clone(),
        size: stat.size_bytes,
        mode: go_mode(stat.mode),
        mtime: stat.modified,
        link_target: stat.link_target.clone(),
    };
    let json = serde_json::to_vec(&stat).map_err(ApiError::internal)?;
    BASE64_STANDARD.encode(json).parse().map_err(ApiError::internal)
}

const STAT: &str = "x-docker-container-path-stat";

pub(crate) async fn stat(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<PathQuery>,
) -> Result<Response, ApiError> {
    let stat = state.engine.files().stat_path(&id, &query.path).await?;
    let mut headers = HeaderMap::new();
    headers.insert(STAT, stat_header(&stat)?);
    Ok((headers, ()).into_response())
}

pub(crate) async fn get(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<PathQuery>,
) -> Result<Response, ApiError> {
    let stat = state.engine.files().stat_path(&id, &query.path).await?;
    let archiver = state.engine.files().read_archive(&id, &query.path).await?;
    let mut response = outgoing(archiver)?;
    response.headers_mut().insert(STAT, stat_header(&stat)?);
    Ok(response)
}

pub(crate) async fn export(state: State, Path(id): Path<String>) -> Result<Response, ApiError> {
    outgoing(state.engine.files().export(&id).await?)
}

/// Streams the archive that a helper process writes as the response's body.
fn outgoing(mut archiver: ArchiveProcess) -> Result<Response, ApiError> {
    let stdout =
        archiver.child.stdout.take().ok_or_else(|| ApiError::internal("the archive helper has no standard output"))?;
    let chunks = ReaderStream::with_capacity(stdout, 64 << 10);
    let end =
        futures::stream::once(
            async move { archiver.finish().await.map(|()| Bytes::new()).map_err(std::io::Error::other) },
        );
    let body = Body::from_stream(futures::StreamExt::chain(chunks, end));
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], body).into_response())
}

#[derive(Deserialize)]
pub(crate) struct PutQuery {
    #[serde(default)]
    path: String,
    #[serde(default, rename = "noOverwriteDirNonDir")]
    no_overwrite_dir_non_dir: String,
    #[serde(default, rename = "copyUIDGID")]
    as_user: String,
}

pub(crate) async fn put(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<PutQuery>,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let how = ExtractOptions {
        no_overwrite_dir_non_dir: is_on(&query.no_overwrite_dir_non_dir),
        as_user: is_on(&query.as_user),
    };
    let mut archiver = state.engine.files().write_archive(&id, &query.path, how).await?;
    let mut stdin =
        archiver.child.stdin.take().ok_or_else(|| ApiError::internal("the archive helper has no standard input"))?;
    let stream = request.into_body().into_data_stream().map_err(std::io::Error::other);
    // If the helper process fails early, its error takes precedence over the broken pipe.
    let copied = tokio::io::copy(&mut StreamReader::new(stream), &mut stdin).await;
    let closed = stdin.shutdown().await;
    drop(stdin);
    archiver.finish().await?;
    copied.map(drop).and(closed).map_err(|error| ApiError::bad_request(format!("cannot read the archive: {error}")))?;
    Ok(StatusCode::OK)
}

pub(crate) async fn changes(
    state: State,
    Path(id): Path<String>,
) -> Result<Json<Option<Vec<FilesystemChange>>>, ApiError> {
    let change = |(path, change): (String, FileChange)| {
        let kind = match change {
            FileChange::Modified => 0,
            FileChange::Added => 1,
            FileChange::Deleted => 2,
        };
        FilesystemChange { path, kind }
    };
    let changes: Vec<_> = state.engine.files().changes(&id).await?.into_iter().map(change).collect();
    // Clients expect `null` for an empty list.
    Ok(Json(Some(changes).filter(|changes| !changes.is_empty())))
}

/// The query parameters of a commit, except for `changes`, which can be repeated.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct CommitQuery {
    container: String,
    repo: String,
    tag: String,
    comment: String,
    author: String,
}

/// Creates an image from a container.
pub(crate) async fn commit(state: State, request: Request) -> Result<(StatusCode, Json<Created>), ApiError> {
    let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(request.uri());
    let axum::extract::Query(pairs) = pairs.map_err(ApiError::bad_request)?;
    let changes = pairs.iter().filter(|(key, _)| key == "changes").map(|(_, value)| value.clone()).collect();
    let Query(CommitQuery { container, repo, tag, comment, author }) = Query::from_uri(request.uri())?;
    let is_json = require_json(request.headers());
    let body = axum::body::to_bytes(request.into_body(), 1 << 20).await.map_err(ApiError::bad_request)?;
    if !body.is_empty() {
        is_json?;
    }
    let config: ImageConfig = parse(&body)?;
    let config = Some(config).filter(|config| *config != ImageConfig::default());
    let name = tagged(&repo, &tag);
    let image =
        state.engine.files().commit(&container, CommitOptions { name, comment, author, changes, config }).await?;
    Ok((StatusCode::CREATED, Json(Created { id: image.id.into() })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_modes_are_converted_for_go() {
        assert_eq!(go_mode(0o100_644), 0o644);
        assert_eq!(go_mode(0o040_755), (1 << 31) | 0o755);
        assert_eq!(go_mode(0o104_755), (1 << 23) | 0o755);
        assert_eq!(go_mode(0o120_777), (1 << 27) | 0o777);
    }
}
