//! `skep node …`

pub(crate) mod add;
mod drain;
pub(crate) mod reboot;
mod remove;
mod roles;

use std::net::IpAddr;

use anyhow::Context as _;
use serde::Serialize;
use skep_api_types::maintenance::{PublicAddressesRequest, TrustRequest};
use skep_api_types::managed_volume::StandbyNodeRequest;
use skep_api_types::node::Node;
use skep_api_types::operation::Operation;
use skep_api_types::system::Info;
use skep_model::operation::OperationKind;
use skep_model::{Availability, NodeRole, NodeSpec, escape};

use crate::client::Client;
use crate::commands::service::{TaskListArgs, print_tasks};
use crate::commands::values::{parse_enum, replace, to_map};
use crate::operations;
use crate::output::{FormatArg, ListArgs, capitalize, escape_controls, print_line, print_note, print_prose};

#[derive(clap::Subcommand)]
pub(crate) enum NodeCommand {
    /// Install Skep on another host over SSH, and add it to this cluster
    Add(add::NodeAddArgs),
    /// Move all tasks off a node, and wait until they have stopped there
    Drain(drain::NodeDrainArgs),
    /// Let one or more nodes run tasks again, after a drain or a pause
    Activate {
        /// Names or IDs of the nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Reboot nodes one at a time, while the applications keep running
    ///
    /// The leader takes each node out of DNS, hands over its duties, replaces its tasks on other nodes, reboots it, and
    /// waits until everything is healthy. It stops at the first failure. The command first shows what will be away.
    Reboot(reboot::NodeRebootArgs),
    /// List nodes in the cluster
    Ls(ListArgs),
    /// Display detailed information on one or more nodes
    Inspect {
        /// Names or IDs of the nodes, or self for this node
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Print the information in a human friendly format
        #[arg(long, conflicts_with = "format")]
        pretty: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// List tasks running on one or more nodes
    Ps {
        /// Names or IDs of the nodes [default: this node]
        nodes: Vec<String>,
        #[command(flatten)]
        tasks: TaskListArgs,
    },
    /// Update a node
    Update {
        /// Availability of the node: active, pause or drain
        #[arg(long)]
        availability: Option<String>,
        /// Role of the node: worker or manager
        #[arg(long)]
        role: Option<String>,
        /// Add or update a node label (repeatable)
        #[arg(long, value_name = "KEY=VALUE")]
        label_add: Vec<String>,
        /// Remove a node label if it exists (repeatable)
        #[arg(long, value_name = "KEY")]
        label_rm: Vec<String>,
        /// Whether this worker may get standby copies of volumes. Managers always may
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        standby_copies: Option<bool>,
        /// Address at which visitors reach the node, for DNS records; replaces the previous list, and '' lets the cluster
        /// choose (repeatable)
        #[arg(long, value_name = "ADDRESS")]
        public_address: Vec<String>,
        /// Name or ID of the node
        node: String,
    },
    /// Promote one or more nodes to manager in the cluster
    Promote {
        /// Names or IDs of the nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Demote one or more nodes from manager in the cluster
    Demote {
        /// Names or IDs of the nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Choose the host that acts as a node, after its disk was copied or restored
    ///
    /// The cluster refuses a second host with a node's key, and a host with a key that the node has replaced. 'skep why' shows
    /// their addresses. The chosen host gets the node's tasks, secrets and role, and a new key.
    Trust {
        /// Name or ID of the node
        node: String,
        /// IP address from which the host connects
        address: IpAddr,
    },
    /// Drain one or more nodes and remove them from the cluster
    ///
    /// Waits until the tasks of a node have stopped, and demotes it if it is a manager. A node that is down or has
    /// left is removed without waiting. Refuses to remove a node whose volumes have the data of services.
    #[command(visible_alias = "remove")]
    Rm(remove::NodeRemoveArgs),
}

/// The security hint that is printed after a manager is demoted.
const FORMER_MANAGER_HINT: &str = "hint: a former manager knows the cluster's CA key and join tokens. If you no longer trust \
                                   it, remove it and then run 'skep swarm ca --rotate' to replace them.";

pub(crate) async fn run(client: &Client, command: NodeCommand) -> anyhow::Result<()> {
    match command {
        NodeCommand::Add(args) => add::run(client, args).await,
        NodeCommand::Drain(args) => drain::run(client, args).await,
        NodeCommand::Activate { nodes } => activate(client, &nodes).await,
        NodeCommand::Reboot(args) => reboot::run(client, args).await,
        NodeCommand::Ls(args) => list(client, &args).await,
        NodeCommand::Inspect { nodes, pretty, format } if format.is_pretty(pretty) => {
            for node in nodes {
                crate::output::pretty::node(&client.get(&format!("/nodes/{}", resolve(client, &node).await?)).await?)
                    .print()?;
            }
            Ok(())
        }
        NodeCommand::Inspect { nodes, format, .. } => {
            let mut values = Vec::new();
            for node in nodes {
                values.push(client.get_unparsed(&format!("/nodes/{}", resolve(client, &node).await?)).await?);
            }
            format.print_all(&values)
        }
        NodeCommand::Ps { nodes, tasks } => {
            let nodes = if nodes.is_empty() { vec!["self".to_owned()] } else { nodes };
            for node in nodes {
                let mut filters = tasks.list.filters()?;
                filters.set("node", &[resolve(client, &node).await?]);
                print_tasks(client, &filters, &tasks).await?;
            }
            Ok(())
        }
        NodeCommand::Update { availability, role, label_add, label_rm, standby_copies, public_address, node } => {
            let parse = |text: &String| text.parse().with_context(|| format!("invalid public address {text:?}"));
            let addresses =
                public_address.iter().filter(|text| !text.is_empty()).map(parse).collect::<Result<_, _>>()?;
            let role = role.map(|role| parse_enum("role", &role)).transpose()?;
            let availability = availability.map(|availability| availability.parse()).transpose()?;
            update_spec(client, &node, |spec| {
                replace(&mut spec.availability, availability);
                role.into_iter().for_each(|role| assign_role(spec, role));
                spec.labels.extend(to_map(&label_add));
                spec.labels.retain(|key, _| !label_rm.contains(key));
            })
            .await?;
            if let Some(allowed) = standby_copies {
                let path = format!("/skep/v1/nodes/{}/standby-copies", escape(&node));
                client.update(&path, &StandbyNodeRequest { allowed }).await?;
            }
            if !public_address.is_empty() {
                let path = format!("/skep/v1/nodes/{}/public-addresses", resolve(client, &node).await?);
                client.update(&path, &PublicAddressesRequest { addresses }).await?;
                crate::commands::dns::warn_of_nodes_without_address(client).await?;
            }
            if role == Some(NodeRole::Worker) {
                print_note(FORMER_MANAGER_HINT);
            }
            print_line(&node)
        }
        NodeCommand::Promote { nodes } => set_role(client, nodes, NodeRole::Manager).await,
        NodeCommand::Demote { nodes } => set_role(client, nodes, NodeRole::Worker).await,
        NodeCommand::Trust { node, address } => trust(client, &node, address).await,
        NodeCommand::Rm(args) => remove::run(client, &args).await,
    }
}

async fn trust(client: &Client, node: &str, address: IpAddr) -> anyhow::Result<()> {
    let path = format!("/skep/v1/nodes/{}/trust", resolve(client, node).await?);
    client.update(&path, &TrustRequest { address }).await?;
    print_prose(&format!(
        "Only the host at {address} may act as node {node}. Any other host with its disk keeps its containers running \
         until you run 'skep swarm leave --force' there."
    ))
}

async fn activate(client: &Client, nodes: &[String]) -> anyhow::Result<()> {
    for node in nodes {
        update_spec(client, node, |spec| spec.availability = Availability::Active).await?;
        print_prose(&format!(
            "Activated {node}. Running tasks stay where they are: 'skep rebalance' moves some to it."
        ))?;
    }
    Ok(())
}

/// A table row of `skep node ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeRow<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    /// The node's ID, with a marker if the client is connected to this node.
    shown: String,
    hostname: &'a str,
    status: String,
    availability: String,
    manager_status: &'static str,
    engine_version: &'a str,
    #[serde(rename = "Self")]
    is_self: bool,
    problem: &'a str,
    #[serde(rename = "TLSStatus")]
    tls_status: &'static str,
}

impl<'a> NodeRow<'a> {
    /// Creates a row. `local` describes the node that the client is connected to.
    fn new(node: &'a Node, local: &Info) -> Self {
        let is_self = node.id == local.swarm.node_id;
        let tls = &node.description.tls_info;
        let tls_status = match &local.swarm.cluster {
            Some(cluster) if cluster.tls_info == *tls => "Ready",
            Some(_) if !tls.trust_root.is_empty() => "Needs Rotation",
            Some(_) | None => "Unknown",
        };
        let manager_status = match &node.manager_status {
            Some(status) if status.leader => "Leader",
            Some(_) if node.is_reachable_manager() => "Reachable",
            Some(_) => "Unreachable",
            None => "",
        };
        Self {
            id: &node.id,
            shown: format!("{}{}", node.id, if is_self { " *" } else { "" }),
            hostname: &node.description.hostname,
            status: capitalize(&node.status.state),
            availability: capitalize(node.spec.availability.as_str()),
            manager_status,
            engine_version: &node.description.engine.engine_version,
            is_self,
            problem: &node.status.message,
            tls_status,
        }
    }
}

async fn list(client: &Client, args: &ListArgs) -> anyhow::Result<()> {
    let nodes: Vec<Node> = client.get(&format!("/nodes?{}", args.query()?)).await?;
    let info: Info = client.get("/info").await?;
    let rows: Vec<_> = nodes.iter().map(|node| NodeRow::new(node, &info)).collect();
    let columns = [
        ("Shown", "ID"),
        ("Hostname", "HOSTNAME"),
        ("Status", "STATUS"),
        ("Availability", "AVAILABILITY"),
        ("ManagerStatus", "MANAGER STATUS"),
        ("EngineVersion", "ENGINE VERSION"),
        ("Problem", "PROBLEM"),
    ];
    let has_problem = rows.iter().any(|row| !row.problem.is_empty());
    args.print_sorted("Hostname", if has_problem { &columns } else { &columns[..6] }, &rows)
}

/// Replaces `self` by the ID of the node that the client is connected to.
async fn resolve(client: &Client, node: &str) -> anyhow::Result<String> {
    if node != "self" {
        return Ok(node.to_owned());
    }
    let info: Info = client.get("/info").await?;
    Ok(info.swarm.node_id)
}

async fn set_role(client: &Client, nodes: Vec<String>, role: NodeRole) -> anyhow::Result<()> {
    for node in nodes {
        update_spec(client, &node, |spec| assign_role(spec, role)).await?;
        let done = match role {
            NodeRole::Manager => "promoted to a manager in the swarm",
            NodeRole::Worker => "demoted in the swarm",
        };
        print_line(&format!("Node {node} {done}."))?;
    }
    if role == NodeRole::Worker {
        // A manager that has demoted itself no longer answers.
        let demotions = operations::running(client, OperationKind::Demotion).await.unwrap_or_default();
        for Operation { id, title, .. } in demotions {
            print_note(escape_controls(&format!("To wait for the {title}, run 'skep operation watch {id:.12}'.")));
        }
        print_note(FORMER_MANAGER_HINT);
    }
    Ok(())
}

/// Sets the role that the user asks for. A node that is already a worker then also stays one.
fn assign_role(spec: &mut NodeSpec, role: NodeRole) {
    spec.role = role;
    if role == NodeRole::Worker {
        spec.auto_promote = false;
    }
}

async fn update_spec(client: &Client, node: &str, change: impl FnOnce(&mut NodeSpec)) -> anyhow::Result<()> {
    let id = resolve(client, node).await?;
    let mut found: Node = client.get(&format!("/nodes/{id}")).await?;
    change(&mut found.spec);
    client
        .update(&format!("/nodes/{}/update?version={}&remove=AutoPromote", found.id, found.version.index), &found.spec)
        .await
}
