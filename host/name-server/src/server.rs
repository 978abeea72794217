//! DNS servers for containers. Each container has one in its network namespace, which listens on
//! 127.0.0.11 over UDP and TCP.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use parking_lot::RwLock;
use skep_encoding::{Decode, Encode};
use skep_host_net::Netns;
use skep_host_net::nfnetlink::{Batch, commit};
use skep_host_net::nftables::{Expression, Family, Field, Hook, HookPoint, TCP, Table, UDP, Value};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{Answer, Transport, Zone, answer, error_reply};

/// Address of the DNS server inside each container.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const PORT: u16 = 53;
/// How long to wait for an upstream server.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of upstream servers per query.
const UPSTREAMS_MAX: usize = 3;
// The following limits apply to each container. They bound the memory and the sockets of this
// process that a container can use, however slow upstream servers are: about 2 MiB and 80 sockets.

/// Maximum number of concurrent upstream queries per container. Additional queries wait.
const FORWARDS_MAX: usize = 64;
/// Maximum number of pending UDP queries per container. The server drops additional queries, and
/// the client retries them.
const QUERIES_MAX: usize = 256;
/// Maximum number of DNS connections over TCP per container. Additional connections wait to be
/// accepted.
const CONNECTIONS_MAX: usize = 16;
/// Maximum length of a DNS query, in bytes. Typical queries are shorter than 512 bytes.
const QUERY_LEN_MAX: usize = 4096;

const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a socket error, for example because there are too many open files.
const ERROR_DELAY: Duration = Duration::from_millis(50);
const MESSAGE_LEN_MAX: usize = 65_535;

/// The settings of one container's DNS server. `K` is the type of the keys of zones.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NameServerConfig<K> {
    pub netns: PathBuf,
    /// Zones of the container's networks, in search order.
    pub networks: Vec<K>,
    /// The container's own addresses, which decide about the private names that it resolves.
    pub addresses: Vec<Ipv4Addr>,
    /// Whether queries for names outside the container's zones are forwarded to upstream servers.
    pub forward: bool,
    /// Upstream servers. If there are none, the host's DNS servers are used.
    pub resolvers: Vec<IpAddr>,
}

/// The zones of all networks, which all servers share.
type Zones<K> = Arc<RwLock<BTreeMap<K, Arc<Zone>>>>;

/// The DNS servers of all containers.
pub struct NameServers<K> {
    zones: Zones<K>,
    running: BTreeMap<String, RunningServer<K>>,
}

impl<K> Default for NameServers<K> {
    fn default() -> Self {
        Self { zones: Arc::default(), running: BTreeMap::new() }
    }
}

impl<K> std::fmt::Debug for NameServers<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NameServers").field("running", &self.running.len()).finish_non_exhaustive()
    }
}

impl<K: Ord + Clone + Send + Sync + 'static> NameServers<K> {
    /// Changes a zone. Does nothing if it does not exist.
    pub fn change(&self, id: &K, change: impl FnOnce(&mut Zone)) {
        let mut zones = self.zones.write();
        if let Some(zone) = zones.get_mut(id) {
            change(Arc::make_mut(zone));
        }
    }

    /// Updates all zones, and starts and stops servers. Returns the containers whose server could
    /// not be started, with the errors.
    pub async fn update(
        &mut self,
        wanted_zones: &BTreeMap<K, Zone>,
        wanted: &BTreeMap<String, NameServerConfig<K>>,
    ) -> Vec<(String, io::Error)> {
        {
            let mut zones = self.zones.write();
            zones.retain(|id, _| wanted_zones.contains_key(id));
            for (id, zone) in wanted_zones {
                if zones.get(id).is_none_or(|current| **current != *zone) {
                    zones.insert(id.clone(), Arc::new(zone.clone()));
                }
            }
        }
        let is_outdated = |(id, running): &(&String, &RunningServer<K>)| {
            wanted.get(*id).is_none_or(|config| config.netns != running.server.config().netns)
        };
        let outdated: Vec<String> = self.running.iter().filter(is_outdated).map(|(id, _)| id.clone()).collect();
        for running in outdated.iter().filter_map(|id| self.running.remove(id)) {
            running.stop_and_wait().await;
        }
        let mut failed = Vec::new();
        for (id, config) in wanted {
            if let Some(running) = self.running.get(id) {
                running.server.configure(config);
                continue;
            }
            match RunningServer::start(config.clone(), self.zones.clone()).await {
                Ok(running) => drop(self.running.insert(id.clone(), running)),
                Err(error) => failed.push((id.clone(), error)),
            }
        }
        failed
    }
}

/// Opens the sockets of a server in the namespace of its container.
///
/// The sockets use a random port, so that the container can run its own DNS server on `0.0.0.0:53`.
/// nftables rules in the namespace translate between port 53 and the random port.
fn bind() -> io::Result<(std::net::UdpSocket, std::net::TcpListener)> {
    let tcp = std::net::TcpListener::bind((ADDRESS, 0))?;
    let port = tcp.local_addr()?.port();
    let udp = std::net::UdpSocket::bind((ADDRESS, port))?;
    match commit(port_rules(port)) {
        Ok(()) => Ok((udp, tcp)),
        // Without the nftables rules that redirect port 53, listen on port 53 directly so that DNS
        // still works.
        Err(_) => Ok((std::net::UdpSocket::bind((ADDRESS, PORT))?, std::net::TcpListener::bind((ADDRESS, PORT))?)),
    }
}

/// Returns nftables rules that rewrite the destination port of queries from 53 to `port`, and the
/// source port of replies from `port` back to 53.
///
/// Programs in the container may use connection tracking, which can only match a reply to its query
/// if it sees port 53 in both. It runs at priority -200, so queries are rewritten after it (-150)
/// and replies before it (-300).
fn port_rules(port: u16) -> Batch {
    let change = |address: Field, side: Field, from: u16, to: u16| {
        let rule = |protocol| {
            vec![
                Expression::Is(address, IpAddr::from(ADDRESS).into()),
                Expression::Is(Field::Protocol, Value::Protocol(protocol)),
                Expression::Is(side, Value::Port(from)),
                Expression::SetPort(protocol, side, to),
            ]
        };
        [UDP, TCP].map(rule).into()
    };
    let mut table = Table::new(Family::V4, "skep_dns");
    let queries = change(Field::Destination, Field::DestinationPort, PORT, port);
    table.hook("queries", Hook::filter(HookPoint::Output, -150), queries);
    let replies = change(Field::Source, Field::SourcePort, port, PORT);
    table.hook("replies", Hook::filter(HookPoint::Output, -300), replies);
    let mut batch = Batch::default();
    table.replace(&mut batch);
    batch
}

/// A server with its background tasks.
struct RunningServer<K> {
    server: Arc<Server<K>>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// The server of one container.
struct Server<K> {
    config: RwLock<Arc<NameServerConfig<K>>>,
    zones: Zones<K>,
    forwards: Semaphore,
    pending_queries: Arc<Semaphore>,
    connections: Arc<Semaphore>,
}

impl<K: Ord + Clone + Send + Sync + 'static> RunningServer<K> {
    async fn start(config: NameServerConfig<K>, zones: Zones<K>) -> io::Result<Self> {
        let netns = Netns::open(&config.netns)?;
        let (udp, tcp) = netns
            .run(|| {
                let (udp, tcp) = bind()?;
                udp.set_nonblocking(true)?;
                tcp.set_nonblocking(true)?;
                Ok((udp, tcp))
            })
            .await?;
        let udp = Arc::new(UdpSocket::from_std(udp)?);
        let tcp = TcpListener::from_std(tcp)?;
        let server = Arc::new(Server::new(config, zones));
        let running = Self { server, stop: CancellationToken::new(), tasks: TaskTracker::new() };
        let server = running.server.clone();
        let tasks = running.tasks.clone();
        running.spawn(server.clone().serve_tcp(tcp));
        running.spawn(server.serve_udp(udp, tasks, running.stop.clone()));
        Ok(running)
    }

    fn spawn(&self, serving: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(serving).await });
    }

    /// Stops the DNS server, and waits until its address is free for a new server.
    async fn stop_and_wait(self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl<K: Ord + Clone + Send + Sync + 'static> Server<K> {
    fn new(config: NameServerConfig<K>, zones: Zones<K>) -> Self {
        Self {
            config: RwLock::new(Arc::new(config)),
            zones,
            forwards: Semaphore::new(FORWARDS_MAX),
            pending_queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        }
    }

    fn config(&self) -> Arc<NameServerConfig<K>> {
        self.config.read().clone()
    }

    /// Changes the settings of the server.
    fn configure(&self, wanted: &NameServerConfig<K>) {
        let mut config = self.config.write();
        if **config != *wanted {
            *config = Arc::new(wanted.clone());
        }
    }

    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>, tasks: TaskTracker, stop: CancellationToken) {
        let mut buffer = vec![0; QUERY_LEN_MAX];
        loop {
            let Ok((len, from)) = socket.recv_from(&mut buffer).await else {
                tokio::time::sleep(ERROR_DELAY).await;
                continue;
            };
            let query = &buffer[..len];
            match self.answer(query, Transport::Udp) {
                // If the reply is lost, the container sends its query again.
                Answer::Reply(reply) => drop(socket.try_send_to(&reply, from)),
                Answer::Ignore => {}
                Answer::Forward => {
                    let Ok(permit) = self.pending_queries.clone().try_acquire_owned() else { continue };
                    let server = self.clone();
                    let socket = socket.clone();
                    let stop = stop.clone();
                    let query = query.to_vec();
                    tasks.spawn(async move {
                        let _permit = permit;
                        let forwarding = server.forward(&query, Transport::Udp);
                        if let Some(Some(reply)) = stop.run_until_cancelled(forwarding).await {
                            drop(socket.send_to(&reply, from).await);
                        }
                    });
                }
            }
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        loop {
            // The semaphore is never closed.
            let Ok(permit) = self.connections.clone().acquire_owned().await else { return };
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ERROR_DELAY).await;
                continue;
            };
            let server = self.clone();
            tokio::spawn(async move {
                let _permit = permit;
                drop(tokio::time::timeout(CONNECTION_TIMEOUT, server.serve_connection(stream)).await);
            });
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream) -> io::Result<()> {
        loop {
            let Ok(len) = stream.read_u16().await else { return Ok(()) };
            let len = usize::from(len);
            if len > QUERY_LEN_MAX {
                return Ok(());
            }
            let mut query = vec![0; len];
            stream.read_exact(&mut query).await?;
            let reply = match self.answer(&query, Transport::Tcp) {
                Answer::Reply(reply) => Some(reply),
                Answer::Ignore => None,
                Answer::Forward => self.forward(&query, Transport::Tcp).await,
            };
            let Some(reply) = reply else { return Ok(()) };
            write_message(&mut stream, &reply).await?;
        }
    }

    fn answer(&self, query: &[u8], transport: Transport) -> Answer {
        let zones: Vec<Arc<Zone>> = {
            let zones = self.zones.read();
            self.config().networks.iter().filter_map(|network| zones.get(network).cloned()).collect()
        };
        let zones: Vec<&Zone> = zones.iter().map(AsRef::as_ref).collect();
        // A counter would skip addresses, because clients send their queries in fixed patterns.
        answer(query, &zones, &self.config().addresses, transport, rand::random::<u32>() as usize)
    }

    /// Forwards a query to the upstream servers, one after the other.
    async fn forward(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let reply_with = |code| match error_reply(query, code, transport) {
            Answer::Reply(reply) => Some(reply),
            Answer::Forward | Answer::Ignore => None,
        };
        let config = self.config();
        if !config.forward {
            // Containers in internal networks must not reach the outside, not even through DNS.
            return reply_with(ResponseCode::NXDomain);
        }
        let _permit = self.forwards.acquire().await.ok()?;
        let resolvers = if config.resolvers.is_empty() { host_resolvers() } else { config.resolvers.clone() };
        // With `--dns 127.0.0.11`, this server would ask itself.
        for resolver in resolvers.into_iter().filter(|&resolver| resolver != ADDRESS).take(UPSTREAMS_MAX) {
            let to = SocketAddr::new(resolver, PORT);
            let forwarding = async {
                match transport {
                    Transport::Udp => forward_udp(to, query).await,
                    Transport::Tcp => forward_tcp(to, query).await,
                }
            };
            if let Ok(Ok(reply)) = tokio::time::timeout(UPSTREAM_TIMEOUT, forwarding).await {
                return Some(reply);
            }
        }
        reply_with(ResponseCode::ServFail)
    }
}

async fn forward_udp(to: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { std::net::Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(to).await?;
    socket.send(query).await?;
    loop {
        // Allocate the large buffer only once a reply has arrived.
        socket.readable().await?;
        let mut reply = vec![0; MESSAGE_LEN_MAX];
        let len = match socket.try_recv(&mut reply) {
            Ok(len) => len,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        };
        // Ignore replies to other queries.
        if len >= 2 && reply[..2] == query[..2] {
            return Ok(reply[..len].to_vec());
        }
    }
}

async fn forward_tcp(to: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(to).await?;
    write_message(&mut stream, query).await?;
    let len = stream.read_u16().await?;
    let mut reply = vec![0; usize::from(len)];
    stream.read_exact(&mut reply).await?;
    Ok(reply)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    let whole = [&len.to_be_bytes()[..], message].concat();
    stream.write_all(&whole).await
}

/// Returns whether one of the host's DNS servers answers a query, as it would for a container.
pub async fn upstream_answers() -> bool {
    // A recursive query for the name servers of the root zone (RFC 1035, section 4.1), which every resolver has in its cache.
    let [high, low]: [u8; 2] = rand::random();
    let query = [high, low, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];
    let mut asking = tokio::task::JoinSet::new();
    for resolver in host_resolvers().into_iter().take(UPSTREAMS_MAX) {
        let to = SocketAddr::new(resolver, PORT);
        asking.spawn(async move { tokio::time::timeout(UPSTREAM_TIMEOUT, forward_udp(to, &query)).await });
    }
    while let Some(result) = asking.join_next().await {
        if let Ok(Ok(Ok(reply))) = result
            && reply.get(3).is_some_and(|flags| flags & 0xf != ResponseCode::ServFail.low())
        {
            return true;
        }
    }
    false
}

/// Returns the current DNS servers of the host.
fn host_resolvers() -> Vec<IpAddr> {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let servers = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.trim().parse().ok());
    servers.filter(|&server| server != IpAddr::from(ADDRESS)).collect()
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, Query};
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    fn query(name: &str) -> Vec<u8> {
        let mut message = Message::query();
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        message.to_vec().unwrap()
    }

    #[tokio::test]
    async fn forwarded_queries_are_limited_and_do_not_delay_other_replies() {
        let zone = Zone { names: [("web".to_owned(), vec![Ipv4Addr::new(10, 0, 1, 2)])].into(), ..Zone::default() };
        let config = NameServerConfig {
            netns: PathBuf::new(),
            networks: vec![1],
            addresses: Vec::new(),
            forward: true,
            resolvers: Vec::new(),
        };
        let zones: Zones<i32> = Arc::new(RwLock::new([(1, Arc::new(zone))].into()));
        let server = Arc::new(Server::new(config, zones));
        // Pretend that all upstream servers are slow.
        let _busy = server.forwards.acquire_many(u32::try_from(FORWARDS_MAX).unwrap()).await.unwrap();
        let socket = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap());
        let (tasks, stop, addr) = (TaskTracker::new(), CancellationToken::new(), socket.local_addr().unwrap());
        let serving = tokio::spawn(server.clone().serve_udp(socket, tasks.clone(), stop));

        let container = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (internal, external) = (query("web."), query("example.com."));
        let mut reply = [0; 512];
        for _ in 0..100 {
            for _ in 0..10 {
                container.send_to(&external, addr).await.unwrap();
            }
            // This reply shows that the server has read all earlier queries.
            container.send_to(&internal, addr).await.unwrap();
            let len = tokio::time::timeout(CONNECTION_TIMEOUT, container.recv(&mut reply)).await.unwrap().unwrap();
            assert_eq!(Message::from_vec(&reply[..len]).unwrap().answers.len(), 1);
        }
        assert_eq!(tasks.len(), QUERIES_MAX);
        serving.abort();
    }

    #[test]
    fn clients_that_also_ask_for_ipv6_get_every_address_first() {
        let addresses = Vec::from_iter((2..6).map(|host| Ipv4Addr::new(10, 0, 1, host)));
        let zone = Zone { names: [("web".to_owned(), addresses)].into(), ..Zone::default() };
        let config = NameServerConfig {
            netns: PathBuf::new(),
            networks: vec![1],
            addresses: Vec::new(),
            forward: false,
            resolvers: Vec::new(),
        };
        let server = Server::new(config, Arc::new(RwLock::new([(1, Arc::new(zone))].into())));
        let mut for_ipv6 = Message::query();
        for_ipv6.add_query(Query::query(Name::from_ascii("web.").unwrap(), RecordType::AAAA));
        let first_addresses = (0..200).map(|_| {
            server.answer(&for_ipv6.to_vec().unwrap(), Transport::Udp);
            let Answer::Reply(reply) = server.answer(&query("web."), Transport::Udp) else { panic!("no reply") };
            Message::from_vec(&reply).unwrap().answers[0].to_string()
        });
        assert_eq!(first_addresses.collect::<std::collections::BTreeSet<_>>().len(), 4);
    }
}
