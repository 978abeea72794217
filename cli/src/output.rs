//! Output of the client: tables, JSON and Go templates.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::Mutex;

use serde::Serialize;
use serde_json::Value;
use skep_model::Timestamp;

use crate::client::escape;

/// Options of all commands that list objects.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ListArgs {
    /// Filter output based on conditions provided, such as name=web (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Only display IDs
    #[arg(short, long)]
    quiet: bool,
    /// Format output: table, json, or a Go template such as 'table {{.Name}}\t{{.ID}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct FormatArg {
    /// Format output: json, or a Go template such as '{{.Name}} {{json .Labels}}'
    #[arg(short, long, value_name = "FORMAT")]
    pub(crate) format: Option<String>,
}

impl ListArgs {
    /// Returns the query parameter with the given filters.
    pub(crate) fn query(&self) -> anyhow::Result<String> {
        Ok(self.filters()?.query())
    }

    pub(crate) fn with_format(format: Option<String>) -> Self {
        Self { format, ..Self::default() }
    }

    pub(crate) const fn is_quiet(&self) -> bool {
        self.quiet
    }

    pub(crate) fn filters(&self) -> anyhow::Result<Filters> {
        Filters::parse(&self.filter)
    }

    /// Sorts rows by the column `key`, and prints them in the selected format.
    pub(crate) fn print_sorted(
        &self,
        key: &str,
        columns: &[(&str, &str)],
        rows: &[impl Serialize],
    ) -> anyhow::Result<()> {
        let mut rows = to_values(rows)?;
        rows.sort_by_cached_key(|row| natural_key(&cell(&row[key])));
        self.print_values(columns, &rows)
    }

    /// Prints rows in the selected format, by default as a table. `columns` contains pairs of field
    /// name and column title.
    pub(crate) fn print(&self, columns: &[(&str, &str)], rows: &[impl Serialize]) -> anyhow::Result<()> {
        self.print_values(columns, &to_values(rows)?)
    }

    fn print_values(&self, columns: &[(&str, &str)], rows: &[Value]) -> anyhow::Result<()> {
        if self.quiet {
            return lines(rows.iter().map(|row| cell(&row["ID"])));
        }
        match self.format.as_deref() {
            None | Some("table") => print_table(columns, rows),
            Some("json") => lines(rows.iter().map(Value::to_string)),
            Some(template) => {
                let (template, with_header) = match template.strip_prefix("table ") {
                    Some(template) => (template, true),
                    None => (template, false),
                };
                let texts: anyhow::Result<Vec<_>> = rows.iter().map(|row| render(template, row)).collect();
                if with_header {
                    let header_line = header_line(template, columns);
                    let rows = std::iter::once(header_line)
                        .chain(texts?)
                        .map(|line| line.split('\t').map(str::to_owned).collect());
                    return print_aligned(&rows.collect::<Vec<_>>());
                }
                lines(texts?.into_iter())
            }
        }
    }
}

/// Returns a sort key that puts `web.2` before `web.10`.
pub(crate) fn natural_key(text: &str) -> (Vec<(String, u128)>, String) {
    let mut parts = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (word, after) = rest.split_at(rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len()));
        let (digits, after) = after.split_at(after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len()));
        parts.push((word.to_owned(), digits.parse().unwrap_or(if digits.is_empty() { 0 } else { u128::MAX })));
        rest = after;
    }
    (parts, text.to_owned())
}

fn to_values(rows: &[impl Serialize]) -> anyhow::Result<Vec<Value>> {
    Ok(rows.iter().map(serde_json::to_value).collect::<Result<_, _>>()?)
}

/// Renders a Go template. `\t` and `\n` in the template are replaced by a tab and a newline.
fn render(template: &str, value: &Value) -> anyhow::Result<String> {
    Ok(skep_go_template::render(&template.replace("\\t", "\t").replace("\\n", "\n"), value)?)
}

/// Returns the header line for a `table` template, with a title instead of each field.
fn header_line(template: &str, columns: &[(&str, &str)]) -> String {
    let mut text = template.replace("\\t", "\t");
    while let Some((before, (field, after))) =
        text.split_once("{{").and_then(|(before, rest)| Some((before, rest.split_once("}}")?)))
    {
        let key = field.rsplit('.').next().unwrap_or(field).trim();
        let title = columns.iter().find(|(column, _)| *column == key).map(|(_, title)| (*title).to_owned());
        text = format!("{before}{}{after}", title.unwrap_or_else(|| key.to_uppercase()));
    }
    text
}

/// The filters of a list request: the accepted values, by key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Parses conditions of the form KEY=VALUE.
    pub(crate) fn parse(given: &[String]) -> anyhow::Result<Self> {
        let mut filters = Self::default();
        for filter in given {
            let (key, value) = filter
                .split_once('=')
                .ok_or_else(|| anyhow::anyhow!("invalid filter {filter:?}: expected KEY=VALUE"))?;
            filters.add(key, value);
        }
        Ok(filters)
    }

    /// Returns filters with a single condition.
    pub(crate) fn single(key: &str, value: &str) -> Self {
        Self(BTreeMap::from([(key.to_owned(), vec![value.to_owned()])]))
    }

    pub(crate) fn add(&mut self, key: &str, value: &str) {
        self.0.entry(key.to_owned()).or_default().push(value.to_owned());
    }

    /// Sets the values of the filter `key`, replacing any previous ones.
    pub(crate) fn set(&mut self, key: &str, values: &[String]) {
        self.0.insert(key.to_owned(), values.to_vec());
    }

    /// Returns the query parameter `filters` of the Engine API.
    pub(crate) fn query(&self) -> String {
        // Serializing a map of strings cannot fail.
        format!("filters={}", escape(&serde_json::to_string(&self.0).unwrap_or_default()))
    }
}

/// Formats `ADDRESS:PORT`, with brackets around IPv6 addresses.
pub(crate) fn socket(address: &str, port: &str) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

/// Shortens an ID to its first 12 characters, without the name of the hash function.
pub(crate) fn short_id(id: &str) -> String {
    id.trim_start_matches("sha256:").chars().take(12).collect()
}

impl FormatArg {
    /// Prints one object in the selected format. The default is indented JSON.
    pub(crate) fn print(&self, object: &impl Serialize) -> anyhow::Result<()> {
        match self.format.as_deref() {
            None => print_line(&serde_json::to_string_pretty(object)?),
            Some("json") => print_line(&serde_json::to_string(object)?),
            Some(template) => print_line(&render(template, &serde_json::to_value(object)?)?),
        }
    }

    /// Prints several objects in the selected format. The default is an indented JSON list.
    pub(crate) fn print_all(&self, objects: &[impl Serialize]) -> anyhow::Result<()> {
        match self.format.as_deref() {
            None => print_line(&serde_json::to_string_pretty(objects)?),
            Some(_) => objects.iter().try_for_each(|object| self.print(object)),
        }
    }
}

impl FormatArg {
    /// Prints values as indented text if `pretty` is set, otherwise like
    /// [`print_all`](Self::print_all).
    pub(crate) fn print_all_or_pretty(&self, values: &[Value], pretty: bool) -> anyhow::Result<()> {
        if !pretty {
            return self.print_all(values);
        }
        for (index, value) in values.iter().enumerate() {
            if index > 0 {
                print_line("")?;
            }
            lines(outline(value, 0).into_iter())?;
        }
        Ok(())
    }
}

/// Formats a JSON object as indented lines, omitting empty fields.
fn outline(value: &Value, depth: usize) -> Vec<String> {
    let indent = "  ".repeat(depth);
    let is_empty = |value: &Value| match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    };
    let member = |name: &str, value: &Value| match value {
        Value::Object(_) => {
            let below = outline(value, depth + 1);
            if below.is_empty() { below } else { [vec![format!("{indent}{name}:")], below].concat() }
        }
        Value::Array(list) if list.iter().any(Value::is_object) => {
            let entries = list.iter().flat_map(|entry| {
                let mut lines = outline(entry, depth + 2);
                if let Some(first) = lines.first_mut() {
                    first.replace_range(2 * depth + 2..2 * depth + 4, "- ");
                }
                lines
            });
            std::iter::once(format!("{indent}{name}:")).chain(entries).collect()
        }
        Value::Array(list) => vec![format!("{indent}{name}: {}", list.iter().map(cell).collect::<Vec<_>>().join(" "))],
        other => vec![format!("{indent}{name}: {}", cell(other))],
    };
    let members = value.as_object().into_iter().flatten().filter(|(_, value)| !is_empty(value));
    members.flat_map(|(name, value)| member(name, value)).collect()
}

/// Prints one line. Exits with code 0 if standard output was closed, as in `skep ps | head`.
pub(crate) fn print_line(text: &str) -> anyhow::Result<()> {
    lines(std::iter::once(text.to_owned()))
}

fn lines(texts: impl Iterator<Item = String>) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    for text in texts {
        match writeln!(out, "{text}") {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
            other => other?,
        }
    }
    Ok(())
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn print_table(columns: &[(&str, &str)], rows: &[Value]) -> anyhow::Result<()> {
    let head: Vec<String> = columns.iter().map(|(_, title)| (*title).to_owned()).collect();
    let body = rows.iter().map(|row| columns.iter().map(|(key, _)| cell(&row[*key])).collect::<Vec<_>>());
    print_aligned(&std::iter::once(head).chain(body).collect::<Vec<_>>())
}

/// Prints a table with aligned columns.
pub(crate) fn print_aligned(table: &[Vec<String>]) -> anyhow::Result<()> {
    let cell_len = |row: &Vec<String>, column: usize| row.get(column).map_or(0, |cell| cell.chars().count());
    let width = |column: usize| table.iter().map(|row| cell_len(row, column)).max().unwrap_or(0);
    let widths: Vec<usize> = (0..table.iter().map(Vec::len).max().unwrap_or(0)).map(width).collect();
    lines(table.iter().map(|row| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        cells.collect::<Vec<_>>().join("   ").trim_end().to_owned()
    }))
}

/// Formats a time relative to now: "3 minutes ago".
pub(crate) fn ago(then: Timestamp) -> String {
    match u64::try_from(then.as_nanos() / 1_000_000_000) {
        Ok(0) | Err(_) => String::new(),
        Ok(seconds) => age(seconds),
    }
}

/// Formats a Unix time in seconds relative to now: "3 minutes ago".
pub(crate) fn age(then: u64) -> String {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let seconds = now.saturating_sub(then);
    let (count, unit) = match seconds {
        0..=59 => (seconds, "second"),
        60..=3599 => (seconds / 60, "minute"),
        3600..=172_799 => (seconds / 3600, "hour"),
        172_800..=63_071_999 => (seconds / 86_400, "day"),
        _ => (seconds / 31_536_000, "year"),
    };
    format!("{count} {unit}{} ago", if count == 1 { "" } else { "s" })
}

/// Prints an error and its causes to standard error.
pub(crate) fn print_error(error: &anyhow::Error) {
    eprintln!("{} {}", console::style("skep:").red().bold().for_stderr(), format_error(error));
}

/// Prints a warning to standard error, unless this process has printed it before.
pub(crate) fn print_warning(text: impl std::fmt::Display) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if PRINTED.lock().expect("no thread panics while holding the lock").insert(text.to_string()) {
        eprintln!("{} {text}", console::style("warning:").yellow().bold().for_stderr());
    }
}

/// Joins an error and its causes with colons. Omits a cause that the preceding message already ends
/// with, and collapses directly repeated parts.
fn format_error(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1) {
        let suffix = format!(": {cause}");
        if !text.ends_with(&suffix) {
            text.push_str(&suffix);
        }
    }
    let mut parts: Vec<&str> = text.split(": ").collect();
    parts.dedup();
    parts.join(": ")
}

/// The errors of a command that continues with its remaining arguments after a failure.
#[derive(Debug, Default)]
pub(crate) struct CollectedErrors(Vec<String>);

impl CollectedErrors {
    pub(crate) fn record<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.0.push(format_error(&error))).ok()
    }

    /// Returns an error that contains all recorded errors, if there are any.
    pub(crate) fn finish(self) -> anyhow::Result<()> {
        anyhow::ensure!(self.0.is_empty(), "{}", self.0.join("\n"));
        Ok(())
    }
}

pub(crate) fn capitalize(text: &str) -> String {
    text.chars()
        .next()
        .map_or_else(String::new, |first| first.to_uppercase().collect::<String>() + &text[first.len_utf8()..])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_are_sorted_by_their_numbers() {
        let mut names = ["web.10", "web.2", "b", "web", "web.2.x", "7"];
        names.sort_by_key(|name| natural_key(name));
        assert_eq!(names, ["7", "b", "web", "web.2", "web.2.x", "web.10"]);
    }

    #[test]
    fn outline_omits_empty_members() {
        let value = json!({"ID": "x", "Spec": {"Env": ["A=1", "B=2"], "Labels": {}, "Ports": [{"Target": 80, "Mode": "host"}]}});
        let want = ["ID: x", "Spec:", "  Env: A=1 B=2", "  Ports:", "    - Target: 80", "      Mode: host"];
        assert_eq!(outline(&value, 0), want);
    }

    #[test]
    fn error_chain_does_not_repeat_itself() {
        for (context, cause) in [
            ("cannot pull", "layer 1: timeout"),
            ("cannot pull: layer 1: timeout", "layer 1: timeout"),
            ("cannot pull", "cannot pull: layer 1: timeout"),
        ] {
            assert_eq!(format_error(&anyhow::anyhow!(cause).context(context)), "cannot pull: layer 1: timeout");
        }
    }
}
