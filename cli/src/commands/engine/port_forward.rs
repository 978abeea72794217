//! `skep port-forward`

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Context as _;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use skep_api_types::Empty;
use tokio::net::{TcpListener, TcpStream};

use crate::client::{Client, escape};
use crate::commands::selection::ApplicationArg;
use crate::names::Names;
use crate::output::{print_error, print_line};

#[derive(clap::Args)]
pub(crate) struct PortForwardArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Local address to listen on
    #[arg(long, value_name = "IP", default_value_t = Ipv4Addr::LOCALHOST.into())]
    address: IpAddr,
    /// Name of a service, a replica such as db.2, or a container
    name: String,
    /// TCP ports to forward, such as 5432 or 15432:5432; with :5432, a free local port is chosen
    #[arg(required = true, value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    ports: Vec<(u16, u16)>,
}

/// Parses `[LOCAL:]PORT` into the local port and the container's port.
fn parse_ports(text: &str) -> Result<(u16, u16), &'static str> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { Some(0) } else { local.parse().ok() };
    local.zip(remote.parse().ok().filter(|&port| port != 0)).ok_or("expected a port such as 5432, or 15432:5432")
}

/// Forwards connections until the user interrupts the command.
pub(crate) async fn run(client: &Client, args: PortForwardArgs) -> anyhow::Result<()> {
    let names = args.application.resolver(client)?;
    let name = args.name.as_str();
    client.require_exists(&format!("/containers/{}/json", escape(&names.container(name).await?))).await?;
    let mut listeners = Vec::new();
    for &(local, remote) in &args.ports {
        let listener = TcpListener::bind((args.address, local)).await.with_context(|| {
            format!("cannot listen on port {local} (choose another local port with LOCAL:{remote})")
        })?;
        print_line(&format!("Forwarding {} to port {remote} of {name}", listener.local_addr()?))?;
        listeners.push((listener, remote));
    }
    let serving = listeners.iter().map(|(listener, port)| serve(client, &names, name, listener, *port));
    futures::future::try_join_all(serving).await.map(drop)
}

async fn serve(
    client: &Client,
    names: &Names<'_>,
    name: &str,
    listener: &TcpListener,
    port: u16,
) -> anyhow::Result<()> {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                connections.push(forward(client, names, name, accepted.context("cannot accept a connection")?.0, port));
            }
            Some(result) = connections.next() => result.unwrap_or_else(|error| print_error(&error)),
        }
    }
}

async fn forward(
    client: &Client,
    names: &Names<'_>,
    name: &str,
    mut local: TcpStream,
    port: u16,
) -> anyhow::Result<()> {
    // Resolve the name for each connection, because an update replaces the container.
    let path = format!("/skep/v1/containers/{}/connect?port={port}", escape(&names.container(name).await?));
    let mut remote = TokioIo::new(client.upgrade(&path, &Empty {}).await?);
    local.set_nodelay(true)?;
    // Ignore errors: either side may reset its connection.
    drop(tokio::io::copy_bidirectional(&mut local, &mut remote).await);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_port_is_optional() {
        for (text, want) in [("80", Some((80, 80))), ("81:80", Some((81, 80))), (":80", Some((0, 80))), ("80:", None)] {
            assert_eq!(parse_ports(text).ok(), want, "{text}");
        }
    }
}
