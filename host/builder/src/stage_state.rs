//! The intermediate result of a build stage, which each instruction changes.

use std::collections::BTreeMap;

use skep_dockerfile::instruction::ImageConfigBuilder;
use skep_images::Platform;
use skep_images::digest::Digest;
use skep_images::store::HistoryEntry;

use crate::cache::cache_key;

/// The state of a stage after the steps built so far.
#[derive(Clone, Default)]
pub(super) struct StageState {
    pub(super) config_builder: ImageConfigBuilder,
    pub(super) layers: Vec<Digest>,
    pub(super) history: Vec<HistoryEntry>,
    /// The platform of the stage's image.
    pub(super) platform: Platform,
    /// Values of the build arguments declared so far.
    pub(super) args: BTreeMap<String, String>,
    /// The base image, if it comes from a registry and the Dockerfile names it by a tag.
    pub(super) base: Option<skep_images::store::BaseImage>,
    /// The cache key of the last step.
    pub(super) key: String,
}

impl StageState {
    /// Adds the layer created by a step. The layer's digest becomes part of the cache key of later
    /// steps, because running the same command again may create different files.
    pub(super) fn add_layer(&mut self, layer: Digest) {
        self.key = cache_key(&[&self.key, &layer]);
        self.layers.push(layer);
    }
}

/// Resolves a path relative to the absolute path `base`.
pub(super) fn absolute(base: &str, path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("{}/{path}", base.trim_end_matches('/')) }
}

/// Returns the build arguments that are visible to commands as environment variables. ENV takes
/// precedence over an argument with the same name.
pub(super) fn args(stage: &StageState) -> impl Iterator<Item = String> + '_ {
    let is_hidden = |name: &str| stage.config_builder.config.env.iter().any(|var| var.split('=').next() == Some(name));
    stage.args.iter().filter(move |(name, _)| !is_hidden(name)).map(|(name, value)| format!("{name}={value}"))
}
