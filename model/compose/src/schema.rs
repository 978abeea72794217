//! Describes Skep's `x-` keys to editors, as a JSON Schema (draft 7).

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::Serialize;

use crate::extensions::shape::{Key, Keys as _, Shape};
use crate::extensions::syntax::{
    PolicyExtensions, PortExtensions, ProjectExtensions, ServiceExtensions, VolumeExtensions, command_key,
    environments_key,
};

/// The schema of Compose's own keys.
const COMPOSE_SCHEMA: &str =
    "https://raw.githubusercontent.com/compose-spec/compose-spec/master/schema/compose-spec.json";
/// A variable can stand for any scalar.
const VARIABLE: &str = r"\$";
const DURATION: &str = r"^\+?(0|([0-9.]+(ns|us|µs|μs|ms|s|m|h|d|w))+)$";
const SIZE: &str = "^(-1|[0-9.]+ ?([kKmMgGtTpP][iI]?)?[bB]?)$";

/// The keywords of JSON Schema that are needed here.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Schema {
    #[serde(rename = "$schema", skip_serializing_if = "Option::is_none")]
    dialect: Option<&'static str>,
    #[serde(rename = "$ref", skip_serializing_if = "Option::is_none")]
    reference: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    title: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    description: Option<String>,
    #[serde(rename = "type", skip_serializing_if = "Vec::is_empty")]
    types: Vec<&'static str>,
    #[serde(rename = "enum", skip_serializing_if = "Vec::is_empty")]
    choices: Vec<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pattern: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    minimum: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    maximum: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    items: Option<Box<Self>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    properties: BTreeMap<&'static str, Self>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pattern_properties: BTreeMap<String, Self>,
    #[serde(skip_serializing_if = "Option::is_none")]
    additional_properties: Option<bool>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    required: Vec<&'static str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    any_of: Vec<Self>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    all_of: Vec<Self>,
    /// The text that editors show for a wrong value. This keyword is from VS Code.
    #[serde(skip_serializing_if = "Option::is_none")]
    error_message: Option<&'static str>,
}

impl Schema {
    /// Returns the schema of a Compose file. With `includes_compose`, it refers to the schema of Compose's own keys,
    /// which an editor then downloads.
    #[must_use]
    pub fn of_compose_file(includes_compose: bool) -> Self {
        let of_volume = || PolicyExtensions::keys().into_iter().chain(VolumeExtensions::keys()).collect();
        let mut service = Self::with_extensions(ServiceExtensions::keys(), of_volume());
        let mount = Self::with_extensions(PolicyExtensions::keys(), ServiceExtensions::keys());
        service.properties.insert("volumes", Self { items: Some(mount.into()), ..Self::default() });
        let port = Self::with_extensions(PortExtensions::keys(), Vec::new());
        service.properties.insert("ports", Self { items: Some(port.into()), ..Self::default() });
        let volume = Self::with_extensions(of_volume(), ServiceExtensions::keys());

        let payloads = || Self::section(Self::with_extensions(vec![command_key()], Vec::new()));
        let environments = environments_key();
        let compose = includes_compose.then(|| Self { reference: Some(COMPOSE_SCHEMA), ..Self::default() });
        Self {
            dialect: Some("http://json-schema.org/draft-07/schema#"),
            title: Some("Compose file for Skep"),
            properties: [
                ("services", Self::section(service)),
                ("volumes", Self::section(volume)),
                ("secrets", payloads()),
                ("configs", payloads()),
                (environments.name, Self::of_key(&environments)),
            ]
            .into_iter()
            .chain(ProjectExtensions::keys().iter().map(|key| (key.name, Self::of_key(key))))
            .collect(),
            all_of: compose.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Returns a map of Compose that can have the keys `own`. The keys `foreign` belong into another map.
    fn with_extensions(own: Vec<Key>, foreign: Vec<Key>) -> Self {
        let never =
            || Self::of_types(&["null"]).with_hint("This key belongs elsewhere: under a service, or under a volume.");
        Self {
            properties: own.iter().map(|key| (key.name, Self::of_key(key))).collect(),
            pattern_properties: foreign.into_iter().map(|key| (format!("^{}$", key.name), never())).collect(),
            ..Self::default()
        }
    }

    /// Returns a map whose keys the user chooses.
    fn section(entry: Self) -> Self {
        Self { pattern_properties: [(".".to_owned(), entry)].into(), ..Self::default() }
    }

    fn of_key(key: &Key) -> Self {
        Self { description: Some(key.summary()), ..Self::of_shape(&key.shape) }
    }

    fn with_hint(self, hint: &'static str) -> Self {
        Self { error_message: Some(hint), ..self }
    }

    fn of_types(types: &[&'static str]) -> Self {
        Self { types: types.to_vec(), ..Self::default() }
    }

    /// Returns a value of one of the `types`, or a text that matches `pattern` or has a variable.
    fn with_text_form(types: &[&'static str], pattern: &str) -> Self {
        Self { pattern: Some(format!("{pattern}|{VARIABLE}")), ..Self::of_types(&[types, &["string"]].concat()) }
    }

    fn of_shape(shape: &Shape) -> Self {
        match shape {
            Shape::Text => Self::of_types(&["string", "number"]),
            Shape::Flag => Self::with_text_form(&["boolean"], "^([Tt]rue|[Ff]alse|yes|no|on|off)$")
                .with_hint("Write true or false."),
            &Shape::Integer(min, max) => {
                Self { minimum: Some(min), maximum: Some(max), ..Self::with_text_form(&["integer"], "^[0-9]+$") }
                    .with_hint("Write a whole number.")
            }
            Shape::Duration => Self::with_text_form(&[], DURATION).with_hint("Write a duration such as 30s or 1h30m."),
            Shape::Size => Self::with_text_form(&["integer"], SIZE).with_hint("Write a size such as 512k or 2g."),
            Shape::Choice(words) => {
                let variable = Self { pattern: Some(VARIABLE.to_owned()), ..Self::of_types(&["string"]) };
                Self { any_of: vec![Self { choices: words.to_vec(), ..Self::default() }, variable], ..Self::default() }
            }
            Shape::List(item) => Self { items: Some(Self::of_shape(item).into()), ..Self::of_types(&["array"]) },
            Shape::Names => Self::of_types(&["object", "array"]),
            Shape::Section(entry) => Self { types: vec!["object"], ..Self::section(Self::of_shape(entry)) },
            Shape::Map(keys) => Self::of_map(keys),
            Shape::Either(short, long) => {
                Self { any_of: vec![Self::of_shape(long), Self::of_shape(short)], ..Self::default() }
            }
        }
    }

    fn of_map(keys: &[Key]) -> Self {
        let mut map = Self { additional_properties: Some(false), ..Self::of_types(&["object"]) };
        map.pattern_properties.insert("^x-".to_owned(), Self::default());
        for key in keys {
            map.properties.insert(key.name, Self::of_key(key));
            match key.alias() {
                // As a pattern, the second spelling is accepted, but not suggested.
                Some(alias) => _ = map.pattern_properties.insert(format!("^{alias}$"), Self::of_key(key)),
                None if key.is_required => map.required.push(key.name),
                None => {}
            }
        }
        map
    }
}
