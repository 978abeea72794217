//! Forwards the requests of build steps to an SSH agent of the client.

use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skep_api_types::build::{AGENT_MESSAGE_LEN_MAX, AgentConnection};
use skep_http::json::parse;
use skep_http::state::OfferedAgents;
use skep_http::{ApiError, State};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

/// Time after which a connection is closed if no build has taken it.
const OFFER_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_LEN_MAX: usize = 4096;

pub(super) fn take_connection(offered: &OfferedAgents, key: &str) -> Result<OnUpgrade, ApiError> {
    let missing = || ApiError::bad_request(format!("no SSH agent was offered with the key {key:?}"));
    offered.lock().remove(key).ok_or_else(missing)
}

/// Hands a connection to a build.
pub(super) fn take(offered: &OfferedAgents, key: &str) -> Result<ClientAgent, ApiError> {
    let connection = take_connection(offered, key)?;
    let (requests, queue) = mpsc::channel(1);
    Ok(ClientAgent { requests, _relay: AbortOnDropHandle::new(tokio::spawn(relay(connection, queue))) })
}

/// Handles `POST /skep/v1/build/agents`.
pub async fn offer(state: State, mut request: Request) -> Result<Response, ApiError> {
    let connection = hyper::upgrade::on(&mut request);
    let body = axum::body::to_bytes(request.into_body(), REQUEST_LEN_MAX).await.map_err(ApiError::bad_request)?;
    let AgentConnection { key } = parse(&body)?;
    state.build_agents.lock().insert(key.clone(), connection);
    tokio::spawn(async move {
        state.stop.run_until_cancelled(tokio::time::sleep(OFFER_TIMEOUT)).await;
        state.build_agents.lock().remove(&key);
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}

/// A message for the agent, and the channel for its reply.
type AgentRequest = (Vec<u8>, oneshot::Sender<Vec<u8>>);

/// An SSH agent of the client. All steps of a build share one connection to it.
pub(super) struct ClientAgent {
    requests: mpsc::Sender<AgentRequest>,
    /// The task that owns the connection. It finishes an exchange even if the step has ended, so
    /// that the next step does not get the reply.
    _relay: AbortOnDropHandle<io::Result<()>>,
}

impl ClientAgent {
    /// Answers the requests of a build step until it closes the connection.
    pub(super) async fn serve(&self, mut step: UnixStream) -> io::Result<()> {
        loop {
            let (reply_to, reply) = oneshot::channel();
            let request = (read_message(&mut step).await?, reply_to);
            self.requests.send(request).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            step.write_all(&reply.await.map_err(io::Error::other)?).await?;
        }
    }
}

async fn relay(connection: OnUpgrade, mut queue: mpsc::Receiver<AgentRequest>) -> io::Result<()> {
    let mut client = TokioIo::new(connection.await.map_err(io::Error::other)?);
    while let Some((request, reply_to)) = queue.recv().await {
        client.write_all(&request).await?;
        client.flush().await?;
        drop(reply_to.send(read_message(&mut client).await?));
    }
    Ok(())
}

/// Reads a message of the SSH agent protocol, including the length that precedes it.
async fn read_message(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let len = from.read_u32().await?;
    if len > AGENT_MESSAGE_LEN_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = len.to_be_bytes().to_vec();
    message.resize(size_of::<u32>() + len as usize, 0);
    from.read_exact(&mut message[size_of::<u32>()..]).await?;
    Ok(message)
}
