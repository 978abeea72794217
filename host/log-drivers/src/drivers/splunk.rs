//! The `splunk` log driver, for Splunk's HTTP Event Collector.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::connection::{LogConnection, LogServerAddress, with_port};
use super::protocol::{ContainerMetadata, Line, LogProtocol, hostname};
use super::tls::Tls;
use crate::options::{DriverOptions, LogConfigError};

/// The configuration of the `splunk` log driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplunkConfig {
    pub address: LogServerAddress,
    /// The host and port in the URL, for the `Host` header.
    host: String,
    pub format: SplunkFormat,
    /// Whether containers start even if the collector cannot be reached.
    pub is_unchecked: bool,
    /// The compression level, from 0 to 9. `None` disables compression.
    gzip_level: Option<u32>,
}

/// The format of log lines in events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SplunkFormat {
    Inline,
    /// Lines that contain JSON are sent as JSON values instead of text.
    Json,
    Raw,
}

pub(crate) const OPTIONS: [&str; 13] = [
    "splunk-caname",
    "splunk-capath",
    "splunk-format",
    "splunk-gzip",
    "splunk-gzip-level",
    "splunk-index",
    "splunk-index-acknowledgment",
    "splunk-insecureskipverify",
    "splunk-source",
    "splunk-sourcetype",
    "splunk-token",
    "splunk-url",
    "splunk-verify-connection",
];

/// The collector's default port.
const PORT: u16 = 8088;
const PATH: &str = "/services/collector/event/1.0";
/// The maximum length of a response.
const RESPONSE_LEN_MAX: usize = 16 << 10;
const RESPONSE_HEADERS_MAX: usize = 32;

impl SplunkConfig {
    pub(crate) fn parse(options: &BTreeMap<String, String>) -> Result<Self, LogConfigError> {
        let options = DriverOptions(options);
        if options.get("splunk-token").is_empty() {
            return Err(
                options.invalid("splunk-token", "required option: must be the token of an HTTP Event Collector")
            );
        }
        if options.boolean("splunk-index-acknowledgment", false)? {
            return Err(options.invalid("splunk-index-acknowledgment", "acknowledgments by indexers are not supported"));
        }
        let address = address(&options, options.boolean("splunk-insecureskipverify", false)?);
        let (host, address) = address.map_err(|rule| options.invalid("splunk-url", rule))?;
        let format = match options.get("splunk-format") {
            "" | "inline" => SplunkFormat::Inline,
            "json" => SplunkFormat::Json,
            "raw" => SplunkFormat::Raw,
            _ => return Err(options.invalid("splunk-format", "must be inline, json or raw")),
        };
        let level = match options.get("splunk-gzip-level") {
            "" | "-1" => Some(Compression::default().level()),
            text => text.parse().ok().filter(|level| *level <= 9),
        };
        let level = level.ok_or_else(|| options.invalid("splunk-gzip-level", "must be a number from -1 to 9"))?;
        let gzip_level = options.boolean("splunk-gzip", false)?.then_some(level);
        let is_unchecked = !options.boolean("splunk-verify-connection", true)?;
        Ok(Self { address, host, format, is_unchecked, gzip_level })
    }
}

/// Parses the collector's URL. Returns the host for the `Host` header, and the address.
fn address(options: &DriverOptions<'_>, skips_verification: bool) -> Result<(String, LogServerAddress), &'static str> {
    const RULE: &str = "required option: must be https://HOST:PORT or http://HOST:PORT, without a path";
    let (scheme, rest) = options.get("splunk-url").split_once("://").ok_or(RULE)?;
    let host = rest.trim_suffix('/');
    let at = with_port(host, PORT).filter(|_| !host.contains(['/', '?', '@'])).ok_or(RULE)?;
    let address = match scheme {
        "http" => LogServerAddress::Tcp(at),
        "https" => {
            let named = options.get("splunk-caname");
            let file = Some(options.get("splunk-capath")).filter(|path| !path.is_empty());
            let mut tls = Tls { authorities: file.map(Into::into), skips_verification, ..Tls::for_server(&at) };
            if !named.is_empty() {
                named.clone_into(&mut tls.server);
            }
            LogServerAddress::Tls(at, Box::new(tls))
        }
        _ => return Err(RULE),
    };
    Ok((host.to_owned(), address))
}

/// Encodes log lines for a collector. Lines that are written together are sent in one request.
pub(crate) struct Encoder {
    splunk: SplunkConfig,
    token: String,
    /// The fields that are the same in all events.
    common: serde_json::Map<String, Value>,
    tag: String,
    attributes: BTreeMap<String, String>,
    /// Encoded events that have not been sent yet.
    batch: Vec<u8>,
}

impl Encoder {
    pub(crate) fn new(
        splunk: &SplunkConfig,
        container: &ContainerMetadata,
        options: &BTreeMap<String, String>,
        tag: String,
    ) -> Self {
        let options = DriverOptions(options);
        let mut common = serde_json::Map::from_iter([("host".to_owned(), Value::from(hostname()))]);
        for name in ["source", "sourcetype", "index"] {
            let value = options.get(&format!("splunk-{name}"));
            if !value.is_empty() {
                common.insert(name.to_owned(), value.into());
            }
        }
        Self {
            splunk: splunk.clone(),
            token: options.get("splunk-token").to_owned(),
            common,
            // `--log-opt tag=` disables the tag instead of selecting the default tag.
            tag: if options.0.get("tag").is_some_and(String::is_empty) { String::new() } else { tag },
            attributes: container.attributes.clone(),
            batch: Vec::new(),
        }
    }

    fn event(&self, line: &Line<'_>) -> Value {
        let text = String::from_utf8_lossy(line.text);
        let parsed = || serde_json::from_slice(line.text).unwrap_or_else(|_| Value::from(&*text));
        let content = match self.splunk.format {
            SplunkFormat::Inline => Value::from(&*text),
            SplunkFormat::Json => parsed(),
            SplunkFormat::Raw => {
                let pairs = self.attributes.iter().map(|(name, value)| format!("{name}={value}"));
                let tag = Some(self.tag.clone()).filter(|tag| !tag.is_empty());
                let words: Vec<String> = tag.into_iter().chain(pairs).chain([text.into_owned()]).collect();
                return words.join(" ").into();
            }
        };
        let mut event = json!({"line": content, "source": line.stream.as_str()});
        if !self.tag.is_empty() {
            event["tag"] = self.tag.as_str().into();
        }
        if !self.attributes.is_empty() {
            event["attrs"] = json!(self.attributes);
        }
        for (name, value) in line.part.iter().flat_map(|part| part.attributes()) {
            event[name] = value.into();
        }
        event
    }

    fn request(&self, method: &str, body: &[u8]) -> Vec<u8> {
        let Self { splunk, token, .. } = self;
        let encoding = if splunk.gzip_level.is_some() && !body.is_empty() { "Content-Encoding: gzip\r\n" } else { "" };
        let head = format!(
            "{method} {PATH} HTTP/1.1\r\nHost: {}\r\nAuthorization: Splunk {token}\r\nUser-Agent: skep\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n{encoding}\r\n",
            splunk.host,
            body.len()
        );
        [head.as_bytes(), body].concat()
    }

    fn compressed(&self) -> io::Result<Vec<u8>> {
        let Some(level) = self.splunk.gzip_level else { return Ok(self.batch.clone()) };
        let mut to = GzEncoder::new(Vec::new(), Compression::new(level));
        to.write_all(&self.batch)?;
        to.finish()
    }
}

impl LogProtocol for Encoder {
    fn address(&self) -> LogServerAddress {
        self.splunk.address.clone()
    }

    fn check(&self, connection: &mut LogConnection) -> io::Result<()> {
        connection.send(&self.request("OPTIONS", b""))?;
        read_response(connection)
    }

    fn send_line(&mut self, _: &mut LogConnection, line: &Line<'_>) -> io::Result<()> {
        // Skip blank lines, because Splunk rejects a whole request that contains an empty event.
        if line.text.trim_ascii().is_empty() {
            return Ok(());
        }
        let seconds = line.at.as_nanos() as f64 / 1e9;
        let mut message = self.common.clone();
        message.insert("time".into(), format!("{seconds:.6}").into());
        message.insert("event".into(), self.event(line));
        self.batch.extend_from_slice(Value::Object(message).to_string().as_bytes());
        Ok(())
    }

    fn flush(&mut self, connection: &mut LogConnection) -> io::Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        connection.send(&self.request("POST", &self.compressed()?))?;
        read_response(connection)?;
        self.discard();
        Ok(())
    }

    fn discard(&mut self) {
        self.batch.clear();
    }
}

/// Reads a response, and returns an error unless its status is 200.
fn read_response(connection: &mut LogConnection) -> io::Result<()> {
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let mut response = Vec::new();
    let (status, head_len, body_len) = loop {
        read_more(connection, &mut response)?;
        let mut headers = [httparse::EMPTY_HEADER; RESPONSE_HEADERS_MAX];
        let mut parsed_head = httparse::Response::new(&mut headers);
        let parsed =
            parsed_head.parse(&response).map_err(|error| invalid(format!("invalid HTTP response: {error}")))?;
        if let httparse::Status::Complete(head_len) = parsed {
            let length = parsed_head.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
            let length = length.and_then(|header| std::str::from_utf8(header.value).ok()?.trim().parse::<usize>().ok());
            break (parsed_head.code.unwrap_or(0), head_len, length);
        }
    };
    while response.len() < head_len + body_len.unwrap_or(0) {
        read_more(connection, &mut response)?;
    }
    match (status, body_len) {
        (200, Some(_)) => Ok(()),
        // Without Content-Length, the end of the response is unknown, so the connection cannot be
        // reused.
        (200, None) => Err(invalid("the response has no Content-Length".into())),
        (status, _) => {
            let body = String::from_utf8_lossy(&response[head_len..]).trim().to_owned();
            Err(invalid(format!("the collector returned status {status}: {body}")))
        }
    }
}

fn read_more(connection: &mut LogConnection, response: &mut Vec<u8>) -> io::Result<()> {
    let mut buffer = [0; 2048];
    match connection.read(&mut buffer)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ if response.len() > RESPONSE_LEN_MAX => Err(io::ErrorKind::InvalidData.into()),
        len => {
            response.extend_from_slice(&buffer[..len]);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_units::Timestamp;

    use super::*;
    use crate::Stream;

    fn event(options: &[(&str, &str)], text: &str) -> Value {
        let all = [("splunk-token", "t"), ("splunk-url", "https://logs.example:1")];
        let options = all.iter().chain(options).map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        let attributes = [("team".to_owned(), "bees".to_owned())].into();
        let container = ContainerMetadata { attributes, ..ContainerMetadata::default() };
        let encoder = Encoder::new(&SplunkConfig::parse(&options).unwrap(), &container, &options, "tag".into());
        let at = Timestamp::from_nanos(1_700_000_000_123_456_789);
        encoder.event(&Line { stream: Stream::Stderr, text: text.as_bytes(), at, part: None })
    }

    #[test]
    fn lines_are_encoded_in_the_chosen_format() {
        let attrs = json!({"team": "bees"});
        let inline = json!({"line": "{\"a\": 1}", "source": "stderr", "tag": "tag", "attrs": attrs});
        assert_eq!(event(&[], "{\"a\": 1}"), inline);
        assert_eq!(event(&[("splunk-format", "json")], "{\"a\": 1}")["line"], json!({"a": 1}));
        assert_eq!(event(&[("splunk-format", "json")], "text")["line"], "text");
        assert_eq!(event(&[("splunk-format", "raw")], "text"), "tag team=bees text");
        assert_eq!(event(&[("splunk-format", "raw"), ("tag", "")], "text"), "team=bees text");
    }

    #[test]
    fn options_are_validated() {
        let parse = |options: &[(&str, &str)]| {
            SplunkConfig::parse(&options.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect())
        };
        let (token, url) = (("splunk-token", "t"), ("splunk-url", "https://logs.example"));
        let splunk = parse(&[token, url, ("splunk-capath", "/ca.pem"), ("splunk-caname", "splunk")]).unwrap();
        let LogServerAddress::Tls(at, tls) = splunk.address else { panic!("another way") };
        assert_eq!((at.as_str(), tls.server.as_str()), ("logs.example:8088", "splunk"));
        assert_eq!(tls.authorities, Some("/ca.pem".into()));
        assert!(parse(&[url]).unwrap_err().to_string().contains("splunk-token"));
        for (key, value) in [
            ("splunk-url", "logs.example"),
            ("splunk-url", "https://logs.example/path"),
            ("splunk-format", "xml"),
            ("splunk-gzip", "yes"),
            ("splunk-gzip-level", "10"),
            ("splunk-index-acknowledgment", "true"),
        ] {
            let options = [token, url].into_iter().filter(|(other, _)| *other != key).chain([(key, value)]);
            let error = parse(&options.collect::<Vec<_>>()).unwrap_err().to_string();
            assert!(error.contains(key) && error.contains(value), "{error}");
        }
    }
}
