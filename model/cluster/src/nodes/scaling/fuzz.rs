//! Fuzz target for the label with the settings of autoscaling.

use super::Autoscale;

#[test]
fn fuzz_autoscale_label() {
    bolero::check!().with_iterations(1_000).for_each(|bytes: &[u8]| {
        if let Ok(found) = String::from_utf8_lossy(bytes).parse::<Autoscale>() {
            assert!((1..=found.max).contains(&found.min));
            assert!(found.cpu_percent.or(found.requests).is_some_and(|target| target.is_finite() && target > 0.0));
        }
    });
}
