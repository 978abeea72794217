//! Lays out tables: one line per row for scripts, or fitted to the width of a terminal.

use std::ops::Range;

use super::{Tone, wrap};

/// The space between columns.
const GAP: usize = 3;
/// The space between the columns of a table that is too wide for the terminal.
const NARROW_GAP: usize = 2;
/// The indentation of columns that continue a row on a further line.
const INDENT: usize = 4;
/// The width below which a column is not narrowed, because a word per line is hard to read.
const WRAPPED_WIDTH_MIN: usize = 16;

/// The titles of the columns that are coloured by their state.
const STATE_TITLES: [&str; 8] =
    ["AVAILABILITY", "CERTIFICATE", "CURRENT STATE", "MANAGER STATUS", "REPLICAS", "RUNNING", "STATE", "STATUS"];
/// The titles of the columns that explain a state. Their texts can be long, and often repeat.
const REASON_TITLES: [&str; 3] = ["DESCRIPTION", "ERROR", "PROBLEM"];

/// The title of a column that names the rows, and the columns that such a table can do without, most important first.
const OPTIONAL_TITLES: [(&str, &[&str]); 7] = [
    ("ACTION", &["FROM", "NODE"]),
    ("HOSTNAME", &["ID", "ENGINE VERSION"]),
    (
        "NAME",
        &["IMAGE", "DESIRED STATE", "CREATED", "ID", "CONTAINER ID", "MODE", "NET I/O", "BLOCK I/O", "PIDS", "UPDATED"],
    ),
    ("NAMES", &["CONTAINER ID", "IMAGE", "CREATED", "COMMAND"]),
    ("REPOSITORY", &["IMAGE ID", "CREATED"]),
    ("VOLUME", &["CLUSTER", "ADDED", "PAUSE", "DATA OF"]),
    ("VOLUME NAME", &["SERVICES", "DRIVER"]),
];

/// Rows of text in aligned columns.
pub(super) struct Table {
    /// The title of each column. It selects the column's colours.
    titles: Vec<String>,
    /// All rows, each with one cell per title.
    rows: Vec<Vec<String>>,
    /// Whether the first row shows the titles.
    has_header: bool,
    /// Whether the user has asked for exactly these columns.
    is_custom: bool,
}

impl Table {
    /// Creates a table whose first row has the titles.
    pub(super) fn with_header(rows: &[Vec<String>]) -> Self {
        Self::new(rows.first().cloned().unwrap_or_default(), rows, true)
    }

    /// Like [`with_header`](Self::with_header), for columns that the user has chosen. The table keeps all of them.
    pub(super) fn custom(rows: &[Vec<String>]) -> Self {
        Self { is_custom: true, ..Self::with_header(rows) }
    }

    /// Creates a table without a header, whose first column is a state.
    pub(super) fn of_states(rows: &[Vec<String>]) -> Self {
        Self::new(vec!["STATE".to_owned()], rows, false)
    }

    fn new(mut titles: Vec<String>, rows: &[Vec<String>], has_header: bool) -> Self {
        let count = rows.iter().map(Vec::len).max().unwrap_or(0);
        let mut rows = rows.to_vec();
        rows.iter_mut().chain([&mut titles]).for_each(|row| row.resize(count, String::new()));
        Self { titles, rows, has_header, is_custom: false }
    }

    /// Escapes the control characters in all cells.
    pub(super) fn escaped(mut self) -> Self {
        self.rows.iter_mut().flatten().for_each(|cell| *cell = super::escape_controls(cell));
        self
    }

    /// Returns the lines of the table. Without a `width`, each row is one line.
    ///
    /// If the table is wider than `width`, it loses its empty columns, and its reasons become notes
    /// below it. Then it loses optional columns, and then cells wrap between words. If that is not
    /// enough, each row continues on a further line. No cell is ever cut off.
    pub(super) fn render(mut self, width: Option<usize>) -> Vec<String> {
        let Some(width) = width.filter(|width| total(&self.widths(), GAP) > *width) else {
            return self.lines(&self.widths(), GAP, usize::MAX);
        };
        self.remove_empty_columns();
        let notes = if total(&self.widths(), NARROW_GAP) > width { self.extract_reasons() } else { Vec::new() };
        self.remove_optional_columns(width);
        let capped = || self.widths().iter().map(|&own| own.min(width.saturating_sub(INDENT))).collect();
        let mut lines = self.lines(&self.narrowed_widths(width).unwrap_or_else(capped), NARROW_GAP, width);
        for (index, note) in notes.iter().enumerate() {
            lines.push(String::new());
            lines.extend(super::hang(&format!("{} ", note_mark(index)), note, width));
        }
        lines
    }

    fn widths(&self) -> Vec<usize> {
        let width = |column: usize| self.rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        (0..self.titles.len()).map(width).collect()
    }

    fn remove_empty_columns(&mut self) {
        let first = usize::from(self.has_header);
        for column in (0..self.titles.len()).rev() {
            if self.rows.len() > first && self.rows[first..].iter().all(|row| row[column].is_empty()) {
                self.remove_column(column);
            }
        }
    }

    fn remove_column(&mut self, column: usize) {
        self.rows.iter_mut().chain([&mut self.titles]).for_each(|row| drop(row.remove(column)));
    }

    /// Removes the optional columns that do not fit next to the more important ones.
    fn remove_optional_columns(&mut self, width: usize) {
        let found = OPTIONAL_TITLES.iter().find(|(name, _)| self.titles.iter().any(|title| title == name));
        let Some((_, optionals)) = found.filter(|_| !self.is_custom) else { return };
        let columns = self.titles.iter().zip(self.widths());
        let required = columns.enumerate().filter(|(_, (title, _))| !optionals.contains(&title.as_str()));
        // A long list of ports should wrap, instead of pushing out other columns.
        let needed = required
            .map(|(column, (title, own))| if title == "PORTS" { own.min(self.wrapped_width(column)) } else { own });
        let mut used = total(&needed.collect::<Vec<_>>(), NARROW_GAP);
        for optional in *optionals {
            let Some(column) = self.titles.iter().position(|title| title == optional) else { continue };
            let needed = NARROW_GAP + self.widths()[column];
            if used + needed <= width {
                used += needed;
            } else {
                self.remove_column(column);
            }
        }
    }

    /// Replaces each reason with a mark such as `[1]`. Returns the distinct reasons in that order.
    fn extract_reasons(&mut self) -> Vec<String> {
        let mut notes: Vec<String> = Vec::new();
        for row in self.rows.iter_mut().skip(usize::from(self.has_header)) {
            for (cell, title) in row.iter_mut().zip(&self.titles) {
                if REASON_TITLES.contains(&title.as_str()) && cell.chars().count() > WRAPPED_WIDTH_MIN {
                    if !notes.contains(cell) {
                        notes.push(cell.clone());
                    }
                    *cell = note_mark(notes.iter().take_while(|note| *note != cell).count());
                }
            }
        }
        notes
    }

    /// Returns the smallest width to which a column can be wrapped.
    fn wrapped_width(&self, column: usize) -> usize {
        let words = self.rows.iter().flat_map(|row| row[column].split_whitespace());
        words.map(|word| word.chars().count()).fold(WRAPPED_WIDTH_MIN, usize::max)
    }

    /// Narrows the widest columns until all fit side by side. Returns `None` if their words are too
    /// long for that.
    fn narrowed_widths(&self, width: usize) -> Option<Vec<usize>> {
        let minimums: Vec<usize> = (0..self.titles.len()).map(|column| self.wrapped_width(column)).collect();
        let mut widths = self.widths();
        while total(&widths, NARROW_GAP) > width {
            let narrowable = widths.iter_mut().zip(&minimums).filter(|(own, minimum)| **own > **minimum);
            *narrowable.map(|(own, _)| own).max()? -= 1;
        }
        Some(widths)
    }

    fn lines(&self, widths: &[usize], gap: usize, width: usize) -> Vec<String> {
        let groups = group_columns(widths, gap, width);
        let mut lines = Vec::new();
        for (index, row) in self.rows.iter().enumerate() {
            let is_header = self.has_header && index == 0;
            let cells: Vec<Vec<String>> = row.iter().zip(widths).map(|(cell, &width)| wrap(cell, width)).collect();
            for group in &groups {
                for number in 0..cells[group.clone()].iter().map(Vec::len).max().unwrap_or(0) {
                    let mut line = " ".repeat(if group.start == 0 { 0 } else { INDENT });
                    for column in group.clone() {
                        let text = cells[column].get(number).map_or("", String::as_str);
                        let tone = if is_header { Tone::Plain } else { tone(&self.titles[column], &row[column]) };
                        line += &tone.paint(text).to_string();
                        line += &" ".repeat((widths[column] + gap).saturating_sub(text.chars().count()));
                    }
                    if group.start == 0 || !line.trim_end().is_empty() {
                        lines.push(line.trim_end().to_owned());
                    }
                }
            }
        }
        lines
    }
}

fn total(widths: &[usize], gap: usize) -> usize {
    widths.iter().sum::<usize>() + gap * widths.len().saturating_sub(1)
}

/// Splits the columns into groups that each fit on a line of `width` characters.
fn group_columns(widths: &[usize], gap: usize, width: usize) -> Vec<Range<usize>> {
    let mut groups = Vec::new();
    let mut start = 0;
    for column in 1..widths.len() {
        let indent = if start == 0 { 0 } else { INDENT };
        if indent + total(&widths[start..=column], gap) > width {
            groups.push(start..column);
            start = column;
        }
    }
    groups.push(start..widths.len());
    groups
}

fn note_mark(index: usize) -> String {
    format!("[{}]", index + 1)
}

fn tone(title: &str, cell: &str) -> Tone {
    match title {
        "ERROR" | "PROBLEM" if !cell.is_empty() => Tone::Bad,
        _ if STATE_TITLES.contains(&title) => Tone::of_state(cell),
        _ => Tone::Plain,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_can_neither_start_a_line_nor_control_the_terminal() {
        let rows = [vec!["HOSTNAME".to_owned()], vec!["a\n\x1b[2J".to_owned()]];
        assert_eq!(Table::with_header(&rows).escaped().render(None), ["HOSTNAME", r"a\n\u{1b}[2J"]);
    }

    /// Renders rows whose cells are separated by `|`, and compares the lines without their colours.
    fn check(rows: &[&str], width: Option<usize>, want: &[&str]) {
        let rows: Vec<Vec<String>> = rows.iter().map(|row| row.split('|').map(str::to_owned).collect()).collect();
        let lines = Table::with_header(&rows).render(width);
        assert_eq!(lines.iter().map(|line| console::strip_ansi_codes(line)).collect::<Vec<_>>(), want);
    }

    #[test]
    fn table_for_scripts_or_a_wide_terminal_has_one_line_per_row() {
        for width in [None, Some(80)] {
            let want = ["NAME      PORTS   ERROR", " \\_ web           no such  image", "db"];
            check(&["NAME|PORTS|ERROR", " \\_ web||no such  image", "db"], width, &want);
        }
    }

    #[test]
    fn long_reason_is_printed_once_below_the_table() {
        let reason = "cannot pull image shop: connection refused";
        let rows = ["NAME|ERROR|PORTS", &format!("web.1|{reason}|"), &format!("web.2|{reason}|"), "web.3||"];
        let want = [
            "NAME   ERROR",
            "web.1  [1]",
            "web.2  [1]",
            "web.3",
            "",
            "[1] cannot pull image shop:",
            "    connection refused",
        ];
        check(&rows, Some(30), &want);
    }

    #[test]
    fn cells_wrap_between_words() {
        let want = ["NODE  RUNS", "n1    shop_api, shop_db,", "      shop_web"];
        check(&["NODE|RUNS", "n1|shop_api, shop_db, shop_web"], Some(26), &want);
    }

    #[test]
    fn least_important_columns_are_dropped_before_a_row_is_folded() {
        let rows = ["ID|HOSTNAME|STATUS|ENGINE VERSION", "dqw2en21xzsgp4495eap33isx|n1|Ready|0.1.0"];
        let with_id = ["ID                         HOSTNAME  STATUS", "dqw2en21xzsgp4495eap33isx  n1        Ready"];
        check(&rows, Some(45), &with_id);
        check(&rows, Some(20), &["HOSTNAME  STATUS", "n1        Ready"]);
    }

    #[test]
    fn row_continues_on_the_next_line_if_the_chosen_columns_do_not_fit() {
        let rows = [["ID", "IMAGE", "NAMES"], ["f7a9f8db", "nginx", "shop_web.5.49hc6w2w9"]];
        let lines = Table::custom(&rows.map(|row| row.map(str::to_owned).to_vec())).render(Some(30));
        assert_eq!(lines, ["ID        IMAGE", "    NAMES", "f7a9f8db  nginx", "    shop_web.5.49hc6w2w9"]);
    }
}
