//! The `filters` parameter of list requests: `{"name":["web"]}` or, from older clients,
//! `{"name":{"web":true}}`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use skep_model::Timestamp;
use skep_model::units::parse_duration;

use crate::query::absolute_time;

/// The filters of a list request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters(BTreeMap<String, BTreeSet<String>>);

/// The values of one filter.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(BTreeSet<String>),
    Map(BTreeMap<String, bool>),
    Other(IgnoredAny),
}

impl Filters {
    /// Parses the `filters` parameter. Returns an error for a filter that is not in `known`.
    pub fn parse(text: Option<&str>, known: &[&str]) -> Result<Self, String> {
        Self::parse_checking_names(text, |name| {
            if known.contains(&name) {
                return Ok(());
            }
            Err(format!("invalid filter '{name}': use one of {}", known.join(", ")))
        })
    }

    /// Like [`parse`](Self::parse), but accepts filters of any name.
    pub fn parse_any(text: Option<&str>) -> Result<Self, String> {
        Self::parse_checking_names(text, |_| Ok(()))
    }

    fn parse_checking_names(text: Option<&str>, check: impl Fn(&str) -> Result<(), String>) -> Result<Self, String> {
        let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(Self::default()) };
        // Clients in Go send an empty map or list as `null`.
        let json: Option<BTreeMap<String, Option<Values>>> =
            serde_json::from_str(text).map_err(|error| format!("invalid filter {text:?}: {error}"))?;
        let mut filters = BTreeMap::new();
        for (name, values) in json.unwrap_or_default() {
            check(&name)?;
            let Some(values) = values else { continue };
            let values: BTreeSet<String> = match values {
                Values::List(values) => values,
                Values::Map(values) => values.into_iter().filter(|(_, is_on)| *is_on).map(|(value, _)| value).collect(),
                Values::Other(_) => return Err(format!("invalid filter '{name}': expected a list of strings")),
            };
            // Like with dockerd, a filter without values is not set.
            if !values.is_empty() {
                filters.insert(name, values);
            }
        }
        Ok(Self(filters))
    }

    /// Returns whether any of the filter's values passes `test`, or the filter is not set.
    pub fn any(&self, name: &str, test: impl Fn(&str) -> bool) -> bool {
        self.0.get(name).is_none_or(|values| values.iter().any(|value| test(value)))
    }

    /// Returns whether `labels` contains all of the filter's `key` or `key=value` entries.
    pub fn labels(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.0.get(name).is_none_or(|wanted| {
            wanted.iter().all(|text| match text.split_once('=') {
                Some((key, value)) => labels.get(key).is_some_and(|have| have == value),
                None => labels.contains_key(text),
            })
        })
    }

    /// Returns whether `labels` contains any of the filter's `key` or `key=value` entries.
    pub fn any_label(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values(name).any(|text| match text.split_once('=') {
            Some((key, value)) => labels.get(key).is_some_and(|have| have == value),
            None => labels.contains_key(text),
        })
    }

    /// Returns the filter as a boolean, or `None` if it is not set.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, String> {
        self.values(name)
            .next()
            .map(|text| match text {
                "1" | "true" | "True" => Ok(true),
                "0" | "false" | "False" => Ok(false),
                other => Err(format!("invalid filter '{name}={other}': use true or false")),
            })
            .transpose()
    }

    /// Returns the time of the `until` filter, which is a timestamp or a duration before now. As in dockerd, the default
    /// time zone is the host's.
    pub fn until(&self) -> Result<Option<Timestamp>, String> {
        let Some(text) = self.values("until").next() else { return Ok(None) };
        let now = Timestamp::from_system(std::time::SystemTime::now());
        // As in dockerd, "0" is the start of 1970, not a duration.
        let ago = parse_duration(text).filter(|_| text != "0").and_then(|ago| i64::try_from(ago.as_nanos()).ok());
        let ago = ago.map(|ago| Timestamp::from_nanos(now.as_nanos() - ago));
        ago.or_else(|| absolute_time(text, jiff::tz::TimeZone::system()))
            .map(Some)
            .ok_or_else(|| format!("invalid filter 'until={text}': use a timestamp or a duration"))
    }

    /// Returns the filter's values.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.get(name).into_iter().flatten().map(String::as_str)
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_json_forms_are_accepted_and_unknown_filters_rejected() {
        let list = Filters::parse(Some(r#"{"name":["web"]}"#), &["name"]).unwrap();
        let map = Filters::parse(Some(r#"{"name":{"web":true}}"#), &["name"]).unwrap();
        assert_eq!(list, map);
        assert!(list.any("name", |value| value == "web") && !list.any("name", |value| value == "api"));
        assert!(list.any("id", |_| false), "a filter that is not set matches everything");
        assert_eq!(Filters::parse(Some(r#"{"name":[]}"#), &["name"]), Ok(Filters::default()));
        assert!(Filters::parse(Some(r#"{"colour":["red"]}"#), &["name"]).unwrap_err().contains("colour"));
        assert!(Filters::parse(Some("nonsense"), &["name"]).is_err());
    }

    #[test]
    fn until_before_the_epoch_is_rejected() {
        let until =
            |text: &str| Filters::parse(Some(&format!(r#"{{"until":["{text}"]}}"#)), &["until"]).unwrap().until();
        assert!(until("1h").unwrap() < until("1m").unwrap());
        assert!(until("9999999h").unwrap_err().contains("9999999h"));
    }

    #[test]
    fn labels_match_by_key_or_by_key_and_value() {
        let filters = Filters::parse(Some(r#"{"label":["a","b=2"]}"#), &["label"]).unwrap();
        let labels = |pairs: &[(&str, &str)]| pairs.iter().map(|&(k, v)| (k.into(), v.into())).collect();
        assert!(filters.labels("label", &labels(&[("a", ""), ("b", "2")])));
        assert!(!filters.labels("label", &labels(&[("a", ""), ("b", "3")])));
    }

    #[test]
    fn until_zero_is_the_start_of_1970() {
        let filters = Filters([("until".to_owned(), ["0".to_owned()].into())].into());
        assert_eq!(filters.until(), Ok(Some(Timestamp::from_nanos(0))));
    }
}
