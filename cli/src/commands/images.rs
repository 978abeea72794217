//! Commands that build, pull and push images.

pub(crate) mod build;
pub(super) mod digests;
pub(crate) mod image;
