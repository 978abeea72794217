//! Lookups of releases and platforms, which several subjects share.

pub(crate) mod releases;

pub use skep_orchestrator::platforms;
