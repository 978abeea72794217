//! The settings that a container of Compose can have, but a service of Docker Swarm cannot.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use super::options::{CgroupLimits, ContainerOptions, NamespaceMode, keys_of_removed, reset};
use crate::units::is_zero;

/// The options of a tmpfs that only affect its own files.
const HARMLESS_TMPFS_OPTIONS: [&str; 8] =
    ["exec", "gid", "noatime", "nodiratime", "nr_inodes", "relatime", "size", "uid"];

/// The settings of a task that are not part of Docker's API for services. An update keeps or replaces them as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExtraSettings {
    #[serde(skip_serializing_if = "is_zero")]
    pub options: ContainerOptions,
    #[serde(skip_serializing_if = "is_zero")]
    pub limits: CgroupLimits,
    /// The name of an OCI runtime of the node. Empty means the node's default.
    #[serde(skip_serializing_if = "is_zero")]
    pub runtime: String,
    /// Mount options such as `exec` or `uid=1000`, by the target of their tmpfs.
    #[serde(skip_serializing_if = "is_zero")]
    pub tmpfs_options: BTreeMap<String, Vec<String>>,
    /// The commands that run in the container after it has started, in this order.
    #[serde(skip_serializing_if = "is_zero")]
    pub post_start: Vec<LifecycleHook>,
    /// The commands that run in the container before it gets its stop signal, in this order.
    #[serde(skip_serializing_if = "is_zero")]
    pub pre_stop: Vec<LifecycleHook>,
}

impl ExtraSettings {
    /// Removes the settings that only a trusted application may have. Returns their names for people.
    pub fn remove_trusted(&mut self) -> Vec<&'static str> {
        // Without `..`, a new setting does not compile until it has a rule.
        let Self { options, limits, runtime, tmpfs_options, post_start, pre_stop } = self;

        let is_harmless = |option: &String| {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            // A comma would begin another option.
            HARMLESS_TMPFS_OPTIONS.contains(&name) && !value.contains(',')
        };
        let mut has_tmpfs_option = false;
        for options in tmpfs_options.values_mut() {
            has_tmpfs_option |= !options.iter().all(is_harmless);
            options.retain(is_harmless);
        }
        let mut has_privileged_hook = false;
        for hooks in [post_start, pre_stop] {
            has_privileged_hook |= hooks.iter().any(|hook| hook.privileged);
            hooks.retain(|hook| !hook.privileged);
        }

        let own = keys_of_removed([
            // The admin may have chosen a sandbox as the default.
            ("runtime", reset(runtime)),
            ("tmpfs options such as suid or dev", has_tmpfs_option),
            ("a privileged hook", has_privileged_hook),
        ]);
        [options.remove_trusted(), limits.remove_trusted(), own].concat()
    }

    /// Returns the name of a setting that only a trusted application may have, such as `pid: host`.
    #[must_use]
    pub fn trusted_setting(&self) -> Option<&'static str> {
        self.clone().remove_trusted().first().copied()
    }

    /// Returns the names of the services whose PID, IPC or UTS namespace the container joins.
    pub fn namespace_providers(&self) -> impl Iterator<Item = &String> {
        self.options.shareable_namespaces().into_iter().filter_map(|mode| match mode {
            NamespaceMode::Container(service) => Some(service),
            NamespaceMode::Private | NamespaceMode::Host => None,
        })
    }

    pub fn hooks_mut(&mut self) -> impl Iterator<Item = &mut LifecycleHook> {
        self.post_start.iter_mut().chain(&mut self.pre_stop)
    }

    /// Checks everything that does not depend on the node or on the rest of the spec.
    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.post_start.iter().chain(&self.pre_stop).any(|hook| hook.command.is_empty()) {
            return Err("a hook needs a command".to_owned());
        }
        self.options.validate()?;
        self.limits.validate()
    }
}

/// A command that runs in a task's container, like an exec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LifecycleHook {
    pub command: Vec<String>,
    /// The user as `user[:group]`. Empty means that of the container.
    #[serde(skip_serializing_if = "is_zero")]
    pub user: String,
    /// The working directory. Empty means that of the container.
    #[serde(skip_serializing_if = "is_zero")]
    pub dir: String,
    /// Variables as `NAME=value`, in addition to those of the container.
    #[serde(skip_serializing_if = "is_zero")]
    pub env: Vec<String>,
    /// Whether the command has all capabilities.
    #[serde(skip_serializing_if = "is_zero")]
    pub privileged: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &str) -> ExtraSettings {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn settings_that_reach_the_host_need_trust_and_can_be_removed() {
        for (json, want) in [
            (r#"{"Options":{"pid_mode":"Host"}}"#, "pid: host"),
            (r#"{"Options":{"ipc_mode":"Host"}}"#, "ipc: host"),
            (r#"{"Options":{"uts_mode":"Host"}}"#, "uts: host"),
            (r#"{"Options":{"cgroup_mode":"Host"}}"#, "cgroup: host"),
            (r#"{"Options":{"cgroup_parent":"/"}}"#, "cgroup_parent"),
            (r#"{"Options":{"host_users":true}}"#, "userns_mode: host"),
            (r#"{"Options":{"device_rules":["b 8:0 r"]}}"#, "device_cgroup_rules"),
            (r#"{"Options":{"annotations":{"a":"b"}}}"#, "annotations"),
            (r#"{"Options":{"apparmor":"unconfined"}}"#, "security_opt: apparmor"),
            (r#"{"Options":{"masked_paths":[],"read_only_paths":[]}}"#, "security_opt: systempaths"),
            (r#"{"Limits":{"oom_kill_disable":true}}"#, "oom_kill_disable"),
            (r#"{"Runtime":"runc"}"#, "runtime"),
            (r#"{"TmpfsOptions":{"/a":["exec","dev"]}}"#, "tmpfs options such as suid or dev"),
            (r#"{"TmpfsOptions":{"/a":["uid=1,suid"]}}"#, "tmpfs options such as suid or dev"),
            (r#"{"PostStart":[{"Command":["a"],"Privileged":true}]}"#, "a privileged hook"),
            (r#"{"PreStop":[{"Command":["a"],"Privileged":true}]}"#, "a privileged hook"),
        ] {
            let mut settings = read(json);
            assert_eq!(settings.remove_trusted(), [want], "{json}");
            assert_eq!(settings.trusted_setting(), None, "{json}");
        }
    }

    #[test]
    fn settings_that_only_affect_the_application_need_no_trust() {
        let settings = read(
            r#"{"Options":{"umask":63,"domainname":"a","pid_mode":{"Container":"shop_db"},"shared_memory":"Shareable"},
                "Limits":{"cpu_quota_micros":5000,"cpuset_cpus":"0"},"TmpfsOptions":{"/a":["exec","uid=1"]},
                "PostStart":[{"Command":["a"],"User":"root"}]}"#,
        );
        let mut rest = settings.clone();
        assert!(rest.remove_trusted().is_empty());
        assert_eq!(rest, settings);
    }
}
