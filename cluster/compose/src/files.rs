//! Finds and reads the Compose files of a project, with the files that they include or extend.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::document::{YamlField, YamlNode, YamlValue};
use crate::environment::ComposeEnvironment;
use crate::interpolation::interpolate;
use crate::merge::merge;

/// The default names of a Compose file, in order of preference.
const FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];
/// The top-level Compose sections that are imported from the files listed in `include`.
const SECTIONS: [&str; 5] = ["services", "networks", "volumes", "configs", "secrets"];

/// The Compose files of a project and the variables that they can use.
#[derive(Debug)]
pub struct ComposeSources {
    /// The paths of the Compose files. Later files override earlier files.
    pub(crate) files: Vec<PathBuf>,
    /// The directory that relative paths refer to.
    pub dir: PathBuf,
    pub environment: ComposeEnvironment,
}

/// The merged content of all files.
#[derive(Debug)]
pub struct MergedComposeFiles {
    pub(crate) content: YamlNode,
    /// All files that were read.
    pub files: Vec<PathBuf>,
    /// The variables that were replaced with an empty string, because they are not set.
    pub unset_variables: Vec<String>,
}

impl MergedComposeFiles {
    pub fn to_yaml(&self) -> anyhow::Result<String> {
        Ok(serde_saphyr::to_string(&self.content)?.trim_end().to_owned())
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
    pub fn open(files: &[PathBuf], env_files: &[PathBuf]) -> anyhow::Result<Self> {
        Self::open_in(&std::env::current_dir()?, files, env_files)
    }

    fn open_in(current: &Path, files: &[PathBuf], env_files: &[PathBuf]) -> anyhow::Result<Self> {
        let absolute = |path: &PathBuf| if path == Path::new("-") { path.clone() } else { current.join(path) };
        let mut files: Vec<PathBuf> = files.iter().map(absolute).collect();
        let mut dir = match files.first().map(|first| first.parent()) {
            Some(Some(parent)) if parent.is_absolute() => parent.to_owned(),
            Some(_) => current.to_owned(),
            None => find_dir(current).unwrap_or_else(|| current.to_owned()),
        };
        let mut environment = ComposeEnvironment::default();
        let default = dir.join(".env");
        if env_files.is_empty() && default.is_file() {
            environment.add_file(&default)?;
        }
        // Read in reverse order: later files take precedence, and `add_file` never overwrites.
        env_files.iter().rev().try_for_each(|path| environment.add_file(path))?;
        if files.is_empty() {
            files = match environment.get("COMPOSE_FILE").filter(|list| !list.is_empty()) {
                Some(list) => list.split(':').map(|file| dir.join(file)).collect(),
                None => files_in(&dir),
            };
            // If COMPOSE_FILE names files in another directory, that directory becomes the project
            // directory.
            let file_dir =
                files.first().and_then(|first| first.parent()).filter(|own| **own != dir).map(Path::to_owned);
            if let Some(own) = file_dir {
                dir = own;
                let default = dir.join(".env");
                if env_files.is_empty() && default.is_file() {
                    environment.add_file(&default)?;
                }
            }
        }
        anyhow::ensure!(
            !files.is_empty(),
            "there is no Compose file in {}: create a compose.yaml, or name a file with --file",
            dir.display()
        );
        Ok(Self { files, dir, environment })
    }

    /// Returns the name of the application. Its stack has the same name.
    pub fn project_name(&self, given: Option<String>, loaded: Option<&MergedComposeFiles>) -> anyhow::Result<String> {
        let configured = || self.environment.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty());
        let given = given.or_else(configured).or_else(|| loaded?.name());
        let name = given.unwrap_or_else(|| {
            let dir = self.dir.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            let is_allowed = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
            let name: String = dir.chars().filter(is_allowed).collect();
            name.trim_start_matches(['-', '_']).to_owned()
        });
        anyhow::ensure!(
            !name.is_empty(),
            "cannot derive a project name from the directory name: set one with --project-name"
        );
        Ok(name)
    }

    /// Reads and merges the files.
    pub fn load(&self, interpolates: bool) -> anyhow::Result<MergedComposeFiles> {
        let environment = self.environment.clone();
        let mut reader =
            ComposeReader { environment, interpolates, unset: Vec::new(), files: Vec::new(), including: Vec::new() };
        let content = reader.read_all(&self.files, &self.dir)?;
        Ok(MergedComposeFiles { content, files: reader.files, unset_variables: reader.unset })
    }
}

/// Returns the closest directory with a Compose file: `dir` or one of its parents.
fn find_dir(dir: &Path) -> Option<PathBuf> {
    dir.ancestors().find(|dir| !files_in(dir).is_empty()).map(Path::to_owned)
}

/// Returns the paths of a directory's Compose file and its optional override file, such as
/// `compose.override.yaml`.
fn files_in(dir: &Path) -> Vec<PathBuf> {
    let Some(name) = FILE_NAMES.into_iter().find(|name| dir.join(name).is_file()) else { return Vec::new() };
    let stem = name.split('.').next().unwrap_or(name);
    let overrides = ["yaml", "yml"].map(|extension| dir.join(format!("{stem}.override.{extension}")));
    std::iter::once(dir.join(name)).chain(overrides.into_iter().find(|path| path.is_file())).collect()
}

struct ComposeReader {
    environment: ComposeEnvironment,
    interpolates: bool,
    /// Variables that are used, but not set.
    unset: Vec<String>,
    files: Vec<PathBuf>,
    /// The stack of files whose `include` section is being read, used to detect cycles.
    including: Vec<PathBuf>,
}

impl ComposeReader {
    fn read_all(&mut self, paths: &[PathBuf], dir: &Path) -> anyhow::Result<YamlNode> {
        let mut merged: Option<YamlNode> = None;
        for path in paths {
            let mut file = self.parse(path, dir)?;
            let services = file.map().and_then(|map| map.get("services")).and_then(YamlNode::map).cloned();
            for name in services.iter().flat_map(BTreeMap::keys) {
                let service = self.extended(services.as_ref().unwrap_or(&BTreeMap::new()), name, &mut Vec::new())?;
                let services = file.map_mut().and_then(|map| map.get_mut("services")).and_then(YamlNode::map_mut);
                services.and_then(|services| services.insert(name.clone(), service));
            }
            self.include(&mut file, path)?;
            merged = Some(match merged {
                Some(before) => merge("", before, file),
                None => file,
            });
        }
        merged.context("no Compose file is given")
    }

    fn parse(&mut self, path: &Path, dir: &Path) -> anyhow::Result<YamlNode> {
        let is_input = path == Path::new("-");
        let text = if is_input { std::io::read_to_string(std::io::stdin()) } else { std::fs::read_to_string(path) };
        let current = std::env::current_dir()?;
        let relative = path.strip_prefix(&current).ok().filter(|_| current != Path::new("/"));
        let name = relative.unwrap_or(path).display().to_string();
        let mut file = YamlNode::parse(&name, dir, &text.with_context(|| format!("cannot read {name}"))?)?;
        if !is_input {
            self.files.push(path.to_owned());
        }
        if self.interpolates {
            interpolate(&mut file, "", &|name| self.environment.get(name), &mut self.unset)?;
        }
        Ok(file)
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
        let others = other.as_ref().map(|file| file.map().and_then(|map| map.get("services")).and_then(YamlNode::map));
        let others = others.map_or(Some(services), |others| others);
        let found = others.filter(|services| services.contains_key(&base));
        let found = found.ok_or_else(|| field.error_here(format_args!("there is no service {base:?} to extend")))?;
        if chain.contains(&(found[&base].file().to_owned(), base.clone())) {
            return Err(field.error_here(format_args!("service {base:?} extends itself")));
        }
        Ok(merge("", self.extended(found, &base, chain)?, service))
    }

    /// Adds the content of the files in `include`.
    fn include(&mut self, file: &mut YamlNode, path: &Path) -> anyhow::Result<()> {
        let Some(list) = file.map_mut().and_then(|map| map.remove("include")) else { return Ok(()) };
        self.including.push(path.to_owned());
        for field in (YamlField { path: "include".to_owned(), node: &list }).items()? {
            let included = self.included(&field)?;
            for section in SECTIONS {
                let entries = included.map().and_then(|map| map.get(section)).and_then(YamlNode::map);
                for (name, node) in entries.into_iter().flatten() {
                    add(file, section, name, node, &field)?;
                }
            }
        }
        self.including.pop();
        Ok(())
    }

    /// Reads the files of one entry of `include`.
    fn included(&mut self, field: &YamlField<'_>) -> anyhow::Result<YamlNode> {
        let (mut paths, mut dir, mut env_files) = (Vec::new(), None, Vec::new());
        if let YamlValue::Map(_) = &field.node.kind {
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
        let default = dir.join(".env");
        if env_files.is_empty() && default.is_file() {
            env_files.push(default);
        }
        let mut environment = self.environment.clone();
        field.with_location(env_files.iter().rev().try_for_each(|path| environment.add_file(path)))?;
        let outer = std::mem::replace(&mut self.environment, environment);
        let content = self.read_all(&paths, &dir)?;
        self.environment = outer;
        Ok(content)
    }
}

/// Adds an included service, network or other object to a file. Returns an error if the file has a
/// different definition with the same name.
fn add(file: &mut YamlNode, section: &str, name: &str, node: &YamlNode, include: &YamlField<'_>) -> anyhow::Result<()> {
    let empty = file.with_kind(YamlValue::Map(BTreeMap::new()));
    let Some(map) = file.map_mut() else { return Ok(()) };
    let section_node = map.entry(section.to_owned()).or_insert(empty);
    if section_node.is_null() {
        section_node.kind = YamlValue::Map(BTreeMap::new());
    }
    let Some(entries) = section_node.map_mut() else { return Ok(()) };
    match entries.get(name) {
        Some(own) if serde_json::to_value(own)? != serde_json::to_value(node)? => Err(own.error_here(
            &format!("{section}.{name}"),
            format_args!(
                "included file {} defines it differently: rename one of them",
                include.text().unwrap_or_default()
            ),
        )),
        Some(_) => Ok(()),
        None => {
            entries.insert(name.to_owned(), node.clone());
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes files to a new directory and loads the project in it.
    fn load(files: &[(&str, &str)]) -> Result<serde_json::Value, String> {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let sources = ComposeSources::open(&[dir.path().join("compose.yaml")], &[]).unwrap();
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
    fn project_is_in_the_directory_of_the_first_compose_file() {
        let dir = tempfile::tempdir().unwrap();
        let project = dir.path().join("deploy");
        std::fs::create_dir(&project).unwrap();
        std::fs::write(dir.path().join(".env"), "COMPOSE_FILE=deploy/compose.yaml").unwrap();
        std::fs::write(project.join(".env"), "TAG=7").unwrap();
        std::fs::write(project.join("compose.yaml"), "services: {}").unwrap();
        let sources = ComposeSources::open_in(dir.path(), &[], &[]).unwrap();
        assert_eq!((sources.dir, sources.environment.get("TAG")), (project, Some("7".to_owned())));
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
        let (main, other) = ("include: [b.yaml]\nservices: {a: {image: x}}", "services: {a: {image: y}}");
        let error = load(&[("compose.yaml", main), ("b.yaml", other)]).unwrap_err();
        assert!(error.contains("compose.yaml:2: services.a: included file b.yaml defines it differently"), "{error}");
    }
}
