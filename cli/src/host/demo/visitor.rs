//! An HTTP client for the demo's services.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::hosts::{DOMAIN, DemoCluster, DemoHost, project_dir};
use crate::endpoint::TlsFiles;

const HTTPS_PORT: u16 = 443;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The time between two requests of a [`Load`].
const LOAD_INTERVAL: Duration = Duration::from_millis(20);

/// A client that trusts the cluster's certificate authority for private names.
#[derive(Clone)]
pub(super) struct Visitor(Arc<ClientConfig>);

impl Visitor {
    pub(super) fn new() -> anyhow::Result<Self> {
        let ca = project_dir().join("ca.crt");
        std::fs::write(&ca, DemoHost::Demo1.output(&["route", "ca"])?)?;
        Ok(Self(Arc::new(TlsFiles { ca: Some(ca), ..TlsFiles::default() }.config(false)?)))
    }

    /// Sends a request such as `GET /` to a host. Returns the response's body, or an error for a status other than 200.
    pub(super) fn send(
        &self,
        cluster: &DemoCluster,
        host: DemoHost,
        request: &'static str,
        body: &'static str,
    ) -> anyhow::Result<String> {
        let visitor = self.clone();
        cluster
            .spawn_client(move || visitor.exchange(host, request, body))?
            .join()
            .ok()
            .context("the client panicked")?
    }

    fn exchange(&self, host: DemoHost, request: &str, body: &str) -> anyhow::Result<String> {
        let tls = ClientConnection::new(Arc::clone(&self.0), DOMAIN.try_into()?)?;
        exchange(StreamOwned::new(tls, connect(host, HTTPS_PORT)?), request, body)
    }
}

/// Returns the first page at a published port of a host, without TLS.
pub(super) fn get_page(cluster: &DemoCluster, host: DemoHost, port: u16) -> anyhow::Result<String> {
    let client = cluster.spawn_client(move || exchange(connect(host, port)?, "GET /", ""))?;
    client.join().ok().context("the client panicked")?
}

fn connect(host: DemoHost, port: u16) -> anyhow::Result<TcpStream> {
    let socket = TcpStream::connect_timeout(&SocketAddr::from((host.address(), port)), TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

fn exchange(mut stream: impl Read + Write, request: &str, body: &str) -> anyhow::Result<String> {
    let len = body.len();
    let text =
        format!("{request} HTTP/1.1\r\nHost: {DOMAIN}\r\nContent-Length: {len}\r\nConnection: close\r\n\r\n{body}");
    stream.write_all(text.as_bytes())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("the response is incomplete")?;
    ensure!(head.starts_with("HTTP/1.1 200"), "{request} failed: {}", head.lines().next().unwrap_or_default());
    Ok(body.to_owned())
}

/// A visitor who requests the first page from all hosts in turn.
pub(super) struct Load {
    should_stop: Arc<AtomicBool>,
    thread: JoinHandle<LoadResult>,
}

#[derive(Default)]
pub(super) struct LoadResult {
    pub(super) sent: u32,
    pub(super) failed: u32,
}

impl Load {
    pub(super) fn start(cluster: &DemoCluster, visitor: Visitor) -> anyhow::Result<Self> {
        let should_stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&should_stop);
        let thread = cluster.spawn_client(move || {
            let mut result = LoadResult::default();
            for host in DemoHost::ALL.into_iter().cycle().take_while(|_| !flag.load(Ordering::Relaxed)) {
                result.sent += 1;
                result.failed += u32::from(visitor.exchange(host, "GET /", "").is_err());
                std::thread::sleep(LOAD_INTERVAL);
            }
            result
        })?;
        Ok(Self { should_stop, thread })
    }

    pub(super) fn stop(self) -> anyhow::Result<LoadResult> {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.join().ok().context("the client panicked")
    }
}
