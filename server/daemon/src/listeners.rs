//! The sockets for the API: those created by the daemon, and those passed by systemd.

use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use listenfd::ListenFd;
use skep_config::{DaemonConfig, Listener};
use skep_dashboard::Dashboard;
use skep_http::{self, DaemonState, Peer, Source};
use skep_transport::{CallSender, CallStream};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use crate::tls_listener::TlsListener;

/// The file descriptor number of the first passed socket.
const LISTEN_FDS_START: usize = 3;

pub(crate) enum Socket {
    Unix(UnixListener),
    Tcp(TcpListener),
    /// The socket for proxies such as Traefik, which only lists and watches.
    ReadOnly(UnixListener),
    /// The socket that any account may open. It serves the dashboard, and the API for users with a token.
    Users(UnixListener),
}

fn users_path(config: &DaemonConfig) -> PathBuf {
    config.exec_root.join("users.sock")
}

fn read_only_path(config: &DaemonConfig) -> PathBuf {
    config.exec_root.join("read-only.sock")
}

/// Opens all sockets in the configuration. This must happen before the daemon starts other
/// processes, which could inherit the sockets passed by systemd.
pub(crate) async fn open(config: &DaemonConfig) -> anyhow::Result<Vec<Socket>> {
    let mut sockets = take_systemd_sockets(config)?;
    for listener in &config.listeners {
        sockets.push(match listener {
            Listener::Unix(path) => Socket::Unix(bind_unix(path, config.group.as_deref())?),
            Listener::Tcp(addr) => Socket::Tcp(bind_tcp(addr).await?),
            Listener::Passed(_) => continue,
        });
    }
    // These sockets are the last, because containers that mount Docker's socket get the first.
    match bind_read_only(config) {
        Ok(listener) => sockets.push(Socket::ReadOnly(listener)),
        Err(error) => tracing::warn!(error = format!("{error:#}"), "cannot create the read-only socket"),
    }
    match bind_for_users(config) {
        Ok(listener) => sockets.push(Socket::Users(listener)),
        Err(error) => tracing::warn!(error = format!("{error:#}"), "cannot create the socket for users"),
    }
    Ok(sockets)
}

/// Returns the paths of the Unix sockets.
pub(crate) fn unix_paths(sockets: &[Socket]) -> Vec<PathBuf> {
    let path = |socket: &Socket| match socket {
        Socket::Unix(listener) | Socket::ReadOnly(listener) | Socket::Users(listener) => {
            listener.local_addr().ok()?.as_pathname().map(Path::to_owned)
        }
        Socket::Tcp(_) => None,
    };
    sockets.iter().filter_map(path).collect()
}

/// Takes the sockets passed by systemd that the configuration selects with `fd://`.
fn take_systemd_sockets(config: &DaemonConfig) -> anyhow::Result<Vec<Socket>> {
    let is_selected = |number: usize| {
        let matches_number = |wanted: &Option<usize>| wanted.is_none_or(|wanted| wanted == number);
        config.listeners.iter().any(|listener| matches!(listener, Listener::Passed(wanted) if matches_number(wanted)))
    };
    if !config.listeners.iter().any(|listener| matches!(listener, Listener::Passed(_))) {
        return Ok(Vec::new());
    }
    let mut passed = ListenFd::from_env();
    let mut sockets = Vec::new();
    for index in 0..passed.len() {
        let socket = match passed.take_unix_listener(index) {
            Ok(Some(listener)) => {
                listener.set_nonblocking(true)?;
                Socket::Unix(UnixListener::from_std(listener)?)
            }
            _ => {
                let listener = passed.take_tcp_listener(index)?.context("a passed socket is invalid")?;
                listener.set_nonblocking(true)?;
                let listener = TcpListener::from_std(listener)?;
                let address = listener.local_addr()?;
                anyhow::ensure!(
                    config.tls.is_some() || address.ip().is_loopback(),
                    "the passed socket listens on {address}, where anyone on the network could take over this \
                     machine: set tlsverify, tlscacert, tlscert and tlskey, or listen on 127.0.0.1"
                );
                Socket::Tcp(listener)
            }
        };
        if is_selected(index + LISTEN_FDS_START) {
            sockets.push(socket);
        }
    }
    anyhow::ensure!(
        !sockets.is_empty(),
        "no socket was passed for fd://: start the daemon through a systemd socket unit, or use \
         unix://PATH"
    );
    Ok(sockets)
}

/// Serves the API on the sockets.
pub(crate) fn serve(
    daemon: &Arc<DaemonState>,
    dashboard: &Dashboard,
    sockets: Vec<Socket>,
    servers: &TaskTracker,
) -> anyhow::Result<()> {
    sockets.into_iter().try_for_each(|socket| serve_socket(daemon, dashboard, socket, servers))
}

/// The Unix sockets that the daemon has created. Dropping this removes them from the file system.
pub(crate) struct SocketFiles(Vec<PathBuf>);

impl SocketFiles {
    pub(crate) fn new(config: &DaemonConfig) -> Self {
        let path = |listener: &Listener| match listener {
            Listener::Unix(path) => Some(path.clone()),
            Listener::Tcp(_) | Listener::Passed(_) => None,
        };
        Self(config.listeners.iter().filter_map(path).chain([read_only_path(config), users_path(config)]).collect())
    }
}

impl Drop for SocketFiles {
    fn drop(&mut self) {
        for path in &self.0 {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// The calls that managers make to this node. The node's QUIC endpoint has checked the callers.
pub(crate) struct ManagerCalls(mpsc::Receiver<Box<dyn CallStream>>);

impl ManagerCalls {
    pub(crate) fn new() -> (CallSender, Self) {
        let (sender, calls) = mpsc::channel(1);
        (sender, Self(calls))
    }

    pub(crate) fn serve(self, daemon: &Arc<DaemonState>, servers: &TaskTracker) {
        serve_api(daemon, self, servers, |_, ()| Peer::Manager);
    }
}

impl axum::serve::Listener for ManagerCalls {
    type Io = Box<dyn CallStream>;
    type Addr = ();

    async fn accept(&mut self) -> (Self::Io, ()) {
        match self.0.recv().await {
            Some(call) => (call, ()),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<()> {
        Ok(())
    }
}

fn serve_socket(
    daemon: &Arc<DaemonState>,
    dashboard: &Dashboard,
    socket: Socket,
    servers: &TaskTracker,
) -> anyhow::Result<()> {
    let remote = |addr: &SocketAddr| Peer::Root(Source::named(String::new(), addr.ip().to_canonical().to_string()));
    match (socket, &daemon.config.tls) {
        (Socket::Unix(listener), _) => serve_api(daemon, listener, servers, |stream, _| {
            let process = stream.peer_cred().map(|it| Source::process(it.pid().unwrap_or_default(), it.uid()));
            Peer::Root(process.unwrap_or_default())
        }),
        (Socket::Tcp(listener), None) => serve_api(daemon, listener, servers, move |_, addr| remote(addr)),
        (Socket::Tcp(listener), Some(tls)) => {
            serve_api(daemon, TlsListener::new(listener, tls)?, servers, move |_, addr| remote(addr));
        }
        (Socket::ReadOnly(listener), _) => serve_api(daemon, listener, servers, |_, _| Peer::ReadOnly),
        (Socket::Users(listener), _) => drop(servers.spawn(dashboard.clone().serve_users(listener))),
    }
    Ok(())
}

/// Serves the API. `peer_of` describes the other end of a connection, which decides about its rights.
fn serve_api<L: axum::serve::Listener<Addr: std::fmt::Debug>>(
    daemon: &Arc<DaemonState>,
    listener: L,
    servers: &TaskTracker,
    peer_of: impl Fn(&L::Io, &L::Addr) -> Peer + Clone + Send + 'static,
) {
    let (daemon, stop) = (daemon.clone(), daemon.stop.clone().cancelled_owned());
    let services = tower::service_fn(move |incoming: axum::serve::IncomingStream<'_, L>| {
        let service = skep_http::service(&daemon, peer_of(incoming.io(), incoming.remote_addr()));
        std::future::ready(Ok::<_, !>(service))
    });
    let server = axum::serve(listener, services).with_graceful_shutdown(stop);
    servers.spawn(async move { drop(server.await) });
}

fn bind_for_users(config: &DaemonConfig) -> anyhow::Result<UnixListener> {
    let path = users_path(config);
    let listener = bind_unix(&path, Some("0"))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

pub(crate) async fn bind_tcp(addr: &str) -> anyhow::Result<TcpListener> {
    TcpListener::bind(addr).await.with_context(|| format!("cannot listen on tcp://{addr}"))
}

/// Creates a Unix socket that is only accessible to root and a group: the configured one, or else
/// the first that exists of `skep` and `docker`.
fn bind_unix(path: &Path, group: Option<&str>) -> anyhow::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    // Remove a socket that was left by a killed daemon, but no other file.
    if std::fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    // Container engines create an empty directory if a container mounts a missing socket. Directories
    // that contain files are not removed.
    let _ = std::fs::remove_dir(path);
    let listener = UnixListener::bind(path).with_context(|| format!("cannot listen on unix://{}", path.display()))?;
    let gid =
        match group {
            Some(name) => Some(name.parse().ok().or_else(|| group_id(name)).with_context(|| {
                format!("group {name:?} for {} not found in /etc/group: create it", path.display())
            })?),
            None => ["skep", "docker"].into_iter().find_map(group_id),
        };
    if let Some(gid) = gid {
        std::os::unix::fs::chown(path, None, Some(gid))?;
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}

/// Creates the read-only socket for root and the API's group. Without such a group, only root has access.
fn bind_read_only(config: &DaemonConfig) -> anyhow::Result<UnixListener> {
    let path = read_only_path(config);
    let listener = bind_unix(&path, config.group.as_deref())?;
    if std::fs::metadata(&path)?.gid() == 0 {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    }
    Ok(listener)
}

/// Reads a group's id from /etc/group, as a static binary cannot use the host's name services.
fn group_id(name: &str) -> Option<u32> {
    let groups = std::fs::read_to_string("/etc/group").ok()?;
    let mut rows = groups.lines().map(|line| line.split(':').collect::<Vec<_>>());
    rows.find(|row| row.first() == Some(&name))?.get(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_replaces_a_stale_socket_and_an_empty_directory_only() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sock");
        std::fs::create_dir(&path).unwrap();
        let own_group = dir.path().metadata().unwrap().gid().to_string();
        let bind = || bind_unix(&path, Some(&own_group));
        drop(bind().unwrap());
        drop(bind().unwrap());
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir_all(path.join("data")).unwrap();
        assert!(bind().is_err() && path.join("data").exists());
    }
}
