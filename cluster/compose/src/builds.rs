//! Parses the `build` section of a Compose service.

use std::path::PathBuf;

use crate::document::{YamlField, YamlValue};
use crate::host::FileReader;
use crate::scope::ComposeContext;

/// The parsed `build` section of a Compose service.
#[derive(Clone, Debug)]
pub struct BuildSection {
    /// The options of `skep build` for this image, without its name and context.
    pub options: Vec<String>,
    /// A directory, or a URL that the daemon downloads.
    pub context: PathBuf,
    /// Whether the service has an `image` key that names the built image.
    pub(crate) is_image_named: bool,
    /// The file name, line and YAML path, for error messages.
    pub(crate) location: String,
}

pub(crate) fn read(
    scope: &ComposeContext<'_>,
    field: &YamlField<'_>,
    is_image_named: bool,
) -> anyhow::Result<BuildSection> {
    if let YamlValue::Scalar(_) = &field.node.kind {
        return Ok(BuildSection {
            options: Vec::new(),
            context: context(field)?,
            is_image_named,
            location: field.location(),
        });
    }
    let mut keys = field.keys()?;
    let context = keys.take("context").map_or_else(|| Ok(field.resolve(".")), |field| context(&field))?;
    let mut options = Vec::new();
    let mut add = |name: &str, value: String| options.extend([format!("--{name}"), value]);
    for (key, name) in [("dockerfile", "file"), ("target", "target"), ("network", "network")] {
        keys.text(key)?.into_iter().for_each(|value| add(name, value));
    }
    keys.bytes("shm_size")?.into_iter().for_each(|size| add("shm-size", size.0.to_string()));
    if let Some(field) = keys.take("args") {
        for (name, value) in field.pairs()? {
            if let Some(value) = value.or_else(|| scope.environment.get(&name)) {
                add("build-arg", format!("{name}={value}"));
            }
        }
    }
    keys.labels("labels")?.into_iter().for_each(|(name, value)| add("label", format!("{name}={value}")));
    for (key, name) in [("tags", "tag"), ("cache_from", "cache-from"), ("entitlements", "allow")] {
        keys.texts(key)?.into_iter().for_each(|value| add(name, value));
    }
    let platforms = keys.texts("platforms")?.join(",");
    if !platforms.is_empty() {
        add("platform", platforms);
    }
    if let Some(field) = keys.take("extra_hosts") {
        crate::container::hosts(&field)?.into_iter().for_each(|(name, ip)| add("add-host", format!("{name}:{ip}")));
    }
    for (key, name) in [("no_cache", "no-cache"), ("pull", "pull")] {
        if keys.flag(key)? {
            options.push(format!("--{name}"));
        }
    }
    for (key, reason) in [
        ("additional_contexts", "copy the files into the context"),
        ("dockerfile_inline", "save the Dockerfile to a file, and set 'dockerfile' to its path"),
        ("secrets", "use 'skep build --secret', and replace the 'build' key with 'image'"),
        ("ssh", "use 'docker buildx build --ssh', and replace the 'build' key with 'image'"),
    ] {
        if let Some(field) = keys.take(key) {
            return Err(field.error_here(format_args!("not supported: {reason}")));
        }
    }
    for key in ["cache_to", "isolation", "no_cache_filter", "privileged", "provenance", "sbom", "ulimits"] {
        if let Some(field) = keys.take(key) {
            scope.warn(&field, "has no effect on the build");
        }
    }
    keys.finish()?;
    Ok(BuildSection { options, context, is_image_named, location: field.location() })
}

impl BuildSection {
    /// Returns an error if the context is a directory that does not exist.
    pub fn check_context(&self, files: &dyn FileReader) -> anyhow::Result<()> {
        let is_missing = self.context.is_absolute() && !files.is_dir(&self.context);
        anyhow::ensure!(!is_missing, "{}: there is no directory {}", self.location, self.context.display());
        Ok(())
    }
}

/// Returns the build context: an absolute path, or a URL.
fn context(field: &YamlField<'_>) -> anyhow::Result<PathBuf> {
    let text = field.text()?;
    let is_remote = text.contains("://") || text.starts_with("git@") || text.starts_with("github.com/");
    Ok(if is_remote { PathBuf::from(text) } else { field.resolve(&text) })
}
