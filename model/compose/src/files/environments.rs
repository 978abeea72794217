//! Adds the files of an environment, such as `compose.staging.yaml` and `.env.staging`, and reads `x-environments`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{ComposeSources, FILE_NAMES};
use crate::document::{InterpolationNotes, YamlField, YamlNode, YamlValue, clean, interpolate};
use crate::environment::{ComposeEnvironment, EnvFile, is_setting};
use crate::extensions::shape::Parse as _;
use crate::extensions::syntax::EnvironmentKeys;
use crate::host::ComposeHost;
use crate::value_files::{DEFAULT, PREVIEW, ValueFiles};
use crate::variant::{Variant, VariantKind};

const SECTION: &str = "x-environments";

/// An entry of `x-environments`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvironmentEntry {
    /// The name of a context, or the address of a cluster.
    pub context: Option<String>,
    /// The name of the application.
    pub name: Option<String>,
}

/// Returns the default name of a project's application in an environment: `shop-staging` for `shop`.
#[must_use]
pub fn name_in_environment(project: &str, environment: &str) -> String {
    let has_suffix = project.strip_suffix(environment).is_some_and(|rest| rest.ends_with(['-', '_']));
    if has_suffix { project.to_owned() } else { format!("{project}-{environment}") }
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
            interpolate(node, &keys.join("."), &|name| self.environment.get(name), &mut InterpolationNotes::default())?;
        }
        Ok(found)
    }

    /// Returns the settings of an environment, by default those for commands without one.
    pub fn environment_entry(&self, environment: Option<&str>) -> anyhow::Result<Option<EnvironmentEntry>> {
        let key = environment.unwrap_or(DEFAULT);
        let Some(node) = self.find(&[SECTION, key])? else { return Ok(None) };
        let field = YamlField { path: format!("{SECTION}.{key}"), node: &node };
        let EnvironmentKeys { context, name } = EnvironmentKeys::parse(&field)?;
        if environment.is_none() && name.is_some() {
            return Err(field.error_here("this entry cannot have a name: use the top-level key name"));
        }
        Ok(Some(EnvironmentEntry { context, name }))
    }

    /// Returns the environment whose entry gives its application this name.
    #[must_use]
    pub fn environment_named(&self, application: &str) -> Option<String> {
        let section = self.find(&[SECTION]).ok()??;
        let has_name = |key: &&String| self.application_name(Some(key)).is_ok_and(|name| name == application);
        section.map()?.keys().find(has_name).cloned()
    }

    /// Returns whether the files declare a service. Does not look into included files.
    #[must_use]
    pub fn has_service(&self, name: &str) -> bool {
        self.find(&["services", name]).is_ok_and(|service| service.is_some())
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
        let default = name_in_environment(&name, environment);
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

        self.with_variant(VariantKind::Environment, name, self.host.clone(), env_files)
    }

    /// Returns these sources for the preview `name` at `host`. Its only env files are `.env.preview` and `env_files`.
    pub fn for_preview(&self, name: &str, host: &str, env_files: &[PathBuf]) -> anyhow::Result<Self> {
        let mut own_host = self.host.clone();
        own_host.variables.retain(|name, _| !self.is_exported(name));
        let variables = [("SKEP_PREVIEW", name), ("SKEP_PREVIEW_HOST", host)];
        own_host.variables.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        self.with_variant(VariantKind::Preview, PREVIEW, own_host, env_files)
    }

    /// Returns whether the shell has a variable with its value from `.env`, as with direnv.
    fn is_exported(&self, name: &str) -> bool {
        !is_setting(name)
            && self.host.variables.get(name).is_some_and(|value| self.environment.in_files.get(name) == Some(value))
    }

    /// Returns the sources of another application of the project, whose own files have `name` in their names.
    fn with_variant(
        &self,
        kind: VariantKind,
        name: &str,
        host: ComposeHost,
        given: &[PathBuf],
    ) -> anyhow::Result<Self> {
        let reader = &*host.files;
        let mut value_files = ValueFiles::new(reader, name, &self.dir, self.files_of_others(name));
        value_files.boundary.clone_from(&self.variant.files.boundary);
        let mut env_files = value_files.env_files(reader, &self.dir.join(".env"), None, false)?;
        env_files.retain(|file| given.is_empty() || !file.is_shared);
        env_files.extend(given.iter().map(|path| EnvFile::own(clean(&host.current_dir.join(path)))));

        let mut environment = ComposeEnvironment {
            variables: host.variables.clone(),
            shared: host.variables.keys().filter(|name| self.is_exported(name)).cloned().collect(),
            usage: value_files.usage.clone(),
            ..ComposeEnvironment::default()
        };
        environment.add_files(reader, &env_files)?;
        let variant = Variant {
            kind,
            original: self.application_name(None)?,
            renames_images: kind == VariantKind::Preview,
            files: value_files,
            ..Variant::default()
        };
        let files = self.files.iter().cloned().chain(self.overlay(name)).collect();
        Ok(Self { files, dir: self.dir.clone(), environment, host, variant, is_file_list_given: true })
    }

    /// Keeps a preview from reading files outside of the project, or of the repository that `find_top` returns for it.
    #[must_use]
    pub fn within_repository(mut self, find_top: fn(&Path) -> Option<&Path>) -> Self {
        self.variant.files.boundary = Some(self.host.files.resolve_links(find_top(&self.dir).unwrap_or(&self.dir)));
        self
    }

    /// Treats further files as having values of the main application. The paths are relative to the project.
    #[must_use]
    pub fn with_value_files(mut self, paths: &BTreeSet<String>) -> Self {
        self.variant.files.of_main.extend(paths.iter().map(|path| self.dir.join(path)));
        self
    }

    /// Returns the files with values of all applications of the project, apart from previews and the environment `name`.
    fn files_of_others(&self, name: &str) -> BTreeSet<PathBuf> {
        let mut found = self.variant.files.of_main.clone();
        found.extend(self.environment.files.iter().cloned());

        // A pipe can only be read once.
        let paths: Vec<PathBuf> = self.files.iter().filter(|path| self.host.files.is_file(path)).cloned().collect();
        found.extend(self.files_with_values(&paths));

        // Production may be an environment, too.
        for path in self.host.files.list(&self.dir) {
            let other = path.with_extension("").extension().unwrap_or_default().to_string_lossy().into_owned();
            if other != name && other != PREVIEW && self.overlay(&other).as_ref() == Some(&path) {
                found.extend(self.files_with_values(&[&paths[..], &[path]].concat()));
            }
        }
        found
    }

    /// Returns the env files and the files of secrets that some Compose files name.
    fn files_with_values(&self, paths: &[PathBuf]) -> BTreeSet<PathBuf> {
        let mut found = BTreeSet::new();
        let read = |interpolates| {
            let mut reader = self.reader(interpolates);
            reader.read_all(paths, &self.dir).map(|content| (content, reader.included_env_files))
        };
        // Someone who only deploys previews may lack a required variable. Other errors appear when the project is loaded.
        let Ok((content, included)) = read(true).or_else(|_| read(false)) else { return found };
        found.extend(included);

        let secrets = members(&content, "secrets", "file");
        for setting in
            members(&content, "services", "env_file").chain(members(&content, "jobs", "env_file")).chain(secrets)
        {
            let items = if let YamlValue::List(items) = &setting.kind { items.clone() } else { vec![setting.clone()] };
            for item in items {
                let mut node = item.map().and_then(|keys| keys.get("path")).unwrap_or(&item).clone();
                let expanded =
                    interpolate(&mut node, "", &|name| self.environment.get(name), &mut InterpolationNotes::default());
                found.extend(expanded.and_then(|()| YamlField { path: String::new(), node: &node }.file_path()));
            }
        }
        found
    }
}

/// Returns the value of `key` in each entry of a top-level section.
fn members<'a>(content: &'a YamlNode, section: &str, key: &'a str) -> impl Iterator<Item = &'a YamlNode> {
    let entries = content.map().and_then(|sections| sections.get(section)?.map());
    entries.into_iter().flatten().filter_map(move |(_, entry)| entry.map()?.get(key))
}
