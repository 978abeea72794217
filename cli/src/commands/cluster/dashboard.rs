//! `skep dashboard`: brings a browser to the dashboard, or gives the dashboard a route.

mod browser;

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use futures::future::select_all;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use skep_api_types::route::DashboardRouteBody;
use skep_api_types::team::{Credential, LinkRequest};
use skep_model::route::DASHBOARD_PORT;
use tokio::net::{TcpListener, TcpStream};

use crate::client::{CONNECTION_PATH, Client, escape};
use crate::endpoint::from_environment;
use crate::output::{print_line, print_prose, print_warning};

const ROUTE_PATH: &str = "/skep/v1/routes/dashboard";

#[derive(clap::Args)]
pub(crate) struct DashboardArgs {
    /// Local port to listen on [default: a free one]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Only print the link, and do not open a browser
    #[arg(long)]
    no_open: bool,
    /// Serve the dashboard, and the API for users with a token, under this domain from now on. Also takes
    /// options, as in host=HOST,allow=CIDR
    #[arg(long, value_name = "HOST", conflicts_with = "port")]
    route: Option<String>,
    /// Remove the route of the dashboard
    #[arg(long, conflicts_with_all = ["port", "route"])]
    no_route: bool,
}

pub(crate) async fn run(client: &Client, args: DashboardArgs) -> anyhow::Result<()> {
    ensure!(!client.has_node(), "this command cannot be used with --node: the dashboard shows all nodes");
    if args.no_route {
        client.delete(ROUTE_PATH).await?;
        return print_line("The dashboard has no route now.");
    }
    if let Some(text) = args.route {
        let options = if text.contains('=') { text } else { format!("host={text}") };
        let route = crate::commands::service::routes::parse(&format!("{options},port={DASHBOARD_PORT}"))?;
        client.put(ROUTE_PATH, &DashboardRouteBody { route: route.clone() }).await?;
        crate::commands::up::await_certificates(client, |found| found.host == route.host).await?;
        let scheme = if route.http_only { "http" } else { "https" };
        let link = offer_link(client, scheme, &route.host).await?;
        print_line("Others log in with the token from 'skep user add'.")?;
        if !args.no_open {
            browser::open(link).await;
        }
        return Ok(());
    }
    let listeners = listen(args.port).await.with_context(|| format!("cannot listen on port {}", args.port))?;
    // Browsers send a cookie to all ports of its host, so the host is a name that no other local server has.
    let name = RandomState::new().hash_one(());
    let host = format!("skep-{name:016x}.localhost:{}", listeners[0].local_addr()?.port());
    let link = offer_link(client, "http", &host).await?;
    if !args.no_open {
        tokio::spawn(browser::open(link));
    }
    if from_environment(&["SSH_CONNECTION"]).is_some() {
        print_prose("Only this host can open it. On your own computer, run 'skep -H ssh://USER@HOST dashboard'.")?;
    }
    print_line("Press Ctrl-C to close the dashboard.")?;
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            (accepted, ..) = select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))) => {
                connections.push(forward(client, &host, accepted.context("cannot accept a connection")?.0));
            }
            Some(result) = connections.next() => result.unwrap_or_else(|error| print_warning(format!("{error:#}"))),
        }
    }
}

/// Listens on both loopback addresses. A browser tries both, so another program must not get one of them.
async fn listen(port: u16) -> io::Result<Vec<TcpListener>> {
    let v4 = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    match TcpListener::bind((Ipv6Addr::LOCALHOST, v4.local_addr()?.port())).await {
        Ok(v6) => Ok(vec![v4, v6]),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
        // This computer has no IPv6.
        Err(_) => Ok(vec![v4]),
    }
}

async fn forward(client: &Client, host: &str, mut browser: TcpStream) -> anyhow::Result<()> {
    let mut remote =
        TokioIo::new(client.upgrade_without_body(&format!("{CONNECTION_PATH}?dashboard={}", escape(host))).await?);
    browser.set_nodelay(true)?;
    // Ignore errors: either side may reset its connection.
    drop(tokio::io::copy_bidirectional(&mut browser, &mut remote).await);
    Ok(())
}

async fn offer_link(client: &Client, scheme: &str, host: &str) -> anyhow::Result<String> {
    let Credential { token } =
        client.post_json("/skep/v1/dashboard/links", &LinkRequest { host: host.to_owned() }).await?;
    let link = format!("{scheme}://{host}/login#{}", escape(&token));
    print_prose(&format!("This link opens the dashboard. It works once, within five minutes:\n\n    {link}\n"))?;
    Ok(link)
}
