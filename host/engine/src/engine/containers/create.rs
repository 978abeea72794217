//! Creates containers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skep_images::digest::Digest;
use skep_images::store::Image;

use super::Containers;
use crate::container::config::{ContainerConfig, ContainerMount, MountSource, NamespaceMode, NetworkMode};
use crate::container::id_map::IdMap;
use crate::container::lifecycle::LifecycleEvent;
use crate::container::state::ContainerState;
use crate::container::{lease, names, targets};
use crate::engine::container::{Container, ContainerRecord};
use crate::engine::error::{EngineError, disk_error};
use crate::engine::now;
use crate::sys;

impl Containers {
    /// Creates a container and returns its id. The image must exist locally. `config.image_id`
    /// selects a platform variant of the image. If it is empty, the best variant for this host is
    /// used.
    pub fn create(&self, mut config: ContainerConfig) -> Result<String, EngineError> {
        let name = if config.image_id.is_empty() { &config.image } else { &config.image_id };
        let image = self.images.store().find(name).ok_or_else(|| EngineError::NoImage(config.image.clone()))?;
        let _lease = self.images.store().lease_for_container(&image.id);
        // Report damaged layers as `NoImage`: clients then pull the image, which repairs the
        // layers.
        self.images.check_layers(&image).map_err(|error| EngineError::NoImage(format!("{}: {error}", config.image)))?;
        config.image_id = image.id.to_string();
        merge_image(&mut config, &image);
        config.no_new_privileges.get_or_insert(self.config.no_new_privileges);
        self.create_from_layers(config, image.layers)
    }

    /// Stops a container, and gives it a new configuration, also a new name. It keeps its id, its image, its files and
    /// its anonymous volumes, and can then be started, even if it was retired.
    pub async fn reconfigure(&self, name: &str, mut config: ContainerConfig) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        self.retire(&container.id).await?;
        let _guard = container.begin_operation().await?;
        let old = container.config();

        // Complete the configuration as `create` does, but with the choices that were made then.
        let image = self.images.store().find(&old.image_id).ok_or_else(|| EngineError::NoImage(old.image.clone()))?;
        config.image_id.clone_from(&old.image_id);
        merge_image(&mut config, &image);
        config.no_new_privileges.get_or_insert(self.config.no_new_privileges);
        self.check(&config).map_err(EngineError::Invalid)?;
        self.config.defaults.apply(&mut config);
        config.id_map.clone_from(&old.id_map);
        config.storage = old.storage;
        if config.hostname.is_empty() {
            config.hostname = self.shared_hostname(&config);
        }
        if config.hostname.is_empty() {
            config.hostname.clone_from(&old.hostname);
        }
        keep_chosen_mounts(&mut config.mounts, &old.mounts);

        let _volume_guard = self.volumes.prevent_removal();
        self.volumes.create_for(&mut config)?;
        {
            let containers = self.table.lock();
            if let Some(other) =
                containers.values().find(|other| other.id != container.id && other.has_name(&config.name))
            {
                return Err(EngineError::NameTaken { name: config.name, id: other.id.clone() });
            }
            *container.config.lock() = Arc::new(config);
        }
        lease::forget_end(&container.dirs.run);
        container.handle(LifecycleEvent::Reconfigured);
        container.save().map_err(disk_error(format!("saving container {}", container.id)))?;
        if old.name != container.name() {
            self.events.emit_for_container(&container, "rename", &[("oldName", format!("/{}", old.name))]);
        }
        Ok(())
    }

    /// Checks the names in `/etc`, mount targets and the parent cgroup.
    fn check(&self, config: &ContainerConfig) -> Result<(), String> {
        crate::container::rootfs::check_etc(config)?;
        config.mounts.iter().try_for_each(targets::check)?;
        config.payloads.iter().try_for_each(|payload| targets::check_file(&payload.target))?;
        match config.options.cgroup_parent.as_str() {
            "" => Ok(()),
            parent => self.config.cgroup_driver.check_parent(parent),
        }
    }

    /// Creates a container with the given image layers.
    pub fn create_from_layers(&self, mut config: ContainerConfig, layers: Vec<Digest>) -> Result<String, EngineError> {
        self.check(&config).map_err(EngineError::Invalid)?;
        self.config.defaults.apply(&mut config);
        config.id_map = self.choose_id_map(&config)?;
        config.storage = self.images.storage_driver();
        if config.command().is_empty() {
            return Err(EngineError::Invalid("no command specified, and the image has no default command".into()));
        }
        if config.hostname.is_empty() {
            config.hostname = self.shared_hostname(&config);
        }
        for mount in &mut config.mounts {
            if let MountSource::Image { image, image_id, layers, .. } = &mut mount.source {
                // Do not return `NoImage` for a missing mounted image: clients would then pull the
                // container's own image.
                let missing =
                    || format!("invalid mount config for type \"image\": No such image: {image}: pull it first");
                let found = self.images.store().find(image).ok_or_else(|| EngineError::Invalid(missing()))?;
                *image_id = found.id.into();
                *layers = found.layers;
            }
        }
        let id = hex::encode(rand::random::<[u8; 32]>());
        if config.hostname.is_empty() {
            id[..12].clone_into(&mut config.hostname);
        }
        // Fail early if the name is taken. The check is repeated below, where the name is reserved.
        let other = self.table.lock().values().find(|other| other.name() == config.name).map(|other| other.id.clone());
        if let Some(id) = other.filter(|_| !config.name.is_empty()) {
            return Err(EngineError::NameTaken { name: config.name, id });
        }
        let dirs = self.dirs(&id, &config);
        dirs.create_data_dir().map_err(disk_error(format!("creating {}", dirs.data.display())))?;
        let volume_guard = self.volumes.prevent_removal();
        self.volumes.create_for(&mut config)?;
        let record = ContainerRecord {
            config,
            layers,
            created: now(),
            state: ContainerState::Created,
            stopped_by_user: false,
            restarts: 0,
        };
        let container = Arc::new(Container::from_record(id.clone(), dirs, record));
        {
            let mut containers = self.table.lock_mut();
            if container.name().is_empty() {
                let is_taken = |name: &str| containers.values().any(|other| other.name() == name);
                let mut config = container.config.lock();
                Arc::make_mut(&mut config).name = names::pick(is_taken);
            }
            let name = container.name();
            if let Some(other) = containers.values().find(|other| other.name() == name) {
                let taken = EngineError::NameTaken { name, id: other.id.clone() };
                container.dirs.remove().map_err(disk_error("removing a container's directories"))?;
                return Err(taken);
            }
            containers.insert(id.clone(), container.clone());
        }
        drop(volume_guard);
        if let Err(error) = container.save() {
            self.table.lock_mut().remove(&id);
            // Ignore cleanup errors, and return the error that caused the cleanup.
            let _ = container.dirs.remove();
            return Err(disk_error(format!("saving container {id}"))(error));
        }
        self.events.emit_for_container(&container, "create", &[]);
        if container.config().budget.is_some() {
            self.table.new_budget.notify_one();
        }
        Ok(id)
    }

    /// Returns the host name that a new container inherits: the name of the container whose network
    /// it joins, or the host's name if it uses the host's network or UTS namespace. Otherwise,
    /// returns an empty string.
    fn shared_hostname(&self, config: &ContainerConfig) -> String {
        match &config.network {
            NetworkMode::Container(id) => {
                self.table.find(id).map_or_else(|_| String::new(), |peer| peer.config().hostname.clone())
            }
            NetworkMode::Host => sys::host_name(),
            _ if config.options.uts_mode == NamespaceMode::Host => sys::host_name(),
            _ => String::new(),
        }
    }

    /// Translates `path` in the data directory to its id-mapped equivalent if the container uses
    /// `userns-remap`.
    pub fn id_mapped_path(&self, config: &ContainerConfig, path: &Path) -> Result<PathBuf, EngineError> {
        let remap = self.choose_id_map(config)?.map(|map| self.remap(map));
        Ok(remap.map_or_else(|| path.to_owned(), |remap| remap.mapped_path(path)))
    }

    /// Returns the user namespace mapping of a new container, or `None` if it gets no mapping.
    /// Fails if the container would get a mapping but has an incompatible setting, such as
    /// `--privileged`.
    fn choose_id_map(&self, config: &ContainerConfig) -> Result<Option<IdMap>, EngineError> {
        let Some(map) = self.config.id_map.as_ref().filter(|_| !config.options.host_users) else { return Ok(None) };
        let reason = if config.privileged {
            "privileged mode is incompatible with user namespaces: use --userns=host"
        } else if config.network == NetworkMode::Host {
            "cannot share the host's network namespace when user namespaces are enabled: use --userns=host"
        } else if config.options.pid_mode == NamespaceMode::Host {
            "cannot share the host PID namespace when user namespaces are enabled: use --userns=host"
        } else {
            return Ok(Some(map.clone()));
        };
        Err(EngineError::Invalid(reason.into()))
    }
}

/// Gives anonymous volumes and mounted images the sources that the engine has chosen for them in `old`.
fn keep_chosen_mounts(mounts: &mut [ContainerMount], old: &[ContainerMount]) {
    for mount in mounts {
        let is_chosen = match &mount.source {
            MountSource::Volume { name, .. } => name.is_empty(),
            MountSource::Image { .. } => true,
            MountSource::Bind { .. } | MountSource::Tmpfs { .. } => false,
        };
        if let Some(earlier) = old.iter().find(|earlier| is_chosen && earlier.target == mount.target) {
            mount.source = earlier.source.clone();
        }
    }
}

/// Adds the image's defaults to a container's configuration.
fn merge_image(config: &mut ContainerConfig, image: &Image) {
    let defaults = &image.config;
    if config.entrypoint.is_empty() {
        config.entrypoint.clone_from(&defaults.entrypoint);
        if config.args.is_empty() {
            config.args.clone_from(&defaults.cmd);
        }
    } else if config.entrypoint == [""] {
        // The entrypoint `[""]` (`--entrypoint ""`) means no entrypoint, not even the image's.
        config.entrypoint.clear();
    }
    let name_of = |var: &String| var.split('=').next().unwrap_or_default().to_owned();
    let set: BTreeSet<_> = config.env.iter().map(name_of).collect();
    let inherited = defaults.env.iter().filter(|var| !set.contains(&name_of(var)));
    // An entry without `=`, such as `FOO`, unsets the image's variable of that name. The entry
    // stays in the list so that `docker inspect` shows it.
    config.env = inherited.chain(&config.env).cloned().collect();
    config.exposed_ports.extend(defaults.exposed_ports.keys().cloned());
    config.exposed_ports.sort();
    config.exposed_ports.dedup();
    for (field, from) in [
        (&mut config.working_dir, &defaults.working_dir),
        (&mut config.user, &defaults.user),
        (&mut config.stop_signal, &defaults.stop_signal),
    ] {
        if field.is_empty() {
            field.clone_from(from);
        }
    }
    // An image that was committed from a task has the task's labels. A container with these labels
    // would be mistaken for an old task, and removed.
    for (key, value) in defaults.labels.iter().filter(|(key, _)| !key.starts_with("com.docker.swarm.")) {
        config.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    for target in defaults.volumes.keys() {
        let target = format!("/{}", skep_host_files::root::clean(target).display());
        // Ignore a `VOLUME` of the image at `/dev` or at a standard device: the image could use it
        // to replace the container's devices with its own files.
        let is_reserved = targets::is_reserved_mount_target(Path::new(&target));
        if !is_reserved && !config.mounts.iter().any(|mount| mount.target == target) {
            config.mounts.push(ContainerMount {
                source: MountSource::Volume {
                    name: String::new(),
                    labels: BTreeMap::new(),
                    options: BTreeMap::new(),
                    no_copy: false,
                    subpath: String::new(),
                    is_anonymous: true,
                },
                target,
                read_only: false,
            });
        }
    }
}
