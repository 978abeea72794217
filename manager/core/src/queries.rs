//! Lookups of releases and platforms, which several subjects share.

pub mod platforms;
pub(crate) mod releases;
