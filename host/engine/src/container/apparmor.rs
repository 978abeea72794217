//! AppArmor profiles of containers. Containers get the built-in default profile if the host
//! supports AppArmor, unless they choose another one.
//!
//! The daemon loads that profile with `apparmor_parser`, because the binary format depends on the kernel. A host
//! without the program counts as one without AppArmor. The profile is named `skep-default`, because Docker may run on
//! the same host, but `docker-default` also selects it.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::Mutex;

use super::config::ContainerConfig;

/// The name of the default profile.
const DEFAULT: &str = "skep-default";
/// The name of Docker's default profile, which Compose files and services may contain. Skep treats
/// this name as a request for `skep-default`.
const DOCKER_DEFAULT: &str = "docker-default";
const UNCONFINED: &str = "unconfined";

/// The file with all loaded profiles, as lines `NAME (MODE)`.
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";

/// The default profile. It allows everything except mounting, writing to most of `/proc` and
/// `/sys`, and sending signals to or tracing processes outside of containers.
const TEMPLATE: &str = r"
profile skep-default flags=(attach_disconnected,mediate_deleted) {
  network,
  unix,
  capability,
  file,
  umount,
  deny mount,

  # Obsolete and dangerous families of sockets. Seccomp blocks them too, unless a container has another profile.
  deny network alg,
  deny network appletalk,
  deny network atmsvc,
  deny network ax25,
  deny network caif,
  deny network econet,
  deny network ipx,
  deny network irda,
  deny network isdn,
  deny network netrom,
  deny network rose,
  deny network vsock,
  deny network wanpipe,

  signal (receive) peer=$daemon,
  signal (receive) peer=unconfined,
  signal (receive) peer=runc,
  signal (receive) peer=crun,
  signal (send,receive) peer=skep-default,
  ptrace (trace,read,tracedby,readby) peer=skep-default,
  # Some kernels stack a second label on the processes of a container.
  signal (send,receive) peer=skep-default//&*,
  ptrace (trace,read,tracedby,readby) peer=skep-default//&*,

  # Deny writing to /proc, except for processes and the sysctls of shared memory.
  deny /proc/[^1-9]* wkl,
  deny /proc/[^1-9s]*/** wkl,
  deny /proc/s[^y]*/** wkl,
  deny /proc/sys[^/]*/** wkl,
  deny /proc/sys/[^k]** wkl,
  deny /proc/sys/kernel/[^s]** wkl,
  deny /proc/sys/kernel/s[^h]** wkl,
  deny /proc/sys/kernel/sh[^m]** wkl,
  deny /proc/{kcore,sysrq-trigger} rwklx,

  # Deny writing to /sys, except for cgroups.
  deny /sys/[^f]*/** wkl,
  deny /sys/f[^s]*/** wkl,
  deny /sys/fs/[^c]*/** wkl,
  deny /sys/fs/c[^g]*/** wkl,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwkl,
}
";

/// Returns whether the host supports AppArmor: it needs kernel support and `apparmor_parser`.
#[must_use]
pub fn has_apparmor() -> bool {
    is_enabled() && parser().is_some()
}

fn is_enabled() -> bool {
    fs::read_to_string("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with('Y'))
        && Path::new(LOADED_PROFILES).exists()
}

fn parser() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let default = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(default).map(|dir| dir.join("apparmor_parser")).find(|path| path.is_file())
}

impl ContainerConfig {
    /// Returns the name of the container's AppArmor profile. Returns `None` if the container would
    /// get a default profile, but the host does not support AppArmor.
    #[must_use]
    pub fn apparmor_profile(&self) -> Option<&str> {
        match self.options.apparmor.as_str() {
            "" if self.privileged => has_apparmor().then_some(UNCONFINED),
            "" | DEFAULT | DOCKER_DEFAULT => has_apparmor().then_some(DEFAULT),
            named => Some(named),
        }
    }
}

/// Returns an error if the host cannot apply the given profile.
pub fn check_apparmor(name: &str) -> Result<(), String> {
    let reason = match name {
        "" | UNCONFINED => return Ok(()),
        _ if !is_enabled() => "this host's kernel has no AppArmor",
        DEFAULT | DOCKER_DEFAULT if parser().is_none() => "this host has no apparmor_parser",
        _ => return Ok(()),
    };
    Err(format!("cannot use AppArmor profile {name}: {reason}; use apparmor=unconfined"))
}

/// Returns whether SELinux is active on the host. Labels for containers are not supported.
#[must_use]
pub fn has_selinux() -> bool {
    Path::new("/sys/fs/selinux/enforce").exists()
}

/// Returns the name of a container's profile, and loads the default profile if necessary. Returns
/// `None` if the container is unconfined.
pub(crate) fn ensure(config: &ContainerConfig) -> io::Result<Option<&str>> {
    let Some(name) = config.apparmor_profile().filter(|&name| name != UNCONFINED) else { return Ok(None) };
    if name == DEFAULT {
        ensure_default()?;
    } else if !is_loaded(name)? {
        return Err(io::Error::other(format!(
            "AppArmor profile {name} is not loaded on this host: load it with apparmor_parser"
        )));
    }
    Ok(Some(name))
}

fn is_loaded(name: &str) -> io::Result<bool> {
    let loaded = fs::read_to_string(LOADED_PROFILES).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot read AppArmor profiles from {LOADED_PROFILES}: {error}"))
    })?;
    Ok(loaded.lines().any(|line| line.rsplit_once(" (").is_some_and(|(loaded_name, _)| loaded_name == name)))
}

/// Loads the default profile if it is missing. The first call after the daemon's start also
/// replaces an already loaded profile, which may come from another version of Skep.
fn ensure_default() -> io::Result<()> {
    static IS_CURRENT: Mutex<bool> = Mutex::new(false);
    let mut is_current = IS_CURRENT.lock();
    if !*is_current || !is_loaded(DEFAULT)? {
        load(&profile(&own_label()))?;
        *is_current = true;
    }
    Ok(())
}

/// Removes the default profile from the kernel if it is loaded.
pub(crate) fn unload() -> io::Result<()> {
    let is_present = is_enabled() && is_loaded(DEFAULT)?;
    if is_present { run_parser("--remove", &profile(UNCONFINED)) } else { Ok(()) }
}

fn profile(daemon: &str) -> String {
    TEMPLATE.replace("$daemon", &format!("\"{daemon}\""))
}

/// Returns the AppArmor label of this process.
fn own_label() -> String {
    let text = fs::read_to_string("/proc/self/attr/current").unwrap_or_default();
    let label = text.trim_end_matches(['\n', '\0']);
    let label = label.rsplit_once(" (").map_or(label, |(label, _)| label);
    if label.is_empty() { UNCONFINED.to_owned() } else { label.to_owned() }
}

fn load(profile: &str) -> io::Result<()> {
    run_parser("--replace", profile)
}

fn run_parser(what: &str, profile: &str) -> io::Result<()> {
    let program = parser().ok_or_else(|| io::Error::other("cannot find apparmor_parser"))?;
    let fail = |what: String| io::Error::other(format!("cannot load or remove AppArmor profile {DEFAULT}: {what}"));
    let mut child = Command::new(&program)
        .args([what, "--skip-cache", "--quiet"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| fail(format!("{}: {error}", program.display())))?;
    // The profile fits into the pipe's buffer, so the write does not block.
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(profile.as_bytes()));
    let output = child.wait_with_output()?;
    if output.status.success() {
        return written;
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(fail(format!("{} exited with {}: {}", program.display(), output.status, message.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_gets_the_requested_profile() {
        let named = |apparmor: &str, privileged| {
            let config = ContainerConfig {
                options: crate::ContainerOptions { apparmor: apparmor.into(), ..Default::default() },
                privileged,
                ..ContainerConfig::default()
            };
            config.apparmor_profile().map(str::to_owned)
        };
        assert_eq!(check_apparmor(DOCKER_DEFAULT).is_ok(), has_apparmor());
        let default = has_apparmor().then(|| DEFAULT.to_owned());
        assert_eq!(named("", false), default);
        assert_eq!(named(DOCKER_DEFAULT, true), default);
        assert_eq!(named("", true), has_apparmor().then(|| UNCONFINED.to_owned()));
        assert_eq!(named("mine", true).as_deref(), Some("mine"));
        assert_eq!(named("unconfined", false).as_deref(), Some("unconfined"));
        assert!(profile("me").contains("peer=\"me\",") && !profile("me").contains('$'));
        assert!(check_apparmor("").is_ok() && check_apparmor("unconfined").is_ok());
    }
}
