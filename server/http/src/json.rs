//! Parsing of JSON request bodies.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use skep_api_types::json::{ReadError, VALUES_MAX, from_value, has_too_many_values};
use skep_model::ServiceSpec;
use skep_model::container::SeccompOptions;
use skep_model::expansion::TemplateContext;
use skep_model::task::NetworkAttachmentConfig;

use super::ApiError;
use crate::predefined_networks::predefined_name;

/// A request body with the content type JSON, or without a content type.
#[derive(Debug)]
pub struct JsonBody {
    text: Bytes,
    parsed: Mutex<Option<ParsedBody>>,
}

/// The extension of a request whose body the check of access has already parsed.
#[derive(Clone, Debug)]
pub(crate) struct ParsedBody(pub(crate) Value);

impl std::ops::Deref for JsonBody {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.text
    }
}

/// A source of a JSON value.
pub trait JsonText {
    /// Returns the value. An empty text is the same as `{}`.
    fn to_value(&self) -> Result<Value, ApiError>;
}

impl JsonText for JsonBody {
    fn to_value(&self) -> Result<Value, ApiError> {
        let parsed = self.parsed.lock().take();
        parsed.map_or_else(|| parse_value(&self.text), |ParsedBody(value)| Ok(value))
    }
}

impl<T: AsRef<[u8]> + ?Sized> JsonText for T {
    fn to_value(&self) -> Result<Value, ApiError> {
        parse_value(self.as_ref())
    }
}

impl<S: Send + Sync> FromRequest<S> for JsonBody {
    type Rejection = Response;

    async fn from_request(mut request: Request, state: &S) -> Result<Self, Response> {
        let kind = require_json(request.headers());
        let parsed = Mutex::new(request.extensions_mut().remove());
        let bytes = Bytes::from_request(request, state)
            .await
            .map_err(|error| (error.status(), ApiError::bad_request(unreadable_body(&error))).into_response())?;
        match kind {
            Err(error) if !bytes.is_empty() => Err(error.into_response()),
            _ => Ok(Self { text: bytes, parsed }),
        }
    }
}

pub(crate) fn unreadable_body(cause: &dyn std::fmt::Display) -> String {
    format!("cannot read the request's body, which may have up to {} MiB: {cause}", super::BODY_LEN_MAX >> 20)
}

/// Returns an error if a request has another content type than JSON.
pub fn require_json(headers: &HeaderMap) -> Result<(), ApiError> {
    let kind = headers.get(header::CONTENT_TYPE).map(|kind| String::from_utf8_lossy(kind.as_bytes()));
    let is_json =
        |kind: &str| kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"));
    match kind {
        Some(kind) if !is_json(&kind) => {
            Err(ApiError::bad_request(format!("unsupported Content-Type header ({kind}): must be 'application/json'")))
        }
        _ => Ok(()),
    }
}

/// Parses a request body. An empty one is the same as `{}`.
pub fn parse<T: DeserializeOwned>(body: &(impl JsonText + ?Sized)) -> Result<T, ApiError> {
    convert(body.to_value()?)
}

pub(crate) fn convert<T: DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    from_value(value).map_err(|error| ApiError::bad_request(format!("invalid request: {error}")))
}

fn parse_value(body: &[u8]) -> Result<Value, ApiError> {
    if has_nul(body) {
        return Err(ApiError::bad_request(
            "the request contains a NUL character, which is not allowed in names, paths and arguments",
        ));
    }
    if has_too_many_values(body) {
        return Err(ApiError::bad_request(format!("the request has more than {VALUES_MAX} JSON values")));
    }
    let mut values = serde_json::Deserializer::from_slice(if body.is_empty() { b"{}" } else { body });
    let value = Value::deserialize(&mut values)
        .map_err(|error| ApiError::bad_request(format!("invalid JSON in the request's body: {error}")))?;
    values.end().map(|()| value).map_err(|_| ApiError::bad_request(ReadError::Trailing))
}

/// Returns whether a JSON text contains a NUL character, which can only be written as `\u0000`.
fn has_nul(text: &[u8]) -> bool {
    let mut rest = text;
    while let Some(backslash) = rest.iter().position(|&byte| byte == b'\\') {
        rest = &rest[backslash + 1..];
        if rest.starts_with(b"u0000") {
            return true;
        }
        // The next character belongs to the escape sequence, and may also be a backslash.
        rest = rest.get(1..).unwrap_or_default();
    }
    false
}

/// The parts of a service's spec that are not in [`ServiceSpec`].
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OtherSettings {
    /// Old clients specify the networks here instead of in the task template.
    networks: Vec<NetworkAttachmentConfig>,
    task_template: OtherTaskSettings,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OtherTaskSettings {
    plugin_spec: Option<IgnoredAny>,
    network_attachment_spec: Option<IgnoredAny>,
    container_spec: OtherContainerSettings,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OtherContainerSettings {
    privileges: OtherPrivileges,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OtherPrivileges {
    credential_spec: Option<IgnoredAny>,
}

/// Parses and validates a service's spec.
pub fn parse_service(body: &(impl JsonText + ?Sized)) -> Result<ServiceSpec, ApiError> {
    convert_service(body.to_value()?)
}

fn convert_service(value: Value) -> Result<ServiceSpec, ApiError> {
    let OtherSettings { networks, task_template: others } = convert(value.clone())?;
    for (setting, what) in [
        (others.plugin_spec, "a plugin as a service"),
        (others.network_attachment_spec, "an attachment as a service"),
        (others.container_spec.privileges.credential_spec, "a credential spec"),
    ] {
        if setting.is_some() {
            return Err(ApiError::unsupported(format!("{what} is not supported yet")));
        }
    }
    let mut spec: ServiceSpec = convert(value)?;
    let template = Arc::make_mut(&mut spec.task_template);
    if template.networks.is_empty() {
        template.networks = networks;
    }
    normalize_service(&mut spec)?;
    refuse_sealed(&serde_json::to_vec(&spec).map_err(ApiError::internal)?, "service")?;
    Ok(spec)
}

/// Fails if `data` has a sealed value. Outside of a deployment, a container would get the encrypted text.
pub fn refuse_sealed(data: &[u8], kind: &str) -> Result<(), ApiError> {
    if skep_sealed::is_in(data) {
        return Err(ApiError::bad_request(format!(
            "the {kind} has a sealed value, which only a deployment opens: run 'skep up', or pass the plain value"
        )));
    }
    Ok(())
}

/// Gives settings with several spellings a single one, and checks templates and the seccomp profile.
pub fn normalize_service(spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let template = Arc::make_mut(&mut spec.task_template);
    for network in &mut template.networks {
        if let Some(name) = predefined_name(&network.target) {
            name.clone_into(&mut network.target);
        }
    }
    // Store the default runtime as an empty string. Otherwise, an update that only names the
    // default explicitly would change the spec and replace all tasks.
    match template.runtime.as_str() {
        "" | "container" => template.runtime.clear(),
        other => return Err(ApiError::unsupported(format!("unsupported runtime type: {other:?}"))),
    }
    check_seccomp_profile(spec).map_err(ApiError::bad_request)?;
    let sample = TemplateContext::sample(&spec.name, &spec.labels);
    spec.task_template.container.expanded(&sample).map_err(ApiError::bad_request)?;
    Ok(())
}

/// Returns an error if the spec has an invalid seccomp profile.
fn check_seccomp_profile(spec: &ServiceSpec) -> Result<(), String> {
    let privileges = spec.task_template.container.privileges.as_ref();
    let custom = privileges.and_then(|privileges| privileges.seccomp.as_ref()).map(SeccompOptions::custom);
    let Some(profile) = custom.transpose()?.flatten() else { return Ok(()) };
    skep_engine::seccomp_profile(&profile).map(drop).map_err(|error| format!("cannot use the seccomp profile: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(json: &str, want: Result<(), &str>) {
        match (parse_service(json.as_bytes()).map(drop), want) {
            (Ok(()), Ok(())) => {}
            (Err(error), Err(part)) => {
                assert!(format!("{error:?}").contains(part), "{error:?} should contain {part}");
                assert_eq!(error.into_response().status(), axum::http::StatusCode::NOT_IMPLEMENTED);
            }
            (got, want) => panic!("{got:?} instead of {want:?}"),
        }
    }

    #[test]
    fn networks_are_read_from_both_places() {
        let read = |json: &str| {
            let spec = parse_service(json.as_bytes()).unwrap();
            spec.task_template.networks.iter().map(|wanted| wanted.target.clone()).collect::<Vec<_>>()
        };
        assert_eq!(read(r#"{"TaskTemplate":{"Networks":[{"Target":"n"}]}}"#), ["n"]);
        assert_eq!(read(r#"{"Networks":[{"Target":"old"}]}"#), ["old"]);
        assert_eq!(read(r#"{"Networks":[{"Target":"a"}],"TaskTemplate":{"Networks":[{"Target":"b"}]}}"#), ["b"]);
    }

    #[test]
    fn bodies_of_the_wrong_type_are_rejected() {
        for body in ["1", "[]", r#"{"TaskTemplate":1}"#, r#"{"Networks":[],"TaskTemplate":1}"#] {
            assert!(parse_service(body.as_bytes()).is_err(), "{body}");
        }
    }

    #[test]
    fn number_of_values_is_limited_but_text_is_not_counted() {
        let list = format!("[{}0]", "0,".repeat(VALUES_MAX));
        let error = parse::<IgnoredAny>(list.as_bytes()).unwrap_err();
        assert!(format!("{error:?}").contains("more than 500000 JSON values"), "{error:?}");
        parse::<IgnoredAny>(format!(r#"["\\", "\"{list}"]"#).as_bytes()).unwrap();
    }

    #[test]
    fn nul_characters_are_rejected_everywhere() {
        for body in [r#"{"Name":"a\u0000"}"#, r#"{"Labels":{"\u0000":"b"}}"#, r#"{"a":[["\\\u0000"]]}"#] {
            let error = parse::<IgnoredAny>(body.as_bytes()).unwrap_err();
            assert!(format!("{error:?}").contains("NUL"), "{error:?}");
        }
        parse::<IgnoredAny>(br#"{"Name":"\\u0000"}"#).unwrap();
    }

    #[test]
    fn service_mode_is_accepted_in_any_case() {
        let spec = parse_service(br#"{"Mode":{"replicated":{"Replicas":2}}}"#).unwrap();
        assert_eq!(spec.mode, skep_model::ServiceMode::Replicated { replicas: 2 });
        let job = parse_service(br#"{"Mode":{"globaljob":{}}}"#).unwrap();
        assert_eq!(job.mode, skep_model::ServiceMode::GlobalJob);
    }

    #[test]
    fn nulls_are_ignored_and_unsupported_fields_rejected() {
        check(r#"{"Name":"a","Labels":null,"TaskTemplate":{"ContainerSpec":{"Image":"i","Env":null}}}"#, Ok(()));
        check(r#"{"TaskTemplate":{"PluginSpec":{}}}"#, Err("a plugin as a service"));
        check(r#"{"TaskTemplate":{"Runtime":"container"}}"#, Ok(()));
        check(r#"{"TaskTemplate":{"Runtime":"runsc"}}"#, Err("unsupported runtime type"));
    }
}
