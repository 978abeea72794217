//! Turns labels into the settings for which Docker's clients have no flags.
//!
//! The label is removed from the spec, so the cluster only sees the typed field.

use std::collections::BTreeMap;

use skep_http::error::ApiError;
use skep_model::scaling::Locality;
use skep_model::{NodeSpec, ServiceSpec};

/// Applies `skep.autoscale`, `skep.prefer` and `skep.fresh-volumes`.
pub fn apply_to_service(spec: &mut ServiceSpec) -> Result<(), ApiError> {
    take(&mut spec.labels, "skep.fresh-volumes", &mut spec.fresh_volumes, parse_switch)?;
    take(&mut spec.labels, "skep.autoscale", &mut spec.autoscale, |text| match text {
        "off" => Ok(None),
        settings => settings.parse().map(Some),
    })?;
    take(&mut spec.labels, "skep.prefer", &mut spec.prefer, |text| match text {
        "off" => Ok(None),
        "node" => Ok(Some(Locality::Node)),
        "zone" => Ok(Some(Locality::Zone)),
        _ => Err("use node or zone, or off".to_owned()),
    })
}

/// Applies `skep.auto-promote`.
pub(crate) fn apply_to_node(spec: &mut NodeSpec) -> Result<(), ApiError> {
    take(&mut spec.labels, "skep.auto-promote", &mut spec.auto_promote, parse_switch)
}

/// Removes a label, and sets `field` to its value. Does nothing if the label is missing.
fn take<T>(
    labels: &mut BTreeMap<String, String>,
    key: &str,
    field: &mut T,
    parse: fn(&str) -> Result<T, String>,
) -> Result<(), ApiError> {
    if let Some(text) = labels.remove(key) {
        *field =
            parse(&text).map_err(|reason| ApiError::bad_request(format!("invalid label {key}={text}: {reason}")))?;
    }
    Ok(())
}

fn parse_switch(text: &str) -> Result<bool, String> {
    text.parse().map_err(|_| "use true or false".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_sets_or_clears_its_field_and_is_not_stored() {
        let mut spec = ServiceSpec::default();
        let mut apply = |key: &str, value: &str| {
            spec.labels.insert(key.into(), value.into());
            apply_to_service(&mut spec).ok()?;
            assert!(spec.labels.is_empty());
            Some((spec.prefer, spec.autoscale.map(|limits| limits.max), spec.fresh_volumes))
        };
        assert_eq!(apply("skep.prefer", "zone"), Some((Some(Locality::Zone), None, false)));
        assert_eq!(apply("skep.autoscale", "max=3,cpu=70%"), Some((Some(Locality::Zone), Some(3), false)));
        assert_eq!(apply("skep.prefer", "off"), Some((None, Some(3), false)));
        assert_eq!(apply("skep.fresh-volumes", "true"), Some((None, Some(3), true)));
        assert_eq!(apply("skep.autoscale", "off"), Some((None, None, true)));
        assert_eq!(apply("skep.fresh-volumes", "yes"), None);
    }
}
