//! Converts Compose files to the objects of a stack.

pub mod directories;
mod payload_sources;
mod sharing;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::Context as _;
use skep_api_types::network::{Ipam, IpamConfig, NetworkCreate};
use skep_api_types::payload::PayloadSpec;
use skep_api_types::volume::VolumeCreate;
use skep_model::container::{Driver, MountKind, VolumeOptions};
use skep_model::name::{fit_network_name, fit_object_name, scoped_service_name};
use skep_model::preparation::PatchPolicy;
use skep_model::preview::clone_name;
use skep_model::{SecretBytes, ServiceMode};

use self::payload_sources::{COMMAND_KEY, PayloadKind};
use crate::builds::BuildSection;
use crate::cluster_limits::{self, check_config, check_network, check_secret};
use crate::document::{YamlField, YamlMapReader};
use crate::extensions::shape::Keys as _;
use crate::extensions::syntax::{ProjectExtensions, VolumeExtensions};
use crate::files::{ComposeSources, MergedComposeFiles};
use crate::scope::{ComposeContext, ComposeConversionSettings, DEFAULT_NETWORK, DeclaredVolume, OVERLAY};
use crate::service::{self, ComposeService};
use crate::value_files::ValueFiles;
use crate::variant::VariantKind;
use crate::workloads::{self, Workload, WorkloadKind};
use crate::{cluster_volume, dependencies, routes, start_order, updates, volume_policies};

/// The definition of a stack.
#[derive(Clone, Debug, Default)]
pub struct ComposeProject {
    /// The name of the stack.
    pub name: String,
    /// The directory that relative paths refer to.
    pub dir: PathBuf,
    /// The directories that are volumes.
    pub(crate) directories: BTreeSet<PathBuf>,
    /// The sources of the writable bind mounts below `dir`, also of services that are not selected.
    written_paths: BTreeSet<PathBuf>,
    /// The files and directories that the client reads to deploy the project, other than mounted ones.
    inputs: Vec<PathBuf>,
    pub networks: Vec<StackObject<NetworkCreate>>,
    pub secrets: Vec<StackObject<PayloadSpec>>,
    pub configs: Vec<StackObject<PayloadSpec>>,
    /// Cluster volumes. Local volumes are created by each node when a task needs them.
    pub volumes: Vec<StackObject<VolumeCreate>>,
    /// Names of volumes that services use and that are not part of the stack.
    pub external_volumes: BTreeSet<String>,
    /// The services to deploy. Each comes after its dependencies.
    pub services: Vec<ComposeService>,
    /// The profiles of each service that is skipped because none of its profiles is enabled.
    pub(crate) disabled: BTreeMap<String, Vec<String>>,
    /// Warnings about Compose settings that have no effect in a cluster.
    pub warnings: Vec<String>,
    /// Files that were read for services, secrets and configs.
    pub files: Vec<PathBuf>,
    /// The names of the secrets whose values the cluster generates, because the project is read for a preview.
    pub generated_secrets: BTreeSet<String>,
    /// The value of `x-per-replica`, by the name of each volume that has this key.
    pub per_replica: BTreeMap<String, bool>,
    /// The rule for the files that the client sends.
    pub value_files: ValueFiles,
    /// The value of `x-rehearse`.
    pub rehearses: bool,
    /// The value of `x-patches`.
    pub patches: Option<PatchPolicy>,
}

/// A network, secret, config or cluster volume.
#[derive(Clone, Debug)]
pub struct StackObject<T> {
    /// The object's name in the cluster, such as `shop_default`.
    pub name: String,
    /// The request that creates the object; `None` for an external one.
    pub request: Option<T>,
}

/// The parsed top-level `secrets` or `configs` section. The map translates each Compose key
/// (`db_key`) to its name in the cluster (`shop_db_key`); the list contains the definitions.
type SecretOrConfigSection = (BTreeMap<String, String>, Vec<StackObject<PayloadSpec>>);

impl ComposeProject {
    /// Converts the merged and interpolated Compose files to a project.
    pub fn read(
        stack: &str,
        sources @ ComposeSources { dir, environment, host, variant, .. }: &ComposeSources,
        settings: &ComposeConversionSettings,
        loaded: &MergedComposeFiles,
    ) -> anyhow::Result<Self> {
        let mut keys = YamlField { path: String::new(), node: &loaded.content }.keys()?;
        // `version` is obsolete, and the name of the stack takes precedence over `name`.
        keys.ignore("version");
        keys.ignore("name");
        let mut project =
            Self { name: stack.to_owned(), dir: dir.clone(), value_files: variant.files.clone(), ..Self::default() };
        project.value_files.is_main = stack == variant.original && !variant.files.ends_name(stack);
        sources.record_override_file(&project.value_files);
        project.value_files.record_env_files(&*host.files, &environment.files);
        let workloads = workloads::list(settings, &entries(&mut keys, "services")?, &entries(&mut keys, "jobs")?)?;
        let services = Vec::from_iter(workloads.iter().map(|workload| (workload.key.as_str(), workload.field())));
        let mut scope = ComposeContext {
            stack,
            dir,
            environment,
            reader: &*host.files,
            settings,
            variant,
            generated_secrets: RefCell::default(),
            networks: BTreeMap::new(),
            secrets: BTreeMap::new(),
            from_files: BTreeSet::new(),
            secret_values: BTreeMap::new(),
            services: services.iter().cloned().collect(),
            configs: BTreeMap::new(),
            volumes: BTreeMap::new(),
            awaited_jobs: BTreeSet::new(),
            links: BTreeMap::new(),
            warnings: RefCell::new(loaded.check_extensions()?),
            service_warnings: RefCell::default(),
            current_service: RefCell::default(),
            remarks: RefCell::default(),
            files: RefCell::default(),
        };
        let [networks, secrets, configs] = ["networks", "secrets", "configs"].map(|key| entries(&mut keys, key));
        let networks = networks?;
        let secrets = secrets?;
        let configs = configs?;
        for (key, field) in &networks {
            let network = scope.network(key, field)?;
            scope.networks.insert((*key).to_owned(), network.name.clone());
            project.networks.push(network);
        }
        let services = project.enabled(settings, services)?;
        let mut used_secrets = referenced(&services, "secrets");
        used_secrets.extend(services.iter().flat_map(|(_, field)| routes::secret_keys(field)));
        (scope.secrets, project.secrets) = scope.payloads(PayloadKind::Secret, &secrets, &used_secrets)?;
        let value = |secret: &StackObject<PayloadSpec>| Some((secret.name.clone(), secret.request.clone()?.data));
        scope.secret_values = project.secrets.iter().filter_map(value).collect();
        (scope.configs, project.configs) =
            scope.payloads(PayloadKind::Config, &configs, &referenced(&services, "configs"))?;
        for (section, entries, names) in [("secrets", &secrets, &scope.secrets), ("configs", &configs, &scope.configs)]
        {
            let files =
                entries.iter().filter(|(_, field)| field.node.map().is_some_and(|keys| keys.contains_key("file")));
            scope.from_files.extend(files.filter_map(|(key, _)| Some((section, names.get(*key)?.clone()))));
        }
        let volumes = entries(&mut keys, "volumes")?;
        for (key, field) in &volumes {
            scope.volumes.insert((*key).to_owned(), scope.volume(key, field)?);
        }
        if let Some(field) = keys.take("models") {
            scope.warn(&field, "has no effect: the cluster does not run language models");
        }
        let is_named = scope.networks.contains_key(DEFAULT_NETWORK);
        scope.networks.entry(DEFAULT_NETWORK.to_owned()).or_insert_with(|| format!("{stack}_{DEFAULT_NETWORK}"));
        project.read_extensions(&scope, &YamlField { path: String::new(), node: &loaded.content }, &mut keys)?;
        keys.finish()?;
        project.read_services(&mut scope, &workloads, &services)?;
        project.volumes = scope.cluster_volumes(&project.services);
        project.per_replica =
            scope.volumes.values().filter_map(|volume| Some((volume.name.clone(), volume.per_replica?))).collect();
        project.external_volumes = scope.external_volumes(&project.services);
        check_names(stack, &services)?;
        check_ports(&services, &project.services)?;
        project.share_between_services();
        for (key, field) in &volumes {
            volume_policies::apply(&scope, &scope.volumes[*key].name, field, &mut project.services)?;
        }
        project.find_directories(&scope, loaded, &services)?;
        project.remove_build_secrets();
        project.select_networks(&scope, is_named);
        check_all(&project.networks, &networks, &scope.networks, check_network)?;
        check_all(&project.secrets, &secrets, &scope.secrets, check_secret)?;
        check_all(&project.configs, &configs, &scope.configs, check_config)?;
        project.warnings = scope.take_warnings();
        project.files = scope.files.into_inner();
        project.generated_secrets = scope.generated_secrets.into_inner();
        Ok(project)
    }

    /// Takes Skep's keys for the whole application from `keys`, the keys of `top`. A preview has none of them.
    fn read_extensions(
        &mut self,
        scope: &ComposeContext<'_>,
        top: &YamlField<'_>,
        keys: &mut YamlMapReader<'_>,
    ) -> anyhow::Result<()> {
        let ProjectExtensions { rehearse, patches } = ProjectExtensions::take(top, keys)?;
        let patches = patches.as_ref().map(updates::patch_policy).transpose()?.flatten();
        if !scope.settings.follows_compose() {
            anyhow::ensure!(
                !rehearse && patches.is_none(),
                "x-rehearse and x-patches are not for stacks: use 'skep up'"
            );
        } else if !scope.variant.is_preview() {
            self.rehearses = rehearse;
            self.patches = patches;
        }
        Ok(())
    }

    /// Converts the workloads that are `enabled`, and sorts them by their dependencies.
    fn read_services(
        &mut self,
        scope: &mut ComposeContext<'_>,
        workloads: &[Workload],
        enabled: &[(&str, YamlField<'_>)],
    ) -> anyhow::Result<()> {
        let mut workloads =
            Vec::from_iter(workloads.iter().filter(|workload| !self.disabled.contains_key(&workload.key)));
        // The steps of `pre_start` repeat the keys of their service, which is the better place for an error or a warning.
        let is_step = |workload: &Workload| matches!(workload.kind, WorkloadKind::PreStart(_));
        workloads.sort_by_key(|workload| is_step(workload));
        let written = workloads.iter().filter(|workload| !is_step(workload));
        let written = Vec::from_iter(written.map(|workload| (workload.key.as_str(), workload.field())));

        scope.awaited_jobs = dependencies::awaited_jobs(enabled);
        scope.links = dependencies::links(&written)?;
        for workload in workloads {
            let mut service = service::read(scope, workload)?;
            if is_step(workload) {
                service.remarks.clear();
            }
            self.services.push(service);
        }
        start_order::resolve(scope, &mut self.services, &self.disabled)
    }

    /// Keeps only the networks that services use, as in Docker. Adds the default network, unless the
    /// file declares it.
    fn select_networks(&mut self, scope: &ComposeContext<'_>, is_default_declared: bool) {
        let used: BTreeSet<_> = self.services.iter().flat_map(ComposeService::networks).collect();
        let default = &scope.networks[DEFAULT_NETWORK];
        if !is_default_declared && used.contains(default.as_str()) {
            let request = NetworkCreate {
                name: default.clone(),
                driver: OVERLAY.to_owned(),
                labels: scope.with_stack_label(BTreeMap::new()),
                ..NetworkCreate::default()
            };
            self.networks.push(StackObject { name: default.clone(), request: Some(request) });
        }
        self.networks.retain(|network| used.contains(network.name.as_str()));
    }

    /// Removes the secrets that only builds use, so that the cluster does not store them.
    fn remove_build_secrets(&mut self) {
        self.secrets.retain(|StackObject { name, .. }| {
            let mut builds = self.services.iter().filter_map(|service| service.build.as_ref());
            !builds.any(|build| build.uses_secret(name)) || self.services.iter().any(|it| it.uses_secret(name))
        });
    }

    /// Returns the services whose profiles are enabled, and records the other services in
    /// `disabled`.
    fn enabled<'a>(
        &mut self,
        settings: &ComposeConversionSettings,
        services: Vec<(&'a str, YamlField<'a>)>,
    ) -> anyhow::Result<Vec<(&'a str, YamlField<'a>)>> {
        let mut enabled = Vec::new();
        for (key, field) in services {
            let profiles = field.keys()?.texts("profiles")?;
            let is_enabled = |profile: &String| settings.profiles.iter().any(|name| name == "*" || name == profile);
            if profiles.is_empty() || profiles.iter().any(is_enabled) {
                enabled.push((key, field));
            } else {
                self.disabled.insert(key.to_owned(), profiles);
            }
        }
        Ok(enabled)
    }

    /// Keeps only the named services and their dependencies. Keeps all services if `names` is
    /// empty.
    pub fn select(&mut self, names: &[String]) -> anyhow::Result<()> {
        // Services come after their dependencies, so one pass in reverse order also finds indirect ones.
        let mut selected = names.to_vec();
        for service in self.services.iter().rev() {
            if selected.contains(&service.key) {
                selected.extend(service.depends_on.iter().map(|dependency| dependency.service.clone()));
            }
        }
        self.select_only(&selected)
    }

    /// Like [`Self::select`], but without the dependencies.
    pub fn select_only(&mut self, selected: &[String]) -> anyhow::Result<()> {
        if selected.is_empty() {
            return Ok(());
        }
        for name in selected {
            let is_known = self.services.iter().any(|service| service.key == *name);
            anyhow::ensure!(is_known, "no such service: {name}");
        }
        let is_selected = |service: &ComposeService| match &service.kind {
            WorkloadKind::PreStart(owner) if selected.contains(owner) => true,
            WorkloadKind::PreStart(_) | WorkloadKind::Service | WorkloadKind::Job => selected.contains(&service.key),
        };
        let (retained, others) = std::mem::take(&mut self.services).into_iter().partition(is_selected);
        self.services = retained;
        self.disabled.extend(others.into_iter().map(|service: ComposeService| (service.key, Vec::new())));
        Ok(())
    }

    /// Applies `--scale` values such as `web=3`.
    pub fn scale(&mut self, scales: &[String]) -> anyhow::Result<()> {
        for text in scales {
            let parsed = text.split_once('=').and_then(|(name, count)| Some((name, count.parse().ok()?)));
            let (name, replicas) =
                parsed.with_context(|| format!("invalid scale {text:?}: expected SERVICE=NUMBER"))?;
            let service = self.services.iter_mut().find(|service| service.key == name);
            let service = service.with_context(|| format!("no such service: {name}"))?;
            anyhow::ensure!(
                matches!(service.spec.mode, ServiceMode::Replicated { .. }),
                "service {name} cannot be scaled: its mode is not replicated"
            );
            service.spec.mode = ServiceMode::Replicated { replicas };
        }
        Ok(())
    }

    /// Discards all `build` sections. Returns an error if a service has `build` but no `image`.
    pub fn use_existing_images(&mut self) -> anyhow::Result<()> {
        for service in &mut self.services {
            let Some(build) = service.build.take() else { continue };
            let BuildSection { location, is_image_named, .. } = build;
            anyhow::ensure!(
                is_image_named,
                "{location}: image is missing: 'skep stack deploy' does not build images, use 'skep up'"
            );
            self.warnings.push(format!(
                "{location}: not built: 'skep stack deploy' ignores the build section and uses image {}",
                service.image
            ));
        }
        Ok(())
    }

    /// Returns the names in the cluster of the services that are in the files, but are not enabled or selected.
    pub fn unselected(&self) -> impl Iterator<Item = String> {
        self.disabled.keys().map(|key| scoped_service_name(&self.name, key))
    }
}

/// Checks the objects that a deployment creates. `entries` is their section of the file, and `names`
/// maps its keys to names in the cluster.
fn check_all<T>(
    objects: &[StackObject<T>],
    entries: &[(&str, YamlField<'_>)],
    names: &BTreeMap<String, String>,
    check: fn(&T) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for (key, field) in entries {
        let object = objects.iter().find(|object| names.get(*key) == Some(&object.name));
        if let Some(request) = object.and_then(|object| object.request.as_ref()) {
            field.with_location(check(request))?;
        }
    }
    Ok(())
}

/// Returns an error if two services would get the same name in the cluster, which ignores case.
fn check_names(stack: &str, services: &[(&str, YamlField<'_>)]) -> anyhow::Result<()> {
    let mut keys = BTreeMap::new();
    for (key, field) in services {
        if let Some(other) = keys.insert(scoped_service_name(stack, key).to_lowercase(), key) {
            return Err(
                field.error_here(format_args!("gets the same name in the cluster as service {other}: rename one"))
            );
        }
    }
    Ok(())
}

/// Returns an error if two services publish the same port in the routing mesh.
fn check_ports(fields: &[(&str, YamlField<'_>)], services: &[ComposeService]) -> anyhow::Result<()> {
    let mut users = BTreeMap::new();
    for service in services {
        for port in service.spec.ingress_ports().filter(|port| port.published_port != 0) {
            let published = (port.protocol, port.published_port, port.host_ip);
            let Some(other) = users.insert(published, &service.key).filter(|other| **other != service.key) else {
                continue;
            };
            let reason = format!("port {} is also published by service {other}", port.published_port);
            if let Some((_, field)) = fields.iter().find(|(key, _)| *key == service.key) {
                return Err(field.error_here(reason));
            }
        }
    }
    Ok(())
}

/// Returns the keys of the `secrets` or `configs` that services or their builds refer to.
fn referenced(services: &[(&str, YamlField<'_>)], kind: &str) -> BTreeSet<String> {
    fn member<'a>(field: &YamlField<'a>, key: &str) -> Option<YamlField<'a>> {
        field.keys().ok()?.take(key)
    }
    let owners = services.iter().flat_map(|(_, field)| [Some(field.clone()), member(field, "build")]).flatten();
    let references = owners.filter_map(|field| member(&field, kind)?.items().ok()).flatten();
    references.filter_map(|field| member(&field, "source").unwrap_or(field).text().ok()).collect()
}

fn entries<'a>(keys: &mut YamlMapReader<'a>, key: &str) -> anyhow::Result<Vec<(&'a str, YamlField<'a>)>> {
    keys.take(key).map_or(Ok(Vec::new()), |field| field.entries())
}

impl ComposeContext<'_> {
    /// Returns the name of an object in the swarm, and whether the object is external.
    fn name_of(&self, key: &str, keys: &mut YamlMapReader<'_>) -> anyhow::Result<(String, bool)> {
        let (name, is_external) = self.written_name_of(key, keys)?;
        let is_shared = match self.variant.kind {
            VariantKind::Main => true,
            VariantKind::Environment => is_external,
            VariantKind::Preview => false,
        };
        // With a fixed name, two applications would write to the same volume.
        if is_shared || name.starts_with(&self.scoped_name("")) {
            return Ok((name, is_shared && is_external));
        }
        Ok((clone_name(&self.variant.original, self.stack, &name), false))
    }

    fn written_name_of(&self, key: &str, keys: &mut YamlMapReader<'_>) -> anyhow::Result<(String, bool)> {
        let name = keys.text("name")?;
        let Some(external) = keys.take("external") else {
            return Ok((name.unwrap_or_else(|| self.scoped_name(key)), false));
        };
        if let Ok(mut within) = external.keys() {
            // Old syntax: `external: {name: NAME}`.
            let older = within.text("name")?;
            within.finish()?;
            return Ok((older.or(name).unwrap_or_else(|| key.to_owned()), true));
        }
        let is_external = external.flag()?;
        Ok((name.unwrap_or_else(|| if is_external { key.to_owned() } else { self.scoped_name(key) }), is_external))
    }

    fn network(&self, key: &str, field: &YamlField<'_>) -> anyhow::Result<StackObject<NetworkCreate>> {
        let mut keys = field.keys()?;
        let (name, is_external) = self.name_of(key, &mut keys)?;
        if is_external {
            for key in
                ["driver", "driver_opts", "labels", "internal", "attachable", "enable_ipv4", "enable_ipv6", "ipam"]
            {
                keys.ignore(key);
            }
            keys.finish()?;
            return Ok(StackObject { name, request: None });
        }
        let name = if self.variant.is_preview() { fit_network_name(name) } else { name };
        // Files written for a single host use `bridge`. Its equivalent in a cluster is `overlay`.
        let driver = keys.text("driver")?.filter(|driver| driver != "bridge");
        let mut request = NetworkCreate {
            name: name.clone(),
            driver: driver.unwrap_or_else(|| OVERLAY.to_owned()),
            labels: self.with_stack_label(keys.labels("labels")?),
            options: keys.labels("driver_opts")?,
            internal: keys.flag("internal")?,
            attachable: keys.flag("attachable")?,
            enable_ipv4: keys.take("enable_ipv4").map(|field| field.flag()).transpose()?,
            enable_ipv6: keys.take("enable_ipv6").map(|field| field.flag()).transpose()?,
            ..NetworkCreate::default()
        };
        if let Some(ipam) = keys.take("ipam") {
            let mut keys = ipam.keys()?;
            request.ipam = Ipam {
                driver: keys.text("driver")?.unwrap_or_default(),
                options: keys.labels("options")?,
                config: keys.items("config")?.iter().map(pool).collect::<anyhow::Result<_>>()?,
            };
            keys.finish()?;
        }
        keys.finish()?;
        cluster_limits::skip_ipv6_settings(self, field, &mut request);
        Ok(StackObject { name, request: Some(request) })
    }

    fn volume(&self, key: &str, field: &YamlField<'_>) -> anyhow::Result<DeclaredVolume> {
        if key.starts_with("./") {
            return Err(field.error_here(format_args!(
                "a directory needs no entry here: write x-backup and x-standby in its mount, as in \
                 {{type: bind, source: {key}, target: /data, x-standby: {{every: 1m}}}}"
            )));
        }
        let mut keys = field.keys()?;
        let (name, is_external) = self.name_of(key, &mut keys)?;
        let mut options = None;
        if !is_external {
            let labels = self.with_stack_label(keys.labels("labels")?);
            let mut driver =
                Driver { name: keys.text("driver")?.unwrap_or_default(), options: keys.labels("driver_opts")? };
            if driver.name == "local" && driver.options.get("o").is_some_and(|options| options == "bind") {
                driver
                    .options
                    .entry("device".to_owned())
                    .and_modify(|path| *path = field.resolve(path).display().to_string());
            }
            // The options could lead a preview to the data of production.
            let driver_config =
                Some(driver).filter(|driver| *driver != Driver::default() && !self.variant.is_preview());
            options = Some(VolumeOptions { labels, driver_config, ..VolumeOptions::default() });
        }
        let VolumeExtensions { per_replica, cluster_spec } = VolumeExtensions::take(field, &mut keys)?;
        let driver = options.as_ref().and_then(|options| options.driver_config.as_ref());
        if per_replica == Some(true)
            && (cluster_spec.is_some() || driver.is_some_and(|driver| driver.options.contains_key("device")))
        {
            return Err(
                field.error_here("x-per-replica needs a plain local volume, without a device or x-cluster-spec")
            );
        }
        let cluster = cluster_spec.filter(|_| !self.variant.is_preview());
        let cluster = cluster.map(|keys| cluster_volume::convert(keys, &self.secrets));
        for key in volume_policies::KEYS {
            keys.ignore(key);
        }
        keys.finish()?;
        let cluster = cluster.zip(options.clone()).map(|(spec, options)| {
            let driver = options.driver_config.unwrap_or_default();
            VolumeCreate {
                name: name.clone(),
                driver: driver.name,
                driver_opts: driver.options,
                labels: options.labels,
                cluster_volume_spec: Some(spec),
            }
        });
        Ok(DeclaredVolume { name, options, cluster, per_replica })
    }

    /// Returns the names of external volumes that services mount.
    fn external_volumes(&self, services: &[ComposeService]) -> BTreeSet<String> {
        let external = self.volumes.values().filter(|volume| volume.options.is_none()).map(|volume| &volume.name);
        let is_used =
            |name: &&String| services.iter().flat_map(ComposeService::mounts).any(|mount| mount.source == **name);
        external.filter(is_used).cloned().collect()
    }

    /// Returns the cluster volumes that services mount.
    fn cluster_volumes(&self, services: &[ComposeService]) -> Vec<StackObject<VolumeCreate>> {
        let mounts = services.iter().flat_map(ComposeService::mounts).filter(|mount| mount.kind == MountKind::Cluster);
        let sources: BTreeSet<&str> = mounts.map(|mount| mount.source.as_str()).collect();
        let is_used = |volume: &&DeclaredVolume| {
            let spec = volume.cluster.as_ref().and_then(|request| request.cluster_volume_spec.as_ref());
            spec.is_some_and(|spec| {
                sources.contains(volume.name.as_str()) || sources.contains(&*format!("group:{}", spec.group))
            })
        };
        let used = self.volumes.values().filter(is_used);
        used.map(|volume| StackObject { name: volume.name.clone(), request: volume.cluster.clone() }).collect()
    }

    /// Converts the entries of the top-level `secrets` or `configs` section to stack objects.
    fn payloads(
        &self,
        kind: PayloadKind,
        entries: &[(&str, YamlField<'_>)],
        used: &BTreeSet<String>,
    ) -> anyhow::Result<SecretOrConfigSection> {
        let mut names = BTreeMap::new();
        let mut objects = Vec::new();
        for (key, field) in entries {
            // A command may ask for a password, so it only runs for a value that is needed.
            let has_command = field.node.map().is_some_and(|keys| keys.contains_key(COMMAND_KEY));
            if !used.contains(*key) && (has_command || self.variant.is_preview()) {
                continue;
            }
            let has_source =
                field.node.map().is_some_and(|keys| ["file", "environment"].iter().any(|key| keys.get(*key).is_some()));
            let object = match self.payload(kind, key, field) {
                // As in Compose, the file or variable may be missing if no enabled service uses it.
                Err(error) if has_source && !used.contains(*key) => {
                    self.warnings.borrow_mut().push(format!("{error:#} (no service uses it)"));
                    continue;
                }
                Ok(StackObject { request: Some(spec), .. }) if spec.data.is_empty() && !used.contains(*key) => continue,
                object => object?,
            };
            names.insert((*key).to_owned(), object.name.clone());
            objects.push(object);
        }
        Ok((names, objects))
    }

    /// Converts one top-level secret or config definition to a stack object.
    fn payload(&self, kind: PayloadKind, key: &str, field: &YamlField<'_>) -> anyhow::Result<StackObject<PayloadSpec>> {
        let mut keys = field.keys()?;
        let (name, is_external) = self.name_of(key, &mut keys)?;
        if is_external {
            for key in ["file", "environment", "content", "labels", "driver", "driver_opts", "template_driver"] {
                keys.ignore(key);
            }
            keys.finish()?;
            return Ok(StackObject { name, request: None });
        }
        if let Some(driver) = keys.take("driver").or_else(|| keys.take("driver_opts")) {
            return Err(driver.error_here("secret drivers are not supported: use file, environment or external"));
        }
        // The name of a long branch leaves little room.
        let name = if self.variant.is_preview() { fit_object_name(name) } else { name };
        let data = self.payload_data(kind, &name, field, &mut keys)?;
        let request = PayloadSpec {
            name: name.clone(),
            labels: self.with_stack_label(keys.labels("labels")?),
            data: SecretBytes::new(data),
            templating: keys.text("template_driver")?.as_deref().map(Driver::named),
        };
        keys.finish()?;
        Ok(StackObject { name, request: Some(request) })
    }
}

/// Converts an entry of `ipam.config`.
fn pool(field: &YamlField<'_>) -> anyhow::Result<IpamConfig> {
    let mut keys = field.keys()?;
    let pool = IpamConfig {
        subnet: keys.text("subnet")?.unwrap_or_default(),
        gateway: keys.text("gateway")?.unwrap_or_default(),
        ip_range: keys.text("ip_range")?.unwrap_or_default(),
        auxiliary_addresses: keys.labels("aux_addresses")?,
        ..IpamConfig::default()
    };
    keys.finish()?;
    Ok(pool)
}
