//! The `fluentd` log driver, for servers with Fluentd's forward protocol (version 1), such as
//! Fluentd and Fluent Bit.

use std::collections::BTreeMap;
use std::io;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rmp::encode;
use serde::{Deserialize, Serialize};
use skep_units::{Timestamp, parse_size};

use super::connection::{LogConnection, LogServerAddress, with_port};
use super::protocol::{ContainerMetadata, Line, LogProtocol};
use super::tls::Tls;
use crate::options::{DriverOptions, LogConfigError};

/// The configuration of the `fluentd` log driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FluentdConfig {
    pub address: LogServerAddress,
    /// Whether containers start even if the server cannot be reached.
    pub is_async: bool,
    /// Whether timestamps have nanoseconds instead of seconds.
    pub is_precise: bool,
    /// Whether to wait for an acknowledgment of each line.
    pub wants_ack: bool,
}

pub(crate) const OPTIONS: [&str; 11] = [
    "fluentd-address",
    "fluentd-async",
    "fluentd-async-connect",
    "fluentd-async-reconnect-interval",
    "fluentd-buffer-limit",
    "fluentd-max-retries",
    "fluentd-read-timeout",
    "fluentd-request-ack",
    "fluentd-retry-wait",
    "fluentd-sub-second-precision",
    "fluentd-write-timeout",
];

const PORT: u16 = 24224;

impl FluentdConfig {
    pub(crate) fn parse(options: &BTreeMap<String, String>) -> Result<Self, LogConfigError> {
        let options = DriverOptions(options);
        let address = address(options.get("fluentd-address"));
        let address = address.map_err(|rule| options.invalid("fluentd-address", rule))?;
        for key in
            ["fluentd-retry-wait", "fluentd-async-reconnect-interval", "fluentd-write-timeout", "fluentd-read-timeout"]
        {
            let text = options.get(key);
            if !text.is_empty() && skep_units::parse_duration(text).is_none() {
                return Err(options.invalid(key, "must be a duration such as 500ms or 1s"));
            }
        }
        let retries = options.get("fluentd-max-retries");
        if !retries.is_empty() && retries.parse::<u32>().is_err() {
            return Err(options.invalid("fluentd-max-retries", "must be a number"));
        }
        let limit = options.get("fluentd-buffer-limit");
        if !limit.is_empty() && parse_size(limit).is_none() {
            return Err(options.invalid("fluentd-buffer-limit", "must be a size such as 8m"));
        }
        Ok(Self {
            address,
            is_async: options.boolean("fluentd-async", false)? || options.boolean("fluentd-async-connect", false)?,
            is_precise: options.boolean("fluentd-sub-second-precision", false)?,
            wants_ack: options.boolean("fluentd-request-ack", false)?,
        })
    }
}

fn address(text: &str) -> Result<LogServerAddress, &'static str> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("tcp", text));
    let rest = if rest.is_empty() && scheme != "unix" { "127.0.0.1" } else { rest };
    let at = || with_port(rest, PORT).ok_or("must be HOST or HOST:PORT");
    match scheme {
        "tcp" => at().map(LogServerAddress::Tcp),
        "tls" => at().map(|address| {
            let tls = Tls::for_server(&address);
            LogServerAddress::Tls(address, Box::new(tls))
        }),
        "unix" if rest.starts_with('/') => Ok(LogServerAddress::Unix(rest.into())),
        _ => Err("must be HOST:PORT, tcp://HOST:PORT, tls://HOST:PORT or unix:///PATH"),
    }
}

/// Encodes log lines for a Fluentd server.
pub(crate) struct Encoder {
    fluentd: FluentdConfig,
    tag: String,
    /// The fields that are the same in all records.
    common: BTreeMap<String, String>,
}

impl Encoder {
    pub(crate) fn new(fluentd: &FluentdConfig, container: &ContainerMetadata, tag: String) -> Self {
        let mut common = container.attributes.clone();
        common.insert("container_id".into(), container.id.clone());
        common.insert("container_name".into(), format!("/{}", container.name));
        Self { fluentd: fluentd.clone(), tag, common }
    }

    /// Returns a message: `[tag, time, record]`. `chunk` is an id that the server must return as an
    /// acknowledgment.
    fn message(&self, line: &Line<'_>, chunk: Option<&str>) -> Vec<u8> {
        let mut record: BTreeMap<&str, &str> =
            self.common.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let text = String::from_utf8_lossy(line.text);
        record.insert("source", line.stream.as_str());
        record.insert("log", &text);
        let part = line.part.as_ref().map(super::protocol::LinePart::attributes);
        record.extend(part.iter().flatten().map(|(name, value)| (*name, value.as_str())));
        let option = chunk.map(|chunk| BTreeMap::from([("chunk", chunk)]));
        let mut packed = Vec::with_capacity(line.text.len() + 256);
        let mut pack = || -> io::Result<()> {
            encode::write_array_len(&mut packed, if option.is_some() { 4 } else { 3 })?;
            encode::write_str(&mut packed, &self.tag)?;
            self.pack_time(&mut packed, line.at)?;
            pack_map(&mut packed, &record)?;
            option.iter().try_for_each(|option| pack_map(&mut packed, option))
        };
        pack().expect("writing to memory does not fail");
        packed
    }

    /// Encodes a timestamp: in seconds, or as the protocol's extension type with seconds and
    /// nanoseconds.
    fn pack_time(&self, packed: &mut Vec<u8>, at: Timestamp) -> io::Result<()> {
        let nanos = at.as_nanos().max(0).cast_unsigned();
        let seconds = nanos / 1_000_000_000;
        let rest = nanos % 1_000_000_000;
        if !self.fluentd.is_precise {
            return Ok(encode::write_uint(packed, seconds).map(drop)?);
        }
        encode::write_ext_meta(packed, 8, 0)?;
        for half in [seconds, rest] {
            packed.extend_from_slice(&u32::try_from(half).unwrap_or(u32::MAX).to_be_bytes());
        }
        Ok(())
    }
}

fn pack_map(packed: &mut Vec<u8>, map: &BTreeMap<&str, &str>) -> io::Result<()> {
    encode::write_map_len(packed, u32::try_from(map.len()).map_err(io::Error::other)?)?;
    for (name, value) in map {
        encode::write_str(packed, name)?;
        encode::write_str(packed, value)?;
    }
    Ok(())
}

impl LogProtocol for Encoder {
    fn address(&self) -> LogServerAddress {
        self.fluentd.address.clone()
    }

    fn send_line(&mut self, connection: &mut LogConnection, line: &Line<'_>) -> io::Result<()> {
        let chunk = self.fluentd.wants_ack.then(|| BASE64_STANDARD.encode(rand::random::<[u8; 16]>()));
        connection.send(&self.message(line, chunk.as_deref()))?;
        let Some(chunk) = chunk else { return Ok(()) };
        let mut response = Vec::new();
        pack_map(&mut response, &BTreeMap::from([("ack", chunk.as_str())]))?;
        connection.expect_response(&response)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::Stream;
    use crate::drivers::protocol::LinePart;

    fn encoder(options: &[(&str, &str)]) -> Encoder {
        let options = options.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        let container = ContainerMetadata { id: "0123".into(), name: "web".into(), ..ContainerMetadata::default() };
        Encoder::new(&FluentdConfig::parse(&options).unwrap(), &container, "tag".into())
    }

    type Record = BTreeMap<String, String>;

    #[test]
    fn lines_are_encoded_as_messagepack() {
        let at = Timestamp::from_nanos(1_700_000_000_123_456_789);
        let part = Some(LinePart { id: 10, ordinal: 1, is_last: false });
        let line = Line { stream: Stream::Stdout, text: b"text", at, part };
        let message = encoder(&[]).message(&line, None);
        let (tag, time, record): (String, u64, Record) = rmp_serde::from_slice(&message).unwrap();
        assert_eq!((tag.as_str(), time), ("tag", 1_700_000_000));
        let expected = [
            ("container_id", "0123"),
            ("container_name", "/web"),
            ("log", "text"),
            ("partial_id", "000000000000000a"),
            ("partial_last", "false"),
            ("partial_message", "true"),
            ("partial_ordinal", "1"),
            ("source", "stdout"),
        ];
        assert_eq!(record, expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        // The expected MessagePack encoding is an array of 3 items, a 3-byte tag, and an 8-byte
        // timestamp of extension type 0.
        let message = encoder(&[("fluentd-sub-second-precision", "true")]).message(&line, None);
        assert_eq!(message[..7], [0x93, 0xa3, b't', b'a', b'g', 0xd7, 0]);
        assert_eq!(message[7..15], [1_700_000_000_u32.to_be_bytes(), 123_456_789_u32.to_be_bytes()].concat());
        let message = encoder(&[("fluentd-request-ack", "true")]).message(&line, Some("c"));
        let (_, _, _, option): (String, u64, Record, Record) = rmp_serde::from_slice(&message).unwrap();
        assert_eq!(option["chunk"], "c");
    }

    #[test]
    fn addresses_and_options_are_validated() {
        let at = |text: &str| encoder(&[("fluentd-address", text)]).fluentd.address;
        assert_eq!(encoder(&[]).fluentd.address, LogServerAddress::Tcp("127.0.0.1:24224".into()));
        assert_eq!(at("logs.example"), LogServerAddress::Tcp("logs.example:24224".into()));
        assert_eq!(at("tcp://logs.example:1"), LogServerAddress::Tcp("logs.example:1".into()));
        assert_eq!(at("unix:///run/fluentd.sock"), LogServerAddress::Unix("/run/fluentd.sock".into()));
        assert_matches!(at("tls://logs.example:1"), LogServerAddress::Tls(_, tls) if tls.server == "logs.example");
        for (key, value) in [
            ("fluentd-address", "http://h:1"),
            ("fluentd-address", "unix://run"),
            ("fluentd-async", "maybe"),
            ("fluentd-retry-wait", "soon"),
            ("fluentd-max-retries", "-1"),
            ("fluentd-buffer-limit", "much"),
        ] {
            let options = BTreeMap::from([(key.to_owned(), value.to_owned())]);
            assert!(FluentdConfig::parse(&options).unwrap_err().to_string().contains(key), "{key}={value}");
        }
    }
}
