//! Serves the daemon's own binary, so that a CI job gets a client of the right version.

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_http::ApiError;
use skep_http::query::Query;
use tokio_util::io::ReaderStream;

const CHUNK_LEN: usize = 256 << 10;

#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub(crate) struct ClientQuery {
    /// The client's CPU architecture, as `uname -m` prints it. If the binary is for another one, the status is 404.
    arch: String,
}

pub(crate) async fn download(Query(ClientQuery { arch }): Query<ClientQuery>) -> Result<Response, ApiError> {
    let own = std::env::consts::ARCH;
    if !arch.is_empty() && arch != own {
        return Err(ApiError::not_found(format!(
            "this manager only has the client for Linux on {own}: run the job on such a machine"
        )));
    }
    // During an upgrade, the path of the binary already has another version.
    let file = tokio::fs::File::open("/proc/self/exe").await.map_err(ApiError::internal)?;
    let len = file.metadata().await.map_err(ApiError::internal)?.len();
    let headers =
        [(header::CONTENT_TYPE, "application/octet-stream".to_owned()), (header::CONTENT_LENGTH, len.to_string())];
    Ok((headers, Body::from_stream(ReaderStream::with_capacity(file, CHUNK_LEN))).into_response())
}
