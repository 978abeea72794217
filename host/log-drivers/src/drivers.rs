//! The log drivers: the options and the protocol of each, and the connections to their servers.

#[cfg(feature = "cloud")]
pub(crate) mod cloud;
pub(crate) mod connection;
pub(crate) mod fluentd;
pub(crate) mod gelf;
pub(crate) mod journal;
pub(crate) mod protocol;
#[cfg(feature = "cloud")]
pub(crate) mod splunk;
pub(crate) mod syslog;
mod tls;
