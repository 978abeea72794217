//! The settings and top-level objects of a Compose project that its services can refer to.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use skep_api_types::volume::VolumeCreate;
use skep_model::SecretBytes;
use skep_model::container::VolumeOptions;
use skep_model::name::scoped_service_name;
pub use skep_model::owner::NAMESPACE_LABEL;

use crate::document::YamlField;
use crate::environment::ComposeEnvironment;
use crate::host::FileReader;
use crate::variant::{Variant, VariantKind};

/// The network for services without a `networks` key.
pub(crate) const DEFAULT_NETWORK: &str = "default";
/// The name of the overlay network driver.
pub(crate) const OVERLAY: &str = "overlay";
/// Networks that exist on every node and are not created.
pub const PREDEFINED_NETWORKS: [&str; 3] = ["host", "bridge", "none"];

/// The Compose conversion settings that differ between `skep up` and `skep stack deploy`.
#[derive(Clone, Debug)]
pub struct ComposeConversionSettings {
    pub default_restart: DefaultRestartCondition,
    /// The enabled profiles. `*` stands for all.
    pub profiles: Vec<String>,
}

impl ComposeConversionSettings {
    /// Returns whether the file means what it means to `docker compose`, not to `docker stack deploy`.
    pub(crate) fn follows_compose(&self) -> bool {
        self.default_restart == DefaultRestartCondition::OnFailure
    }
}

/// The restart condition for services without a restart policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultRestartCondition {
    /// Restart after every exit, as in `docker stack deploy`.
    Always,
    /// Restart only after failures. As in `docker compose`, containers that exit with 0 stay
    /// stopped.
    OnFailure,
}

/// The top-level Compose objects that services can refer to. The maps translate Compose keys to
/// swarm object names.
pub(crate) struct ComposeContext<'a> {
    pub(crate) stack: &'a str,
    /// The directory of the project.
    pub(crate) dir: &'a Path,
    pub(crate) environment: &'a ComposeEnvironment,
    pub(crate) reader: &'a dyn FileReader,
    pub(crate) settings: &'a ComposeConversionSettings,
    pub(crate) variant: &'a Variant,
    /// The names of the secrets whose values the cluster generates.
    pub(crate) generated_secrets: RefCell<BTreeSet<String>>,
    pub(crate) networks: BTreeMap<String, String>,
    pub(crate) secrets: BTreeMap<String, String>,
    /// The secrets and configs that have a `file`: the name of the section, and the name in the cluster.
    pub(crate) from_files: BTreeSet<(&'static str, String)>,
    /// The values of the secrets that are not external, by their names in the cluster.
    pub(crate) secret_values: BTreeMap<String, SecretBytes>,
    /// All services by key, also those of disabled profiles.
    pub(crate) services: BTreeMap<&'a str, YamlField<'a>>,
    pub(crate) configs: BTreeMap<String, String>,
    pub(crate) volumes: BTreeMap<String, DeclaredVolume>,
    /// Services that another service depends on with the condition
    /// `service_completed_successfully`.
    pub(crate) awaited_jobs: BTreeSet<String>,
    /// The aliases that `links` entries define, by the key of the linked service.
    pub(crate) links: BTreeMap<String, Vec<String>>,
    pub(crate) warnings: RefCell<Vec<String>>,
    pub(crate) service_warnings: RefCell<Vec<ServiceWarning>>,
    /// The key and the YAML path of the service that is being read.
    pub(crate) current_service: RefCell<Option<(String, String)>>,
    /// The [remarks](crate::service::ComposeService::remarks) of the service that is being read.
    pub(crate) remarks: RefCell<Vec<String>>,
    pub(crate) files: RefCell<Vec<PathBuf>>,
}

/// A volume in the top-level `volumes` section of a Compose file.
#[derive(Debug)]
pub(crate) struct DeclaredVolume {
    pub(crate) name: String,
    /// The labels and driver; `None` for an external volume.
    pub(crate) options: Option<VolumeOptions>,
    /// The request that creates the volume, if it is a cluster volume.
    pub(crate) cluster: Option<VolumeCreate>,
    /// The value of `x-per-replica`.
    pub(crate) per_replica: Option<bool>,
}

impl ComposeContext<'_> {
    /// Adds the label of the stack.
    pub(crate) fn with_stack_label(&self, mut labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
        labels.insert(NAMESPACE_LABEL.to_owned(), self.stack.to_owned());
        labels
    }

    /// Prefixes an object's name with the name of the stack.
    pub(crate) fn scoped_name(&self, name: &str) -> String {
        format!("{}_{name}", self.stack)
    }

    /// Returns the name in the cluster of the service with this key.
    pub(crate) fn service_name(&self, key: &str) -> String {
        scoped_service_name(self.stack, key)
    }

    /// Returns the key of the service whose `container_name` is `name`.
    pub(crate) fn service_of_container(&self, field: &YamlField<'_>, name: &str) -> anyhow::Result<String> {
        for (key, service) in &self.services {
            if service.keys()?.text("container_name")?.is_some_and(|own| own == name) {
                return Ok((*key).to_owned());
            }
        }
        Err(field.error_here(format_args!(
            "no service has the container_name {name:?}: only services of the same application can be shared"
        )))
    }

    /// Returns the key of the service that a value such as `service:db` or `container:db` names, or `None` for other values.
    pub(crate) fn provider_in(&self, field: &YamlField<'_>) -> anyhow::Result<Option<String>> {
        match field.text()?.split_once(':') {
            Some(("service", key)) => Ok(Some(key.to_owned())),
            Some(("container", name)) => self.service_of_container(field, name).map(Some),
            Some(_) | None => Ok(None),
        }
    }

    /// Returns the name of a service's built image if the file does not name it.
    pub(crate) fn default_image(&self, service: &str) -> String {
        format!("{}-{service}", self.stack).to_lowercase()
    }

    /// Returns the name of an image in this application. It differs if the image is one that the project builds, and
    /// that another application of the project would use, too.
    pub(crate) fn own_image(&self, image: String) -> String {
        let Variant { kind, original, renames_images, .. } = self.variant;
        let wanted = image.trim_suffix(":latest");
        for (key, service) in &self.services {
            let Some(keys) = service.node.map().filter(|keys| keys.contains_key("build")) else { continue };
            let written = keys.get("image").and_then(|node| YamlField { path: String::new(), node }.text().ok());
            let is_same = match written {
                Some(written) => *renames_images && written.trim_suffix(":latest") == wanted,
                None => *kind != VariantKind::Main && wanted == format!("{original}-{key}").to_lowercase(),
            };
            if is_same {
                return self.default_image(key);
            }
        }
        image
    }

    /// Records a file that the project reads, so that `skep up --watch` monitors it.
    pub(crate) fn track_file(&self, path: &Path) {
        self.files.borrow_mut().push(path.to_owned());
    }

    /// Adds a remark about the service that is being read, prefixed with the file name and line of `field`.
    pub(crate) fn remark(&self, field: &YamlField<'_>, text: &str) {
        let remark = format!("{}: {text}", field.location());
        let mut remarks = self.remarks.borrow_mut();
        if !remarks.contains(&remark) {
            remarks.push(remark);
        }
    }

    /// Adds a warning, prefixed with the file name and line of `field`.
    pub(crate) fn warn(&self, field: &YamlField<'_>, reason: impl fmt::Display) {
        let text = format!("{}: {reason}", field.location());
        let Some((service, path)) = self.current_service.borrow().clone() else {
            return self.warnings.borrow_mut().push(text);
        };
        let subject = format!("{}: {reason}", field.path.trim_prefix(path.as_str()));

        let mut warnings = self.service_warnings.borrow_mut();
        match warnings.iter_mut().find(|warning| warning.subject == subject) {
            Some(warning) if warning.services.contains(&service) => {}
            Some(warning) => warning.services.push(service),
            None => warnings.push(ServiceWarning { subject, text, services: vec![service] }),
        }
    }

    /// Returns all warnings. One that several services have, usually through an anchor, appears once.
    pub(crate) fn take_warnings(&self) -> Vec<String> {
        let mut all = self.warnings.take();
        for ServiceWarning { text, services, .. } in self.service_warnings.take() {
            let others = services[1..].join(", ");
            all.push(if others.is_empty() { text } else { format!("{text} (also in {others})") });
        }
        all
    }
}

/// A warning about a key that one or more services have.
pub(crate) struct ServiceWarning {
    /// The path of the key within a service, and the reason.
    subject: String,
    /// The whole warning for the first service.
    text: String,
    /// The keys of the services.
    services: Vec<String>,
}
