//! The configuration of an image.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// Defaults for containers of an image: the `config` object of the OCI image specification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageConfig {
    pub user: String,
    #[serde(deserialize_with = "or_default")]
    pub env: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub entrypoint: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub cmd: Vec<String>,
    pub working_dir: String,
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub volumes: BTreeMap<String, EmptyObject>,
    #[serde(deserialize_with = "or_default")]
    pub exposed_ports: BTreeMap<String, EmptyObject>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<crate::HealthConfig>,
    /// Instructions to run in builds that use this image as their base (`ONBUILD`).
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub on_build: Vec<String>,
    /// The shell that runs commands written as a plain string instead of a JSON list (`SHELL`).
    /// Empty means `/bin/sh -c`.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub shell: Vec<String>,
}

fn or_default<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(d: D) -> Result<T, D::Error> {
    Option::<T>::deserialize(d).map(Option::unwrap_or_default)
}

/// The JSON value `{}`. Image configurations encode sets as maps with this value, such as
/// `{"80/tcp": {}}`. Parsing accepts any JSON value in its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "IgnoredAny")]
pub struct EmptyObject {}

impl From<IgnoredAny> for EmptyObject {
    fn from(_: IgnoredAny) -> Self {
        Self {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_value_is_accepted_as_an_empty_object() {
        let values: Vec<EmptyObject> = serde_json::from_str(r#"[{}, null, "", {"a": 1}]"#).unwrap();
        assert_eq!(serde_json::to_string(&values).unwrap(), "[{},{},{},{}]");
    }
}
