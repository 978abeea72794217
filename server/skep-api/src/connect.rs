//! Connects a client to a TCP port inside a container (`skep port-forward`).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use axum::extract::{Path, Request};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use skep_engine::ContainerState;
use skep_host_net::{Netns, tcp_sockets};
use skep_http::query::Query;
use skep_http::{ApiError, State};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub(crate) struct ConnectQuery {
    port: u16,
}

/// Connects to the port, and upgrades the client's connection to carry the data.
pub(crate) async fn connect(
    state: State,
    Path(id): Path<String>,
    Query(ConnectQuery { port }): Query<ConnectQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let ContainerState::Running(running) = state.engine.containers().inspect(&id)?.state else {
        return Err(ApiError::conflict(format!("container {id} is not running")));
    };
    let connecting = async {
        let netns = Netns::open(format!("/proc/{}/ns/net", running.pid).as_ref())?;
        tokio::net::TcpStream::from_std(netns.run(move || connect_locally(port)).await?)
    };
    let mut inside = connecting
        .await
        .map_err(|error| ApiError::conflict(format!("cannot connect to port {port} of container {id}: {error}")))?;
    let upgraded = hyper::upgrade::on(request);
    tokio::spawn(state.stop.clone().run_until_cancelled_owned(async move {
        let Ok(client) = upgraded.await else { return };
        // Ignore errors: either side may reset its connection.
        drop(tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut inside).await);
    }));
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}

/// Connects to the program that listens on `port` in the network namespace of this thread.
fn connect_locally(port: u16) -> io::Result<TcpStream> {
    let listeners = tcp_sockets::listeners()?.into_iter().map(|listener| listener.address);
    let mut last_error = io::Error::other("no program listens on it");
    for listener in listeners.filter(|listener| listener.port() == port) {
        let addresses = match listener.ip() {
            // A socket for all IPv6 addresses usually accepts IPv4 too, and IPv6 may be disabled.
            ip if ip.is_unspecified() => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
            ip => vec![ip],
        };
        for address in addresses {
            match TcpStream::connect_timeout(&SocketAddr::new(address, port), CONNECT_TIMEOUT) {
                Ok(stream) => {
                    return stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true)).map(|()| stream);
                }
                Err(error) => last_error = error,
            }
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_on_any_address() {
        for address in ["0.0.0.0:0", "127.0.0.1:0", "127.0.0.9:0"] {
            let listener = std::net::TcpListener::bind(address).unwrap();
            connect_locally(listener.local_addr().unwrap().port()).unwrap();
        }
    }
}
