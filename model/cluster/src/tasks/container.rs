//! The container settings of a service, `ContainerSpec` in the Engine API.

mod extra;
pub mod options;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;
pub use skep_image_spec::HealthConfig;

pub use self::extra::{ExtraSettings, LifecycleHook};
use crate::SecretBytes;
use crate::id::{ConfigId, SecretId};
use crate::units::{ByteSize, Nanos, is_zero};

/// The container settings of a task. The field names in JSON are Docker's.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSpec {
    pub image: String,
    /// The registry credentials from the `X-Registry-Auth` header of the request that created or
    /// updated the service. Sent only to workers that pull the image.
    #[serde(skip)]
    pub registry_auth: SecretBytes,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub env: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dir: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privileges: Option<Privileges>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    #[serde(rename = "TTY", skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub open_stdin: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// Time between the stop signal and SIGKILL. Default: 10 s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_grace_period: Option<Nanos>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthConfig>,
    /// Lines for `/etc/hosts`, in the format `IP name [name…]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    #[serde(rename = "DNSConfig", skip_serializing_if = "Option::is_none")]
    pub dns: Option<DnsConfig>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretReference>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub configs: Vec<ConfigReference>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub isolation: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub capability_add: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub capability_drop: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ulimits: Vec<Ulimit>,
    #[serde(skip_serializing_if = "is_zero")]
    pub oom_score_adj: i64,
    /// Whether the containers have all capabilities and can use all devices of their node. Not part
    /// of Docker's API for services.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub privileged: bool,
    /// Devices of the node that the containers can use. Not part of Docker's API for services.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceMapping>,
    /// The settings that only `skep up` applies. Not part of Docker's API for services.
    #[added]
    #[serde(skip_serializing_if = "is_zero")]
    pub extra: Box<ExtraSettings>,
}

impl ContainerSpec {
    /// Returns the CDI names among the devices. See [`crate::device`].
    #[must_use]
    pub fn cdi_names(&self) -> Vec<&str> {
        self.devices.iter().map(|device| device.path_on_host.as_str()).filter(|path| !path.starts_with('/')).collect()
    }
}

/// A device of the node that a container can use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceMapping {
    /// The path on the node, or a CDI name such as `nvidia.com/gpu=all`.
    pub path_on_host: String,
    /// Empty: the same path as on the node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub path_in_container: String,
    /// The permitted operations: a combination of `r` (read), `w` (write) and `m` (mknod). Empty:
    /// all.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cgroup_permissions: String,
}

impl Privileges {
    /// Returns whether the options change nothing. Some clients send default values, others
    /// nothing.
    #[must_use]
    pub fn are_default(options: Option<&Self>) -> bool {
        options.is_none_or(|options| {
            options.no_new_privileges != Some(true)
                && Self { no_new_privileges: None, ..options.clone() } == Self::default()
        })
    }
}

/// Security options of a service's containers.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Privileges {
    /// `None`: the default of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_new_privileges: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seccomp: Option<SeccompOptions>,
    #[serde(rename = "AppArmor", skip_serializing_if = "Option::is_none")]
    pub apparmor: Option<AppArmorOptions>,
    #[serde(rename = "SELinuxContext", skip_serializing_if = "Option::is_none")]
    pub selinux: Option<SelinuxContext>,
}

/// The `SELinux` label of a service's containers.
///
/// Nodes without `SELinux` ignore it. Nodes with `SELinux` do not support it yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SelinuxContext {
    pub disable: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub role: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub r#type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub level: String,
}

impl SelinuxContext {
    /// Returns whether any part of the label is set.
    #[must_use]
    pub fn has_label(&self) -> bool {
        [&self.user, &self.role, &self.r#type, &self.level].iter().any(|part| !part.is_empty())
    }
}

/// The seccomp profile of a service's containers.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SeccompOptions {
    pub mode: SeccompMode,
    /// A profile in Docker's JSON format, encoded as Base64. Only valid with
    /// [`SeccompMode::Custom`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub profile: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SeccompMode {
    #[default]
    #[serde(alias = "")]
    Default,
    Unconfined,
    Custom,
}

/// The `AppArmor` mode of a service's containers. Ignored on nodes without `AppArmor`.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AppArmorOptions {
    pub mode: AppArmorMode,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AppArmorMode {
    #[default]
    #[serde(alias = "")]
    Default,
    Disabled,
}

impl SeccompOptions {
    /// Decodes the custom profile. Returns `None` for the other modes.
    pub fn custom(&self) -> Result<Option<serde_json::Value>, String> {
        match (self.mode, self.profile.as_str()) {
            (SeccompMode::Default | SeccompMode::Unconfined, "") => Ok(None),
            (SeccompMode::Default | SeccompMode::Unconfined, _) => {
                Err("a seccomp profile requires seccomp mode custom".into())
            }
            (SeccompMode::Custom, "") => Err("seccomp mode custom needs a profile".into()),
            (SeccompMode::Custom, text) => {
                let json = BASE64_STANDARD.decode(text).map_err(|error| format!("invalid seccomp profile: {error}"))?;
                serde_json::from_slice(&json).map(Some).map_err(|error| format!("invalid seccomp profile: {error}"))
            }
        }
    }
}

/// A mount of a container.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mount {
    #[serde(rename = "Type")]
    pub kind: MountKind,
    /// The source, depending on the type: a host path for a bind mount, a volume name for a volume
    /// (empty for an anonymous one), an image name for an image, and a name or `group:GROUP` for a
    /// cluster volume.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    pub target: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub consistency: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bind_options: Option<BindOptions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_options: Option<VolumeOptions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tmpfs_options: Option<TmpfsOptions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_options: Option<ImageOptions>,
}

impl Mount {
    /// Returns an error if the mount requires a volume driver other than `local`, the only one
    /// supported.
    pub fn check_volume_driver(&self) -> Result<(), String> {
        let driver = self.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        match driver.map(|driver| driver.name.as_str()) {
            Some(name) if self.kind == MountKind::Volume && !matches!(name, "" | "local") => Err(format!(
                "volume driver {name:?} of the mount at {} is not available: use local, or a cluster volume \
                 (type=cluster) for data that follows its task",
                self.target
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns whether this is a bind mount with an explicit propagation, which a volume cannot replace.
    #[must_use]
    pub fn has_propagation(&self) -> bool {
        self.bind_options.as_ref().is_some_and(|options| !options.propagation.is_empty())
    }

    /// Returns the name of the mount's volume if its data exists on one node only.
    ///
    /// Returns `None` for anonymous volumes, as each task gets a new one, and for volumes that
    /// mount a device, such as an NFS export.
    #[must_use]
    pub fn local_volume(&self) -> Option<&str> {
        let driver = self.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        let has_device =
            driver.and_then(|driver| driver.options.get("device")).is_some_and(|device| !device.is_empty());
        let is_local = self.kind == MountKind::Volume && !self.source.is_empty() && !has_device;
        is_local.then_some(self.source.as_str())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    Bind,
    #[default]
    Volume,
    Tmpfs,
    /// The files of an image.
    Image,
    /// A cluster volume, selected by name or group. Only supported for services.
    Cluster,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageOptions {
    /// The directory of the image to mount. Empty: all files.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subpath: String,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindOptions {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub propagation: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub non_recursive: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub create_mountpoint: bool,
    /// Whether mounts below a read-only mount stay writable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only_non_recursive: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeOptions {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_copy: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subpath: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub driver_config: Option<Driver>,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TmpfsOptions {
    #[serde(skip_serializing_if = "ByteSize::is_zero")]
    pub size_bytes: ByteSize,
    /// Permission bits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

/// The name and options of a driver for logs, volumes or templates.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Driver {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

impl Driver {
    /// Returns a driver without options.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), options: BTreeMap::new() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsConfig {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nameservers: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ulimit {
    pub name: String,
    pub hard: i64,
    pub soft: i64,
}

impl std::str::FromStr for Ulimit {
    type Err = String;

    /// Parses `NAME=SOFT[:HARD]`.
    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (name, limits) = text.split_once('=')?;
            let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
            Some(Self { name: name.to_owned(), soft: soft.parse().ok()?, hard: hard.parse().ok()? })
        };
        parse().ok_or_else(|| format!("invalid ulimit {text:?}: use a value such as nofile=1024:2048"))
    }
}

/// The file in the container that holds a secret or config.
#[derive(Clone, Debug, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileTarget {
    /// An absolute path, or a path relative to `/run/secrets` (secrets) or `/` (configs).
    pub name: String,
    /// The numeric user ID, as text.
    #[serde(rename = "UID")]
    pub uid: String,
    #[serde(rename = "GID")]
    pub gid: String,
    /// Permission bits.
    pub mode: u32,
}

impl Default for FileTarget {
    fn default() -> Self {
        Self { name: String::new(), uid: "0".to_owned(), gid: "0".to_owned(), mode: 0o444 }
    }
}

#[derive(Clone, Debug, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SecretReference {
    #[serde(default)]
    pub file: FileTarget,
    #[serde(rename = "SecretID")]
    pub secret_id: SecretId,
    #[serde(default)]
    pub secret_name: String,
}

#[derive(Clone, Debug, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConfigReference {
    #[serde(default)]
    pub file: FileTarget,
    #[serde(rename = "ConfigID")]
    pub config_id: ConfigId,
    #[serde(default)]
    pub config_name: String,
}
