//! Connects a client to a TCP port inside a container (`skep port-forward`).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use axum::extract::{Path, Request};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use skep_engine::ContainerState;
use skep_host_net::Netns;

use crate::query::Query;
use crate::{ApiError, State};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The state of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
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
    let tables = ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/thread-self/net/{name}")));
    let listeners = tables.iter().flatten().flat_map(|table| table.lines()).filter_map(parse_listener);
    let mut last_error = io::Error::other("no program listens on it");
    for listener in listeners.filter(|listener| listener.port() == port) {
        let addresses = match listener.ip() {
            // A socket for all IPv6 addresses usually accepts IPv4 too, and IPv6 may be disabled.
            ip if ip.is_unspecified() => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
            ip => vec![ip.to_canonical()],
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

/// Parses a line of `/proc/net/tcp` or `tcp6`. Returns `None` unless it describes a listening socket.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace().skip(1);
    let (address, port) = fields.next()?.split_once(':')?;
    fields.nth(1).filter(|state| *state == LISTENING)?;
    // The kernel prints an address as 32-bit words in the byte order of the host.
    let word = |at| Some(u32::from_str_radix(address.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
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
        let line = "0: 00000000000000000000000001000000:1538 00000000000000000000000000000000:0000 0A 0:0";
        assert_eq!(parse_listener(line), "[::1]:5432".parse().ok());
        assert_eq!(parse_listener(&line.replace("0A", "01")), None);
    }
}
