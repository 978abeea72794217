//! The option `--format` of Skep's own commands, and the way in which they show times.

use serde::Serialize;
use skep_model::Timestamp;

use super::{FormatArg, ListArgs};

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct OutputArg {
    /// Format output: table, json, or a Go template such as '{{json .}}'
    #[arg(long, value_name = "FORMAT", value_parser = parse_format)]
    format: Option<String>,
}

fn parse_format(text: &str) -> Result<String, &'static str> {
    let is_valid = text == "table" || text == "json" || text.contains("{{");
    is_valid.then(|| text.to_owned()).ok_or("expected table, json, or a template such as '{{.Name}}'")
}

impl OutputArg {
    /// Returns whether standard output may have titles and sentences.
    pub(crate) fn is_for_people(&self) -> bool {
        self.format.as_deref().is_none_or(|format| format == "table")
    }

    pub(crate) fn is_json(&self) -> bool {
        self.format.as_deref() == Some("json")
    }

    /// Formats a time for a row: with [`format_time`] for people, and as in RFC 3339 for programs.
    pub(crate) fn time(&self, time: Timestamp) -> String {
        match time {
            Timestamp::NEVER => String::new(),
            _ if self.is_for_people() => format_time(time),
            _ => time.to_string(),
        }
    }

    /// Prints a list. JSON has one of the `objects` on each line, with their numbers, lists and nulls. Tables and
    /// templates use the texts that `row` returns. `columns` contains pairs of a field of the row and its title.
    pub(crate) fn print_list<T: Serialize, Row: Serialize>(
        &self,
        columns: &[(&str, &str)],
        objects: impl IntoIterator<Item = T>,
        row: impl FnMut(T) -> Row,
    ) -> anyhow::Result<()> {
        if self.is_json() {
            return objects.into_iter().try_for_each(|object| self.print(&object));
        }
        self.list().print(columns, &Vec::from_iter(objects.into_iter().map(row)))
    }

    /// Returns the printer for rows that are the same for people and for programs.
    pub(crate) fn list(&self) -> ListArgs {
        ListArgs::with_format(self.format.clone())
    }

    /// Prints one object for a program.
    pub(crate) fn print(&self, object: &impl Serialize) -> anyhow::Result<()> {
        FormatArg { format: self.format.clone() }.print(object)
    }
}

/// Formats a time in the client's time zone: `2026-03-01 03:00:00 CET`.
pub(crate) fn format_time(time: Timestamp) -> String {
    let local = jiff::Timestamp::from_nanosecond(time.as_nanos().into())
        .map(|time| time.to_zoned_datetime(jiff::tz::TimeZone::system()));
    local.map_or_else(|_| time.to_string(), |local| local.strftime("%F %T %Z").to_string())
}
