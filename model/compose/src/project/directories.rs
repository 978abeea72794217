//! Finds the directories of a project that become volumes: those that services write to, such as `./data`.
//!
//! The specs keep their bind mounts. The leader replaces them, because it knows where the data is.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use skep_model::container::{Mount, MountKind};

use crate::document::YamlField;
use crate::files::MergedComposeFiles;
use crate::host::FileReader;
use crate::mounts::LocalBindMount;
use crate::project::ComposeProject;
use crate::scope::ComposeContext;
use crate::service::ComposeService;
use crate::volume_policies;

/// Returns the bind mounts of a service that a volume can replace: those in the project without a propagation.
fn plain_binds(service: &ComposeService) -> impl Iterator<Item = (&LocalBindMount, &Mount)> {
    service.local_binds.iter().filter(|bind| bind.is_in_project).filter_map(|bind| {
        let mount = service.mounts().iter().find(|mount| mount.target == bind.target)?;
        (mount.kind == MountKind::Bind && !mount.has_propagation()).then_some((bind, mount))
    })
}

impl ComposeProject {
    /// Fills `directories`, `written_paths` and `inputs`, and applies `x-backup` and `x-standby` of the mounts.
    pub(super) fn find_directories(
        &mut self,
        scope: &ComposeContext<'_>,
        loaded: &MergedComposeFiles,
        services: &[(&str, YamlField<'_>)],
    ) -> anyhow::Result<()> {
        // In a stack, the source of a bind mount is a path of each node.
        if scope.settings.follows_compose() {
            let reader = scope.reader;
            self.inputs = self.find_inputs(scope, loaded);
            let writable = self.services.iter().flat_map(plain_binds).filter(|(_, mount)| !mount.read_only);
            for (bind, _) in writable.filter(|(bind, _)| bind.source != scope.dir) {
                let source = &bind.source;
                self.written_paths.insert(source.clone());
                let is_directory = reader.is_dir(source) || !reader.exists(source) && !bind.has_file_names();
                // The service could change what the next deployment reads, and a link can lead anywhere.
                let has_input = self.inputs.iter().any(|input| input.starts_with(source));
                let has_link = source.ancestors().take_while(|dir| *dir != scope.dir).any(|dir| reader.is_symlink(dir));
                if is_directory && !has_input && !has_link {
                    self.directories.insert(source.clone());
                }
            }
        }

        for (_, service) in services {
            for field in service.keys()?.items("volumes")?.iter().filter(|field| field.node.map().is_some()) {
                self.apply_policies(scope, field)?;
            }
        }
        Ok(())
    }

    fn find_inputs(&self, scope: &ComposeContext<'_>, loaded: &MergedComposeFiles) -> Vec<PathBuf> {
        let mut inputs = scope.files.borrow().clone();
        for bind in self.services.iter().flat_map(|service| &service.local_binds) {
            inputs.retain(|input| *input != bind.source);
        }
        inputs.extend(loaded.files.iter().cloned());
        for build in self.services.iter().filter_map(|service| service.build.as_ref()) {
            inputs.extend([&build.context].into_iter().chain(&build.dockerfile).chain(&build.additional_dirs).cloned());
        }
        inputs
    }

    /// Applies `x-backup` and `x-standby` of a mount in the long syntax.
    fn apply_policies(&mut self, scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<()> {
        let mut keys = field.keys()?;
        if !volume_policies::KEYS.iter().any(|key| keys.take(key).is_some()) {
            return Ok(());
        }
        let source = field.resolve(&keys.text("source")?.unwrap_or_default());
        if !self.directories.iter().any(|dir| source.starts_with(dir)) {
            return Err(field.error_here(
                "x-backup and x-standby need a volume, or a writable directory in the project that 'skep up' makes one",
            ));
        }
        volume_policies::apply(scope, &source.display().to_string(), field, &mut self.services)
    }

    /// Records that a service which this deployment leaves alone writes to the directory with this path in the project.
    pub fn add_written_directory(&mut self, path: &str) {
        self.written_paths.insert(self.dir.join(path));
    }

    /// Returns the paths in the project of the directories that are volumes, and leaves their mounts to the leader.
    /// `existing` are the paths that already have a volume. They keep it if a mount moves up or down the tree.
    pub fn take_directories<'a>(
        &mut self,
        reader: &dyn FileReader,
        existing: impl Iterator<Item = &'a String>,
    ) -> anyhow::Result<Vec<String>> {
        let all: Vec<&String> = existing.collect();
        let existing: BTreeSet<PathBuf> =
            all.iter().filter(|path| self.writes_to_directory(path)).map(|path| self.dir.join(path)).collect();
        let is_inside_another = |dir: &PathBuf| {
            self.directories.iter().chain(&existing).any(|other| dir != other && dir.starts_with(other))
        };
        let outermost = self.directories.iter().filter(|dir| !is_inside_another(dir));
        self.directories = outermost.chain(&existing).cloned().collect();

        for service in &mut self.services {
            let mut taken = BTreeSet::new();
            for (bind, _) in plain_binds(service) {
                if self.directories.iter().any(|dir| bind.source.starts_with(dir)) {
                    // A volume that exists has its own files.
                    if !existing.iter().any(|dir| bind.source.starts_with(dir)) {
                        bind.check_source(reader, true)?;
                    }
                    taken.insert(bind.target.clone());
                }
            }
            service.local_binds.retain(|bind| !taken.contains(&bind.target));
        }
        all.iter().try_for_each(|path| self.check_links(reader, path))?;
        let paths = self.directories.iter().filter_map(|dir| dir.strip_prefix(&self.dir).ok());
        Ok(paths.map(|path| path.display().to_string()).collect())
    }

    /// Fails if the deployment would follow a link in a directory that containers have written to. It could lead to any
    /// file of this host.
    fn check_links(&self, reader: &dyn FileReader, path: &str) -> anyhow::Result<()> {
        let dir = self.dir.join(path);
        let mounted = self.services.iter().flat_map(|service| &service.local_binds).map(|bind| &bind.source);
        for used in mounted.chain(&self.inputs).filter(|used| used.starts_with(&dir)) {
            if let Some(link) = used.ancestors().take_while(|it| *it != dir).find(|it| reader.is_symlink(it)) {
                anyhow::bail!(
                    "{} is a symbolic link in ./{path}, where a container may have created it: delete the link",
                    link.display()
                );
            }
        }
        Ok(())
    }

    /// Returns whether an enabled service writes to the directory with this path in the project.
    fn writes_to_directory(&self, path: &str) -> bool {
        let dir = self.dir.join(Path::new(path));
        self.written_paths.iter().any(|written| written.starts_with(&dir))
            || self.directories.iter().any(|other| dir.starts_with(other))
    }
}
