//! `skep network …`

use std::collections::BTreeMap;

use serde::Serialize;
use skep_api_types::container::{EndpointIpamConfig, EndpointSettings};
use skep_api_types::monitoring::Finding;
use skep_api_types::network::{
    ConfigReference, ConnectRequest, CreateResponse, DisconnectRequest, Ipam, IpamConfig, Network, NetworkCreate,
};

use crate::client::{Client, escape, is_not_found};
use crate::commands::prune::{self, PruneArgs};
use crate::commands::values::to_map;
use crate::names::Names;
use crate::output::{CollectedErrors, FormatArg, ListArgs, OutputArg, print_line, short_id};

#[derive(clap::Subcommand)]
pub(crate) enum NetworkCommand {
    /// Create a network
    Create(NetworkCreateArgs),
    /// List networks
    Ls {
        /// Do not truncate the output
        #[arg(long)]
        no_trunc: bool,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Display detailed information on one or more networks
    Inspect {
        /// Names or IDs of the networks
        #[arg(required = true)]
        networks: Vec<String>,
        /// Verbose output for diagnostics, with services and their tasks
        #[arg(short, long)]
        verbose: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Remove one or more networks
    Rm {
        /// Do not report an error if a network does not exist
        #[arg(short, long)]
        force: bool,
        /// Names or IDs of the networks
        #[arg(required = true)]
        networks: Vec<String>,
    },
    /// Connect a container to a network
    Connect {
        /// Add a network-scoped alias for the container (repeatable)
        #[arg(long = "alias", value_name = "NAME")]
        aliases: Vec<String>,
        /// IPv4 address of the container, such as 172.30.100.104
        #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
        ip: String,
        /// IPv6 address of the container, such as 2001:db8::33
        #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
        ip6: String,
        /// Add an additional link-local address of 169.254.0.0/16 for the container (repeatable)
        #[arg(long = "link-local-ip", value_name = "ADDRESS")]
        link_local: Vec<String>,
        /// Add a link to another container (repeatable)
        #[arg(long = "link", value_name = "CONTAINER[:ALIAS]")]
        links: Vec<String>,
        /// Driver option for the network (repeatable)
        #[arg(long = "driver-opt", value_name = "NAME=VALUE")]
        driver_options: Vec<String>,
        /// Priority for the default gateway; the network with the highest value provides it
        /// [default: 0]
        #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, allow_hyphen_values = true)]
        gw_priority: i64,
        /// Name or ID of the network
        network: String,
        /// Name or ID of the container
        container: String,
    },
    /// Disconnect a container from a network
    Disconnect {
        /// Do not report an error if the container does not exist
        #[arg(short, long)]
        force: bool,
        /// Name or ID of the network
        network: String,
        /// Name or ID of the container
        container: String,
    },
    /// Check the networks of this node for problems
    Diagnose {
        #[command(flatten)]
        format: OutputArg,
        /// Only check this network or service
        name: Option<String>,
    },
    /// Remove all unused networks
    Prune(PruneArgs),
}

#[derive(clap::Args)]
pub(crate) struct NetworkCreateArgs {
    /// Driver to manage the network: bridge (one host), overlay (whole cluster) or macvlan (the host's LAN) [default: bridge]
    #[arg(short, long)]
    driver: Option<String>,
    /// Subnet in CIDR format, such as 10.5.0.0/24; one IPv4 and one IPv6 subnet are possible
    /// (repeatable) [default: from the address pools]
    #[arg(long = "subnet", value_name = "CIDR")]
    subnets: Vec<String>,
    /// Gateway for a subnet (repeatable)
    #[arg(long = "gateway", value_name = "IP")]
    gateways: Vec<String>,
    /// Allocate container IP addresses from a sub-range of the subnet
    #[arg(long, value_name = "CIDR")]
    ip_range: Option<String>,
    /// Reserve an address that is used by a device outside the cluster (repeatable)
    #[arg(long = "aux-address", value_name = "NAME=IP")]
    aux_addresses: Vec<String>,
    /// Set a driver specific option, such as encrypted=false or com.docker.network.driver.mtu=1400
    /// (repeatable)
    #[arg(short, long = "opt", value_name = "NAME[=VALUE]")]
    options: Vec<String>,
    /// Set metadata on the network (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Enable manual container attachment
    #[arg(long)]
    attachable: bool,
    /// Restrict external access to the network
    #[arg(long)]
    internal: bool,
    /// Create the cluster's routing-mesh network, which receives traffic to published ports
    #[arg(long)]
    ingress: bool,
    /// Enable IPv6 address assignment, from a random subnet if none is given
    #[arg(long)]
    ipv6: bool,
    /// Enable IPv4 address assignment [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    ipv4: Option<bool>,
    /// IP address management driver; only default is supported
    #[arg(long, value_name = "DRIVER", default_value = "", hide_default_value = true)]
    ipam_driver: String,
    /// Set an IPAM driver specific option (repeatable)
    #[arg(long = "ipam-opt", value_name = "NAME=VALUE")]
    ipam_options: Vec<String>,
    /// Scope of the network: swarm or local [default: depends on the driver]
    #[arg(long, default_value = "", hide_default_value = true)]
    scope: String,
    /// Create a configuration only network (not supported)
    #[arg(long)]
    config_only: bool,
    /// Network to copy the configuration from (not supported)
    #[arg(long, value_name = "NETWORK")]
    config_from: Option<String>,
    /// Name of the network
    name: String,
}

pub(crate) async fn run(client: &Client, command: NetworkCommand) -> anyhow::Result<()> {
    match command {
        NetworkCommand::Create(args) => {
            let created: CreateResponse = client.post_json("/networks/create", &args.request()?).await?;
            print_line(&created.id)
        }
        NetworkCommand::Ls { no_trunc, list: args } => list(client, &args, no_trunc).await,
        NetworkCommand::Inspect { networks, verbose, format } => {
            let mut values = Vec::new();
            for network in networks {
                values.push(client.get_unparsed(&format!("/networks/{}?verbose={verbose}", escape(&network))).await?);
            }
            format.print_all(&values)
        }
        NetworkCommand::Rm { force, networks } => {
            let mut failures = CollectedErrors::default();
            for network in networks {
                match client.delete(&format!("/networks/{}", escape(&network))).await {
                    Err(error) if force && is_not_found(&error) => {}
                    removed => {
                        if failures.record(removed).is_some() {
                            print_line(&network)?;
                        }
                    }
                }
            }
            failures.finish()
        }
        NetworkCommand::Connect {
            aliases,
            ip,
            ip6,
            link_local,
            links,
            driver_options,
            gw_priority,
            network,
            container,
        } => {
            let addresses = EndpointIpamConfig { ipv4_address: ip, ipv6_address: ip6, link_local_ips: link_local };
            let endpoint_config = EndpointSettings {
                aliases,
                ipam_config: Some(addresses),
                links,
                driver_opts: to_map(&driver_options),
                gw_priority,
                ..EndpointSettings::default()
            };
            let (client, container) = Names::new(client).locate(&container).await?;
            let request = ConnectRequest { container, endpoint_config };
            client.update(&format!("/networks/{}/connect", escape(&network)), &request).await
        }
        NetworkCommand::Disconnect { force, network, container } => {
            // With --force, the container need not exist.
            let (client, container) = match Names::new(client).locate(&container).await {
                Err(_) if force => (client.clone(), container),
                resolved => resolved?,
            };
            let request = DisconnectRequest { container, force };
            client.update(&format!("/networks/{}/disconnect", escape(&network)), &request).await
        }
        NetworkCommand::Diagnose { format, name } => diagnose(client, &name.unwrap_or_default(), &format).await,
        NetworkCommand::Prune(args) => prune::run(client, prune::PruneKind::Networks, &args).await,
    }
}

/// Prints the result of each check. Fails if there is a problem.
async fn diagnose(client: &Client, name: &str, format: &OutputArg) -> anyhow::Result<()> {
    let findings: Vec<Finding> = client.get(&format!("/skep/v1/networks/diagnose?name={}", escape(name))).await?;
    for finding @ Finding { subject, problem } in &findings {
        match problem {
            _ if !format.is_for_people() => format.print(finding)?,
            None => print_line(&format!("ok       {subject}"))?,
            Some(problem) => print_line(&format!("problem  {subject}: {problem}"))?,
        }
    }
    let problems = findings.iter().filter(|finding| finding.problem.is_some()).count();
    anyhow::ensure!(problems == 0, "problems found: {problems}");
    Ok(())
}

impl NetworkCreateArgs {
    fn request(&self) -> anyhow::Result<NetworkCreate> {
        for text in &self.aux_addresses {
            anyhow::ensure!(text.contains('='), "invalid aux-address {text:?}: expected NAME=IP");
        }
        let (subnets_v6, mut subnets): (Vec<String>, Vec<String>) =
            self.subnets.iter().cloned().partition(|text| text.contains(':'));
        let (gateways_v6, mut gateways): (Vec<String>, Vec<String>) =
            self.gateways.iter().cloned().partition(|text| text.contains(':'));
        let first = IpamConfig {
            subnet: subnets.pop().unwrap_or_default(),
            gateway: gateways.pop().unwrap_or_default(),
            ip_range: self.ip_range.clone().unwrap_or_default(),
            auxiliary_addresses: to_map(&self.aux_addresses),
            ..IpamConfig::default()
        };
        anyhow::ensure!(
            subnets.is_empty() && gateways.is_empty(),
            "only one IPv4 subnet and one IPv4 gateway are supported"
        );
        let gateways = gateways_v6.into_iter().chain(std::iter::repeat(String::new()));
        let others = subnets_v6.into_iter().zip(gateways).map(|(subnet, gateway)| IpamConfig {
            subnet,
            gateway,
            ..IpamConfig::default()
        });
        // The routing mesh needs an overlay network.
        let driver = self.driver.as_deref().unwrap_or(if self.ingress { "overlay" } else { "bridge" });
        Ok(NetworkCreate {
            name: self.name.clone(),
            driver: driver.to_owned(),
            scope: self.scope.clone(),
            internal: self.internal,
            attachable: self.attachable,
            ingress: self.ingress,
            config_only: self.config_only,
            config_from: self.config_from.clone().map(|network| ConfigReference { network }),
            ipam: Ipam {
                driver: self.ipam_driver.clone(),
                options: to_map(&self.ipam_options),
                config: std::iter::once(first).chain(others).collect(),
            },
            enable_ipv4: self.ipv4,
            enable_ipv6: Some(self.ipv6),
            options: to_map(&self.options),
            labels: to_map(&self.labels),
        })
    }
}

/// A table row of `skep network ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkRow<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    driver: &'a str,
    scope: &'a str,
    subnet: &'a str,
    #[serde(rename = "IPv4")]
    ipv4: String,
    #[serde(rename = "IPv6")]
    ipv6: String,
    internal: String,
    labels: &'a BTreeMap<String, String>,
    created_at: i64,
}

async fn list(client: &Client, args: &ListArgs, no_trunc: bool) -> anyhow::Result<()> {
    let networks: Vec<Network> = client.get(&format!("/networks?{}", args.query()?)).await?;
    let rows = networks.iter().map(|network| NetworkRow {
        id: if no_trunc { network.id.clone() } else { short_id(&network.id) },
        name: &network.name,
        driver: &network.driver,
        scope: &network.scope,
        subnet: network.ipam.config.first().map_or("", |config| &config.subnet),
        ipv4: network.enable_ipv4.to_string(),
        ipv6: network.enable_ipv6.to_string(),
        internal: network.internal.to_string(),
        labels: &network.labels,
        created_at: network.created.as_nanos() / 1_000_000_000,
    });
    let rows: Vec<_> = rows.collect();
    let columns = [("ID", "ID"), ("Name", "NAME"), ("Driver", "DRIVER"), ("Scope", "SCOPE"), ("Subnet", "SUBNET")];
    args.print_sorted("Name", &columns, &rows)
}
