//! The `journald` log driver.

use std::io;

use super::connection::{LogConnection, LogServerAddress};
use super::protocol::{ContainerMetadata, Line, LogProtocol};
use super::syslog::severity;

pub(crate) const SOCKET: &str = "/run/systemd/journal/socket";

/// Encodes log lines for the journal.
pub(crate) struct Encoder {
    pub(crate) container: ContainerMetadata,
    pub(crate) tag: String,
}

impl Encoder {
    /// Returns an entry in the journal's native protocol. A field is `NAME=VALUE`, or, if the value
    /// has several lines, the name, a line break, the length (64 bits, little-endian) and the
    /// value.
    fn entry(&self, line: &Line<'_>) -> Vec<u8> {
        let container = &self.container;
        let mut entry = Vec::with_capacity(line.text.len() + 512);
        let mut field = |name: &str, value: &[u8]| {
            entry.extend_from_slice(name.as_bytes());
            if value.contains(&b'\n') {
                entry.push(b'\n');
                entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
            } else {
                entry.push(b'=');
            }
            entry.extend_from_slice(value);
            entry.push(b'\n');
        };
        field("MESSAGE", line.text);
        field("PRIORITY", severity(line.stream).to_string().as_bytes());
        field("SYSLOG_IDENTIFIER", self.tag.as_bytes());
        field("SYSLOG_TIMESTAMP", line.at.to_string().as_bytes());
        field("CONTAINER_ID", &container.id.as_bytes()[..container.id.len().min(12)]);
        field("CONTAINER_ID_FULL", container.id.as_bytes());
        field("CONTAINER_NAME", container.name.as_bytes());
        field("CONTAINER_TAG", self.tag.as_bytes());
        field("IMAGE_NAME", container.image.as_bytes());
        for (name, value) in line.part.iter().flat_map(|part| part.attributes()) {
            field(&format!("CONTAINER_{}", name.to_ascii_uppercase()), value.as_bytes());
        }
        for (name, value) in &container.attributes {
            field(&field_name(name), value.as_bytes());
        }
        entry
    }
}

impl LogProtocol for Encoder {
    fn address(&self) -> LogServerAddress {
        LogServerAddress::Unix(SOCKET.into())
    }

    fn send_line(&mut self, connection: &mut LogConnection, line: &Line<'_>) -> io::Result<()> {
        connection.send(&self.entry(line))
    }
}

/// Converts a name to a valid field name: only capital letters, digits and underscores, and a
/// letter at the start.
fn field_name(name: &str) -> String {
    let upper = name.to_ascii_uppercase();
    let name: String = upper.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    name.trim_start_matches(|c: char| !c.is_ascii_alphabetic()).to_owned()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use skep_units::Timestamp;

    use super::*;
    use crate::Stream;

    #[test]
    fn multi_line_values_are_encoded_with_their_length() {
        let attributes = BTreeMap::from([("com.example.team".into(), "a\nb".into())]);
        let encoder =
            Encoder { container: ContainerMetadata { attributes, ..ContainerMetadata::default() }, tag: "tag".into() };
        let line = Line { stream: Stream::Stdout, text: b"text", at: Timestamp::from_nanos(0), part: None };
        let entry = encoder.entry(&line);
        let expected = b"COM_EXAMPLE_TEAM\n\x03\0\0\0\0\0\0\0a\nb\n";
        assert!(entry.starts_with(b"MESSAGE=text\nPRIORITY=6\n") && entry.ends_with(expected));
    }
}
