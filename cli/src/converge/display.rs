//! Shows the progress of several services.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::client::Client;
use crate::output::{Tone, fit, print_line, print_note, wrap};
use crate::streams::for_each_frame;

/// The number of lines of a failed task's log that are printed.
const LOG_LINES: u32 = 20;

/// Shows the state of each service: on a terminal with one line per service, otherwise with one
/// line per change.
pub(super) struct ProgressDisplay {
    is_quiet: bool,
    name_len: usize,
    bars: Option<MultiProgress>,
    rows: BTreeMap<String, (ProgressBar, String)>,
    /// The failures that were printed.
    failures: BTreeSet<String>,
}

impl ProgressDisplay {
    pub(super) fn new<'a>(is_quiet: bool, services: impl Iterator<Item = &'a str>) -> anyhow::Result<Self> {
        let bars = (!is_quiet && std::io::stderr().is_terminal()).then(MultiProgress::new);
        let style = ProgressStyle::with_template("{spinner} {msg}")?.tick_chars("⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏✔");
        let row = |name: &str| {
            let bar = bars.as_ref().map_or_else(ProgressBar::hidden, |bars| bars.add(ProgressBar::new_spinner()));
            bar.set_style(style.clone());
            (name.to_owned(), (bar, String::new()))
        };
        let rows: BTreeMap<_, _> = services.map(row).collect();
        let name_len = rows.keys().map(|name| name.chars().count()).max().unwrap_or(0);
        Ok(Self { is_quiet, name_len, bars, rows, failures: BTreeSet::new() })
    }

    pub(super) fn show(&mut self, service: &str, state: &str) {
        let name_len = self.name_len;
        let Some((bar, last)) = self.rows.get_mut(service) else { return };
        bar.tick();
        if last == state {
            return;
        }
        state.clone_into(last);
        let text = format!("{service:name_len$}  {state}");
        // Any other text says what the service is waiting for.
        let tone = match state {
            "running" | "finished" | "scheduled" | "stopped" | "failed" => Tone::of_state(state),
            _ => Tone::Busy,
        };
        // The spinner takes two columns, and the name is followed by two spaces.
        let indent = name_len + 4;
        let width = usize::from(console::Term::stderr().size().1).saturating_sub(indent);
        let lines: Vec<_> = wrap(state, width).iter().map(|line| tone.paint(line).for_stderr().to_string()).collect();
        let message = format!("{service:name_len$}  {}", lines.join(&format!("\n{}", " ".repeat(indent))));
        if bar.is_finished() {
            bar.reset();
        }
        match state {
            "running" | "finished" | "scheduled" | "stopped" => bar.finish_with_message(message),
            _ => bar.set_message(message),
        }
        if self.bars.is_none() && !self.is_quiet {
            // Progress output is best effort.
            drop(print_line(&text));
        }
    }

    /// Removes the lines of all services from the terminal.
    pub(super) fn clear(&mut self) {
        self.rows.values().for_each(|(bar, _)| bar.finish_and_clear());
        self.rows.clear();
        self.bars = None;
    }

    /// Prints why a task has failed, unless another task of the service has failed in the same way.
    pub(super) fn print_failure(&mut self, service: &str, cause: &str) {
        let text = format!("{service} {} {cause}", Tone::Bad.paint("failed:").for_stderr());
        if self.failures.insert(text.clone()) {
            self.print(&text);
        }
    }

    /// Prints the last lines of a task's log. `heading` is only printed if there are any.
    pub(super) async fn print_log(&self, client: &Client, task: &str, mut heading: Option<&str>) {
        let path = format!("/tasks/{task}/logs?stdout=1&stderr=1&tail={LOG_LINES}");
        let print = |text: String, _| {
            if let Some(heading) = heading.take() {
                self.print(heading);
            }
            self.print(&format!("    {}", text.trim_end()));
            Ok(())
        };
        // Ignore errors: a task has no log if its container was never created.
        drop(for_each_frame(client, &path, print).await);
    }

    /// Prints a message above the progress lines.
    pub(super) fn print(&self, text: &str) {
        match &self.bars {
            _ if self.is_quiet => {}
            // Ignore errors: printing only fails if the terminal was closed.
            Some(bars) => drop(bars.println(fit(text, &console::Term::stderr()))),
            None => print_note(text),
        }
    }
}
