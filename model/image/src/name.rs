//! The names of images, in their full and their short form.

use std::sync::LazyLock;

use oci_spec::distribution::Reference;
use regex::Regex;

use crate::platform::Platform;

/// The built-in image's name.
pub const WHOAMI: &str = "skep/whoami:latest";

/// Maximum length of a repository's path, in bytes.
const PATH_LEN_MAX: usize = 255;
const TAG_LEN_MAX: usize = 128;

/// Splits a name into registry, repository, tag and digest, with Docker's defaults. Returns `None` for an
/// invalid name. The grammar is that of the `distribution` project, which Docker uses.
///
/// `Reference::from_str` also accepts tags that are not ASCII, and its Unicode pattern is slow to compile.
/// Every command that names an image would wait for that.
#[must_use]
pub fn parse(name: &str) -> Option<Reference> {
    static GRAMMAR: LazyLock<Regex> = LazyLock::new(|| {
        let label = "[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?";
        let word = "[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*";
        let name = format!(r"(?:{label}(?:\.{label})*(?::[0-9]+)?/)?{word}(?:/{word})*");
        Regex::new(&format!(r"(?-u)^({name})(?::(\w[\w.-]*))?(?:@(sha(?:256|384|512):[[:xdigit:]]+))?$"))
            .expect("the pattern is valid")
    });
    let found = GRAMMAR.captures(name)?;
    let [tag, digest] = [2, 3].map(|group| found.get(group).map(|it| it.as_str().to_owned()));
    let (registry, path) = match found[1].split_once('/') {
        Some(("index.docker.io", path)) => ("docker.io", path),
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (host, path),
        _ => ("docker.io", &found[1]),
    };
    let path = if registry == "docker.io" && !path.contains('/') { format!("library/{path}") } else { path.to_owned() };
    let is_complete =
        |digest: &String| digest.split_once(':').is_some_and(|(it, hex)| it == format!("sha{}", hex.len() * 4));
    if path.len() > PATH_LEN_MAX
        || tag.as_ref().is_some_and(|tag| tag.len() > TAG_LEN_MAX)
        || !digest.iter().all(is_complete)
    {
        return None;
    }
    Some(match (tag, digest) {
        (tag, None) => Reference::with_tag(registry.to_owned(), path, tag.unwrap_or_else(|| "latest".to_owned())),
        (None, Some(digest)) => Reference::with_digest(registry.to_owned(), path, digest),
        (Some(tag), Some(digest)) => Reference::with_tag_and_digest(registry.to_owned(), path, tag, digest),
    })
}

/// Returns the full name with a tag: `app` becomes `docker.io/library/app:latest`. Returns `None`
/// for an invalid name.
#[must_use]
pub fn normalize(name: &str) -> Option<String> {
    let reference = parse(name)?;
    let tag = reference.tag().unwrap_or("latest");
    let full = format!("{}/{}:{tag}", reference.registry(), reference.repository());
    // Parse the full name again to reject names such as `A/app`. The first parse accepts `A` as a
    // host name. In the full name, `A` is part of the repository, which must be lower case.
    parse(&full).is_some().then_some(full)
}

/// The reason why a name cannot be given to an image.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TagError {
    #[error("invalid reference format: {0:?} is not an image name")]
    Invalid(String),
    #[error("refusing to create an ambiguous tag using digest algorithm as name: choose another")]
    Ambiguous,
}

/// Like [`normalize`], for a name that is about to be given to an image. Rejects names that contain
/// a digest or look like one.
pub fn normalize_new_tag(name: &str) -> Result<String, TagError> {
    let full = normalize(name).filter(|_| !name.contains('@')).ok_or_else(|| TagError::Invalid(name.to_owned()))?;
    if familiar(&full).starts_with("sha256:") {
        return Err(TagError::Ambiguous);
    }
    Ok(full)
}

/// Returns the short form of an image id or digest: 12 hex digits.
pub fn short_id(id: &str) -> &str {
    let hex = id.trim_prefix("sha256:");
    &hex[..hex.len().min(12)]
}

/// Returns the package URL (purl) of an image, for provenance attestations.
pub fn package_url(name: &str, platform: &Platform) -> String {
    let full = normalize(name).unwrap_or_else(|| name.to_owned());
    let (repository, tag) = familiar(&full).rsplit_once(':').unwrap_or((name, "latest"));
    let platform = platform.to_string().replace('/', "%2F");
    format!("pkg:docker/{}@{tag}?platform={platform}", repository.replace(':', "%3A"))
}

/// Returns the short form of a name that users are familiar with: without `docker.io/library/`.
/// Keeps `docker.io/` or `library/` if the shorter name would refer to a different image.
#[must_use]
pub fn familiar(name: &str) -> &str {
    let path = name.trim_prefix("docker.io/");
    match path.split_once('/') {
        Some(("library", rest)) if !rest.contains('/') => rest,
        Some((first, _)) if first.contains('.') || first == "localhost" => name,
        _ => path,
    }
}

/// Returns the repository of an image within its registry, such as `library/app`: without registry,
/// tag and digest.
#[must_use]
pub fn repository_path(name: &str) -> Option<String> {
    Some(parse(name)?.repository().to_owned())
}

/// Returns the full name without tag: `app:1` becomes `docker.io/library/app`.
pub fn repository(name: &str) -> String {
    match parse(name) {
        Some(reference) => format!("{}/{}", reference.registry(), reference.repository()),
        None => name.to_owned(),
    }
}

/// Returns the full name with its digest: `app:1@sha256:…` becomes
/// `docker.io/library/app@sha256:…`. Returns `None` for a name without a digest.
pub fn name_with_digest(name: &str) -> Option<String> {
    let (bare, digest) = name.split_once('@')?;
    Some(format!("{}@{digest}", repository(bare)))
}

/// Returns the host of a registry as the names of its images have it. `address` is a host, a URL, or empty for Docker Hub.
#[must_use]
pub fn registry_host(address: &str) -> &str {
    let bare = address.trim_start_matches("https://").trim_start_matches("http://");
    let host = bare.split('/').next().unwrap_or(bare);
    if matches!(host, "" | "index.docker.io" | "registry-1.docker.io") { "docker.io" } else { host }
}

/// Returns whether `name` refers to the built-in image, which no registry has.
#[must_use]
pub fn is_builtin(name: &str) -> bool {
    !name.contains('@') && normalize(name).is_some_and(|name| Some(name) == normalize(WHOAMI))
}

/// Adds the tag `latest` to an image name without tag and digest.
#[must_use]
pub fn with_default_tag(image: &str) -> String {
    let name = image.rsplit('/').next().unwrap_or(image);
    if name.contains([':', '@']) { image.to_owned() } else { format!("{image}:latest") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalized_and_shortened_like_docker() {
        assert_eq!(normalize("nginx").as_deref(), Some("docker.io/library/nginx:latest"));
        assert_eq!(normalize("a/b:1").as_deref(), Some("docker.io/a/b:1"));
        assert_eq!(normalize("localhost:5000/x:2").as_deref(), Some("localhost:5000/x:2"));
        assert_eq!(normalize("UPPER CASE"), None);
        assert_eq!(familiar("docker.io/library/nginx:1"), "nginx:1");
        assert_eq!(familiar("reg:5000/x:1"), "reg:5000/x:1");
        assert_eq!(familiar("docker.io/example.com/x:1"), "docker.io/example.com/x:1");
        assert_eq!(familiar("docker.io/library/team/x:1"), "library/team/x:1");
    }

    #[test]
    fn new_tags_cannot_be_digests() {
        assert_eq!(normalize_new_tag("a:b").unwrap(), "docker.io/library/a:b");
        assert_eq!(normalize_new_tag("sha256"), Err(TagError::Ambiguous));
        let name = format!("a@sha256:{}", "0".repeat(64));
        assert_eq!(normalize_new_tag(&name), Err(TagError::Invalid(name)));
    }

    #[test]
    fn names_are_parsed_like_the_oci_library_except_for_tags_that_are_not_ascii() {
        let hosts =
            ["", "a/", "A/", "localhost/", "index.docker.io/", "docker.io/", "x-1.Y:5000/", "-x.y/", "a_b.c/", "a:b/"];
        let paths = ["", "app", "a/b", "a__b.c--d", "a___b", "a-", "App", "a//b", &"a".repeat(247), &"a".repeat(248)];
        let tags = ["", ":", ":_V1.2-x", ":.1", &format!(":{}", "t".repeat(128)), &format!(":{}", "t".repeat(129))];
        let digests = [("sha256", 64), ("sha256", 63), ("sha384", 96), ("sha512", 128), ("sha512", 64), ("md5", 32)];
        let digests = digests.map(|(algorithm, len)| format!("@{algorithm}:{}", "f".repeat(len)));
        for name in hosts.iter().flat_map(|host| paths.map(|path| format!("{host}{path}"))) {
            for name in tags.iter().map(|tag| format!("{name}{tag}")) {
                for name in digests.iter().map(|digest| format!("{name}{digest}")).chain([name.clone()]) {
                    assert_eq!(parse(&name), name.parse().ok(), "{name}");
                }
            }
        }
        assert_eq!(parse("app:é"), None);
    }
}
