//! Serves the connection of a client, from the handshake until it is closed.

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::Version;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use skep_tls::TlsAcceptor;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::io::InspectReader;

use crate::activity::Activity;
use crate::admission::Permit;
use crate::client_socket::ClientSocket;
use crate::framing::FramingCheck;
use crate::origin::{self, Peer};
use crate::request::Client;
use crate::state::SharedState;
use crate::timeout::unless_client_stalls;
use crate::{headers, tls};

/// The maximum size of a request's headers. Larger ones get status 431.
const HEADERS_LEN_MAX: u32 = 64 << 10;
/// The maximum number of concurrent requests on an HTTP/2 connection.
const STREAMS_MAX: u32 = 128;
/// The amount of an upload that an HTTP/2 client may send ahead. The connection's window is larger
/// than a stream's, so that a request that waits for its task does not block the others.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 2 << 20;
/// The amount of a response that is buffered for a slow HTTP/2 client.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// The interval at which a connection checks whether it can close, once a successor has taken over.
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

type Transport = Either<ClientSocket, Box<TlsStream<ClientSocket>>>;

/// A connection that has been accepted and admitted.
pub(crate) struct Accepted {
    pub(crate) stream: std::net::TcpStream,
    pub(crate) peer: IpAddr,
    pub(crate) is_tls: bool,
    pub(crate) permit: Permit,
    /// The index of the thread that serves it.
    pub(crate) thread: usize,
}

/// The settings for all connections.
pub(crate) struct HttpServer {
    pub(crate) state: Arc<SharedState>,
    tls: TlsAcceptor,
    http: auto::Builder<StreamExecutor>,
}

impl HttpServer {
    pub(crate) fn new(state: Arc<SharedState>) -> io::Result<Arc<Self>> {
        let tls = tls::acceptor(state.clone(), state.clone())?;
        let mut http = auto::Builder::new(StreamExecutor);
        // `serve_requests` limits the time for headers, for both versions of HTTP.
        http.http1().header_read_timeout(None).max_buf_size(HEADERS_LEN_MAX as usize);
        // Some clients and applications only understand header names in the case that they know.
        http.http1().max_headers(headers::COUNT_MAX).preserve_header_case(true).title_case_headers(true);
        http.http2()
            .max_header_list_size(HEADERS_LEN_MAX)
            .max_concurrent_streams(STREAMS_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES);
        Ok(Arc::new(Self { state, tls, http }))
    }

    /// Serves a connection. Errors are not logged, because any client can cause them.
    pub(crate) async fn serve(self: Arc<Self>, accepted: Accepted) {
        let handshake = Box::pin(timeout(self.state.timeouts.handshake, self.handshake(accepted)));
        let Ok(Ok((transport, client))) = handshake.await else { return };
        unless_client_stalls(self.serve_requests(transport, client)).await;
    }

    async fn handshake(&self, accepted: Accepted) -> io::Result<(Transport, Arc<Client>)> {
        let Accepted { stream, mut peer, is_tls, permit, thread } = accepted;
        let activity = Activity::new();
        let mut socket = ClientSocket::new(TcpStream::from_std(stream)?, activity.clone(), permit);
        let is_trusted = |address| origin::is_in(&self.state.routing.load().trusted_proxies, address);
        if is_trusted(peer)
            && let Some(source) = socket.read_proxy_header().await?
        {
            socket.permit =
                self.state.admission.try_admit(source, is_trusted(source)).ok_or(io::ErrorKind::QuotaExceeded)?;
            peer = source;
        }
        let (transport, tls_name) = if is_tls {
            let stream = Box::new(self.tls.accept_with(socket, tls::avoid_broken_http2).await?);
            let name = stream.get_ref().1.server_name().unwrap_or_default().trim_end_matches('.').to_owned();
            (Either::Right(stream), Some(name))
        } else {
            (Either::Left(socket), None)
        };
        activity.restart_idle_time();
        let state = Arc::clone(&self.state);
        let peer = Peer::new(peer);
        let client = Client { state, thread, peer, tls_name, activity, sent_ambiguous_length: AtomicBool::new(false) };
        Ok((transport, Arc::new(client)))
    }

    /// Serves requests until the client closes the connection, or it has been idle for too long.
    ///
    /// A drain never closes an HTTP/1 connection right after a response that kept it alive, because
    /// the next request may be on its way. The next response has `Connection: close` instead.
    async fn serve_requests(&self, transport: Transport, client: Arc<Client>) {
        let activity = client.activity.clone();
        let timeouts = &self.state.timeouts;
        let mut framing = FramingCheck::default();
        let sender = Arc::clone(&client);
        let transport = InspectReader::new(transport, move |bytes| {
            framing.feed(bytes);
            sender.sent_ambiguous_length.store(framing.is_ambiguous(), Ordering::Relaxed);
        });
        let service = service_fn(move |request| Arc::clone(&client).handle(request));
        let mut connection = pin!(self.http.serve_connection_with_upgrades(TokioIo::new(transport), service));
        let mut draining = pin!(self.state.draining());
        let mut check = pin!(sleep(timeouts.first_request));
        let mut is_draining = false;
        let mut is_closing = false;
        loop {
            tokio::select! {
                biased;
                _ = &mut connection => return,
                () = &mut draining, if !is_draining => is_draining = true,
                () = &mut check => {}
            }
            let usage = activity.usage();
            let limit = match usage.version {
                _ if is_draining && !usage.is_write_blocked => timeouts.keep_alive_in_drain,
                Some(_) => timeouts.keep_alive,
                None => timeouts.first_request,
            };
            let idle = usage.idle_time();
            if is_closing && idle >= limit + timeouts.close {
                return;
            }
            if !is_closing && (idle >= limit || (is_draining && usage.version == Some(Version::HTTP_2))) {
                connection.as_mut().graceful_shutdown();
                is_closing = true;
            }
            let delay = if is_closing { timeouts.close } else { limit - idle };
            check.as_mut().reset(Instant::now() + if is_draining { DRAIN_CHECK_INTERVAL } else { delay });
        }
    }
}

/// Runs the requests of HTTP/2 connections. A request is reset if the client stops reading it.
#[derive(Clone, Copy)]
struct StreamExecutor;

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        tokio::spawn(unless_client_stalls(stream));
    }
}
