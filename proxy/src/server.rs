//! The life of a proxy: waits for the first configuration, accepts connections, answers the daemon,
//! and drains once a successor has taken over.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nix::libc::{SOCK_CLOEXEC, SOCK_NONBLOCK};
use skep_model::encoding::DECODED_LEN_MAX;
use skep_model::with_causes;
use socket2::{SockAddr, SockRef, Socket};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use crate::connection::{Accepted, HttpServer};
use crate::listeners::{BACKLOG, HANDOVER_TIMEOUT, Listeners};
use crate::message::{Channel, Command, HANDOVER, MESSAGES, Reply};
use crate::request_feed::{BATCH_DELAY, RequestBatch};
use crate::state::SharedState;
use crate::{log, origin};

/// The pause after a connection could not be accepted, usually for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const POOL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A proxy that has not started to serve.
pub(crate) struct Server {
    pub(crate) state: Arc<SharedState>,
    pub(crate) listeners: Listeners,
    /// The connection to the daemon that started the proxy.
    pub(crate) daemon: UnixStream,
    /// The connection to the proxy whose listeners these are.
    pub(crate) predecessor: Option<UnixStream>,
    /// The runtimes that serve clients, one per thread.
    pub(crate) threads: Vec<Handle>,
}

impl Server {
    /// Serves until a successor has taken over and the connections are drained. Returns at once if
    /// the daemon disconnects without sending a configuration: the predecessor then carries on.
    pub(crate) async fn run(self) -> io::Result<()> {
        let Self { state, listeners, daemon, predecessor, threads } = self;
        let threads: Arc<[Handle]> = threads.into();
        let http = HttpServer::new(Arc::clone(&state))?;
        let mut daemon = Channel::new(daemon, DECODED_LEN_MAX);
        daemon.send(&Reply::Ready).await?;
        let Some(Command::Apply { config, backends }) = daemon.receive().await? else { return Ok(()) };
        let problems = state.apply(config, backends);
        // Clients of a Unix socket are told the ID of the process that last called `listen`.
        listeners.control.listen(BACKLOG)?;
        let listeners = Arc::new(listeners);
        {
            let plain = watch(&listeners.http)?;
            let tls = watch(&listeners.https)?;
            let control = watch(&listeners.control)?;
            tokio::spawn(finish_start(Arc::clone(&state), Arc::clone(&threads), daemon, predecessor, problems));
            tokio::select! {
                biased;
                () = state.draining() => {}
                never = accept_commands(&control, &state, &threads, &listeners) => match never {},
                never = accept_clients(&plain, false, &http, &threads) => match never {},
                never = accept_clients(&tls, true, &http, &threads) => match never {},
                never = close_idle_connections(&state) => match never {},
            }
        }
        drop(listeners);
        let drained = async {
            while state.admission.open_connections() > 0 {
                sleep(DRAIN_CHECK_INTERVAL).await;
            }
        };
        if timeout(state.timeouts.drain, drained).await.is_err() {
            log::write(format_args!(
                "closing {} connections to make way for a new proxy",
                state.admission.open_connections()
            ));
        }
        if !state.feed.is_empty() {
            // Let the daemon have the last records.
            sleep(4 * BATCH_DELAY).await;
        }
        Ok(())
    }
}

/// Tells the predecessor to drain, confirms the first configuration, and then answers the daemon.
async fn finish_start(
    state: Arc<SharedState>,
    threads: Arc<[Handle]>,
    mut daemon: Channel,
    predecessor: Option<UnixStream>,
    problems: Vec<String>,
) -> io::Result<()> {
    if let Some(mut predecessor) = predecessor {
        let retire = async {
            predecessor.write_u8(HANDOVER).await?;
            predecessor.read(&mut [0]).await
        };
        if timeout(HANDOVER_TIMEOUT, retire).await.is_err() {
            log::write(format_args!("the previous proxy has not confirmed that it stopped accepting connections"));
        }
    }
    daemon.send(&Reply::Applied { problems }).await?;
    answer_commands(&state, &threads, daemon).await
}

#[expect(unsafe_code, reason = "tokio has no safe function to watch a file descriptor")]
fn watch(listener: &Socket) -> io::Result<AsyncFd<BorrowedFd<'_>>> {
    // SAFETY: the borrow keeps the descriptor open until the `AsyncFd` is dropped, which always happens.
    unsafe { AsyncFd::register_with_interest(listener.as_fd(), Interest::READABLE) }.map_err(Into::into)
}

async fn accept(listener: &AsyncFd<BorrowedFd<'_>>) -> (Socket, SockAddr) {
    loop {
        // A flood on one port must not keep the thread from its other work.
        tokio::task::consume_budget().await;
        let accept = |listener: &BorrowedFd<'_>| SockRef::from(listener).accept4(SOCK_NONBLOCK | SOCK_CLOEXEC);
        match listener.async_io(Interest::READABLE, accept).await {
            Ok(accepted) => return accepted,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                log::write(format_args!("cannot accept a connection: {}", with_causes(&error)));
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Accepts connections, and gives them to the threads in turn.
async fn accept_clients(
    listener: &AsyncFd<BorrowedFd<'_>>,
    is_tls: bool,
    http: &Arc<HttpServer>,
    threads: &[Handle],
) -> ! {
    let mut thread = 0;
    loop {
        let (socket, address) = accept(listener).await;
        let Some(peer) = address.as_socket().map(|address| address.ip().to_canonical()) else { continue };
        let is_trusted = origin::is_in(&http.state.routing.load().trusted_proxies, peer);
        let Some(permit) = http.state.admission.try_admit(peer, is_trusted) else { continue };
        thread = (thread + 1) % threads.len();
        threads[thread].spawn(Arc::clone(http).serve(Accepted { stream: socket.into(), peer, is_tls, permit, thread }));
    }
}

async fn close_idle_connections(state: &SharedState) -> ! {
    loop {
        sleep(POOL_CHECK_INTERVAL).await;
        state.close_idle_connections();
    }
}

async fn accept_commands(
    listener: &AsyncFd<BorrowedFd<'_>>,
    state: &Arc<SharedState>,
    threads: &Arc<[Handle]>,
    listeners: &Arc<Listeners>,
) -> ! {
    loop {
        let (socket, _) = accept(listener).await;
        // The other side reports errors. It may also connect just to see whether the proxy runs.
        tokio::spawn(serve_control(Arc::clone(state), Arc::clone(threads), Arc::clone(listeners), socket.into()));
    }
}

async fn serve_control(
    state: Arc<SharedState>,
    threads: Arc<[Handle]>,
    listeners: Arc<Listeners>,
    socket: OwnedFd,
) -> io::Result<()> {
    let mut stream = UnixStream::from_std(socket.into())?;
    match stream.read_u8().await? {
        HANDOVER => {
            listeners.hand_over(stream.as_raw_fd())?;
            drop(listeners);
            stream.read_u8().await?;
            state.start_draining();
            Ok(())
        }
        MESSAGES => {
            drop(listeners);
            let mut channel = Channel::new(stream, DECODED_LEN_MAX);
            channel.send(&Reply::Ready).await?;
            answer_commands(&state, &threads, channel).await
        }
        _ => Ok(()),
    }
}

async fn answer_commands(state: &SharedState, threads: &[Handle], mut channel: Channel) -> io::Result<()> {
    while let Some(command) = channel.receive().await? {
        let reply = match command {
            Command::Apply { config, backends } => Reply::Applied { problems: state.apply(config, backends) },
            Command::Metrics => {
                // This is also the daemon's ping. A single thread that hangs would keep its share of the visitors waiting.
                for thread in threads {
                    thread.spawn(async {}).await?;
                }
                Reply::Metrics { routes: state.metrics() }
            }
            Command::Follow => return send_requests(state, channel).await,
        };
        channel.send(&reply).await?;
    }
    Ok(())
}

async fn send_requests(state: &SharedState, mut channel: Channel) -> io::Result<()> {
    channel.send(&Reply::Ready).await?;
    let mut is_draining = false;
    loop {
        tokio::select! {
            biased;
            _ = channel.receive::<Command>() => return Ok(()),
            () = state.draining(), if !is_draining => is_draining = true,
            () = state.feed.wait() => {}
        }
        let reply = Reply::Requests { batch: RequestBatch { is_draining, ..state.feed.take() } };
        channel.send(&reply).await?;
        if let Reply::Requests { batch } = reply {
            state.feed.recycle(batch);
        }
    }
}
