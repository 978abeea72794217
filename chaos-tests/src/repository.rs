//! Finds the scripts, the examples and `target/`.

use std::path::Path;

/// Returns the root directory of the repository from which this program was built.
#[must_use]
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is in a workspace")
}
