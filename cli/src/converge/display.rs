//! Shows the progress of several services.

use crate::client::Client;
use crate::output::{Tone, print_line, wrap};
use crate::streams::for_each_frame;
use crate::watcher::Display;

/// The number of lines of a failed task's log that are printed.
const LOG_LINES: u32 = 20;

/// Shows the state of a service. `name_len` is the length of the longest name.
pub(super) fn show_service(display: &mut Display, service: &str, name_len: usize, state: &str) {
    let (bar, has_changed) = display.row(&format!("service {service}"), state);
    bar.tick();
    if !has_changed {
        return;
    }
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
    if !display.is_live() && !display.is_quiet() {
        // Progress output is best effort.
        drop(print_line(&text));
    }
}

/// Prints the last lines of a task's log. `heading` is only printed if there are any.
pub(super) async fn print_log(display: &Display, client: &Client, task: &str, mut heading: Option<&str>) {
    let path = format!("/tasks/{task}/logs?stdout=1&stderr=1&tail={LOG_LINES}");
    let print = |text: String, _| {
        if let Some(heading) = heading.take() {
            display.print(heading);
        }
        display.print(&format!("    {}", crate::output::log_text::only_colours(text.trim_end())));
        Ok(())
    };
    // Ignore errors: a task has no log if its container was never created.
    drop(for_each_frame(client, &path, print).await);
}
