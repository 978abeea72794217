//! Responds to the authentication challenges of registries: basic authentication and tokens.

use std::collections::BTreeSet;
use std::time::Duration;

use http_auth::{ChallengeParser, ChallengeRef};
use reqwest::header::{HeaderMap, WWW_AUTHENTICATE};
use reqwest::{Method, RequestBuilder, Url};
use serde::Deserialize;
use skep_secret_bytes::SecretBytes;

use super::error::RegistryError;
use super::response::{read_body, require_success};
use super::restricted::RestrictedClient;
use crate::credentials::Credentials;

const TOKEN_TIMEOUT: Duration = Duration::from_secs(60);
const TOKEN_RESPONSE_LEN_MAX: usize = 1 << 20;

/// The content of an `Authorization` header.
pub(super) enum Authorization {
    Basic { username: String, password: SecretBytes },
    Bearer(SecretBytes),
}

impl Authorization {
    pub(super) fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Self::Basic { username, password } => request.basic_auth(username, Some(text(password))),
            Self::Bearer(token) => request.bearer_auth(text(token)),
        }
    }
}

/// Responds to the challenge in the headers of a 401 response. Returns `None` if they contain no
/// supported challenge. A token is requested for `scope` and for the scopes in the challenge.
/// With `requires_tls`, fails instead of sending credentials to a token server without HTTPS.
pub(super) async fn authenticate(
    http: &RestrictedClient,
    headers: &HeaderMap,
    scope: Option<String>,
    credentials: &Credentials,
    requires_tls: bool,
) -> Result<Option<Authorization>, RegistryError> {
    let values = headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
    let challenges: Vec<_> = values.flat_map(|value| ChallengeParser::new(value).map_while(Result::ok)).collect();
    let find = |scheme| challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case(scheme));
    match (find("bearer"), find("basic"), credentials) {
        (Some(challenge), _, _) => fetch_token(http, challenge, scope, credentials, requires_tls).await.map(Some),
        (None, Some(_), Credentials::Basic { username, password }) => {
            Ok(Some(Authorization::Basic { username: username.clone(), password: password.clone() }))
        }
        (None, Some(_), _) => Err(RegistryError::NoCredentials),
        (None, None, _) => Ok(None),
    }
}

async fn fetch_token(
    http: &RestrictedClient,
    challenge: &ChallengeRef<'_>,
    scope: Option<String>,
    credentials: &Credentials,
    requires_tls: bool,
) -> Result<Authorization, RegistryError> {
    #[derive(Default, Deserialize)]
    struct TokenResponse {
        token: Option<String>,
        access_token: Option<String>,
    }
    let param = |name| {
        let param = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        param.map(|(_, value)| value.to_unescaped()).unwrap_or_default()
    };
    let realm = param("realm");
    let service = param("service");
    let demanded = param("scope");
    let is_https = Url::parse(&realm).is_ok_and(|url| url.scheme() == "https");
    if requires_tls && !is_https && !matches!(credentials, Credentials::Anonymous) {
        return Err(RegistryError::Invalid(format!(
            "cannot send credentials to token server {realm:?}: it does not use HTTPS"
        )));
    }
    let scopes: BTreeSet<&str> = demanded.split_whitespace().chain(scope.as_deref()).collect();
    let query: Vec<_> = scopes.iter().map(|&scope| ("scope", scope)).chain([("service", service.as_str())]).collect();
    let request = match credentials {
        Credentials::Anonymous => http.request(Method::GET, realm).query(&query),
        Credentials::Basic { username, password } => http
            .request(Method::GET, realm)
            .query(&query)
            .query(&[("account", username)])
            .basic_auth(username, Some(text(password))),
        Credentials::Token(token) => http.request(Method::POST, realm).form(&[
            ("grant_type", "refresh_token"),
            ("refresh_token", &text(token)),
            ("client_id", "skep"),
            ("service", &service),
            ("scope", &Vec::from_iter(scopes).join(" ")),
        ]),
    };
    let response = require_success(http.execute(request.timeout(TOKEN_TIMEOUT).build()?).await?).await?;
    let body = read_body(response, TOKEN_RESPONSE_LEN_MAX).await?;
    let TokenResponse { token, access_token } = serde_json::from_slice(&body).unwrap_or_default();
    match [token, access_token].into_iter().flatten().find(|token| !token.is_empty()) {
        Some(token) => Ok(Authorization::Bearer(SecretBytes::new(token.into_bytes()))),
        None => Err(RegistryError::Invalid("authorization server did not include a token in the response".into())),
    }
}

fn text(secret: &SecretBytes) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(secret.expose())
}
