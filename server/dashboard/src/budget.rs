//! Limits the work for clients that have neither a session nor a token.
//!
//! Anybody can reach the socket for users through the dashboard's route, and one HTTP/2 connection to
//! the proxy becomes many connections here. The budget therefore counts requests, for each address that
//! the proxy reports. At its limit, a new request replaces the oldest one, so that a login always gets
//! its turn. Users who have logged in are not counted, and have the other half of the connections.

use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use skep_manager::transport::{AnonymousPeer, AnonymousPeers};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The time that an anonymous client has to send its request, and again to read the response.
const DEADLINE: Duration = Duration::from_secs(10);
/// The time after which a new connection without a request counts as anonymous.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The address under which clients count that have not come through the proxy.
const LOCAL: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The part of the budget that one connection uses.
#[derive(Clone)]
pub(crate) struct ConnectionBudget {
    peers: AnonymousPeers,
    /// Cancelled by the first request.
    first_request: CancellationToken,
    /// Keeps the place of an anonymous request until its response is sent, which ends the connection.
    answered: mpsc::Sender<AnonymousPeer>,
}

impl ConnectionBudget {
    /// Also returns a future that ends when the connection must be closed.
    pub(crate) fn new(peers: AnonymousPeers) -> (Self, impl Future<Output = ()>) {
        let (answered, mut places) = mpsc::channel(1);
        let budget = Self { peers, first_request: CancellationToken::new(), answered };
        let watched = budget.clone();
        let exhausted = async move {
            let silence = async {
                sleep(SILENCE_MAX).await;
                watched.peers.admit(LOCAL).unless_replaced(sleep(DEADLINE)).await;
            };
            if watched.first_request.run_until_cancelled(silence).await.is_none() {
                let place: AnonymousPeer = places.recv().await.expect("this future has a sender");
                place.unless_replaced(sleep(DEADLINE)).await;
            }
        };
        (budget, exhausted)
    }

    /// Waits for `response`, within the budget unless the client `is_known`.
    pub(crate) async fn run<F: Future<Output = bool>>(
        &self,
        headers: &HeaderMap,
        is_known: impl Fn() -> F,
        response: impl Future<Output = Response>,
    ) -> Response {
        self.first_request.cancel();
        if is_known().await {
            return response.await;
        }
        let address = headers.get("x-real-ip").and_then(|value| value.to_str().ok()?.parse().ok());
        let place = self.peers.admit(address.unwrap_or(LOCAL));
        let mut response = pin!(response);
        let mut response = match timeout(DEADLINE, place.unless_replaced(&mut response)).await {
            Ok(Some(response)) => response,
            // The token was so new that this manager has only learned of it during the request.
            _ if is_known().await => return response.await,
            Ok(None) => (StatusCode::TOO_MANY_REQUESTS, "too many requests without a login\n").into_response(),
            Err(_) => (StatusCode::REQUEST_TIMEOUT, "the request took too long\n").into_response(),
        };
        if !is_known().await {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            // This only fails if the connection has already ended.
            drop(self.answered.try_send(place));
        }
        response
    }
}
