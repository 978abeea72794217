//! Converts `x-autoscale` to the label that the cluster reads.

use skep_model::ServiceSpec;
use skep_model::scaling::{AUTOSCALE_LABEL, Autoscale};

use crate::document::YamlMapReader;

/// Applies `x-autoscale`: a map with `min`, `max`, and at least one of `cpu` and `requests`.
pub(crate) fn apply(spec: &mut ServiceSpec, keys: &mut YamlMapReader<'_>) -> anyhow::Result<()> {
    let Some(field) = keys.take("x-autoscale") else { return Ok(()) };
    let (mut keys, mut settings) = (field.keys()?, Vec::new());
    for key in ["min", "max", "cpu", "requests"] {
        settings.extend(keys.text(key)?.map(|value| format!("{key}={value}")));
    }
    keys.finish()?;
    let text = if settings.is_empty() { "min=1".to_owned() } else { settings.join(",") };
    text.parse::<Autoscale>().map_err(|reason| field.error_here(reason))?;
    spec.labels.insert(AUTOSCALE_LABEL.to_owned(), text);
    Ok(())
}
