//! Converts `x-autoscale`.

use skep_model::scaling::Autoscale;

use crate::extensions::shape::Located;
use crate::extensions::syntax::AutoscaleKeys;

pub(crate) fn convert(keys: &Located<AutoscaleKeys>) -> anyhow::Result<Autoscale> {
    let AutoscaleKeys { min, max, cpu, requests } = &keys.value;
    let mut text = format!("max={max}");
    for (key, value) in [("min", min), ("cpu", cpu), ("requests", requests)] {
        if let Some(value) = value.as_ref().filter(|value| !value.is_empty()) {
            text += &format!(",{key}={value}");
        }
    }
    text.parse().map_err(|reason: String| keys.error(reason))
}
