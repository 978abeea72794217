//! The Container Device Interface (CDI, up to version 1.1): devices that vendors describe in files.
//!
//! A name such as `vendor.com/class=name` stands for changes to a container: device nodes, mounts,
//! environment variables, groups and hooks. If several directories define the same device, the last
//! one takes precedence. Within one directory, a device must only be defined once.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use libcontainer::oci_spec::runtime::{Hook, Hooks, Mount, Spec};
use serde::Deserialize;
use serde_json::Value;

use crate::container::devices;
use crate::container::oci::{self, list};

/// The maximum size of a CDI spec file in bytes. The spec of a host with many graphics cards has
/// about 100 KB.
const FILE_LEN_MAX: u64 = 4 << 20;

/// An error for CDI devices that cannot be added to a container.
#[derive(Debug, thiserror::Error)]
pub enum CdiError {
    #[error("CDI device injection failed: unresolvable CDI devices {names}: {available_devices}")]
    Unknown { names: String, available_devices: String },
    #[error("CDI device injection failed: {name} is defined in {first} and {second}: remove one of them", first = .files.0.display(), second = .files.1.display())]
    Duplicate { name: String, files: (PathBuf, PathBuf) },
    #[error("CDI device injection failed: {name} uses {what}, which are not supported")]
    Unsupported { name: String, what: &'static str },
    #[error("CDI device injection failed: cannot use device {path} of {name}")]
    NoNode {
        name: String,
        path: String,
        #[source]
        cause: io::Error,
    },
}

#[derive(Debug, Deserialize)]
struct CdiFile {
    kind: String,
    #[serde(default)]
    devices: Vec<CdiDevice>,
    #[serde(default, rename = "containerEdits")]
    edits: ContainerEdits,
}

#[derive(Clone, Debug, Deserialize)]
struct CdiDevice {
    name: String,
    #[serde(default, rename = "containerEdits")]
    edits: ContainerEdits,
}

/// Changes to a container's spec (`containerEdits`).
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<CdiMount>,
    hooks: Vec<CdiHook>,
    #[serde(rename = "additionalGids")]
    additional_groups: Vec<u32>,
    net_devices: Vec<Value>,
    intel_rdt: Value,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DeviceNode {
    path: String,
    host_path: String,
    permissions: String,
    file_mode: Option<u32>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CdiMount {
    host_path: String,
    container_path: String,
    options: Vec<String>,
    #[serde(rename = "type")]
    kind: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CdiHook {
    hook_name: String,
    path: String,
    args: Vec<String>,
    env: Vec<String>,
    timeout: Option<i64>,
}

/// Returns whether the text is a fully qualified device name: `vendor.com/class=name`.
#[must_use]
pub fn is_cdi_name(text: &str) -> bool {
    let word = |text: &str, others: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.ends_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(is_allowed)
    };
    text.split_once('=').is_some_and(|(kind, name)| {
        let kind = kind.split_once('/');
        kind.is_some_and(|(vendor, class)| word(vendor, "_-.") && word(class, "_-.")) && word(name, "_-.:")
    })
}

/// Returns the names of all devices defined in `dirs`, sorted.
pub(crate) fn cdi_devices(dirs: &[PathBuf]) -> Vec<String> {
    CdiRegistry::read(dirs).devices.into_keys().collect()
}

/// Applies the changes of the named devices to a container's spec.
pub(crate) fn apply(names: &[String], dirs: &[PathBuf], spec: &mut Spec) -> Result<(), CdiError> {
    if names.is_empty() {
        return Ok(());
    }
    let registry = CdiRegistry::read(dirs);
    let unknown: Vec<_> = names.iter().filter(|name| !registry.devices.contains_key(*name)).cloned().collect();
    if !unknown.is_empty() {
        return Err(CdiError::Unknown { names: unknown.join(", "), available_devices: registry.describe(dirs) });
    }
    let mut files = BTreeSet::new();
    for name in names {
        let DeviceDefinition { device, file, .. } = &registry.devices[name];
        if let Some(other) = registry.conflicts.get(name) {
            return Err(CdiError::Duplicate { name: name.clone(), files: (file.clone(), other.clone()) });
        }
        // A CDI spec file can have edits common to all its devices. Apply these common edits only
        // once, even if several devices of the file are requested.
        if files.insert(file) {
            registry.files[file].apply(name, spec)?;
        }
        device.edits.apply(name, spec)?;
    }
    Ok(())
}

/// The CDI device definitions from all spec directories.
#[derive(Default)]
struct CdiRegistry {
    devices: BTreeMap<String, DeviceDefinition>,
    /// The container edits that apply to all devices in a CDI file, by the file's path.
    files: BTreeMap<PathBuf, ContainerEdits>,
    /// Devices that are defined twice in the same directory, with the file that contains the second
    /// definition.
    conflicts: BTreeMap<String, PathBuf>,
    read_errors: Vec<String>,
}

struct DeviceDefinition {
    device: CdiDevice,
    file: PathBuf,
    /// The index of the CDI directory that defines the device. Higher indexes take precedence.
    dir: usize,
}

impl CdiRegistry {
    fn read(dirs: &[PathBuf]) -> Self {
        let mut registry = Self::default();
        for (index, dir) in dirs.iter().enumerate() {
            let mut paths: Vec<_> =
                fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
            paths.sort();
            for path in paths {
                match read_file(&path) {
                    None => {}
                    Some(Ok(file)) => registry.add(index, path, file),
                    Some(Err(reason)) => registry.read_errors.push(format!("cannot read {}: {reason}", path.display())),
                }
            }
        }
        registry
    }

    fn add(&mut self, dir: usize, path: PathBuf, file: CdiFile) {
        for device in file.devices {
            let name = format!("{}={}", file.kind, device.name);
            match self.devices.get(&name) {
                Some(before) if before.dir == dir => {
                    self.conflicts.insert(name, path.clone());
                    continue;
                }
                _ => self.conflicts.remove(&name),
            };
            self.devices.insert(name, DeviceDefinition { device, file: path.clone(), dir });
        }
        self.files.insert(path, file.edits);
    }

    /// Describes the known devices for an error message.
    fn describe(&self, dirs: &[PathBuf]) -> String {
        let dirs = dirs.iter().map(|dir| dir.display().to_string()).collect::<Vec<_>>().join(" and ");
        let device_names = self.devices.keys().cloned().collect::<Vec<_>>().join(", ");
        let summary = match (dirs.is_empty(), device_names.is_empty()) {
            (true, _) => "no directories with CDI devices are configured (cdi-spec-dirs)".to_owned(),
            (false, true) => format!("no CDI devices are defined in {dirs}"),
            (false, false) => format!("CDI devices defined in {dirs}: {device_names}"),
        };
        [vec![summary], self.read_errors.clone()].concat().join("; ")
    }
}

/// Reads a CDI file. Returns `None` unless the extension is `json`, `yaml` or `yml`.
fn read_file(path: &Path) -> Option<Result<CdiFile, String>> {
    let extension = path.extension()?.to_str()?;
    if !matches!(extension, "json" | "yaml" | "yml") {
        return None;
    }
    let read = || {
        let len = fs::metadata(path).map_err(|error| error.to_string())?.len();
        if len > FILE_LEN_MAX {
            return Err(format!("the file has {len} bytes, but the maximum is {FILE_LEN_MAX}"));
        }
        let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
        match extension {
            "json" => serde_json::from_str(&text).map_err(|error| error.to_string()),
            _ => serde_saphyr::from_str(&text).map_err(|error| error.to_string()),
        }
    };
    Some(read())
}

impl ContainerEdits {
    fn apply(&self, name: &str, spec: &mut Spec) -> Result<(), CdiError> {
        let unsupported = [
            (!self.net_devices.is_empty(), "network devices (netDevices)"),
            (!self.intel_rdt.is_null(), "CPU cache and memory bandwidth allocations (intelRdt)"),
        ];
        if let Some((_, what)) = unsupported.into_iter().find(|(requested, _)| *requested) {
            return Err(CdiError::Unsupported { name: name.to_owned(), what });
        }
        let env = list(oci::process_mut(spec).env_mut());
        for variable in &self.env {
            let own = variable.split('=').next();
            env.retain(|other| other.split('=').next() != own);
            env.push(variable.clone());
        }
        for node in &self.device_nodes {
            node.apply(name, spec)?;
        }
        list(spec.mounts_mut()).extend(self.mounts.iter().map(CdiMount::to_spec));
        for hook in &self.hooks {
            hook.add_to(spec.hooks_mut().get_or_insert_default());
        }
        let groups = list(oci::process_mut(spec).user_mut().additional_gids_mut());
        for group in self.additional_groups.iter().filter(|&&group| group != 0) {
            if !groups.contains(group) {
                groups.push(*group);
            }
        }
        Ok(())
    }
}

impl DeviceNode {
    fn apply(&self, name: &str, spec: &mut Spec) -> Result<(), CdiError> {
        let from = if self.host_path.is_empty() { &self.path } else { &self.host_path };
        let mut node = devices::node_at(from, &self.path).map_err(|cause| CdiError::NoNode {
            name: name.to_owned(),
            path: from.clone(),
            cause,
        })?;
        let access = if self.permissions.is_empty() { "rwm" } else { &self.permissions };
        let rule = devices::allow_node(&node, access);
        let mode = self.file_mode.or_else(|| node.file_mode());
        let uid = self.uid.or_else(|| node.uid());
        let gid = self.gid.or_else(|| node.gid());
        node.set_file_mode(mode).set_uid(uid).set_gid(gid);
        let linux = oci::linux_mut(spec);
        let nodes = list(linux.devices_mut());
        nodes.retain(|other| other.path().as_os_str() != node.path().as_os_str());
        nodes.push(node);
        list(linux.resources_mut().get_or_insert_default().devices_mut()).push(rule);
        Ok(())
    }
}

impl CdiMount {
    fn to_spec(&self) -> Mount {
        let mut options = self.options.clone();
        let kind = if self.kind.is_empty() { "bind" } else { &self.kind };
        if kind == "bind" && !options.iter().any(|option| matches!(option.as_str(), "bind" | "rbind")) {
            options.push("bind".into());
        }
        oci::mount(&self.container_path, kind, &self.host_path, &options)
    }
}

impl CdiHook {
    /// Adds this hook to the list that it names. Like the runtimes, ignores an unknown name.
    fn add_to(&self, hooks: &mut Hooks) {
        let named = match self.hook_name.as_str() {
            #[allow(deprecated, reason = "CDI files may still use it")]
            "prestart" => hooks.prestart_mut(),
            "createRuntime" => hooks.create_runtime_mut(),
            "createContainer" => hooks.create_container_mut(),
            "startContainer" => hooks.start_container_mut(),
            "poststart" => hooks.poststart_mut(),
            "poststop" => hooks.poststop_mut(),
            _ => return,
        };
        let mut hook = Hook::default();
        hook.set_path(self.path.clone().into())
            .set_args(Some(self.args.clone()))
            .set_env(Some(self.env.clone()))
            .set_timeout(self.timeout);
        list(named).push(hook);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const VENDOR: &str = r"
cdiVersion: 0.6.0
kind: vendor.com/device
containerEdits:
  env: [ALL=1]
devices:
- name: one
  containerEdits:
    env:
    - ONE=1
    - PATH=/own
    deviceNodes:
    - path: /dev/vendor1
      hostPath: /dev/null
      permissions: r
    mounts:
    - {hostPath: /usr/lib/a, containerPath: /lib/a, options: [ro, nosuid]}
    hooks:
    - {hookName: createContainer, path: /usr/bin/hook, args: [hook, go]}
    additionalGids: [44]
- name: two
  containerEdits:
    deviceNodes:
    - path: /dev/not/there
- name: link
  containerEdits:
    netDevices:
    - {hostInterfaceName: eth9, name: eth0}
";

    fn dirs() -> (tempfile::TempDir, Vec<PathBuf>) {
        let root = tempfile::tempdir().unwrap();
        let dirs = ["etc", "run"].map(|name| root.path().join(name));
        dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
        fs::write(dirs[0].join("vendor.yaml"), VENDOR).unwrap();
        fs::write(dirs[0].join("broken.json"), "{").unwrap();
        fs::write(dirs[0].join("README"), "{").unwrap();
        (root, dirs.to_vec())
    }

    fn applied(names: &[&str], dirs: &[PathBuf]) -> Result<Value, String> {
        let spec = json!({"process": {"env": ["PATH=/bin"], "user": {}, "cwd": "/"}, "linux": {}});
        let mut spec: Spec = serde_json::from_value(spec).unwrap();
        let names: Vec<_> = names.iter().map(|&name| name.to_owned()).collect();
        apply(&names, dirs, &mut spec).map(|()| json!(spec)).map_err(|error| skep_model::with_causes(&error))
    }

    #[test]
    fn device_edits_are_applied_and_common_ones_only_once() {
        let (_root, dirs) = dirs();
        let spec = applied(&["vendor.com/device=one", "vendor.com/device=one"], &dirs).unwrap();
        assert_eq!(spec["process"]["env"], json!(["ALL=1", "ONE=1", "PATH=/own"]));
        assert_eq!(spec["process"]["user"]["additionalGids"], json!([44]));
        let node = &spec["linux"]["devices"][0];
        assert_eq!((node["path"].as_str(), node["major"].as_u64()), (Some("/dev/vendor1"), Some(1)));
        assert_eq!(spec["linux"]["resources"]["devices"][0]["access"], "r");
        assert_eq!(spec["mounts"][0]["options"], json!(["ro", "nosuid", "bind"]));
        assert_eq!(spec["hooks"]["createContainer"][0]["args"], json!(["hook", "go"]));
    }

    #[test]
    fn errors_name_the_unknown_and_the_known_devices() {
        let (_root, dirs) = dirs();
        let error = applied(&["vendor.com/device=three"], &dirs).unwrap_err();
        assert!(error.contains("unresolvable CDI devices vendor.com/device=three"), "{error}");
        assert!(
            error.contains("vendor.com/device=link, vendor.com/device=one, ") && error.contains("broken.json"),
            "{error}"
        );
        assert!(
            applied(&["vendor.com/device=two"], &dirs).unwrap_err().contains("/dev/not/there of vendor.com/device=two")
        );
        assert!(
            applied(&["vendor.com/device=link"], &dirs).unwrap_err().contains("netDevices), which are not supported")
        );
        assert!(applied(&["vendor.com/device=one"], &[]).unwrap_err().contains("no directories"));
    }

    #[test]
    fn later_directories_take_precedence_and_duplicates_are_rejected() {
        let (_root, dirs) = dirs();
        let other = r#"{"cdiVersion": "0.6.0", "kind": "vendor.com/device",
            "devices": [{"name": "one", "containerEdits": {"env": ["ONE=other"]}}]}"#;
        fs::write(dirs[1].join("other.json"), other).unwrap();
        let spec = applied(&["vendor.com/device=one"], &dirs).unwrap();
        assert_eq!(spec["process"]["env"], json!(["PATH=/bin", "ONE=other"]));
        fs::write(dirs[1].join("same.json"), other).unwrap();
        let error = applied(&["vendor.com/device=one"], &dirs).unwrap_err();
        assert!(error.contains("other.json") && error.contains("same.json"), "{error}");
    }

    #[test]
    fn device_names_are_distinguished_from_paths() {
        for name in ["vendor.com/class=name", "nvidia.com/gpu=0:1", "v/c=all"] {
            assert!(is_cdi_name(name), "{name}");
        }
        for other in ["/dev/null", "/dev/a=b", "vendor.com=x", "vendor.com/class=", "vendor.com/class", "a/b/c=d"] {
            assert!(!is_cdi_name(other), "{other}");
        }
    }
}
