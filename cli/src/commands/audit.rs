//! `skep audit`: checks a host against the CIS Docker Benchmark 1.6. Recommendations that cannot be
//! checked automatically, such as which users are trusted, are left out.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use serde::Serialize;
use skep_api_types::container::{Container, ContainerSummary};
use skep_api_types::image::{Image, ImageSummary};
use skep_api_types::network::Network;
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_api_types::swarm::Swarm;
use skep_api_types::system::{Info, UNENCRYPTED_API_WARNING};
use skep_model::NodeRole;

use super::values::name_of;
use crate::client::Client;
use crate::output::{print_findings, print_line};

#[derive(clap::Args)]
pub(crate) struct AuditArgs {
    /// Print the results as JSON
    #[arg(long)]
    json: bool,
    /// Exit with code 1 if a check results in a warning
    #[arg(long)]
    strict: bool,
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
enum AuditResult {
    Pass,
    /// The check failed. Contains the names of the offending objects and the suggested fix.
    Warn(String),
    /// The reason why the check was skipped.
    Skip(&'static str),
}

/// The result of one recommendation of the benchmark.
struct AuditFinding {
    /// Number of the recommendation, such as "5.4".
    id: &'static str,
    title: &'static str,
    verdict: AuditResult,
}

/// The state of the host that the checks examine.
#[derive(Default)]
struct AuditedHostState {
    info: Info,
    containers: Vec<Container>,
    images: Vec<Image>,
    networks: Vec<Network>,
    /// The state of the cluster, or `None` unless this host is a manager.
    cluster: Option<AuditedSwarmState>,
    /// Details of the daemon's files, or `None` if the daemon runs on another host.
    files: Option<DaemonFilePermissions>,
}

struct AuditedSwarmState {
    swarm: Swarm,
    nodes: Vec<Node>,
    services: Vec<Service>,
}

/// The user ID, group ID and permission bits of a file.
type FileOwnership = (u32, u32, u32);

struct DaemonFilePermissions {
    socket: Option<FileOwnership>,
    config: Option<FileOwnership>,
    /// Whether the data root is on another file system than `/`.
    has_separate_partition: bool,
}

/// Runs and prints all checks. Returns false if `--strict` is given and there is a warning.
pub(crate) async fn run(client: &Client, args: &AuditArgs) -> anyhow::Result<bool> {
    let findings = run_checks(&AuditedHostState::gather(client).await?);
    let passed = findings.iter().all(|finding| !matches!(finding.verdict, AuditResult::Warn(_)));
    if args.json {
        /// A finding in the JSON output.
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct JsonFinding<'a> {
            #[serde(rename = "ID")]
            id: &'a str,
            title: &'a str,
            result: &'a str,
            detail: &'a str,
        }
        let rows = findings.iter().map(|finding| {
            let (result, detail) = finding.verdict.result_and_detail();
            JsonFinding { id: finding.id, title: finding.title, result, detail }
        });
        print_line(&serde_json::to_string_pretty(&rows.collect::<Vec<_>>())?)?;
    } else {
        let rows: Vec<Vec<String>> = findings
            .iter()
            .map(|finding| {
                let (result, detail) = finding.verdict.result_and_detail();
                [result, finding.id, finding.title, detail].map(str::to_owned).to_vec()
            })
            .collect();
        print_findings(&rows)?;
        let count =
            |wanted: &str| findings.iter().filter(|finding| finding.verdict.result_and_detail().0 == wanted).count();
        print_line(&format!("\n{} passed, {} warnings, {} skipped", count("PASS"), count("WARN"), count("SKIP")))?;
    }
    Ok(passed || !args.strict)
}

impl AuditResult {
    fn result_and_detail(&self) -> (&str, &str) {
        match self {
            Self::Pass => ("PASS", ""),
            Self::Warn(detail) => ("WARN", detail),
            Self::Skip(reason) => ("SKIP", reason),
        }
    }

    /// Passes if no container, image or other object violates the recommendation.
    fn pass_if_empty(offenders: &[String], remedy: &str) -> Self {
        if offenders.is_empty() { Self::Pass } else { Self::Warn(format!("{}: {remedy}", offenders.join(", "))) }
    }

    fn pass_if(good: bool, remedy: &str) -> Self {
        if good { Self::Pass } else { Self::Warn(remedy.to_owned()) }
    }
}

impl AuditedHostState {
    async fn gather(client: &Client) -> anyhow::Result<Self> {
        let info: Info = client.get("/info").await?;
        let (mut containers, mut images, mut networks) = (Vec::new(), Vec::new(), Vec::new());
        for ContainerSummary { id, .. } in client.get::<Vec<_>>("/containers/json").await? {
            containers.push(client.get(&format!("/containers/{id}/json")).await?);
        }
        for ImageSummary { id, .. } in client.get::<Vec<_>>("/images/json").await? {
            images.push(client.get(&format!("/images/{id}/json")).await?);
        }
        for Network { id, .. } in client.get::<Vec<_>>("/networks").await? {
            networks.push(client.get(&format!("/networks/{id}")).await?);
        }
        let mut cluster = None;
        if info.swarm.control_available {
            let (swarm, nodes) = (client.get("/swarm").await?, client.get("/nodes").await?);
            cluster = Some(AuditedSwarmState { swarm, nodes, services: client.get("/services").await? });
        }
        let files = client.socket().map(|socket| DaemonFilePermissions {
            socket: access(socket),
            config: access(Path::new("/etc/skep/daemon.json")),
            has_separate_partition: device(Path::new(&info.docker_root_dir)) != device(Path::new("/")),
        });
        Ok(Self { info, containers, images, networks, cluster, files })
    }
}

fn access(path: &Path) -> Option<FileOwnership> {
    let meta = std::fs::metadata(path).ok()?;
    Some((meta.uid(), meta.gid(), meta.permissions().mode() & 0o7777))
}

fn device(path: &Path) -> Option<u64> {
    Some(std::fs::metadata(path).ok()?.dev())
}

fn name(container: &Container) -> String {
    container.name.trim_start_matches('/').to_owned()
}

fn run_checks(state: &AuditedHostState) -> Vec<AuditFinding> {
    let mut findings = Vec::new();
    host(state, &mut findings);
    daemon(state, &mut findings);
    files(state, &mut findings);
    images(state, &mut findings);
    for check in &CONTAINER_CHECKS {
        let bad = state.containers.iter().filter(|container| (check.violates)(container));
        let names: Vec<_> = bad.map(name).collect();
        findings.push(AuditFinding {
            id: check.id,
            title: check.title,
            verdict: AuditResult::pass_if_empty(&names, check.remedy),
        });
    }
    cluster(state, &mut findings);
    findings
}

const REMOTE_DAEMON: AuditResult = AuditResult::Skip("the daemon is on another host");

fn host(state: &AuditedHostState, findings: &mut Vec<AuditFinding>) {
    let remedy = "mount a separate file system at the data root";
    let partition =
        state.files.as_ref().map_or(REMOTE_DAEMON, |files| AuditResult::pass_if(files.has_separate_partition, remedy));
    findings.push(AuditFinding {
        id: "1.1.1",
        title: "Ensure a separate partition for containers has been created",
        verdict: partition,
    });
}

fn daemon(state: &AuditedHostState, findings: &mut Vec<AuditFinding>) {
    let info = &state.info;
    let has_option = |name: &str| info.security_options.iter().any(|option| option.starts_with(name));
    let bridge = state.networks.iter().find(|network| network.name == "bridge");
    let communication = bridge.and_then(|bridge| bridge.options.get("com.docker.network.bridge.enable_icc"));
    let is_isolated = communication.is_some_and(|value| value == "false");
    let is_unencrypted = info.warnings.iter().any(|warning| warning.contains(UNENCRYPTED_API_WARNING));
    let registries = info.registry_config.index_configs.iter().filter(|(_, config)| !config.secure);
    let insecure_registries: Vec<String> = registries.map(|(name, _)| name.clone()).collect();
    let mut add = |id, title, verdict| findings.push(AuditFinding { id, title, verdict });
    add("2.1", "Run the daemon as a non-root user", AuditResult::Warn("rootless mode is not supported".into()));
    add(
        "2.2",
        "Ensure network traffic is restricted between containers on the default bridge",
        AuditResult::pass_if(is_isolated, "start the daemon with --icc=false"),
    );
    add("2.4", "Ensure the daemon is allowed to change firewall rules", AuditResult::Pass);
    add(
        "2.5",
        "Ensure insecure registries are not used",
        AuditResult::pass_if_empty(&insecure_registries, "enable TLS on the registry and remove --insecure-registry"),
    );
    add(
        "2.6",
        "Ensure aufs storage driver is not used",
        AuditResult::pass_if(info.driver != "aufs", "start the daemon with --storage-driver overlay2"),
    );
    add(
        "2.7",
        "Ensure TLS authentication for the daemon is configured",
        AuditResult::pass_if(!is_unencrypted, "start the daemon with --tlsverify"),
    );
    add(
        "2.9",
        "Enable user namespace support",
        AuditResult::pass_if(has_option("name=userns"), "start the daemon with --userns-remap=default"),
    );
    add(
        "2.12",
        "Ensure that authorization for client commands is enabled",
        AuditResult::Warn("authorization plugins are not supported".into()),
    );
    let central = matches!(info.logging_driver.as_str(), "syslog" | "journald");
    add(
        "2.13",
        "Ensure centralized and remote logging is configured",
        AuditResult::pass_if(central, "start the daemon with --log-driver syslog or journald"),
    );
    let no_new_privileges = has_option("name=no-new-privileges");
    add(
        "2.14",
        "Ensure containers are restricted from acquiring new privileges",
        AuditResult::pass_if(no_new_privileges, "start the daemon with --no-new-privileges"),
    );
    add(
        "2.15",
        "Ensure live restore is enabled",
        AuditResult::pass_if(info.live_restore_enabled, "upgrade the daemon"),
    );
    add(
        "2.16",
        "Ensure userland proxy is disabled",
        AuditResult::Skip("cannot be checked: start the daemon with --userland-proxy=false"),
    );
    add(
        "2.18",
        "Ensure experimental features are not used in production",
        AuditResult::pass_if(!info.experimental_build, "install a release build"),
    );
}

fn files(state: &AuditedHostState, findings: &mut Vec<AuditFinding>) {
    let mut check =
        |id, title, access: Option<Option<FileOwnership>>, good: &dyn Fn(FileOwnership) -> bool, remedy: &str| {
            let verdict = match access {
                None => REMOTE_DAEMON,
                // A missing file needs no protection.
                Some(None) => AuditResult::Pass,
                Some(Some(access)) => AuditResult::pass_if(good(access), remedy),
            };
            findings.push(AuditFinding { id, title, verdict });
        };
    let files = state.files.as_ref();
    let socket = files.map(|files| files.socket);
    check(
        "3.15",
        "Ensure that the daemon socket is owned by root",
        socket,
        &|(uid, ..)| uid == 0,
        "change its owner to root",
    );
    check(
        "3.16",
        "Ensure that the daemon socket has permissions of 660 or stricter",
        socket,
        &|(.., mode)| mode & 0o007 == 0,
        "run chmod 660 on it",
    );
    let config = files.map(|files| files.config);
    check(
        "3.17",
        "Ensure that daemon.json is owned by root:root",
        config,
        &|(uid, gid, _)| (uid, gid) == (0, 0),
        "run chown root:root on it",
    );
    check(
        "3.18",
        "Ensure that daemon.json has permissions of 644 or stricter",
        config,
        &|(.., mode)| mode & 0o022 == 0,
        "run chmod 644 on it",
    );
}

fn images(state: &AuditedHostState, findings: &mut Vec<AuditFinding>) {
    let used: BTreeSet<&str> = state.containers.iter().map(|container| container.image.as_str()).collect();
    let unchecked =
        state.images.iter().filter(|image| used.contains(image.id.as_str()) && image.config.healthcheck.is_none());
    let unchecked: Vec<String> = unchecked.map(|image| image.repo_tags.first().unwrap_or(&image.id).clone()).collect();
    let runs_as_root =
        |container: &&Container| matches!(container.config.user.split(':').next(), Some("" | "0" | "root"));
    let root: Vec<String> = state.containers.iter().filter(runs_as_root).map(name).collect();
    for (id, title, verdict) in [
        (
            "4.1",
            "Ensure that containers do not run as root",
            AuditResult::pass_if_empty(&root, "add USER to the Dockerfile, or use --user"),
        ),
        (
            "4.6",
            "Ensure that HEALTHCHECK instructions have been added to images",
            AuditResult::pass_if_empty(&unchecked, "add HEALTHCHECK to the Dockerfile"),
        ),
    ] {
        findings.push(AuditFinding { id, title, verdict });
    }
}

/// A recommendation for running containers.
struct ContainerAuditRule {
    id: &'static str,
    title: &'static str,
    violates: fn(&Container) -> bool,
    remedy: &'static str,
}

const fn container(
    id: &'static str,
    title: &'static str,
    violates: fn(&Container) -> bool,
    remedy: &'static str,
) -> ContainerAuditRule {
    ContainerAuditRule { id, title, violates, remedy }
}

const SENSITIVE_DIRS: [&str; 9] = ["/", "/boot", "/dev", "/etc", "/lib", "/proc", "/run", "/sys", "/usr"];
const PRIVILEGED_PORTS_END: u16 = 1024;

const CONTAINER_CHECKS: [ContainerAuditRule; 22] = [
    container(
        "5.2",
        "Ensure that, if applicable, an AppArmor profile is enabled",
        |c| c.app_armor_profile == "unconfined",
        "remove --security-opt apparmor=unconfined",
    ),
    container(
        "5.4",
        "Ensure that Linux kernel capabilities are restricted",
        |c| !c.host_config.cap_add.is_empty(),
        "remove --cap-add",
    ),
    container(
        "5.5",
        "Ensure that privileged containers are not used",
        |c| c.host_config.privileged,
        "remove --privileged",
    ),
    container(
        "5.6",
        "Ensure sensitive host system directories are not mounted",
        |c| c.mounts.iter().any(|mount| mount.rw && SENSITIVE_DIRS.contains(&mount.source.as_str())),
        "mount only the needed subdirectory, or mount it read-only",
    ),
    container(
        "5.8",
        "Ensure privileged ports are not mapped within containers",
        |c| any_published_port(c, |port, _| port < PRIVILEGED_PORTS_END),
        "publish on host port 1024 or higher",
    ),
    container(
        "5.10",
        "Ensure that the host's network namespace is not shared",
        |c| c.host_config.network_mode == "host",
        "remove --network host",
    ),
    container("5.11", "Ensure that the memory usage is limited", |c| c.host_config.memory == 0, "set --memory"),
    container(
        "5.12",
        "Ensure that CPU priority is set appropriately",
        |c| [c.host_config.cpu_shares, c.host_config.nano_cpus, c.host_config.cpu_quota] == [0; 3],
        "set --cpus or --cpu-shares",
    ),
    container(
        "5.13",
        "Ensure that the root filesystem is mounted as read only",
        |c| !c.host_config.readonly_rootfs,
        "set --read-only",
    ),
    container(
        "5.14",
        "Ensure that incoming container traffic is bound to a specific host interface",
        |c| any_published_port(c, |_, ip| matches!(ip, "" | "0.0.0.0" | "::")),
        "publish the port as ADDRESS:HOST_PORT:CONTAINER_PORT",
    ),
    container(
        "5.15",
        "Ensure that the restart policy is on-failure with 5 retries",
        |c| matches!(c.host_config.restart_policy.name.as_str(), "always" | "unless-stopped"),
        "set --restart on-failure:5",
    ),
    container(
        "5.16",
        "Ensure that the host's process namespace is not shared",
        |c| c.host_config.pid_mode == "host",
        "remove --pid host",
    ),
    container(
        "5.17",
        "Ensure that the host's IPC namespace is not shared",
        |c| c.host_config.ipc_mode == "host",
        "remove --ipc host",
    ),
    container(
        "5.18",
        "Ensure that host devices are not directly exposed",
        |c| !c.host_config.devices.is_empty(),
        "remove --device",
    ),
    container(
        "5.20",
        "Ensure mount propagation mode is not set to shared",
        |c| c.mounts.iter().any(|mount| mount.propagation.ends_with("shared")),
        "use private or slave mount propagation",
    ),
    container(
        "5.21",
        "Ensure that the host's UTS namespace is not shared",
        |c| c.host_config.uts_mode == "host",
        "remove --uts host",
    ),
    container(
        "5.22",
        "Ensure the default seccomp profile is not disabled",
        |c| security_option(c, |option| option == "seccomp=unconfined"),
        "remove --security-opt seccomp=unconfined",
    ),
    container(
        "5.26",
        "Ensure that acquiring additional privileges is restricted",
        |c| !security_option(c, |option| option.starts_with("no-new-privileges") && !option.ends_with("false")),
        "set --security-opt no-new-privileges",
    ),
    container(
        "5.27",
        "Ensure that container health is checked at runtime",
        |c| c.config.healthcheck.is_none(),
        "set --health-cmd, or add HEALTHCHECK to the Dockerfile",
    ),
    container(
        "5.29",
        "Ensure that the PIDs cgroup limit is used",
        |c| c.host_config.pids_limit.unwrap_or(0) == 0,
        "set --pids-limit",
    ),
    container(
        "5.30",
        "Ensure that the default bridge is not used",
        |c| matches!(c.host_config.network_mode.as_str(), "" | "default" | "bridge"),
        "create a network and connect the container to it with --network",
    ),
    container(
        "5.32",
        "Ensure that the daemon socket is not mounted inside any containers",
        |c| c.mounts.iter().any(|mount| ["skep.sock", "docker.sock"].iter().any(|name| mount.source.ends_with(name))),
        "remove the mount of the socket",
    ),
];

fn security_option(container: &Container, wanted: impl Fn(&str) -> bool) -> bool {
    container.host_config.security_opt.iter().any(|option| wanted(option))
}

/// Returns whether the predicate `wanted` is true for the host port and address of any published
/// port.
fn any_published_port(container: &Container, wanted: impl Fn(u16, &str) -> bool) -> bool {
    let mut bindings = container.network_settings.ports.values().flatten().flatten();
    bindings.any(|binding| binding.host_port.parse().is_ok_and(|port| wanted(port, &binding.host_ip)))
}

fn cluster(state: &AuditedHostState, findings: &mut Vec<AuditFinding>) {
    const TITLES: [(&str, &str); 9] = [
        ("7.1", "Ensure that the recommended number of manager nodes has been created"),
        ("7.2", "Ensure that swarm services are bound to a specific host interface"),
        ("7.3", "Ensure that all overlay networks are encrypted"),
        ("7.4", "Ensure that swarm secrets are used for managing secrets"),
        ("7.5", "Ensure that swarm managers run in auto-lock mode"),
        ("7.6", "Ensure that the auto-lock key is rotated periodically"),
        ("7.7", "Ensure that node certificates are rotated as appropriate"),
        ("7.8", "Ensure that CA certificates are rotated as appropriate"),
        ("7.9", "Ensure that management and data plane traffic are separated"),
    ];
    let Some(cluster) = &state.cluster else {
        let reason = "this host is not a manager";
        findings.extend(TITLES.map(|(id, title)| AuditFinding { id, title, verdict: AuditResult::Skip(reason) }));
        return;
    };
    let managers = cluster.nodes.iter().filter(|node| node.spec.role == NodeRole::Manager).count();
    let is_unencrypted = |network: &&Network| {
        network.driver == "overlay" && network.options.get("encrypted").is_some_and(|value| value == "false")
    };
    let unencrypted: Vec<_> =
        state.networks.iter().filter(is_unencrypted).map(|network| network.name.clone()).collect();
    let has_secret = |service: &&Service| {
        let variables = service.spec.task_template.container.env.iter();
        let mut names = variables.map(|variable| name_of(variable).to_ascii_uppercase());
        names.any(|name| {
            ["PASSWORD", "SECRET", "TOKEN"].iter().any(|word| name.contains(word)) && !name.ends_with("_FILE")
        })
    };
    let in_env: Vec<_> = cluster.services.iter().filter(has_secret).map(|service| service.spec.name.clone()).collect();
    let spec = &cluster.swarm.spec;
    let expiry = spec.ca_config.node_cert_expiry.unwrap_or_default().0;
    const NINETY_DAYS: i64 = 90 * 24 * 3600 * 1_000_000_000;
    let listen_addr_unknown = "cannot be checked: set --listen-addr in 'skep swarm init' and 'skep swarm join'";
    let verdicts = [
        AuditResult::pass_if(
            (1..=7).contains(&managers) && managers % 2 == 1,
            "use 3, 5 or 7 managers: run 'skep node promote' or 'skep node demote'",
        ),
        AuditResult::Skip(listen_addr_unknown),
        AuditResult::pass_if_empty(&unencrypted, "create the network again without encrypted=false"),
        AuditResult::pass_if_empty(
            &in_env,
            "move passwords and tokens from environment variables to 'skep secret create'",
        ),
        AuditResult::pass_if(spec.encryption_config.auto_lock_managers, "run 'skep swarm update --autolock'"),
        AuditResult::Skip("cannot be checked: rotate it with 'skep swarm unlock-key --rotate'"),
        AuditResult::pass_if((1..=NINETY_DAYS).contains(&expiry), "run 'skep swarm update --cert-expiry 2160h'"),
        AuditResult::Skip("cannot be checked: rotate the CA with 'skep swarm ca --rotate'"),
        AuditResult::Skip("cannot be checked: set --data-path-addr in 'skep swarm init' and 'skep swarm join'"),
    ];
    findings.extend(TITLES.into_iter().zip(verdicts).map(|((id, title), verdict)| AuditFinding { id, title, verdict }));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(state: &AuditedHostState, id: &str) -> AuditResult {
        run_checks(state).into_iter().find(|finding| finding.id == id).unwrap().verdict
    }

    #[test]
    fn warnings_name_the_container() {
        let bad = br#"{
            "Name": "/web", "Config": {"User": "root"},
            "HostConfig": {"Privileged": true, "NetworkMode": "host", "CapAdd": ["SYS_ADMIN"]},
            "Mounts": [{"Source": "/etc", "RW": true}, {"Source": "/run/skep/skep.sock", "RW": false}],
            "NetworkSettings": {"Ports": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "80"}]}}
        }"#;
        let bad: Container = skep_api_types::json::read(bad).unwrap();
        let state = AuditedHostState { containers: vec![bad], ..AuditedHostState::default() };
        for id in ["4.1", "5.4", "5.5", "5.6", "5.8", "5.10", "5.11", "5.13", "5.14", "5.26", "5.32"] {
            let AuditResult::Warn(detail) = verdict(&state, id) else { panic!("{id} passes") };
            assert!(detail.starts_with("web: "), "{id}: {detail}");
        }
        for id in ["5.15", "5.16", "5.21", "5.22"] {
            assert_eq!(verdict(&state, id), AuditResult::Pass, "{id}");
        }
        assert!(matches!(verdict(&state, "7.1"), AuditResult::Skip(_)));
        assert!(matches!(verdict(&state, "3.16"), AuditResult::Skip(_)));
    }

    #[test]
    fn check_numbers_are_unique() {
        let findings = run_checks(&AuditedHostState::default());
        let ids: BTreeSet<_> = findings.iter().map(|finding| finding.id).collect();
        assert_eq!(ids.len(), findings.len());
    }
}
