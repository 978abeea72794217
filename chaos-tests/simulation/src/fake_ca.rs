//! A fake ACME server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use skep_manager::certificates::{Acme, AcmeFuture};
use skep_manager_core::routes;
use skep_manager_core::routes::certificates::{AcmeError, Reply, Request};
use skep_model::certificate::{AcmeAccount, Challenge};
use skep_model::overlay::NetworkObject;
use skep_model::{NodeId, NodeState, SecretBytes, Timestamp, encoding};
use skep_pki::server_certificate::Validity;
use skep_raft_store::Tables;

use crate::checks::InvariantChecker;

/// Longest time that the CA needs for a request.
const REQUEST_MILLIS_MAX: u64 = 600;
const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// An ACME server that checks how the managers use it.
pub(crate) struct FakeCa {
    checks: InvariantChecker,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The orders by their URL, which is also the token of their challenge.
    orders: BTreeMap<String, FakeOrder>,
    /// The tokens that the proxy of each node has received.
    tokens: BTreeSet<(NodeId, String)>,
}

struct FakeOrder {
    host: String,
    /// The newest log index at the time of the order.
    index: u64,
    is_validated: bool,
}

impl FakeCa {
    pub(crate) fn new(checks: InvariantChecker) -> Self {
        Self { checks, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Remembers the challenges among the encoded network objects that a node has received.
    pub(crate) fn record_challenges(&self, node: NodeId, objects: &[Vec<u8>]) {
        let mut state = self.state();
        if state.orders.values().all(|order| order.is_validated) {
            return;
        }
        for bytes in objects {
            if let Ok(NetworkObject::Certificate(certificate)) = encoding::decode(bytes) {
                state.tokens.extend(certificate.challenge.map(|challenge| (node, challenge.token)));
            }
        }
    }

    /// Checks that each leader has ordered a name at most once, and that no stored order was given up.
    pub(crate) fn check_orders(&self, hosts: &[&str], leaders: u64) -> Result<(), String> {
        let state = self.state();
        for &host in hosts {
            let orders: Vec<_> = state.orders.values().filter(|order| order.host == host).collect();
            let validated = orders.iter().filter(|order| order.is_validated).count();
            if validated != 1 || orders.len() as u64 > leaders {
                return Err(format!(
                    "{leaders} leaders made {} orders for {host}, and validated {validated}",
                    orders.len()
                ));
            }
        }
        Ok(())
    }

    fn handle(&self, request: &Request) -> Result<Reply, AcmeError> {
        let (mut state, tables) = (self.state(), self.checks.tables());
        Ok(match request {
            Request::Check { .. } => Reply::Checked,
            Request::Register { settings, .. } => {
                let directory = settings.directory_url().to_owned();
                Reply::Registered(AcmeAccount { directory, url: "account".into(), ..AcmeAccount::default() })
            }
            Request::Order { host, .. } => {
                let url = format!("order-{}", state.orders.len());
                state
                    .orders
                    .insert(url.clone(), FakeOrder { host: host.clone(), index: tables.index, is_validated: false });
                let challenge = Some(Challenge { token: url.clone(), key_authorization: url.clone() });
                Reply::Ordered { url, key_pem: SecretBytes::default(), challenge, dns_value: None }
            }
            Request::Complete { order, .. } => {
                self.validate(&mut state, &tables, &order.url);
                if rand::random_ratio(1, 5) {
                    return Err(AcmeError::Temporary("the connection was lost".into()));
                }
                let now = Timestamp::from_system(SystemTime::now());
                let validity = Validity { not_before: now, not_after: now.plus(LIFETIME) };
                Reply::Issued { chain_pem: order.url.clone(), validity }
            }
            Request::RenewalWindow { .. } => Reply::NoRenewalWindow,
        })
    }

    /// Checks that all proxies that have been ready since the order have its challenge.
    fn validate(&self, state: &mut State, tables: &Tables, url: &str) {
        let order = state.orders.get_mut(url).expect("managers only know the orders of this CA");
        if std::mem::replace(&mut order.is_validated, true) {
            return;
        }
        let nodes = routes::proxies(tables).filter_map(|proxy| tables.nodes.get(proxy.node));
        for node in nodes.filter(|node| node.status.state == NodeState::Ready && node.meta.version <= order.index) {
            self.checks.require(state.tokens.contains(&(node.id, url.to_owned())), || {
                format!("{} was validated before node {} had the challenge", order.host, node.id)
            });
        }
    }
}

impl Acme for FakeCa {
    fn send<'a>(&'a self, request: &'a Request) -> AcmeFuture<'a> {
        Box::pin(async move {
            let result = self.handle(request);
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..REQUEST_MILLIS_MAX))).await;
            result
        })
    }
}
