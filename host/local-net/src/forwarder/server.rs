//! The proxy process for published ports: `skep forward SOCKET`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use skep_ip::Protocol;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use super::Forward;

/// The maximum number of TCP connections and UDP clients, for all ports together. Further TCP
/// connections wait, and datagrams of further UDP clients are dropped.
const CLIENTS_MAX: usize = 16_384;
/// The listen backlog.
const BACKLOG: i32 = 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which the proxy closes its socket for an idle UDP client.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The delay after a failed `accept`, for example because there are no free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const DATAGRAM_LEN_MAX: usize = 65_536;

/// Runs the proxy until the daemon sends an empty set of ports. Returns the exit code.
pub fn forward_main(socket: &Path) -> i32 {
    // Leave the daemon's session by starting a new one. This fails if the process is already a
    // session leader, which is fine.
    let _ = nix::unistd::setsid();
    if let Ok((_, hard_limit)) = getrlimit(Resource::RLIMIT_NOFILE) {
        // If this fails, connections have to wait for free file descriptors.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(serve(socket))) {
        Ok(()) => 0,
        Err(_) => 1,
    }
}

async fn serve(socket: &Path) -> io::Result<()> {
    match fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(socket)?;
    // Anyone who can connect to this socket controls the host's ports.
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    let mut proxy = Proxy { listeners: BTreeMap::new(), clients: Arc::new(Semaphore::new(CLIENTS_MAX)) };
    loop {
        let (stream, _) = listener.accept().await?;
        // After a lost connection, wait for the daemon to connect and send all ports again.
        if let Ok(ConnectionEnd::NoPorts) = proxy.handle_daemon(stream).await {
            return fs::remove_file(socket);
        }
    }
}

enum ConnectionEnd {
    NoPorts,
    Disconnected,
}

struct Proxy {
    listeners: BTreeMap<Forward, AbortHandle>,
    clients: Arc<Semaphore>,
}

impl Proxy {
    async fn handle_daemon(&mut self, stream: UnixStream) -> io::Result<ConnectionEnd> {
        let mut stream = BufStream::new(stream);
        let mut line = String::new();
        while stream.read_line(&mut line).await? != 0 {
            let desired: BTreeSet<Forward> = serde_json::from_str(&line)?;
            let mut response = serde_json::to_vec(&self.apply(&desired).await)?;
            response.push(b'\n');
            stream.write_all(&response).await?;
            stream.flush().await?;
            if desired.is_empty() {
                return Ok(ConnectionEnd::NoPorts);
            }
            line.clear();
        }
        Ok(ConnectionEnd::Disconnected)
    }

    /// Starts and stops listening so that exactly the ports in `desired` are served. Returns a
    /// message for each port that failed.
    async fn apply(&mut self, desired: &BTreeSet<Forward>) -> Vec<String> {
        let removed: Vec<Forward> =
            self.listeners.keys().filter(|listeners| !desired.contains(listeners)).cloned().collect();
        for forward in &removed {
            self.listeners.remove(forward).as_ref().inspect(|task| task.abort());
        }
        if !removed.is_empty() {
            // Let the aborted tasks run once more, which closes their sockets.
            tokio::task::yield_now().await;
        }
        let mut failed = Vec::new();
        for forward in desired {
            if self.listeners.contains_key(forward) {
                continue;
            }
            match self.listen(forward) {
                Ok(task) => drop(self.listeners.insert(forward.clone(), task)),
                Err(error) => failed.push(format!("{}/{}: {error}", forward.at, forward.protocol.as_str())),
            }
        }
        failed
    }

    fn listen(&self, forward: &Forward) -> io::Result<AbortHandle> {
        let clients = self.clients.clone();
        let opened = open(forward.protocol, forward.at)?;
        let task = match forward.protocol {
            Protocol::Tcp => {
                let listener = tokio::net::TcpListener::from_std(TcpListener::from(opened))?;
                tokio::spawn(accept(listener, forward.clone(), clients))
            }
            Protocol::Udp => {
                let socket = tokio::net::UdpSocket::from_std(UdpSocket::from(opened))?;
                tokio::spawn(relay(socket, forward.clone(), clients))
            }
            Protocol::Sctp => return Err(io::Error::from(io::ErrorKind::Unsupported)),
        };
        Ok(task.abort_handle())
    }
}

/// Binds a socket to an address. IPv6 sockets do not accept IPv4 traffic.
pub(super) fn open(protocol: Protocol, at: SocketAddr) -> io::Result<Socket> {
    let stream = protocol == Protocol::Tcp;
    let opened = Socket::new(Domain::for_address(at), if stream { Type::STREAM } else { Type::DGRAM }, None)?;
    opened.set_nonblocking(true)?;
    if at.is_ipv6() {
        opened.set_only_v6(true)?;
    }
    if stream {
        // Allow binding while earlier connections are in the TIME_WAIT state.
        opened.set_reuse_address(true)?;
    }
    opened.bind(&at.into())?;
    if stream {
        opened.listen(BACKLOG)?;
    }
    Ok(opened)
}

async fn accept(listener: tokio::net::TcpListener, forward: Forward, clients: Arc<Semaphore>) {
    let to = forward.to;
    loop {
        let Ok((mut client, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if !forward.admits(from.ip()) {
            continue;
        }
        // Acquire the permit after `accept`: idle listeners must not count as clients. The
        // semaphore is never closed.
        let Ok(permit) = clients.clone().acquire_owned().await else { return };
        // Established connections stay open after the listener is closed. Connections that are
        // forwarded by NAT rules behave in the same way.
        tokio::spawn(async move {
            if let Ok(Ok(mut container)) = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await {
                let _ = (client.set_nodelay(true), container.set_nodelay(true));
                // Errors only mean that one side has closed the connection.
                drop(tokio::io::copy_bidirectional(&mut client, &mut container).await);
            }
            drop(permit);
        });
    }
}

/// Forwards datagrams from clients to the container and responses back, with one socket per client.
async fn relay(socket: tokio::net::UdpSocket, forward: Forward, clients: Arc<Semaphore>) {
    let to = forward.to;
    let socket = Arc::new(socket);
    let sockets: Arc<Mutex<HashMap<SocketAddr, Arc<tokio::net::UdpSocket>>>> = Arc::default();
    let mut response_tasks = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    loop {
        while response_tasks.try_join_next().is_some() {}
        let Ok((len, client)) = socket.recv_from(&mut buffer).await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if !forward.admits(client.ip()) {
            continue;
        }
        let existing = sockets.lock().get(&client).cloned();
        let client_socket = match existing {
            Some(client_socket) => client_socket,
            None => {
                // Drop datagrams if there are too many clients.
                let Ok(permit) = clients.clone().try_acquire_owned() else { continue };
                let Ok(client_socket) = connected(to).await else { continue };
                let client_socket = Arc::new(client_socket);
                sockets.lock().insert(client, client_socket.clone());
                let socket = socket.clone();
                let sockets = sockets.clone();
                let upstream = client_socket.clone();
                response_tasks.spawn(async move {
                    relay_responses(&socket, &upstream, client).await;
                    sockets.lock().remove(&client);
                    drop(permit);
                });
                client_socket
            }
        };
        // UDP does not guarantee delivery, so errors are ignored.
        drop(client_socket.send(&buffer[..len]).await);
    }
}

async fn connected(to: SocketAddr) -> io::Result<tokio::net::UdpSocket> {
    let any: SocketAddr = if to.is_ipv6() { ([0u16; 8], 0).into() } else { ([0u8; 4], 0).into() };
    let client_socket = tokio::net::UdpSocket::bind(any).await?;
    client_socket.connect(to).await?;
    Ok(client_socket)
}

async fn relay_responses(socket: &tokio::net::UdpSocket, client_socket: &tokio::net::UdpSocket, client: SocketAddr) {
    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    // An error means that the container does not listen on the port (yet). It may accept later
    // datagrams.
    while let Ok(received) = tokio::time::timeout(UDP_IDLE_TIMEOUT, client_socket.recv(&mut buffer)).await {
        if let Ok(len) = received {
            drop(socket.send_to(&buffer[..len], client).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn idle_ports_do_not_count_as_clients() {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (idle, used, container) = (bind().await, bind().await, bind().await);
        let (published, to) = (used.local_addr().unwrap(), container.local_addr().unwrap());
        let clients = Arc::new(Semaphore::new(1));
        for listener in [idle, used] {
            tokio::spawn(accept(
                listener,
                Forward { protocol: Protocol::Tcp, at: published, to, allowed_clients: Vec::new() },
                clients.clone(),
            ));
        }
        let _client = TcpStream::connect(published).await.unwrap();
        let forwarded = tokio::time::timeout(Duration::from_secs(20), container.accept()).await;
        assert!(forwarded.is_ok(), "the connection reaches the container");
    }
}
