//! `skep init` and `skep join`: short forms of `skep swarm init` and `skep swarm join`.

mod server;

use std::io::{BufRead as _, Read as _};

use skep_api_types::swarm::{InitRequest, JoinRequest};
use skep_api_types::system::{Info, SwarmInfo};
use skep_model::node_ports::NodePorts;

use crate::client::Client;
use crate::operations::print_escaped;
use crate::output::{print_line, print_prose};

/// Maximum length of a join token on standard input.
const TOKEN_LEN_MAX: u64 = 1024;

#[derive(clap::Args)]
pub(crate) struct InitArgs {
    /// Address at which other nodes reach the host: IP[:PORT] or INTERFACE[:PORT] [default: a
    /// private address, if there is one]
    #[arg(long, value_name = "ADDR")]
    advertise_addr: Option<String>,
    #[command(flatten)]
    server: server::ServerArgs,
}

#[derive(clap::Args)]
pub(crate) struct JoinArgs {
    /// Address at which other nodes reach this host: IP[:PORT] or INTERFACE[:PORT] [default: the
    /// local address used to connect to the manager]
    #[arg(long, value_name = "ADDR")]
    advertise_addr: Option<String>,
    /// Join token from 'skep swarm join-token worker', or - to read it from standard input
    token: String,
    /// Address of a manager
    #[arg(value_name = "HOST[:PORT]")]
    manager: String,
}

pub(crate) async fn init(client: &Client, args: InitArgs) -> anyhow::Result<()> {
    let server = server::set_up(&args.server).await?;
    let (client, host) = server.as_ref().map_or((client, "This host"), |server| (&server.client, &server.host));
    let selection = server.as_ref().map(server::Server::selection).unwrap_or_default();
    let before: Info = client.get("/info").await?;
    if before.swarm.local_node_state == "active" {
        return print_prose(&format!("{host} is already in a cluster: see 'skep status'.{selection}"));
    }
    create_cluster(client, args.advertise_addr.unwrap_or_default()).await?;
    let SwarmInfo { node_addr, has_alternate_ports, .. } = client.get::<Info>("/info").await?.swarm;
    let address = match node_addr.parse().ok().filter(|_| has_alternate_ports) {
        Some(ip) => std::net::SocketAddr::new(ip, NodePorts::ALTERNATE.control).to_string(),
        None => node_addr,
    };
    print_prose(&format!(
        "{host} is now a cluster of one. Other hosts reach it at {address}.{selection}\n\nNext, you can:\n  \
         deploy an application   skep up                (in a directory with a compose.yaml)\n  \
         add a host              skep node add root@HOST"
    ))
}

/// Makes the daemon's host the first node of a new cluster.
async fn create_cluster(client: &Client, advertise_addr: String) -> anyhow::Result<()> {
    client.update("/swarm/init", &InitRequest { advertise_addr, ..InitRequest::default() }).await?;
    explain_ports(&client.get("/info").await?)
}

/// Creates a cluster if the daemon's node is not in one.
pub(crate) async fn ensure_cluster(client: &Client) -> anyhow::Result<()> {
    if client.get::<Info>("/info").await?.swarm.local_node_state == "inactive" {
        create_cluster(client, String::new()).await?;
        print_prose("This host is now a cluster of one. Add others with 'skep node add'.")?;
    }
    Ok(())
}

/// Says which ports a new node has, if they are not the usual ones.
pub(crate) fn explain_ports(info: &Info) -> anyhow::Result<()> {
    if !info.swarm.has_alternate_ports {
        return Ok(());
    }
    let (host, ports) = (&info.name, NodePorts::ALTERNATE);
    print_escaped(&format!(
        "Docker's swarm has the usual ports on {host}, so Skep uses {ports}. Open these between the nodes."
    ))
}

pub(crate) async fn join(client: &Client, args: JoinArgs) -> anyhow::Result<()> {
    let mut token = args.token;
    if token == "-" {
        token.clear();
        std::io::stdin().lock().take(TOKEN_LEN_MAX).read_line(&mut token)?;
    }
    let request = JoinRequest {
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        join_token: token.trim().to_owned(),
        remote_addrs: vec![args.manager],
        ..JoinRequest::default()
    };
    client.update("/swarm/join", &request).await?;
    print_line("This host has joined the cluster.")?;
    explain_ports(&client.get("/info").await?)
}
