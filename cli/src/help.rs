//! Groups the commands in `skep --help`.

use std::fmt::Write as _;

use crate::output::{terminal_width, wrap};

/// The column in which the description of a command starts.
const INDENT: usize = 16;
/// The title of each group and its commands, most important first.
const GROUPS: [(&str, &str); 9] = [
    ("Application", "up plan releases rollback down route adopt"),
    ("Everyday", "status why dashboard logs exec cp port-forward stats top restart stop start"),
    ("Data", "volume backup restore"),
    ("Team", "alert app user audit-log"),
    ("Cluster", "init join node rebalance upgrade service secret config network stack swarm"),
    ("Container", "run ps create attach kill pause unpause update rm rename wait port diff export commit container"),
    ("Image", "build images pull push tag rmi save load history import search login logout image builder"),
    ("Host", "setup check demo daemon shutdown uninstall system info events"),
    ("Other", "inspect context completion version"),
];

/// Replaces the list of subcommands in the help of `command` with one list for each group.
pub(crate) fn with_groups(command: clap::Command) -> clap::Command {
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let width = terminal_width().map_or(usize::MAX, |width| width.saturating_sub(INDENT));
    let mut lists = String::new();
    for (title, names) in GROUPS {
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
    command.help_template(format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{lists}{options}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    fn visible(command: &clap::Command) -> Vec<clap::Command> {
        let is_shown = |found: &&clap::Command| !found.is_hide_set() && found.get_name() != "help";
        command.get_subcommands().filter(is_shown).cloned().collect()
    }

    #[test]
    fn each_command_is_in_one_group_and_fits_on_a_line() {
        for command in visible(&Cli::command()) {
            let names = GROUPS.iter().flat_map(|(_, names)| names.split(' '));
            assert_eq!(names.filter(|name| *name == command.get_name()).count(), 1, "{command}");
            assert!(command.get_about().unwrap().to_string().len() <= 84, "{command}");
        }
    }

    /// Appends the help of `command` and its subcommands. `seen` maps each text to its first command.
    fn describe(mut command: clap::Command, page: &mut String, seen: &mut BTreeMap<String, String>) {
        let name = command.get_bin_name().unwrap().to_owned();
        let help = command.render_help().to_string();
        let help: String = help.lines().map(|line| format!("{}\n", line.trim_end())).collect();
        match seen.get(&help.replace(&name, "")) {
            Some(same) => {
                writeln!(page, "\n## {name}\n\nThe same as [`{same}`](#{}).", same.replace(' ', "-")).unwrap()
            }
            None => writeln!(page, "\n## {name}\n\n```\n{help}```").unwrap(),
        }
        seen.entry(help.replace(&name, "")).or_insert(name);
        visible(&command).into_iter().for_each(|child| describe(child, page, seen));
    }

    #[test]
    #[cfg(feature = "daemon")]
    fn reference_has_the_help_of_all_commands() {
        let mut page = "# Command reference\n\nThis page is generated from `--help`. To update it, run\n\
                        `SKEP_UPDATE_DOCS=1 cargo test -p skep reference`.\n"
            .to_owned();
        let mut command = with_groups(Cli::command()).bin_name("skep").term_width(100);
        command.build();
        describe(command, &mut page, &mut BTreeMap::new());
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/commands.md");
        if std::env::var_os("SKEP_UPDATE_DOCS").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        assert!(std::fs::read_to_string(path).unwrap() == page, "update docs/commands.md with SKEP_UPDATE_DOCS=1");
    }
}
