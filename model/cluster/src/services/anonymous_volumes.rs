//! Makes the anonymous volumes of a stack's services persistent, as they are with `docker compose`.
//!
//! Each task gets a new, empty volume for a mount without a source. In a stack, such a mount
//! therefore gets a name: `shop_db_data` for `/data` in the service `shop_db`. Further replicas use
//! `shop_db_data.2` and so on.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::container::{Mount, MountKind};
use crate::expansion::TemplateContext;
use crate::owner::NAMESPACE_LABEL;
use crate::{ServiceMode, ServiceSpec};

/// The label of an anonymous volume that has got a name. Its value is the name of its service.
pub const SERVICE_LABEL: &str = "skep.anonymous-volume-of";
/// A template for the end of a volume's name. It is empty for the first replica.
pub const REPLICA_SUFFIX: &str = r#"{{if ne .Task.Slot "1"}}.{{.Task.Slot}}{{end}}"#;

/// The error for an anonymous volume whose generated name is already in use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the volume at {target} would get the name {name}, which another mount uses: give it a name yourself")]
pub struct VolumeNameTaken {
    target: String,
    name: String,
}

/// Returns the name of a volume without the number that further replicas add: `data` for `data.2`.
#[must_use]
pub fn without_replica(name: &str) -> &str {
    let split = name.rsplit_once('.').filter(|(_, number)| number.parse::<u64>().is_ok());
    split.map_or(name, |(first, _)| without_replica(first))
}

impl Mount {
    /// Returns whether each task gets a new, empty directory on its node's disk for this mount.
    #[must_use]
    pub fn is_anonymous_volume(&self) -> bool {
        let driver = self.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        let has_device = driver.is_some_and(|driver| driver.options.contains_key("device"));
        self.kind == MountKind::Volume && self.source.is_empty() && !has_device
    }

    /// Returns whether a request declares the mount's volume as part of its application, and not as external.
    /// Docker's clients say so with a label.
    #[must_use]
    pub fn is_declared_volume(&self) -> bool {
        self.volume_options.as_ref().is_some_and(|options| options.labels.contains_key(NAMESPACE_LABEL))
    }

    /// Returns the mount of a service's first replica, for another service that shares the volume.
    #[must_use]
    pub fn of_first_replica(&self) -> Self {
        Self { source: self.source.trim_end_matches(REPLICA_SUFFIX).to_owned(), ..self.clone() }
    }
}

impl ServiceSpec {
    /// Names the anonymous volumes of a service that belongs to a stack. `taken` are the sources of
    /// the mounts of the stack's other services.
    pub fn name_anonymous_volumes(&mut self, taken: &[&str]) -> Result<(), VolumeNameTaken> {
        let Some(stack) = self.labels.get(NAMESPACE_LABEL).cloned() else { return Ok(()) };
        let has_replicas = match self.mode {
            ServiceMode::Replicated { .. } => true,
            ServiceMode::ReplicatedJob { total_completions, .. } => total_completions > 1,
            ServiceMode::Global | ServiceMode::GlobalJob => false,
        };
        while let Some(index) = self.task_template.container.mounts.iter().position(Mount::is_anonymous_volume) {
            let mounts = &self.task_template.container.mounts;
            let target = mounts[index].target.clone();
            let name = self.volume_name(&target);
            let mut sources = mounts.iter().map(|mount| mount.source.as_str()).chain(taken.iter().copied());
            if sources.any(|source| source.trim_end_matches(REPLICA_SUFFIX) == name) {
                return Err(VolumeNameTaken { target, name });
            }
            let mount = &mut Arc::make_mut(&mut self.task_template).container.mounts[index];
            mount.source = if has_replicas { name + REPLICA_SUFFIX } else { name };
            let labels = &mut mount.volume_options.get_or_insert_default().labels;
            labels.insert(NAMESPACE_LABEL.to_owned(), stack.clone());
            labels.insert(SERVICE_LABEL.to_owned(), self.name.clone());
        }
        Ok(())
    }

    /// Returns the names of the volumes of the first replica, each with a mount. Leaves out cluster volumes, and
    /// names that depend on the node.
    #[must_use]
    pub fn named_volumes(&self) -> BTreeMap<String, &Mount> {
        let mut volumes = BTreeMap::new();
        for mount in self.task_template.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume) {
            let name = match mount.source.trim_end_matches(REPLICA_SUFFIX) {
                name if !name.contains("{{") => Some(name.to_owned()),
                template if template.contains(".Node") => None,
                template => {
                    TemplateContext::sample(&self.name, &self.labels).expand_payload(template, &|_, _| None).ok()
                }
            };
            if let Some(name) = name.filter(|name| !name.is_empty()) {
                volumes.entry(name).or_insert(mount);
            }
        }
        volumes
    }

    /// Returns the targets of the mounts that [`Self::name_anonymous_volumes`] has named.
    pub fn named_anonymous_volumes(&self) -> impl Iterator<Item = &str> {
        let is_named =
            |mount: &&Mount| mount.source.trim_end_matches(REPLICA_SUFFIX) == self.volume_name(&mount.target);
        self.task_template.container.mounts.iter().filter(is_named).map(|mount| mount.target.as_str())
    }

    /// Returns whether the service mounts something at `target`.
    #[must_use]
    pub fn has_mount_at(&self, target: &str) -> bool {
        let mut mounts = self.task_template.container.mounts.iter();
        mounts.any(|mount| mount.target.trim_end_matches('/') == target.trim_end_matches('/'))
    }

    fn volume_name(&self, target: &str) -> String {
        format!("{}_{}", self.name, target.trim_matches('/').replace(|c: char| !c.is_ascii_alphanumeric(), "-"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(targets: &[&str]) -> ServiceSpec {
        let labels = [(NAMESPACE_LABEL.to_owned(), "shop".to_owned())].into();
        let mut spec = ServiceSpec { name: "shop_db".into(), labels, ..ServiceSpec::default() };
        let mounts = targets.iter().map(|&target| Mount { target: target.into(), ..Mount::default() });
        Arc::make_mut(&mut spec.task_template).container.mounts.extend(mounts);
        spec
    }

    #[test]
    fn first_replica_keeps_its_volume_when_the_mode_changes() {
        for mode in [ServiceMode::Replicated { replicas: 3 }, ServiceMode::Global] {
            let mut spec = ServiceSpec { mode, ..spec(&["/var/data/"]) };
            spec.name_anonymous_volumes(&[]).unwrap();
            let first = spec.task_template.container.expanded(&TemplateContext::sample("shop_db", &spec.labels));
            assert_eq!(first.unwrap().mounts[0].source, "shop_db_var-data");
            assert_eq!(spec.named_anonymous_volumes().collect::<Vec<_>>(), ["/var/data/"]);
        }
    }

    #[test]
    fn two_mounts_never_get_the_same_volume() {
        assert!(spec(&["/a/b", "/a-b"]).name_anonymous_volumes(&[]).is_err());
        assert!(spec(&["/data"]).name_anonymous_volumes(&["shop_db_data"]).is_err());
    }
}
