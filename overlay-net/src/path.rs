//! The data path process. It owns the tunnel device and the tunnels to other nodes, and serves DNS
//! to containers. The daemon configures it over a Unix socket. It continues to run while the daemon
//! restarts, so that packets keep flowing.
//!
//! Each packet takes these steps, which [`queue`] connects:
//!
//! ```text
//! out:  TAP device ▶ choose the peer ▶ split ▶ encrypt ▶ batch ▶ UDP socket
//! in:   UDP socket ▶ decrypt ▶ check the source address ▶ merge ▶ TAP device
//! ```

mod batch_socket;
pub(crate) mod batches;
mod checksum;
pub(crate) mod client;
mod control;
mod fit;
mod frame;
mod headers;
mod merge;
pub(crate) mod message;
pub(crate) mod mtu;
pub(crate) mod peers;
mod queue;
pub(crate) mod tickle;
mod tunnels;

use std::num::{NonZeroU8, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

pub(crate) use message::TunnelStatus;
use message::{DataPathRequest, DataPathResponse, DataPathState, DnsZoneKey, receive, send};
use queue::TapQueue;
use serde::{Deserialize, Serialize};
use skep_host_net::Netns;
use skep_name_server::NameServers;
use tokio::net::{UnixListener, UnixStream};
use tunnels::Tunnels;

use crate::sys;

/// Name of the TAP device through which packets enter and leave the encrypted tunnels.
pub(crate) const DEVICE: &str = "wire0";
/// Maximum number of parallel queues of the tunnel device.
pub const DATA_PATH_QUEUES_MAX: u8 = 8;

/// Delay after an error while accepting a connection of the daemon.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The startup configuration of the data path process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DataPathConfig {
    /// Path of the network namespace for the tunnel device. The tunnels' UDP sockets stay in the
    /// host's namespace.
    pub(crate) netns: PathBuf,
    /// Path of the Unix socket on which the data path process accepts the daemon's connection.
    pub(crate) socket: PathBuf,
    pub(crate) port: u16,
    /// Number of parallel queues of the tunnel device. `None` uses half the number of CPUs.
    pub(crate) queues: Option<NonZeroU8>,
}

/// Returns the default number of queues: half the number of CPUs, because each queue has two
/// threads.
fn default_queues() -> u8 {
    let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    u8::try_from(cpus / 2).unwrap_or(u8::MAX).clamp(1, DATA_PATH_QUEUES_MAX)
}

/// Runs the data path process (`skep datapath FILE`) until it is terminated, and returns its exit
/// code.
pub fn data_path_main(config: &Path) -> i32 {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("cannot start the data path process: {error}");
            return 1;
        }
    };
    match runtime.block_on(run(config)) {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("the data path process failed: {error}");
            1
        }
    }
}

async fn run(config: &Path) -> io::Result<()> {
    let config: DataPathConfig = serde_json::from_slice(&fs::read(config)?)?;
    // Leave the daemon's session by starting a new one. This fails if the process is already a
    // session leader, which is fine.
    let _ = nix::unistd::setsid();

    // Start the threads that forward packets. They drop all packets until the daemon has sent the peers.
    let queues = config.queues.map_or_else(default_queues, NonZeroU8::get).min(DATA_PATH_QUEUES_MAX);
    let tunnels = Tunnels::listen(config.port, queues).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot use UDP port {} for overlay networks: {error}", config.port))
    })?;
    let netns = Netns::open(&config.netns)?;
    let taps = netns.run(move || sys::open_tap(DEVICE, queues)).await?;
    for (number, tap) in (0..).zip(taps) {
        TapQueue { number, tap, tunnels: tunnels.clone() }.start()?;
    }
    tunnels.start()?;

    // Serve the daemon, one connection at a time. An earlier process may have left its socket behind.
    match fs::remove_file(&config.socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&config.socket)?;
    let mut data_path =
        DataPath { tunnels, state: DataPathState::default(), names: NameServers::default(), lacks_name_server: false };
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    loop {
        let stream = tokio::select! {
            _ = terminate.recv() => return Ok(()),
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                Err(_) => {
                    // `accept` may have run out of file descriptors, so retry after a delay. Packet
                    // forwarding continues in the meantime.
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            },
        };
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            // Ignore errors on the control connection: the daemon sends its complete configuration
            // again when it reconnects.
            ended = data_path.serve_daemon(stream) => drop(ended),
        }
    }
}

/// The state of the data path process, which the daemon configures.
struct DataPath {
    tunnels: Arc<Tunnels>,
    state: DataPathState,
    names: NameServers<DnsZoneKey>,
    /// Whether a name server has failed to start. The next change tries again.
    lacks_name_server: bool,
}

impl DataPath {
    async fn serve_daemon(&mut self, mut stream: UnixStream) -> io::Result<()> {
        send(&mut stream, &DataPathResponse::Ready).await?;
        while let Some(message) = receive(&mut stream).await? {
            match message {
                DataPathRequest::Replace(state) => {
                    self.state = *state;
                    self.apply().await;
                }
                DataPathRequest::Change(change) => match change.only_names() {
                    // Only DNS records have changed, so the tunnels and the name servers can stay.
                    Some(zones) if !self.lacks_name_server => {
                        for (key, names) in zones.iter() {
                            self.names.change(key, |zone| names.apply_to(zone));
                        }
                        self.state.apply(*change);
                    }
                    Some(_) | None => {
                        self.state.apply(*change);
                        self.apply().await;
                    }
                },
                DataPathRequest::Sync(token) => send(&mut stream, &DataPathResponse::Synced(token)).await?,
                DataPathRequest::Report => {
                    send(&mut stream, &DataPathResponse::Report(self.tunnels.peers().reports())).await?
                }
            }
        }
        Ok(())
    }

    /// Makes the tunnels and the name servers match `self.state`.
    async fn apply(&mut self) {
        self.tunnels.replace_peers(&self.state);
        let failed = self.names.update(&self.state.zones, &self.state.dns_servers).await;
        self.lacks_name_server = !failed.is_empty();
        for (id, error) in failed {
            // Only log the error: the container may have just exited.
            eprintln!("cannot serve DNS to container {id}: {error}");
        }
    }
}
