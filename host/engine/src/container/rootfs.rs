//! The directories and the file system of a container: its root file system, the files in `/etc`,
//! secrets and configs. Removing them is idempotent, and also works if they were only created
//! partially.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use nix::mount::{MsFlags, mount};
use skep_host_files::disk;
use skep_host_files::mounts::{is_mounted, unmount, unmount_below};
use skep_log_drivers::config::FileFormat;

use crate::container::closing::Closing;
use crate::container::config::{ContainerConfig, FileMount, InMemoryFile, NetworkMode};
use crate::container::id_map::UserRemap;

/// The file in a container's data directory which says that the daemon has stopped the container
/// before it exited.
pub(crate) const SHUTDOWN_MARKER: &str = "stopped-with-daemon";
/// The subdirectory for the writable layers of mounted images.
const MOUNTS: &str = "mounts";
const REMOVE_ATTEMPTS: u32 = 5;
/// The files in `/etc` that the engine writes for each container.
const ETC_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

/// The placeholder for the host's addresses in `--add-host`.
pub const HOST_GATEWAY: &str = "host-gateway";
/// The placeholder for the container's own addresses in [`ContainerConfig::hosts`].
pub const OWN_ADDRESS: &str = "own-address";

/// The tmpfs options for secrets and configs. Each config may have up to 1 MB.
const PAYLOAD_TMPFS_OPTIONS: &str = "size=64m,mode=0711";

/// The directories of one container.
#[derive(Clone, Debug)]
pub(crate) struct ContainerDirs {
    /// The persistent directory with the container's configuration, log and writable layer.
    pub(crate) data: PathBuf,
    /// The runtime directory with sockets, secrets and shared memory. It does not survive a reboot.
    pub(crate) run: PathBuf,
    /// The directory with mounts of volumes and other file systems for the container. It is outside
    /// of `data` and `run`, so that deleting those directories does not delete the mounted files.
    pub(crate) mount_dir: PathBuf,
    /// The user namespace mapping, if the container has one.
    pub(crate) remap: Option<UserRemap>,
    pub(crate) storage: Arc<dyn StorageBackend>,
    pub(crate) closing: Closing,
}

impl ContainerDirs {
    pub(crate) fn rootfs(&self) -> PathBuf {
        self.mapped_path(&self.unmapped_rootfs())
    }

    /// Returns the path of the root file system without id mapping. Callers must not mount anything
    /// below it.
    pub(crate) fn unmapped_rootfs(&self) -> PathBuf {
        self.data.join("rootfs")
    }

    pub(crate) fn create_rootfs(&self) -> io::Result<()> {
        fs::create_dir_all(self.unmapped_rootfs())
    }

    /// Returns the work directory of overlayfs.
    pub(crate) fn work(&self) -> PathBuf {
        self.data.join("work")
    }

    /// Returns the path of the file that records the original state of the root file system, which
    /// is needed to find changed files later. Only the `vfs` and `btrfs` storage drivers use this
    /// file.
    pub(crate) fn original_state_file(&self) -> PathBuf {
        self.data.join("made")
    }

    /// Translates the host path `path` to its id-mapped equivalent if the container has a user
    /// namespace mapping.
    pub(crate) fn mapped_path(&self, path: &Path) -> PathBuf {
        self.remap.as_ref().map_or_else(|| path.to_owned(), |remap| remap.mapped_path(path))
    }

    /// Creates the `run` and `mount_dir` directories, which only the host's root can list. With a
    /// user namespace mapping, the group of the container's root user may also traverse them.
    pub(crate) fn create_run_dirs(&self) -> io::Result<()> {
        let (group, mode) = self.remap.as_ref().map_or((0, 0o700), |remap| (remap.group(), 0o710));
        for dir in [&self.run, &self.mount_dir] {
            fs::create_dir_all(dir)?;
            chown(dir, Some(0), Some(group))?;
            fs::set_permissions(dir, fs::Permissions::from_mode(mode))?;
        }
        Ok(())
    }

    /// Makes `dir` reachable for the users of a container with a user namespace mapping, by
    /// bind-mounting it at `mount_dir/name`. File owners are not mapped. Returns the mount point,
    /// or `dir` itself if the container has no mapping.
    pub(crate) fn expose_dir(&self, name: &str, dir: &Path) -> io::Result<PathBuf> {
        if self.remap.is_none() {
            return Ok(dir.to_owned());
        }
        let mount_dir = self.mount_dir.join(name);
        fs::create_dir_all(&mount_dir)?;
        if !is_mounted(&mount_dir)? {
            mount(Some(dir), &mount_dir, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
        }
        Ok(mount_dir)
    }

    /// Bind-mounts an open file or directory at `mount_dir/name`, and returns that path. The mount
    /// shows the opened file even if another file has replaced it at its original path.
    pub(crate) fn expose_open_file(&self, name: &str, opened: &fs::File) -> io::Result<PathBuf> {
        let mount_dir = self.mount_dir.join(name);
        // Unmount first, so that nothing is written to a file system that is still mounted at
        // `mount_dir`.
        unmount(&mount_dir)?;
        if opened.metadata()?.is_dir() {
            fs::create_dir_all(&mount_dir)?;
        } else {
            fs::write(&mount_dir, "")?;
        }
        let opened = format!("/proc/self/fd/{}", opened.as_raw_fd());
        mount(Some(opened.as_str()), &mount_dir, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)?;
        Ok(mount_dir)
    }

    /// Mounts a file or a directory of the host at `mount_dir/name`, so that it leads to no program of the host, and
    /// returns that path.
    ///
    /// A read-only bind mount is not enough, because it allows connections to sockets and writes to pipes. Overlayfs gives
    /// each socket and pipe an inode of its own, also one that appears later. It does not show the mounts below `path`.
    pub(crate) fn expose_only_contents(&self, name: &str, path: &Path) -> io::Result<PathBuf> {
        let opened = fs::File::options().read(true).custom_flags(libc::O_PATH).open(path)?;
        let kind = opened.metadata()?.file_type();
        if kind.is_file() {
            return self.expose_open_file(name, &opened);
        }
        if !kind.is_dir() {
            return Err(io::Error::other("it is a socket, a pipe or a device"));
        }

        let mount_dir = self.mount_dir.join(name);
        unmount(&mount_dir)?;
        fs::create_dir_all(&mount_dir)?;
        // Without a writable layer, overlayfs needs two others. The empty mount point serves as the second one.
        let empty = fs::File::open(&mount_dir)?;
        let layers = format!("lowerdir=/proc/self/fd/{}:/proc/self/fd/{}", opened.as_raw_fd(), empty.as_raw_fd());
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
        mount(Some("overlay"), &mount_dir, Some("overlay"), flags, Some(layers.as_str()))?;
        Ok(mount_dir)
    }

    /// Returns a path at which the container's users can open the network namespace `pin`. The path
    /// `pin` itself is only accessible to the host's root.
    pub(crate) fn expose_netns(&self, pin: PathBuf) -> io::Result<PathBuf> {
        if self.remap.is_none() { Ok(pin) } else { self.expose_open_file("_netns", &fs::File::open(pin)?) }
    }

    /// Returns the host user id to which a container's user is mapped.
    pub(crate) fn host_user(&self, uid: u32) -> io::Result<u32> {
        self.remap.as_ref().map_or(Ok(uid), |remap| remap.host_ids(uid, 0).map(|(uid, _)| uid))
    }

    /// Runs the closure `work` so that the container's root user owns the files that `work`
    /// creates.
    pub(crate) fn as_root<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        match &self.remap {
            Some(remap) => remap.run(work),
            None => work(),
        }
    }

    /// Returns the directories for a mounted image. `number` is the index of the mount.
    pub(crate) fn for_image_mount(&self, number: usize) -> Self {
        let within = |dir: &Path| dir.join(MOUNTS).join(number.to_string());
        Self {
            data: within(&self.data),
            run: within(&self.run),
            mount_dir: within(&self.mount_dir),
            remap: self.remap.clone(),
            storage: self.storage.clone(),
            closing: self.closing.clone(),
        }
    }

    pub(crate) fn upper(&self) -> PathBuf {
        self.data.join("diff")
    }

    /// Returns the path of the log file. JSON logs use Docker's file name, which log collectors
    /// expect.
    pub(crate) fn log(&self, format: FileFormat) -> PathBuf {
        match (format, self.data.file_name()) {
            (FileFormat::Json, Some(id)) => self.data.join(format!("{}-json.log", id.to_string_lossy())),
            (FileFormat::Json | FileFormat::Binary, _) => self.data.join("output.log"),
        }
    }

    /// Returns the files to which the shim writes the exit code. The second file is a fallback for
    /// a full disk.
    pub(crate) fn exit_files(&self) -> [PathBuf; 2] {
        [self.data.join("exit.json"), self.run.join("exit.json")]
    }

    fn payloads(&self) -> PathBuf {
        self.run.join("payloads")
    }

    /// Returns the directory of the shared memory that other containers can use.
    pub(crate) fn shared_memory(&self) -> PathBuf {
        self.run.join("shm")
    }

    pub(crate) fn create_shared_memory(&self, size_bytes: i64) -> io::Result<PathBuf> {
        let dir = self.shared_memory();
        let options = format!("mode=1777,size={size_bytes}");
        mount_tmpfs(&dir, MsFlags::MS_NOEXEC, &options)?;
        Ok(dir)
    }

    /// Creates and mounts the root file system from `layers`, the lowest first.
    pub(crate) fn mount_root(&self, layers: &[PathBuf]) -> io::Result<()> {
        self.closing.wait();
        self.storage.mount_root(self, layers)
    }

    /// Collects the changes to the root file system, and returns the directory that contains them
    /// in the format of overlayfs. The directory does not exist if the root file system was never
    /// created.
    pub(crate) fn changed(&self) -> io::Result<PathBuf> {
        self.storage.collect_changes(self)?;
        Ok(self.upper())
    }

    /// Returns whether [`changed`](Self::changed) copies files of the container. If so, the
    /// container must be paused or stopped during that call.
    pub(crate) fn copies_changes(&self) -> bool {
        self.storage.copies_changes()
    }

    /// Writes `/etc/hosts`, `/etc/hostname` and `/etc/resolv.conf`, and returns their mounts.
    /// `addresses` are the container's addresses, and `host` the addresses for `host-gateway`.
    pub(crate) fn write_etc(
        &self,
        config: &ContainerConfig,
        addresses: &[IpAddr],
        host: &[IpAddr],
    ) -> io::Result<Vec<FileMount>> {
        let mut hosts = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned();
        for line in &config.hosts {
            let lines = match line.strip_prefix(HOST_GATEWAY) {
                Some(names) => host.iter().map(|host| format!("{host}{names}")).collect(),
                None => match line.strip_prefix(OWN_ADDRESS) {
                    Some(names) => addresses.iter().map(|own| format!("{own}{names}")).collect(),
                    None => vec![line.clone()],
                },
            };
            for line in lines {
                // Separate address and names with a tab like Docker, as some scripts expect.
                let line = if line.contains('\t') { line } else { line.replacen(' ', "\t", 1) };
                hosts += &format!("{line}\n");
            }
        }
        let fqdn = match config.options.domainname.as_str() {
            "" => config.hostname.clone(),
            domain => format!("{}.{domain}", config.hostname),
        };
        let names = match fqdn.split_once('.') {
            Some((first, _)) => format!("{fqdn} {first}"),
            None => fqdn,
        };
        for address in addresses {
            hosts += &format!("{address}\t{names}\n");
        }
        let files = ETC_FILES.into_iter().zip([hosts, format!("{}\n", config.hostname), resolv_conf(config)]);
        for (name, text) in files {
            let source = self.data.join(name);
            fs::write(&source, text)?;
            fs::set_permissions(&source, fs::Permissions::from_mode(0o644))?;
        }
        Ok(self.etc_mounts(config.read_only))
    }

    /// Returns the files on the host that the container writes through `/etc/hosts`, `/etc/hostname` and `/etc/resolv.conf`.
    pub(crate) fn etc_files(&self) -> [PathBuf; 3] {
        ETC_FILES.map(|name| self.data.join(name))
    }

    /// Returns the mounts of `/etc/hosts`, `/etc/hostname` and `/etc/resolv.conf`.
    pub(crate) fn etc_mounts(&self, read_only: bool) -> Vec<FileMount> {
        let mount_dir = |name: &str| FileMount {
            source: self.mapped_path(&self.data.join(name)),
            target: format!("/etc/{name}"),
            read_only,
        };
        ETC_FILES.map(mount_dir).into()
    }

    /// Writes secrets and configs to a tmpfs, and returns their mounts.
    pub(crate) fn write_payloads(&self, payloads: &[InMemoryFile]) -> io::Result<Vec<FileMount>> {
        if payloads.is_empty() {
            return Ok(Vec::new());
        }
        let dir = self.payloads();
        // Do not mount with `noexec`, because a config can be a script.
        mount_tmpfs(&dir, MsFlags::empty(), PAYLOAD_TMPFS_OPTIONS)?;
        let mut mounts = Vec::new();
        for (number, payload) in payloads.iter().enumerate() {
            let source = dir.join(number.to_string());
            fs::write(&source, payload.bytes.expose())?;
            let (uid, gid) = match &self.remap {
                Some(remap) => remap.host_ids(payload.uid, payload.gid)?,
                None => (payload.uid, payload.gid),
            };
            chown(&source, Some(uid), Some(gid))?;
            fs::set_permissions(&source, fs::Permissions::from_mode(payload.mode & 0o7777))?;
            mounts.push(FileMount { source, target: payload.target.clone(), read_only: true });
        }
        Ok(mounts)
    }

    /// Unmounts everything in the container's directories.
    pub(crate) fn unmount(&self) -> io::Result<()> {
        let root_unmounted = self.storage.unmount_root(self);
        unmount_below(&[&self.mount_dir, &self.run, &self.data, &self.mapped_path(&self.data)]).and(root_unmounted)
    }

    /// Like [`unmount`](Self::unmount), but does not wait until the kernel has closed the root. The next mount and the
    /// removal do.
    pub(crate) fn detach(&self) -> io::Result<()> {
        let root = fs::File::open(self.rootfs());
        let unmounted = self.unmount();
        self.closing.start(root);
        unmounted
    }

    /// Creates the directory for the container's record.
    pub(crate) fn create_data_dir(&self) -> io::Result<()> {
        disk::create_dir(&self.data)
    }

    /// Unmounts the container's file systems and removes its directories. Once this returns, a
    /// power cut cannot bring the container back.
    pub(crate) fn remove(&self) -> io::Result<()> {
        self.closing.wait();
        self.unmount()?;
        [&self.mount_dir, &self.run, &self.data].into_iter().try_for_each(|dir| remove_all(dir))?;
        disk::sync_directory_of(&self.data)
    }
}

/// Removes a directory with its content. Retries if another process, such as the shim, creates
/// files in the directory during the removal.
fn remove_all(dir: &Path) -> io::Result<()> {
    let mut attempts_left = REMOVE_ATTEMPTS;
    loop {
        attempts_left -= 1;
        match skep_host_files::removal::remove_tree(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty && attempts_left > 0 => {}
            removed => return removed,
        }
    }
}

/// Creates `dir` and mounts a tmpfs there, unless there already is one.
fn mount_tmpfs(dir: &Path, more_flags: MsFlags, options: &str) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    if !is_mount_point(dir)? {
        let flags = MsFlags::MS_NODEV | MsFlags::MS_NOSUID | more_flags;
        mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options))?;
    }
    Ok(())
}

pub(crate) fn is_mount_point(path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt as _;
    let parent = path.parent().unwrap_or(path);
    Ok(fs::metadata(path)?.dev() != fs::metadata(parent)?.dev())
}

/// The address of the engine's DNS server in containers.
const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The file in which systemd-resolved lists its upstream DNS servers.
const SYSTEMD_RESOLVED: &str = "/run/systemd/resolve/resolv.conf";
/// The DNS servers of containers if all of the host's DNS servers have loopback addresses. Docker
/// uses the same fallback.
const FALLBACK_SERVERS: [&str; 2] = ["8.8.8.8", "8.8.4.4"];

/// Refuses a setting that would add a line to `/etc/hosts`, `/etc/hostname` or `/etc/resolv.conf`.
pub(crate) fn check_etc(config: &ContainerConfig) -> Result<(), String> {
    let aliases = Vec::from_iter(config.links.iter().map(|link| link.alias.clone()));
    let settings = [
        ("host name", std::slice::from_ref(&config.hostname)),
        ("domain name", std::slice::from_ref(&config.options.domainname)),
        ("extra host", &config.hosts),
        ("alias", &aliases),
        ("DNS server", &config.dns),
        ("DNS search domain", &config.dns_search),
        ("DNS option", &config.dns_options),
    ];
    for (setting, values) in settings {
        if let Some(value) = values.iter().find(|value| value.contains(['\n', '\r'])) {
            return Err(format!("invalid {setting} {value:?}: must not contain a line break"));
        }
    }
    Ok(())
}

/// Returns the values of all lines in a `resolv.conf` that start with `word`.
fn values_of<'a>(text: &'a str, word: &str) -> Vec<&'a str> {
    text.lines().filter_map(|line| line.trim().strip_prefix(word)?.strip_prefix([' ', '\t'])).map(str::trim).collect()
}

/// Returns the host's DNS servers that containers can reach. Excludes servers on the host's
/// loopback interface.
fn external_dns_servers(host: &str) -> Vec<String> {
    let external = |text: &str| {
        let all = values_of(text, "nameserver").into_iter();
        let own = |server: &&str| server.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        all.filter(|server| !own(server)).map(str::to_owned).collect::<Vec<_>>()
    };
    let mut servers = external(host);
    if servers.is_empty() {
        servers = external(&fs::read_to_string(SYSTEMD_RESOLVED).unwrap_or_default());
    }
    if servers.is_empty() { FALLBACK_SERVERS.map(str::to_owned).into() } else { servers }
}

/// Returns the DNS servers in a container's `/etc/resolv.conf`.
pub(crate) fn name_servers(config: &ContainerConfig) -> Vec<IpAddr> {
    values_of(&resolv_conf(config), "nameserver").into_iter().filter_map(|text| text.parse().ok()).collect()
}

fn resolv_conf(config: &ContainerConfig) -> String {
    let host = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    resolv_conf_from(config, &host)
}

/// Returns the content of a container's `/etc/resolv.conf`: the host's settings, overridden by the
/// container's configuration.
fn resolv_conf_from(config: &ContainerConfig, host: &str) -> String {
    let on_host = matches!(config.network, NetworkMode::Host | NetworkMode::Container(_));
    if on_host && config.dns.is_empty() && config.dns_search.is_empty() && config.dns_options.is_empty() {
        return host.to_owned();
    }
    let words = |own: &[String], line: &str| {
        let host = || values_of(host, line).last().map(|text| text.split_whitespace().map(str::to_owned).collect());
        if own.is_empty() { host().unwrap_or_default() } else { own.to_vec() }
    };
    let (mut search, mut options): (Vec<String>, Vec<String>) =
        (words(&config.dns_search, "search"), words(&config.dns_options, "options"));
    // `--dns-search=.` means no search domain.
    search.retain(|domain| domain != ".");
    let servers = if config.network.uses_embedded_dns() {
        // `ndots:0` makes the resolver look up a container name as given before it appends search
        // domains.
        if !options.iter().any(|option| option.starts_with("ndots:")) {
            options.push("ndots:0".into());
        }
        vec![NAME_SERVER.to_string()]
    } else if !config.dns.is_empty() {
        config.dns.clone()
    } else if on_host {
        values_of(host, "nameserver").into_iter().map(str::to_owned).collect()
    } else {
        external_dns_servers(host)
    };
    let mut text: String = servers.iter().map(|server| format!("nameserver {server}\n")).collect();
    if !search.is_empty() {
        text += &format!("search {}\n", search.join(" "));
    }
    if !options.is_empty() {
        text += &format!("options {}\n", options.join(" "));
    }
    text
}

/// A storage driver. All operations on a container's directories are idempotent.
pub(crate) trait StorageBackend: std::fmt::Debug + Send + Sync {
    /// Creates and mounts the root file system from `layers`, the lowest layer first. Reuses an
    /// existing root file system.
    fn mount_root(&self, dirs: &ContainerDirs, layers: &[PathBuf]) -> io::Result<()>;

    /// Writes the changes since the creation of the root file system to the directory
    /// [`upper`](ContainerDirs::upper), in the format of overlayfs. The directory does not exist if
    /// the root file system was never created.
    fn collect_changes(&self, dirs: &ContainerDirs) -> io::Result<()>;

    /// Returns whether [`collect_changes`](Self::collect_changes) copies files of the container. If
    /// so, the container must be paused or stopped during that call.
    fn copies_changes(&self) -> bool {
        true
    }

    /// Unmounts the root file system. Its content stays on disk.
    fn unmount_root(&self, dirs: &ContainerDirs) -> io::Result<()>;

    /// Removes data that was derived from deleted layers. `layer_exists` returns whether the layer
    /// with a given directory name exists.
    fn prune(&self, layer_exists: &dyn Fn(&str) -> bool) -> io::Result<()> {
        let _ = layer_exists;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(host: &str, change: impl FnOnce(&mut ContainerConfig), want: &str) {
        let mut config = ContainerConfig::default();
        change(&mut config);
        assert_eq!(resolv_conf_from(&config, host), want);
    }

    #[test]
    fn resolv_conf_is_the_host_s_with_the_container_s_overrides() {
        let host =
            "# whoever\nnameserver 127.0.0.53\nnameserver 10.0.0.1\nsearch a.example b.example\noptions timeout:1\n";
        let all = "nameserver 10.0.0.1\nsearch a.example b.example\noptions timeout:1\n";
        check(host, |_| {}, all);
        check(host, |config| config.network = NetworkMode::Host, host);
        let own = |config: &mut ContainerConfig| {
            config.dns = vec!["10.9.9.9".into()];
            config.dns_search = vec![".".into()];
            config.dns_options = vec!["rotate".into()];
        };
        check(host, own, "nameserver 10.9.9.9\noptions rotate\n");
        let named = |config: &mut ContainerConfig| config.network = NetworkMode::Joined(Vec::new());
        check("nameserver ::1\n", named, "nameserver 127.0.0.11\noptions ndots:0\n");
        check("search x\n", |config| config.dns = vec!["10.1.1.1".into()], "nameserver 10.1.1.1\nsearch x\n");
    }
}
