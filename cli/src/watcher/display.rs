//! Shows progress on standard error: on a terminal with one row for each part of the work, and otherwise with one line
//! for each change.

use std::collections::BTreeMap;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output::{escape_controls, fit, print_note};

/// The share of a part that is done. Only a terminal shows it.
#[derive(Clone, Copy)]
pub(crate) enum Amount {
    Unknown,
    /// `total` is 0 if it is unknown.
    Bytes {
        done: u64,
        total: u64,
    },
    Count {
        done: u64,
        total: u64,
    },
}

pub(crate) struct Display {
    is_quiet: bool,
    bars: MultiProgress,
    rows: BTreeMap<String, Row>,
}

struct Row {
    bar: ProgressBar,
    text: String,
    /// Whether the current poll has shown this row.
    is_fresh: bool,
}

impl Display {
    pub(super) fn new(is_quiet: bool) -> Self {
        let target = if is_quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        Self { is_quiet, bars: MultiProgress::with_draw_target(target), rows: BTreeMap::new() }
    }

    /// Returns whether the rows are drawn on a terminal.
    pub(crate) fn is_live(&self) -> bool {
        !self.bars.is_hidden()
    }

    pub(crate) const fn is_quiet(&self) -> bool {
        self.is_quiet
    }

    /// Shows what the part `key` does. The text may come from a node.
    pub(crate) fn show(&mut self, key: &str, text: &str) {
        self.show_amount(key, text, Amount::Unknown);
    }

    pub(crate) fn show_amount(&mut self, key: &str, text: &str, amount: Amount) {
        let (template, done, total) = match amount {
            Amount::Unknown | Amount::Bytes { done: 0, total: 0 } => ("{spinner} {msg}", 0, 0),
            Amount::Bytes { done, total: 0 } => ("{spinner} {binary_bytes} {wide_msg}", done, 0),
            Amount::Bytes { done, total } => ("{bar:24} {binary_bytes}/{binary_total_bytes} {wide_msg}", done, total),
            Amount::Count { done, total } => ("{bar:24} {pos}/{len} {wide_msg}", done, total),
        };
        let text = escape_controls(text);
        let (bar, has_changed) = self.row(key, &text);
        bar.set_style(style(template));
        bar.update(|state| {
            state.set_len(total.max(done));
            state.set_pos(done);
        });
        if self.is_live() {
            bar.set_message(text);
        } else if has_changed {
            self.print(&text);
        }
    }

    /// Returns the bar of a part, and whether its text has changed. A bar that the caller finishes stays on the terminal.
    pub(crate) fn row(&mut self, key: &str, text: &str) -> (ProgressBar, bool) {
        let row = self.rows.entry(key.to_owned()).or_insert_with(|| Row {
            bar: self.bars.add(ProgressBar::new_spinner().with_style(style("{spinner} {msg}"))),
            text: String::new(),
            is_fresh: true,
        });
        row.is_fresh = true;
        (row.bar.clone(), std::mem::replace(&mut row.text, text.to_owned()) != text)
    }

    /// Removes the rows that were not shown since the last call.
    pub(crate) fn remove_stale_rows(&mut self) {
        for (_, row) in self.rows.extract_if(.., |_, row| !std::mem::take(&mut row.is_fresh)) {
            row.bar.finish_and_clear();
            self.bars.remove(&row.bar);
        }
    }

    /// Prints a message above the rows, unless the display is quiet.
    pub(crate) fn print(&self, text: &str) {
        if self.is_live() {
            // Printing only fails if the terminal was closed.
            drop(self.bars.println(fit(text, &console::Term::stderr())));
        } else if !self.is_quiet {
            print_note(text);
        }
    }

    /// Hides the rows while `print` writes a result or a warning.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bars.suspend(print)
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the templates are valid").tick_chars("⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏✔")
}
