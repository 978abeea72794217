//! The credentials for registries, and the other rights of a request.

use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine as _};
use serde::Deserialize;
use serde_json::{Map, Value};
use skep_ip::AddressRules;
use skep_secret_bytes::SecretBytes;

/// URL-safe base64 with optional padding, because some clients omit it.
const ANY_PADDING: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The credentials and the address rules for requests to a registry.
#[derive(Clone, Debug)]
pub struct RegistryAccess {
    pub credentials: Credentials,
    /// The addresses that the registry, its token server and the targets of their redirects may have.
    pub rules: AddressRules,
}

impl RegistryAccess {
    #[must_use]
    pub const fn anonymous(rules: AddressRules) -> Self {
        Self { credentials: Credentials::Anonymous, rules }
    }

    /// Returns the rights of an admin, whose registry may have any address.
    #[must_use]
    pub const fn unrestricted(credentials: Credentials) -> Self {
        Self { credentials, rules: AddressRules::Any }
    }
}

/// The credentials for a registry.
#[derive(Clone, Debug, Default)]
pub enum Credentials {
    #[default]
    Anonymous,
    Basic {
        username: String,
        password: SecretBytes,
    },
    /// An identity token: an OAuth 2 refresh token for the registry's token server.
    Token(SecretBytes),
}

impl Credentials {
    /// Parses the `X-Registry-Auth` header of the Engine API. An empty header means anonymous
    /// access.
    pub fn from_header(header: &[u8]) -> Result<Self, CredentialsError> {
        if header.is_empty() {
            return Ok(Self::Anonymous);
        }
        let bytes = decode_header(header).map_err(|_| CredentialsError)?;
        let members: Map<String, Value> = serde_json::from_slice(&bytes).map_err(|_| CredentialsError)?;
        // Docker ignores the case of the keys.
        let members = members.into_iter().map(|(key, value)| (key.to_ascii_lowercase(), value));
        let auth: RegistryAuthHeader = serde_json::from_value(members.collect()).map_err(|_| CredentialsError)?;
        if let Some(token) = auth.identitytoken.filter(|token| !token.is_empty()) {
            return Ok(Self::Token(SecretBytes::new(token.into_bytes())));
        }
        let Some(username) = auth.username.filter(|name| !name.is_empty()) else { return Ok(Self::Anonymous) };
        Ok(Self::Basic { username, password: SecretBytes::new(auth.password.unwrap_or_default().into_bytes()) })
    }
}

/// The error for an invalid `X-Registry-Auth` header.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid X-Registry-Auth header: must be JSON with username and password, encoded as URL-safe base64")]
pub struct CredentialsError;

/// Decodes a header in URL-safe base64, with or without padding.
pub fn decode_header(header: &[u8]) -> Result<Vec<u8>, DecodeError> {
    ANY_PADDING.decode(header)
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct RegistryAuthHeader {
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn header_keys_are_case_insensitive() {
        let parse = |json: &str| Credentials::from_header(ANY_PADDING.encode(json).as_bytes()).unwrap();
        let basic = parse(r#"{"Username": "A", "PASSWORD": "B"}"#);
        assert_matches!(basic, Credentials::Basic { username, password } if username == "A" && password.expose() == b"B"
        );
        assert_matches!(parse(r#"{"IdentityToken": "t"}"#), Credentials::Token(_));
    }
}
