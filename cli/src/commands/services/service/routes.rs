//! The options `--route` and `--route-rm`.

use anyhow::Context as _;
use skep_compose::routes::DEFAULT_STICKY_COOKIE;
use skep_model::ServiceSpec;
use skep_model::route::{Route, RouteSecret};
use skep_model::units::{ByteSize, Nanos};

use crate::commands::values::{duration, key_and_value, pairs, size};

/// Adds routes. Refuses to replace one, because that could remove its password by accident.
pub(super) fn add(spec: &mut ServiceSpec, texts: &[String]) -> anyhow::Result<()> {
    for text in texts {
        let route = parse(text)?;
        let address = route.address();
        anyhow::ensure!(
            spec.routes.iter().all(|known| known.address() != address),
            "the service already has the route {address}: to replace it, also use --route-rm {address}"
        );
        spec.routes.push(route);
    }
    Ok(())
}

/// Returns whether `text` is the address of a route. As in `--route`, an address can have a port.
pub(super) fn is_named(route: &Route, text: &str) -> bool {
    [Route::at(text).address(), text.parse::<Route>().unwrap_or_default().address()].contains(&route.address())
}

/// Parses `HOST[/PATH]:PORT`, or options such as `host=shop.example.com,port=8000,compress`.
pub(crate) fn parse(text: &str) -> anyhow::Result<Route> {
    let Some((_, host)) = pairs(text).find(|(key, _)| *key == "host") else {
        return text.parse().map_err(anyhow::Error::msg);
    };
    let mut route = Route::at(host);
    for (key, value) in pairs(text) {
        set_option(&mut route, key, value).with_context(|| format!("invalid option {key:?} of route {host}"))?;
    }
    route.validate().map_err(anyhow::Error::msg)?;
    Ok(route)
}

fn set_option(route: &mut Route, key: &str, value: &str) -> anyhow::Result<()> {
    let secret = || Some(RouteSecret { name: value.to_owned(), id: None });
    match key {
        "host" => {}
        "path" => value.trim_end_matches('/').clone_into(&mut route.path),
        "port" => route.port = value.parse()?,
        "container-https" => route.container_https = value.parse()?,
        "redirect" => value.clone_into(&mut route.redirect),
        "strip-prefix" => route.strip_prefix = value.parse()?,
        "plain-prefix" => route.plain_prefix = value.parse()?,
        "basic-auth" => route.basic_auth = secret(),
        "forward-auth-service" => value.clone_into(&mut route.forward_auth.get_or_insert_default().service),
        "forward-auth-port" => route.forward_auth.get_or_insert_default().port = value.parse()?,
        "forward-auth-path" => value.clone_into(&mut route.forward_auth.get_or_insert_default().path),
        "forward-auth-header" => route.forward_auth.get_or_insert_default().headers.push(value.to_owned()),
        "allow" => route.allow.push(value.parse().map_err(|error: String| anyhow::anyhow!(error))?),
        "rate-limit" => route.rate_limit = Some(value.parse().map_err(|error: String| anyhow::anyhow!(error))?),
        "concurrency-limit" => route.concurrency_limit = Some(value.parse()?),
        "request-header" => route.request_headers.extend([key_and_value(value)]),
        "response-header" => route.response_headers.extend([key_and_value(value)]),
        "max-body" => route.max_body = Some(ByteSize(size(value)?)).filter(|size| !size.is_zero()),
        "response-timeout" => route.response_timeout = Some(Nanos(duration(value)?)),
        "idle-timeout" => route.idle_timeout = Some(Nanos(duration(value)?)),
        "drain-timeout" => route.drain_timeout = Some(Nanos(duration(value)?)),
        "sticky" => match value {
            "true" => DEFAULT_STICKY_COOKIE.clone_into(&mut route.sticky_cookie),
            "false" => route.sticky_cookie.clear(),
            name => name.clone_into(&mut route.sticky_cookie),
        },
        "compress" => route.compress = value.parse()?,
        "http-only" => route.http_only = value.parse()?,
        "certificate" => route.certificate = secret(),
        _ => anyhow::bail!("there is no such option"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_is_only_replaced_after_its_removal() {
        let mut spec = ServiceSpec::default();
        add(&mut spec, &["host=A.test,path=/b/,port=80,basic-auth=users,compress".into()]).unwrap();
        assert!(spec.routes[0].compress && spec.routes[0].basic_auth.is_some());
        assert!(add(&mut spec, &["a.test/b:81".into()]).unwrap_err().to_string().contains("--route-rm a.test/b"));
        assert!(add(&mut spec, &["host=c.test,port=80,basic_auth=users".into()]).is_err());
        assert!(!is_named(&spec.routes[0], "a.test"));
        assert!(is_named(&spec.routes[0], "a.test/b:80"));
    }
}
