//! Converts `x-patches`.

use skep_model::Timestamp;
use skep_model::preparation::PatchPolicy;
use skep_model::units::Nanos;

use crate::extensions::shape::{Form, Located};
use crate::extensions::syntax::PatchKeys;

/// Early on a working day, so that people soon see the result. It is after the nightly backups.
const WINDOW_DEFAULT: &str = "0 4 * * TUE";
/// The time in which publishers usually replace a broken image.
const MIN_AGE_DEFAULT: Nanos = Nanos::from_secs(72 * 3600);

pub(crate) fn patch_policy(value: &Located<Form<bool, PatchKeys>>) -> anyhow::Result<Option<PatchPolicy>> {
    let keys = match &value.value {
        Form::Short(false) => return Ok(None),
        Form::Short(true) => &PatchKeys::default(),
        Form::Long(keys) => keys,
    };
    let policy = PatchPolicy {
        window: keys.window.as_deref().unwrap_or(WINDOW_DEFAULT).to_owned(),
        time_zone: keys.timezone.clone().unwrap_or_default(),
        min_age: keys.min_age.unwrap_or(MIN_AGE_DEFAULT),
    };
    policy.schedule().next_after(Timestamp::NEVER).map_err(|error| value.error(error))?;
    Ok(Some(policy))
}
