//! Devices of containers: creates device nodes and restricts access to devices.
//!
//! Containers may create device nodes, as programs expect from Docker, so the cgroup has to keep them from the host's
//! disks. With cgroups v2, that takes an eBPF program. libcontainer can only load one with the C library libbpf,
//! so this module assembles its own. On a kernel without `CONFIG_CGROUP_BPF`, only
//! privileged containers start.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceCgroup, LinuxDeviceType};
use nix::sys::stat::{major, minor};
use serde::Deserialize;
use skep_bpf::{Assembler, JumpCondition, Program, ProgramKind, R0, R1, R2, R3, R4, R5, Width};
use skep_model::container::options;

use crate::container::cgroup::{self, has_cgroups_v2};
use crate::container::config::ContainerConfig;

/// The number of directory levels that are searched for devices. Any user of the host can create
/// deeper trees, for example in `/dev/shm`.
const DEPTH_MAX: usize = 8;

/// Returns the rules of the device cgroup, which allow standard devices such as `/dev/null` and the
/// configured devices. The container may create a node for any device (`mknod`), but can only open
/// the allowed devices.
pub(crate) fn rules(config: &ContainerConfig) -> Vec<LinuxDeviceCgroup> {
    let mut everything = allow(None, None, None, "rwm");
    if config.privileged {
        return vec![everything];
    }
    everything.set_allow(false);
    let mut rules = vec![everything];
    for kind in [LinuxDeviceType::C, LinuxDeviceType::B] {
        rules.push(allow(Some(kind), None, None, "m"));
    }
    for (major, minor) in [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2)] {
        rules.push(allow(Some(LinuxDeviceType::C), Some(major), Some(minor), "rwm"));
    }
    rules.push(allow(Some(LinuxDeviceType::C), Some(136), None, "rwm"));
    for device in &config.devices {
        for node in find_nodes(&device.host_path, &device.path) {
            rules.push(allow_node(&node.to_spec(), &device.access));
        }
    }
    rules.extend(config.options.device_rules.iter().filter_map(|text| rule(text)));
    rules
}

/// Returns a rule that allows `access` to devices. Missing values match any device.
fn allow(kind: Option<LinuxDeviceType>, major: Option<i64>, minor: Option<i64>, access: &str) -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::default();
    rule.set_allow(true).set_typ(kind).set_major(major).set_minor(minor).set_access(Some(access.to_owned()));
    rule
}

pub(crate) fn allow_node(node: &LinuxDevice, access: &str) -> LinuxDeviceCgroup {
    allow(Some(node.typ()), Some(node.major()), Some(node.minor()), access)
}

/// Returns the device nodes to create in `/dev` in addition to the standard devices: the configured
/// devices, and all host devices if the container is privileged.
pub(crate) fn nodes(config: &ContainerConfig) -> Vec<LinuxDevice> {
    // A privileged container already has all devices of the host. Only add devices that have a
    // different path in the container.
    let configured = config.devices.iter().filter(|device| !config.privileged || device.path != device.host_path);
    let mut nodes: Vec<DeviceFile> =
        configured.flat_map(|device| find_nodes(&device.host_path, &device.path)).collect();
    if config.privileged {
        let taken: BTreeSet<String> = nodes.iter().map(|node| node.path.clone()).collect();
        let host = find_nodes("/dev", "/dev").into_iter();
        nodes.extend(host.filter(|node| !is_standard(&node.path) && !taken.contains(&node.path)));
    }
    nodes.iter().map(DeviceFile::to_spec).collect()
}

/// Refuses nodes outside of `/dev`. libcontainer would leave them in the container's layer or in a mounted directory, and
/// then fail at the next start.
pub(crate) fn check_paths<'a>(mut nodes: impl Iterator<Item = &'a LinuxDevice>) -> io::Result<()> {
    let Some(node) = nodes.find(|node| !node.path().starts_with("/dev")) else { return Ok(()) };
    let message = format!("cannot create the device {}: use a path in /dev", node.path().display());
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

/// Returns the device node at `host_path`, to be created at `path`, in the format of the OCI
/// runtime spec.
pub(crate) fn node_at(host_path: &str, path: &str) -> io::Result<LinuxDevice> {
    match find_nodes(host_path, path).as_slice() {
        [node] if fs::metadata(host_path)?.file_type().is_dir() || node.path != path => Err(not_a_device()),
        [node] => Ok(node.to_spec()),
        _ => {
            fs::metadata(host_path)?;
            Err(not_a_device())
        }
    }
}

fn not_a_device() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "not a device")
}

/// Returns whether the text is a valid device cgroup rule, such as `c 10:200 rwm` or `b *:* r`.
pub fn is_device_rule(text: &str) -> bool {
    rule(text).is_some()
}

/// Returns whether the path is a device or a directory that contains devices.
#[must_use]
pub fn contains_device(path: &str) -> bool {
    !find_nodes(path, path).is_empty()
}

/// Returns the major and minor number of a block device.
pub fn block_device(path: &str) -> io::Result<(u64, u64)> {
    let meta = fs::metadata(path)?;
    if meta.file_type().is_block_device() {
        Ok((major(meta.rdev()), minor(meta.rdev())))
    } else {
        Err(io::Error::new(io::ErrorKind::InvalidInput, "not a block device"))
    }
}

fn rule(text: &str) -> Option<LinuxDeviceCgroup> {
    let options::DeviceRule { kind, major, minor, access } = options::DeviceRule::parse(text)?;
    Some(allow(Some(kind.parse().ok()?), major, minor, access))
}

/// Restricts a container to the devices allowed in its OCI spec. `pid` is a process of the
/// container. Call this function before the container's program runs.
///
/// With cgroups v2, this attaches a BPF program, because libcontainer does not. With cgroups v1,
/// this does nothing, because libcontainer has already applied the rules.
pub(crate) fn confine(spec: &Path, pid: i32) -> io::Result<()> {
    if !has_cgroups_v2() {
        return Ok(());
    }
    let spec: OciSpec = serde_json::from_slice(&fs::read(spec)?)?;
    let Some(program) = program(&spec.linux.resources.devices) else { return Ok(()) };
    Program::load(ProgramKind::Devices, &program)?.attach_to_cgroup(File::open(cgroup::process_cgroup_dir(pid)?)?)
}

/// The parts of the OCI runtime spec that contain the device rules.
#[derive(Deserialize)]
struct OciSpec {
    linux: OciLinuxSection,
}

#[derive(Deserialize)]
struct OciLinuxSection {
    resources: OciResources,
}

#[derive(Deserialize)]
struct OciResources {
    devices: Vec<DeviceRule>,
}

/// A device rule. Missing values match any device.
#[derive(Deserialize)]
struct DeviceRule {
    allow: bool,
    #[serde(rename = "type")]
    kind: Option<String>,
    major: Option<i32>,
    minor: Option<i32>,
    access: String,
}

/// The layout of `struct bpf_cgroup_dev_ctx`, the input of the BPF program. Its first word contains
/// the kind of device and the requested access.
mod device_context {
    pub(super) const KIND_AND_ACCESS: i16 = 0;
    pub(super) const MAJOR: i16 = 4;
    pub(super) const MINOR: i16 = 8;
    pub(super) const BLOCK: i32 = 1;
    pub(super) const CHAR: i32 = 2;
}

/// Returns a BPF program that enforces the device rules, or `None` if a rule allows everything.
///
/// The program starts with the requested access bits (read, write, mknod). Each matching rule
/// clears the bits that it allows, and access is granted if no bit is left. The only `allow: false`
/// rule is the initial "deny all", which needs no code.
fn program(rules: &[DeviceRule]) -> Option<Vec<u64>> {
    let (kind, access, major, minor) = (R2, R3, R4, R5);
    let mut code = Assembler::default();
    code.load(Width::Word, kind, R1, device_context::KIND_AND_ACCESS);
    code.copy(access, kind);
    code.mask(kind, 0xffff);
    code.shift_right(access, 16);
    code.load(Width::Word, major, R1, device_context::MAJOR);
    code.load(Width::Word, minor, R1, device_context::MINOR);
    for (number, rule) in rules.iter().enumerate().filter(|(_, rule)| rule.allow) {
        let of_kind = match rule.kind.as_deref() {
            Some("b") => Some(device_context::BLOCK),
            Some("c") => Some(device_context::CHAR),
            _ => None,
        };
        let conditions = [(kind, of_kind), (major, rule.major), (minor, rule.minor)];
        let allowed_bits =
            [('m', 1), ('r', 2), ('w', 4)].into_iter().filter(|(letter, _)| rule.access.contains(*letter));
        let allowed_bits = allowed_bits.map(|(_, bit)| bit).sum::<i32>();
        if allowed_bits == 7 && conditions.iter().all(|(_, value)| value.is_none()) {
            return None;
        }
        let next = format!("after rule {number}");
        for (register, value) in conditions {
            if let Some(value) = value {
                code.jump_if(register, JumpCondition::NotEqual, value, next.clone());
            }
        }
        code.mask(access, !allowed_bits);
        code.label(next);
    }
    code.set(R0, 1);
    code.jump_if(access, JumpCondition::Equal, 0, "end");
    code.set(R0, 0);
    code.label("end");
    code.exit();
    Some(code.finish())
}

struct DeviceFile {
    path: String,
    kind: LinuxDeviceType,
    major: u64,
    minor: u64,
    mode: u32,
    uid: u32,
    gid: u32,
}

impl DeviceFile {
    fn to_spec(&self) -> LinuxDevice {
        let mut device = LinuxDevice::default();
        device
            .set_path(self.path.clone().into())
            .set_typ(self.kind)
            .set_major(self.major.cast_signed())
            .set_minor(self.minor.cast_signed())
            .set_file_mode(Some(self.mode & 0o777))
            .set_uid(Some(self.uid))
            .set_gid(Some(self.gid));
        device
    }
}

/// Returns the device node at `host_path`, or all device nodes below it if it is a directory.
/// `path` is the corresponding path in the container.
fn find_nodes(host_path: &str, path: &str) -> Vec<DeviceFile> {
    find_nodes_within(DEPTH_MAX, host_path, path)
}

/// Like [`find_nodes`], but descends at most `depth` levels.
fn find_nodes_within(depth: usize, host_path: &str, path: &str) -> Vec<DeviceFile> {
    let Ok(meta) = fs::metadata(host_path) else { return Vec::new() };
    let kind = meta.file_type();
    if kind.is_char_device() || kind.is_block_device() {
        return vec![DeviceFile {
            path: path.to_owned(),
            kind: if kind.is_block_device() { LinuxDeviceType::B } else { LinuxDeviceType::C },
            major: major(meta.rdev()),
            minor: minor(meta.rdev()),
            mode: meta.mode(),
            uid: meta.uid(),
            gid: meta.gid(),
        }];
    }
    let Some(depth) = depth.checked_sub(1) else { return Vec::new() };
    let entries = fs::read_dir(host_path).into_iter().flatten().flatten();
    // Skip symlinks, because they may form loops.
    let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()));
    let below = entries.flat_map(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        let [host_path, path] = [host_path, path].map(|dir| Path::new(dir).join(&name));
        find_nodes_within(depth, &host_path.to_string_lossy(), &path.to_string_lossy())
    });
    below.collect()
}

/// Returns whether a privileged container must not get a copy of the host device at `path`: either
/// the runtime creates that device itself, or the path belongs to a separate mount.
fn is_standard(path: &str) -> bool {
    const STANDARD: [&str; 8] = ["null", "zero", "full", "random", "urandom", "tty", "console", "ptmx"];
    let rest = path.trim_start_matches("/dev/");
    STANDARD.contains(&rest) || ["pts/", "shm/", "mqueue/", ".lxc", ".udev"].iter().any(|below| rest.starts_with(below))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::container::config::HostDevice;

    #[test]
    fn only_configured_devices_are_allowed() {
        let device = HostDevice { host_path: "/dev/null".into(), path: "/dev/nothing".into(), access: "r".into() };
        let config = ContainerConfig {
            devices: vec![device],
            options: crate::ContainerOptions { device_rules: vec!["c 10:200 rw".into()], ..Default::default() },
            ..ContainerConfig::default()
        };
        assert_eq!(nodes(&config)[0].path(), Path::new("/dev/nothing"));
        let last = json!({"allow": true, "type": "c", "major": 10, "minor": 200, "access": "rw"});
        assert_eq!(json!(rules(&config).last()), last);
        assert!(nodes(&ContainerConfig::default()).is_empty());
        assert!(!is_device_rule("x 1:2 r") && !is_device_rule("c 1 r") && is_device_rule("b *:* m"));
    }

    #[test]
    fn privileged_containers_have_all_devices_and_those_at_other_paths() {
        let device = |path: &str| HostDevice { host_path: "/dev/null".into(), path: path.into(), access: "rwm".into() };
        let devices = vec![device("/dev/null"), device("/dev/nothing")];
        let nodes = nodes(&ContainerConfig { privileged: true, devices, ..ContainerConfig::default() });
        let paths: Vec<_> = nodes.iter().map(|node| node.path().to_str().unwrap()).collect();
        assert_eq!(paths.iter().filter(|path| **path == "/dev/nothing").count(), 1, "{paths:?}");
        let others = find_nodes("/dev", "/dev").into_iter().filter(|node| !is_standard(&node.path));
        assert_eq!(paths.len(), others.count() + 1, "{paths:?}");
    }

    #[test]
    fn bpf_program_enforces_the_rules() {
        let rules_of =
            |config: &ContainerConfig| serde_json::from_value::<Vec<DeviceRule>>(json!(rules(config))).unwrap();
        let config = ContainerConfig {
            options: crate::ContainerOptions {
                device_rules: ["c 10:200 r", "c 10:200 w", "b 8:* r", "a 77:1 w"].map(str::to_owned).into(),
                ..Default::default()
            },
            ..ContainerConfig::default()
        };
        let code: Vec<u8> = program(&rules_of(&config)).unwrap().iter().flat_map(|one| one.to_le_bytes()).collect();
        let machine = rbpf::EbpfVmRaw::new(Some(&code)).unwrap();
        let is_allowed = |kind: i32, access: i32, major: i32, minor: i32| {
            let mut context: Vec<u8> =
                [kind | access << 16, major, minor].iter().flat_map(|word| word.to_ne_bytes()).collect();
            machine.execute_program(&mut context).unwrap() == 1
        };
        let (make, read, write) = (1, 2, 4);
        let (block, char) = (device_context::BLOCK, device_context::CHAR);
        assert!(is_allowed(char, read | write, 1, 3) && is_allowed(char, read | write, 136, 7));
        assert!(is_allowed(block, make, 254, 0) && !is_allowed(block, read, 254, 0) && !is_allowed(char, read, 1, 1));
        // Two rules together allow both kinds of access.
        assert!(is_allowed(char, read | write | make, 10, 200) && !is_allowed(char, read, 10, 201));
        assert!(is_allowed(block, read, 8, 5) && !is_allowed(block, read | write, 8, 5));
        assert!(is_allowed(block, write, 77, 1) && is_allowed(char, write, 77, 1) && !is_allowed(char, write, 77, 2));
        // No BPF program is needed if everything is allowed.
        assert!(program(&rules_of(&ContainerConfig { privileged: true, ..config })).is_none());
    }

    #[test]
    fn search_in_a_deep_directory_needs_little_stack() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/".repeat(400))).unwrap();
        let path = dir.path().display().to_string();
        let search = std::thread::Builder::new().stack_size(128 << 10).spawn(move || contains_device(&path));
        assert!(!search.unwrap().join().unwrap());
    }
}
