//! Accepts the proxy's connections for the dashboard, and passes them on to a manager.
//!
//! The socket is on the loopback interface of the proxy's network namespace, so only the proxy reaches it.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures::future::BoxFuture;
use skep_host_net::Netns;
use skep_model::route::DASHBOARD_PORT;
use skep_model::work::Peer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use crate::work::PeerStream;

/// Maximum number of connections that a node passes on. Further ones wait.
pub const DASHBOARD_CONNECTIONS_MAX: usize = 1024;
/// The time after which the next manager is tried, too.
const NEXT_MANAGER_DELAY: Duration = Duration::from_secs(1);
/// The time after which a manager counts as unreachable. If all are, the proxy answers with status 502.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a connection could not be accepted, usually for lack of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// Opens streams to the dashboards of managers. The daemon implements it.
pub trait DashboardConnector: fmt::Debug + Send + Sync + 'static {
    /// Returns once `manager`, which may be this node, has accepted the stream.
    ///
    /// # Errors
    ///
    /// Returns the reason if the manager cannot be reached, or refuses the stream.
    fn connect_dashboard<'a>(&'a self, manager: &'a Peer) -> BoxFuture<'a, Result<Box<dyn PeerStream>, String>>;
}

/// The socket for the dashboard. Dropping it closes all its connections.
#[derive(Debug)]
pub(super) struct DashboardRelay {
    managers: watch::Sender<Vec<Peer>>,
    _accepting: AbortOnDropHandle<()>,
}

impl DashboardRelay {
    pub(super) async fn listen(netns: &Netns, connector: Arc<dyn DashboardConnector>) -> io::Result<Self> {
        let listener = netns.run(|| std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, DASHBOARD_PORT))).await?;
        listener.set_nonblocking(true)?;
        let (managers, latest) = watch::channel(Vec::new());
        let accepting = tokio::spawn(accept(TcpListener::from_std(listener)?, connector, latest));
        Ok(Self { managers, _accepting: AbortOnDropHandle::new(accepting) })
    }

    /// Sets the managers for new connections, the preferred one first.
    pub(super) fn set_managers(&self, managers: &[Peer]) {
        self.managers.send_replace(managers.to_vec());
    }
}

async fn accept(listener: TcpListener, connector: Arc<dyn DashboardConnector>, managers: watch::Receiver<Vec<Peer>>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < DASHBOARD_CONNECTIONS_MAX => match accepted {
                Ok((proxy, _)) => drop(connections.spawn(relay(proxy, connector.clone(), managers.borrow().clone()))),
                Err(_) => tokio::time::sleep(ACCEPT_DELAY).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn relay(mut proxy: TcpStream, connector: Arc<dyn DashboardConnector>, managers: Vec<Peer>) {
    match connect(&*connector, &managers).await {
        Ok(mut manager) => {
            // Ignore errors: either side may reset its connection.
            drop(proxy.set_nodelay(true));
            drop(tokio::io::copy_bidirectional(&mut proxy, &mut manager).await);
        }
        Err(error) => tracing::debug!(error, "cannot reach a manager for the dashboard"),
    }
}

/// Connects to the first manager that answers. This needs no leader, so it also works without a quorum.
async fn connect(connector: &dyn DashboardConnector, managers: &[Peer]) -> Result<Box<dyn PeerStream>, String> {
    if managers.is_empty() {
        return Err("no manager is known".to_owned());
    }
    let attempts = (0..).zip(managers).map(|(index, manager): (u32, _)| {
        Box::pin(async move {
            if index > 0 {
                tokio::time::sleep(NEXT_MANAGER_DELAY * index).await;
            }
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, connector.connect_dashboard(manager)).await;
            connected.map_err(|_| format!("no answer within {CONNECT_TIMEOUT:?}"))?
        })
    });
    let attempts: Vec<_> = attempts.collect();
    futures::future::select_ok(attempts).await.map(|(stream, _)| stream)
}
