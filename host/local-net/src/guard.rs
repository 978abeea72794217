//! Restores the firewall rules of local networks after another program has deleted them, for
//! example by reloading a firewall.

use std::io;
use std::sync::Weak;
use std::time::Duration;

use skep_errors::with_causes;
use skep_host_net::nfnetlink::PacketFilter;
use skep_host_net::nftables::{Family, table_exists};

use super::LocalNetworks;
use super::firewall_updates::WrittenRules;
use super::lease::AddressLease;
use super::ruleset::TABLE;

/// The time to wait after a change, so that a firewall can finish reloading.
const SETTLE_DELAY: Duration = Duration::from_millis(300);
/// The time to wait before trying again to configure another firewall. It doubles after each attempt.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Watches the firewall rules until `owner` is dropped, and restores missing ones.
pub async fn guard<T: Send + Sync + 'static>(owner: Weak<T>, networks: fn(&T) -> &LocalNetworks) {
    let watched = skep_host_net::watch_changes();
    let changes = match watched {
        Ok(changes) => changes,
        Err(error) => {
            tracing::warn!(
                error = with_causes(&error),
                "cannot watch for firewall changes: rules that other programs delete will not be restored"
            );
            return;
        }
    };
    let Some(mut problems) = owner.upgrade().map(|owner| networks(&owner).firewall_problems()) else { return };
    if let Some(owner) = owner.upgrade() {
        networks(&owner).allow_in_other_firewalls().await;
    }
    let mut retry_delay = FIRST_RETRY_DELAY;
    loop {
        // A firewall that was busy or still starting may never change its rules again.
        let retry = async {
            drop(problems.wait_for(|problems| !problems.is_empty()).await);
            tokio::time::sleep(retry_delay).await;
        };
        tokio::select! {
            ready = changes.readable() => {
                let Ok(mut ready) = ready else { return };
                tokio::time::sleep(SETTLE_DELAY).await;
                ready.clear_ready();
                skep_host_net::drain_changes(changes.get_ref());
                retry_delay = FIRST_RETRY_DELAY;
            }
            () = retry => retry_delay = (2 * retry_delay).min(RETRY_DELAY_MAX),
        }
        let Some(owner) = owner.upgrade() else { return };
        networks(&owner).routing.clone().refresh().await;
        networks(&owner).allow_in_other_firewalls().await;
        if let Err(error) = networks(&owner).restore_cluster_tables().await {
            tracing::error!(
                error = with_causes(&error),
                "cannot restore the firewall rules that protect the cluster's ports"
            );
        }
        match networks(&owner).restore_rules().await {
            Ok(true) => {
                tracing::warn!("restored the firewall rules of local networks: another program had deleted them")
            }
            Ok(false) => {}
            Err(error) => {
                tracing::error!(error = with_causes(&error), "cannot restore the firewall rules of local networks")
            }
        }
    }
}

impl LocalNetworks {
    /// Writes the firewall rules if they are missing. Returns true if it had to write them.
    async fn restore_rules(&self) -> io::Result<bool> {
        // Rules are needed if a bridge was set up or a container has a local endpoint or a
        // published port. `indexes` only lists bridges set up since the daemon started, so also
        // check the leases to find containers that were started earlier. Containers that are only
        // connected to the swarm's networks need no rules.
        let needs_rules = |lease: &AddressLease| !lease.endpoints.is_empty() || !lease.ports.is_empty();
        if !self.leases().values().any(needs_rules) && self.indexes.lock().await.is_empty() {
            return Ok(false);
        }
        let with_v6 = self.all().values().any(|network| network.v6.is_some());
        let check = move || {
            let filter = PacketFilter::open()?;
            let exists = |family| table_exists(&filter, family, TABLE);
            Ok::<_, io::Error>(exists(Family::V4)? && (!with_v6 || exists(Family::V6)?))
        };
        let exists = tokio::task::spawn_blocking(check).await.map_err(io::Error::other)??;
        if !exists {
            // UDP flows that started without the rules lead to the wrong place.
            *self.rules.lock().await = WrittenRules::default();
            self.write_rules().await?;
        }
        Ok(!exists)
    }
}
