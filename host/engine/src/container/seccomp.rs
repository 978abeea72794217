//! The default seccomp profile. System calls that are not listed fail with EPERM.
//!
//! Docker allows the same system calls, plus `socketcall`. Here, `socketcall` fails with ENOSYS:
//! seccomp cannot check its arguments, so programs could use it to create forbidden kinds of
//! sockets. 32-bit programs fall back to `socket`, `bind` and so on, which exist since Linux 4.3.
//!
//! Compiling the filter takes libseccomp about 25 ms, which is longer than the rest of a
//! container's start. Therefore, the daemon compiles each [`SeccompProfile`] once, and shims load
//! the compiled program ([`ProgramExecutor`](super::starter::ProgramExecutor)). With
//! no-new-privileges, loading the filter needs no capabilities. Otherwise, the filter has to be
//! installed before the capabilities are dropped.
//!
//! The crate `seccompiler` is faster, but cannot also filter the system calls of 32-bit programs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{
    Arch, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompArgBuilder, LinuxSeccompOperator, LinuxSyscall,
};
use libseccomp::{ScmpAction, ScmpArch, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};
use skep_host_files::disk;

use crate::container::oci;

const TABLE: &str = include_str!("syscalls.txt");

/// The layout in which libseccomp sorts the system calls into a binary tree (`SCMP_FLTATR_CTL_OPTIMIZE`). While the kernel
/// loads a filter, it runs it for each system call, which takes five times as long with a list.
const BINARY_TREE: u32 = 2;

const EPERM: i32 = 1;
const ENOSYS: i32 = 38;
/// The flags of `clone` that create namespaces: CLONE_NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER,
/// NEWPID and NEWNET.
const CLONE_NAMESPACES: u64 = 0x7E02_0000;
const AF_ALG: u64 = 38;
const AF_VSOCK: u64 = 40;
/// AX.25, IPX, AppleTalk, NET/ROM, ROSE, DECnet, Econet, ATM SVC, IrDA, WANPIPE, ISDN and CAIF.
const OBSOLETE_FAMILIES: [u64; 12] = [3, 4, 5, 6, 11, 12, 19, 20, 23, 25, 34, 37];
/// The last address family of Linux 6.
const AF_MCTP: u64 = 45;
/// The allowed arguments of personality(2): PER_LINUX and PER_LINUX32, each with and without
/// UNAME26, and the value that queries the current personality.
const PERSONALITIES: [u64; 5] = [0, 8, 0x2_0000, 0x2_0008, 0xFFFF_FFFF];

/// A condition for the first argument of a system call.
#[derive(Clone, Copy, Debug)]
enum ArgumentCondition {
    Is(u64),
    /// The argument must have none of the bits in this mask set.
    Without(u64),
}

impl ArgumentCondition {
    fn to_oci(self) -> LinuxSeccompArg {
        let first = LinuxSeccompArgBuilder::default().index(0_usize);
        let compared = match self {
            Self::Is(number) => first.op(LinuxSeccompOperator::ScmpCmpEq).value(number),
            Self::Without(bits) => first.op(LinuxSeccompOperator::ScmpCmpMaskedEq).value(bits).value_two(0_u64),
        };
        compared.build().expect(oci::COMPLETE)
    }
}

/// A seccomp rule that allows or denies a set of system calls.
#[derive(Clone, Debug)]
struct SyscallRule {
    calls: BTreeSet<&'static str>,
    /// The error number to return. `None` allows the call.
    errno: Option<i32>,
    first: Option<ArgumentCondition>,
}

impl SyscallRule {
    fn to_oci(&self) -> LinuxSyscall {
        let action =
            if self.errno.is_some() { LinuxSeccompAction::ScmpActErrno } else { LinuxSeccompAction::ScmpActAllow };
        let mut rule = LinuxSyscall::default();
        rule.set_names(self.calls.iter().map(|&call| call.to_owned()).collect())
            .set_action(action)
            .set_errno_ret(self.errno.map(i32::cast_unsigned))
            .set_args(self.first.map(|first| vec![first.to_oci()]));
        rule
    }
}

/// A seccomp profile that has not been compiled yet.
#[derive(Clone, Debug)]
pub(crate) struct SeccompProfile(Vec<SyscallRule>);

impl SeccompProfile {
    /// Returns the default profile of a container with the given capabilities.
    pub(crate) fn new(capabilities: &BTreeSet<String>) -> Self {
        let mut allowed = BTreeSet::new();
        let mut is_section_allowed = true;
        for line in TABLE.lines().filter(|line| !line.starts_with('#')) {
            if let Some(capability) = line.strip_suffix(':') {
                is_section_allowed = capabilities.contains(capability);
            } else if is_section_allowed {
                allowed.extend(line.split_whitespace());
            }
        }
        let admin = allowed.contains("clone");
        let mut rules = vec![SyscallRule { calls: allowed, errno: None, first: None }];
        let mut allow = |call: &'static str, first: ArgumentCondition| {
            rules.push(SyscallRule { calls: [call].into(), errno: None, first: Some(first) });
        };
        // Allow the other families one by one. A range would not do: the filter compares 64 bits, but the kernel only uses
        // the lower 32.
        let is_blocked = |family: &u64| [AF_ALG, AF_VSOCK].contains(family) || OBSOLETE_FAMILIES.contains(family);
        for family in (0..=AF_MCTP).filter(|family| !is_blocked(family)) {
            allow("socket", ArgumentCondition::Is(family));
        }
        for personality in PERSONALITIES {
            allow("personality", ArgumentCondition::Is(personality));
        }
        if !admin {
            allow("clone", ArgumentCondition::Without(CLONE_NAMESPACES));
            rules.push(SyscallRule { calls: ["clone3"].into(), errno: Some(ENOSYS), first: None });
        }
        // Deny `socketcall` explicitly, in the last rule: libseccomp otherwise allows `socketcall`
        // whenever `socket` is allowed.
        rules.push(SyscallRule { calls: ["socketcall"].into(), errno: Some(ENOSYS), first: None });
        Self(rules)
    }

    /// Returns the profile in the format of `linux.seccomp` in the OCI runtime spec.
    pub(crate) fn to_oci(&self) -> LinuxSeccomp {
        let mut profile = LinuxSeccomp::default();
        profile
            .set_default_action(LinuxSeccompAction::ScmpActErrno)
            .set_default_errno_ret(Some(EPERM.cast_unsigned()))
            .set_architectures(Some(oci_architectures()))
            .set_syscalls(Some(self.0.iter().map(SyscallRule::to_oci).collect()));
        profile
    }

    /// Compiles the profile to a BPF program.
    fn compile(&self, layout: u32) -> io::Result<Vec<u8>> {
        let mut context = ScmpFilterContext::new(ScmpAction::Errno(EPERM)).map_err(io::Error::other)?;
        context.set_ctl_optimize(layout).map_err(io::Error::other)?;
        for (_, architecture) in architectures() {
            context.add_arch(*architecture).map_err(io::Error::other)?;
        }
        for rule in &self.0 {
            let action = rule.errno.map_or(ScmpAction::Allow, ScmpAction::Errno);
            let compare = rule.first.map(|first| match first {
                ArgumentCondition::Is(number) => ScmpArgCompare::new(0, ScmpCompareOp::Equal, number),
                ArgumentCondition::Without(bits) => ScmpArgCompare::new(0, ScmpCompareOp::MaskedEqual(bits), 0),
            });
            // System calls unknown to this version of libseccomp stay forbidden.
            for call in rule.calls.iter().filter_map(|name| ScmpSyscall::from_name(name).ok()) {
                context.add_rule_conditional(action, call, compare.as_slice()).map_err(io::Error::other)?;
            }
        }
        let mut file: File = nix::sys::memfd::memfd_create(c"filter", nix::sys::memfd::MFdFlags::empty())?.into();
        context.export_bpf(&file).map_err(io::Error::other)?;
        file.rewind()?;
        let mut program = Vec::new();
        file.read_to_end(&mut program)?;
        Ok(program)
    }

    /// Returns the path of the file with the compiled profile. Compiles it if the file does not
    /// exist.
    pub(crate) fn ensure_compiled(&self, dir: &Path) -> io::Result<PathBuf> {
        let version = libseccomp::ScmpVersion::current().map_err(io::Error::other)?;
        let name = Sha256::digest(format!("{version:?} {BINARY_TREE} {self:?}"));
        let path = dir.join(format!("{}.bpf", hex::encode(name)));
        if !path.exists() {
            fs::create_dir_all(dir)?;
            disk::write_whole(&path, &self.compile(BINARY_TREE)?)?;
        }
        Ok(path)
    }
}

/// Converts a seccomp profile from Docker's format to that of the OCI runtime spec, and drops the
/// rules for other architectures. Conditions on capabilities stay in the result. They are evaluated
/// when a container starts.
pub fn seccomp_profile(docker: &Value) -> Result<Value, String> {
    let default = docker["defaultAction"].as_str().ok_or("defaultAction is missing")?;
    let has = |list: &Value, wanted: &dyn Fn(&str) -> bool| {
        list.as_array().is_some_and(|list| list.iter().filter_map(Value::as_str).any(wanted))
    };
    let architecture = |name: &str| name == skep_images::architecture();
    let is_set = |field: &str| docker[field].as_array().is_some_and(|list| !list.is_empty());
    if is_set("architectures") && is_set("archMap") {
        return Err("both 'architectures' and 'archMap' were specified in the seccomp profile, use either \
                    'architectures' or 'archMap'"
            .into());
    }
    let mut rules = Vec::new();
    for rule in docker["syscalls"].as_array().into_iter().flatten() {
        let includes = &rule["includes"];
        let excludes = &rule["excludes"];
        let listed = |list: &Value| list.as_array().is_some_and(|list| !list.is_empty());
        if (listed(&includes["arches"]) && !has(&includes["arches"], &architecture))
            || has(&excludes["arches"], &architecture)
        {
            continue;
        }
        let action = rule["action"].as_str().ok_or("a rule has no action")?;
        let names = match (rule["names"].as_array(), rule["name"].as_str()) {
            (Some(names), Some(name)) if !names.is_empty() && !name.is_empty() => {
                return Err(
                    "'name' and 'names' were specified in the seccomp profile, use either 'name' or 'names'".into()
                );
            }
            (Some(names), _) if !names.is_empty() => names.clone(),
            (_, Some(name)) if !name.is_empty() => vec![name.into()],
            _ => return Err("a rule has no system calls".into()),
        };
        let mut converted = Map::from_iter([("names".into(), names.into()), ("action".into(), action.into())]);
        for key in ["args", "errnoRet", "includes", "excludes"] {
            if !rule[key].is_null() {
                converted.insert(key.into(), rule[key].clone());
            }
        }
        rules.push(Value::Object(converted));
    }
    let mut profile = Map::from_iter([("defaultAction".into(), default.into()), ("syscalls".into(), rules.into())]);
    if let Some(number) = docker["defaultErrnoRet"].as_u64() {
        profile.insert("defaultErrnoRet".into(), number.into());
    }
    Ok(profile.into())
}

/// Takes the result of [`seccomp_profile`], and keeps the rules that apply to a container with these
/// capabilities. As in Docker, the container must have all capabilities in a rule's `includes`, and
/// none of those in its `excludes`.
pub(crate) fn for_capabilities(profile: &Value, capabilities: &BTreeSet<String>) -> io::Result<LinuxSeccomp> {
    let mut profile = profile.clone();
    let has = |name: &Value| name.as_str().is_some_and(|name| capabilities.contains(name));
    if let Some(rules) = profile.get_mut("syscalls").and_then(Value::as_array_mut) {
        rules.retain_mut(|rule| {
            let [includes, excludes] =
                ["includes", "excludes"].map(|key| rule.as_object_mut()?.remove(key)?["caps"].as_array().cloned());
            includes.iter().flatten().all(has) && !excludes.iter().flatten().any(has)
        });
        // Profiles may omit numbers that are 0, but `LinuxSeccompArg` requires them.
        let conditions = rules.iter_mut().filter_map(|rule| rule.get_mut("args")?.as_array_mut()).flatten();
        for condition in conditions.filter_map(Value::as_object_mut) {
            for key in ["index", "value"] {
                condition.entry(key).or_insert_with(|| 0.into());
            }
        }
    }
    let mut profile: LinuxSeccomp = serde_json::from_value(profile)
        .map_err(|error| io::Error::other(format!("cannot use the seccomp profile: {error}")))?;
    profile.set_architectures(Some(oci_architectures()));
    Ok(profile)
}

fn oci_architectures() -> Vec<Arch> {
    architectures().iter().map(|&(architecture, _)| architecture).collect()
}

fn architectures() -> &'static [(Arch, ScmpArch)] {
    match std::env::consts::ARCH {
        "x86_64" => &[
            (Arch::ScmpArchX86_64, ScmpArch::X8664),
            (Arch::ScmpArchX86, ScmpArch::X86),
            (Arch::ScmpArchX32, ScmpArch::X32),
        ],
        "aarch64" => &[(Arch::ScmpArchAarch64, ScmpArch::Aarch64), (Arch::ScmpArchArm, ScmpArch::Arm)],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::sys;

    fn names(capabilities: &[&str]) -> String {
        serde_json::to_string(&SeccompProfile::new(&capabilities.iter().map(|&c| c.to_owned()).collect()).to_oci())
            .unwrap()
    }

    #[test]
    fn dangerous_calls_are_absent_without_their_capability() {
        let plain = names(&["CAP_CHOWN"]);
        for call in ["\"mount\"", "\"bpf\"", "io_uring", "keyctl", "userfaultfd", "\"reboot\""] {
            assert!(!plain.contains(call), "{call}");
        }
        assert!(names(&["CAP_SYS_ADMIN"]).contains("\"mount\""));
        assert!(!names(&["CAP_SYS_ADMIN"]).contains("clone3\"],\"action\":\"SCMP_ACT_ERRNO"));
    }

    #[test]
    fn profile_is_compiled_once_per_set_of_capabilities() {
        let dir = tempfile::tempdir().unwrap();
        let profile = SeccompProfile::new(&BTreeSet::new());
        let path = profile.ensure_compiled(dir.path()).unwrap();
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        assert_eq!(path, profile.ensure_compiled(dir.path()).unwrap());
        assert_eq!(modified, fs::metadata(&path).unwrap().modified().unwrap());
        assert!(sys::SeccompFilter::parse(&fs::read(&path).unwrap()).is_some());
        let other = SeccompProfile::new(&["CAP_SYS_ADMIN".to_owned()].into()).ensure_compiled(dir.path()).unwrap();
        assert_ne!(path, other);
    }

    /// Runs a filter for a system call, and returns its decision. Knows the classic BPF instructions that libseccomp emits.
    fn decide(program: &[u8], architecture: u32, call: u32, argument: u64) -> u32 {
        // The words of `struct seccomp_data`, on a little-endian CPU.
        let data = [call, architecture, 0, 0, (argument & 0xFFFF_FFFF) as u32, (argument >> 32) as u32];
        let (mut next, mut value) = (0, 0);
        loop {
            let [code, _, if_true, if_false, operand @ ..] = program.as_chunks::<8>().0[next];
            let operand = u32::from_le_bytes(operand);
            let jump = |condition| usize::from(if condition { if_true } else { if_false });
            next += 1;
            match u32::from(code) {
                code if code == libc::BPF_LD | libc::BPF_ABS => value = data[operand as usize / 4],
                code if code == libc::BPF_ALU | libc::BPF_AND => value &= operand,
                code if code == libc::BPF_JMP | libc::BPF_JA => next += operand as usize,
                code if code == libc::BPF_JMP | libc::BPF_JEQ => next += jump(value == operand),
                code if code == libc::BPF_JMP | libc::BPF_JGT => next += jump(value > operand),
                code if code == libc::BPF_JMP | libc::BPF_JGE => next += jump(value >= operand),
                libc::BPF_RET => return operand,
                code => panic!("unknown instruction {code:#x}"),
            }
        }
    }

    #[test]
    fn binary_tree_decides_like_a_list() {
        const LIST: u32 = 1;
        // `AUDIT_ARCH_*` of x86-64, i386, AArch64 and ARM.
        const ARCHITECTURES: [u32; 4] = [0xC000_003E, 0x4000_0003, 0xC000_00B7, 0x4000_0028];
        // The calls of x32 and the private ones of ARM have high numbers.
        let calls = || (0..600).chain(0x4000_0000..0x4000_0260).chain(0xF_0000..0xF_0010).chain([u32::MAX]);
        let arguments = [0, 8, 9, AF_ALG, AF_ALG + 1, AF_VSOCK, CLONE_NAMESPACES, 0xFFFF_FFFF, 1 << 32];
        for capabilities in [BTreeSet::new(), crate::container::spec::all_capabilities()] {
            let [list, tree] = [LIST, BINARY_TREE].map(|it| SeccompProfile::new(&capabilities).compile(it).unwrap());
            assert_ne!(list, tree);
            let mut decisions = BTreeSet::new();
            for (architecture, call) in ARCHITECTURES.into_iter().flat_map(|it| calls().map(move |call| (it, call))) {
                for argument in arguments {
                    let [expected, found] = [&list, &tree].map(|it| decide(it, architecture, call, argument));
                    assert_eq!(found, expected, "call {call} of {architecture:#x} with {argument:#x}");
                    decisions.insert(found);
                }
            }
            assert_eq!(decisions.len(), 4, "it allows, fails in two ways, and kills for a foreign architecture");
        }
    }

    #[test]
    fn rules_of_a_docker_profile_depend_on_the_architecture_and_the_capabilities() {
        let rules = [
            json!({"name": "read", "action": "SCMP_ACT_ALLOW"}),
            json!({"name": "breakpoint", "action": "SCMP_ACT_ALLOW", "includes": {"arches": ["other"]}}),
            json!({"name": "chown", "action": "SCMP_ACT_ALLOW", "includes": {"caps": ["CAP_CHOWN"]}}),
            json!({"name": "mount", "action": "SCMP_ACT_ALLOW", "includes": {"caps": ["CAP_CHOWN", "CAP_SYS_ADMIN"]}}),
            json!({"name": "clone3", "action": "SCMP_ACT_ERRNO", "excludes": {"caps": ["CAP_SYS_ADMIN"]}}),
        ];
        let profile = seccomp_profile(&json!({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": rules})).unwrap();
        for (capabilities, expected) in [
            (&[][..], &["read", "clone3"][..]),
            (&["CAP_CHOWN"], &["read", "chown", "clone3"]),
            (&["CAP_CHOWN", "CAP_SYS_ADMIN"], &["read", "chown", "mount"]),
        ] {
            let oci = for_capabilities(&profile, &capabilities.iter().map(|&name| name.to_owned()).collect());
            let oci = json!(oci.unwrap());
            let rules = oci["syscalls"].as_array().unwrap();
            let calls: Vec<_> = rules.iter().map(|rule| rule["names"][0].as_str().unwrap()).collect();
            assert_eq!(calls, expected);
            assert!(!oci.to_string().contains("caps"), "{oci}");
        }
        assert!(seccomp_profile(&json!({})).is_err());
    }

    #[test]
    fn damaged_filter_is_rejected() {
        assert!(sys::SeccompFilter::parse(&[]).is_none());
        assert!(sys::SeccompFilter::parse(&[1; 9]).is_none());
    }
}
