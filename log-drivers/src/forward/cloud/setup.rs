//! Creates the client for the cloud service that a log configuration selects.

use std::io;

use super::{BatchSender, CloudLog, aws, google, runtime};
use crate::config::{LogConfig, LogDriver};
use crate::forward::LogSubject;

/// Returns the sender for a cloud service's log driver, or `None` for other drivers.
pub(crate) fn sender(config: &LogConfig, subject: &LogSubject) -> Option<BatchSender> {
    match &config.driver {
        LogDriver::CloudWatch(log) => {
            let (log, stream) = ((**log).clone(), subject.stream(&config.options));
            let gathering = log.gathering();
            Some(BatchSender::new(move || aws::Client::new(log, &stream), gathering))
        }
        LogDriver::CloudLogging(log) => {
            let (log, subject) = ((**log).clone(), subject.clone());
            Some(BatchSender::new(move || google::Client::new(log, &subject), google::gathering()))
        }
        _ => None,
    }
}

/// Checks that a cloud service accepts log lines, and returns its driver's configuration completed
/// with information about the host, such as the region. Returns `None` for other drivers.
pub(crate) fn check_reachable(config: &LogConfig, subject: &LogSubject) -> io::Result<Option<LogDriver>> {
    let is_checked = config.options.get("mode").is_none_or(|mode| mode != "non-blocking");
    Ok(Some(match &config.driver {
        LogDriver::CloudWatch(log) => {
            let log = Box::new((**log).clone().located()?);
            if is_checked {
                check(|| aws::Client::new((*log).clone(), &subject.stream(&config.options)))?;
            }
            LogDriver::CloudWatch(log)
        }
        LogDriver::CloudLogging(log) => {
            let log = Box::new((**log).clone().located()?);
            if is_checked {
                check(|| google::Client::new((*log).clone(), subject))?;
            }
            LogDriver::CloudLogging(log)
        }
        _ => return Ok(None),
    }))
}

/// Opens a log to check that it accepts entries.
fn check<L: CloudLog>(log: impl FnOnce() -> reqwest::Result<L>) -> io::Result<()> {
    // HTTP clients must be created within a Tokio runtime.
    let opened = runtime()?.block_on(async { log()?.open().await });
    opened.map_err(io::Error::other)
}
