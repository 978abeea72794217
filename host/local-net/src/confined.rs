//! The bridge of confined containers that are in no network of the cluster.
//!
//! On the default bridge, they would reach the host's other containers. On this one, they only reach
//! the host and the outside, but no metadata service. The rules recognize them by the interface on
//! which their packets arrive, which a container cannot forge.

use std::io;

use crate::local::{CONFINED_NETWORK, DEFAULT_NETWORK, HOST_SOURCE, Ipv4Subnet, Ipv6Subnet, LocalNetwork, MTU};
use crate::subnets::HostRoutes;
use crate::{LocalNetworks, records};

impl LocalNetworks {
    /// Creates the network [`CONFINED_NETWORK`] if it does not exist.
    pub fn ensure_confined_network(&self) -> io::Result<()> {
        let routes = HostRoutes::read()?;
        let mut all = self.all();
        if all.contains_key(CONFINED_NETWORK) {
            return Ok(());
        }
        let others: Vec<_> = all.values().cloned().collect();
        let subnet = routes.free_subnet(&others, &self.pools).ok_or_else(|| {
            io::Error::other(format!("no subnet is free for the network {CONFINED_NETWORK}: run 'skep network prune'"))
        })?;

        // Packets leave the host in the same way as those of the default network.
        let mut options = all.get(DEFAULT_NETWORK).map(|default| default.options.clone()).unwrap_or_default();
        options.retain(|key, _| [MTU, HOST_SOURCE].contains(&key.as_str()));
        let network = LocalNetwork {
            device: CONFINED_NETWORK.to_owned(),
            has_automatic_subnet: true,
            v6: Ipv6Subnet::for_egress(CONFINED_NETWORK).filter(|_| self.is_ipv6_only),
            icc_disabled: true,
            options,
            ..LocalNetwork::new(CONFINED_NETWORK, Some(Ipv4Subnet::new(subnet)))
        };
        records::save(&self.dir, &network)?;
        all.insert(network.id.clone(), network);
        Ok(())
    }
}
