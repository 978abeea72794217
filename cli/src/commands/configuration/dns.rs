//! `skep dns …`

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde::Serialize;
use skep_api_types::dns::{ConnectRequest, Connected, DnsName, DnsNameState, DnsStatus};
use skep_model::SecretBytes;
use skep_model::dns::DnsProvider;
use skep_model::route::Route;
use skep_model::units::parse_duration;

use crate::client::{Client, escape};
use crate::confirmation::confirm;
use crate::local_files::read_text;
use crate::output::{OutputArg, escape_controls, print_line, print_prose, print_warning};
use crate::watcher::Watcher;

const DNS_PATH: &str = "/skep/v1/dns";
/// How long a command waits for the provider's answers before it shows the names as they are.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Subcommand)]
pub(crate) enum DnsCommand {
    /// Let the cluster create the records of its routes, and keep them pointing at working nodes
    ///
    /// The managers store the credential. The cluster only changes records that it has created or that you let it manage,
    /// and also obtains certificates through DNS, so that wildcards and private servers get them.
    Connect {
        /// Time for which resolvers may keep a record [default: 20s, or the provider's minimum]
        #[arg(long, value_name = "TIME", global = true)]
        ttl: Option<String>,
        #[command(subcommand)]
        provider: ProviderArgs,
    },
    /// List the domains of routes, with their addresses
    Ls {
        #[command(flatten)]
        format: OutputArg,
    },
    /// Let the cluster replace address records that it has not created
    Manage {
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        /// Host names of routes
        #[arg(required = true)]
        hosts: Vec<String>,
    },
    /// Delete the provider's credential; the records stay as they are
    Disconnect,
}

#[derive(clap::Subcommand)]
pub(crate) enum ProviderArgs {
    /// Use a name server that accepts dynamic updates, such as BIND, Knot or PowerDNS
    Rfc2136 {
        /// Address of the zone's primary server
        #[arg(long, value_name = "HOST[:PORT]")]
        server: String,
        /// Name of the TSIG key
        #[arg(long, value_name = "NAME")]
        key_name: String,
        /// Algorithm of the key: hmac-sha256, hmac-sha384 or hmac-sha512
        #[arg(long, default_value = "hmac-sha256")]
        algorithm: String,
        /// File with the key's secret in Base64, or - for standard input
        #[arg(long, value_name = "FILE")]
        secret_file: String,
    },
    /// Use Cloudflare (only tested against its documentation)
    Cloudflare(TokenArgs),
    /// Use Hetzner (only tested against its documentation)
    Hetzner(TokenArgs),
    /// Use any provider, through a script of your own
    Command {
        /// The script. The cluster stores it and runs it on the leader, so every manager needs its tools
        #[arg(long, value_name = "FILE")]
        script: String,
    },
}

#[derive(clap::Args)]
pub(crate) struct TokenArgs {
    /// File with an API token that may edit the zones, or - for standard input
    #[arg(long, value_name = "FILE")]
    token_file: String,
}

impl ProviderArgs {
    fn read(self) -> anyhow::Result<DnsProvider> {
        let line = |path: &str| read_text(path).map(|text| SecretBytes::new(text.trim().into()));
        Ok(match self {
            Self::Rfc2136 { server, key_name, algorithm, secret_file } => {
                DnsProvider::Rfc2136 { server, key_name, algorithm, secret: line(&secret_file)? }
            }
            Self::Cloudflare(args) => DnsProvider::Cloudflare { token: line(&args.token_file)? },
            Self::Hetzner(args) => DnsProvider::Hetzner { token: line(&args.token_file)? },
            Self::Command { script } => DnsProvider::Command { script: SecretBytes::new(read_text(&script)?.into()) },
        })
    }
}

pub(crate) async fn run(client: &Client, command: DnsCommand) -> anyhow::Result<()> {
    match command {
        DnsCommand::Connect { ttl, provider } => connect(client, provider.read()?, ttl.as_deref()).await,
        DnsCommand::Ls { format } => print_names(&client.get(DNS_PATH).await?, format),
        DnsCommand::Manage { yes, hosts } => manage(client, &hosts, yes).await,
        DnsCommand::Disconnect => {
            client.post(&format!("{DNS_PATH}/disconnect")).await?;
            print_prose("Disconnected. The records stay as they are, and no longer follow the nodes.")
        }
    }
}

async fn connect(client: &Client, provider: DnsProvider, ttl: Option<&str>) -> anyhow::Result<()> {
    let seconds = |text: &str| {
        let seconds = text.parse().ok().or_else(|| u32::try_from(parse_duration(text)?.as_secs()).ok());
        seconds.with_context(|| format!("invalid TTL {text:?}: use a time such as 30s"))
    };
    let request = ConnectRequest { provider, ttl_seconds: ttl.map(seconds).transpose()? };
    let Connected { zones } = client.post_json(&format!("{DNS_PATH}/connect"), &request).await?;
    let status = settle(client).await?;
    let zones = skep_model::list::shortened(zones.into_iter()).join(", ");
    let zones = if zones.is_empty() { zones } else { format!(", which has {zones}") };
    print_prose(&escape_controls(&format!("Connected to {}{zones}.", request.provider.describe())))?;
    print_prose(&format!(
        "Records have a TTL of {} s, and get the addresses of the nodes that work:",
        status.ttl_seconds
    ))?;
    for (node, addresses) in &status.node_addresses {
        let addresses =
            if addresses.is_empty() { "none: it has no public address".to_owned() } else { join(addresses) };
        print_line(&format!("  {}  {addresses}", escape_controls(node)))?;
    }
    if status.is_private {
        print_warning(
            "these addresses are private. If visitors reach the nodes through NAT, set their addresses with 'skep node \
             update --public-address ADDRESS NODE'",
        );
    }
    if status.names.is_empty() {
        return Ok(());
    }
    print_line("")?;
    print_result(&status)
}

async fn manage(client: &Client, hosts: &[String], is_confirmed: bool) -> anyhow::Result<()> {
    let status: DnsStatus = client.get(DNS_PATH).await?;
    let new: BTreeSet<IpAddr> = status.node_addresses.values().flatten().copied().collect();
    let is_named = |name: &&DnsName| hosts.iter().any(|host| Route::at(host).host == name.host);
    let foreign = status.names.iter().filter(is_named).filter(|name| name.state == DnsNameState::Foreign);
    let changes = foreign
        .filter(|name| !name.addresses.is_subset(&new))
        .map(|name| format!("{} leads to {} now, and will lead to {}.", name.host, join(&name.addresses), join(&new)));
    let changes: Vec<String> = changes.collect();
    confirm(is_confirmed || changes.is_empty(), &changes.join("\n"))?;
    for host in hosts {
        client.post(&format!("{DNS_PATH}/adopt/{}", escape(host))).await?;
    }
    print_result(&settle(client).await?)
}

/// Names the nodes that stay out of the records, because others have a public address and they have none.
pub(crate) async fn warn_of_nodes_without_address(client: &Client) -> anyhow::Result<()> {
    let status: DnsStatus = client.get(DNS_PATH).await?;
    let left_out = status.node_addresses.iter().filter(|(_, addresses)| addresses.is_empty());
    let names = skep_model::list::shortened(left_out.map(|(node, _)| escape_controls(node))).join(", ");
    if !names.is_empty() {
        print_warning(format!("DNS records leave out these nodes until they have a public address, too: {names}"));
    }
    Ok(())
}

/// The time that the leader needs to notice a change.
const PLAN_DELAY: Duration = Duration::from_millis(200);

/// Waits until the provider has answered for each name.
async fn settle(client: &Client) -> anyhow::Result<DnsStatus> {
    let start = Instant::now();
    Watcher::new("skep dns ls")
        .run(async |_| {
            let status: DnsStatus = client.get(DNS_PATH).await?;
            let is_pending =
                status.names.iter().any(|name| name.state == DnsNameState::Pending && name.problem.is_empty());
            Ok((start.elapsed() > if is_pending { SETTLE_TIMEOUT } else { PLAN_DELAY }).then_some(status))
        })
        .await
}

/// Prints the names after a change, and fails if the provider has refused one.
fn print_result(status: &DnsStatus) -> anyhow::Result<()> {
    print_names(status, OutputArg::default())?;
    let has_failed = status.names.iter().any(|name| !name.problem.is_empty());
    anyhow::ensure!(!has_failed, "the provider has not accepted all records: the cluster keeps trying");
    Ok(())
}

/// A table row of `skep dns ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NameRow {
    name: String,
    state: DnsNameState,
    addresses: String,
    note: String,
}

fn print_names(status: &DnsStatus, format: OutputArg) -> anyhow::Result<()> {
    let row = |name: &DnsName| {
        let note = match name.state {
            _ if !name.problem.is_empty() => name.problem.clone(),
            DnsNameState::Manual | DnsNameState::Pending | DnsNameState::Managed => String::new(),
            DnsNameState::Unused => "deleted a day after its last route".to_owned(),
            DnsNameState::Foreign => "not created by Skep".to_owned(),
            DnsNameState::Alias => format!("follows {}", name.alias_of),
            DnsNameState::NoZone => "not at this provider".to_owned(),
        };
        NameRow {
            name: name.host.clone(),
            state: name.state,
            addresses: join(&name.addresses),
            note: escape_controls(&note),
        }
    };
    let is_table = format.is_for_people();
    let columns = [("Name", "NAME"), ("State", "RECORDS"), ("Addresses", "ADDRESSES"), ("Note", "NOTE")];
    format.print_list(&columns, &status.names, row)?;

    let foreign = status.names.iter().filter(|name| name.state == DnsNameState::Foreign);
    let foreign: Vec<String> = foreign.map(|name| name.host.replace('*', "\\*")).collect();
    if is_table && status.provider.is_none() {
        print_prose("\nNo provider is connected, so the records do not follow the nodes. See 'skep dns connect'.")?;
    } else if is_table && !foreign.is_empty() {
        let hosts = foreign.join(" ");
        print_prose(&format!(
            "\nForeign records do not follow the nodes. To change that, run 'skep dns manage {hosts}'."
        ))?;
    }
    Ok(())
}

fn join(addresses: &BTreeSet<IpAddr>) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
