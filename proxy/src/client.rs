//! The daemon's side: starts the proxy, configures it, and reads its metrics and requests.
//!
//! The proxy faces the internet and the daemon is root, so all replies are limited in size and time.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use skep_model::with_causes;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;

use crate::config::{Backends, ProxyConfig};
use crate::message::{Channel, Command, MESSAGES, REPLY_LEN_MAX, Reply, SOCKET_FILE};
use crate::metrics::RouteMetrics;
use crate::peer_process::PeerProcess;
use crate::request_feed::{RequestBatch, printable};

/// Settings for `malloc`. Concurrent requests free far more than the 7 blocks of each size that a thread keeps by
/// default. The rest would go to the fast bins, which are merged again for each buffer of headers.
const ALLOCATOR_SETTINGS: &str = "glibc.malloc.tcache_count=256:glibc.malloc.mxfast=0";
const LOG_FILE: &str = "proxy.log";
/// Time-out for starting the proxy, and for each command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of problems with a configuration that the daemon logs.
const PROBLEMS_MAX: usize = 20;

/// The daemon's connection to the proxy process. After an error, open a new one.
#[derive(Debug)]
pub struct ProxyClient {
    channel: Channel,
    /// The configuration and the backends that the proxy has confirmed.
    config: Option<ProxyConfig>,
    backends: Option<Backends>,
    /// The problems with `config`, which have been logged.
    problems: Vec<String>,
}

impl ProxyClient {
    /// Connects to the proxy whose socket is in `dir`. Starts one with `program proxy DIR NETNS` if
    /// none runs, or if the running one has another binary. It connects to tasks from `netns`.
    ///
    /// A new proxy only serves after the first [`apply`](Self::apply), and exits if the client is
    /// dropped before that. Until then, its predecessor keeps serving.
    pub async fn open(program: &Path, dir: &Path, netns: &Path) -> io::Result<Self> {
        if let Ok(stream) = UnixStream::connect(dir.join(SOCKET_FILE)).await {
            if PeerProcess::of(&stream).is_some_and(|process| process.differs_from(program)) {
                tracing::info!("replacing the proxy: its binary differs from the daemon's");
            } else {
                match start_messages(stream).await {
                    Ok(channel) => return Ok(Self::new(channel)),
                    Err(error) => tracing::warn!(error = with_causes(&error), "replacing the proxy"),
                }
            }
        }
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(dir.join(LOG_FILE))?;
        let mut child = tokio::process::Command::new(program)
            .arg("proxy")
            .args([dir, netns])
            .env_clear()
            .env("GLIBC_TUNABLES", ALLOCATOR_SETTINGS)
            .current_dir("/")
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        let client = Self::await_start(ours.try_into()?).await;
        if client.is_err() {
            // It could keep the ports that the next attempt needs. Usually, it has already exited.
            drop(child.kill().await);
        }
        // The proxy may outlive the daemon. This task only reaps it if it exits earlier.
        tokio::spawn(async move { child.wait().await });
        client
    }

    /// Waits until a proxy that was just started is ready for its configuration.
    pub(crate) async fn await_start(stream: UnixStream) -> io::Result<Self> {
        let mut channel = Channel::new(stream, REPLY_LEN_MAX);
        expect_ready(call(&mut channel, None).await?)?;
        Ok(Self::new(channel))
    }

    fn new(channel: Channel) -> Self {
        Self { channel, config: None, backends: None, problems: Vec::new() }
    }

    /// Sends what has changed. Returns once the proxy uses it.
    pub async fn apply(&mut self, config: &ProxyConfig, backends: &Backends) -> io::Result<()> {
        let new_config = (self.config.as_ref() != Some(config)).then_some(config);
        let new_backends = (self.backends.as_ref() != Some(backends)).then_some(backends);
        if new_config.is_none() && new_backends.is_none() {
            return Ok(());
        }
        let command = Command::Apply { config: new_config.cloned(), backends: new_backends.cloned() };
        let Reply::Applied { mut problems } = call(&mut self.channel, Some(&command)).await? else {
            return Err(unexpected_reply());
        };
        if new_config.is_some() {
            problems.truncate(PROBLEMS_MAX);
            for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
                tracing::warn!(problem = printable(problem), "the proxy cannot use a part of its configuration");
            }
            self.config = Some(config.clone());
            self.problems = problems;
        }
        self.backends = Some(backends.clone());
        Ok(())
    }

    /// Checks that the proxy answers. Fails with `TimedOut` if it hangs.
    pub async fn ping(&mut self) -> io::Result<()> {
        call(&mut self.channel, Some(&Command::Metrics)).await.map(drop)
    }

    /// Waits until the proxy has exited. This method is cancel safe.
    pub async fn exited(&mut self) {
        // A working proxy sends nothing unless it is asked.
        drop(self.channel.receive::<Reply>().await);
    }
}

/// Returns whether a proxy answers in `dir`.
pub async fn is_running(dir: &Path) -> bool {
    UnixStream::connect(dir.join(SOCKET_FILE)).await.is_ok()
}

/// Stops the proxy in `dir`, if any. Afterwards, its ports are free.
pub async fn terminate(dir: &Path) {
    let stream = UnixStream::connect(dir.join(SOCKET_FILE)).await;
    if let Some(process) = stream.ok().as_ref().and_then(PeerProcess::of) {
        // This only fails if the daemon is shutting down.
        drop(tokio::task::spawn_blocking(move || process.kill()).await);
    }
}

/// Returns the counters of all routes. The list is empty if no proxy runs.
pub async fn metrics(dir: &Path) -> io::Result<Vec<RouteMetrics>> {
    let Some(mut channel) = connect(dir).await? else { return Ok(Vec::new()) };
    let Reply::Metrics { mut routes } = call(&mut channel, Some(&Command::Metrics)).await? else {
        return Err(unexpected_reply());
    };
    // The names become labels in the text format of Prometheus.
    let is_label = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\".contains(&byte));
    routes.retain(|metrics| is_label(&metrics.route) && is_label(&metrics.service));
    Ok(routes)
}

/// The requests that a proxy has answered, and that no other reader has got.
#[derive(Debug)]
pub struct RequestLog {
    channel: Channel,
}

impl RequestLog {
    /// Fails with `NotFound` if no proxy runs.
    pub async fn follow(dir: &Path) -> io::Result<Self> {
        let not_running = || io::Error::new(io::ErrorKind::NotFound, "no proxy runs on this node");
        let mut channel = connect(dir).await?.ok_or_else(not_running)?;
        expect_ready(call(&mut channel, Some(&Command::Follow)).await?)?;
        Ok(Self { channel })
    }

    /// Returns the next requests, or `None` once the proxy has exited. This method is cancel safe.
    pub async fn next(&mut self) -> io::Result<Option<RequestBatch>> {
        match self.channel.receive().await? {
            Some(Reply::Requests { batch }) => Ok(Some(batch)),
            Some(_) => Err(unexpected_reply()),
            None => Ok(None),
        }
    }
}

/// Returns `None` if no proxy runs.
async fn connect(dir: &Path) -> io::Result<Option<Channel>> {
    match UnixStream::connect(dir.join(SOCKET_FILE)).await {
        Ok(stream) => start_messages(stream).await.map(Some),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn start_messages(mut stream: UnixStream) -> io::Result<Channel> {
    stream.write_u8(MESSAGES).await?;
    let mut channel = Channel::new(stream, REPLY_LEN_MAX);
    expect_ready(call(&mut channel, None).await?)?;
    Ok(channel)
}

/// Sends a command, if one is given, and returns the next reply.
async fn call(channel: &mut Channel, command: Option<&Command>) -> io::Result<Reply> {
    let exchange = async {
        if let Some(command) = command {
            channel.send(command).await?;
        }
        channel.receive().await
    };
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the proxy does not answer");
    match tokio::time::timeout(REPLY_TIMEOUT, exchange).await.map_err(timed_out)?? {
        Some(Reply::Failed { reason }) => Err(io::Error::other(printable(&reason))),
        Some(reply) => Ok(reply),
        None => Err(io::Error::new(io::ErrorKind::UnexpectedEof, format!("the proxy has exited: see {LOG_FILE}"))),
    }
}

fn expect_ready(reply: Reply) -> io::Result<()> {
    if matches!(reply, Reply::Ready) { Ok(()) } else { Err(unexpected_reply()) }
}

fn unexpected_reply() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the proxy sent an unexpected message")
}
