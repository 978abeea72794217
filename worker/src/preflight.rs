//! Checks what a prepared task will need from its host, while the task that it replaces may still run.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use skep_engine::{ContainerState, Engine};
use skep_model::container::Mount;
use skep_model::port::{PortConfig, Protocol};
use skep_model::{Task, with_causes};

/// The number of checks of a port, and the delay between them. A container that has just ended may still hold it.
const PORT_ATTEMPTS: usize = 10;
const PORT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Fails if a volume of the task cannot be mounted, or if a program of the host has one of its ports.
pub(crate) async fn check(engine: &Arc<Engine>, task: &Task) -> Result<(), String> {
    for name in task.spec.container.mounts.iter().filter_map(Mount::local_volume).map(str::to_owned) {
        let engine = engine.clone();
        let mounted = tokio::task::spawn_blocking(move || engine.volumes().try_mount(&name)).await;
        mounted.map_err(|error| error.to_string())?.map_err(|error| with_causes(&error))?;
    }
    for port in task.ports.iter().filter(|port| port.published_port != 0) {
        await_free(engine, port).await?;
    }
    Ok(())
}

async fn await_free(engine: &Engine, port: &PortConfig) -> Result<(), String> {
    let address = (port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED), port.published_port);
    for _ in 0..PORT_ATTEMPTS {
        // The task that this one replaces frees the port later.
        let is_published = engine.containers().list().iter().any(|container| match &container.state {
            ContainerState::Running(running) => running.ports.iter().any(|used| used.host_port == port.published_port),
            ContainerState::Created | ContainerState::Restarting(_) | ContainerState::Exited(_) => false,
        });
        let bound = match port.protocol {
            _ if is_published => Ok(()),
            Protocol::Tcp => TcpListener::bind(address).map(drop),
            Protocol::Udp => UdpSocket::bind(address).map(drop),
            Protocol::Sctp => Ok(()),
        };
        if !bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            return Ok(());
        }
        tokio::time::sleep(PORT_RETRY_DELAY).await;
    }
    Err(format!("cannot publish port {}: address already in use", port.label()))
}
