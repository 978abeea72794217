//! Checks whether this host has what Skep needs. Changes nothing.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::sys::statvfs::statvfs;
use skep_config::{CONFIG_FILE, DaemonArgs, DaemonConfig, Listener, Roots};
use skep_engine::{HostRoutes, Ipv4Subnet, load_networks};
use skep_host_net::nfnetlink::PacketFilter;
use skep_host_net::port_use::port_owner;
use skep_membership::ports;
use skep_model::node_ports::NodePorts;
use skep_model::with_causes;

use crate::uninstall::daemon_pid;

/// Oldest kernel version with which Skep is tested.
const KERNEL_MIN: (u32, u32) = (6, 1);
const DISK_BYTES_MIN: u64 = 300 << 20;
const DISK_BYTES_RECOMMENDED: u64 = 2 << 30;
/// Number of the nftables request that lists tables.
const LIST_TABLES: u16 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Ok,
    /// Skep works, but something is missing, slower or unsafe.
    Warning,
    /// Skep does not work on this host.
    Error,
}

/// The result of one check.
#[derive(Clone, Debug)]
pub struct Finding {
    pub subject: &'static str,
    pub severity: Severity,
    /// The result of the check. For problems, it includes a solution.
    pub text: String,
}

/// Checks the kernel, the subnets, the ports, the disk and the settings of this host.
///
/// Must run as root: other users may not see whether a port or kernel feature is available.
pub async fn check_host(roots: &Roots) -> Vec<Finding> {
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut findings = vec![
        check_kernel(kernel.trim()),
        check_cgroups(),
        check_links().await,
        check_packet_filter(),
        check_tunnels(),
        check_subnets(roots).unwrap_or_else(|error| {
            finding(
                "subnets",
                Severity::Warning,
                format!("cannot compare them with the routes: {}", with_causes(&*error)),
            )
        }),
        check_file_system(kernel.trim()),
        if daemon_pid(&roots.data).is_some() {
            finding("ports", Severity::Ok, "Skep is running")
        } else if roots.has_cluster_data() {
            // The data path outlasts the daemon, and keeps its port. That must not prevent the repair of a node.
            finding("ports", Severity::Ok, "this node has chosen its ports")
        } else {
            check_ports()
        },
        check_disk(&roots.data),
        check_settings(),
    ];
    if skep_engine::has_selinux() {
        let text = "Skep works with SELinux, but gives containers no labels, so SELinux does not confine them";
        findings.push(finding("SELinux", Severity::Warning, text));
    }
    if let Ok(Some(command)) = skep_host_net::web_ports::command_to_open() {
        let text = format!("the ports 80 and 443 are blocked: if this host serves routes, run '{command}'");
        findings.push(finding("firewall", Severity::Warning, text));
    }
    findings
}

fn finding(subject: &'static str, severity: Severity, text: impl Into<String>) -> Finding {
    Finding { subject, severity, text: text.into() }
}

fn check_kernel(release: &str) -> Finding {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok());
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if version >= KERNEL_MIN {
        return finding("kernel", Severity::Ok, format!("Linux {release}"));
    }
    let (major, minor) = KERNEL_MIN;
    finding("kernel", Severity::Warning, format!("Linux {release}: Skep is only tested with {major}.{minor} and later"))
}

fn check_cgroups() -> Finding {
    let mounts = skep_host_files::disk::read_lossy("/proc/mounts").unwrap_or_default();
    let is_mounted = |kind: &str| mounts.lines().any(|line| line.split(' ').nth(2) == Some(kind));
    match (is_mounted("cgroup2"), is_mounted("cgroup")) {
        (_, true) => finding("cgroups", Severity::Ok, "version 1"),
        (true, false) => finding("cgroups", Severity::Ok, "version 2"),
        (false, false) => finding(
            "cgroups",
            Severity::Error,
            "no cgroup file system is mounted: run 'mount -t cgroup2 cgroup2 /sys/fs/cgroup', or boot with an init \
             system that does it",
        ),
    }
}

async fn check_links() -> Finding {
    match skep_host_net::missing_link_kinds().await {
        Ok(missing) if missing.is_empty() => finding("network interfaces", Severity::Ok, "bridge, veth and VXLAN"),
        Ok(missing) => {
            let modules = missing.join(" ");
            finding(
                "network interfaces",
                Severity::Error,
                format!("the kernel does not support {modules}: load the modules with 'modprobe -a {modules}'"),
            )
        }
        Err(error) => finding(
            "network interfaces",
            Severity::Error,
            format!("cannot create a network namespace: {error}: this host may be a container without privileges"),
        ),
    }
}

fn check_packet_filter() -> Finding {
    let tables = PacketFilter::open().and_then(|filter| filter.list(LIST_TABLES, 0, &[]));
    match tables {
        Ok(_) => finding("packet filter", Severity::Ok, "nftables"),
        Err(error) => finding(
            "packet filter",
            Severity::Error,
            format!("the kernel's nftables cannot be used: {error}: load its module with 'modprobe nf_tables'"),
        ),
    }
}

fn check_tunnels() -> Finding {
    match std::fs::OpenOptions::new().read(true).write(true).open("/dev/net/tun") {
        Ok(_) => finding("tunnels", Severity::Ok, "/dev/net/tun"),
        Err(error) => finding(
            "tunnels",
            Severity::Error,
            format!("cannot open /dev/net/tun: {error}: load its module with 'modprobe tun'"),
        ),
    }
}

/// Compares the subnets of the local networks with the routes of the host.
fn check_subnets(roots: &Roots) -> anyhow::Result<Finding> {
    let settings = DaemonConfig::load(DaemonArgs::default())?.networks;
    let mut networks = load_networks(&settings.bridge, &settings.pools, &roots.data.join("networks"))?;
    let routes = HostRoutes::read()?;
    // A running daemon may have other settings than the file.
    for network in &mut networks {
        if let Some(subnet) = routes.subnet_in_use(network) {
            network.v4 = Some(Ipv4Subnet::new(subnet));
        }
    }

    let mut findings = Vec::new();
    for network in &networks {
        let Some(conflict) = routes.conflict(network) else { continue };
        let is_in_use = routes.subnet_in_use(network).is_some();
        findings.push(match routes.replacement(network, &networks, &settings.pools) {
            Some(free) if !is_in_use => (Severity::Ok, format!("{conflict}: Skep will use {free} instead")),
            Some(_) => (Severity::Warning, format!("{conflict}: restart Skep, or {}", conflict.remedy())),
            None if conflict.is_total() => (Severity::Error, conflict.with_remedy()),
            None => (Severity::Warning, conflict.with_remedy()),
        });
    }
    let (severity, text) =
        findings.into_iter().max().unwrap_or_else(|| (Severity::Ok, "no overlap with a route".into()));
    Ok(finding("subnets", severity, text))
}

fn check_file_system(release: &str) -> Finding {
    let known = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    let modules = std::fs::read_to_string(format!("/lib/modules/{release}/modules.dep")).unwrap_or_default();
    if known.lines().any(|line| line.trim_start_matches("nodev").trim() == "overlay") || modules.contains("/overlay.ko")
    {
        return finding("image layers", Severity::Ok, "overlayfs");
    }
    finding(
        "image layers",
        Severity::Warning,
        "the kernel does not support overlayfs: each container needs a complete copy of its image",
    )
}

fn check_ports() -> Finding {
    let chosen = ports::choose();
    let describe = |(protocol, port): (&str, u16)| {
        let owner = port_owner(protocol, port);
        let owner = owner.unwrap_or_else(|| "the kernel, perhaps for a VXLAN network of other software".into());
        format!("{port}/{protocol} is used by {owner}")
    };
    let list: Vec<String> = ports::in_use(chosen).into_iter().map(describe).collect();
    if list.is_empty() && chosen == NodePorts::ALTERNATE {
        return finding("ports", Severity::Ok, format!("Docker's swarm has the usual ports, so Skep uses {chosen}"));
    }
    if list.is_empty() {
        return finding("ports", Severity::Ok, "the ports between nodes are free");
    }
    finding("ports", Severity::Error, format!("{}: stop that program, as Skep needs these ports", list.join(", ")))
}

fn check_disk(data: &Path) -> Finding {
    let existing = data.ancestors().find(|path| path.exists()).unwrap_or_else(|| Path::new("/"));
    let (severity, text) = match statvfs(existing) {
        Err(error) => (Severity::Warning, format!("cannot read the free space of {}: {error}", existing.display())),
        Ok(disk) => {
            let free = disk.blocks_available() * disk.fragment_size();
            let text = format!("{} MiB are free for {}", free >> 20, data.display());
            if free < DISK_BYTES_MIN {
                (Severity::Error, format!("only {text}: delete files, or use another data-root"))
            } else if free < DISK_BYTES_RECOMMENDED {
                (Severity::Warning, format!("only {text}"))
            } else {
                (Severity::Ok, text)
            }
        }
    };
    finding("disk", severity, text)
}

/// Looks for ways in which `daemon.json` lets others become root on this host.
fn check_settings() -> Finding {
    let warning = |text: String| finding("settings", Severity::Warning, text);
    if std::fs::metadata(CONFIG_FILE).is_ok_and(|file| file.uid() != 0 || file.mode() & 0o022 != 0) {
        return warning(format!("other users can change {CONFIG_FILE}: give it to root, with mode 644"));
    }
    let config = match DaemonConfig::load(DaemonArgs::default()) {
        Ok(config) => config,
        Err(error) => return warning(with_causes(&error)),
    };
    for listener in &config.listeners {
        if let (Listener::Tcp(address), None) = (listener, &config.tls) {
            return warning(format!("whoever can connect to {address} is root on this host: set tlsverify"));
        }
    }
    finding("settings", Severity::Ok, "the API is not open to others")
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn old_kernels_get_a_warning() {
        for (release, severity) in [
            ("6.1.0-18-amd64", Severity::Ok),
            ("6.18.5", Severity::Ok),
            ("10.0", Severity::Ok),
            ("5.15.0-91-generic", Severity::Warning),
            ("", Severity::Warning),
        ] {
            assert_eq!(check_kernel(release).severity, severity, "{release}");
        }
    }

    #[test]
    fn process_that_uses_a_port_is_found() {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let owner = port_owner("udp", socket.local_addr().unwrap().port()).unwrap();
        assert!(owner.contains(&std::process::id().to_string()), "{owner}");
    }
}
