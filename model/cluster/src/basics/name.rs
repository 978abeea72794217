//! Validation of object names.

use sha2::{Digest as _, Sha256};

/// The reason why a name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a {kind} needs a name")]
    Missing { kind: &'static str },
    #[error("invalid {kind} name {name:?}: at most {len_max} characters are allowed, it has {len}")]
    TooLong { kind: &'static str, name: String, len: usize, len_max: usize },
    #[error("invalid {kind} name {name:?}: {rule}")]
    Characters { kind: &'static str, name: String, rule: &'static str },
}

const SERVICE_NAME_CHARS_MAX: usize = 63;
const OBJECT_NAME_CHARS_MAX: usize = 64;

/// Checks the name of a service.
///
/// The rules are those of DNS labels, but `_` is allowed, too: `[a-zA-Z0-9](?:[-_]*[A-Za-z0-9]+)*`,
/// up to 63 characters.
pub fn check_service_name(name: &str) -> Result<(), NameError> {
    check(
        "service",
        name,
        SERVICE_NAME_CHARS_MAX,
        "letters, digits, - and _ are allowed, with a letter or digit at both ends",
        |byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'),
    )
}

/// Returns the name in the cluster of the service that a Compose file calls `key`. Dots become
/// hyphens, because the name must be a DNS label: `laravel.test` becomes `shop_laravel-test`. If the
/// name is too long, a hash replaces its end.
#[must_use]
pub fn scoped_service_name(application: &str, key: &str) -> String {
    let name = format!("{application}_{}", key.replace('.', "-"));
    let suffix: String = Sha256::digest(key)[..4].iter().map(|byte| format!("{byte:02x}")).collect();
    match name.get(..SERVICE_NAME_CHARS_MAX - suffix.len() - 1) {
        Some(start) if name.len() > SERVICE_NAME_CHARS_MAX && start.len() > application.len() => {
            format!("{start}-{suffix}")
        }
        Some(_) | None => name,
    }
}

/// Returns a derived name for a secret or config. If it is too long, a hash replaces its end.
#[must_use]
pub fn fit_object_name(name: String) -> String {
    fit(name, OBJECT_NAME_CHARS_MAX)
}

/// Like [`fit_object_name`], for a network.
#[must_use]
pub fn fit_network_name(name: String) -> String {
    fit(name, SERVICE_NAME_CHARS_MAX)
}

fn fit(name: String, len_max: usize) -> String {
    if name.len() <= len_max {
        return name;
    }
    let hash: String = Sha256::digest(&name)[..6].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{name:.0$}-{hash}", len_max - hash.len() - 1)
}

/// Checks the name of a network: `[a-zA-Z0-9-_.]`, up to 63 characters, with a letter or digit at
/// both ends.
pub fn check_network_name(name: &str) -> Result<(), NameError> {
    check(
        "network",
        name,
        SERVICE_NAME_CHARS_MAX,
        "letters, digits, -, _ and . are allowed, with a letter or digit at both ends",
        |byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'),
    )
}

/// Checks the name of a secret, config, volume or volume driver: `[a-zA-Z0-9-_.]`, up to 64
/// characters, with a letter or digit at both ends.
pub fn check_object_name(kind: &'static str, name: &str) -> Result<(), NameError> {
    check(
        kind,
        name,
        OBJECT_NAME_CHARS_MAX,
        "letters, digits, -, _ and . are allowed, with a letter or digit at both ends",
        |byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'),
    )
}

fn check(
    kind: &'static str,
    name: &str,
    len_max: usize,
    rule: &'static str,
    allowed: impl Fn(u8) -> bool,
) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Missing { kind });
    }
    if name.len() > len_max {
        return Err(NameError::TooLong { kind, name: name.to_owned(), len: name.len(), len_max });
    }
    let bytes = name.as_bytes();
    let ends = [bytes[0], bytes[bytes.len() - 1]];
    if ends.iter().all(u8::is_ascii_alphanumeric) && bytes.iter().all(|&b| allowed(b)) {
        Ok(())
    } else {
        Err(NameError::Characters { kind, name: name.to_owned(), rule })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_names_are_dns_labels() {
        for good in ["web", "a", "my_app-1", "A9"] {
            assert_eq!(check_service_name(good), Ok(()), "{good}");
        }
        let long = "x".repeat(64);
        for bad in ["", "-web", "web-", "a.b", "ü", "a b", &long] {
            assert!(check_service_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn compose_keys_become_valid_service_names() {
        assert_eq!(scoped_service_name("shop", "app.test"), "shop_app-test");
        let [a, b] = ["a", "b"].map(|end| scoped_service_name("shop", &("x".repeat(70) + end)));
        assert_eq!(check_service_name(&a), Ok(()));
        assert_ne!(a, b);
    }

    #[test]
    fn secrets_may_have_dots() {
        assert_eq!(check_object_name("secret", "db.pass_1"), Ok(()));
        assert!(check_object_name("secret", ".hidden").is_err());
    }
}
