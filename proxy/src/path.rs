//! Interprets the paths of requests.
//!
//! The normalized path chooses the route. The application gets the original path, because signatures
//! and embedded URLs depend on each byte, unless it could then read it as a path that is restricted.

use std::borrow::Cow;

use skep_model::route::Route;

/// How often an application, or a chain of them, is assumed to decode a path.
const DECODINGS_MAX: usize = 3;
/// Longer paths are invalid, as in nginx and Apache. The query does not count.
const LEN_MAX: usize = 8192;

/// Decodes unreserved characters, merges slashes and resolves dot segments (RFC 3986, section 6.2.2).
/// Returns `None` if the path is invalid.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, str>> {
    let rest = path.strip_prefix('/').filter(|_| path.len() <= LEN_MAX)?;
    let is_suspect = |pair: &[u8]| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%']);
    if !path.as_bytes().windows(2).any(is_suspect) {
        return Some(Cow::Borrowed(path));
    }
    let decoded = decode_unreserved(rest)?;
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("" | "." | "..")) {
        segments.push("");
    }
    Some(Cow::Owned(format!("/{}", segments.join("/"))))
}

/// Returns the path that the application gets. `route` is the one that `normalized` has chosen, and
/// `neighbours` are the other routes of its host.
///
/// Returns `None` if neither path is safe. The normalized one can still hide a `..` that only some
/// applications resolve, as in `/a/..%2fb` and `/a/..;/b`.
pub(crate) fn forwarded<'a, 'r>(
    original: &'a str,
    normalized: &'a str,
    route: &Route,
    mut neighbours: impl Iterator<Item = &'r Route>,
) -> Option<&'a str> {
    // An authentication service has its own rules for paths, and must read them as the application does.
    let has_unknown_rules = route.forward_auth.is_some();
    let mut is_whole_host_equal = None;
    let mut is_safe = |path: &str| match reach(path) {
        Reach::Downwards => true,
        Reach::Anywhere => *is_whole_host_equal.get_or_insert_with(|| {
            route.path.is_empty() && !has_unknown_rules && !neighbours.any(Route::is_restricted)
        }),
        Reach::AboveRoot => false,
    };
    if !has_unknown_rules && is_below(original, &route.path) && is_safe(original) {
        return Some(original);
    }
    is_safe(normalized).then_some(normalized)
}

/// The places to which a path can lead, depending on how an application reads it.
enum Reach {
    /// Each segment stays below the previous one.
    Downwards,
    /// The path has a `..`. Or it starts with two slashes, after which URL parsers expect a host name.
    Anywhere,
    /// The path has more `..` than directories. Only attacks need that, and nginx refuses it, too.
    AboveRoot,
}

fn reach(path: &str) -> Reach {
    let mut reach = if path.starts_with("//") || path.starts_with("/\\") { Reach::Anywhere } else { Reach::Downwards };
    if !path.contains('%') && !path.contains("..") {
        return reach;
    }
    for segments in lenient_readings(path) {
        let mut depth = 0_usize;
        for segment in segments {
            if segment != b".." {
                depth += 1;
            } else if depth == 0 {
                return Reach::AboveRoot;
            } else {
                depth -= 1;
                reach = Reach::Anywhere;
            }
        }
    }
    reach
}

fn decode_unreserved(path: &str) -> Option<String> {
    let mut parts = path.split('%');
    let mut decoded = parts.next()?.to_owned();
    for part in parts {
        let byte = hex_byte(part.as_bytes()).filter(|&byte| byte != 0)?;
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            decoded.push(char::from(byte));
            decoded.push_str(&part[2..]);
        } else {
            decoded.push('%');
            decoded.push_str(part);
        }
    }
    Some(decoded)
}

/// Returns the value of the two hexadecimal digits at the start of `text`.
fn hex_byte(text: &[u8]) -> Option<u8> {
    let digit = |index: usize| char::from(*text.get(index)?).to_digit(16);
    u8::try_from(digit(0)? * 16 + digit(1)?).ok()
}

/// Returns whether `path` is `prefix` or lies below it.
pub(crate) fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns whether some application could read a normalized path as one below `prefix`. For example,
/// Express ignores case, Tomcat removes `;parameters`, and WSGI servers decode `%2f`.
pub(crate) fn may_be_read_as_below(path: &str, prefix: &str) -> bool {
    if !path.bytes().any(|byte| b"%;\\".contains(&byte)) {
        let start = path.get(..prefix.len()).filter(|start| start.eq_ignore_ascii_case(prefix));
        return start.is_some_and(|start| is_below(path, start));
    }
    lenient_readings(path).iter().any(|segments| {
        let mut segments = segments.iter();
        let is_next = |name: &str| segments.next().is_some_and(|next| next.eq_ignore_ascii_case(name.as_bytes()));
        prefix.split('/').skip(1).all(is_next)
    })
}

/// Returns the segments that lenient applications find in a path. They differ in how often they
/// decode it before they remove parameters.
fn lenient_readings(path: &str) -> Vec<Vec<Vec<u8>>> {
    let mut readings = Vec::new();
    let mut path = path.as_bytes().to_vec();
    for _ in 0..=DECODINGS_MAX {
        for separators in [&b"/"[..], b"/\\"] {
            let stripped = segments(&path, separators).join(&b'/');
            let decoded = (0..DECODINGS_MAX).fold(stripped, |path, _| decode_all(&path));
            readings.push(segments(&decoded, b"/\\"));
        }
        let decoded = decode_all(&path);
        if decoded == path {
            break;
        }
        path = decoded;
    }
    readings
}

/// Splits a path, and removes parameters, white space and the segments that have no effect.
fn segments(path: &[u8], separators: &[u8]) -> Vec<Vec<u8>> {
    let segments = path.split(|byte| separators.contains(byte));
    let names = segments.filter_map(|segment| segment.split(|byte| b";?#\0".contains(byte)).next());
    names.map(<[u8]>::trim_ascii).filter(|name| !matches!(name, [] | [b'.'])).map(<[u8]>::to_vec).collect()
}

fn decode_all(mut path: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(path.len());
    while let Some((&first, rest)) = path.split_first() {
        let escaped = if first == b'%' { hex_byte(rest) } else { None };
        decoded.push(escaped.unwrap_or(first));
        path = if escaped.is_some() { &rest[2..] } else { rest };
    }
    decoded
}

#[cfg(test)]
mod tests {
    use skep_model::route::ForwardAuth;

    use super::*;

    #[test]
    fn paths_are_normalized_or_refused() {
        for (path, expected) in [
            ("/", Some("/")),
            ("/a/b.c/", Some("/a/b.c/")),
            ("//a///b//", Some("/a/b/")),
            ("/a/./b/../c", Some("/a/c")),
            ("/a/b/..", Some("/a/")),
            ("/../..", Some("/")),
            ("/.well-known/a..b", Some("/.well-known/a..b")),
            ("/%61dmin/%7Eann", Some("/admin/~ann")),
            ("/a/%2e%2E/b", Some("/b")),
            ("/group%2Fproject/a%20b/100%25", Some("/group%2Fproject/a%20b/100%25")),
            ("/a%00", None),
            ("/%%32%65", None),
            ("/a%", None),
            ("*", None),
        ] {
            assert_eq!(normalize(path).as_deref(), expected, "{path}");
        }
    }

    /// Returns the path that the application gets from `route`, on a host that also has `neighbour`.
    fn forward(path: &str, route: &Route, neighbour: Option<&Route>) -> Option<String> {
        forwarded(path, &normalize(path).unwrap(), route, neighbour.into_iter()).map(str::to_owned)
    }

    #[test]
    fn original_path_is_forwarded_unless_it_could_get_around_a_restriction() {
        let (root, api) = (Route::at("a.test"), Route::at("a.test/api"));
        let admin = Route { allow: vec!["10.0.0.0/8".parse().unwrap()], ..Route::at("a.test/admin") };
        let checked = Route { forward_auth: Some(ForwardAuth::default()), ..root.clone() };
        for (path, route, neighbour, expected) in [
            ("/resize/https://b.test/%7Ec.png", &root, Some(&admin), "/resize/https://b.test/%7Ec.png"),
            ("/api//a/./b", &api, Some(&admin), "/api//a/./b"),
            ("/admin//a", &admin, Some(&root), "/admin//a"),
            ("//a/../b", &root, Some(&api), "//a/../b"),
            ("/admin/../b", &root, Some(&admin), "/b"),
            ("//host/admin", &root, Some(&admin), "/host/admin"),
            ("/secret/../api/a", &api, None, "/api/a"),
            ("/api/../secret/%2e%2e/api", &api, None, "/api"),
            ("//%61pi/a", &api, None, "/api/a"),
            ("/a/../../b", &root, None, "/b"),
            ("/a//b", &checked, None, "/a/b"),
        ] {
            assert_eq!(forward(path, route, neighbour).as_deref(), Some(expected), "{path}");
        }
        for hidden in ["/..%2fb", "/..%5Cb", "/..\\b", "/..;x/b", ";x%2f..%2fb", "/%252e%252e/b"] {
            let path = format!("/api/a{hidden}");
            assert_eq!(forward(&path, &root, None).as_ref(), Some(&path));
            for (route, neighbour) in [(&root, Some(&admin)), (&api, None), (&checked, None)] {
                assert_eq!(forward(&path, route, neighbour), None, "{path}");
            }
        }
        assert_eq!(forward("/a/..%2f..%2fb", &root, None), None);
        assert_eq!(forward("/\\host/admin", &root, Some(&admin)), None);
    }

    #[test]
    fn other_spellings_of_a_prefix_are_recognized() {
        for path in ["/A/b", "/a%2fb", "/a%252Fb/c", "/a\\b", "/a;x/b;y", "/;/a/b", "/a;x%2fy/b", "/a/b%20", "/a/.;/b"]
        {
            assert!(may_be_read_as_below(path, "/a/b"), "{path}");
        }
        for path in ["/a", "/a/bc", "/a/b%20c", "/c/a%2fb", "/a/é"] {
            assert!(!may_be_read_as_below(path, "/a/b"), "{path}");
        }
    }
}
