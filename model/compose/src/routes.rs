//! Converts `x-routes`, the host names and paths under which the cluster serves a service.

use skep_model::route::{AddressRange, ForwardAuth, RequestRate, Route, RouteSecret};

use crate::document::{YamlField, YamlMapReader};
use crate::scope::ComposeContext;

/// The name of the cookie for `sticky: true`.
pub const DEFAULT_STICKY_COOKIE: &str = "skep_task";
/// The keys of a route that name a secret.
const SECRET_KEYS: [&str; 2] = ["basic_auth", "certificate"];

/// Reads `x-routes`. Each entry is `HOST[/PATH]:PORT`, or a map.
pub(crate) fn read(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<Vec<Route>> {
    let route = |field: &YamlField<'_>| match field.node.map() {
        Some(_) => long_form(scope, field),
        None => field.text()?.parse().map_err(|error: String| field.error_here(error)),
    };
    keys.items("x-routes")?.iter().map(route).collect()
}

/// Returns the keys of the top-level secrets that the routes of a service refer to.
pub(crate) fn secret_keys(service: &YamlField<'_>) -> Vec<String> {
    let routes = service.keys().and_then(|mut keys| keys.items("x-routes")).unwrap_or_default();
    let maps = routes.iter().filter_map(|route| route.keys().ok());
    maps.flat_map(|mut keys| SECRET_KEYS.map(|key| keys.text(key).ok().flatten())).flatten().collect()
}

fn long_form(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<Route> {
    let mut keys = field.keys()?;
    let host = keys.text("host")?.unwrap_or_default();
    let path = keys.text("path")?.unwrap_or_default();
    let route = Route {
        port: keys.number("port")?.unwrap_or_default(),
        container_https: keys.flag("container_https")?,
        redirect: keys.text("redirect")?.unwrap_or_default(),
        strip_prefix: keys.flag("strip_prefix")?,
        plain_prefix: keys.flag("plain_prefix")?,
        basic_auth: keys.take("basic_auth").map(|field| secret(scope, &field)).transpose()?,
        forward_auth: keys.take("forward_auth").map(|field| forward_auth(scope, &field)).transpose()?,
        allow: keys.take("allow").map(|field| address_ranges(&field)).transpose()?.unwrap_or_default(),
        rate_limit: keys.take("rate_limit").map(|field| request_rate(&field)).transpose()?,
        concurrency_limit: keys.number("concurrency_limit")?,
        request_headers: keys.labels("request_headers")?,
        response_headers: keys.labels("response_headers")?,
        max_body: keys.bytes("max_body")?.filter(|size| !size.is_zero()),
        response_timeout: keys.duration("response_timeout")?,
        idle_timeout: keys.duration("idle_timeout")?,
        drain_timeout: keys.duration("drain_timeout")?,
        sticky_cookie: keys.take("sticky").map(|field| sticky_cookie(&field)).transpose()?.unwrap_or_default(),
        compress: keys.flag("compress")?,
        http_only: keys.flag("http_only")?,
        certificate: keys.take("certificate").map(|field| secret(scope, &field)).transpose()?,
        ..Route::at(&format!("{host}{path}"))
    };
    keys.finish()?;
    if host.is_empty() {
        return Err(field.error_here("host is missing"));
    }
    if host.contains('/') || !(path.is_empty() || path.starts_with('/')) {
        return Err(field.error_here("host must only be a name, and path must start with /"));
    }
    route.validate().map_err(|error| field.error_here(error))?;
    Ok(route)
}

fn address_ranges(field: &YamlField<'_>) -> anyhow::Result<Vec<AddressRange>> {
    field.texts()?.iter().map(|text| text.parse().map_err(|error: String| field.error_here(error))).collect()
}

fn request_rate(field: &YamlField<'_>) -> anyhow::Result<RequestRate> {
    field.text()?.parse().map_err(|error: String| field.error_here(error))
}

/// Resolves the key of a top-level secret. An empty key is an error, so that an unset variable does
/// not remove a password.
fn secret(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<RouteSecret> {
    let key = field.text()?;
    let undefined = || field.error_here(format_args!("undefined secret {key:?}: add it to the top level of the file"));
    Ok(RouteSecret { name: scope.secrets.get(&key).ok_or_else(undefined)?.clone(), id: None })
}

fn forward_auth(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<ForwardAuth> {
    let mut keys = field.keys()?;
    let service = keys.text("service")?;
    let port = keys.number("port")?;
    let path = keys.text("path")?.unwrap_or_default();
    let headers = keys.texts("headers")?;
    keys.finish()?;
    let (service, port) = service.zip(port).ok_or_else(|| field.error_here("service and port are required"))?;
    let service = if scope.services.contains_key(service.as_str()) { scope.service_name(&service) } else { service };
    Ok(ForwardAuth { service, port, path, headers })
}

/// Reads `sticky`: true, false, or the name of the cookie.
fn sticky_cookie(field: &YamlField<'_>) -> anyhow::Result<String> {
    match field.flag() {
        Ok(true) => Ok(DEFAULT_STICKY_COOKIE.to_owned()),
        Ok(false) => Ok(String::new()),
        Err(_) => field.text(),
    }
}
