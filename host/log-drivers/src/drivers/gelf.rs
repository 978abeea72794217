//! The `gelf` log driver, for the Graylog Extended Log Format 1.1.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::connection::{LogConnection, LogServerAddress, with_port};
use super::protocol::{ContainerMetadata, Line, LogProtocol, hostname};
use super::syslog::severity;
use crate::options::{DriverOptions, LogConfigError};

/// The configuration of the `gelf` log driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GelfConfig {
    pub address: LogServerAddress,
    pub compression: GelfCompression,
    /// The compression level, from 0 to 9.
    pub level: u32,
}

/// The compression of UDP datagrams. TCP streams are never compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GelfCompression {
    Gzip,
    Zlib,
    None,
}

pub(crate) const OPTIONS: [&str; 5] = [
    "gelf-address",
    "gelf-compression-type",
    "gelf-compression-level",
    "gelf-tcp-max-reconnect",
    "gelf-tcp-reconnect-delay",
];

/// The default port of GELF.
const PORT: u16 = 12201;
/// The default compression level, which is the fastest.
const DEFAULT_LEVEL: u32 = 1;
/// The maximum size of a datagram that avoids fragmentation on the internet.
const DATAGRAM_LEN_MAX: usize = 1420;
/// The first bytes of each datagram of a message that was split.
const PART_MAGIC: [u8; 2] = [0x1e, 0x0f];
const PART_HEAD_LEN: usize = 12;
const PARTS_MAX: usize = 128;

impl GelfConfig {
    pub(crate) fn parse(options: &BTreeMap<String, String>) -> Result<Self, LogConfigError> {
        let options = DriverOptions(options);
        let address = match options.get("gelf-address").split_once("://") {
            Some(("udp", rest)) => with_port(rest, PORT).map(LogServerAddress::Udp),
            Some(("tcp", rest)) => with_port(rest, PORT).map(LogServerAddress::Tcp),
            _ => None,
        };
        let address = address.ok_or_else(|| {
            options.invalid("gelf-address", "required option: must be udp://HOST:PORT or tcp://HOST:PORT")
        })?;
        let is_udp = matches!(address, LogServerAddress::Udp(_));
        for key in OPTIONS {
            let is_applicable = if key.starts_with("gelf-tcp-") { !is_udp } else { is_udp || key == "gelf-address" };
            if options.0.contains_key(key) && !is_applicable {
                return Err(options.invalid(key, "gelf-compression-* options require UDP, and gelf-tcp-* options TCP"));
            }
        }
        for key in ["gelf-tcp-max-reconnect", "gelf-tcp-reconnect-delay"] {
            if !options.get(key).is_empty() && options.get(key).parse::<u32>().is_err() {
                return Err(options.invalid(key, "must be a number"));
            }
        }
        let compression = match options.get("gelf-compression-type") {
            "" | "gzip" => GelfCompression::Gzip,
            "zlib" => GelfCompression::Zlib,
            "none" => GelfCompression::None,
            _ => return Err(options.invalid("gelf-compression-type", "must be gzip, zlib or none")),
        };
        let level = match options.get("gelf-compression-level") {
            "" | "-1" => Some(DEFAULT_LEVEL),
            text => text.parse().ok().filter(|level| *level <= 9),
        };
        let level = level.ok_or_else(|| options.invalid("gelf-compression-level", "must be a number from -1 to 9"))?;
        Ok(Self { address, compression, level })
    }

    fn compressed(&self, message: &[u8]) -> io::Result<Vec<u8>> {
        let level = Compression::new(self.level);
        match self.compression {
            GelfCompression::Gzip => {
                let mut to = GzEncoder::new(Vec::new(), level);
                to.write_all(message)?;
                to.finish()
            }
            GelfCompression::Zlib => {
                let mut to = ZlibEncoder::new(Vec::new(), level);
                to.write_all(message)?;
                to.finish()
            }
            GelfCompression::None => Ok(message.to_vec()),
        }
    }
}

/// Encodes log lines for a GELF server.
pub(crate) struct Encoder {
    gelf: GelfConfig,
    /// The fields that are the same in all messages.
    common: serde_json::Map<String, Value>,
}

impl Encoder {
    pub(crate) fn new(gelf: &GelfConfig, container: &ContainerMetadata, tag: &str) -> Self {
        let own = json!({
            "version": "1.1", "host": hostname(), "_container_id": container.id, "_container_name": container.name,
            "_image_id": container.image_id, "_image_name": container.image, "_command": container.command, "_tag": tag,
            "_created": container.created.to_string(),
        });
        let attributes = container.attributes.iter().map(|(name, value)| {
            let underscore = if name.starts_with('_') { "" } else { "_" };
            (format!("{underscore}{name}"), Value::from(value.as_str()))
        });
        let own = own.as_object().cloned().unwrap_or_default();
        Self { gelf: gelf.clone(), common: own.into_iter().chain(attributes).collect() }
    }

    fn message(&self, line: &Line<'_>) -> Vec<u8> {
        let mut message = self.common.clone();
        message.insert("short_message".into(), String::from_utf8_lossy(line.text).into());
        let millis = line.at.as_nanos() / 1_000_000;
        message.insert("timestamp".into(), json!(millis as f64 / 1000.0));
        message.insert("level".into(), severity(line.stream).into());
        for (name, value) in line.part.iter().flat_map(|part| part.attributes()) {
            message.insert(format!("_{name}"), value.into());
        }
        Value::Object(message).to_string().into_bytes()
    }
}

impl LogProtocol for Encoder {
    fn address(&self) -> LogServerAddress {
        self.gelf.address.clone()
    }

    fn send_line(&mut self, connection: &mut LogConnection, line: &Line<'_>) -> io::Result<()> {
        let mut message = self.message(line);
        if !matches!(self.gelf.address, LogServerAddress::Udp(_)) {
            message.push(0);
            return connection.send(&message);
        }
        let message = self.gelf.compressed(&message)?;
        datagrams(&message, rand::random()).iter().try_for_each(|datagram| connection.send(datagram))
    }
}

/// Splits a message into datagrams. Returns none if the message is too long.
fn datagrams(message: &[u8], id: u64) -> Vec<Vec<u8>> {
    if message.len() <= DATAGRAM_LEN_MAX {
        return vec![message.to_vec()];
    }
    let parts: Vec<_> = message.chunks(DATAGRAM_LEN_MAX - PART_HEAD_LEN).collect();
    if parts.len() > PARTS_MAX {
        return Vec::new();
    }
    let count = parts.len();
    let part = |(number, part): (usize, &&[u8])| {
        let position = [number, count].map(|number| u8::try_from(number).unwrap_or(u8::MAX));
        [&PART_MAGIC[..], &id.to_be_bytes(), &position, part].concat()
    };
    parts.iter().enumerate().map(part).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use skep_units::Timestamp;

    use super::*;
    use crate::Stream;
    use crate::drivers::protocol::LinePart;

    #[test]
    fn message_has_the_fields_required_by_gelf() {
        let options = BTreeMap::from([("gelf-address".to_owned(), "udp://127.0.0.1".to_owned())]);
        let gelf = GelfConfig::parse(&options).unwrap();
        assert_eq!(gelf.address, LogServerAddress::Udp("127.0.0.1:12201".into()));
        let attributes = BTreeMap::from([("team".into(), "bees".into())]);
        let container =
            ContainerMetadata { name: "web".into(), id: "0123".into(), attributes, ..ContainerMetadata::default() };
        let encoder = Encoder::new(&gelf, &container, "tag");
        let part = Some(LinePart { id: 10, ordinal: 2, is_last: true });
        let at = Timestamp::from_nanos(1_700_000_000_123_456_789);
        let line = Line { stream: Stream::Stderr, text: b"text", at, part };
        let message: Value = serde_json::from_slice(&encoder.message(&line)).unwrap();
        for (name, want) in [
            ("version", json!("1.1")),
            ("short_message", json!("text")),
            ("timestamp", json!(1_700_000_000.123)),
            ("level", json!(3)),
            ("_container_name", json!("web")),
            ("_tag", json!("tag")),
            ("_team", json!("bees")),
            ("_partial_ordinal", json!("2")),
            ("_partial_last", json!("true")),
        ] {
            assert_eq!(message[name], want, "{name}");
        }
        let packed = gelf.compressed(b"text").unwrap();
        let mut plain = String::new();
        flate2::read::GzDecoder::new(&packed[..]).read_to_string(&mut plain).unwrap();
        assert_eq!(plain, "text");
    }

    #[test]
    fn long_messages_are_split_into_datagrams() {
        assert_eq!(datagrams(&[1; 1420], 7), [vec![1; 1420]]);
        let parts = datagrams(&[1; 2000], 7);
        assert_eq!(parts.len(), 2);
        assert_eq!(parts[1][..PART_HEAD_LEN], [0x1e, 0x0f, 0, 0, 0, 0, 0, 0, 0, 7, 1, 2]);
        assert_eq!(parts.iter().map(|part| part.len() - PART_HEAD_LEN).sum::<usize>(), 2000);
        assert!(datagrams(&vec![1; 1 << 20], 7).is_empty());
    }

    #[test]
    fn options_must_match_the_protocol() {
        for (options, invalid) in [
            (&[("gelf-tcp-max-reconnect", "3")][..], "gelf-address"),
            (&[("gelf-address", "http://h:1")], "gelf-address"),
            (&[("gelf-address", "udp://h:1"), ("gelf-tcp-max-reconnect", "3")], "gelf-tcp-max-reconnect"),
            (&[("gelf-address", "tcp://h:1"), ("gelf-compression-type", "gzip")], "gelf-compression-type"),
            (&[("gelf-address", "udp://h:1"), ("gelf-compression-type", "lz4")], "gelf-compression-type"),
            (&[("gelf-address", "udp://h:1"), ("gelf-compression-level", "10")], "gelf-compression-level"),
        ] {
            let options = options.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
            assert!(GelfConfig::parse(&options).unwrap_err().to_string().contains(invalid));
        }
    }
}
