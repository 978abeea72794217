//! Fuzz target for the names of images and platforms.

use crate::name::{familiar, normalize, parse};
use crate::platform::Platform;

#[test]
fn fuzz_image_names() {
    bolero::check!().with_iterations(1_000).for_each(|bytes: &[u8]| {
        let Ok(name) = std::str::from_utf8(bytes) else { return };
        assert_eq!(parse(name), name.parse().ok().filter(|_| name.is_ascii()));
        if let Some(full) = normalize(name) {
            assert_eq!(normalize(&full).as_ref(), Some(&full));
            assert_eq!(normalize(familiar(&full)).as_ref(), Some(&full));
        }
        if let Ok(platform) = name.parse::<Platform>() {
            assert_eq!(platform.to_string().parse(), Ok(platform));
        }
    });
}
