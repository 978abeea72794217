//! The daemon's connection to the data path process. It starts the process if necessary, and sends
//! it the configuration.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;

use super::DataPathConfig;
use super::message::{DataPathRequest, DataPathResponse, DataPathState, TunnelStatus, receive, send};

const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the data path process may take to exit before the daemon kills it.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to the data path's process.
pub(crate) struct DataPathClient {
    stream: UnixStream,
    token: u64,
}

impl DataPathClient {
    /// Connects to the data path process. Starts the process if it is not running, and
    /// restarts it if its binary differs from the daemon's. A restart briefly delays packets but
    /// breaks no connections. The returned flag is true if a new process was started.
    pub(crate) async fn open(program: &Path, dir: &Path, config: &DataPathConfig) -> io::Result<(Self, bool)> {
        if let Ok(client) = Self::connect(&config.socket).await {
            if runs_same_binary(&client.stream) {
                return Ok((client, false));
            }
            tracing::info!("restarting the data path process: its binary differs from the daemon's");
        }
        // A process that hangs still has the UDP port.
        terminate_process(&config.socket).await;
        let file = dir.join("datapath.json");
        fs::write(&file, serde_json::to_vec(config)?)?;
        let log = fs::OpenOptions::new().create(true).append(true).open(dir.join("datapath.log"))?;
        let mut child = tokio::process::Command::new(program)
            .arg("datapath")
            .arg(&file)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .current_dir("/")
            .spawn()?;
        let deadline = tokio::time::Instant::now() + START_TIMEOUT;
        loop {
            if let Ok(client) = Self::connect(&config.socket).await {
                // The data path process may outlive the daemon. This task only reaps it if it exits
                // earlier.
                tokio::spawn(async move { drop(child.wait().await) });
                return Ok((client, true));
            }
            if let Some(status) = child.try_wait()? {
                return Err(io::Error::other(format!(
                    "the data path process exited ({status}): {}",
                    last_log_line(dir)
                )));
            }
            if tokio::time::Instant::now() >= deadline {
                // Otherwise, the process could keep the UDP port that the next attempt needs.
                child.start_kill()?;
                return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out while starting the data path process"));
            }
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
    }

    async fn connect(socket: &Path) -> io::Result<Self> {
        let mut stream = UnixStream::connect(socket).await?;
        match tokio::time::timeout(RESPONSE_TIMEOUT, receive(&mut stream)).await {
            Ok(Ok(Some(DataPathResponse::Ready))) => Ok(Self { stream, token: 0 }),
            Ok(Ok(_)) => Err(io::Error::other("the data path process sent an unexpected message")),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the data path process does not answer")),
        }
    }

    /// Sends the complete configuration, and waits until it is applied.
    pub(crate) async fn replace(&mut self, state: DataPathState) -> io::Result<()> {
        self.request(&DataPathRequest::Replace(Box::new(state))).await?;
        self.sync().await
    }

    /// Sends the changes from `before` to `after`, and waits until they are applied.
    pub(crate) async fn change(&mut self, before: &DataPathState, after: &DataPathState) -> io::Result<()> {
        let Some(change) = before.change_to(after) else { return Ok(()) };
        self.request(&DataPathRequest::Change(Box::new(change))).await?;
        self.sync().await
    }

    /// Waits until the data path process has applied all earlier requests.
    pub(crate) async fn sync(&mut self) -> io::Result<()> {
        self.token += 1;
        self.request(&DataPathRequest::Sync(self.token)).await?;
        loop {
            match self.response().await? {
                DataPathResponse::Synced(token) if token == self.token => return Ok(()),
                DataPathResponse::Synced(_) | DataPathResponse::Ready | DataPathResponse::Report(_) => {}
            }
        }
    }

    /// Returns the state of all tunnels.
    pub(crate) async fn report(&mut self) -> io::Result<Vec<TunnelStatus>> {
        self.request(&DataPathRequest::Report).await?;
        loop {
            match self.response().await? {
                DataPathResponse::Report(reports) => return Ok(reports),
                DataPathResponse::Synced(_) | DataPathResponse::Ready => {}
            }
        }
    }

    async fn request(&mut self, request: &DataPathRequest) -> io::Result<()> {
        if let Ok(sent) = tokio::time::timeout(RESPONSE_TIMEOUT, send(&mut self.stream, request)).await {
            return sent;
        }
        // Close the connection: another request after a partial one would corrupt the stream.
        self.stream.shutdown().await?;
        Err(io::Error::new(io::ErrorKind::TimedOut, "the data path process does not read requests"))
    }

    async fn response(&mut self) -> io::Result<DataPathResponse> {
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, receive(&mut self.stream)).await;
        let response = response
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the data path process does not answer"))??;
        response.ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "the data path process has exited"))
    }
}

/// Terminates the data path process that listens on `socket`. Afterwards, its UDP port is free.
pub(crate) async fn terminate_process(socket: &Path) {
    let Ok(stream) = UnixStream::connect(socket).await else { return };
    // The PID is 0 if the process is not visible in this PID namespace.
    let Some(pid) = stream.peer_cred().ok().and_then(|peer| peer.pid()).filter(|&pid| pid > 0) else { return };
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        // Ignore errors: the data path process may already have exited.
        let _ = kill(Pid::from_raw(pid), signal);
        let deadline = tokio::time::Instant::now() + EXIT_TIMEOUT;
        while is_running(pid) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Returns whether a process is still running. This includes processes whose main thread has exited
/// while other threads still use the UDP port.
fn is_running(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let is_alive = stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with(['Z', 'X']));
    is_alive || fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1)
}

/// Returns whether the process at the other end of `stream` runs the same executable as the daemon.
fn runs_same_binary(stream: &UnixStream) -> bool {
    let file = |process: &str| fs::metadata(format!("/proc/{process}/exe")).map(|meta| (meta.dev(), meta.ino()));
    let peer = stream.peer_cred().ok().and_then(|peer| file(&peer.pid()?.to_string()).ok());
    // If the executable of the data path process cannot be identified, assume that it matches the
    // daemon's: a needless restart would interrupt traffic.
    peer.is_none() || peer == file("self").ok()
}

fn last_log_line(dir: &Path) -> String {
    let log: PathBuf = dir.join("datapath.log");
    let text = fs::read_to_string(log).unwrap_or_default();
    text.lines().last().unwrap_or("its log is empty").to_owned()
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv6Addr};

    use super::*;

    #[tokio::test]
    async fn large_request_times_out_if_the_process_does_not_read() {
        let (stream, mut frozen_process) = UnixStream::pair().unwrap();
        let mut client = DataPathClient { stream, token: 0 };
        let gateways = (0..200_000).map(|number| IpAddr::V6(Ipv6Addr::from_bits(number))).collect();
        let replace = client.replace(DataPathState { gateways, ..DataPathState::default() });
        let error =
            tokio::time::timeout(RESPONSE_TIMEOUT * 4, replace).await.expect("the client gives up").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let received = tokio::time::timeout(RESPONSE_TIMEOUT, receive::<DataPathRequest>(&mut frozen_process)).await;
        assert!(received.expect("the connection ends within the request").is_err());
    }
}
