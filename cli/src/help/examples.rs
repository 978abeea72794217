//! The examples in the help of each command.

use std::fmt::Write as _;

/// Lines of comments, each followed by a command line. An example belongs to the command that it runs.
const TEXT: &str = include_str!("examples.txt");
/// The number of examples that a command with subcommands shows.
const GROUP_EXAMPLES_MAX: usize = 3;

struct Example {
    comment: Vec<&'static str>,
    line: &'static str,
}

impl Example {
    fn all() -> Vec<Self> {
        let mut examples = Vec::new();
        let mut comment = Vec::new();
        for line in TEXT.lines() {
            if line.starts_with('#') {
                comment.push(line);
            } else {
                examples.push(Self { comment: std::mem::take(&mut comment), line });
            }
        }
        examples
    }

    /// Returns the rest of the line after `skep`.
    fn arguments(&self) -> &'static str {
        self.line.split_once("skep ").map_or("", |(_, rest)| rest)
    }

    fn runs(&self, path: &[&str]) -> bool {
        self.arguments().split(' ').take(path.len()).eq(path.iter().copied())
    }
}

/// Adds examples to the help of all subcommands of `command`.
pub(crate) fn with_examples(command: clap::Command) -> clap::Command {
    add_to_subcommands(command, &[], &Example::all())
}

fn add_to_subcommands(command: clap::Command, parent: &[&str], all: &[Example]) -> clap::Command {
    command.mut_subcommands(|child| {
        let name = child.get_name().to_owned();
        let path = [parent, &[&name]].concat();
        let mut examples: Vec<&Example> = all.iter().filter(|example| example.runs(&path)).collect();
        if child.has_subcommands() {
            examples.truncate(GROUP_EXAMPLES_MAX);
        } else if examples.is_empty() && matches!(parent, ["builder" | "container" | "image" | "system"]) {
            // These groups repeat commands of the top level.
            examples.extend(all.iter().filter(|example| example.runs(&[&name])));
        }
        add_to_subcommands(append(child, &examples), &path, all)
    })
}

fn append(command: clap::Command, examples: &[&Example]) -> clap::Command {
    if examples.is_empty() {
        return command;
    }
    let header = *command.get_styles().get_header();
    let mut text = command.get_after_help().map(|own| format!("{own}\n\n")).unwrap_or_default();
    // Writing to a string cannot fail.
    let _ = write!(text, "{header}{}:{header:#}", if examples.len() == 1 { "Example" } else { "Examples" });
    for example in examples {
        for line in example.comment.iter().chain([&example.line]) {
            let _ = write!(text, "\n  {line}");
        }
    }
    command.after_help(text)
}

#[cfg(test)]
#[cfg(feature = "daemon")]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn each_command_has_an_example() {
        let mut open = vec![with_examples(Cli::command())];
        while let Some(parent) = open.pop() {
            for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
                let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.contains("Example"), "add an example for '{parent} {command}' to examples.txt");
                open.push(command.clone());
            }
        }
    }

    #[test]
    fn each_example_is_valid_and_fits_on_a_line() {
        for example in Example::all() {
            let words = shlex::split(example.arguments()).unwrap();
            let words = words.into_iter().take_while(|word| !word.starts_with(['<', '>']));
            let parsed = Cli::command().try_get_matches_from(std::iter::once("skep".to_owned()).chain(words));
            let name =
                parsed.unwrap_or_else(|error| panic!("{}: {error}", example.line)).remove_subcommand().unwrap().0;
            assert!(Cli::command().find_subcommand(name).is_some(), "{}", example.line);
            assert!(example.comment.iter().chain([&example.line]).all(|line| line.len() <= 78), "{}", example.line);
        }
    }
}
