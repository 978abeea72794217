//! Keeps connections to a remote daemon for further requests. A new SSH connection takes many round trips.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};

use crate::endpoint::DaemonStream;
use crate::pipes::Body;

/// How long after its last response a connection may be reused. This is short, because a request would hang on
/// a connection that has died silently, for example when a laptop has changed its network.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// A connection, and the time of its last response.
type Kept = (SendRequest<Body>, Instant);

/// The connections of a client. Clones refer to the same ones.
#[derive(Clone, Default)]
pub(super) struct Connections(Arc<Mutex<Vec<Kept>>>);

impl Connections {
    /// Sends a request on a free connection. Only awaits `connect` if there is none.
    pub(super) async fn send(
        &self,
        connect: impl Future<Output = anyhow::Result<Box<dyn DaemonStream>>>,
        mut request: Request<Body>,
    ) -> anyhow::Result<Response<Incoming>> {
        // This thread may have been blocked. Let the runtime notice which connections have closed since.
        tokio::task::yield_now().await;
        while let Some(mut sender) = self.take_free() {
            match sender.try_send_request(request).await {
                Ok(response) => return Ok(self.keep(sender, response)),
                // The daemon may have carried out a request that was sent.
                Err(mut error) => request = error.take_message().ok_or_else(|| error.into_error())?,
            }
        }
        let (mut sender, connection) = http1::handshake(TokioIo::new(connect.await?)).await?;
        tokio::spawn(connection.with_upgrades());
        let response = sender.send_request(request).await?;
        Ok(self.keep(sender, response))
    }

    fn kept(&self) -> MutexGuard<'_, Vec<Kept>> {
        self.0.lock()
    }

    fn take_free(&self) -> Option<SendRequest<Body>> {
        let mut kept = self.kept();
        kept.retain(|(sender, since)| !sender.is_closed() && since.elapsed() < IDLE_MAX);
        let index = kept.iter().rposition(|(sender, _)| sender.is_ready())?;
        Some(kept.remove(index).0)
    }

    /// The connection becomes free once the body of `response` has been read.
    fn keep(&self, sender: SendRequest<Body>, response: Response<Incoming>) -> Response<Incoming> {
        self.kept().push((sender, Instant::now()));
        response
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use http_body_util::BodyExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::pipes::full_body;

    /// Answers `/close` and then closes, never ends the body of `/stream`, and drops `/crash` without an answer.
    async fn serve(mut stream: tokio::io::DuplexStream) {
        let mut buffer = [0; 1000];
        while stream.read(&mut buffer).await.unwrap() > 0 && !buffer.starts_with(b"GET /crash") {
            let len = if buffer.starts_with(b"GET /stream") { 9 } else { 2 };
            stream.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: {len}\r\n\r\nok").as_bytes()).await.unwrap();
            if buffer.starts_with(b"GET /close") {
                return;
            }
        }
    }

    #[tokio::test]
    async fn connection_is_used_again_unless_it_is_busy_or_closed_and_no_request_is_repeated() {
        let (connections, opened_for) = (Connections::default(), RefCell::new(Vec::new()));
        let mut streams = Vec::new();
        for path in ["/1", "/2", "/stream", "/3", "/close", "/4", "/crash", "/5"] {
            let connect = async {
                opened_for.borrow_mut().push(path);
                let (client, server) = tokio::io::duplex(1000);
                tokio::spawn(serve(server));
                Ok(Box::new(client) as Box<dyn DaemonStream>)
            };
            let sent = connections.send(connect, Request::get(path).body(full_body("")).unwrap()).await;
            match path {
                "/crash" => assert!(sent.is_err()),
                "/stream" => streams.push(sent.unwrap()),
                _ => assert_eq!(sent.unwrap().collect().await.unwrap().to_bytes(), "ok"),
            }
        }
        assert_eq!(*opened_for.borrow(), ["/1", "/3", "/4", "/5"]);
    }
}
