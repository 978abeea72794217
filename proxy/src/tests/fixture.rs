//! A proxy without its confinement, tasks for it, and clients. All use real loopback sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use skep_model::proxy::{ProxySettings, ServedCertificate, ServedRoute, ServiceRoutes};
use skep_model::route::Route;
use skep_model::{CertificateId, ClusterId, SecretBytes, ServiceId};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::listeners::Listeners;
use crate::message::SOCKET_FILE;
use crate::server::Server;
use crate::state::SharedState;
use crate::timeout::ServerTimeouts;
use crate::{Backends, ProxyClient, ProxyConfig};

pub(super) const TASK_1: Ipv4Addr = Ipv4Addr::new(127, 0, 45, 1);
pub(super) const TASK_2: Ipv4Addr = Ipv4Addr::new(127, 0, 45, 2);
pub(super) const SHORT: Duration = Duration::from_millis(100);
pub(super) type TestBody = UnsyncBoxBody<Bytes, hyper::Error>;

/// Fails the test if `future` does not end.
pub(super) async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future).await.expect("it ends in time")
}

pub(super) fn full(text: impl Into<Bytes>) -> TestBody {
    Full::new(text.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A proxy with the service `web`, whose only task is [`TASK_1`].
pub(super) struct TestProxy {
    pub(super) dir: TempDir,
    pub(super) config: ProxyConfig,
    pub(super) backends: Backends,
    pub(super) client: ProxyClient,
    pub(super) server: JoinHandle<io::Result<()>>,
    ports: [u16; 2],
    timeouts: ServerTimeouts,
    roots: RootCertStore,
}

impl TestProxy {
    pub(super) async fn start(routes: impl IntoIterator<Item = Route>) -> Self {
        Self::with_timeouts(routes, ServerTimeouts::DEFAULT).await
    }

    pub(super) async fn with_timeouts(routes: impl IntoIterator<Item = Route>, timeouts: ServerTimeouts) -> Self {
        let dir = TempDir::new().unwrap();
        let listeners = Listeners::bind([0, 0], &dir.path().join(SOCKET_FILE)).unwrap();
        let sockets = [&listeners.http, &listeners.https];
        let ports = sockets.map(|socket| socket.local_addr().unwrap().as_socket().unwrap().port());
        let (client, server) = start_server(listeners, None, timeouts, Handle::current()).await;
        let routes = routes.into_iter().map(|route| ServedRoute { route, ..ServedRoute::default() }).collect();
        let config = ProxyConfig {
            settings: ProxySettings {
                withdrawn_nodes: Vec::new(),
                cluster: ClusterId::from_u128(7),
                trusted_proxies: Vec::new(),
                ticket_keys: Vec::new(),
                dashboard: None,
                error_page: String::new(),
                logs_queries: false,
                floating_ip: None,
            },
            services: vec![ServiceRoutes { id: ServiceId::from_u128(1), name: "web".into(), routes }],
            certificates: Vec::new(),
            own_targets: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            lost: BTreeSet::new(),
            is_withdrawn: false,
        };
        let (backends, roots) = (Backends::new(), RootCertStore::empty());
        let mut proxy = Self { dir, config, backends, client, server, ports, timeouts, roots };
        proxy.set_tasks([TASK_1]).await;
        proxy
    }

    /// Starts a proxy that has the listeners of this one, but no configuration yet.
    pub(super) async fn start_successor(&self) -> (ProxyClient, JoinHandle<io::Result<()>>) {
        let (ports, path) = (self.ports, self.dir.path().join(SOCKET_FILE));
        let take_over = tokio::task::spawn_blocking(move || {
            let predecessor = std::os::unix::net::UnixStream::connect(&path).unwrap();
            (Listeners::take_over(&predecessor, ports, &path).unwrap(), predecessor)
        });
        let (listeners, predecessor) = take_over.await.unwrap();
        predecessor.set_nonblocking(true).unwrap();
        start_server(listeners, Some(predecessor.try_into().unwrap()), self.timeouts, Handle::current()).await
    }

    pub(super) async fn apply(&mut self) {
        self.client.apply(&self.config, &self.backends).await.unwrap();
    }

    pub(super) async fn set_tasks(&mut self, tasks: impl IntoIterator<Item = Ipv4Addr>) {
        self.backends.insert("web".into(), tasks.into_iter().collect());
        self.apply().await;
    }

    pub(super) fn route(&mut self, index: usize) -> &mut ServedRoute {
        &mut self.config.services[0].routes[index]
    }

    /// Returns a certificate with its key. The clients of this fixture trust it.
    pub(super) fn new_pem(&mut self, host: &str) -> SecretBytes {
        let issued = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        self.roots.add(issued.cert.der().clone()).unwrap();
        SecretBytes::new((issued.cert.pem() + &issued.signing_key.serialize_pem()).into_bytes())
    }

    pub(super) async fn issue(&mut self, host: &str) {
        let (id, pem) = (CertificateId::random(), self.new_pem(host));
        self.config.certificates.push(ServedCertificate { id, host: host.into(), pem, challenge: None });
        self.apply().await;
    }

    pub(super) async fn connect(&self) -> TcpStream {
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.ports[0])).await.unwrap()
    }

    pub(super) async fn connect_tls(
        &self,
        name: &str,
        version: &'static SupportedProtocolVersion,
    ) -> io::Result<TlsStream<TcpStream>> {
        let builder = ClientConfig::builder_with_provider(crate::tls::provider().into());
        let builder = builder.with_protocol_versions(&[version]).unwrap();
        let mut config = builder.with_root_certificates(self.roots.clone()).with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        self.connect_tls_with(name, Arc::new(config)).await
    }

    pub(super) async fn connect_tls_with(
        &self,
        name: &str,
        config: Arc<ClientConfig>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.ports[1])).await?;
        soon(TlsConnector::from(config).connect(name.to_owned().try_into().unwrap(), stream)).await
    }

    pub(super) async fn connect_http2(&self, name: &str) -> http2::SendRequest<TestBody> {
        let stream = TokioIo::new(self.connect_tls(name, &rustls::version::TLS13).await.unwrap());
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        sender
    }

    /// Opens a connection and sends `text`, in which `|` is the end of a line.
    pub(super) async fn send(&self, text: &str) -> TcpStream {
        let mut stream = self.connect().await;
        write(&mut stream, text).await;
        stream
    }

    /// Sends `text`, and returns everything until the proxy closes the connection.
    pub(super) async fn exchange(&self, text: &str) -> String {
        read_to_end(&mut self.send(text).await).await
    }

    /// Returns the response to a `GET` for `HOST/PATH`. Each of the `headers` ends with `|`.
    pub(super) async fn get(&self, address: &str, headers: &str) -> String {
        let (host, path) = address.split_once('/').unwrap();
        self.exchange(&format!("GET /{path} HTTP/1.1|Host: {host}|Connection: close|{headers}|")).await
    }
}

pub(super) async fn start_server(
    listeners: Listeners,
    predecessor: Option<UnixStream>,
    timeouts: ServerTimeouts,
    thread: Handle,
) -> (ProxyClient, JoinHandle<io::Result<()>>) {
    let (ours, daemon) = UnixStream::pair().unwrap();
    let (state, threads) = (SharedState::new(1000, timeouts), vec![thread]);
    let server = tokio::spawn(Server { state, listeners, daemon, predecessor, threads }.run());
    (ProxyClient::await_start(ours).await.unwrap(), server)
}

/// Returns a route for plain HTTP.
pub(super) fn plain(address: &str, port: u16) -> Route {
    Route { port, http_only: true, ..Route::at(address) }
}

pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), text: &str) {
    stream.write_all(text.replace('|', "\r\n").as_bytes()).await.unwrap();
}

/// Reads until the text ends with `end`. In both, `|` is the end of a line.
pub(super) async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        let byte = soon(stream.read_u8()).await.unwrap_or_else(|error| panic!("{error} after {text:?}"));
        text = format!("{text}{}", char::from(byte)).replace("\r\n", "|");
    }
    text
}

pub(super) async fn read_to_end(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut bytes = Vec::new();
    // A reset also ends the connection.
    drop(soon(stream.read_to_end(&mut bytes)).await);
    String::from_utf8_lossy(&bytes).replace("\r\n", "|")
}

/// Asserts that `text` contains each of `parts`, except for those that start with `!`.
#[track_caller]
pub(super) fn check(text: &str, parts: &[&str]) {
    for part in parts {
        let holds = part.strip_prefix('!').map_or_else(|| text.contains(part), |absent| !text.contains(absent));
        assert!(holds, "expected {part:?} in {text:?}");
    }
}

/// A task whose side of each connection is played by the test.
pub(super) struct ManualTask {
    pub(super) listener: TcpListener,
    pub(super) port: u16,
}

impl ManualTask {
    pub(super) async fn new() -> Self {
        let listener = TcpListener::bind((TASK_1, 0)).await.unwrap();
        Self { port: listener.local_addr().unwrap().port(), listener }
    }

    /// Accepts a connection, and returns it with the headers of its first request.
    pub(super) async fn accept(&self) -> (TcpStream, String) {
        let (mut stream, _) = soon(self.listener.accept()).await.unwrap();
        let head = read_until(&mut stream, "||").await;
        (stream, head)
    }
}

/// Starts a task that answers each request with a description of it, and returns its port. Lines
/// of the description start with `>`. gRPC calls get their own body back, and a trailer.
pub(super) async fn start_echo(address: impl Into<SocketAddr>) -> u16 {
    let listener = TcpListener::bind(address.into()).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let service = service_fn(move |request| echo(address, request));
                auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await
            });
        }
    });
    address.port()
}

async fn echo(task: SocketAddr, request: Request<Incoming>) -> Result<Response<TestBody>, !> {
    let (head, body) = request.into_parts();
    let line = format!("{} {} {:?}", head.method, head.uri, head.version);
    let response = Response::builder().header("task", task.ip().to_string()).header("content-type", "text/plain");
    if head.headers.get("te").is_some_and(|value| value == "trailers") {
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
        let body = body.with_trailers(std::future::ready(Some(Ok(trailers))));
        return Ok(response.header("request", line).body(body.boxed_unsync()).unwrap());
    }
    let headers: String =
        head.headers.iter().map(|(name, value)| format!(">{name}: {}|", value.to_str().unwrap())).collect();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    Ok(response.body(full(format!(">{line}|{headers}>{}.", String::from_utf8_lossy(&body)))).unwrap())
}
