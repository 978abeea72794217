//! Chooses the Compose files of an adoption: the user's, or a new one.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, ensure};
use skep_adoption::{Kind, Plan, Workload, compose_file, differences};
use skep_compose::environment::Dialect;
use skep_compose::files::ComposeSources;
use skep_compose::host::{FileKind, FileMetadata, FileReader};
use skep_compose::project::ComposeProject;
use skep_compose::scope::{ComposeConversionSettings, DefaultRestartCondition};
use skep_model::NodeId;

use super::AdoptArgs;
use crate::local_files::{LocalFiles, local_host, open_sources};

/// The first line of a file that an adoption has written. Only such a file is ever replaced.
const HEADER: &str = "# Written by 'skep adopt'.";

/// The project that an adoption deploys.
pub(super) struct Files {
    pub(super) project: ComposeProject,
    pub(super) paths: Vec<PathBuf>,
    /// Whether `project` is on the host that has Docker's containers.
    pub(super) is_local: bool,
    /// The differences between the user's files and what runs.
    pub(super) differences: Vec<String>,
    /// The user's files, if they are not used because of the differences.
    pub(super) rejected: Vec<PathBuf>,
    pub(super) new: Option<NewFile>,
    is_stack: bool,
}

/// A file that is only written once the user has agreed.
#[derive(Clone, Debug)]
pub(super) struct NewFile {
    pub(super) path: PathBuf,
    text: String,
}

impl FileReader for NewFile {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if path == self.path { Ok(self.text.clone().into_bytes()) } else { LocalFiles.read(path) }
    }

    fn metadata(&self, path: &Path) -> io::Result<FileMetadata> {
        let own = FileMetadata { kind: FileKind::File, len_bytes: self.text.len() as u64, uid: 0, gid: 0, mode: 0o600 };
        if path == self.path { Ok(own) } else { LocalFiles.metadata(path) }
    }

    fn is_symlink(&self, path: &Path) -> bool {
        LocalFiles.is_symlink(path)
    }
}

/// Returns the files in the current directory, if they are those of the project `name`.
fn in_current_dir(args: &AdoptArgs, name: &str) -> Option<Vec<PathBuf>> {
    let sources = open_sources(&[], &args.project.env_file).ok()?;
    let loaded = sources.load(true).ok()?;
    (sources.project_name(None, Some(&loaded)).ok()? == name).then(|| sources.files().to_vec())
}

/// Returns whether the user has Compose files for a project that has no containers.
pub(super) fn describes(args: &AdoptArgs, name: &str) -> bool {
    !args.file.is_empty() || in_current_dir(args, name).is_some()
}

/// Reads projects.
struct Reader<'a> {
    args: &'a AdoptArgs,
    plan: &'a Plan<'a>,
    env_files: Vec<PathBuf>,
}

impl Reader<'_> {
    fn read(&self, paths: &[PathBuf], new: Option<&NewFile>, is_stack: bool) -> anyhow::Result<ComposeProject> {
        let mut host = local_host()?;
        if let Some(new) = new {
            host.files = Arc::new(new.clone());
        }
        let name = &self.plan.application;
        let dialect = if is_stack { Dialect::Stack } else { Dialect::Compose };
        let sources =
            ComposeSources::open_as(dialect, host, paths, &self.env_files)?.with_project_name(Some(name.clone()));
        let loaded = sources.load(true)?;
        let mut profiles = self.args.project.profiles(&sources);
        let running = self.plan.services.iter().map(|service| service.member).filter(|member| member.is_running());
        let keys: Vec<String> = running.map(|member| member.key.clone()).collect();
        loaded.enable_services(&keys, &mut profiles)?;
        let default_restart =
            if is_stack { DefaultRestartCondition::Always } else { DefaultRestartCondition::OnFailure };
        let mut project =
            ComposeProject::read(name, &sources, &ComposeConversionSettings { default_restart, profiles }, &loaded)?;
        project.warnings.extend(loaded.unset_variables.iter().map(|name| format!("variable {name} is not set")));
        Ok(project)
    }
}

impl Files {
    /// `old_name` is the name in Docker, if there is only one. `local` is the node on which the client runs.
    pub(super) fn choose(
        args: &AdoptArgs,
        plan: &Plan<'_>,
        workloads: &[Workload<'_>],
        old_name: Option<&str>,
        local: Option<NodeId>,
    ) -> anyhow::Result<Self> {
        let only = if let [only] = workloads { Some(only) } else { None };
        let is_local = workloads.iter().flat_map(Workload::hosts).all(|host| Some(host.node) == local);
        let is_stack = only.is_some_and(|workload| workload.kind == Kind::Stack);
        let dir = only.and_then(Workload::dir).filter(|dir| is_local && dir.is_dir());
        let mut reader = Reader { args, plan, env_files: args.project.env_file.clone() };
        let mut paths: Vec<PathBuf> = args.file.iter().map(std::path::absolute).collect::<Result<_, _>>()?;
        if paths.is_empty() && args.output.is_none() {
            if let Some(workload) = only.filter(|it| dir.is_some() && it.files().iter().all(|file| file.is_file())) {
                paths = workload.files();
                if reader.env_files.is_empty() {
                    reader.env_files = workload.env_files().into_iter().filter(|file| file.is_file()).collect();
                }
            } else if let Some(name) = old_name {
                paths = in_current_dir(args, name).unwrap_or_default();
            }
        }

        let mut found = Vec::new();
        if !paths.is_empty() {
            let is_chosen = !args.file.is_empty() || workloads.is_empty();
            match reader.read(&paths, None, is_stack) {
                Ok(project) => {
                    found = differences(plan, &project);
                    if found.is_empty() || is_chosen {
                        let files = Self {
                            project,
                            paths,
                            is_local,
                            differences: found,
                            rejected: Vec::new(),
                            new: None,
                            is_stack,
                        };
                        return files.with_routes(&reader);
                    }
                }
                Err(error) if is_chosen => return Err(error),
                Err(error) => found.push(format!("{error:#}")),
            }
        }

        let path = match (&args.output, dir) {
            (Some(path), _) => std::path::absolute(path)?,
            (None, Some(dir)) => dir.join("compose.adopted.yaml"),
            (None, None) => {
                let usual = std::path::absolute(Path::new(&plan.application).join("compose.yaml"))?;
                let is_free = NewFile::new(usual.clone(), String::new()).is_ok();
                if is_free { usual } else { usual.with_file_name("compose.adopted.yaml") }
            }
        };
        let local_dir = path.parent().filter(|_| is_local);
        let text = format!("{HEADER} It describes what Docker ran.\n{}", compose_file(plan, local_dir).to_yaml()?);
        let new = NewFile::new(path, text)?;
        reader.env_files.clear();
        let project = reader
            .read(std::slice::from_ref(&new.path), Some(&new), false)
            .context("cannot describe what Docker runs")?;
        Ok(Self {
            project,
            paths: vec![new.path.clone()],
            is_local,
            differences: found,
            rejected: paths,
            new: Some(new),
            is_stack: false,
        })
    }

    /// Adds a file with the routes to the user's files. Without it, the next deployment would remove them.
    fn with_routes(mut self, reader: &Reader<'_>) -> anyhow::Result<Self> {
        let Some(proxy) = reader.plan.replaced else { return Ok(self) };
        // Another application may have a service with the proxy's key.
        let is_planned = |key: &String| reader.plan.services.iter().any(|service| service.member.key == *key);
        let is_proxy = |key: &String| !is_planned(key) && self.project.services.iter().any(|it| it.key == *key);
        let replaced = Vec::from_iter(Some(proxy.key.clone()).filter(is_proxy));
        if replaced.is_empty() && reader.plan.services.iter().all(|service| service.spec.routes.is_empty()) {
            return Ok(self);
        }
        let text = compose_file(reader.plan, None).routes_to_yaml(&replaced)?;
        let automatic = self.project.dir.join("compose.override.yaml");
        let is_free = self.paths.len() == 1 && !self.is_stack && NewFile::new(automatic.clone(), String::new()).is_ok();
        let path = if is_free { automatic } else { self.project.dir.join("compose.routes.yaml") };
        let new =
            NewFile::new(path, format!("{HEADER} It replaces Traefik. Delete it if you go back to Docker.\n{text}"))?;
        self.paths.retain(|path| *path != new.path);
        self.paths.push(new.path.clone());
        self.project = reader.read(&self.paths, Some(&new), self.is_stack)?;
        self.new = Some(new);
        Ok(self)
    }

    pub(super) fn write_new(&self) -> anyhow::Result<()> {
        let Some(NewFile { path, text }) = &self.new else { return Ok(()) };
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            match fs::read_to_string(path) {
                Ok(old) if old == *text => return Ok(()),
                // The user may have edited it.
                Ok(_) => {
                    let mut names = (1..u32::MAX).map(|number| path.with_extension(format!("yaml.old{number}")));
                    fs::rename(path, names.find(|name| !name.exists()).ok_or(io::ErrorKind::AlreadyExists)?)?;
                }
                Err(_) => {}
            }
            // Variables may have passwords.
            fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(text.as_bytes())
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the sentence that says how to deploy changes.
    pub(super) fn next_step(&self, name: &str) -> String {
        let dir = &self.project.dir;
        let files = self.paths.iter().map(|path| path.trim_prefix(dir).display().to_string());
        let defaults = local_host().and_then(|host| {
            ComposeSources::open(skep_compose::host::ComposeHost { current_dir: dir.clone(), ..host }, &[], &[])
        });
        let name_in = |sources: &ComposeSources| sources.project_name(None, sources.load(true).ok().as_ref()).ok();
        let command = match defaults.ok().filter(|sources| sources.files() == self.paths) {
            _ if self.is_stack => {
                format!("skep stack deploy{} {name}", files.map(|file| format!(" -c {file}")).collect::<String>())
            }
            Some(sources) if name_in(&sources).as_deref() == Some(name) => "skep up".to_owned(),
            Some(_) => format!("skep up -p {name}"),
            None => format!("skep up -p {name}{}", files.map(|file| format!(" -f {file}")).collect::<String>()),
        };
        format!("To deploy changes of {name}, run '{command}' in {}.", dir.display())
    }
}

impl NewFile {
    fn new(path: PathBuf, text: String) -> anyhow::Result<Self> {
        let is_free = !path.exists() || fs::read_to_string(&path).is_ok_and(|old| old.starts_with(HEADER));
        ensure!(is_free, "{} exists: deploy it with --file, or name a new file with --output", path.display());
        Ok(Self { path, text })
    }
}
