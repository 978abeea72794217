//! Output of the client: tables, JSON and Go templates, colours, warnings and errors.

pub(crate) mod log_text;
pub(crate) mod pretty;
pub(crate) mod problems;
mod report;
mod table;
mod templates;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

use console::{StyledObject, Term, measure_text_width};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde_json::Value;
use skep_model::{Timestamp, escape};
use table::Table;

pub(crate) use self::report::{OutputArg, format_time};

/// Whether the command continues after its standard output was closed.
static CONTINUES_WITHOUT_READER: AtomicBool = AtomicBool::new(false);

/// Whether the user has asked for everything, with `--no-trunc`.
static KEEPS_ALL_COLUMNS: AtomicBool = AtomicBool::new(false);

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

    pub(crate) const fn has_format(&self) -> bool {
        self.format.is_some()
    }

    /// Returns whether the output is a table, with the default columns or with those of a template.
    pub(crate) fn is_table(&self) -> bool {
        self.format.as_deref().is_none_or(|format| format.starts_with("table"))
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
                let table = template.strip_prefix("table").map(|template| template.trim_matches(' '));
                let texts = rows.iter().map(|row| templates::render_row(table.unwrap_or(template), row));
                let texts = texts.collect::<anyhow::Result<Vec<_>>>()?;
                let Some(template) = table else { return lines(texts.into_iter()) };
                let rows = std::iter::once(templates::header(template, columns))
                    .chain(texts)
                    .map(|line| line.split('\t').map(str::to_owned).collect());
                lines(Table::custom(&rows.collect::<Vec<_>>()).render(terminal_width()).into_iter())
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
            Some(template) => print_line(&templates::render(template, &serde_json::to_value(object)?)?),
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
    /// Returns whether the user has asked for indented text, with the flag `pretty` or with `--format pretty`.
    pub(crate) fn is_pretty(&self, pretty: bool) -> bool {
        pretty || self.format.as_deref() == Some("pretty")
    }
}

/// The meaning of a text, which selects its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Good,
    /// Something is changing, or needs attention.
    Busy,
    Bad,
}

impl Tone {
    /// Returns the tone of a state such as `Ready`, `Exited (1) 2 minutes ago` or `2/3`.
    pub(crate) fn of_state(state: &str) -> Self {
        let state = state.to_lowercase();
        let words: Vec<&str> = state.split([' ', ',', ':', '(', ')']).filter(|word| !word.is_empty()).collect();
        let has = |known: &str| known.split(' ').any(|word| words.contains(&word));
        if let Some((running, desired)) = words.first().and_then(|word| word.split_once('/')) {
            return match running {
                _ if has("stopped scheduled completed") => Self::Plain,
                _ if running == desired => Self::Good,
                "0" => Self::Bad,
                _ => Self::Busy,
            };
        }
        let has_crashed = matches!(words[..], ["exited", code, ..] if code != "0");
        if has_crashed || has("dead disconnected down error failed orphaned rejected unhealthy unreachable") {
            Self::Bad
        } else if has("accepted assigned deploying drain new pause paused pending preparing")
            || has("restarting restoring starting unknown warn warning")
        {
            Self::Busy
        } else if has("active current finished leader ok pass reachable ready running scheduled succeeded up valid") {
            Self::Good
        } else {
            Self::Plain
        }
    }

    /// Colours a text if standard output is a terminal and `NO_COLOR` is not set. For standard
    /// error, call `for_stderr` on the result.
    pub(crate) fn paint<T>(self, text: T) -> StyledObject<T> {
        let text = console::style(text);
        match self {
            Self::Plain => text,
            Self::Good => text.green(),
            Self::Busy => text.yellow(),
            Self::Bad => text.red(),
        }
    }
}

/// Returns the number of columns of standard output, or `None` if it is not a terminal.
pub(crate) fn terminal_width() -> Option<usize> {
    Term::stdout().size_checked().map(|(_, columns)| columns.into())
}

/// Breaks a text between words into lines of at most `width` columns. A longer word gets its own line. A quoted
/// command stays on one line if it fits, so that it can be copied.
pub(crate) fn wrap(text: &str, width: usize) -> Vec<String> {
    if measure_text_width(text) <= width {
        return vec![text.to_owned()];
    }
    let mut lines: Vec<String> = Vec::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let word_end = |start: usize| rest[start..].find(char::is_whitespace).map_or(rest.len(), |len| start + len);
        let command_end =
            rest.strip_prefix("'skep ").and_then(|inner| Some(word_end("'skep ".len() + inner.find('\'')?)));
        let end = command_end.filter(|&end| measure_text_width(&rest[..end]) <= width).unwrap_or_else(|| word_end(0));
        let word = &rest[..end];
        match lines.last_mut() {
            Some(line) if measure_text_width(line) + measure_text_width(word) < width => line.extend([" ", word]),
            Some(_) | None => lines.push(word.to_owned()),
        }
        rest = rest[end..].trim_start();
    }
    lines
}

/// Wraps the sentences in `text` if `terminal` is one. Indented lines, such as commands and logs, stay as they are.
pub(crate) fn fit(text: &str, terminal: &Term) -> String {
    let Some((_, columns)) = terminal.size_checked() else { return text.to_owned() };
    let fit_line =
        |line: &str| if line.starts_with(' ') { line.to_owned() } else { wrap(line, columns.into()).join("\n") };
    text.split('\n').map(fit_line).collect::<Vec<_>>().join("\n")
}

/// Wraps a text that follows `mark`, and indents its further lines by the length of the mark.
pub(crate) fn hang(mark: &str, text: &str, width: usize) -> impl Iterator<Item = String> {
    let indent = mark.chars().count();
    let marks = std::iter::once(mark).chain(std::iter::repeat(""));
    marks.zip(wrap(text, width.saturating_sub(indent))).map(move |(mark, line)| format!("{mark:indent$}{line}"))
}

/// Makes the command discard its output if nobody reads it, instead of exiting. This way,
/// `skep up | head -1` completes the deployment, and its exit code tells the result.
pub(crate) fn continue_without_reader() {
    CONTINUES_WITHOUT_READER.store(true, Ordering::Relaxed);
}

/// Sends everything that `work` prints to standard error.
pub(crate) async fn with_output_on_stderr<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let original = std::os::fd::AsFd::as_fd(&std::io::stdout()).try_clone_to_owned()?;
    nix::unistd::dup2_stdout(std::io::stderr())?;
    let result = work.await;
    std::io::stdout().flush()?;
    nix::unistd::dup2_stdout(original)?;
    result
}

/// Prints a text as it is. If standard output was closed, as in `skep ps | head`, exits with code 0
/// unless [`continue_without_reader`] was called.
pub(crate) fn print_text(text: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        Err(_) if !CONTINUES_WITHOUT_READER.load(Ordering::Relaxed) => std::process::exit(0),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Prints one line, with [`print_text`].
pub(crate) fn print_line(text: &str) -> anyhow::Result<()> {
    print_text(&format!("{text}\n"))
}

/// Prints sentences for people. On a terminal, they wrap between words.
pub(crate) fn print_prose(text: &str) -> anyhow::Result<()> {
    print_line(&fit(text, &Term::stdout()))
}

fn lines(texts: impl Iterator<Item = String>) -> anyhow::Result<()> {
    print_text(&texts.map(|text| text + "\n").collect::<String>())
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

/// Prints a table with aligned columns. Its first row has the titles.
pub(crate) fn print_aligned(rows: &[Vec<String>]) -> anyhow::Result<()> {
    let table = if KEEPS_ALL_COLUMNS.load(Ordering::Relaxed) { Table::custom(rows) } else { Table::with_header(rows) };
    lines(table.escaped().render(terminal_width()).into_iter())
}

/// Makes tables keep all of their columns in a narrow terminal, if the command line has `--no-trunc`.
pub(crate) fn apply_no_trunc(mut matches: &clap::ArgMatches) {
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    KEEPS_ALL_COLUMNS.store(matches!(matches.try_get_one("no_trunc"), Ok(Some(true))), Ordering::Relaxed);
}

/// The result of one check.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CheckRow {
    /// `ok`, `warning` or `error`.
    pub(crate) result: &'static str,
    subject: String,
    details: String,
}

impl CheckRow {
    pub(crate) fn new(result: &'static str, subject: &str, details: &str) -> Self {
        Self { result, subject: escape_controls(subject), details: escape_controls(details) }
    }
}

/// Prints the results of checks. Their table has no titles.
pub(crate) fn print_findings(rows: &[CheckRow], format: &OutputArg) -> anyhow::Result<()> {
    if !format.is_for_people() {
        return format.list().print(&[], rows);
    }
    let cells = rows.iter().map(|row| vec![row.result.to_owned(), row.subject.clone(), row.details.clone()]);
    lines(Table::of_states(&Vec::from_iter(cells)).render(terminal_width()).into_iter())
}

/// Formats the time that has passed since `then`: "3 minutes".
pub(crate) fn time_since(then: Timestamp) -> String {
    ago(then).trim_end_matches(" ago").to_owned()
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

/// Prints sentences to standard error, like [`print_prose`]. Unlike `eprintln!`, it does not panic if that was closed.
pub(crate) fn print_note(text: impl Display) {
    drop(writeln!(std::io::stderr(), "{}", fit(&text.to_string(), &Term::stderr())));
}

/// Prints an error and its causes to standard error.
pub(crate) fn print_error(error: &anyhow::Error) {
    print_note(format!("{} {}", Tone::Bad.paint("skep:").bold().for_stderr(), format_error(error)));
}

/// Prints a warning to standard error, unless this process has printed it before, or it is muted.
pub(crate) fn print_warning(text: impl Display) {
    let text = Vec::from_iter(text.to_string().lines().map(escape_controls)).join("\n");
    if printed_warnings().insert(text.clone()) && !MUTED_WARNINGS.get().is_some_and(|muted| muted.contains(&text)) {
        print_note(format!("{} {text}", Tone::Busy.paint("warning:").bold().for_stderr()));
    }
}

static MUTED_WARNINGS: std::sync::OnceLock<BTreeSet<String>> = std::sync::OnceLock::new();

/// Keeps [`print_warning`] from printing the warnings that the user has seen in an earlier command. [`all_warnings`] still
/// has them. Only the first call has an effect.
pub(crate) fn mute_warnings(known: BTreeSet<String>) {
    MUTED_WARNINGS.get_or_init(|| known);
}

/// Returns whether an earlier warning has mentioned `cause`.
pub(crate) fn has_warned_about(cause: &str) -> bool {
    printed_warnings().iter().any(|warning| warning.contains(cause))
}

/// Returns the warnings that this process has printed, sorted.
pub(crate) fn all_warnings() -> Vec<String> {
    printed_warnings().iter().cloned().collect()
}

fn printed_warnings() -> MutexGuard<'static, BTreeSet<String>> {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    PRINTED.lock()
}

/// Joins an error and its causes with colons. Omits a cause that the preceding message already ends
/// with, and collapses directly repeated parts.
pub(crate) fn format_error(error: &anyhow::Error) -> String {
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
        let text = result.as_ref().err().map(format_error).filter(|text| !self.0.contains(text));
        self.0.extend(text);
        result.ok()
    }

    /// Returns an error that contains each distinct recorded error, if there are any.
    pub(crate) fn finish(self) -> anyhow::Result<()> {
        anyhow::ensure!(self.0.is_empty(), "{}", self.0.join("\n"));
        Ok(())
    }
}

/// Escapes the control characters in an untrusted text, so that it cannot control the terminal or
/// start a new line.
pub(crate) fn escape_controls(text: &str) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(escape).collect()
}

pub(crate) fn capitalize(text: &str) -> String {
    text.chars()
        .next()
        .map_or_else(String::new, |first| first.to_uppercase().collect::<String>() + &text[first.len_utf8()..])
}

/// Formats a size with a binary unit, such as `1.5MiB`.
pub(crate) fn bytes(count: u64) -> String {
    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    const TIB: u64 = 1 << 40;
    let (unit, size) = match count {
        ..KIB => return format!("{count}B"),
        KIB..MIB => ("KiB", KIB),
        MIB..GIB => ("MiB", MIB),
        GIB..TIB => ("GiB", GIB),
        TIB.. => ("TiB", TIB),
    };
    let tenths = (u128::from(count) * 10 + u128::from(size) / 2) / u128::from(size);
    format!("{}.{}{unit}", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_sorted_by_their_numbers() {
        let mut names = ["web.10", "web.2", "b", "web", "web.2.x", "7"];
        names.sort_by_key(|name| natural_key(name));
        assert_eq!(names, ["7", "b", "web", "web.2", "web.2.x", "web.10"]);
    }

    #[test]
    fn texts_wrap_between_words_and_around_commands() {
        let text = "\x1b[33mwarning:\x1b[0m no backup: see 'skep backup ls'. It's late";
        assert_eq!(wrap(text, 30), ["\x1b[33mwarning:\x1b[0m no backup: see", "'skep backup ls'. It's late"]);
        assert_eq!(wrap("see 'skep backup ls' or 'skep why", 12), ["see 'skep", "backup ls'", "or 'skep why"]);
    }

    #[test]
    fn states_have_the_colour_of_their_meaning() {
        for (tone, states) in [
            (Tone::Good, ["Ready", "Up 6 seconds (healthy)", "Running 2 minutes ago", "7/7"]),
            (Tone::Busy, ["ready (drain)", "Up 1 second (health: starting)", "deploying", "2/7"]),
            (Tone::Bad, ["current, failed", "Up 1 hour (unhealthy)", "Exited (3) 1 second ago", "0/7"]),
            (Tone::Plain, ["", "Shutdown 1 second ago", "Exited (0) 1 second ago", "0/1 (stopped)"]),
        ] {
            assert_eq!(states.map(Tone::of_state), [tone; 4], "{states:?}");
        }
    }

    #[test]
    fn same_error_of_several_arguments_is_reported_once() {
        let mut errors = CollectedErrors::default();
        for text in ["the daemon is down", "no such service", "the daemon is down"] {
            errors.record::<()>(Err(anyhow::anyhow!(text)));
        }
        assert_eq!(errors.finish().unwrap_err().to_string(), "the daemon is down\nno such service");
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
