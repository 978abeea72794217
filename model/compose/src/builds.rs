//! Parses the `build` section of a Compose service.

use std::path::PathBuf;

use skep_model::SecretBytes;

use crate::document::{YamlField, YamlValue};
use crate::host::FileReader;
use crate::references::{SecretOrConfigMount, reference};
use crate::scope::ComposeContext;
use crate::value_files::ValueFiles;

/// The parsed `build` section of a Compose service.
#[derive(Clone, Debug, Default)]
pub struct BuildSection {
    /// The options of `skep build` for this image, without its name and context.
    pub options: Vec<String>,
    /// A directory, or a URL that the daemon downloads.
    pub context: PathBuf,
    /// The directories in `additional_contexts`.
    pub additional_dirs: Vec<PathBuf>,
    /// The path of the Dockerfile, if the section names one.
    pub dockerfile: Option<PathBuf>,
    /// The text of `dockerfile_inline`.
    pub dockerfile_inline: Option<String>,
    pub secrets: Vec<BuildSecret>,
    /// The platforms to build for, separated by commas. Empty for that of the node that builds.
    pub platforms: String,
    /// The images of other services that `additional_contexts` names, with their builds. They must
    /// be built first.
    pub bases: Vec<(String, Self)>,
    /// The rule for the files in the contexts.
    pub value_files: ValueFiles,
    /// Whether the service has an `image` key that names the built image.
    pub(crate) is_image_named: bool,
    /// The file name, line and YAML path, for error messages.
    pub(crate) location: String,
}

/// A secret for `RUN --mount=type=secret`.
#[derive(Clone, Debug)]
pub struct BuildSecret {
    /// The ID that the Dockerfile uses.
    pub id: String,
    pub value: SecretBytes,
    /// The name that the secret would have in the cluster.
    name: String,
}

/// Reads a `build` section. `users` are the keys of its service, and of the services whose builds
/// wait for this one.
pub(crate) fn read(
    scope: &ComposeContext<'_>,
    field: &YamlField<'_>,
    is_image_named: bool,
    users: &[&str],
) -> anyhow::Result<BuildSection> {
    let section = BuildSection {
        is_image_named,
        location: field.location(),
        value_files: scope.variant.files.clone(),
        ..BuildSection::default()
    };
    if let YamlValue::Scalar(_) = &field.node.kind {
        return Ok(BuildSection { context: context(field)?, ..section });
    }
    let mut keys = field.keys()?;
    let context = keys.take("context").map_or_else(|| Ok(field.resolve(".")), |field| context(&field))?;
    let mut options = Vec::new();
    let mut add = |name: &str, value: String| options.extend([format!("--{name}"), value]);
    let dockerfile_inline = keys.text("dockerfile_inline")?;
    let file = keys.text("dockerfile")?;
    let dockerfile = file.as_ref().map(|file| context.join(file));
    if let Some(file) = file {
        if dockerfile_inline.is_some() {
            return Err(field.error_here("dockerfile and dockerfile_inline cannot be combined: remove one of them"));
        }
        add("file", file);
    }
    for name in ["target", "network"] {
        keys.text(name)?.into_iter().for_each(|value| add(name, value));
    }
    keys.bytes("shm_size")?.into_iter().for_each(|size| add("shm-size", size.0.to_string()));
    if let Some(field) = keys.take("args") {
        for (name, value) in field.pairs()? {
            if let Some(value) = value.or_else(|| scope.environment.use_value(&name)) {
                add("build-arg", format!("{name}={value}"));
            }
        }
    }
    keys.labels("labels")?.into_iter().for_each(|(name, value)| add("label", format!("{name}={value}")));
    for (key, name) in [("tags", "tag"), ("cache_from", "cache-from"), ("entitlements", "allow")] {
        let values = keys.texts(key)?.into_iter().filter(|_| key != "tags" || !scope.variant.renames_images);
        values.for_each(|value| add(name, value));
    }
    let platforms = keys.texts("platforms")?.join(",");
    if !platforms.is_empty() {
        add("platform", platforms.clone());
    }
    if let Some(field) = keys.take("extra_hosts") {
        crate::container::hosts(&field)?.into_iter().for_each(|(name, ip)| add("add-host", format!("{name}:{ip}")));
    }
    let mut bases = Vec::new();
    let mut additional_dirs = Vec::new();
    for (name, source, field) in keys.take("additional_contexts").map_or(Ok(Vec::new()), |field| pairs(&field))? {
        let source = additional_context(scope, &field, &source, users, &mut bases)?;
        additional_dirs.extend(Some(PathBuf::from(&source)).filter(|dir| dir.is_absolute()));
        add("build-context", format!("{name}={source}"));
    }
    for (id, path, field) in keys.take("ssh").map_or(Ok(Vec::new()), |field| pairs(&field))? {
        add("ssh", if path.is_empty() { id } else { format!("{id}={}", field.resolve(&path).display()) });
    }
    let secrets = keys.items("secrets")?.iter().map(|field| secret(scope, field)).collect::<anyhow::Result<_>>()?;
    for (key, name) in [("no_cache", "no-cache"), ("pull", "pull")] {
        if keys.flag(key)? {
            options.push(format!("--{name}"));
        }
    }
    for key in ["cache_to", "isolation", "no_cache_filter", "privileged", "provenance", "sbom", "ulimits"] {
        if let Some(field) = keys.take(key) {
            scope.warn(&field, "has no effect on the build");
        }
    }
    keys.finish()?;
    Ok(BuildSection {
        options,
        context,
        additional_dirs,
        dockerfile,
        dockerfile_inline,
        secrets,
        platforms,
        bases,
        ..section
    })
}

/// Returns the names and values of a map or of a list of `NAME[=VALUE]`. Each comes with its own
/// field, because relative paths depend on the file that has the entry.
fn pairs<'a>(field: &YamlField<'a>) -> anyhow::Result<Vec<(String, String, YamlField<'a>)>> {
    let mut pairs = Vec::new();
    if field.node.map().is_some() {
        for (name, field) in field.entries()? {
            pairs.push((name.to_owned(), field.texts()?.concat(), field));
        }
    } else {
        for field in field.items()? {
            let text = field.text()?;
            let (name, value) = text.split_once('=').unwrap_or((&text, ""));
            pairs.push((name.to_owned(), value.to_owned(), field));
        }
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
    }
    Ok(pairs)
}

/// Returns the source of an additional context for `skep build`. For `service:NAME`, adds the build
/// of that service to `bases`.
fn additional_context(
    scope: &ComposeContext<'_>,
    field: &YamlField<'_>,
    source: &str,
    users: &[&str],
    bases: &mut Vec<(String, BuildSection)>,
) -> anyhow::Result<String> {
    if source.starts_with("oci-layout://") {
        return Err(field.error_here("oci-layout:// is not supported: load the image, and use docker-image://"));
    }
    let Some(key) = source.strip_prefix("service:") else { return Ok(locate(field, source).display().to_string()) };
    let users = [users, &[key]].concat();
    if users[..users.len() - 1].contains(&key) {
        return Err(field.error_here(format_args!("builds wait for each other: {}", users.join(" -> "))));
    }
    let service = scope.services.get(key);
    let mut keys = service.ok_or_else(|| field.error_here(format_args!("there is no service {key:?}")))?.keys()?;
    let build = keys.take("build").ok_or_else(|| field.error_here(format_args!("service {key:?} has no build")))?;
    let image = keys.text("image")?.filter(|image| !image.is_empty());
    let build = read(scope, &build, image.is_some(), &users)?;
    let image = image.map_or_else(|| scope.default_image(key), |image| scope.own_image(image));
    bases.push((image.clone(), build));
    Ok(format!("docker-image://{image}"))
}

fn secret(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<BuildSecret> {
    let SecretOrConfigMount { name, target } = reference(field, "secrets", &scope.secrets)?;
    let external = || field.error_here("a build cannot read an external secret: use a file or a variable");
    Ok(BuildSecret { id: target.name, value: scope.secret_values.get(&name).ok_or_else(external)?.clone(), name })
}

impl BuildSection {
    /// Builds for the `platform` of the service, unless the section has its own `platforms`.
    pub(crate) fn set_default_platform(&mut self, platform: String) {
        // Nodes do not know their level, such as amd64/v2, so they would not accept an image for one.
        let platform = match platform.rsplit_once('/') {
            Some((base, _)) if base.ends_with("/amd64") || base.ends_with("/arm64") => base.to_owned(),
            _ => platform,
        };
        if self.platforms.is_empty() && !platform.is_empty() {
            self.options.extend(["--platform".to_owned(), platform.clone()]);
            self.platforms = platform;
        }
    }

    /// Returns whether this build or one of its bases uses the secret with this name in the cluster.
    pub(crate) fn uses_secret(&self, name: &str) -> bool {
        self.secrets.iter().any(|secret| secret.name == name)
            || self.bases.iter().any(|(_, base)| base.uses_secret(name))
    }

    /// Returns an error if the context is a directory that does not exist.
    pub fn check_context(&self, files: &dyn FileReader) -> anyhow::Result<()> {
        let is_missing = self.context.is_absolute() && !files.is_dir(&self.context);
        anyhow::ensure!(!is_missing, "{}: there is no directory {}", self.location, self.context.display());
        Ok(())
    }
}

/// Returns the build context: an absolute path, or a URL.
fn context(field: &YamlField<'_>) -> anyhow::Result<PathBuf> {
    Ok(locate(field, &field.text()?))
}

/// Makes a path absolute. Returns a URL unchanged.
fn locate(field: &YamlField<'_>, text: &str) -> PathBuf {
    let is_remote = text.contains("://") || text.starts_with("git@") || text.starts_with("github.com/");
    if is_remote { PathBuf::from(text) } else { field.resolve(text) }
}
