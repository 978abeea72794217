//! The way in which all commands show problems.

use skep_model::problem::Problem;

use crate::output::{Tone, escape_controls, hang, print_line, terminal_width};
/// Prints a list of problems with a title. Prints nothing if there are none.
pub(crate) fn print_list(problems: &[Problem]) -> anyhow::Result<()> {
    if !problems.is_empty() {
        print_line(&format!("\n{}", Tone::Bad.paint("Problems:").bold()))?;
    }
    let mut lines = problems.iter().flat_map(|problem| wrapped("- ", problem.heading()).chain(body(problem)));
    lines.try_for_each(|line| print_line(&line))
}

/// Returns the indented lines that follow the title.
pub(crate) fn body(problem: &Problem) -> impl Iterator<Item = String> {
    wrapped("  Cause: ", &problem.cause).chain(details(problem))
}

/// Returns the indented lines that follow the cause: the evidence, the log and the remedy.
pub(crate) fn details(problem: &Problem) -> Vec<String> {
    let mut lines: Vec<String> = problem.evidence.iter().flat_map(|text| wrapped("    ", text)).collect();
    if !problem.log.is_empty() {
        lines.push("    the log ends with:".to_owned());
    }
    lines.extend(problem.log.iter().map(|line| format!("    | {}", escape_controls(&line.replace('\t', " ")))));
    for (index, step) in problem.remedy.steps.iter().enumerate() {
        lines.extend(wrapped(if index == 0 { "  Remedy: " } else { "          " }, &step.to_string()));
    }
    lines
}

pub(crate) fn wrapped(mark: &'static str, text: &str) -> impl Iterator<Item = String> + use<> {
    hang(mark, &escape_controls(text), terminal_width().unwrap_or(usize::MAX)).collect::<Vec<_>>().into_iter()
}
