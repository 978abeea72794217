//! The rules by which one project gives several applications: itself, its environments, and its previews (ADR 76).

use std::path::{Path, PathBuf};

use crate::document::YamlNode;
use crate::host::FileReader;

/// The name of the environment whose files all previews get.
pub(crate) const PREVIEW: &str = "preview";

/// The way in which the files of a project are read.
#[derive(Clone, Debug, Default)]
pub struct Variant {
    pub(crate) kind: VariantKind,
    /// The name that the project has in its files.
    pub(crate) original: String,
    /// Whether built images get the names of their services, whatever `image` says. Deployers need that.
    pub renames_images: bool,
    pub secret_commands: SecretCommands,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum VariantKind {
    #[default]
    Main,
    /// A second application, which shares only the objects that are external.
    Environment,
    /// An application that shares nothing, and reads no file that may have a secret of production.
    Preview,
}

/// The treatment of secrets with `x-command`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SecretCommands {
    #[default]
    Run,
    /// The values are not needed.
    Skip,
    Refuse,
}

impl Variant {
    pub(crate) fn is_preview(&self) -> bool {
        self.kind == VariantKind::Preview
    }

    /// Returns whether a value was written for previews.
    pub(crate) fn is_for_previews(node: &YamlNode) -> bool {
        let name = Path::new(node.file()).file_stem().unwrap_or_default();
        Path::new(name).extension().is_some_and(|extension| extension == PREVIEW)
    }

    /// Returns the file that a preview reads in place of `path`.
    pub(crate) fn preview_file(path: &Path) -> PathBuf {
        match path.extension().is_some_and(|extension| extension == PREVIEW) {
            true => path.to_owned(),
            false => path.with_added_extension(PREVIEW),
        }
    }

    /// Returns the env file to read for `path`. A preview has its own. If that is missing, it goes without an optional
    /// file, and fails for a required one.
    pub(crate) fn env_file(&self, files: &dyn FileReader, path: &Path, is_required: bool) -> anyhow::Result<PathBuf> {
        if !self.is_preview() {
            return Ok(path.to_owned());
        }
        let own = Self::preview_file(path);
        anyhow::ensure!(
            !is_required || files.exists(&own),
            "a preview does not read {}, which may have secrets of production: create {}",
            path.display(),
            own.display()
        );
        Ok(own)
    }
}

#[cfg(test)]
mod tests {
    use crate::files::ComposeSources;
    use crate::host::ComposeHost;
    use crate::project::ComposeProject;
    use crate::scope::{ComposeConversionSettings, DefaultRestartCondition};

    const SHOP: &str = "
services:
  web:
    build: .
    image: registry.test/shop
    env_file: web.env
    environment: {KEY: '${KEY:-none}'}
    secrets: [file, variable, external, own]
    volumes: ['data:/data', 'shared:/shared']
  worker: {image: 'registry.test/shop:latest'}
volumes: {data: {name: pgdata}, shared: {external: true}}
secrets: {file: {file: key}, variable: {environment: KEY}, external: {external: true}, own: {file: own}}";

    const FILES: [(&str, &str); 7] = [
        ("compose.yaml", SHOP),
        (".env", "KEY=production\nCOMPOSE_PROJECT_NAME=store"),
        (".env.staging", "KEY=staging"),
        ("web.env", "TOKEN=production"),
        ("key", "production"),
        ("own", "production"),
        ("own.preview", "harmless"),
    ];

    fn open(more: &[(&str, &str)]) -> ComposeSources {
        ComposeSources::open(ComposeHost::with_files(&[&FILES[..], more].concat()), &[], &[]).unwrap()
    }

    fn read(name: &str, sources: &ComposeSources) -> anyhow::Result<ComposeProject> {
        let settings =
            ComposeConversionSettings { default_restart: DefaultRestartCondition::OnFailure, profiles: vec![] };
        ComposeProject::read(name, sources, &settings, &sources.load(true)?)
    }

    fn volumes(project: &ComposeProject) -> Vec<String> {
        project.services.iter().flat_map(|service| service.spec.named_volumes().into_keys()).collect()
    }

    #[test]
    fn environment_is_another_application_with_its_own_volumes() {
        let sources = open(&[]).with_environment("staging", &[]).unwrap();
        assert_eq!(sources.application_name(Some("staging")).unwrap(), "store-staging");
        assert_eq!(sources.environment.get("KEY").unwrap(), "staging");
        assert_eq!(volumes(&read("store-staging", &sources).unwrap()), ["shared", "store-staging_pgdata"]);
        assert!(open(&[]).with_environment("stagign", &[]).unwrap_err().to_string().contains("no environment"));
    }

    #[test]
    fn preview_reads_no_secret_of_production() {
        let preview = |more| read("p", &open(more).for_preview("a", "a.test", &[])?);
        assert!(format!("{:#}", preview(&[]).unwrap_err()).contains("create /srv/shop/web.env.preview"));

        let project = preview(&[("web.env.preview", "TOKEN=$SKEP_PREVIEW_HOST")]).unwrap();
        let web = project.services.iter().find(|service| service.key == "web").unwrap();
        assert_eq!(web.spec.task_template.container.env, ["KEY=none", "TOKEN=a.test"]);
        assert_eq!(Vec::from_iter(&project.generated_secrets), ["p_external", "p_file", "p_variable"]);
        assert!(project.secrets.iter().all(|it| it.request.as_ref().unwrap().data.expose() != b"production"));
        assert_eq!(volumes(&project), ["p_pgdata", "p_shared"]);
        assert!(project.services.iter().all(|service| service.image == "p-web"));
    }
}
