//! Forwards log lines to the server of a log driver.
//!
//! An unresponsive server does not block a container for long: if it does not accept a line within
//! a second, the line is dropped, and so are all others during the next 30 seconds. The local log
//! files still contain all of them.

#[cfg(feature = "cloud")]
mod cloud;

use std::io;
use std::time::{Duration, Instant};

use super::config::{LogConfig, LogDriver};
use crate::drivers::connection::LogConnection;
pub use crate::drivers::protocol::ContainerMetadata;
use crate::drivers::protocol::LogProtocol;
pub(crate) use crate::drivers::protocol::{Line, LinePart};
#[cfg(feature = "cloud")]
use crate::drivers::{cloud::BatchSender, splunk};
use crate::drivers::{fluentd, gelf, journal, syslog};

/// Returns the protocol of a log driver, or `None` if the driver does not send lines one by one.
fn protocol(config: &LogConfig, container: &ContainerMetadata) -> Option<Box<dyn LogProtocol>> {
    let tag = container.tag(&config.options);
    Some(match &config.driver {
        LogDriver::Syslog(syslog) => Box::new(syslog::Encoder::new(syslog, tag)),
        LogDriver::Journald => Box::new(journal::Encoder { container: container.clone(), tag }),
        LogDriver::Gelf(gelf) => Box::new(gelf::Encoder::new(gelf, container, &tag)),
        LogDriver::Fluentd(fluentd) => Box::new(fluentd::Encoder::new(fluentd, container, tag)),
        #[cfg(feature = "cloud")]
        LogDriver::Splunk(splunk) => Box::new(splunk::Encoder::new(splunk, container, &config.options, tag)),
        _ => return None,
    })
}

/// Forwards the log lines of one container.
pub(super) enum LogForwarder {
    /// Sends lines immediately.
    Direct(BlockingSender),
    /// Sends lines in batches from a separate thread.
    #[cfg(feature = "cloud")]
    Batched(BatchSender),
}

impl LogForwarder {
    /// Returns `None` if the driver does not forward lines.
    pub(super) fn new(config: &LogConfig, container: &ContainerMetadata) -> Option<Self> {
        #[cfg(feature = "cloud")]
        if let Some(sender) = cloud::sender(config, container) {
            return Some(Self::Batched(sender));
        }
        protocol(config, container).map(|protocol| Self::Direct(BlockingSender::new(protocol)))
    }

    /// Forwards a line. Drops it if the server does not accept it.
    pub(super) fn send(&mut self, line: &Line<'_>) {
        match self {
            Self::Direct(sender) => sender.attempt(|protocol, connection| protocol.send_line(connection, line)),
            #[cfg(feature = "cloud")]
            Self::Batched(sender) => sender.send(line),
        }
    }

    /// Sends buffered lines. Drops them if the server does not accept them.
    pub(super) fn flush(&mut self) {
        match self {
            Self::Direct(sender) => {
                sender.attempt(|protocol, connection| protocol.flush(connection));
                sender.protocol.discard();
            }
            #[cfg(feature = "cloud")]
            Self::Batched(_) => {}
        }
    }
}

/// A sender that forwards each log line synchronously, blocking the container's output meanwhile.
pub(super) struct BlockingSender {
    protocol: Box<dyn LogProtocol>,
    connection: Option<LogConnection>,
    /// The earliest time for the next connection attempt.
    next_attempt: Instant,
}

/// The delay before reconnecting to a server that refused the connection.
const RETRY_DELAY_AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// The delay before reconnecting to a server that did not respond in time.
const RETRY_DELAY_AFTER_TIMEOUT: Duration = Duration::from_secs(30);

impl BlockingSender {
    fn new(protocol: Box<dyn LogProtocol>) -> Self {
        Self { protocol, connection: None, next_attempt: Instant::now() }
    }

    fn attempt(&mut self, mut send_line: impl FnMut(&mut dyn LogProtocol, &mut LogConnection) -> io::Result<()>) {
        // If the log server has restarted, the first attempt fails on the stale connection. The
        // second attempt reconnects and resends.
        for _ in 0..2 {
            if self.connection.is_none() && !self.connect() {
                return;
            }
            let Some(connection) = &mut self.connection else { return };
            let Err(error) = send_line(&mut *self.protocol, connection) else { return };
            self.connection = None;
            if is_timeout(&error) {
                self.next_attempt = Instant::now() + RETRY_DELAY_AFTER_TIMEOUT;
                return;
            }
        }
    }

    fn connect(&mut self) -> bool {
        if Instant::now() < self.next_attempt {
            return false;
        }
        match LogConnection::to(&self.protocol.address()) {
            Ok(connection) => self.connection = Some(connection),
            Err(error) => {
                self.next_attempt = Instant::now()
                    + if is_timeout(&error) { RETRY_DELAY_AFTER_TIMEOUT } else { RETRY_DELAY_AFTER_REFUSAL };
            }
        }
        self.connection.is_some()
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// Checks that the server of a log driver can be reached before a container is started. Returns the
/// configuration with host names replaced by IP addresses. Ignores connection errors with
/// `fluentd-async=true`, with `splunk-verify-connection=false`, and for cloud services with
/// `mode=non-blocking`.
pub fn check_reachable(config: &LogConfig, container: &ContainerMetadata) -> io::Result<LogConfig> {
    #[cfg(feature = "cloud")]
    if let Some(driver) = cloud::check_reachable(config, container).transpose() {
        let failure = |error: io::Error| io::Error::other(format!("log driver {}: {error}", config.driver.as_str()));
        return Ok(LogConfig { driver: driver.map_err(failure)?, ..config.clone() });
    }
    #[cfg(not(feature = "cloud"))]
    if let LogDriver::NotBuilt(_) = config.driver {
        return Err(io::Error::other(crate::config::LogConfigError::NotBuilt(config.driver.as_str().to_owned())));
    }
    let Some(protocol) = protocol(config, container) else { return Ok(config.clone()) };
    let address = protocol.address();
    let is_async = match &config.driver {
        LogDriver::Fluentd(fluentd) => fluentd.is_async,
        #[cfg(feature = "cloud")]
        LogDriver::Splunk(splunk) => splunk.is_unchecked,
        _ => false,
    };
    let reached = address.resolved().and_then(|resolved| {
        protocol.check(&mut LogConnection::to(&resolved)?)?;
        Ok(resolved)
    });
    let resolved = match reached {
        Ok(resolved) => resolved,
        Err(_) if is_async => address.resolved().unwrap_or(address),
        Err(error) => {
            let reason = format!("log driver {}: {address}: {error}", config.driver.as_str());
            return Err(io::Error::new(error.kind(), reason));
        }
    };
    let mut config = config.clone();
    match &mut config.driver {
        LogDriver::Syslog(syslog) => syslog.address = resolved,
        LogDriver::Gelf(gelf) => gelf.address = resolved,
        LogDriver::Fluentd(fluentd) => fluentd.address = resolved,
        #[cfg(feature = "cloud")]
        LogDriver::Splunk(splunk) => splunk.address = resolved,
        _ => {}
    }
    Ok(config)
}
