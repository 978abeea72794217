//! Sends a stream of texts to a page over a WebSocket.
//!
//! Browsers only open six HTTP/1.1 connections to a server. With server-sent events, three open pages would block all
//! other requests. WebSockets do not count.

use std::pin::pin;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocketUpgrade};
use axum::response::Response;
use futures::{SinkExt as _, Stream, StreamExt as _};

use crate::visitor::Visitor;

/// The longest silence. An empty text then tells the page that the connection works, and keeps proxies from closing it.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Pages send nothing.
const MESSAGE_LEN_MAX: usize = 1024;

/// Sends `texts` until they end, the page closes, or the visitor's session ends.
pub(crate) fn push(
    upgrade: WebSocketUpgrade,
    visitor: &Visitor,
    texts: impl Stream<Item = String> + Send + 'static,
) -> Response {
    let departure = visitor.departure();
    upgrade.max_message_size(MESSAGE_LEN_MAX).read_buffer_size(MESSAGE_LEN_MAX).on_upgrade(|socket| async move {
        let (mut sink, mut messages) = socket.split();
        let send = async {
            let mut texts = pin!(texts);
            while let Some(text) =
                tokio::time::timeout(HEARTBEAT_INTERVAL, texts.next()).await.unwrap_or(Some(String::new()))
                && sink.send(Message::text(text)).await.is_ok()
            {}
        };
        tokio::select! {
            () = send => {}
            () = async { while let Some(Ok(_)) = messages.next().await {} } => {}
            () = departure => {}
        }
    })
}
