//! Runs a proxy process that listens on the host's published ports. It serves clients that the NAT
//! rules do not cover: clients that connect to `::1`, and IPv6 clients of containers that only have
//! IPv4. It also reserves the ports, so that no other program of the host can use them.
//!
//! There is one proxy process per host. It keeps running without the daemon.
//!
//! A process for each port, as in Docker, or a proxy in each shim would need more memory. Containers see the gateway as
//! the client of these connections. The proxy does not support SCTP. On a host with several addresses, a UDP reply may
//! come from another one than the client has used. Ports of the routing mesh are not reserved.

mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
pub use server::forward_main;
use skep_errors::with_causes;
use skep_ip::Protocol;
use skep_process::helper::HelperProgram;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};

use super::{GATEWAY_MODE, GATEWAY_MODE_V6, LocalNetwork};
use crate::PublishedPort;
use crate::lease::AddressLease;

const SOCKET: &str = "ports.sock";
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the checks whether the process still answers.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before the proxy process is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A published port: the address on the host where the proxy listens, and the address to which it
/// forwards the traffic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Forward {
    pub(super) protocol: Protocol,
    pub(super) at: SocketAddr,
    pub(super) to: SocketAddr,
    /// See [`PublishedPort::allowed_clients`]. The proxy checks them itself, because it outlasts a flush of the firewall.
    pub(super) allowed_clients: Vec<(IpAddr, u8)>,
}

impl Forward {
    /// Returns whether a client may connect. The host itself may always use its loopback addresses.
    fn admits(&self, client: IpAddr) -> bool {
        let contains = |&subnet| skep_ip::address_rules::contains(subnet, client);
        self.allowed_clients.is_empty() || client.is_loopback() || self.allowed_clients.iter().any(contains)
    }
}

/// The daemon's handle of the proxy process.
#[derive(Debug)]
pub(super) struct PortProxy {
    requests: mpsc::Sender<(BTreeSet<Forward>, oneshot::Sender<()>)>,
}

impl PortProxy {
    pub(super) fn new(helper: Arc<HelperProgram>, run_dir: PathBuf) -> Self {
        let (requests, desired) = mpsc::channel(16);
        tokio::spawn(ProxyTask { helper, run_dir, stream: None, current: BTreeSet::new() }.run(desired));
        Self { requests }
    }

    /// Replaces the set of forwarded ports. Returns when the proxy has applied it. Errors are
    /// logged.
    pub(super) async fn set(&self, desired: BTreeSet<Forward>) {
        let (done, is_done) = oneshot::channel();
        if self.requests.send((desired, done)).await.is_ok() {
            // This fails if the daemon is shutting down.
            drop(is_done.await);
        }
    }
}

/// The task that starts the proxy process and owns the connection to it.
struct ProxyTask {
    helper: Arc<HelperProgram>,
    run_dir: PathBuf,
    stream: Option<BufStream<UnixStream>>,
    current: BTreeSet<Forward>,
}

impl ProxyTask {
    async fn run(mut self, mut desired: mpsc::Receiver<(BTreeSet<Forward>, oneshot::Sender<()>)>) {
        loop {
            let disconnected = async {
                match self.stream.as_mut() {
                    // The proxy only sends responses to requests. This therefore returns when the
                    // connection is closed.
                    Some(stream) => drop(stream.fill_buf().await),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                request = desired.recv() => {
                    let Some((forwards, done)) = request else { return };
                    self.update(forwards).await;
                    // The caller may have been cancelled.
                    let _ = done.send(());
                }
                () = tokio::time::sleep(CHECK_INTERVAL), if !self.current.is_empty() => {
                    let current = self.current.clone();
                    if self.send_forwards(&current).await.is_err() {
                        self.stream = None;
                        tokio::time::sleep(RESTART_DELAY).await;
                        self.update(current).await;
                    }
                }
                () = disconnected => {
                    self.stream = None;
                    if !self.current.is_empty() {
                        tracing::warn!("the proxy process for published ports exited: restarting it");
                        tokio::time::sleep(RESTART_DELAY).await;
                        let current = std::mem::take(&mut self.current);
                        self.update(current).await;
                    }
                }
            }
        }
    }

    async fn update(&mut self, forwards: BTreeSet<Forward>) {
        if self.stream.is_some() && self.current == forwards {
            return;
        }
        let mut result = self.send_forwards(&forwards).await;
        if result.is_err() && self.stream.take().is_some() {
            // The proxy may have exited just now. Start a new one.
            result = self.send_forwards(&forwards).await;
        }
        match result {
            Ok(failed) => failed.iter().for_each(|reason| tracing::warn!(reason, "cannot listen on a published port")),
            Err(error) => {
                self.stream = None;
                tracing::warn!(error = with_causes(&error), "cannot update the proxy process for published ports");
            }
        }
        if forwards.is_empty() {
            // Without ports, the proxy exits.
            self.stream = None;
        }
        self.current = forwards;
    }

    async fn send_forwards(&mut self, forwards: &BTreeSet<Forward>) -> io::Result<Vec<String>> {
        if self.stream.is_none() {
            self.stream = match UnixStream::connect(self.run_dir.join(SOCKET)).await {
                Ok(stream) => Some(BufStream::new(stream)),
                Err(_) if forwards.is_empty() => return Ok(Vec::new()),
                Err(_) => Some(BufStream::new(self.start().await?)),
            };
        }
        let Some(stream) = self.stream.as_mut() else { return Ok(Vec::new()) };
        let exchange = async {
            let mut line = serde_json::to_vec(forwards)?;
            line.push(b'\n');
            stream.write_all(&line).await?;
            stream.flush().await?;
            let mut response = String::new();
            if stream.read_line(&mut response).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
            Ok(serde_json::from_str(&response)?)
        };
        if let Ok(response) = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await {
            return response;
        }

        // The process keeps the ports that its successor needs.
        if let Some(pid) = stream.get_ref().peer_cred()?.pid().filter(|&pid| pid > 0) {
            tracing::warn!("killing the proxy process for published ports: it does not answer");
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL)?;
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    async fn start(&self) -> io::Result<UnixStream> {
        let socket = self.run_dir.join(SOCKET);
        let mut command = self.helper.command();
        command.arg("forward").arg(&socket).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.spawn()?;
        let deadline = tokio::time::Instant::now() + START_TIMEOUT;
        loop {
            if let Ok(stream) = UnixStream::connect(&socket).await {
                // Reap the proxy when it exits, so that it does not become a zombie.
                tokio::spawn(async move { drop(child.wait().await) });
                return Ok(stream);
            }
            if let Some(status) = child.try_wait()? {
                return Err(io::Error::other(format!("the proxy process for published ports exited ({status})")));
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(io::Error::from(io::ErrorKind::TimedOut));
            }
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
    }
}

/// Returns the forwards for the published ports of all containers.
pub(super) fn forwards(
    networks: &BTreeMap<String, LocalNetwork>,
    leases: &BTreeMap<String, AddressLease>,
    has_ipv6: bool,
) -> BTreeSet<Forward> {
    let mut forwards = BTreeSet::new();
    for lease in leases.values() {
        let external = |network: &String| networks.get(network).filter(|network| !network.internal);
        let nat = |network: &String, key: &str| external(network).is_some_and(|network| network.is_translated(key));
        let endpoints = || lease.endpoints.iter();
        let v4 = endpoints().find_map(|endpoint| endpoint.address.filter(|_| nat(&endpoint.network, GATEWAY_MODE)));
        let v6 = endpoints()
            .find_map(|endpoint| endpoint.public_address_v6().filter(|_| nat(&endpoint.network, GATEWAY_MODE_V6)));
        let has_v6 = endpoints().any(|endpoint| endpoint.public_address_v6().is_some());
        for port in &lease.ports {
            for at in host_addresses(port, has_ipv6) {
                let to = match lease.forward_address {
                    Some(forward_address) => SocketAddr::new(forward_address.into(), port.host_port),
                    // IPv6 traffic goes to the container's IPv6 address if it has one, unless the
                    // gateway mode forbids that. All other traffic goes to its IPv4 address.
                    None => match if at.is_ipv6() && has_v6 { v6.map(IpAddr::from) } else { v4.map(IpAddr::from) } {
                        Some(address) => SocketAddr::new(address, port.container_port),
                        None => continue,
                    },
                };
                if port.protocol != Protocol::Sctp && port.host_port != 0 {
                    forwards.insert(Forward {
                        protocol: port.protocol,
                        at: SocketAddr::new(at, port.host_port),
                        to,
                        allowed_clients: port.allowed_clients.clone(),
                    });
                }
            }
        }
    }
    forwards
}

/// Returns the forward that passes the IPv6 clients of a port on to the routing mesh, over IPv4.
pub(super) fn to_mesh(port: &PublishedPort) -> Forward {
    Forward {
        protocol: port.protocol,
        at: SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port.host_port),
        to: SocketAddr::new(skep_host_net::firewall::MESH_ADDRESS.into(), port.host_port),
        allowed_clients: port.allowed_clients.clone(),
    }
}

/// Returns the host addresses on which a port is published.
fn host_addresses(port: &PublishedPort, has_ipv6: bool) -> Vec<IpAddr> {
    match port.host_ip {
        Some(address) => vec![address],
        None if has_ipv6 => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        None => vec![Ipv4Addr::UNSPECIFIED.into()],
    }
}

/// Returns the reason why a host port cannot be used, if there is one.
pub(super) fn host_port_problem(port: &PublishedPort, has_ipv6: bool) -> Option<String> {
    host_addresses(port, has_ipv6).into_iter().find_map(|address| {
        let at = SocketAddr::new(address, port.host_port);
        let error = server::open(port.protocol, at).err()?;
        let reason = match error.kind() {
            io::ErrorKind::AddrInUse => {
                "address already in use: another program on this host uses the port, so choose another port".to_owned()
            }
            io::ErrorKind::AddrNotAvailable => {
                "cannot assign requested address: it is not an address of this host".to_owned()
            }
            _ => error.to_string(),
        };
        Some(format!("failed to bind host port {at}/{}: {reason}", port.protocol.as_str()))
    })
}
