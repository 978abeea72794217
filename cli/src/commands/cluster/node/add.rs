//! `skep node add`: installs Skep on another host and makes it a node of this cluster.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use skep_api_types::node::Node;
use skep_api_types::swarm::InitRequest;
use skep_api_types::system::Info;
use skep_model::NodeRole;
use skep_model::node_ports::NodePorts;

use super::roles;
use crate::client::Client;
use crate::confirmation::confirm;
use crate::install::{self, BinaryArgs, reported_id};
use crate::output::{print_line, print_warning};
use crate::remote::{RootShell, line_as_input};
use crate::watcher::Watcher;

const TOKEN_LIFETIME: Duration = Duration::from_secs(10 * 60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const READY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct NodeAddArgs {
    /// Make the new node a manager
    #[arg(long, conflicts_with = "worker")]
    manager: bool,
    /// Never make the new node a manager automatically [default: promote it when that helps to keep
    /// 1, 3 or 5 managers]
    #[arg(long)]
    worker: bool,
    /// SSH port [default: as in your SSH configuration, or 22]
    #[arg(long)]
    port: Option<u16>,
    #[command(flatten)]
    binary: BinaryArgs,
    /// Address at which other nodes reach the host: IP[:PORT] or INTERFACE[:PORT] [default: detected]
    #[arg(long, value_name = "ADDR")]
    advertise_addr: Option<String>,
    /// Do not ask before a cluster of one moves to the address that the host can reach
    #[arg(short, long)]
    yes: bool,
    /// Host to add, in the format that ssh accepts
    #[arg(value_name = "[USER@]HOST")]
    host: String,
}

/// Adds a host to the cluster. All steps are idempotent, so the command can be rerun after a
/// failure.
pub(super) async fn run(client: &Client, args: NodeAddArgs) -> anyhow::Result<()> {
    let local: Info = client.get("/info").await?;
    ensure!(local.swarm.control_available, "this host is not a manager of a cluster: run 'skep init' first");
    let host = &args.host;
    let shell = RootShell::connect(host, args.port)?;
    let before: Vec<Node> = client.get("/nodes").await?;
    let member = reported_id(&shell)?;
    ensure!(
        member.as_ref().is_none_or(|id| before.iter().any(|node| node.id == *id)),
        "{host} is a node of another cluster: first remove it there, or run 'skep swarm leave --force' on it"
    );
    install::prepare(&shell, host, &args.binary)?
        .install()
        .with_context(|| format!("cannot install Skep on {host}"))?;
    let id = match &member {
        Some(id) => id.clone(),
        None => {
            let before: Vec<Node> = client.get("/nodes").await?;
            join(client, &shell, &local, &args).await?;
            let after: Vec<Node> = client.get("/nodes").await?;
            joined_id(&before, &after, reported_id(&shell)?).with_context(|| format!("cannot add {host}"))?
        }
    };
    // A host that claims to be a member already may name any node, so that node gains nothing.
    if member.is_none() || args.worker {
        roles::set_auto_promotion(client, &id, !args.worker).await?;
    }
    let node = wait_until_ready(client, &id).await?;
    let name = &node.description.hostname;
    print_line(&format!("{name} is ready."))?;
    if let Ok(info) = client.get(&format!("/skep/v1/nodes/{id}/proxy/info")).await {
        crate::commands::init::explain_ports(&info)?;
    }
    if !node.status.message.is_empty() {
        print_line(&format!("Problem on {name}: {}", node.status.message))?;
    }
    // The node has joined, so a check that cannot run does not fail the command.
    for finding in crate::commands::check::node_ports(client).await.unwrap_or_default() {
        if let Some(problem) = finding.problem {
            print_warning(crate::output::escape_controls(&format!("{}: {problem}", finding.subject)));
        }
    }
    if args.manager {
        ensure!(
            member.is_none() || node.is_manager(),
            "{host} claims to be the worker {name} already, which cannot be verified: if that is right, run 'skep \
             node promote {id}'"
        );
        roles::set(client, &node, NodeRole::Manager).await?;
    } else if !args.worker {
        roles::balance(client).await?;
    } else if node.is_manager() {
        print_warning(format!("{name} is still a manager: 'skep node demote {name}' makes it a worker"));
    }
    Ok(())
}

/// Returns the ID of the node that a join has added. `before` and `after` are the cluster's nodes.
/// The ID that the host has `reported` only counts if it is that of a new node.
fn joined_id(before: &[Node], after: &[Node], reported: Option<String>) -> anyhow::Result<String> {
    let id = reported.context("the host did not join the cluster")?;
    let is_in = |nodes: &[Node]| nodes.iter().any(|node| node.id == id);
    ensure!(
        is_in(after) && !is_in(before),
        "the host reports the ID {id:?}, but no such node has just joined. No role was changed. The host has a \
         token for one worker, which works for ten minutes: if you do not trust it, check 'skep node ls' after that"
    );
    Ok(id)
}

async fn join(client: &Client, shell: &RootShell, local: &Info, args: &NodeAddArgs) -> anyhow::Result<()> {
    let manager: Node = client.get(&format!("/nodes/{}", local.swarm.node_id)).await?;
    let advertised = manager.manager_status.unwrap_or_default().addr.parse()?;
    let manager = choose_address(client, shell, advertised, args.yes).await?.to_string();
    let token = crate::commands::swarm::temporary_token(client, "worker", Some(TOKEN_LIFETIME), true).await?;
    // Other users of the host can see command lines, so the token is sent as standard input.
    let input = line_as_input(&token)?;
    let mut script = format!("skep join - {}", shlex::try_quote(&manager)?);
    if let Some(addr) = &args.advertise_addr {
        script = format!("{script} --advertise-addr {}", shlex::try_quote(addr)?);
    }
    shell.run(&script, Some(input)).map(drop).with_context(|| {
        format!("the host cannot join the cluster: check that it can reach the manager at {manager} (TCP)")
    })
}

/// Returns the address at which the new host reaches this manager. If that is not the `advertised` one, a cluster of one
/// moves there if the user agrees: when it was created, nothing showed which address other hosts would reach.
async fn choose_address(
    client: &Client,
    shell: &RootShell,
    advertised: SocketAddr,
    is_confirmed: bool,
) -> anyhow::Result<SocketAddr> {
    let others: Vec<std::net::IpAddr> = client.get("/skep/v1/checks/addresses").await?;
    let mut candidates = vec![advertised];
    candidates
        .extend(others.iter().filter(|&&ip| ip != advertised.ip()).map(|&ip| SocketAddr::new(ip, advertised.port())));
    let list = Vec::from_iter(candidates.iter().map(ToString::to_string));
    let script = format!("skep first-reachable {}", shlex::try_join(list.iter().map(String::as_str))?);
    let answer = shell.run(&script, None)?;
    let reachable = candidates.into_iter().find(|candidate| candidate.to_string() == answer.trim()).with_context(|| {
        format!(
            "the host cannot reach this manager at {}: open {} between the nodes, in your provider's firewall and in that of each host",
            list.join(" or "),
            NodePorts::with_control(advertised.port())
        )
    })?;
    if reachable == advertised {
        return Ok(advertised);
    }

    let finding = format!("reaches this manager at {reachable}, but not at {advertised}");
    let is_alone = async || anyhow::Ok(client.get::<Vec<Node>>("/nodes").await?.len() == 1);
    ensure!(
        is_alone().await?,
        "the host {finding}, which the other nodes use: connect the host to their network, or open its firewall"
    );
    let address = reachable.ip();
    confirm(
        is_confirmed,
        &format!("The host {finding}. Skep can use {address} instead; traffic between nodes is encrypted."),
    )?;
    ensure!(is_alone().await?, "another node has joined in the meantime: try again");

    let request =
        InitRequest { advertise_addr: reachable.to_string(), force_new_cluster: true, ..InitRequest::default() };
    client.update("/swarm/init", &request).await?;
    print_line(&format!("Skep now uses {address}."))?;
    Ok(reachable)
}

/// Runs on the new host. Prints nothing if no address accepts a connection.
pub(crate) async fn print_first_reachable(addresses: &[SocketAddr]) -> anyhow::Result<()> {
    let connect = |address| tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address));
    let mut attempts = futures::stream::FuturesOrdered::from_iter(addresses.iter().map(connect));
    for address in addresses {
        if let Some(Ok(Ok(_))) = attempts.next().await {
            return print_line(&address.to_string());
        }
    }
    Ok(())
}

async fn wait_until_ready(client: &Client, id: &str) -> anyhow::Result<Node> {
    let start = std::time::Instant::now();
    Watcher::new("skep node ls")
        .run(async |_| {
            let node: Node = client.get(&format!("/nodes/{id}")).await?;
            if node.is_ready() {
                return Ok(Some(node));
            }
            ensure!(
                start.elapsed() < READY_TIMEOUT,
                "node {} has joined the cluster, but its state is {}: check its log with 'journalctl -u skep'",
                node.description.hostname,
                node.status.state
            );
            Ok(None)
        })
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_cannot_claim_to_be_another_node() {
        let nodes = ["old", "new"].map(|id| Node { id: id.into(), ..Node::default() });
        let joined = |id: &str| joined_id(&nodes[..1], &nodes, Some(id.to_owned())).ok();
        assert_eq!(joined("new").as_deref(), Some("new"));
        assert_eq!(["old", "ne", "self", "new/../old"].map(joined), [None, None, None, None]);
    }
}
