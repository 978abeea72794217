//! The help of the commands: their groups in `skep --help` and `skep help all`, and their examples.

mod examples;
#[cfg(test)]
#[cfg(feature = "daemon")]
mod reference;
#[cfg(test)]
#[cfg(feature = "daemon")]
mod remedies;
#[cfg(test)]
#[cfg(feature = "daemon")]
mod rules;

use std::fmt::Write as _;

pub(crate) use self::examples::with_examples;
use crate::output::{terminal_width, wrap};

/// The column in which the description of a command starts.
const INDENT: usize = 16;
/// The global options that `skep --help` shows.
const MAIN_OPTIONS: [&str; 3] = ["host", "context", "version"];

/// The title of each group for applications and clusters, and its commands, most important first.
const MAIN_GROUPS: [(&str, &str); 6] = [
    ("Application", "up plan releases rollback down preview git route dns secret registry adopt"),
    ("Everyday", "status why operation history dashboard logs exec stop start restart port-forward"),
    ("Data", "volume backup restore recover"),
    ("Team", "user app alert audit-log"),
    ("Cluster", "init join node service settings rebalance upgrade context"),
    ("Setup", "demo setup check completion"),
];
/// The further groups of `skep help all`. Nearly all of their commands are Docker's.
const OTHER_GROUPS: [(&str, &str); 4] = [
    ("Swarm", "swarm stack network config schema"),
    (
        "Container",
        "run ps create cp stats top attach kill pause unpause update rm rename wait port diff export commit \
         container",
    ),
    ("Image", "build images pull push tag rmi save load import search login logout image builder"),
    ("Daemon", "daemon shutdown report uninstall system info events inspect version"),
];

/// The commands and options that the help of `skep` itself lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    Main,
    All,
}

/// Adds the examples, and replaces the list of subcommands with one list for each group.
pub(crate) fn with_help(command: clap::Command, extent: Extent) -> clap::Command {
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let width = terminal_width().map_or(usize::MAX, |width| width.saturating_sub(INDENT));
    let mut lists = String::new();
    for (title, names) in MAIN_GROUPS.iter().chain(OTHER_GROUPS.iter().filter(|_| extent == Extent::All)) {
        // Writing to a string cannot fail.
        let _ = writeln!(lists, "{header}{title} Commands:{header:#}");
        // A client without the feature `daemon` has fewer commands.
        for found in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = found.get_about().map(ToString::to_string).unwrap_or_default();
            let names = std::iter::once(found.get_name()).chain(std::iter::repeat(""));
            for (name, line) in names.zip(wrap(&about, width)) {
                let _ = writeln!(lists, "  {literal}{name:<13}{literal:#} {line}");
            }
        }
        lists.push('\n');
    }
    let options = format!("{header}Options:{header:#}\n{{options}}{{after-help}}");
    let command = with_examples(command)
        .help_template(format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{lists}{options}"));
    match extent {
        Extent::All => command,
        Extent::Main => command.mut_args(hide_unless_main).after_help(
            "'skep COMMAND --help' explains a command, with examples.\n\
             'skep help all' also lists Docker's commands, such as run, ps and build.",
        ),
    }
}

fn hide_unless_main(option: clap::Arg) -> clap::Arg {
    let is_main = MAIN_OPTIONS.contains(&option.get_id().as_str());
    option.hide(!is_main)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn each_command_is_in_one_group_and_fits_on_a_line() {
        let count = |groups: &[(&str, &str)], name: &str| {
            groups.iter().flat_map(|(_, names)| names.split(' ')).filter(|listed| *listed == name).count()
        };
        for command in Cli::command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let main = count(&MAIN_GROUPS, command.get_name());
            assert_eq!(main + count(&OTHER_GROUPS, command.get_name()), 1, "{command}");
            let width = if main == 1 { 80 } else { 100 };
            assert!(INDENT + command.get_about().unwrap().to_string().len() <= width, "{command}");
        }
    }

    #[test]
    fn main_help_is_short_and_says_where_the_rest_is() {
        let help = |extent| with_help(Cli::command(), extent).term_width(80).render_help().to_string();
        let main = help(Extent::Main);
        assert!(main.lines().count() <= 69 && main.contains("skep help all") && !main.contains("unpause"), "{main}");
        assert!(help(Extent::All).contains("unpause"));
    }
}
