//! Creates the client for the cloud service that a log configuration selects.

use std::io;

use crate::config::{LogConfig, LogDriver};
use crate::drivers::cloud::{BatchSender, CloudLog, aws, google, runtime};
use crate::forward::ContainerMetadata;

/// Returns the sender for a cloud service's log driver, or `None` for other drivers.
pub(crate) fn sender(config: &LogConfig, container: &ContainerMetadata) -> Option<BatchSender> {
    match &config.driver {
        LogDriver::CloudWatch(log) => {
            let log = (**log).clone();
            let stream = container.stream(&config.options);
            let batch_config = log.batch_config();
            Some(BatchSender::new(move || aws::CloudWatchClient::new(log, &stream), batch_config))
        }
        LogDriver::CloudLogging(log) => {
            let log = (**log).clone();
            let container = container.clone();
            Some(BatchSender::new(move || google::CloudLoggingClient::new(log, &container), google::batch_config()))
        }
        _ => None,
    }
}

/// Returns a cloud driver's configuration with host details, such as the region, filled in. Also
/// checks that the service accepts log lines. Returns `None` for non-cloud drivers.
pub(crate) fn check_reachable(config: &LogConfig, container: &ContainerMetadata) -> io::Result<Option<LogDriver>> {
    let is_checked = config.options.get("mode").is_none_or(|mode| mode != "non-blocking");
    Ok(Some(match &config.driver {
        LogDriver::CloudWatch(log) => {
            let log = Box::new((**log).clone().with_host_metadata()?);
            if is_checked {
                check(|| aws::CloudWatchClient::new((*log).clone(), &container.stream(&config.options)))?;
            }
            LogDriver::CloudWatch(log)
        }
        LogDriver::CloudLogging(log) => {
            let log = Box::new((**log).clone().with_host_metadata()?);
            if is_checked {
                check(|| google::CloudLoggingClient::new((*log).clone(), container))?;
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
