//! Restores the interfaces and kernel settings that containers need, after another program has changed them.

use std::io;
use std::sync::Weak;
use std::time::{Duration, SystemTime};

use rtnetlink::{Handle, LinkUnspec};
use skep_errors::with_causes;
use skep_host_net::host_link::{HostLink, MESH_DEVICE};
use skep_host_net::{Netlink, link_index};

use crate::links::{configure_port, create_bridge, host_link, veth_name};
use crate::{LocalNetwork, LocalNetworks};

/// The kernel does not announce every change of a setting, so they are polled.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the host's interfaces until `owner` is dropped.
pub async fn repair_interfaces<T: Send + Sync + 'static>(owner: Weak<T>, networks: fn(&T) -> &LocalNetworks) {
    let mut mesh_index = None;
    let mut last_error = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(owner) = owner.upgrade() else { return };
        networks(&owner).routing.clone().poll().await;
        let error = networks(&owner).repair(&mut mesh_index).await.err().map(|error| with_causes(&error));
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            tracing::error!(error, "cannot restore the network settings that containers need");
        }
        last_error = error;
    }
}

impl LocalNetworks {
    /// Returns what other programs have changed since the daemon started, each with the time of its last repair.
    pub fn repairs(&self) -> Vec<(String, SystemTime)> {
        Vec::from_iter(self.repairs.lock().clone())
    }

    /// `mesh_index` is the index that the interface to the overlay networks had at the last check.
    async fn repair(&self, mesh_index: &mut Option<u32>) -> io::Result<()> {
        let netlink = Netlink::open()?;
        let handle = netlink.handle();

        // The overlay may still be setting up an interface that is new.
        let known_index = std::mem::replace(mesh_index, link_index(handle, MESH_DEVICE).await);
        if known_index.is_some() && known_index == *mesh_index {
            self.record_repairs(HostLink::mesh().ensure(handle).await?);
        }

        for network in self.list().iter().filter(|network| network.parent.is_none()) {
            self.repair_bridge(handle, network).await?;
        }
        Ok(())
    }

    async fn repair_bridge(&self, handle: &Handle, network: &LocalNetwork) -> io::Result<()> {
        // The lock keeps others from creating or removing the bridge meanwhile.
        let mut indexes = self.indexes.lock().await;
        let ports = self.bridge_ports(network);
        let is_in_use = indexes.contains_key(&network.id) || !ports.is_empty();
        if !is_in_use || self.get(&network.id).as_ref() != Some(network) {
            return Ok(());
        }

        let mut differences = Vec::new();
        let index = match link_index(handle, &network.device).await {
            Some(index) => index,
            None => {
                differences.push(format!("{} was deleted", network.device));
                let index = create_bridge(handle, network).await.map_err(io::Error::other)?;
                indexes.insert(network.id.clone(), index);
                host_link(network).ensure(handle).await?;
                index
            }
        };
        differences.extend(host_link(network).ensure(handle).await?);
        if differences.is_empty() {
            return Ok(());
        }

        // A program that resets a bridge also disconnects its ports. Ignore errors: a container may stop at any time.
        for (name, publishes) in ports {
            let port = LinkUnspec::new_with_name(&name).controller(index).up().build();
            if handle.link().set(port).execute().await.is_ok() {
                drop(configure_port(handle, &name, network.icc_disabled, publishes).await);
            }
        }
        self.record_repairs(differences);
        Ok(())
    }

    /// Returns the name of each container's interface on a bridge, and whether the container publishes ports.
    fn bridge_ports(&self, network: &LocalNetwork) -> Vec<(String, bool)> {
        let mut ports = Vec::new();
        for (container, lease) in self.leases().iter() {
            let endpoints = lease.endpoints.iter().filter(|endpoint| endpoint.network == network.id);
            ports.extend(endpoints.map(|endpoint| (veth_name(container, endpoint.link), !lease.ports.is_empty())));
        }
        ports
    }

    fn record_repairs(&self, differences: Vec<String>) {
        for difference in differences {
            tracing::warn!(difference, "restored a network setting: another program had changed it");
            self.repairs.lock().insert(difference, SystemTime::now());
        }
    }
}
