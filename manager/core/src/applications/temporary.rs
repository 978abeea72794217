//! Creates a temporary copy of an application that cannot affect anything else, and removes it again.
//!
//! The copy is a confined application with its own networks, secrets, configs and volumes. Its services are built
//! from a list of harmless settings, so a setting that is added later is left out until it is listed here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::anonymous_volumes::REPLICA_SUFFIX;
use skep_model::application::ApplicationKind;
use skep_model::backup_test::{RehearsedVersion, TestRun};
use skep_model::container::options::NamespaceMode;
use skep_model::container::{ContainerSpec, Driver, ExtraSettings, Mount, MountKind, SecretReference, VolumeOptions};
use skep_model::name::scoped_service_name;
use skep_model::owner::{Author, NAMESPACE_LABEL};
use skep_model::preview::{SECRETS_DIR, clone_name};
use skep_model::service::{Dependency, EndpointSpec};
use skep_model::task::{NetworkAttachmentConfig, ResourceRequirements, Slot};
use skep_model::units::Nanos;
use skep_model::{
    Application, ApplicationId, Config, ConfigId, ConfigSpec, NetworkId, NetworkSpec, ObjectKey, Secret, SecretId,
    SecretSpec, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec,
};
use skep_orchestrator::listening;
use skep_tables::{Key, Tables};

use crate::access::{confinement, ownership};
use crate::managed_volumes::{mounts, stored, temporary};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::services_of;
use crate::services::{network, payload, service, service_state};

/// The number of characters that the name of a copy takes from the original's name, and from its own ID.
const NAME_PART_LENS: (usize, usize) = (24, 6);

/// When memory runs out, the kernel kills the processes of a copy before those of production.
const OOM_SCORE_ADJ: i64 = 900;

/// A copy whose volumes are still empty.
pub(crate) struct TemporaryCopy {
    pub(crate) application: Application,
    /// The name of each service, by the name of its original.
    pub(crate) services: BTreeMap<String, String>,
    /// The name of each original volume, by the name of its clone.
    pub(crate) volumes: BTreeMap<String, String>,
    /// The settings that were left out, and whose absence may keep a service from working.
    pub(crate) omissions: Vec<String>,
    /// The mounts that were left out, each with the name of the original service.
    pub(crate) missing_mounts: Vec<(String, Mount)>,
}

/// Returns the services that a copy of an application has: all but jobs and stopped services.
pub(crate) fn copied_services<'a>(tables: &'a Tables, original: &Application) -> Vec<&'a Service> {
    let services = services_of(tables, original).map(AsRef::as_ref);
    let mut services: Vec<&Service> =
        services.filter(|service| !service.spec.mode.is_job() && !service.stopped).collect();
    services.sort_by_key(|service| &service.spec.name);
    services
}

/// Creates the empty application `id`, for a test of the backups of `original` or for a rehearsal.
pub(crate) fn create(
    draft: &mut Draft<'_>,
    original: &Application,
    id: ApplicationId,
    run: TestRun,
) -> Result<Application, ControlError> {
    let text = id.to_string();
    let suffix = &text[text.len() - NAME_PART_LENS.1..];
    let name = format!("{:.1$}-test-{suffix}", original.name.replace('.', "-"), NAME_PART_LENS.0);
    let application =
        Application { id, kind: ApplicationKind::BackupTest { original: original.id, run }, ..Application::new(&name) };
    draft.create(application.clone())?;
    Ok(application)
}

/// Copies the services of `original` into `application`, which has none yet.
pub(crate) fn fill(
    draft: &mut Draft<'_>,
    original: &Application,
    application: Application,
) -> Result<TemporaryCopy, ControlError> {
    let tables = draft.base();
    fill_from(draft, tables, original, application, copied_services(tables, original))
}

/// Like [`fill`], for these services of `original`. They and their secrets and configs are from `tables`, which may be
/// the state after a deployment that has not happened.
pub(crate) fn fill_from(
    draft: &mut Draft<'_>,
    tables: &Tables,
    original: &Application,
    application: Application,
    originals: Vec<&Service>,
) -> Result<TemporaryCopy, ControlError> {
    let name = application.name.clone();
    let application = Application { host_names: original.host_names.clone(), ..application };

    let rename = |old: &String| (old.clone(), service_name(original, &name, old));
    let services = originals.iter().map(|service| rename(&service.spec.name)).collect();
    let copy = TemporaryCopy {
        application,
        services,
        volumes: BTreeMap::new(),
        omissions: Vec::new(),
        missing_mounts: Vec::new(),
    };
    let mut copier =
        Copier { tables, original: &original.name, draft, copy, networks: BTreeMap::new(), payloads: BTreeMap::new() };
    for service in originals {
        copier.add_service(service).map_err(|error| {
            ControlError::new(error.reason, format!("cannot copy service {}: {error}", service.spec.name))
        })?;
    }

    let copy = copier.copy;
    match confinement::reason_for_trust(draft.tables(), &copy.application) {
        Some(reason) => Err(ControlError::invalid(format!("its copy would not be isolated: {reason}"))),
        None => Ok(copy),
    }
}

/// Returns the name that a service of `original` has in the application `copy`.
pub(crate) fn service_name(original: &Application, copy: &str, service: &str) -> String {
    scoped_service_name(copy, service.strip_prefix(&format!("{}_", original.name)).unwrap_or(service))
}

/// The state of [`fill_from`].
struct Copier<'a, 'd> {
    /// The state that has the originals.
    tables: &'d Tables,
    /// The name of the original application.
    original: &'d str,
    draft: &'d mut Draft<'a>,
    copy: TemporaryCopy,
    /// The new networks, by the original ones. `None` stands for the networks of the hosts.
    networks: BTreeMap<Option<NetworkId>, NetworkId>,
    /// The ID and the name of each new secret and config, by the original one.
    payloads: BTreeMap<ObjectKey, (u128, String)>,
}

impl Copier<'_, '_> {
    fn add_service(&mut self, original: &Service) -> Result<(), ControlError> {
        let spec = &original.spec;
        let task = &spec.task_template;
        let container = self.container(original)?;
        let has_data = container.mounts.iter().any(|mount| mount.local_volume().is_some());
        let mode = match spec.mode {
            ServiceMode::Replicated { replicas } if has_data || replicas == 0 => spec.mode,
            ServiceMode::Replicated { .. } | ServiceMode::Global => ServiceMode::Replicated { replicas: 1 },
            ServiceMode::ReplicatedJob { .. } => spec.mode,
            ServiceMode::GlobalJob => ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 },
        };
        let task_template = Arc::new(TaskSpec {
            files_node: task.files_node.filter(|_| container.mounts.iter().any(Mount::reads_host_files)),
            container,
            // The nodes may have no room for a second reservation.
            resources: ResourceRequirements { reservations: None, ..task.resources.clone() },
            restart_policy: task.restart_policy.clone(),
            placement: task.placement.clone(),
            runtime: task.runtime.clone(),
            ready: task.ready.clone(),
            // The deployers of a preview can read its logs, and these would be about the data before it is cleaned.
            log_driver: Some(Driver::named(if self.copy.application.preview().is_some() {
                "none"
            } else {
                "json-file"
            })),
            networks: self.attachments(spec)?,
            colocated_with: task
                .colocated_with
                .iter()
                .filter_map(|name| self.copy.services.get(name))
                .cloned()
                .collect(),
            ..TaskSpec::default()
        });
        let new = ServiceSpec {
            name: self.copy.services[&spec.name].clone(),
            author: spec.author,
            task_template,
            mode,
            update_config: spec.update_config.clone(),
            endpoint_spec: Some(EndpointSpec { mode: spec.endpoint_mode(), ports: Vec::new() }),
            depends_on: self.dependencies(original),
            ..ServiceSpec::default()
        };
        let owner = self.copy.application.owner();
        let id = ServiceId::random();
        self.draft.change(|tables, tx| service::create(tables, tx, id, owner, new))?;
        let mut original_ports =
            listening::UsualPorts::of(self.tables, original, self.draft.now()).of_slot(Slot::Replica(1));
        // A new version may no longer open the old version's ports, so only require those of its routes.
        let route_ports = BTreeSet::from_iter(spec.routes.iter().map(|route| route.port).filter(|&port| port != 0));
        let version = self.copy.application.test_run().and_then(|run| run.rehearses);
        if matches!(version, Some(RehearsedVersion::New(_))) && !route_ports.is_empty() {
            original_ports = Some(route_ports.into_iter().collect());
        }
        self.draft.put(Service { original_ports, ..service_state::load(self.draft.tables(), id)? })
    }

    /// Returns the dependencies of a service. One that is not copied, such as a migration, passes on its own.
    fn dependencies(&self, service: &Service) -> Vec<Dependency> {
        let mut dependencies = Vec::new();
        let mut seen = BTreeSet::from([&service.spec.name]);
        let mut unread: Vec<&Dependency> = service.spec.depends_on.iter().collect();
        while let Some(dependency) = unread.pop() {
            if let Some(name) = self.copy.services.get(&dependency.service) {
                let copied = Dependency { service: name.clone(), ..dependency.clone() };
                if dependency.service != service.spec.name && !dependencies.contains(&copied) {
                    dependencies.push(copied);
                }
            } else if seen.insert(&dependency.service) {
                let left_out = self.tables.service_of(service.owner, &dependency.service);
                unread.extend(left_out.into_iter().flat_map(|service| &service.spec.depends_on));
            }
        }
        dependencies
    }

    /// Returns attachments to internal networks in which the service also has its original name.
    fn attachments(&mut self, spec: &ServiceSpec) -> Result<Vec<NetworkAttachmentConfig>, ControlError> {
        let task = &spec.task_template;
        if let Some(provider) = task.network_provider().and_then(|name| self.copy.services.get(name)) {
            return Ok(vec![NetworkAttachmentConfig::of_service(provider)]);
        }
        let mut aliases: BTreeMap<Option<NetworkId>, Vec<String>> = BTreeMap::new();
        for used in &task.networks {
            aliases.entry(used.target.parse().ok()).or_default().extend(used.aliases.iter().cloned());
        }
        if aliases.is_empty() {
            aliases.insert(None, Vec::new());
        }

        let mut attachments = Vec::new();
        for (original, mut aliases) in aliases {
            if !aliases.contains(&spec.name) {
                aliases.push(spec.name.clone());
            }
            let target = self.ensure_network(original)?.to_string();
            attachments.push(NetworkAttachmentConfig { target, aliases, ..NetworkAttachmentConfig::default() });
        }
        Ok(attachments)
    }

    fn ensure_network(&mut self, original: Option<NetworkId>) -> Result<NetworkId, ControlError> {
        if let Some(&id) = self.networks.get(&original) {
            return Ok(id);
        }
        let spec = NetworkSpec {
            name: format!("{}_network-{}", self.copy.application.name, self.networks.len() + 1),
            driver: Driver::named("overlay"),
            ipv6: original.and_then(|id| self.tables.networks.get(id)).is_some_and(|network| network.spec.ipv6),
            internal: true,
            ..NetworkSpec::default()
        };
        let id = NetworkId::random();
        let owner = self.copy.application.owner();
        self.draft.change(|tables, tx| network::create(tables, tx, id, owner, spec))?;
        self.networks.insert(original, id);
        Ok(id)
    }

    fn container(&mut self, service: &Service) -> Result<ContainerSpec, ControlError> {
        let old = service.spec.task_template.container.clone();
        let adds_capabilities = !old.capability_add.is_empty();
        if old.privileged || !old.devices.is_empty() || adds_capabilities {
            let name = &service.spec.name;
            self.copy.omissions.push(format!("service {name} runs without its devices and added capabilities"));
        }
        // The data of a preview or a rehearsal is used again, so its services must get the time to write it.
        let application = &self.copy.application;
        let has_data = old.mounts.iter().any(|mount| mount.local_volume().is_some() && !mount.read_only);
        let keeps_data = application.preview().is_some() || application.is_rehearsal() && has_data;
        let mut new = ContainerSpec {
            extra: self.extra_settings(service),
            image: old.image,
            registry_auth: old.registry_auth,
            // Other labels could make a proxy or an agent on the node take the container for the real one.
            labels: self.labels(),
            command: old.command,
            args: old.args,
            hostname: old.hostname,
            env: old.env,
            dir: old.dir,
            user: old.user,
            groups: old.groups,
            init: old.init,
            tty: old.tty,
            open_stdin: old.open_stdin,
            read_only: old.read_only,
            stop_signal: old.stop_signal,
            stop_grace_period: if keeps_data { old.stop_grace_period } else { Some(Nanos(0)) },
            oom_score_adj: OOM_SCORE_ADJ,
            healthcheck: old.healthcheck,
            hosts: old.hosts,
            secrets: old.secrets,
            configs: old.configs,
            sysctls: old.sysctls,
            // A service that drops all capabilities and adds some of the usual ones again needs those.
            capability_drop: if adds_capabilities { Vec::new() } else { old.capability_drop },
            ulimits: old.ulimits.into_iter().filter(|limit| confinement::allows_ulimit(&limit.name)).collect(),
            ..ContainerSpec::default()
        };

        for mount in &old.mounts {
            new.mounts.extend(self.mount(service, mount)?);
        }
        let generated = self.generated_secrets(&new.secrets)?;
        for used in &mut new.secrets {
            let (id, name) = self.ensure_payload(ObjectKey::Secret(used.secret_id))?;
            used.secret_id = SecretId::from_u128(id);
            used.secret_name = name;
        }
        new.secrets.extend(generated);
        for used in &mut new.configs {
            let (id, name) = self.ensure_payload(ObjectKey::Config(used.config_id))?;
            used.config_id = ConfigId::from_u128(id);
            used.config_name = name;
        }
        Ok(new)
    }

    /// Returns the extra settings of a service without those that need trust.
    fn extra_settings(&mut self, service: &Service) -> Box<ExtraSettings> {
        let mut extra = service.spec.task_template.container.extra.clone();
        let removed = extra.remove_trusted();
        if !removed.is_empty() {
            self.copy.omissions.push(format!("service {} runs without {}", service.spec.name, removed.join(", ")));
        }
        extra.limits.remove_weights();
        for mode in extra.options.shareable_namespaces_mut() {
            if let NamespaceMode::Container(original) = mode {
                let copy = self.copy.services.get(original).cloned();
                *mode = copy.map_or(NamespaceMode::Private, NamespaceMode::Container);
            }
        }
        extra
    }

    /// For a preview, returns references to the values that it will generate in place of these secrets. The command
    /// that cleans its data can then set the passwords of a database.
    fn generated_secrets(&mut self, originals: &[SecretReference]) -> Result<Vec<SecretReference>, ControlError> {
        let application = &self.copy.application.name;
        let Some(preview) = self.copy.application.preview() else {
            return Ok(Vec::new());
        };
        let mut references: Vec<SecretReference> = Vec::new();
        for used in originals {
            let name = skep_model::name::fit_object_name(clone_name(self.original, application, &used.secret_name));
            let id = match self.draft.tables().secrets.by_name(&name) {
                Some(existing) => existing.id,
                None => {
                    let data = preview.generated_secret(&name);
                    let spec = SecretSpec { name: name.clone(), labels: self.labels(), data, ..SecretSpec::default() };
                    let secret = Secret::new(SecretId::random(), self.copy.application.owner(), Author::Admin, spec);
                    let id = secret.id;
                    self.draft.create(secret).map(|()| id)?
                }
            };
            let mut file = used.file.clone();
            file.name = format!("{SECRETS_DIR}/{}", &name[application.len() + 1..]);
            if references.iter().all(|other| other.secret_id != id) {
                references.push(SecretReference { file, secret_id: id, secret_name: name });
            }
        }
        Ok(references)
    }

    fn labels(&self) -> BTreeMap<String, String> {
        BTreeMap::from([(NAMESPACE_LABEL.to_owned(), self.copy.application.name.clone())])
    }

    /// Returns the ID and the name of the copy of a secret or config.
    fn ensure_payload(&mut self, original: ObjectKey) -> Result<(u128, String), ControlError> {
        if let Some(known) = self.payloads.get(&original) {
            return Ok(known.clone());
        }
        let id = rand::random();
        let name = format!("{}_{}-{}", self.copy.application.name, original.kind(), self.payloads.len() + 1);
        let owner = self.copy.application.owner();
        let labels = self.labels();
        match self.tables.get(original) {
            Some(skep_model::Object::Secret(old)) => {
                let spec = SecretSpec { name: name.clone(), labels, ..old.spec.clone() };
                self.draft.create(Secret::new(SecretId::from_u128(id), owner, old.author, spec))?;
            }
            Some(skep_model::Object::Config(old)) => {
                let spec = ConfigSpec { name: name.clone(), labels, ..old.spec.clone() };
                self.draft.create(Config::new(ConfigId::from_u128(id), owner, old.author, spec))?;
            }
            _ => return Err(ControlError::invalid(format!("{original} no longer exists"))),
        }
        self.payloads.insert(original, (id, name.clone()));
        Ok((id, name))
    }

    /// Returns the clone of a mount, or `None` if it would lead to a host or to shared storage.
    fn mount(&mut self, service: &Service, old: &Mount) -> Result<Option<Mount>, ControlError> {
        let mut new =
            Mount { kind: old.kind, target: old.target.clone(), read_only: old.read_only, ..Mount::default() };
        match old.kind {
            MountKind::Tmpfs => new.tmpfs_options.clone_from(&old.tmpfs_options),
            MountKind::Image => {
                new.source.clone_from(&old.source);
                new.image_options.clone_from(&old.image_options);
            }
            MountKind::Bind if old.binds_time_zone() => new.source.clone_from(&old.source),
            // The node refuses a source with a socket, which could lead to production.
            MountKind::Bind if old.reads_host_files() && self.copy.application.is_rehearsal() => {
                new.source.clone_from(&old.source);
            }
            MountKind::Volume if old.is_anonymous_volume() => {}
            MountKind::Volume if old.local_volume().is_some() => {
                new.source = self.volume_source(service, old)?;
                let VolumeOptions { no_copy, subpath, .. } = old.volume_options.clone().unwrap_or_default();
                new.volume_options =
                    Some(VolumeOptions { no_copy, subpath, labels: self.labels(), ..VolumeOptions::default() });
            }
            MountKind::Volume | MountKind::Bind | MountKind::Cluster => {
                let name = &service.spec.name;
                self.copy
                    .omissions
                    .push(format!("service {name} runs without {}, which backups do not contain", old.source));
                self.copy.missing_mounts.push((name.clone(), old.clone()));
                return Ok(None);
            }
        }
        Ok(Some(new))
    }

    /// Creates the clones of the volumes that a mount names, and returns the source for them.
    fn volume_source(&mut self, service: &Service, mount: &Mount) -> Result<String, ControlError> {
        // A template can name another volume for each replica.
        let mut originals = BTreeMap::new();
        if !mount.source.contains("{{") {
            originals.insert(1, mount.source.clone());
        } else {
            for task in self.tables.tasks_of_service(service.id).filter(|task| task.is_runnable()) {
                let number = if let Slot::Replica(number) = task.slot { number } else { 1 };
                let named = mounts::named_mounts(task).filter(|(_, used)| used.source == mount.source);
                originals.extend(named.map(|(name, _)| (number, name)));
            }
        }
        let Some(first) = originals.get(&1).cloned() else {
            let (name, source) = (&service.spec.name, &mount.source);
            self.copy.omissions.push(format!("service {name} gets an empty volume in place of {source}"));
            self.copy.missing_mounts.push((name.clone(), mount.clone()));
            return Ok(String::new());
        };
        originals.retain(|&number, name| number == 1 || *name != first);

        let application = &self.copy.application;
        let source = match application.preview() {
            // Its own deployment has to find the volume.
            Some(_) => clone_name(self.original, &application.name, &first),
            None => format!("{}_{first}", application.name),
        };
        let is_numbered = originals.len() > 1;
        for (number, original) in originals {
            let name = if number == 1 { source.clone() } else { format!("{source}.{number}") };
            if self.copy.volumes.insert(name.clone(), original.clone()).is_none() {
                let original = stored(self.tables, &original).map(AsRef::as_ref);
                temporary::ensure(self.draft, self.copy.application.owner(), &name, original)?;
            }
        }
        Ok(if is_numbered { source + REPLICA_SUFFIX } else { source })
    }
}

/// Takes the next step in removing a copy with all its data. Returns whether it was the last one, which deletes the application.
pub(crate) fn remove(draft: &mut Draft<'_>, copy: &Application) -> Result<bool, ControlError> {
    clear(draft, copy)?;
    temporary::delete(draft, copy.owner())?;
    if ownership::is_in_use(draft.tables(), copy) {
        return Ok(false);
    }
    draft.delete(ObjectKey::Application(copy.id))?;
    Ok(true)
}

/// Takes the next step in removing all objects of a copy apart from its volumes. Returns whether they are gone.
pub(crate) fn clear(draft: &mut Draft<'_>, copy: &Application) -> Result<bool, ControlError> {
    let tables = draft.tables().clone();
    let key = || Key::Owner(copy.owner());
    for found in tables.services.find(key()).filter(|found| !found.removed) {
        draft.change(|tables, tx| service::remove(tables, tx, found.id))?;
    }
    tables.releases.find(key()).try_for_each(|found| draft.delete(ObjectKey::Release(found.id)))?;
    if tables.services.has(key()) {
        return Ok(false);
    }

    // Ignore errors: they mean that an object is still in use, and a later step tries again.
    for found in tables.secrets.find(key()) {
        drop(draft.change(|tables, tx| payload::remove_secret(tables, tx, found.id, true)));
    }
    for found in tables.configs.find(key()) {
        drop(draft.change(|tables, tx| payload::remove_config(tables, tx, found.id, true)));
    }
    for found in tables.networks.find(key()) {
        drop(draft.change(|tables, tx| network::remove(tables, tx, found.id)));
    }
    let left = draft.tables();
    Ok(!left.secrets.has(key()) && !left.configs.has(key()) && !left.networks.has(key()))
}
