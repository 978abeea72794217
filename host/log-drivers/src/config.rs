//! Parses the log driver and its options.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_units::parse_size;

#[cfg(feature = "cloud")]
use super::drivers::cloud::aws::{self, CloudWatchConfig};
#[cfg(feature = "cloud")]
use super::drivers::cloud::google::{self, CloudLoggingConfig};
use super::drivers::fluentd::{self, FluentdConfig};
use super::drivers::gelf::{self, GelfConfig};
#[cfg(feature = "cloud")]
use super::drivers::splunk::{self, SplunkConfig};
use super::drivers::syslog::{self, SyslogConfig};
pub use crate::options::LogConfigError;
use crate::options::is_template;

/// The log configuration of a container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogConfig {
    pub driver: LogDriver,
    /// The size at which a file is rotated.
    pub max_size_bytes: u64,
    pub max_files: u32,
    /// Whether to compress rotated files.
    pub compress: bool,
    /// Whether the local copy of forwarded logs is disabled (`cache-disabled`). Without the copy,
    /// `docker logs` does not work.
    pub cache_disabled: bool,
    /// The options given by the user.
    pub options: BTreeMap<String, String>,
}

/// The log driver with its specific settings. The drivers that send logs to a server also store a
/// local copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogDriver {
    /// Files with JSON lines, which other programs can read.
    JsonFile,
    /// Files in a shorter binary format, compressed after rotation.
    Local,
    /// A syslog server.
    Syslog(SyslogConfig),
    /// The host's systemd journal.
    Journald,
    /// A GELF server, such as Graylog or Logstash.
    Gelf(GelfConfig),
    /// A server with Fluentd's forward protocol.
    Fluentd(FluentdConfig),
    /// Splunk's HTTP Event Collector.
    #[cfg(feature = "cloud")]
    Splunk(SplunkConfig),
    /// Amazon `CloudWatch` Logs.
    #[cfg(feature = "cloud")]
    #[serde(rename = "awslogs")]
    CloudWatch(Box<CloudWatchConfig>),
    /// Google Cloud Logging.
    #[cfg(feature = "cloud")]
    #[serde(rename = "gcplogs")]
    CloudLogging(Box<CloudLoggingConfig>),
    None,
    /// A driver that this build lacks, as another build has stored it.
    #[cfg(not(feature = "cloud"))]
    #[serde(untagged)]
    NotBuilt(serde_json::Map<String, serde_json::Value>),
}

impl LogDriver {
    /// Returns the names of the drivers that this build has, sorted.
    pub fn names() -> Vec<&'static str> {
        let all =
            ["awslogs", "fluentd", "gcplogs", "gelf", "journald", "json-file", "local", "none", "splunk", "syslog"];
        all.into_iter().filter(|name| cfg!(feature = "cloud") || !CLOUD_DRIVERS.contains(name)).collect()
    }

    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::JsonFile => "json-file",
            Self::Local => "local",
            Self::Syslog(_) => "syslog",
            Self::Journald => "journald",
            Self::Gelf(_) => "gelf",
            Self::Fluentd(_) => "fluentd",
            #[cfg(feature = "cloud")]
            Self::Splunk(_) => "splunk",
            #[cfg(feature = "cloud")]
            Self::CloudWatch(_) => "awslogs",
            #[cfg(feature = "cloud")]
            Self::CloudLogging(_) => "gcplogs",
            Self::None => "none",
            #[cfg(not(feature = "cloud"))]
            Self::NotBuilt(stored) => {
                CLOUD_DRIVERS.into_iter().find(|name| stored.contains_key(*name)).unwrap_or("unknown")
            }
        }
    }
}

impl Default for LogConfig {
    /// Returns a configuration that keeps 5 files of 20 MB. Docker has no default limit, so its
    /// logs can fill the disk.
    fn default() -> Self {
        Self {
            driver: LogDriver::JsonFile,
            max_size_bytes: 20_000_000,
            max_files: 5,
            compress: false,
            cache_disabled: false,
            options: BTreeMap::new(),
        }
    }
}

/// The drivers that need the Cargo feature `cloud`.
const CLOUD_DRIVERS: [&str; 3] = ["awslogs", "gcplogs", "splunk"];
/// Options of all drivers: attributes of each line, the tag, and the delivery mode.
const SHARED_OPTIONS: [&str; 7] = ["labels", "labels-regex", "env", "env-regex", "tag", "mode", "max-buffer-size"];
const CACHE_OPTIONS: [&str; 4] = ["cache-disabled", "cache-max-size", "cache-max-file", "cache-compress"];
const FILE_OPTIONS: [&str; 3] = ["max-size", "max-file", "compress"];

impl LogConfig {
    /// Parses a driver's name and options. Missing values come from `default`, the daemon's default.
    pub fn parse(driver: &str, options: &BTreeMap<String, String>, default: &Self) -> Result<Self, LogConfigError> {
        let driver = if driver.is_empty() { default.driver.as_str() } else { driver };
        let mut options = options.clone();
        if driver == default.driver.as_str() {
            for (key, value) in &default.options {
                options.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
        let mut config = Self::new(driver, &options)?;
        for (key, value) in &options {
            let invalid = |rule| LogConfigError::Option { key: key.clone(), value: value.clone(), rule };
            config.driver.check_known(key, value)?;
            config.set(key, value).map_err(invalid)?;
        }
        config.options = options;
        Ok(config)
    }

    fn new(driver: &str, options: &BTreeMap<String, String>) -> Result<Self, LogConfigError> {
        let driver = match driver {
            "json-file" => LogDriver::JsonFile,
            "local" => LogDriver::Local,
            "syslog" => LogDriver::Syslog(SyslogConfig::parse(options)?),
            "journald" => LogDriver::Journald,
            "gelf" => LogDriver::Gelf(GelfConfig::parse(options)?),
            "fluentd" => LogDriver::Fluentd(FluentdConfig::parse(options)?),
            #[cfg(feature = "cloud")]
            "splunk" => LogDriver::Splunk(SplunkConfig::parse(options)?),
            #[cfg(feature = "cloud")]
            "awslogs" => LogDriver::CloudWatch(Box::new(CloudWatchConfig::parse(options)?)),
            #[cfg(feature = "cloud")]
            "gcplogs" => LogDriver::CloudLogging(Box::new(CloudLoggingConfig::parse(options)?)),
            "none" => LogDriver::None,
            other if CLOUD_DRIVERS.contains(&other) => return Err(LogConfigError::NotBuilt(other.to_owned())),
            other => return Err(LogConfigError::Driver(other.to_owned())),
        };
        let compress = !matches!(driver, LogDriver::JsonFile | LogDriver::None);
        Ok(Self { driver, compress, ..Self::default() })
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), &'static str> {
        let boolean = || value.parse::<bool>().map_err(|_| "must be true or false");
        match key {
            "max-size" | "cache-max-size" => {
                self.max_size_bytes = parse_size(value).ok_or("must be a size such as 10m")?;
            }
            "max-file" | "cache-max-file" => {
                self.max_files =
                    value.parse().ok().filter(|&count| count > 0).ok_or("must be a number greater than 0")?;
            }
            "compress" | "cache-compress" => self.compress = boolean()?,
            "cache-disabled" => self.cache_disabled = boolean()?,
            // Only validate `mode`. Blocking and non-blocking behave the same, because an
            // unresponsive log server never blocks the container for long.
            "mode" if value != "blocking" && value != "non-blocking" => return Err("must be blocking or non-blocking"),
            "max-buffer-size" if parse_size(value).is_none() => return Err("must be a size such as 4m"),
            "tag" if !is_template(value) => return Err("must be a template such as {{.Name}}/{{.ID}}"),
            "labels-regex" | "env-regex" if regex::Regex::new(value).is_err() => {
                return Err("must be a regular expression");
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the format of the local log files, or `None` if there are none.
    pub fn file_format(&self) -> Option<FileFormat> {
        match self.driver {
            LogDriver::JsonFile => Some(FileFormat::Json),
            LogDriver::Local => Some(FileFormat::Binary),
            LogDriver::None => None,
            _ => (!self.cache_disabled).then_some(FileFormat::Binary),
        }
    }
}

/// The format of log files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileFormat {
    Json,
    Binary,
}

impl LogDriver {
    /// Returns an error if the driver does not support an option.
    fn check_known(&self, key: &str, value: &str) -> Result<(), LogConfigError> {
        let (own, cache_options): (&[&str], &[&str]) = match self {
            Self::JsonFile | Self::Local => (&FILE_OPTIONS, &[]),
            Self::Syslog(_) => (&syslog::OPTIONS, &CACHE_OPTIONS),
            Self::Journald => (&[], &CACHE_OPTIONS),
            Self::Gelf(_) => (&gelf::OPTIONS, &CACHE_OPTIONS),
            Self::Fluentd(_) => (&fluentd::OPTIONS, &CACHE_OPTIONS),
            #[cfg(feature = "cloud")]
            Self::Splunk(_) => (&splunk::OPTIONS, &CACHE_OPTIONS),
            #[cfg(feature = "cloud")]
            Self::CloudWatch(_) => (&aws::OPTIONS, &CACHE_OPTIONS),
            #[cfg(feature = "cloud")]
            Self::CloudLogging(_) => (&google::OPTIONS, &CACHE_OPTIONS),
            Self::None => return Ok(()),
            #[cfg(not(feature = "cloud"))]
            Self::NotBuilt(_) => return Ok(()),
        };
        let known = [own, &SHARED_OPTIONS, cache_options].concat();
        if known.contains(&key) {
            return Ok(());
        }
        let key = key.to_owned();
        let value = value.to_owned();
        let known = known.join(", ");
        Err(LogConfigError::Unknown { driver: self.as_str(), key, value, known })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drivers::connection::LogServerAddress;

    fn parse(driver: &str, options: &[(&str, &str)]) -> Result<LogConfig, LogConfigError> {
        let options = options.iter().map(|&(key, value)| (key.into(), value.into())).collect();
        LogConfig::parse(driver, &options, &LogConfig::default())
    }

    #[test]
    fn log_options_are_validated() {
        let config = parse("json-file", &[("max-size", "1m"), ("max-file", "2")]).unwrap();
        assert_eq!((config.max_size_bytes, config.max_files, config.compress), (1 << 20, 2, false));
        for (driver, key, value) in [
            ("json-file", "max-size", "big"),
            ("json-file", "max-file", "0"),
            ("json-file", "colour", "red"),
            ("local", "syslog-address", "udp://127.0.0.1"),
            ("journald", "max-size", "1m"),
            ("syslog", "syslog-address", "tcp+tls://"),
            ("json-file", "labels-regex", "("),
            ("gelf", "gelf-address", "h:1"),
            ("fluentd", "fluentd-async", "perhaps"),
            ("syslog", "syslog-address", "udp://"),
            ("syslog", "syslog-format", "cef"),
            ("syslog", "syslog-facility", "24"),
            ("syslog", "tag", "{{.Colour}}"),
            ("local", "compress", "maybe"),
            ("local", "mode", "fast"),
        ] {
            let error = parse(driver, &[(key, value)]).unwrap_err().to_string();
            assert!(error.contains(key) && error.contains(value), "{error}");
        }
        assert!(parse("etwlogs", &[]).is_err());
    }

    #[test]
    fn syslog_address_has_defaults() {
        let options = [("syslog-address", "udp://logs.example"), ("syslog-facility", "local3")];
        let LogDriver::Syslog(syslog) = parse("syslog", &options).unwrap().driver else { panic!("another driver") };
        assert_eq!((syslog.address, syslog.facility), (LogServerAddress::Udp("logs.example:514".into()), 19));
        let LogDriver::Syslog(syslog) = parse("syslog", &[]).unwrap().driver else { panic!("another driver") };
        assert_eq!(syslog.address, LogServerAddress::Unix("/dev/log".into()));
    }

    #[test]
    fn syslog_over_tls_uses_the_configured_certificates() {
        let address = ("syslog-address", "tcp+tls://logs.example:6514");
        let options = [address, ("syslog-tls-ca-cert", "/ca.pem"), ("syslog-tls-skip-verify", "true")];
        let LogDriver::Syslog(syslog) = parse("syslog", &options).unwrap().driver else { panic!("another driver") };
        let LogServerAddress::Tls(at, tls) = syslog.address else { panic!("another way") };
        assert_eq!((at.as_str(), tls.server.as_str()), ("logs.example:6514", "logs.example"));
        assert_eq!((tls.authorities, tls.skips_verification), (Some("/ca.pem".into()), true));
        let half = parse("syslog", &[address, ("syslog-tls-key", "/key.pem")]).unwrap_err().to_string();
        assert!(half.contains("both syslog-tls-cert and syslog-tls-key"), "{half}");
    }

    #[test]
    fn missing_options_come_from_the_daemon() {
        let default = parse("local", &[("max-size", "3m"), ("max-file", "7")]).unwrap();
        let options = BTreeMap::from([("max-file".to_owned(), "2".to_owned())]);
        let config = LogConfig::parse("", &options, &default).unwrap();
        assert_eq!((config.driver.as_str(), config.max_size_bytes, config.max_files), ("local", 3 << 20, 2));
        let other = LogConfig::parse("json-file", &BTreeMap::new(), &default).unwrap();
        assert_eq!(other.max_size_bytes, LogConfig::default().max_size_bytes);
    }
}
