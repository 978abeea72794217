//! Attaches containers to the overlay networks of this node, and detaches them.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use skep_host_net::Netns;
use skep_model::NetworkId;
use skep_model::overlay::NetworkObjectKey;
use skep_name_server::Zone;

use super::{ContainerNetworkConfig, Overlay};
use crate::kernel::links::{ContainerInterfaceConfig, VethManager, add_default_routes, endpoints};
use crate::kernel::uplink::OVERLAY_ADDRESS;
use crate::plan::NetworkAddress;

/// How long a starting container waits for the managers to send the configuration of its networks.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(30);

impl Overlay {
    /// Attaches a container to its networks. Skips networks that the container has already joined.
    /// Returns the address to which the host has to forward the container's published ports.
    pub async fn attach(&self, container: &str, settings: &ContainerNetworkConfig) -> io::Result<Ipv4Addr> {
        tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, self.wait_for_networks(settings)).await.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no manager sent the container's network configuration within {ANNOUNCEMENT_TIMEOUT:?}"),
            )
        })?;
        let _guard = AttachGuard::new(self);
        let (links, mtu_bytes) = self.links().await?;
        let netns = Netns::open(&settings.netns)?;
        let endpoints = endpoints(&self.inputs().objects, &settings.addresses, mtu_bytes)
            .ok_or_else(|| io::Error::other("one of the container's networks has just been removed"))?;
        let attached = self.inputs().locals.get(container).map(|local| local.addresses.clone()).unwrap_or_default();
        let is_new =
            |endpoint: &&ContainerInterfaceConfig| !attached.iter().any(|interface| interface.link == endpoint.link);
        let new: Vec<ContainerInterfaceConfig> = endpoints.iter().filter(is_new).copied().collect();
        let connected = async {
            links.attach(container, &netns, &new).await?;
            if settings.is_default_route { add_default_routes(&netns, &endpoints).await } else { Ok(()) }
        };
        if let Err(error) = connected.await {
            self.delete_links(container, new.iter().map(|endpoint| endpoint.link)).await?;
            return Err(error);
        }
        self.inputs().locals.insert(container.to_owned(), settings.local());
        self.apply(&mut *self.data_plane.lock().await).await?;
        Ok(OVERLAY_ADDRESS)
    }

    /// Applies pending network changes, and returns the [`VethManager`] and the MTU. The caller can
    /// then create veth pairs, which is slow, without holding the data plane lock.
    async fn links(&self) -> io::Result<(Arc<VethManager>, u32)> {
        let mut data_plane = self.data_plane.lock().await;
        self.apply(&mut data_plane).await?;
        let data_plane = data_plane
            .as_ref()
            .ok_or_else(|| io::Error::other("the overlay networks of this node have just been deleted"))?;
        Ok((data_plane.kernel.links(), data_plane.kernel.mtu_bytes()))
    }

    /// Updates the DNS names that a container can resolve through its non-overlay networks.
    pub fn update_names(&self, container: &str, local_names: Zone) {
        if let Some(local) = self.inputs().locals.get_mut(container) {
            local.local_names = local_names;
            self.wakeup.notify_one();
        }
    }

    /// Waits until the managers have announced all networks in `settings`.
    async fn wait_for_networks(&self, settings: &ContainerNetworkConfig) {
        let mut revision = self.announced_revision.subscribe();
        loop {
            let is_known = |interface: &NetworkAddress| {
                self.inputs().objects.contains_key(&NetworkObjectKey::Network(interface.network))
            };
            if settings.addresses.iter().all(is_known) {
                return;
            }
            if revision.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Registers a container that was attached before the daemon restarted.
    pub fn adopt(&self, container: &str, settings: &ContainerNetworkConfig) {
        self.inputs().locals.insert(container.to_owned(), settings.local());
        self.wakeup.notify_one();
    }

    /// Detaches a container from all its networks. Does nothing if it is not attached.
    pub async fn detach(&self, container: &str) -> io::Result<()> {
        let Some(local) = self.inputs().locals.remove(container) else { return Ok(()) };
        self.delete_links(container, local.addresses.iter().map(|interface| interface.link)).await
    }

    /// Detaches a running container from one network, and stops resolving the names of this network
    /// for it.
    pub async fn disconnect(&self, container: &str, network: NetworkId) -> io::Result<()> {
        let links: Vec<u32> = {
            let mut inputs = self.inputs();
            let Some(local) = inputs.locals.get_mut(container) else { return Ok(()) };
            let (removed, left) = local.addresses.iter().partition(|interface| interface.network == network);
            local.addresses = left;
            if local.addresses.is_empty() {
                inputs.locals.remove(container);
            }
            let removed: Vec<NetworkAddress> = removed;
            removed.iter().map(|interface| interface.link).collect()
        };
        self.delete_links(container, links.into_iter()).await?;
        self.reconcile().await
    }

    async fn delete_links(&self, container: &str, links: impl Iterator<Item = u32>) -> io::Result<()> {
        let interfaces = self.data_plane.lock().await.as_ref().map(|data_plane| data_plane.kernel.links());
        if let Some(interfaces) = interfaces {
            for link in links {
                interfaces.detach(container, link).await?;
            }
        }
        self.wakeup.notify_one();
        Ok(())
    }
}

/// Prevents the deletion of the overlay namespace while a container is being attached.
struct AttachGuard<'a>(&'a Overlay);

impl<'a> AttachGuard<'a> {
    fn new(overlay: &'a Overlay) -> Self {
        overlay.inputs().attaching += 1;
        Self(overlay)
    }
}

impl Drop for AttachGuard<'_> {
    fn drop(&mut self) {
        let mut inputs = self.0.inputs();
        inputs.attaching -= 1;
        // This node has no attached or attaching containers left. Wake the reconcile loop so that
        // it can delete unused networks.
        if inputs.attaching == 0 && inputs.locals.is_empty() {
            self.0.wakeup.notify_one();
        }
    }
}
