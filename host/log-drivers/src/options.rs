//! Typed access to the options of a log driver (`--log-opt`).

use std::collections::BTreeMap;

/// The log options (`--log-opt`) that the user has set.
pub(super) struct DriverOptions<'a>(pub(super) &'a BTreeMap<String, String>);

impl<'a> DriverOptions<'a> {
    pub(super) fn get(&self, key: &str) -> &'a str {
        self.0.get(key).map_or("", String::as_str)
    }

    pub(super) fn invalid(&self, key: &str, rule: &'static str) -> LogConfigError {
        LogConfigError::Option { key: key.into(), value: self.get(key).into(), rule }
    }

    pub(super) fn boolean(&self, key: &str, default: bool) -> Result<bool, LogConfigError> {
        match self.get(key) {
            "" => Ok(default),
            text => text.parse().map_err(|_| self.invalid(key, "must be true or false")),
        }
    }

    pub(super) fn number(&self, key: &str, default: u64) -> Result<u64, LogConfigError> {
        match self.get(key) {
            "" => Ok(default),
            text => {
                text.parse().ok().filter(|&n| n > 0).ok_or_else(|| self.invalid(key, "must be a number greater than 0"))
            }
        }
    }
}

/// An error in the log driver's name or options.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogConfigError {
    /// An unknown driver. Clients match on the text of this error.
    #[error("logger: no log driver named '{0}' is registered")]
    Driver(String),
    #[error("this build of Skep has no log driver {0}: install a package, or run 'make install'")]
    NotBuilt(String),
    #[error("unknown log opt '{key}' for {driver} log driver (value {value:?}): known options are {known}")]
    Unknown { driver: &'static str, key: String, value: String, known: String },
    #[error("invalid log option {key}={value:?}: {rule}")]
    Option { key: String, value: String, rule: &'static str },
}

/// The fields that are available in the template of a tag.
pub(super) const TAG_FIELDS: [&str; 8] =
    ["ID", "FullID", "Name", "ImageID", "ImageFullID", "ImageName", "DaemonName", "Command"];

/// Returns whether `text` is a valid `tag` option: each `{{.Field}}` must name a known field.
pub(super) fn is_template(text: &str) -> bool {
    let mut rest = text;
    while let Some((_, tail)) = rest.split_once("{{") {
        let Some((field, after)) = tail.split_once("}}") else { return false };
        if !field.trim().strip_prefix('.').is_some_and(|name| TAG_FIELDS.contains(&name)) {
            return false;
        }
        rest = after;
    }
    true
}
