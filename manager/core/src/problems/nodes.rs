//! The problems of nodes.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use skep_model::condition::ConditionKind;
use skep_model::dns::DnsControl;
use skep_model::node::{DiskUsage, NodeRemoval, PortConflict};
use skep_model::node_key::{RefusalReason, RefusedHost};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::reboot::MaintenancePhase;
use skep_model::remedy::Remedy;
use skep_model::units::ByteSize;
use skep_model::{Network, Node, NodeState, Timestamp};
use skep_pki::IssuerInfo;
use skep_tables::{Key, Tables};

use super::conditions::of_condition;
use super::shortened;
use crate::managed_volumes::{Catalog, choice, trash, unknown_copies};
use crate::nodes::node::command_argument;
use crate::routes::{self, dns};

/// A disk is a problem from this usage in percent, unless it has [`FREE_ENOUGH`].
const DISK_WARNING: u8 = 90;
const FREE_ENOUGH: ByteSize = ByteSize(20 << 30);
/// The least number of managers that keep their quorum when one fails.
const MANAGERS_FOR_FAILOVER: usize = 3;

pub(super) fn find(tables: &Tables, reachable: &BTreeSet<u64>, now: Timestamp) -> Vec<Problem> {
    let mut nodes: Vec<_> = tables.nodes.iter().collect();
    nodes.sort_by_key(|node| &node.description.hostname);
    let proxies = routes::proxy_problems(tables);
    let mut problems = Vec::new();
    let is_alone = nodes.iter().filter(|node| node.status.state == NodeState::Ready).count() == 1;
    let catalog = LazyCell::new(|| Catalog::new(tables));
    for node in nodes {
        let name = node.display_name();
        problems.extend(node.trust.refused_at(now).map(|refused| refused_host(tables, node, refused)));
        let mut found = match node.status.state {
            NodeState::Ready => [of_conditions(tables, node, now), of_ready_node(tables, node, reachable)].concat(),
            NodeState::Down if node.taints.is_out_of_service => of_conditions(tables, node, now),
            NodeState::Down if node.description.tls.expires.is_some_and(|end| end < now) && node.raft.is_none() => {
                vec![expired(tables, node)]
            }
            NodeState::Down | NodeState::Unknown => vec![outage(tables, &catalog, node, is_alone)],
        };
        if let Some(NodeRemoval::Failed(reason)) = &node.removal {
            let argument = command_argument(tables, node);
            let problem = of_node(node, ProblemKind::Removal, format!("the removal of node {name} has failed"), reason);
            found.push(problem.with_remedy(Remedy::run(
                "Fix the cause, and remove the node again",
                format!("skep node rm {argument}"),
            )));
        }
        if let Some(reboot) = node.maintenance.as_ref().filter(|reboot| reboot.phase == MaintenancePhase::Failed) {
            let title = format!("the {} of node {name} has failed", reboot.noun());
            let next = if reboot.is_upgrade() {
                Remedy::run("Upgrade the remaining nodes", "skep upgrade")
                    .or(Remedy::run("Return to the previous version", "skep upgrade --rollback"))
            } else {
                Remedy::run("Reboot the remaining nodes", "skep node reboot NODE")
            };
            let id = skep_model::operation::short_id(reboot.batch);
            found.push(
                of_node(node, ProblemKind::Reboot, title, &reboot.message)
                    .with_remedy(next.or(Remedy::run("Dismiss this problem", format!("skep operation cancel {id}")))),
            );
        }
        for (work, reason) in node.description.failing_loops.iter().filter(|_| node.status.state == NodeState::Ready) {
            let problem = of_node(
                node,
                ProblemKind::Loop(work.clone()),
                format!("the work of node {name} on {work} is stuck"),
                reason,
            );
            found.push(
                problem.with_remedy(
                    Remedy::run(format!("Read the daemon's log on {name}"), "journalctl -u skep")
                        .and(Remedy::say("Restart the daemon, which stops no container")),
                ),
            );
        }
        let proxy = proxies.get(&node.id).filter(|_| node.status.state == NodeState::Ready);
        found.extend(proxy.map(|reason| {
            of_node(node, ProblemKind::Proxy, format!("node {name} cannot serve routes"), format!("{reason:.500}"))
                .with_remedy(Remedy::run(format!("Find the cause in the daemon's log on {name}"), "journalctl -u skep"))
        }));
        problems.append(&mut found);
    }
    problems.extend(overlapping_networks(tables));
    problems.extend(blocked_rotation(tables));
    problems
}

fn of_node(node: &Node, kind: ProblemKind, title: String, cause: impl Into<String>) -> Problem {
    Problem { node: node.display_name(), ..Problem::new(cause).about(ProblemSubject::Node(node.id), kind, title) }
}

fn of_conditions(tables: &Tables, node: &Node, now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut lack_of_space = full_disk(tables, node);
    for (&kind, condition) in &node.description.conditions {
        match (kind, &mut lack_of_space) {
            // This has the kind `ProblemKind::Proxy`, like the other reasons for which a node serves no routes.
            (ConditionKind::Proxy, _) => {}
            // The other nodes may be silent because they are down.
            (ConditionKind::Tunnels, _) if crate::nodes::taints::fault(tables, node, now).is_none() => {}
            (ConditionKind::DiskFull | ConditionKind::DiskFilling, Some(problem)) => {
                problem.evidence.push(condition.cause.clone());
                problem.evidence.extend(condition.evidence.iter().cloned());
            }
            // Space was freed. A problem with another key would cause a new alert.
            (ConditionKind::DiskFull | ConditionKind::DiskFilling, None) if condition.is_recovering => {}
            _ => problems.push(of_condition(node, kind, condition)),
        }
    }
    problems.extend(lack_of_space);
    problems.extend(super::conditions::of_recent_kill(tables, node, now));
    problems
}

/// Returns the problem for a host that has a copy of the node's disk.
fn refused_host(tables: &Tables, node: &Node, refused: &RefusedHost) -> Problem {
    let name = node.display_name();
    let accepted = &node.status.addr;
    let other = refused.host.addr;
    let kind = ProblemKind::RefusedHost(other.to_string());
    let argument = command_argument(tables, node);
    match refused.reason {
        RefusalReason::Duplicate => {
            let cause = format!(
                "the hosts at {accepted} and {other} had the same key, so one is a copy. {accepted} was connected \
                 first, and {other} is refused"
            );
            of_node(node, kind, format!("two hosts claim to be node {name}"), cause).with_remedy(
                Remedy::run(format!("Choose the host at {accepted}"), format!("skep node trust {argument} {accepted}"))
                    .or(Remedy::run(
                        format!("Choose the host at {other}"),
                        format!("skep node trust {argument} {other}"),
                    ))
                    .and(Remedy::run("Then make the other host leave", "skep swarm leave --force")),
            )
        }
        RefusalReason::Replaced => {
            let cause =
                format!("the host at {other} has a key that the node has replaced, as a snapshot of its disk would");
            let mut problem = of_node(node, kind, format!("an old copy of node {name} is refused"), cause);
            problem.evidence.push(format!("the node is {} at {accepted}", node.status.state.as_str()));
            problem.with_remedy(
                Remedy::run(
                    format!("If you have restored the server and it should be {name}, admit it"),
                    format!("skep node trust {argument} {other}"),
                )
                .and(Remedy::run("Otherwise, make that host leave", "skep swarm leave --force")),
            )
        }
    }
}

/// Returns the problem for a worker that was away until its certificate expired. A manager renews its own.
fn expired(tables: &Tables, node: &Node) -> Problem {
    let name = node.display_name();
    let mut managers = tables.nodes.find(Key::Manager).filter(|manager| manager.status.state == NodeState::Ready);
    let addr = managers.find_map(|manager| manager.raft.as_ref()).map_or("MANAGER", |member| &member.addr);
    let remedy = Remedy::run("Get a token on a manager", "skep swarm join-token worker").and(Remedy::run(
        format!("Let {name} join again, which keeps its data"),
        format!("skep swarm join --token TOKEN {addr}"),
    ));
    of_node(node, ProblemKind::Down, format!("node {name} is down"), "its certificate has expired").with_remedy(remedy)
}

/// Returns the problem for a node that is down. `is_alone` is true if only one node of the cluster is ready.
fn outage(tables: &Tables, catalog: &Catalog<'_>, node: &Node, is_alone: bool) -> Problem {
    let name = node.display_name();
    if node.is_rebooting() {
        let problem = of_node(node, ProblemKind::Down, format!("node {name} is rebooting"), "the reboot was planned");
        return problem.with_remedy(Remedy::run("See the progress", "skep node reboot"));
    }
    let message = &node.status.message;
    let cause = if message.is_empty() { "it has no connection to the leader" } else { message };
    let mut problem = of_node(node, ProblemKind::Down, format!("node {name} is {}", node.status.state.as_str()), cause);
    if node.has_connected() {
        problem.evidence.push(format!("its last address was {}", node.status.addr));
    }
    let domains = dns::leading_to(tables, node);
    let mut remedy = Remedy::default();
    if !domains.is_empty() {
        let hosts = shortened(domains.iter().map(|(host, _)| (*host).to_owned())).join(", ");
        problem.evidence.push(format!("DNS still sends visitors of {hosts} to it"));
    }
    if let Some((_, name)) = domains.iter().find(|(_, name)| name.control != DnsControl::Managed) {
        remedy = Remedy::say("Take its address out of those DNS records").or(dns::remedy(tables, name));
    }
    remedy = remedy.and(Remedy::run("Check the host, its network and the daemon's log there", "journalctl -u skep"));
    if is_alone {
        remedy = remedy.and(Remedy::run(
            format!("If the manager has a new IP address, tell it where {name} is"),
            "skep swarm reconnect ADDRESS",
        ));
    }

    let argument = command_argument(tables, node);
    let mut consequences = choice::removal_consequences(catalog, node);
    for volume in trash::removed_volumes(tables, node.id) {
        consequences.push(format!("the data of volume {volume} in its trash is lost"));
    }
    let removal = if consequences.is_empty() {
        Remedy::run("If it is gone for good, remove it", format!("skep node rm {argument}"))
    } else {
        Remedy::run(
            "If it is gone for good, remove it with its data",
            format!("skep node rm --discard-data {argument}"),
        )
    };
    problem.evidence.extend(shortened(consequences.into_iter().map(|text| format!("without the node, {text}"))));
    problem.with_remedy(remedy.and(removal))
}

fn of_ready_node(tables: &Tables, node: &Node, reachable: &BTreeSet<u64>) -> Vec<Problem> {
    let name = node.display_name();
    let description = &node.description;
    let mut problems = Vec::new();
    if node.raft.as_ref().is_some_and(|member| !reachable.contains(&member.raft_id))
        && super::conditions::of_unusable_disk(node).is_none()
    {
        let problem = of_node(
            node,
            ProblemKind::Manager,
            format!("the managers cannot reach {name}"),
            "the node is up, but its manager does not answer the leader",
        );
        problems.push(problem.with_remedy(Remedy::run(format!("See the reason on {name}"), "skep status")));
    }
    let network = network_problems(tables, node);
    let messages = if network.is_empty() { node.status.message.clone() } else { network.join("; ") };
    if !messages.is_empty() {
        let state = if network.is_empty() { "has a warning" } else { "has a network problem" };
        let problem = of_node(node, ProblemKind::Network, format!("node {name} {state}"), messages);
        problems.push(problem.with_remedy(
            Remedy::run(format!("Check {name} from its own shell"), "skep check").then("journalctl -u skep"),
        ));
    }
    for copy in unknown_copies(tables, node) {
        let size = copy.size.map(|size| format!(" ({size})")).unwrap_or_default();
        let cause = format!("node {name} has a hidden copy of a volume{size} that the cluster does not know");
        let id = copy.id;
        let remedy = Remedy::say(format!(
            "Look at volumes/.copies/{id} in the node's data directory, which may have your latest data"
        ))
        .and(Remedy::say("Then move it elsewhere, and restart the daemon"));
        problems.push(
            of_node(node, ProblemKind::Copy(copy.id), format!("node {name} has unknown data"), cause)
                .with_remedy(remedy),
        );
    }
    problems.extend(description.port_conflicts.iter().filter_map(|conflict| port_conflict(tables, node, conflict)));
    problems.extend(closed_web_ports(tables, node));
    problems.extend(open_routing(node));
    problems
}

fn open_routing(node: &Node) -> Option<Problem> {
    let cause = node.description.open_routing.clone()?;
    let name = node.display_name();
    let problem = of_node(node, ProblemKind::Routing, format!("neighbours can use node {name} as a router"), cause);
    let close = format!(
        "If Skep cannot know, set \"ip-forward-no-drop\": false in daemon.json on {name}, and restart its daemon"
    );
    Some(
        problem.with_remedy(
            Remedy::say("Let the host's firewall drop forwarded packets by default")
                .or(Remedy::say(close))
                .or(Remedy::say("If the host is meant to route, set \"ip-forward-no-drop\": true")),
        ),
    )
}

/// Returns a problem if a node serves routes for other hosts, and its firewall keeps all visitors out.
fn closed_web_ports(tables: &Tables, node: &Node) -> Option<Problem> {
    let command = node.description.closed_web_ports.as_ref()?;
    let mut routes = tables.services.find(Key::Routes).flat_map(|service| &service.spec.routes);
    let has_visitors = routes.any(|route| !route.is_for_localhost());
    if !has_visitors || routes::proxies(tables).all(|proxy| proxy.node != node.id) {
        return None;
    }
    let name = node.display_name();
    let title = format!("visitors cannot reach node {name}");
    let problem =
        of_node(node, ProblemKind::Firewall, title, "its firewall blocks the ports 80 and 443, which routes need");
    Some(
        problem.with_remedy(
            Remedy::run(format!("Open the ports on {name}"), command)
                .or(Remedy::say("Open them only for your load balancer")),
        ),
    )
}

/// Returns the reasons why the traffic of a node's containers may not arrive.
#[must_use]
pub fn network_problems(tables: &Tables, node: &Node) -> Vec<String> {
    let is_up = |node: &Node| node.status.state == NodeState::Ready;
    let silent = node.description.unreachable.iter().filter_map(|id| tables.nodes.get(*id)).filter(|node| is_up(node));
    let mut by_port: BTreeMap<u16, Vec<&str>> = BTreeMap::new();
    for other in silent.filter(|_| is_up(node)) {
        let own_port = other.description.data_path.as_ref().map(|path| path.port);
        if let Some(port) = own_port.or_else(|| tables.cluster().map(|cluster| cluster.data_path_port)) {
            by_port.entry(port).or_default().push(&other.description.hostname);
        }
    }
    let data_path = by_port
        .into_iter()
        .map(|(port, silent)| format!("no answer on UDP port {port} from {}: check the firewalls", silent.join(", ")));
    let firewalls = node.description.firewall_problems.iter();
    let firewalls = firewalls.map(|problem| format!("a firewall may drop the traffic of containers: {problem}"));
    data_path.into_iter().chain(firewalls).chain(node.description.subnet_conflicts.iter().cloned()).collect()
}

/// Returns whether programs probably fail to write to a disk.
pub(super) fn is_full(disk: DiskUsage) -> bool {
    disk.percent() >= 99 && disk.free < FREE_ENOUGH
}

pub(super) fn full_disk(tables: &Tables, node: &Node) -> Option<Problem> {
    let name = node.display_name();
    let disk = node.description.disk;
    if disk.percent() < DISK_WARNING || disk.free >= FREE_ENOUGH {
        return None;
    }
    let state = if is_full(disk) { "full" } else { "almost full" };
    let total = ByteSize(disk.used.0.saturating_add(disk.free.0));
    let cause = format!("{} % of {total} are in use", disk.percent());
    let mut problem = of_node(node, ProblemKind::Disk, format!("the disk of node {name} is {state}"), cause);
    let trash = trash::on_node(tables, node.id);
    let mut empty_trash = Remedy::default();
    if !trash.is_empty() {
        let sizes = shortened(trash.iter().map(|(volume, size)| format!("{volume} ({size})")));
        problem.evidence.push(format!("the trash has copies of {}", sizes.join(", ")));
        let names = trash.into_keys().collect::<Vec<_>>().join(" ");
        let argument = command_argument(tables, node);
        empty_trash = Remedy::run(
            "If you no longer need these copies, delete them",
            format!("skep volume rm --trash --on {argument} {names}"),
        );
    }
    Some(problem.with_remedy(empty_trash.and(super::conditions::free_space(&name))))
}

fn port_conflict(
    tables: &Tables,
    node: &Node,
    PortConflict { protocol, port, program }: &PortConflict,
) -> Option<Problem> {
    let publishes = |ports: &[skep_model::port::PortConfig]| {
        ports.iter().any(|other| (other.protocol, other.published_port) == (*protocol, *port))
    };
    let service =
        tables.services.find(Key::Ports).find(|service| !service.removed && publishes(&service.endpoint.ports))?;
    let name = &service.spec.name;
    let host = node.display_name();
    let cause = format!(
        "the program {program} on node {host} listens on port {port}/{}, which service {name} publishes",
        protocol.as_str()
    );
    Some(Problem {
        evidence: vec![format!("clients of {host} reach the service on this port, and not the program")],
        services: vec![name.clone()],
        remedy: Remedy::say("Stop that program, or publish another port"),
        ..of_node(
            node,
            ProblemKind::PortConflict(*protocol, *port),
            format!("port {port} is used twice on node {host}"),
            cause,
        )
    })
}

/// Returns the problems of the overlay networks whose subnets overlap with a route of a node.
fn overlapping_networks(tables: &Tables) -> Vec<Problem> {
    let mut routes = BTreeMap::new();
    for node in tables.nodes.iter() {
        routes.extend(node.description.routed_subnets.iter().map(|&subnet| (subnet, node)));
    }
    let problem = |network: &Network| {
        let (route, node) = routes.iter().find(|(route, _)| route.overlaps(network.subnet))?;
        let name = &network.spec.name;
        let subnet = network.subnet;
        let node = node.display_name();
        let cause = format!("subnet {subnet} of network {name} overlaps with the route to {route} on node {node}");
        let remedy = match network.spec.ingress {
            true => Remedy::say("Remove all published ports and routes").and(
                Remedy::run("Then give the network a free subnet", format!("skep network rm {name}"))
                    .then(format!("skep network create --driver overlay --ingress {name}")),
            ),
            false => Remedy::say("Remove the network, and create it again with another subnet or without one"),
        };
        Some(Problem {
            evidence: vec!["containers and hosts with addresses in both subnets cannot reach each other".to_owned()],
            ..Problem::new(cause)
                .about(
                    ProblemSubject::Network(network.id),
                    ProblemKind::Subnet,
                    format!("network {name} has an address conflict"),
                )
                .with_remedy(remedy)
        })
    };
    tables.networks.iter().filter_map(|network| problem(network)).collect()
}

fn blocked_rotation(tables: &Tables) -> Option<Problem> {
    let issuer = IssuerInfo::from_pem(&tables.cluster()?.next_root.as_ref()?.certificate_pem).ok()?;
    let pending = tables.nodes.iter().filter(|node| node.description.tls.cert_issuer_public_key != issuer.public_key);
    let down = shortened(pending.filter(|node| node.status.state != NodeState::Ready).map(|node| node.display_name()));
    let cause = format!("the rotation of the root CA is waiting for nodes that are down: {}", down.join(", "));
    let remedy = Remedy::say("Start them, or remove them as the problem of each node says");
    (!down.is_empty()).then(|| {
        Problem::new(cause)
            .about(ProblemSubject::Cluster, ProblemKind::CaRotation, "the CA rotation is stuck")
            .with_remedy(remedy)
    })
}

/// Explains that the cluster would lose its quorum with one more host, and what helps. Returns `None` if it
/// would not, or if it has only one node. `reachable` has the Raft IDs of the managers that answer.
#[must_use]
pub fn single_point_of_failure(tables: &Tables, reachable: &BTreeSet<u64>) -> Option<String> {
    let managers: Vec<_> =
        tables.nodes.find(Key::Manager).filter_map(|node| Some((node, node.raft.as_ref()?.raft_id))).collect();
    let up = shortened(managers.iter().filter(|(_, id)| reachable.contains(id)).map(|(node, _)| node.display_name()));
    if tables.nodes.len() < 2 || up.is_empty() || up.len() - 1 > managers.len() / 2 {
        return None;
    }
    let missing = MANAGERS_FOR_FAILOVER.saturating_sub(managers.len());
    let workers = tables.nodes.iter().filter(|node| node.raft.is_none() && node.status.state == NodeState::Ready);
    let ready = workers.count();
    let remedy = if up.len() < managers.len() {
        "Bring back or replace the managers that are down.".to_owned()
    } else if tables.nodes.len() < MANAGERS_FOR_FAILOVER {
        "Add a third node with 'skep node add'.".to_owned()
    } else if ready < missing {
        "Bring back the nodes that are down, and make it three managers.".to_owned()
    } else {
        format!("Make it three managers with 'skep node promote{}'.", " NODE".repeat(missing.max(1)))
    };
    Some(format!(
        "the cluster would not survive the loss of {}: its tasks would keep running, but nothing would replace or change them. {remedy}",
        up.join(" or ")
    ))
}
