//! Applies the current networks and published ports to nftables, to other firewalls on the host,
//! and to the userland proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use skep_errors::with_causes;
use skep_host_net::conntrack::UdpForwards;
use skep_host_net::host_link::MESH_DEVICE;
use skep_host_net::nfnetlink::{Batch, commit};
use skep_host_net::nftables::{Family, Table};
use skep_host_net::{firewall, has_ipv6, web_ports};
use skep_ip::Protocol;

use crate::lease::AddressLease;
use crate::ruleset::{published, published_v6, ruleset, ruleset_v6};
use crate::{LocalNetwork, LocalNetworks, forwarder};

/// The rules that the daemon last wrote to the kernel. The default value means that they are unknown.
#[derive(Debug, Default)]
pub(super) struct WrittenRules {
    udp_forwards: UdpForwards,
    /// The tables that keep containers away from the cluster's ports.
    pub(super) cluster_tables: Option<Vec<Table>>,
}

impl LocalNetworks {
    pub(super) async fn write_rules(&self) -> io::Result<()> {
        self.write_rules_after(Batch::default()).await
    }

    /// Replaces all firewall rules, in the same transaction as the changes in `batch`.
    pub(super) async fn write_rules_after(&self, mut batch: Batch) -> io::Result<()> {
        let mut written = self.rules.lock().await;
        self.write_cluster_tables(&mut written).await?;
        let mut networks = self.all().clone();
        let leases = self.leases().clone();
        // Traffic of `macvlan` networks does not pass the host's firewall.
        networks.retain(|_, network| network.parent.is_none());
        for table in [Some(ruleset(&networks, &leases)), ruleset_v6(&networks, &leases)].into_iter().flatten() {
            table.replace(&mut batch);
        }
        tokio::task::spawn_blocking(|| commit(batch)).await.map_err(io::Error::other)??;
        let now = udp_forwards(&networks, &leases);
        let before = std::mem::replace(&mut written.udp_forwards, now.clone());
        let deleted = tokio::task::spawn_blocking(move || now.delete_stale_connections(&before)).await;
        if let Err(error) = deleted.map_err(io::Error::other).flatten() {
            tracing::warn!(
                error = with_causes(&error),
                "cannot remove stale conntrack entries: UDP senders may not reach published ports"
            );
        }
        let devices = devices(&networks);
        if *self.allowed_in_firewalls.lock() != devices {
            self.update_other_firewalls(devices).await;
        }
        self.set_port_proxy(&networks, &leases).await;
        Ok(())
    }

    /// Allows the traffic of all networks in other firewalls on the host, such as firewalld.
    pub(super) async fn allow_in_other_firewalls(&self) {
        let mut networks = self.all().clone();
        networks.retain(|_, network| network.parent.is_none());
        self.update_other_firewalls(devices(&networks)).await;

        // A firewall that cannot be read is already among the problems.
        let command = tokio::task::spawn_blocking(web_ports::command_to_open).await.ok().and_then(Result::ok).flatten();
        *self.closed_web_ports.lock() = command;
    }

    /// Returns the command that opens the ports 80 and 443, if a firewall of the host blocks them for all clients.
    pub fn closed_web_ports(&self) -> Option<&'static str> {
        *self.closed_web_ports.lock()
    }

    async fn update_other_firewalls(&self, devices: BTreeSet<String>) {
        if !self.opens_firewalls {
            return;
        }
        let desired = devices.clone();
        let problems =
            tokio::task::spawn_blocking(move || firewall::allow_forwarding(&desired)).await.map_err(io::Error::other);
        let problems = problems.flatten().unwrap_or_else(|error| vec![error.to_string()]);
        self.firewall_problems.send_if_modified(|before| {
            for problem in problems.iter().filter(|problem| !before.contains(problem)) {
                tracing::error!("cannot allow the traffic of containers in a firewall on this host: {problem}");
            }
            let changed = *before != problems;
            *before = problems;
            changed
        });
        *self.allowed_in_firewalls.lock() = devices;
    }

    /// Updates the proxy process that listens on published ports.
    pub async fn update_port_proxy(&self) {
        let _guard = self.rules.lock().await;
        let networks = self.all().clone();
        let leases = self.leases().clone();
        self.set_port_proxy(&networks, &leases).await;
    }

    pub(super) async fn set_port_proxy(
        &self,
        networks: &BTreeMap<String, LocalNetwork>,
        leases: &BTreeMap<String, AddressLease>,
    ) {
        // An empty set stops a proxy that was started before the configuration changed.
        let mut forwards =
            if self.has_port_proxy { forwarder::forwards(networks, leases, has_ipv6()) } else { BTreeSet::new() };
        forwards.extend(self.cluster_ports().unwrap_or_default().relayed.iter().map(forwarder::to_mesh));
        self.forwarder.set(forwards).await;
    }
}

/// Returns where the rules send the packets to published UDP ports.
fn udp_forwards(networks: &BTreeMap<String, LocalNetwork>, leases: &BTreeMap<String, AddressLease>) -> UdpForwards {
    let mut forwards = UdpForwards::default();
    for (family, rules) in [(Family::V4, published(networks, leases)), (Family::V6, published_v6(networks, leases))] {
        for (port, target) in rules.forwarded.into_iter().filter(|(port, _)| port.protocol == Protocol::Udp) {
            forwards.insert(family, port.single_address(), Some(port.host_port), vec![target]);
        }
    }
    forwards
}

/// Returns the host's network interfaces that connect it to containers: the bridges, and the
/// interface of the overlay networks.
fn devices(networks: &BTreeMap<String, LocalNetwork>) -> BTreeSet<String> {
    networks.values().map(|network| network.device.clone()).chain([MESH_DEVICE.to_owned()]).collect()
}
