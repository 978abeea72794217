//! Writes services as a Compose file that a person would want to keep: short forms, and nothing that is a default.

mod container;
mod deploy;
mod extensions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use skep_api_types::network::NetworkCreate;
use skep_model::ServiceSpec;
use skep_model::TaskSpec;
use skep_model::anonymous_volumes::SERVICE_LABEL;
use skep_model::container::{FileTarget, Mount, MountKind};
use skep_model::expansion::TemplateContext;
use skep_model::schedule::Schedule;
use skep_model::service::Dependency;
use skep_model::service::DependencyCondition;
use skep_model::task::ADDRESS_OPTION;

pub use crate::entry::is_generated_label;
use crate::entry::{self, Entry, own_labels};
use crate::scope::DEFAULT_NETWORK;
use crate::service::IMAGE_LABEL;

/// The content of a Compose file.
#[derive(Clone, Debug, Default)]
pub struct Export {
    /// The name of the application.
    pub name: String,
    /// The services. They refer to networks by name.
    pub services: Vec<ServiceSpec>,
    /// The networks that belong to the application, by name. All others are external.
    pub networks: BTreeMap<String, NetworkCreate>,
    /// The paths of the secrets that are files, by name. All others are external, so the file has no secret's value.
    pub secret_files: BTreeMap<String, String>,
    /// The directory of the file. Paths in it are written as relative ones.
    pub dir: Option<PathBuf>,
}

/// The top-level sections, which grow while the services are written.
struct Writer<'a> {
    export: &'a Export,
    /// For each section, the key and the entry of each object, by its name in the cluster.
    sections: BTreeMap<&'static str, BTreeMap<String, (String, Entry)>>,
}

impl Export {
    /// Returns the file for `skep up`.
    pub fn to_yaml(&self) -> anyhow::Result<String> {
        let mut writer = Writer { export: self, sections: BTreeMap::new() };
        let mut services = Vec::new();
        let mut jobs = Vec::new();
        for spec in &self.services {
            let mut spec = spec.clone();
            let context = TemplateContext::sample(&spec.name, &spec.labels);
            Arc::make_mut(&mut spec.task_template).container.unescape_foreign_templates(&context);

            let mut one = Entry::default();
            one.insert(&self.key(&spec.name), writer.service(&spec));
            let text = one.to_yaml()?;
            let is_job = spec.schedule.as_ref().is_some_and(Schedule::has_compose_rules);
            let section = if is_job { &mut jobs } else { &mut services };
            section.push(text.lines().map(|line| format!("  {line}\n")).collect::<String>());
        }

        let mut parts =
            vec![Entry::default().with("name", &*self.name).to_yaml()?, format!("services:\n{}", services.join("\n"))];
        if !jobs.is_empty() {
            parts.push(format!("jobs:\n{}", jobs.join("\n")));
        }
        for section in ["networks", "volumes", "secrets", "configs"] {
            let mut entries = Entry::default();
            for (key, entry) in writer.sections.remove(section).unwrap_or_default().into_values() {
                if section != "networks" || key != DEFAULT_NETWORK || !entry.is_empty() {
                    entries.insert(&key, entry);
                }
            }
            if !entries.is_empty() {
                parts.push(Entry::default().with(section, entries).to_yaml()?);
            }
        }
        Ok(parts.join("\n"))
    }

    /// Returns a file that only adds the routes to the services of another one, and disables the services `replaced`.
    pub fn routes_to_yaml(&self, replaced: &[String]) -> anyhow::Result<String> {
        let mut writer = Writer { export: self, sections: BTreeMap::new() };
        let mut services = Entry::default();
        for spec in &self.services {
            services.set(&self.key(&spec.name), Entry::default().with("x-routes", writer.routes(spec)));
        }
        for key in replaced {
            services.set(key, Entry::default().with("profiles", vec!["replaced-by-routes"]));
        }
        let mut secrets = Entry::default();
        for (key, entry) in writer.sections.remove("secrets").unwrap_or_default().into_values() {
            secrets.insert(&key, entry);
        }
        Entry::default().with("services", services).with("secrets", secrets).to_yaml()
    }

    /// Returns a name without the prefix of the application.
    fn key(&self, name: &str) -> String {
        let short = name.strip_prefix(&self.name).and_then(|rest| rest.strip_prefix('_')).filter(|it| !it.is_empty());
        short.unwrap_or(name).to_owned()
    }

    fn path(&self, absolute: &str) -> String {
        match self.dir.as_ref().and_then(|dir| Path::new(absolute).strip_prefix(dir).ok()) {
            Some(rest) if rest.is_empty() => ".".to_owned(),
            Some(rest) => format!("./{}", rest.display()),
            None => absolute.to_owned(),
        }
    }
}

impl Writer<'_> {
    /// Adds an object to a top-level section, and returns its key. `settings` is `None` for an external one.
    fn declare(&mut self, section: &'static str, name: &str, settings: Option<Entry>) -> String {
        let objects = self.sections.entry(section).or_default();
        if let Some((key, _)) = objects.get(name) {
            return key.clone();
        }
        let plain = self.export.key(name).replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "");
        let mut key = plain.clone();
        for number in 2.. {
            if objects.values().all(|(other, _)| *other != key) {
                break;
            }
            key = format!("{plain}-{number}");
        }

        let implied = if settings.is_some() { format!("{}_{key}", self.export.name) } else { key.clone() };
        let entry = settings.unwrap_or_else(|| Entry::default().with("external", true));
        objects.insert(name.to_owned(), (key.clone(), entry.with("name", Some(name).filter(|name| *name != implied))));
        key
    }

    fn service(&mut self, spec: &ServiceSpec) -> Entry {
        // Without `..`, a new field does not compile until it is exported, or is left out on purpose.
        let ServiceSpec {
            name,
            task_template,
            depends_on,
            // `deploy` writes these.
            labels: _,
            mode: _,
            update_config: _,
            rollback_config: _,
            endpoint_spec: _,
            fresh_volumes: _,
            prefer: _,
            // `extensions` writes these.
            schedule: _,
            routes: _,
            volume_policies: _,
            autoscale: _,
            restart_unhealthy: _,
            // The cluster records these at each deployment.
            author: _,
            chosen_by: _,
        } = spec;
        let TaskSpec {
            container,
            resources,
            log_driver,
            // `add_networks`, `deploy` and `extensions` write these.
            networks: _,
            restart_policy: _,
            placement: _,
            exclusive: _,
            ready: _,
            // A deployment derives these from the other settings, or has no key for them.
            colocated_with: _,
            files_node: _,
            is_isolated: _,
            force_update: _,
            runtime: _,
        } = &**task_template;

        let mut entry = container::first_keys(container);
        entry.set("platform", deploy::platform(spec));
        entry.set("restart", deploy::restart(spec));
        entry.set("ports", deploy::ports(spec));
        entry.set("x-routes", self.routes(spec));
        let mut mounts = Vec::new();
        let mut tmpfs = Vec::new();
        for mount in &container.mounts {
            match (&mount.tmpfs_options, container.extra.tmpfs_options.get(&mount.target)) {
                (_, Some(further)) if mount.kind == MountKind::Tmpfs => tmpfs.push(short_tmpfs(mount, further)),
                (Some(options), _) if mount.target == "/dev/shm" => {
                    entry.set("shm_size", entry::size(options.size_bytes))
                }
                _ => mounts.push(self.mount(spec, mount)),
            }
        }
        entry.set("volumes", mounts);
        entry.set("tmpfs", tmpfs);

        let secrets = container.secrets.iter().map(|used| file_reference(self.secret(&used.secret_name), &used.file));
        entry.set("secrets", secrets.collect::<Vec<_>>());
        let configs = container.configs.iter();
        let configs = configs.map(|used| file_reference(self.declare("configs", &used.config_name, None), &used.file));
        entry.set("configs", configs.collect::<Vec<_>>());
        self.add_networks(&mut entry, spec);
        entry.set("depends_on", self.dependencies(depends_on));
        container::add_other_keys(&mut entry, container);
        crate::extra_settings::write(&mut entry, &container.extra, |name| self.export.key(name));
        container::add_swap(&mut entry, resources);
        let logging = log_driver.clone().unwrap_or_default();
        entry
            .set("logging", Entry::default().with("driver", logging.name).with("options", Entry::of(&logging.options)));

        let mut dependencies = self.export.services.iter().flat_map(|other| &other.depends_on);
        let is_awaited = dependencies
            .any(|it| it.service == *name && it.condition == DependencyCondition::ServiceCompletedSuccessfully);
        entry.set("deploy", deploy::section(spec, is_awaited));
        extensions::add_to_service(&mut entry, spec);
        entry
    }

    fn secret(&mut self, name: &str) -> String {
        let file = self.export.secret_files.get(name).map(|path| Entry::default().with("file", self.export.path(path)));
        self.declare("secrets", name, file)
    }

    fn routes(&mut self, spec: &ServiceSpec) -> Vec<Value> {
        let export = self.export;
        spec.routes
            .iter()
            .map(|route| extensions::route(route, |name| self.secret(name), |name| export.key(name)))
            .collect()
    }

    fn dependencies(&self, depends_on: &[Dependency]) -> Value {
        let keys = depends_on.iter().map(|dependency| self.export.key(&dependency.service));
        if depends_on
            .iter()
            .all(|it| it.condition == DependencyCondition::ServiceStarted && !it.optional && !it.restart)
        {
            return keys.collect();
        }
        let mut entries = Entry::default();
        for (key, dependency) in keys.zip(depends_on) {
            let mut entry = Entry::default().with(
                "condition",
                match dependency.condition {
                    DependencyCondition::ServiceStarted => "service_started",
                    DependencyCondition::ServiceHealthy => "service_healthy",
                    DependencyCondition::ServiceCompletedSuccessfully => "service_completed_successfully",
                },
            );
            if dependency.optional {
                entry.insert("required", false);
            }
            if dependency.restart {
                entry.insert("restart", true);
            }
            entries.insert(&key, entry);
        }
        entries.into()
    }

    fn add_networks(&mut self, service: &mut Entry, spec: &ServiceSpec) {
        let task = &spec.task_template;
        if let Some(provider) = task.network_provider() {
            return service.set("network_mode", format!("service:{}", self.export.key(provider)));
        }
        if let Some(mode) = task.networks.iter().find(|it| ["host", "none"].contains(&it.target.as_str())) {
            return service.set("network_mode", &*mode.target);
        }

        let own_key = self.export.key(&spec.name);
        let mut attachments = Vec::new();
        for used in &task.networks {
            let default = format!("{}_{DEFAULT_NETWORK}", self.export.name);
            let settings = self.export.networks.get(&used.target).map(network_settings);
            let key = self.declare(
                "networks",
                &used.target,
                settings.or_else(|| (used.target == default).then(Entry::default)),
            );
            let aliases = used.aliases.iter().filter(|alias| **alias != own_key && **alias != task.container.hostname);
            let mut options = used.driver_opts.clone();
            let mut entry = Entry::default()
                .with("aliases", aliases.cloned().collect::<Vec<_>>())
                .with("ipv4_address", options.remove(ADDRESS_OPTION))
                .with("driver_opts", Entry::of(&options));
            // Only a service from a Compose file has had the choice.
            if spec.labels.contains_key(IMAGE_LABEL) && !used.aliases.contains(&own_key) {
                entry.insert("use_service_name_alias", false);
            }
            attachments.push((key, entry));
        }
        if attachments.iter().any(|(_, entry)| !entry.is_empty()) {
            let mut entries = Entry::default();
            attachments.into_iter().for_each(|(key, entry)| entries.insert(&key, entry));
            service.set("networks", entries);
        } else if attachments.iter().any(|(key, _)| key != DEFAULT_NETWORK) {
            service.set("networks", attachments.into_iter().map(|(key, _)| key).collect::<Vec<_>>());
        }
    }

    fn mount(&mut self, spec: &ServiceSpec, mount: &Mount) -> Value {
        let Mount {
            kind: mount_kind,
            source: origin,
            target,
            read_only,
            bind_options,
            volume_options,
            tmpfs_options,
            image_options,
            // Only Docker Desktop uses this.
            consistency: _,
        } = mount.clone();

        let volume = volume_options.unwrap_or_default();
        let (kind, source) = match mount_kind {
            MountKind::Volume if origin.is_empty() || volume.labels.get(SERVICE_LABEL) == Some(&spec.name) => {
                ("volume", String::new())
            }
            MountKind::Volume => {
                let mut settings = Entry::default().with("labels", own_labels(&volume.labels));
                settings.set("driver_opts", Entry::of(&volume.driver_config.clone().unwrap_or_default().options));
                extensions::add_to_volume(&mut settings, &self.export.services, &origin, |name| self.export.key(name));
                let name = mount.of_first_replica().source;
                let is_one_per_node = spec.task_template.placement.max_replicas == 1
                    && matches!(spec.mode, skep_model::ServiceMode::Replicated { replicas: 2.. });
                settings.set(
                    "x-per-replica",
                    name != origin || is_one_per_node && mount.local_volume().is_some() && !name.contains("{{"),
                );
                ("volume", self.declare("volumes", &name, mount.is_declared_volume().then_some(settings)))
            }
            MountKind::Cluster if origin.starts_with("group:") => ("cluster", origin.clone()),
            MountKind::Cluster => ("cluster", self.declare("volumes", &origin, None)),
            MountKind::Bind => ("bind", self.export.path(&origin)),
            MountKind::Tmpfs => ("tmpfs", String::new()),
            MountKind::Image => ("image", origin.clone()),
        };

        let mut options = Entry::default();
        options.set("nocopy", volume.no_copy);
        options.set("subpath", volume.subpath);
        options.set("subpath", image_options.as_ref().map(|image| &*image.subpath));
        options.set("propagation", bind_options.as_ref().map(|it| &*it.propagation).filter(|it| *it != "rprivate"));
        if let Some(bind) = &bind_options {
            options.set("recursive", bind.read_only_non_recursive.then_some("writable"));
            options.set("recursive", bind.non_recursive.then_some("disabled"));
        }
        if let Some(tmpfs) = &tmpfs_options {
            options.set("size", entry::size(tmpfs.size_bytes));
            options.set("mode", tmpfs.mode.map(|mode| format!("0{mode:o}")));
        }
        let has_colon = source.contains(':') || target.contains(':');
        if matches!(kind, "volume" | "bind") && options.is_empty() && !has_colon && !(source.is_empty() && read_only) {
            let parts = [&*source, &target, if read_only { "ro" } else { "" }];
            return parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(":").into();
        }
        let entry = Entry::default().with("type", kind).with("source", source).with("target", &*target);
        entry.with("read_only", read_only).with(kind, options).into()
    }
}

/// Returns an entry of `tmpfs`, which is the only key that takes `further` options such as `exec`.
fn short_tmpfs(mount: &Mount, further: &[String]) -> String {
    let tmpfs = mount.tmpfs_options.clone().unwrap_or_default();
    let mut options = Vec::new();
    options.extend(mount.read_only.then(|| "ro".to_owned()));
    options.extend(entry::size(tmpfs.size_bytes).map(|size| format!("size={size}")));
    options.extend(tmpfs.mode.map(|mode| format!("mode={mode:o}")));
    options.extend_from_slice(further);
    format!("{}:{}", mount.target, options.join(","))
}

fn network_settings(network: &NetworkCreate) -> Entry {
    let subnets = network.ipam.config.iter().map(|pool| Entry::default().with("subnet", &*pool.subnet));
    Entry::default()
        .with("internal", network.internal)
        .with("attachable", network.attachable)
        .with("enable_ipv6", network.enable_ipv6)
        .with("driver_opts", Entry::of(&network.options))
        .with("ipam", Entry::default().with("config", subnets.collect::<Vec<_>>()))
        .with("labels", own_labels(&network.labels))
}

/// Returns an entry of a service's `secrets` or `configs`.
fn file_reference(key: String, file: &FileTarget) -> Value {
    let default = FileTarget::default();
    let entry = Entry::default()
        .with("target", Some(&*file.name).filter(|name| *name != key))
        .with("uid", Some(&*file.uid).filter(|uid| *uid != default.uid))
        .with("gid", Some(&*file.gid).filter(|gid| *gid != default.gid))
        .with("mode", (file.mode != default.mode).then(|| format!("0{:o}", file.mode)));
    if entry.is_empty() { key.into() } else { Entry::default().with("source", key).and(entry).into() }
}
