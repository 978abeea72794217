//! The interface that log drivers implement, and the data that they send.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};
use skep_units::Timestamp;

use super::connection::{LogConnection, LogServerAddress};
use crate::Stream;

/// The properties of a container that are sent with its log lines.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ContainerMetadata {
    pub id: String,
    pub name: String,
    pub image: String,
    pub image_id: String,
    pub command: String,
    pub created: Timestamp,
    /// The labels and environment variables selected by the log options.
    pub attributes: BTreeMap<String, String>,
}

impl ContainerMetadata {
    /// Returns the tag of log lines, from the template in the option `tag`.
    pub(crate) fn tag(&self, options: &BTreeMap<String, String>) -> String {
        let template = options.get("tag").filter(|tag| !tag.is_empty()).map_or("{{.ID}}", String::as_str);
        let short = |id: &str| id.trim_start_matches("sha256:").chars().take(12).collect::<String>();
        let (id, image_id) = (short(&self.id), short(&self.image_id));
        let values: [&str; 8] =
            [&id, &self.id, &self.name, &image_id, &self.image_id, &self.image, "skep", &self.command];
        let fields = crate::options::TAG_FIELDS.into_iter().zip(values);
        let normalized = template.replace("{{ ", "{{").replace(" }}", "}}");
        fields.fold(normalized, |text, (field, value)| text.replace(&format!("{{{{.{field}}}}}"), value))
    }

    /// Returns the default name of the container's log stream: its tag if there is one, otherwise
    /// its id.
    pub(crate) fn stream(&self, options: &BTreeMap<String, String>) -> String {
        if options.get("tag").is_none_or(String::is_empty) { self.id.clone() } else { self.tag(options) }
    }
}

/// A line to forward, without its line break.
pub(crate) struct Line<'a> {
    pub(crate) stream: Stream,
    pub(crate) text: &'a [u8],
    pub(crate) at: Timestamp,
    pub(crate) part: Option<LinePart>,
}

/// The position of a part in a line that was split because of its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinePart {
    /// Identifies the line. All its parts have the same value.
    pub(crate) id: u64,
    /// The number of the part, starting at 1.
    pub(crate) ordinal: u32,
    pub(crate) is_last: bool,
}

impl LinePart {
    /// Returns the attributes that other programs use to reassemble such lines.
    pub(crate) fn attributes(&self) -> [(&'static str, String); 4] {
        [
            ("partial_message", "true".into()),
            ("partial_id", format!("{:016x}", self.id)),
            ("partial_ordinal", self.ordinal.to_string()),
            ("partial_last", self.is_last.to_string()),
        ]
    }
}

/// The protocol of a log server.
pub(crate) trait LogProtocol: Send {
    fn address(&self) -> LogServerAddress;
    fn send_line(&mut self, connection: &mut LogConnection, line: &Line<'_>) -> io::Result<()>;

    /// Checks after connecting that the server accepts log lines.
    fn check(&self, _: &mut LogConnection) -> io::Result<()> {
        Ok(())
    }

    /// Sends buffered lines.
    fn flush(&mut self, _: &mut LogConnection) -> io::Result<()> {
        Ok(())
    }

    /// Drops buffered lines.
    fn discard(&mut self) {}
}

pub(crate) fn hostname() -> String {
    nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_else(|| "-".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_template_is_filled_in() {
        let container =
            ContainerMetadata { id: "0123456789abcdef".into(), name: "web".into(), ..ContainerMetadata::default() };
        let tag = |template: &str| container.tag(&BTreeMap::from([("tag".into(), template.into())]));
        assert_eq!(tag("{{.Name}}/{{ .ID }}"), "web/0123456789ab");
        assert_eq!(tag(""), "0123456789ab");
    }
}
