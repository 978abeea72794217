//! Adds the files of an environment, such as `compose.staging.yaml` and `.env.staging`, and reads `x-environments`.

use std::path::PathBuf;

use super::{ComposeSources, FILE_NAMES};
use crate::document::{YamlField, YamlNode, interpolate};
use crate::variant::{PREVIEW, Variant, VariantKind};

const SECTION: &str = "x-environments";
/// The entry of that section for commands without an environment.
const DEFAULT: &str = "default";

/// An entry of `x-environments`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvironmentEntry {
    /// The name of a context, or the address of a cluster.
    pub context: Option<String>,
    /// The name of the application.
    pub name: Option<String>,
}

impl ComposeSources {
    /// Returns the last value that the files have at a path of keys. This needs no other variables than its own.
    fn find(&self, keys: &[&str]) -> anyhow::Result<Option<YamlNode>> {
        let mut reader = self.reader(true);
        let mut found = None;
        // A pipe can only be read once.
        for path in self.files.iter().filter(|path| self.host.files.is_file(path)) {
            for document in reader.documents(path, &self.dir)? {
                found = keys.iter().try_fold(&document, |node, key| node.map()?.get(*key)).cloned().or(found);
            }
        }
        if let Some(node) = &mut found {
            interpolate(node, &keys.join("."), &|name| self.environment.get(name), &mut Vec::new())?;
        }
        Ok(found)
    }

    /// Returns the settings of an environment, by default those for commands without one.
    pub fn environment_entry(&self, environment: Option<&str>) -> anyhow::Result<Option<EnvironmentEntry>> {
        let key = environment.unwrap_or(DEFAULT);
        let Some(node) = self.find(&[SECTION, key])? else { return Ok(None) };
        let mut keys = YamlField { path: format!("{SECTION}.{key}"), node: &node }.keys()?;
        let context = keys.text("context")?;
        let name = if environment.is_some() { keys.text("name")? } else { None };
        keys.finish().map(|()| Some(EnvironmentEntry { context, name }))
    }

    /// Returns the name of the project's application, or of the one for an environment: `shop-staging` for `shop`.
    pub fn application_name(&self, environment: Option<&str>) -> anyhow::Result<String> {
        let written = self.find(&["name"])?;
        let written = written.as_ref().map(|node| YamlField { path: "name".to_owned(), node }.text()).transpose()?;
        let name = self.name_with(written.filter(|name| !name.is_empty()));
        anyhow::ensure!(
            !name.is_empty(),
            "cannot derive a project name from the directory name: set one with --project-name"
        );

        let Some(environment) = environment else { return Ok(name) };
        let has_suffix = name.strip_suffix(environment).is_some_and(|rest| rest.ends_with(['-', '_']));
        let default = if has_suffix { name } else { format!("{name}-{environment}") };
        Ok(self.environment_entry(Some(environment))?.and_then(|entry| entry.name).unwrap_or(default))
    }

    fn overlay(&self, environment: &str) -> Option<PathBuf> {
        let path = |name: &str| self.dir.join(name.replacen('.', &format!(".{environment}."), 1));
        FILE_NAMES.into_iter().map(path).find(|path| self.host.files.is_file(path))
    }

    /// Returns these sources with the files of an environment. `env_files` replace `.env`, and take precedence over
    /// the environment's own. Fails if the project does not know the environment.
    pub fn with_environment(&self, name: &str, env_files: &[PathBuf]) -> anyhow::Result<Self> {
        let is_plain = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        anyhow::ensure!(is_plain && !name.is_empty(), "invalid environment {name:?}: use a-z, 0-9 and hyphens");
        anyhow::ensure!(name != PREVIEW, "the environment {PREVIEW} is for 'skep preview up'");

        let existing = |name: &str| Some(self.dir.join(name)).filter(|path| self.host.files.is_file(path));
        let overlay = self.overlay(name);
        let own_variables = existing(&format!(".env.{name}"));
        anyhow::ensure!(
            overlay.is_some() || own_variables.is_some() || self.environment_entry(Some(name))?.is_some(),
            "the project has no environment {name}: create compose.{name}.yaml or .env.{name} in {}",
            self.dir.display()
        );

        let shared = existing(".env").filter(|_| env_files.is_empty());
        let env_files: Vec<PathBuf> = shared.into_iter().chain(own_variables).chain(env_files.to_vec()).collect();
        let files: Vec<PathBuf> = self.files.iter().cloned().chain(overlay).collect();
        let variant =
            Variant { kind: VariantKind::Environment, original: self.application_name(None)?, ..Variant::default() };
        Ok(Self { variant, ..Self::open(self.host.clone(), &files, &env_files)? })
    }

    /// Returns these sources for the preview `name` at `host`. Its only env files are `.env.preview` and `env_files`.
    pub fn for_preview(&self, name: &str, host: &str, env_files: &[PathBuf]) -> anyhow::Result<Self> {
        let mut own_host = self.host.clone();
        own_host.variables.remove("COMPOSE_ENV_FILES");
        let variables = [("COMPOSE_DISABLE_ENV_FILE", "1"), ("SKEP_PREVIEW", name), ("SKEP_PREVIEW_HOST", host)];
        own_host.variables.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));

        let own_variables = Some(self.dir.join(format!(".env.{PREVIEW}"))).filter(|path| self.host.files.is_file(path));
        let env_files: Vec<PathBuf> = own_variables.into_iter().chain(env_files.to_vec()).collect();
        let files: Vec<PathBuf> = self.files.iter().cloned().chain(self.overlay(PREVIEW)).collect();
        let original = self.application_name(None)?;
        let variant = Variant { kind: VariantKind::Preview, original, renames_images: true, ..Variant::default() };
        Ok(Self { variant, ..Self::open(own_host, &files, &env_files)? })
    }
}
