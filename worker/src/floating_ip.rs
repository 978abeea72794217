//! Holds the floating address while the leader has chosen this node for it.
//!
//! With a lease, the node holds the address in any case. Without one, it keeps the address until it hears another host
//! announce it, because the site should outlive the managers. The kernel removes the address if the daemon dies.

use std::io;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use skep_host_net::Netlink;
use skep_host_net::floating::{ArpSocket, Uplink};
use skep_model::with_causes;
use tokio::sync::watch;

use crate::leases::Leases;

/// Interval at which the holder renews and announces the address.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which the kernel keeps the address without a renewal. It bridges a restart of the daemon.
const LIFETIME: Duration = Duration::from_secs(4);
/// The time without an announcement after which a node without a lease takes the address to be free.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// The time for which a failure keeps the leader from choosing this node again.
const PROBLEM_PERIOD: Duration = Duration::from_secs(30);

/// Holds the address in `wanted` for as long as it is there. Reports failures in `problem`.
pub(crate) async fn keep(
    mut wanted: watch::Receiver<Option<Ipv4Addr>>,
    leases: Leases,
    problem: watch::Sender<Option<String>>,
) {
    loop {
        let address = *wanted.borrow_and_update();
        let Some(address) = address else {
            let has_problem = problem.borrow().is_some();
            tokio::select! {
                changed = wanted.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(PROBLEM_PERIOD), if has_problem => drop(problem.send_replace(None)),
            }
            continue;
        };
        let mut holder = Holder { address, held_on: None };
        let ended = tokio::select! {
            changed = wanted.changed() => changed.map_err(|_| None),
            Err(error) = holder.run(&leases, &problem) => Err(Some(with_causes(&error))),
        };
        match ended {
            // The daemon stops. If it does not return in time, the address expires.
            Err(None) => return,
            Err(Some(error)) => {
                if problem.send_replace(Some(error.clone())).as_ref() != Some(&error) {
                    tracing::warn!(%address, error, "cannot hold the floating address");
                }
                holder.release().await;
                drop(tokio::time::timeout(RENEWAL_INTERVAL, wanted.changed()).await);
            }
            Ok(()) => holder.release().await,
        }
    }
}

struct Holder {
    address: Ipv4Addr,
    /// The interface that has the address.
    held_on: Option<Uplink>,
}

impl Holder {
    /// Holds the address whenever this node may. Only returns if that fails.
    async fn run(&mut self, leases: &Leases, problem: &watch::Sender<Option<String>>) -> io::Result<!> {
        let netlink = Netlink::open()?;
        let uplink = Uplink::find(netlink.handle(), self.address).await?;
        let arp = ArpSocket::open(&uplink)?;
        let mut grants = leases.subscribe();
        let mut renewals = tokio::time::interval(RENEWAL_INTERVAL);
        renewals.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Another node may hold the address, until it has been quiet for a while.
        let mut claimed_at = Instant::now();
        loop {
            let is_due = tokio::select! {
                _ = renewals.tick() => true,
                Ok(()) = grants.changed() => self.held_on.is_none(),
                Some(claim) = async { Some(arp.as_ref()?.next_claim(self.address).await) } => {
                    claim?;
                    claimed_at = Instant::now();
                    false
                }
            };
            if !leases.has_floating_ip_lease() && claimed_at.elapsed() < QUIET_TIME {
                self.release().await;
            } else if is_due {
                self.renew(&netlink, &uplink, arp.as_ref()).await?;
                problem.send_if_modified(|problem| problem.take().is_some());
            }
        }
    }

    async fn renew(&mut self, netlink: &Netlink, uplink: &Uplink, arp: Option<&ArpSocket>) -> io::Result<()> {
        let now = Uplink::find(netlink.handle(), self.address).await?;
        if !now.has_carrier || now != *uplink {
            return Err(io::Error::other(format!("interface {} has lost its link", uplink.name)));
        }
        uplink.add(netlink.handle(), self.address, LIFETIME).await?;
        if self.held_on.replace(now).is_none() {
            tracing::info!(address = %self.address, interface = uplink.name, "took the floating address");
        }
        arp.map_or(Ok(()), |arp| arp.announce(self.address))
    }

    async fn release(&mut self) {
        let Some(uplink) = self.held_on.take() else { return };
        let removed = async { uplink.remove(Netlink::open()?.handle(), self.address).await };
        match removed.await {
            Ok(()) => tracing::info!(address = %self.address, "gave up the floating address"),
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "cannot remove the floating address: it expires soon")
            }
        }
    }
}
