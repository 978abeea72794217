//! Reads `x-autoscale`.

use skep_model::ServiceSpec;

use crate::document::YamlMapReader;

/// Applies `x-autoscale`: a map with `min`, `max`, and at least one of `cpu` and `requests`.
pub(crate) fn apply(spec: &mut ServiceSpec, keys: &mut YamlMapReader<'_>) -> anyhow::Result<()> {
    let Some(field) = keys.take("x-autoscale") else { return Ok(()) };
    let mut keys = field.keys()?;
    let mut settings = Vec::new();
    for key in ["min", "max", "cpu", "requests"] {
        settings.extend(keys.text(key)?.map(|value| format!("{key}={value}")));
    }
    keys.finish()?;
    let text = if settings.is_empty() { "min=1".to_owned() } else { settings.join(",") };
    spec.autoscale = Some(text.parse().map_err(|reason: String| field.error_here(reason))?);
    Ok(())
}
