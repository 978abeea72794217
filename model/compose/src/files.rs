//! Finds and reads the Compose files of a project, with the files that they include or extend.

mod environments;
mod printing;
mod stack_overrides;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

pub use self::environments::EnvironmentEntry;
pub use self::environments::name_in_environment;
use crate::document::{InterpolationNotes, YamlField, YamlNode, YamlValue, clean, interpolate};
use crate::environment::{ComposeEnvironment, Dialect, EnvFile};
use crate::extensions;
use crate::host::{ComposeHost, FileReader};
use crate::limits::{INCLUDES_MAX, TEXT_LEN_MAX, VALUES_MAX};
use crate::merge::{merge, remove_inherited, settle};
use crate::variant::Variant;

/// The default names of a Compose file, in order of preference.
const FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The default names of the file that overrides it, in order of preference.
const OVERRIDE_NAMES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
/// The top-level sections whose entries have the keys of a service. They share one set of names.
const WORKLOAD_SECTIONS: [&str; 2] = ["services", "jobs"];
/// The variable that contains the name of the project.
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// The Compose files of a project and the variables that they can use.
#[derive(Debug)]
pub struct ComposeSources {
    /// The paths of the Compose files. Later files override earlier files.
    pub(crate) files: Vec<PathBuf>,
    /// The directory that relative paths refer to.
    pub dir: PathBuf,
    pub environment: ComposeEnvironment,
    pub(crate) host: ComposeHost,
    pub variant: Variant,
    /// Whether an option or a variable has named the Compose files.
    is_file_list_given: bool,
}

/// The merged content of all files.
#[derive(Debug)]
pub struct MergedComposeFiles {
    pub(crate) content: YamlNode,
    pub(crate) is_interpolated: bool,
    /// All files that were read.
    pub files: Vec<PathBuf>,
    /// The variables that were replaced with an empty string, because they are not set.
    pub unset_variables: Vec<String>,
    /// The warnings about variables and `.env` files.
    pub warnings: Vec<String>,
}

impl MergedComposeFiles {
    /// Adds the profiles of the named services to `profiles`, unless these services are already
    /// enabled. Naming a service on the command line has this effect in Compose.
    pub fn enable_services(&self, names: &[String], profiles: &mut Vec<String>) -> anyhow::Result<()> {
        let mut keys = (YamlField { path: String::new(), node: &self.content }).keys()?;
        let mut services = Vec::new();
        for section in WORKLOAD_SECTIONS.into_iter().filter_map(|section| keys.take(section)) {
            services.extend(section.entries()?);
        }
        let given = profiles.clone();
        for (_, service) in services.into_iter().filter(|(key, _)| names.iter().any(|name| name == key)) {
            let own = service.keys()?.texts("profiles")?;
            if !own.iter().any(|profile| given.contains(profile)) {
                profiles.extend(own);
            }
        }
        Ok(())
    }

    /// Fails if one of Skep's `x-` keys is misspelt or in the wrong place. Returns warnings for those
    /// that may be meant as a label or a variable.
    pub fn check_extensions(&self) -> anyhow::Result<Vec<String>> {
        extensions::check_project(&YamlField { path: String::new(), node: &self.content })
    }

    /// Returns one Compose file that means the same.
    pub fn to_yaml(&self) -> anyhow::Result<String> {
        printing::to_yaml(&self.content, self.is_interpolated)
    }

    /// Returns the project name from the top-level `name` key.
    pub fn name(&self) -> Option<String> {
        let field = |node| YamlField { path: "name".to_owned(), node };
        self.content.map()?.get("name").map(field)?.text().ok().filter(|name| !name.is_empty())
    }
}

impl ComposeSources {
    /// Selects `files`, or the Compose files of the current directory if `files` is empty. Reads
    /// variables from `env_files`, by default from `.env`.
    pub fn open(host: ComposeHost, files: &[PathBuf], env_files: &[PathBuf]) -> anyhow::Result<Self> {
        Self::open_as(Dialect::Compose, host, files, env_files)
    }

    /// Like [`open`](Self::open), with the rules of a client. A stack has no default for `env_files`. Docker's stacks
    /// lack this option, so its files always have the syntax of Compose.
    pub fn open_as(
        dialect: Dialect,
        host: ComposeHost,
        files: &[PathBuf],
        env_files: &[PathBuf],
    ) -> anyhow::Result<Self> {
        let reader = &*host.files;
        let current = &host.current_dir;
        let absolute = |path: &Path| if path == Path::new("-") { path.to_owned() } else { clean(&current.join(path)) };
        let dir_of = |files: &[PathBuf]| {
            files.first().and_then(|first| first.parent()).filter(|dir| dir.is_absolute()).unwrap_or(current).to_owned()
        };
        let mut files: Vec<PathBuf> = files.iter().map(|path| absolute(path)).collect();
        let mut env_files: Vec<PathBuf> = env_files.iter().map(|path| absolute(path)).collect();
        let mut environment =
            ComposeEnvironment { dialect, variables: host.variables.clone(), ..ComposeEnvironment::default() };
        let has_default = dialect == Dialect::Compose;
        if has_default
            && env_files.is_empty()
            && let Some(list) = environment.get("COMPOSE_ENV_FILES").filter(|list| !list.is_empty())
        {
            env_files = list.split(',').map(|path| absolute(Path::new(path))).collect();
        }
        environment.add_files(reader, &Vec::from_iter(env_files.iter().cloned().map(EnvFile::own)))?;
        let is_disabled = |value: String| matches!(value.to_lowercase().as_str(), "1" | "t" | "true");
        let reads_default = has_default
            && env_files.is_empty()
            && !environment.get("COMPOSE_DISABLE_ENV_FILE").is_some_and(is_disabled);
        let default_in = |dir: &Path| {
            Vec::from_iter(
                Some(dir.join(".env")).filter(|path| reads_default && reader.is_file(path)).map(EnvFile::own),
            )
        };
        environment.add_files(reader, &default_in(&dir_of(&files)))?;
        let is_file_list_given =
            !files.is_empty() || environment.get("COMPOSE_FILE").is_some_and(|list| !list.is_empty());
        if files.is_empty() {
            let separator = environment.get("COMPOSE_PATH_SEPARATOR").filter(|text| !text.is_empty());
            files = match environment.get("COMPOSE_FILE").filter(|list| !list.is_empty()) {
                Some(list) => {
                    list.split(separator.as_deref().unwrap_or(":")).map(|path| absolute(Path::new(path))).collect()
                }
                None => current.ancestors().find_map(|dir| files_in(reader, dir)).unwrap_or_default(),
            };
            // The files may be in another directory, which has its own `.env`.
            environment.add_files(reader, &default_in(&dir_of(&files)))?;
        }
        let dir = dir_of(&files);
        anyhow::ensure!(
            !files.is_empty(),
            "there is no Compose file in {}: create a compose.yaml, or name a file with --file",
            dir.display()
        );
        let mut variant = Variant::default();
        variant.files.usage = environment.usage.clone();
        variant.files.dir.clone_from(&dir);
        Ok(Self { files, dir, environment, host, variant, is_file_list_given })
    }

    /// Records whether the default files include an override file. It often has values, and Git often ignores it.
    pub(crate) fn record_override_file(&self, value_files: &crate::value_files::ValueFiles) {
        let mut usage = value_files.usage.lock();
        if self.files.iter().any(|file| OVERRIDE_NAMES.iter().any(|name| file.ends_with(name))) {
            usage.given_files.insert("compose.override.yaml".to_owned());
        } else if !self.is_file_list_given {
            usage.missing_files.insert("compose.override.yaml".to_owned());
        }
    }

    /// Leaves out `compose.override.yaml`, unless the user has named it. Returns its path if it was left out.
    pub fn skip_override_file(&mut self) -> Option<PathBuf> {
        if self.is_file_list_given || self.files.len() == 1 { None } else { self.files.pop() }
    }

    /// Returns the env files that have provided the variables for the Compose files.
    #[must_use]
    pub fn env_files(&self) -> &[PathBuf] {
        &self.environment.files
    }

    #[must_use]
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Sets the name from the command line, which the files see as `COMPOSE_PROJECT_NAME`. A stack's files do not.
    #[must_use]
    pub fn with_project_name(mut self, name: Option<String>) -> Self {
        let name = name.filter(|_| self.environment.dialect == Dialect::Compose);
        self.environment.variables.extend(name.map(|name| (NAME_VARIABLE.to_owned(), name)));
        self
    }

    /// Returns whether the command line or a variable has set the name of the project.
    #[must_use]
    pub fn has_chosen_name(&self) -> bool {
        self.environment.get(NAME_VARIABLE).is_some_and(|name| !name.is_empty())
    }

    /// Returns the enabled profiles: `given`, or else the list in `COMPOSE_PROFILES`.
    pub fn profiles(&self, given: &[String]) -> Vec<String> {
        let list = self.environment.get("COMPOSE_PROFILES").unwrap_or_default();
        if given.is_empty() { list.split(',').map(|name| name.trim().to_owned()).collect() } else { given.to_vec() }
    }

    /// Returns the name of the application. Its stack has the same name.
    pub fn project_name(&self, given: Option<String>, loaded: Option<&MergedComposeFiles>) -> anyhow::Result<String> {
        let name = given.unwrap_or_else(|| self.name_with(loaded.and_then(MergedComposeFiles::name)));
        anyhow::ensure!(
            !name.is_empty(),
            "cannot derive a project name from the directory name: set one with --project-name"
        );
        Ok(name)
    }

    /// Returns `COMPOSE_PROJECT_NAME`, or else the normalized name of the files or their directory.
    fn name_with(&self, in_files: Option<String>) -> String {
        self.environment.get(NAME_VARIABLE).filter(|name| !name.is_empty()).unwrap_or_else(|| {
            let name =
                in_files.unwrap_or_else(|| self.dir.file_name().unwrap_or_default().to_string_lossy().into_owned());
            let name = name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_'), "");
            name.trim_start_matches(['-', '_']).to_owned()
        })
    }

    fn reader(&self, interpolates: bool) -> ComposeReader<'_> {
        ComposeReader {
            host: &self.host,
            variant: &self.variant,
            environment: self.environment.clone(),
            interpolates,
            notes: InterpolationNotes::default(),
            texts: BTreeMap::new(),
            including: Vec::new(),
            included_env_files: Vec::new(),
            values: 0,
            text_len: 0,
            includes: 0,
        }
    }

    /// Reads and merges the files.
    pub fn load(&self, interpolates: bool) -> anyhow::Result<MergedComposeFiles> {
        let mut reader = self.reader(interpolates);
        // The name comes first, because all other values can refer to it.
        let mut name = None;
        for path in &self.files {
            let documents = reader.documents(path, &self.dir)?;
            name = documents.iter().rev().find_map(|document| document.map()?.get("name")).cloned().or(name);
        }
        if let Some(name) = name.as_mut().filter(|_| interpolates) {
            interpolate(name, "name", &|name| self.environment.get(name), &mut InterpolationNotes::default())?;
        }
        let name = name.as_ref().map(|node| YamlField { path: "name".to_owned(), node }.text()).transpose()?;
        if self.environment.dialect == Dialect::Compose {
            let name = self.name_with(name.filter(|name| !name.is_empty()));
            reader.environment.variables.insert(NAME_VARIABLE.to_owned(), name);
        }
        let content = reader.read_all(&self.files, &self.dir)?;
        let files = reader.texts.into_keys().filter(|path| path.is_absolute()).collect();
        Ok(MergedComposeFiles {
            content,
            is_interpolated: interpolates,
            files,
            unset_variables: reader.notes.unset,
            warnings: [self.environment.warnings.clone(), reader.notes.warnings].concat(),
        })
    }
}

/// Returns the paths of a directory's Compose file and its optional override file.
fn files_in(reader: &dyn FileReader, dir: &Path) -> Option<Vec<PathBuf>> {
    let find = |names: [&str; 4]| names.into_iter().map(|name| dir.join(name)).find(|path| reader.is_file(path));
    Some(std::iter::once(find(FILE_NAMES)?).chain(find(OVERRIDE_NAMES)).collect())
}

/// Returns the services and jobs of a file, by their names.
fn workloads_of(file: &YamlNode) -> BTreeMap<String, YamlNode> {
    let sections = WORKLOAD_SECTIONS.into_iter().filter_map(|section| file.map()?.get(section)?.map());
    sections.flat_map(BTreeMap::clone).collect()
}

struct ComposeReader<'a> {
    host: &'a ComposeHost,
    variant: &'a Variant,
    environment: ComposeEnvironment,
    interpolates: bool,
    notes: InterpolationNotes,
    /// The content of each file. The standard input can only be read once.
    texts: BTreeMap<PathBuf, String>,
    /// The stack of files whose `include` section is being read, used to detect cycles.
    including: Vec<PathBuf>,
    /// The env files that the entries of `include` name.
    included_env_files: Vec<PathBuf>,
    /// The numbers of values, of their bytes, and of entries of `include` so far.
    values: usize,
    text_len: usize,
    includes: usize,
}

impl ComposeReader<'_> {
    /// Counts the values that `node` adds to the project.
    fn count(&mut self, node: &YamlNode) -> anyhow::Result<()> {
        self.values += node.count();
        anyhow::ensure!(
            self.values <= VALUES_MAX,
            "{}: the project has more than {VALUES_MAX} values, including those of include and extends",
            node.file()
        );
        self.text_len += node.text_len();
        anyhow::ensure!(
            self.text_len <= TEXT_LEN_MAX,
            "{}: the project has more than {} MiB of text, including that of include and extends",
            node.file(),
            TEXT_LEN_MAX >> 20
        );
        Ok(())
    }

    fn read_all(&mut self, paths: &[PathBuf], dir: &Path) -> anyhow::Result<YamlNode> {
        let mut merged: Option<YamlNode> = None;
        for path in paths {
            for file in self.parse(path, dir)? {
                self.count(&file)?;
                let mut file = self.include(file, path)?;
                let written = workloads_of(&file);
                for section in WORKLOAD_SECTIONS {
                    let entries = file.map_mut().and_then(|map| map.get_mut(section)).and_then(YamlNode::map_mut);
                    for (name, entry) in entries.into_iter().flatten() {
                        if entry.map().is_some_and(|keys| keys.contains_key("extends")) {
                            *entry = self.extended(&written, name, &mut Vec::new())?;
                        }
                    }
                }
                let mut all = match merged {
                    Some(before) if self.interpolates && self.environment.dialect == Dialect::Stack => {
                        stack_overrides::merge_files(&*self.host.files, before, file)
                    }
                    Some(before) => merge(&[], before, file),
                    None => file,
                };
                settle(&[], &mut all);
                merged = Some(all);
            }
        }
        merged.context("the Compose file is empty")
    }

    /// Returns the YAML documents of a file as they are written.
    fn documents(&mut self, path: &Path, dir: &Path) -> anyhow::Result<Vec<YamlNode>> {
        let current = &self.host.current_dir;
        let relative = path.strip_prefix(current).ok().filter(|_| current != Path::new("/"));
        let name = relative.unwrap_or(path).display().to_string();
        if !self.texts.contains_key(path) {
            let bytes = self.host.files.read(path).with_context(|| format!("cannot read {name}"))?;
            self.texts
                .insert(path.to_owned(), String::from_utf8(bytes).with_context(|| format!("cannot read {name}"))?);
        }
        YamlNode::parse(&name, dir, &self.texts[path], &self.environment)
    }

    /// Returns the YAML documents of a file, with the values of variables.
    fn parse(&mut self, path: &Path, dir: &Path) -> anyhow::Result<Vec<YamlNode>> {
        let mut documents = self.documents(path, dir)?;
        for document in documents.iter_mut().filter(|_| self.interpolates) {
            interpolate(document, "", &|name| self.environment.use_value(name), &mut self.notes)?;
        }
        Ok(documents)
    }

    /// Returns a service merged with the base service named in `extends`. `chain` lists the
    /// services being extended, with their files, to detect cycles.
    fn extended(
        &mut self,
        services: &BTreeMap<String, YamlNode>,
        name: &str,
        chain: &mut Vec<(String, String)>,
    ) -> anyhow::Result<YamlNode> {
        let mut service = services[name].clone();
        let Some(extends) = service.map_mut().and_then(|map| map.remove("extends")) else { return Ok(service) };
        let field = YamlField { path: format!("services.{name}.extends"), node: &extends };
        chain.push((service.file().to_owned(), name.to_owned()));
        let (base, path) = match &extends.kind {
            YamlValue::Map(_) => {
                extensions::check_settings(&field)?;
                let mut keys = field.keys()?;
                let base = keys.text("service")?.ok_or_else(|| field.error_here("service is missing"))?;
                let path = keys.take("file").map(|field| field.file_path()).transpose()?;
                keys.finish()?;
                (base, path)
            }
            YamlValue::Scalar(_) | YamlValue::List(_) => (field.text()?, None),
        };
        let other = match &path {
            Some(path) => Some(self.parse(path, path.parent().unwrap_or_else(|| Path::new("/")))?),
            None => None,
        };
        let others = other.as_ref().map(|documents| documents.first().map(workloads_of));
        let others = others.as_ref().map_or(Some(services), Option::as_ref);
        let found = others.filter(|services| services.contains_key(&base));
        let found = found.ok_or_else(|| field.error_here(format_args!("there is no service {base:?} to extend")))?;
        if chain.contains(&(found[&base].file().to_owned(), base.clone())) {
            return Err(field.error_here(format_args!("service {base:?} extends itself")));
        }
        let mut base = self.extended(found, &base, chain)?;
        self.count(&base)?;
        remove_inherited(&mut service, &base);
        settle(&["services", name], &mut base);
        if let Some(build) = base.map_mut().and_then(|map| map.get_mut("build")).filter(|build| build.map().is_some()) {
            // The default context is the directory of the extending file.
            *build = extends.with_kind(build.kind.clone());
        }
        Ok(merge(&["services", name], base, service))
    }

    /// Adds the content of the files in `include`. The including file takes precedence.
    fn include(&mut self, mut file: YamlNode, path: &Path) -> anyhow::Result<YamlNode> {
        let Some(list) = file.map_mut().and_then(|map| map.remove("include")) else { return Ok(file) };
        self.including.push(path.to_owned());
        for field in (YamlField { path: "include".to_owned(), node: &list }).items()? {
            self.includes += 1;
            if self.includes > INCLUDES_MAX {
                return Err(
                    field.error_here(format_args!("the project follows more than {INCLUDES_MAX} entries of include"))
                );
            }
            let mut included = self.included(&field)?;
            included.map_mut().and_then(|map| map.remove("name"));
            file = merge(&[], included, file);
        }
        self.including.pop();
        Ok(file)
    }

    /// Reads the files of one entry of `include`.
    fn included(&mut self, field: &YamlField<'_>) -> anyhow::Result<YamlNode> {
        let mut paths = Vec::new();
        let mut dir = None;
        let mut env_files = Vec::new();
        if let YamlValue::Map(_) = &field.node.kind {
            extensions::check_settings(field)?;
            let mut keys = field.keys()?;
            paths.extend(keys.texts("path")?.iter().map(|path| field.resolve(path)));
            dir = keys.text("project_directory")?.map(|dir| field.resolve(&dir));
            env_files.extend(keys.texts("env_file")?.iter().map(|path| field.resolve(path)));
            keys.finish()?;
        } else {
            paths.push(field.file_path()?);
        }
        let first = paths.first().ok_or_else(|| field.error_here("path is missing"))?;
        if let Some(path) = paths.iter().find(|path| self.including.contains(path)) {
            return Err(field.error_here(format_args!("{} includes itself", path.display())));
        }
        let dir = dir.unwrap_or_else(|| first.parent().unwrap_or_else(|| Path::new("/")).to_owned());
        let is_required = !env_files.is_empty();
        if !is_required && self.environment.dialect == Dialect::Compose {
            env_files.push(dir.join(".env"));
        }
        let mut chosen = Vec::new();
        for path in env_files {
            chosen.extend(field.with_location(self.variant.files.env_files(
                &*self.host.files,
                &path,
                Some(field.node),
                is_required,
            ))?);
            self.included_env_files.push(path);
        }
        let mut environment = self.environment.clone();
        field.with_location(environment.add_files(&*self.host.files, &chosen))?;
        let outer = std::mem::replace(&mut self.environment, environment);
        let content = self.read_all(&paths, &dir)?;
        self.environment = outer;
        Ok(content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Loads the project in a directory with these files.
    fn load(files: &[(&str, &str)]) -> Result<serde_json::Value, String> {
        let sources = ComposeSources::open(ComposeHost::with_files(files), &[], &[]).unwrap();
        let loaded = sources.load(true).map_err(|error| format!("{error:#}"));
        loaded.map(|loaded| serde_json::to_value(loaded.content).unwrap())
    }

    #[test]
    fn services_extend_others_in_the_same_and_in_other_files() {
        let main = "services:
  web: {extends: {service: app, file: lib/common.yaml}, environment: [B=2]}
  small: {extends: web, command: small}";
        let common = "services:
  base: {image: 'app:${TAG}', environment: {A: 1, B: 1}}
  app: {extends: {service: base}, ports: ['80']}";
        let loaded = load(&[("compose.yaml", main), ("lib/common.yaml", common), (".env", "TAG=7")]).unwrap();
        let (web, small) = (&loaded["services"]["web"], &loaded["services"]["small"]);
        assert_eq!(web["image"], "app:7");
        assert_eq!(web["environment"], serde_json::json!({"A": 1, "B": "2"}));
        assert_eq!((&small["ports"], &small["command"]), (&web["ports"], &serde_json::json!("small")));
    }

    #[test]
    fn single_values_are_merged_like_lists() {
        let base = "services: {web: {build: ./app, env_file: a.env, dns: 1.1.1.1, tmpfs: }}";
        let main = "services:
  web: {extends: {service: web, file: base.yaml}, build: {target: dev}, env_file: b.env, dns: [8.8.8.8], tmpfs: /run}";
        let web = load(&[("compose.yaml", main), ("base.yaml", base)]).unwrap()["services"]["web"].clone();
        let want = serde_json::json!({
            "build": {"context": "./app", "target": "dev"},
            "env_file": ["a.env", "b.env"],
            "dns": ["1.1.1.1", "8.8.8.8"],
            "tmpfs": "/run",
        });
        assert_eq!(web, want);
    }

    #[test]
    fn later_files_can_replace_and_remove_values() {
        let base = "services: {web: {image: a, ports: ['80'], volumes: ['/a'], environment: {A: 1}, restart: always}}";
        let main = "services:
  web:
    extends: {service: web, file: base.yaml}
    ports: !override ['81']
    volumes: !reset []
    restart: !reset null
    environment: {B: 2}";
        let web = load(&[("compose.yaml", main), ("base.yaml", base)]).unwrap()["services"]["web"].clone();
        let want = serde_json::json!({"image": "a", "ports": ["81"], "environment": {"A": 1, "B": 2}});
        assert_eq!(web, want);
    }

    #[test]
    fn included_files_add_their_objects_with_their_own_variables() {
        let main = "include: [db/compose.yaml, {path: cache.yaml}]\nservices: {web: {image: 'web:${TAG}'}}";
        let db = "services: {db: {image: 'db:${TAG}${SIZE}'}}\nvolumes: {data: }";
        let cache = "services: {cache: {image: cache}}";
        let files = [("compose.yaml", main), (".env", "TAG=1"), ("db/.env", "TAG=2\nSIZE=xl"), ("cache.yaml", cache)];
        let loaded = load(&[&files[..], &[("db/compose.yaml", db)]].concat()).unwrap();
        let image = |name: &str| loaded["services"][name]["image"].as_str().unwrap().to_owned();
        assert_eq!(["web", "db", "cache"].map(image), ["web:1", "db:1xl", "cache"]);
        assert!(loaded["volumes"].get("data").is_some() && loaded.get("include").is_none());
    }

    #[test]
    fn mistakes_in_extends_and_include_are_reported_with_the_line() {
        let check = |text: &str, want: &str| {
            let error = load(&[("compose.yaml", text)]).unwrap_err();
            assert!(error.contains(want), "{error}");
        };
        check("services:\n  a: {extends: b}\n  b: {extends: a}", "service \"a\" extends itself");
        check("services:\n  a: {extends: c}", "compose.yaml:2: services.a.extends: there is no service \"c\"");
        check("services:\n  a: {extends: {service: c, file: none.yaml}}", "cannot read");
        check("include: [compose.yaml]", "compose.yaml:1: include[0]: ");
    }
}
