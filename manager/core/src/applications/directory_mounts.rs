//! Replaces the bind mounts of a project's writable directories with mounts of volumes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_model::ServiceSpec;
use skep_model::container::{Mount, MountKind, VolumeOptions};
use skep_model::owner::NAMESPACE_LABEL;
use skep_model::project::{Project, directory_volume};

use crate::outcome::ControlError;

/// The volumes for the directories of one project.
pub(super) struct DirectoryVolumes<'a> {
    application: &'a str,
    project: &'a Path,
    /// The absolute path of each directory, with the name of its volume. Parents come first.
    volumes: Vec<(PathBuf, String)>,
}

impl<'a> DirectoryVolumes<'a> {
    pub(super) fn new(application: &'a str, project: &'a Project) -> Result<Self, ControlError> {
        let root = Path::new(&project.path);
        let mut volumes: Vec<(PathBuf, String)> = Vec::new();
        for directory in &project.directories {
            let name = directory_volume(application, &directory.path);
            if !root.is_absolute() || !directory.has_valid_path() || volumes.iter().any(|(_, other)| *other == name) {
                return Err(ControlError::invalid(format!("invalid directory {:?} in the project", directory.path)));
            }
            volumes.push((root.join(&directory.path), name));
        }
        volumes.sort();
        Ok(Self { application, project: root, volumes })
    }

    /// Returns the innermost volume that has a path, and the rest of that path.
    fn find<'p>(&self, path: &'p str) -> Option<(&String, &'p Path)> {
        self.volumes.iter().rev().find_map(|(dir, name)| Some((name, Path::new(path).strip_prefix(dir).ok()?)))
    }

    fn mount(&self, volume: &str, subpath: &Path, target: String, read_only: bool) -> Mount {
        let labels = [(NAMESPACE_LABEL.to_owned(), self.application.to_owned())].into();
        // Like a bind mount, the volume hides the files of the image.
        let options =
            VolumeOptions { no_copy: true, labels, subpath: subpath.display().to_string(), driver_config: None };
        Mount { source: volume.to_owned(), target, read_only, volume_options: Some(options), ..Mount::default() }
    }

    /// Changes the mounts and the policies of a service.
    pub(super) fn replace_binds(&self, spec: &mut ServiceSpec) -> Result<(), ControlError> {
        if let Some((dir, name)) = self.volumes.iter().find(|(_, name)| spec.named_volumes().contains_key(name)) {
            return Err(ControlError::invalid(format!(
                "volume {name} of service {} has the name of the volume for {}: choose another one",
                spec.name,
                dir.display()
            )));
        }
        for policy in &mut spec.volume_policies {
            if let Some((name, _)) = self.find(&policy.volume) {
                policy.volume.clone_from(name);
            }
        }

        let mut inner = Vec::new();
        for mount in &mut Arc::make_mut(&mut spec.task_template).container.mounts {
            let source = Path::new(&mount.source);
            let is_in_project = source.starts_with(self.project) && source != self.project;
            if mount.kind != MountKind::Bind || mount.has_propagation() || !is_in_project {
                continue;
            }
            // A mount of a parent must show the same files as the volumes in it, wherever these are.
            for (dir, name) in self.volumes.iter().filter(|(dir, _)| dir != source) {
                if let Ok(rest) = dir.strip_prefix(source) {
                    let target = Path::new(&mount.target).join(rest).display().to_string();
                    inner.push(self.mount(name, Path::new(""), target, mount.read_only));
                }
            }
            if let Some((name, subpath)) = self.find(&mount.source) {
                *mount = self.mount(name, subpath, mount.target.clone(), mount.read_only);
            }
        }
        for mount in inner {
            if !spec.has_mount_at(&mount.target) {
                Arc::make_mut(&mut spec.task_template).container.mounts.push(mount);
            }
        }
        Ok(())
    }
}
