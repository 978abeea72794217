//! The files that `skep setup` installs: binary, systemd units, shell completions and man pages.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail};
use clap_complete::Shell;
use serde::{Deserialize, Serialize};
use skep_model::reboot::{PREVIOUS, STAGED};

use super::ensure_free_or_linked;

/// The names and contents of the systemd units.
const UNITS: [(&str, &str); 2] = [
    ("skep.service", include_str!("../../../../packaging/skep.service")),
    ("skep-containers.service", include_str!("../../../../packaging/skep-containers.service")),
];
/// The path of the binary as written in the [`UNITS`].
const SERVICE_PROGRAM: &str = "/usr/local/bin/skep";
const PACKAGED_PROGRAM: &str = "/usr/bin/skep";
/// The file in which `skep upgrade` records the binaries of the last upgrade.
const UPGRADE_RECORD: &str = "/usr/local/lib/skep/upgrade";
const CONFIG: &str = "/etc/skep/daemon.json";
const DOCKER_PROGRAM: &str = "/usr/bin/docker";
const DOCKER_SOCKET: &str = "/var/run/docker.sock";
/// A link to the program in a directory that every `secure_path` of sudo has.
const SUDO_LINK: &str = "/usr/sbin/skep";

/// The paths of the installed files.
pub(super) struct InstallLayout {
    /// Directory below which the files are written: `/`, unless a package is being built.
    root: PathBuf,
    /// The installation prefix: `/usr` or `/usr/local`.
    prefix: &'static str,
    program: PathBuf,
    units_dir: &'static str,
}

/// The content of `daemon.json`. Only the listening sockets are parsed; other settings are
/// preserved.
#[derive(Default, Deserialize, Serialize)]
struct DaemonJson {
    #[serde(default)]
    hosts: Vec<String>,
    #[serde(flatten)]
    others: serde_json::Map<String, serde_json::Value>,
}

impl InstallLayout {
    /// Returns the layout for an installation without a package manager.
    pub(super) fn host() -> Self {
        Self {
            root: "/".into(),
            prefix: "/usr/local",
            program: SERVICE_PROGRAM.into(),
            units_dir: "/etc/systemd/system",
        }
    }

    /// Returns the layout for building a distribution package in the staging directory `root`.
    pub(super) fn package(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            prefix: "/usr",
            program: PACKAGED_PROGRAM.into(),
            units_dir: "/usr/lib/systemd/system",
        }
    }

    /// Returns the path of the installed program.
    pub(super) fn program(&self) -> &Path {
        &self.program
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    fn shared(&self, path: &str) -> PathBuf {
        self.path(&format!("{}/share/{path}", self.prefix))
    }

    fn manual(&self) -> PathBuf {
        self.shared("man/man1")
    }

    fn completions(&self) -> [(Shell, PathBuf); 3] {
        [
            (Shell::Bash, self.shared("bash-completion/completions/skep")),
            (Shell::Zsh, self.shared("zsh/site-functions/_skep")),
            (Shell::Fish, self.shared("fish/vendor_completions.d/skep.fish")),
        ]
    }

    /// Writes all files of the installation. `of_daemon` is the binary of the running daemon, which need not be the
    /// installed one. Returns whether the daemon must restart.
    pub(super) fn write(&self, command: clap::Command, of_daemon: Option<Vec<u8>>) -> anyhow::Result<bool> {
        let own = fs::read(std::env::current_exe()?).context("cannot read the running skep binary")?;
        let path = self.path(&self.program.display().to_string());
        let installed = fs::read(&path).ok();
        let outdated_daemon = of_daemon.filter(|binary| *binary != own);
        let is_new = installed.as_ref() != Some(&own) || outdated_daemon.is_some();
        if is_new {
            // Until its first upgrade, a host may have run the binary of a package.
            if let Some(before) = outdated_daemon.or(installed).or_else(|| fs::read(self.path(PACKAGED_PROGRAM)).ok()) {
                write(Path::new(PREVIOUS), &before, 0o755)?;
            }
            write(&path, &own, 0o755)?;
        }
        for (name, unit) in UNITS {
            let unit = unit.replace(SERVICE_PROGRAM, &self.program.display().to_string());
            write(&self.path(self.units_dir).join(name), unit.as_bytes(), 0o644)?;
        }
        for (shell, path) in self.completions() {
            write(&path, crate::completion::script(shell)?.as_bytes(), 0o644)?;
        }
        let manual = self.manual();
        fs::create_dir_all(&manual).with_context(|| format!("cannot create {}", manual.display()))?;
        clap_mangen::generate_to(command.disable_help_subcommand(true), &manual)
            .context("cannot write the manual pages")?;
        Ok(is_new)
    }

    /// Deletes all files that [`write`](Self::write) and
    /// [`add_docker_paths`](Self::add_docker_paths) create, except for the configuration.
    pub(super) fn remove(&self) -> anyhow::Result<()> {
        let pages = fs::read_dir(self.manual()).into_iter().flatten().flatten().map(|entry| entry.path());
        let is_ours = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name == "skep.1" || name.starts_with("skep-")
        };
        let mut files: Vec<PathBuf> = pages.filter(is_ours).collect();
        files.extend(self.completions().map(|(_, path)| path));
        files.extend(UNITS.map(|(name, _)| self.path(self.units_dir).join(name)));
        files.extend([self.program.clone(), PREVIOUS.into(), STAGED.into(), UPGRADE_RECORD.into()]);
        let is_own_link = |link: &&str| fs::read_link(link).is_ok_and(|target| target == self.program);
        files.extend([DOCKER_PROGRAM, SUDO_LINK].into_iter().filter(is_own_link).map(PathBuf::from));
        for file in files {
            skep_durable_file::remove(&file).with_context(|| format!("cannot delete {}", file.display()))?;
        }
        // Ignore errors: the backup directory may be missing or contain other files.
        let _ = Path::new(PREVIOUS).parent().map(fs::remove_dir);
        Ok(())
    }

    /// Makes `sudo skep` work on hosts whose sudo does not search `/usr/local/bin`, such as RHEL.
    pub(super) fn link_for_sudo(&self) -> anyhow::Result<()> {
        // For root, this command also prints the settings.
        let Ok(settings) = Command::new("sudo").arg("--version").env("LC_ALL", "C").output() else { return Ok(()) };
        let settings = String::from_utf8_lossy(&settings.stdout);
        let secure_path = settings.lines().find_map(|line| line.strip_prefix("Value to override user's $PATH with: "));
        let is_found = secure_path.is_none_or(|path| path.split(':').any(|dir| Path::new(dir).join("skep").exists()));
        if is_found || Path::new(SUDO_LINK).is_symlink() {
            return Ok(());
        }
        symlink(&self.program, SUDO_LINK).with_context(|| format!("cannot create {SUDO_LINK}"))
    }

    /// Returns an error if Docker is installed on this host.
    pub(super) fn check_docker_paths(&self) -> anyhow::Result<()> {
        ensure_free_or_linked(Path::new(DOCKER_PROGRAM), &self.program)?;
        let config = read_config()?;
        if !config.hosts.iter().any(|host| host.ends_with(DOCKER_SOCKET)) {
            ensure_free_or_linked(Path::new(DOCKER_SOCKET), Path::new(""))?;
        }
        Ok(())
    }

    /// Creates the symlink `/usr/bin/docker`, and configures the daemon to also listen on Docker's
    /// socket.
    pub(super) fn add_docker_paths(&self) -> anyhow::Result<()> {
        if !Path::new(DOCKER_PROGRAM).exists() {
            symlink(&self.program, DOCKER_PROGRAM).with_context(|| format!("cannot create {DOCKER_PROGRAM}"))?;
        }
        let mut config = read_config()?;
        if config.hosts.is_empty() {
            config.hosts.push(crate::client::DEFAULT_HOST.to_owned());
        }
        let socket = format!("unix://{DOCKER_SOCKET}");
        if !config.hosts.contains(&socket) {
            config.hosts.push(socket);
            edit(Path::new(CONFIG), (serde_json::to_string_pretty(&config)? + "\n").as_bytes())?;
        }
        Ok(())
    }
}

/// The way back from the installation of a binary that does not start.
pub(super) struct Fallback {
    /// The file at [`PREVIOUS`] before the installation. It is put back, so that no rollback installs the broken binary.
    older: Option<fs::File>,
}

impl Fallback {
    /// Prepares the way back. Call this before the installation.
    pub(super) fn open() -> Self {
        Self { older: fs::File::open(PREVIOUS).ok() }
    }

    /// Installs and starts the binary that the installation has replaced.
    pub(super) fn restore(self) -> anyhow::Result<()> {
        let working = fs::read(PREVIOUS)?;
        let output = Command::new(PREVIOUS).args(["setup", "--force"]).output();
        let output = output.with_context(|| format!("cannot run {PREVIOUS}"))?;
        if !output.status.success() {
            // The user will try this binary again.
            write(Path::new(PREVIOUS), &working, 0o755)?;
            bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
        }

        let Some(mut older) = self.older else { return Ok(fs::remove_file(PREVIOUS)?) };
        let mut binary = Vec::new();
        older.read_to_end(&mut binary)?;
        write(Path::new(PREVIOUS), &binary, 0o755)
    }
}

fn read_config() -> anyhow::Result<DaemonJson> {
    match fs::read(CONFIG) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| format!("invalid configuration file {CONFIG}")),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(DaemonJson::default()),
        Err(error) => Err(error).with_context(|| format!("cannot read {CONFIG}")),
    }
}

/// Replaces a file atomically, and creates its directory if necessary.
fn write(path: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    let write = || {
        fs::create_dir_all(path.parent().unwrap_or_else(|| Path::new("/")))?;
        skep_durable_file::write(path, content, mode)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces the content of a file that belongs to the user, and may contain passwords. Keeps its owner and its
/// permissions, and follows a symlink.
fn edit(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let Ok(path) = fs::canonicalize(path) else { return write(path, content, 0o644) };
    let before = fs::metadata(&path).with_context(|| format!("cannot read {}", path.display()))?;
    write(&path, content, 0o600)?;
    let restored = chown(&path, Some(before.uid()), Some(before.gid()))
        .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(before.mode())));
    restored.with_context(|| format!("cannot restore the permissions of {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edited_file_keeps_its_permissions_and_its_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link] = ["file", "link"].map(|name| dir.path().join(name));
        fs::write(&file, "old").unwrap();
        symlink(&file, &link).unwrap();
        for mode in [0o600, 0o640] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            edit(&link, b"new").unwrap();
            assert_eq!((fs::read(&file).unwrap(), file.metadata().unwrap().mode() & 0o777), (b"new".to_vec(), mode));
            assert!(link.is_symlink());
        }
    }
}
