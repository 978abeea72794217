//! The `syslog` log driver.

use std::collections::BTreeMap;
use std::io;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::connection::{LogConnection, LogServerAddress, with_port};
use super::protocol::{Line, LogProtocol, hostname};
use super::tls::Tls;
use crate::Stream;
use crate::options::{DriverOptions, LogConfigError};

/// The configuration of the `syslog` log driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyslogConfig {
    pub address: LogServerAddress,
    /// The facility (RFC 5424, section 6.2.1).
    pub facility: u8,
    pub format: SyslogFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SyslogFormat {
    /// The format of local programs: RFC 3164 without a host name.
    Local,
    Rfc3164,
    Rfc5424,
    /// RFC 5424 with microseconds.
    Rfc5424Micro,
}

pub(crate) const OPTIONS: [&str; 7] = [
    "syslog-address",
    "syslog-facility",
    "syslog-format",
    "syslog-tls-ca-cert",
    "syslog-tls-cert",
    "syslog-tls-key",
    "syslog-tls-skip-verify",
];

/// The names of facilities in `syslog.h`. The index is the code (RFC 5424, table 1).
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "", "", "",
    "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];
const DAEMON_FACILITY: u8 = 3;
const LOCAL_SOCKET: &str = "/dev/log";
const PORT: u16 = 514;

impl SyslogConfig {
    pub(crate) fn parse(options: &BTreeMap<String, String>) -> Result<Self, LogConfigError> {
        let options = DriverOptions(options);
        let address = address(&options).map_err(|rule| options.invalid("syslog-address", rule))?;
        let format = match options.get("syslog-format") {
            "" => SyslogFormat::Local,
            "rfc3164" => SyslogFormat::Rfc3164,
            "rfc5424" => SyslogFormat::Rfc5424,
            "rfc5424micro" => SyslogFormat::Rfc5424Micro,
            _ => return Err(options.invalid("syslog-format", "must be rfc3164, rfc5424 or rfc5424micro")),
        };
        let facility = match options.get("syslog-facility") {
            "" => Some(DAEMON_FACILITY),
            text => facility(text),
        };
        let facility = facility.ok_or_else(|| {
            options.invalid("syslog-facility", "must be a name such as daemon, or a number from 0 to 23")
        })?;
        Ok(Self { address, facility, format })
    }
}

fn facility(text: &str) -> Option<u8> {
    let named = FACILITIES.iter().position(|&name| name == text).and_then(|code| u8::try_from(code).ok());
    named.or_else(|| text.parse().ok().filter(|&code| usize::from(code) < FACILITIES.len()))
}

fn address(options: &DriverOptions<'_>) -> Result<LogServerAddress, &'static str> {
    let text = options.get("syslog-address");
    let at = |rest: &str| with_port(rest, PORT).ok_or("must have HOST or HOST:PORT after the scheme");
    match text.split_once("://") {
        None if text.is_empty() => Ok(LogServerAddress::Unix(LOCAL_SOCKET.into())),
        Some(("unix" | "unixgram", path)) if path.starts_with('/') => Ok(LogServerAddress::Unix(path.into())),
        Some(("udp", rest)) => at(rest).map(LogServerAddress::Udp),
        Some(("tcp", rest)) => at(rest).map(LogServerAddress::Tcp),
        Some(("tcp+tls", rest)) => {
            let address = at(rest)?;
            let file = |key: &str| Some(options.get(key)).filter(|path| !path.is_empty()).map(Into::into);
            let identity = match (file("syslog-tls-cert"), file("syslog-tls-key")) {
                (Some(certificate), Some(key)) => Some((certificate, key)),
                (None, None) => None,
                _ => return Err("a client certificate requires both syslog-tls-cert and syslog-tls-key"),
            };
            let tls = Tls {
                authorities: file("syslog-tls-ca-cert"),
                identity,
                // Like in Docker, any non-empty value disables certificate verification, even
                // `false`.
                skips_verification: !options.get("syslog-tls-skip-verify").is_empty(),
                ..Tls::for_server(&address)
            };
            Ok(LogServerAddress::Tls(address, Box::new(tls)))
        }
        _ => Err("must be unix:///PATH, udp://HOST:PORT, tcp://HOST:PORT or tcp+tls://HOST:PORT"),
    }
}

/// Returns the severity of a line (RFC 5424, table 2): informational for standard output, and error
/// for standard error.
pub(crate) const fn severity(stream: Stream) -> u8 {
    match stream {
        Stream::Stdout => 6,
        Stream::Stderr => 3,
    }
}

/// Encodes log lines for a syslog server.
pub(crate) struct Encoder {
    pub(crate) syslog: SyslogConfig,
    pub(crate) hostname: String,
    pub(crate) tag: String,
}

impl Encoder {
    pub(crate) fn new(syslog: &SyslogConfig, tag: String) -> Self {
        Self { syslog: syslog.clone(), hostname: hostname(), tag }
    }

    fn message(&self, line: &Line<'_>) -> Vec<u8> {
        let hostname = &self.hostname;
        let tag = &self.tag;
        let priority = self.syslog.facility * 8 + severity(line.stream);
        let pid = std::process::id();
        let time = jiff::Timestamp::from_nanosecond(i128::from(line.at.as_nanos())).unwrap_or_default();
        let local = || time.to_zoned_datetime(TimeZone::system());
        let head = match self.syslog.format {
            SyslogFormat::Local => format!("<{priority}>{} {tag}[{pid}]: ", local().strftime("%b %e %H:%M:%S")),
            SyslogFormat::Rfc3164 => {
                format!("<{priority}>{} {hostname} {tag}[{pid}]: ", local().strftime("%b %e %H:%M:%S"))
            }
            SyslogFormat::Rfc5424 => format!("<{priority}>1 {time:.0} {hostname} {tag} {pid} {tag} - "),
            SyslogFormat::Rfc5424Micro => format!("<{priority}>1 {time:.6} {hostname} {tag} {pid} {tag} - "),
        };
        let message = [head.as_bytes(), line.text, b"\n"].concat();
        let has_length = matches!(self.syslog.format, SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro)
            && matches!(self.syslog.address, LogServerAddress::Tls(..));
        // Over TLS, messages are preceded by their length (RFC 5425, section 4.3).
        if has_length { [format!("{} ", message.len()).as_bytes(), &message].concat() } else { message }
    }
}

impl LogProtocol for Encoder {
    fn address(&self) -> LogServerAddress {
        self.syslog.address.clone()
    }

    fn send_line(&mut self, connection: &mut LogConnection, line: &Line<'_>) -> io::Result<()> {
        connection.send(&self.message(line))
    }
}

#[cfg(test)]
mod tests {
    use skep_units::Timestamp;

    use super::*;

    #[test]
    fn lines_are_encoded_in_the_chosen_format() {
        let line = |format| {
            let syslog = SyslogConfig { address: LogServerAddress::Udp("h:1".into()), facility: 3, format };
            let encoder = Encoder { syslog, hostname: "host".into(), tag: "tag".into() };
            let at = Timestamp::from_nanos(1_700_000_000_123_456_789);
            let line = Line { stream: Stream::Stderr, text: b"text", at, part: None };
            String::from_utf8(encoder.message(&line)).unwrap()
        };
        let pid = std::process::id();
        assert_eq!(
            line(SyslogFormat::Rfc5424Micro),
            format!("<27>1 2023-11-14T22:13:20.123456Z host tag {pid} tag - text\n")
        );
        assert_eq!(line(SyslogFormat::Rfc5424), format!("<27>1 2023-11-14T22:13:20Z host tag {pid} tag - text\n"));
        assert!(line(SyslogFormat::Rfc3164).ends_with(&format!(" host tag[{pid}]: text\n")));
        assert!(line(SyslogFormat::Local).starts_with("<27>Nov 1"));
    }
}
