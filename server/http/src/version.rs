//! Tells clients which versions of the API the daemon supports.
//!
//! Responses have the fields of all versions, because some clients use the newest one, and an upgrade would break their
//! scripts. The version only matters where the same request has different meanings, as for `volume prune`. A client
//! that rejects unknown fields would fail.

use axum::extract::Path;
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;

use crate::API_VERSION;
use crate::{ApiError, MINOR_MAX, MINOR_MIN};

/// Headers of every response.
const COMMON_HEADERS: [(&str, &str); 4] = [
    ("api-version", API_VERSION),
    ("server", concat!("Skep/", env!("CARGO_PKG_VERSION"), " (linux)")),
    ("ostype", "linux"),
    ("docker-experimental", "false"),
];

pub(super) async fn add_common_headers(mut response: Response) -> Response {
    response
        .headers_mut()
        .extend(COMMON_HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))));
    response
}

/// Returns the error for a request with an unsupported API version.
pub(super) async fn unsupported_version(Path(version): Path<String>) -> ApiError {
    let minor: u32 = version.strip_prefix("1.").and_then(|minor| minor.parse().ok()).unwrap_or(u32::MAX);
    ApiError::bad_request(if minor < MINOR_MIN {
        format!(
            "client version {version} is too old. Minimum supported API version is 1.{MINOR_MIN}, please upgrade your \
             client to a newer version"
        )
    } else {
        format!(
            "client version {version} is too new. Maximum supported API version is 1.{MINOR_MAX}: let the client \
             negotiate the version, or set DOCKER_API_VERSION=1.{MINOR_MAX}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Some SDKs, such as bollard, ignore the environment variable.
    #[tokio::test]
    async fn client_that_is_too_new_learns_both_ways_to_use_an_older_version() {
        let error = unsupported_version(Path("1.999".to_owned())).await.to_string();

        assert!(error.starts_with("client version 1.999 is too new."), "{error}");
        assert!(error.ends_with(&format!("negotiate the version, or set DOCKER_API_VERSION={API_VERSION}")), "{error}");
    }
}
