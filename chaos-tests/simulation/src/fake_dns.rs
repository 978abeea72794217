//! A fake DNS provider.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use skep_manager::dns::Dns;
use skep_manager_core::routes::dns::{DnsAction, DnsReply, DnsRequest};
use skep_model::dns::DnsControl;

/// Longest time that the provider needs to answer.
const REQUEST_MILLIS_MAX: u64 = 400;

/// A zone in which all names belong to the cluster.
#[derive(Default)]
pub(crate) struct FakeDns(Mutex<BTreeMap<String, BTreeSet<IpAddr>>>);

impl FakeDns {
    fn zone(&self) -> MutexGuard<'_, BTreeMap<String, BTreeSet<IpAddr>>> {
        self.0.lock()
    }

    pub(crate) fn addresses(&self, host: &str) -> BTreeSet<IpAddr> {
        self.zone().get(host).cloned().unwrap_or_default()
    }

    fn handle(&self, DnsRequest { host, action }: &DnsRequest) -> DnsReply {
        match action {
            DnsAction::Publish { addresses, .. } if !addresses.is_empty() => {
                self.zone().insert(host.clone(), addresses.clone());
            }
            DnsAction::Delete { .. } => drop(self.zone().remove(host)),
            DnsAction::Publish { .. } | DnsAction::Resolve => {}
        }
        let control = if *action == DnsAction::Resolve { DnsControl::Unknown } else { DnsControl::Managed };
        DnsReply { control, addresses: self.addresses(host) }
    }
}

impl Dns for FakeDns {
    fn send<'a>(&'a self, request: &'a DnsRequest) -> BoxFuture<'a, Result<DnsReply, String>> {
        Box::pin(async move {
            let reply = self.handle(request);
            if request.action == DnsAction::Resolve {
                return Ok(reply);
            }
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..REQUEST_MILLIS_MAX))).await;
            if rand::random_ratio(1, 8) { Err("the answer was lost".to_owned()) } else { Ok(reply) }
        })
    }
}
