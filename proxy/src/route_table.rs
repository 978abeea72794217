//! Finds the route for a host and a path.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::HashMap;

use skep_model::route::Route;

use crate::path;

/// The routes of all hosts.
pub(crate) struct RouteTable<T> {
    /// The routes by host, with the longest path first. The key of `*.example.com` is `.example.com`.
    hosts: HashMap<String, Vec<T>>,
}

/// The result of [`RouteTable::find`].
pub(crate) enum Match<'a, T> {
    Route(&'a T),
    /// The application could mistake the path for another route that restricts access.
    Ambiguous,
    None,
}

impl<T: AsRef<Route>> RouteTable<T> {
    pub(crate) fn new(routes: impl IntoIterator<Item = T>) -> Self {
        let mut hosts: HashMap<String, Vec<T>> = HashMap::new();
        for route in routes {
            hosts.entry(route.as_ref().host.trim_start_matches('*').to_owned()).or_default().push(route);
        }
        for routes in hosts.values_mut() {
            routes.sort_by_key(|route| Reverse(route.as_ref().path.len()));
        }
        Self { hosts }
    }

    /// Returns all routes, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.hosts.values().flatten()
    }

    /// Returns the routes for a host in the order of precedence: its own, and then its wildcard's.
    pub(crate) fn of_host<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a T> {
        let wildcard = host.find('.').map(|dot| &host[dot..]);
        let keys = [Some(host), wildcard].into_iter().flatten().filter(move |_| !host.starts_with('.'));
        keys.filter_map(|key| self.hosts.get(key)).flatten()
    }

    /// Returns the route for a host name in lower case and a normalized path.
    pub(crate) fn find(&self, host: &str, path: &str) -> Match<'_, T> {
        for candidate in self.of_host(host) {
            let route = candidate.as_ref();
            if path::is_below(path, &route.path) || route.plain_prefix && path.starts_with(&route.path) {
                return Match::Route(candidate);
            }
            if route.is_restricted() && path::may_be_read_as_below(path, &route.path) {
                return Match::Ambiguous;
            }
        }
        Match::None
    }
}

/// Returns the name in a `Host` header: in lower case, without the port and the final dot. Returns
/// `None` if the header is invalid.
pub(crate) fn host_name(authority: &str) -> Option<Cow<'_, str>> {
    let name = match authority.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) | None => authority,
    };
    let name = name.trim_suffix('.');
    let is_valid = match name.strip_circumfix('[', ']') {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    };
    let has_upper_case = name.bytes().any(|byte| byte.is_ascii_uppercase());
    is_valid.then(|| if has_upper_case { Cow::Owned(name.to_ascii_lowercase()) } else { Cow::Borrowed(name) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_host_and_longest_path_win() {
        let open = ["a.test", "a.test/api", "a.test/admin/public", "*.test", "b.test/only"].map(Route::at);
        let restricted = Route { allow: vec!["10.0.0.0/8".parse().unwrap()], ..Route::at("a.test/admin") };
        let table = RouteTable::new(open.into_iter().chain([restricted]).map(Box::new));
        for (host, path, expected) in [
            ("a.test", "/", "a.test"),
            ("a.test", "/api", "a.test/api"),
            ("a.test", "/api/users", "a.test/api"),
            ("a.test", "/apiary", "a.test"),
            ("a.test", "/API", "a.test"),
            ("a.test", "/admin/A%2fb", "a.test/admin"),
            ("a.test", "/admin/public/a", "a.test/admin/public"),
            ("a.test", "/Admin", "ambiguous"),
            ("a.test", "/admin%2fpublic", "ambiguous"),
            ("b.test", "/only", "b.test/only"),
            ("b.test", "/other", "*.test"),
            ("c.test", "/", "*.test"),
            ("x.c.test", "/", "none"),
            (".test", "/", "none"),
            ("test", "/", "none"),
        ] {
            let found = match table.find(host, path) {
                Match::Route(route) => route.address(),
                Match::Ambiguous => "ambiguous".into(),
                Match::None => "none".into(),
            };
            assert_eq!(found, expected, "{host}{path}");
        }
    }

    #[test]
    fn host_header_is_reduced_to_its_name() {
        for (header, expected) in [
            ("Shop.Test.:443", Some("shop.test")),
            ("[::1]:80", Some("[::1]")),
            ("[::1]", Some("[::1]")),
            ("a.test:80@evil.test", None),
            ("a.test:evil", None),
            ("a.test/x", None),
            ("*.test", None),
            ("", None),
        ] {
            assert_eq!(host_name(header).as_deref(), expected, "{header}");
        }
    }
}
