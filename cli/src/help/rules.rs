//! Checks the tree of commands against `docs/reference/command-rules.md`.

use clap::{Arg, Command, CommandFactory as _};

use crate::Cli;

/// The commands that report nothing: they change something, or print a file, a key or a log as it is.
const WITHOUT_REPORT: &str = "alert add, alert rm, alert test, app export, app update, backup init, backup key, \
    backup now, backup prune, backup test, backup verify, completion, config rotate, dashboard, demo, dns connect, \
    dns disconnect, dns manage, down, git add, git check, git logs, git pause, git resume, git retry, git rm, \
    image distribute, init, join, node activate, node add, node drain, node trust, operation cancel, operation watch, \
    port-forward, preview down, recover, registry login, registry logout, report, rollback, route ca, route pause, \
    route resume, route retry, schema, secret rotate, secret rotate-key, secret seal, service run, service trigger, \
    setup, shutdown, swarm reconnect, uninstall, upgrade, user add, user rm, volume move, volume rename";

/// Returns all commands without subcommands, each with its path.
fn all_commands() -> Vec<(String, Command)> {
    let mut open = vec![(String::new(), Cli::command())];
    let mut all = Vec::new();
    while let Some((path, command)) = open.pop() {
        let children = command.get_subcommands().filter(|child| !child.is_hide_set());
        open.extend(children.map(|child| (format!("{path} {child}").trim().to_owned(), child.clone())));
        if !command.has_subcommands() {
            all.push((path, command));
        }
    }
    all
}

/// The columns of the table of commands in `docs/COMPATIBILITY.md`, after the one that names the group.
const AS_IN_DOCKER: usize = 1;
const MISSING: usize = 2;
const ONLY_IN_SKEP: usize = 3;

/// Returns the paths of the commands in some columns of that table.
fn documented_commands(columns: &[usize]) -> Vec<String> {
    let page = include_str!("../../../docs/COMPATIBILITY.md");
    let mut paths = Vec::new();
    for row in page.lines().filter_map(|line| line.strip_prefix("| `skep")) {
        let cells: Vec<&str> = row.split('|').collect();
        let group = cells[0].trim_matches([' ', '`']);
        for &column in columns {
            let names = cells[column].split('`').skip(1).step_by(2);
            paths.extend(names.map(|name| format!("{group} {name}").trim().to_owned()));
        }
    }
    paths
}

/// Returns the commands whose form neither `docker` nor `dockerd` dictates.
fn own_commands() -> Vec<(String, Command)> {
    let dockers = documented_commands(&[AS_IN_DOCKER, MISSING]);
    let mut all = all_commands();
    all.retain(|(path, _)| !dockers.contains(path) && path != "daemon" && path != "swarm inspect");
    assert!(all.len() > 50);
    all
}

fn option<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_long() == Some(name))
}

/// Returns the sorted paths of the commands that have an option.
fn with_option(commands: Vec<(String, Command)>, name: &str) -> Vec<String> {
    let mut paths =
        Vec::from_iter(commands.into_iter().filter_map(|(path, command)| option(&command, name).map(|_| path)));
    paths.sort();
    paths
}

#[test]
fn all_commands_are_in_the_compatibility_table() {
    let documented = documented_commands(&[AS_IN_DOCKER, MISSING, ONLY_IN_SKEP]);
    for (path, _) in all_commands() {
        assert!(documented.contains(&path), "{path} is missing: run scripts/compare-commands");
    }
}

#[test]
fn only_two_options_select_an_application() {
    for (path, command) in all_commands() {
        assert!(
            ["app", "application", "project", "environment"].iter().all(|name| option(&command, name).is_none()),
            "{path}"
        );
        // Docker, from which `adopt` takes an application, has no environments.
        let has_environment = command.get_arguments().any(|arg| arg.get_id() == "environment") || path == "adopt";
        assert_eq!(option(&command, "project-name").is_some(), has_environment, "{path}");
        for help in command.get_positionals().filter_map(Arg::get_help).map(ToString::to_string) {
            let meaning = help.split(['.', '[']).next().unwrap();
            assert!(!meaning.contains("application"), "{path} takes an application as an argument");
        }
    }
}

#[test]
fn selection_may_precede_the_command_and_is_never_ignored() {
    for (line, want) in [
        ("skep -p shop --env staging exec --env A=1 web sh", Some("shop staging")),
        ("skep -p shop logs --env staging", Some("shop staging")),
        ("skep -p shop up", Some("shop")),
        ("skep run -p 80:80 --env A=1 nginx", Some("")),
        ("skep -p shop down -p blog", None),
        ("skep -p shop volume prune", None),
        ("skep -p shop compose down", None),
        ("skep --env staging service rm web", None),
        ("skep down --env=", None),
    ] {
        let selected = crate::parse(&Vec::from_iter(line.split(' ').map(Into::into))).ok().map(|cli| cli.application);
        let words = selected.map(|names| Vec::from_iter(names.project_name.into_iter().chain(names.env)).join(" "));
        assert_eq!(words.as_deref(), want, "{line}");
    }
}

#[test]
fn each_command_that_reports_prints_json() {
    for (path, command) in own_commands() {
        let is_report = !WITHOUT_REPORT.split(", ").any(|start| format!("{path} ").starts_with(&format!("{start} ")));
        assert_eq!(option(&command, "format").is_some(), is_report, "{path}");
        if is_report {
            let error = command.try_get_matches_from(["skep", "--format", "json"]).err();
            assert!(
                error.is_none_or(|error| error.kind() == clap::error::ErrorKind::MissingRequiredArgument),
                "{path}"
            );
        }
    }
}

#[test]
fn consent_has_one_option_for_each_meaning() {
    assert_eq!(with_option(own_commands(), "force"), ["node drain", "node reboot", "setup"]);
    assert_eq!(with_option(all_commands(), "replace"), ["backup init", "up"]);
    assert_eq!(with_option(all_commands(), "discard-data"), ["down", "node rm", "restore", "uninstall", "volume rm"]);
    for (path, command) in own_commands() {
        for arg in command.get_arguments() {
            let skips_question = arg.get_help().is_some_and(|help| help.to_string().starts_with("Do not ask"));
            assert!(!skips_question || arg.get_long() == Some("yes"), "{path}");
        }
    }
}

#[test]
fn common_options_have_the_same_letter_everywhere() {
    let letters = [
        ("project-name", 'p'),
        ("yes", 'y'),
        ("detach", 'd'),
        ("quiet", 'q'),
        ("output", 'o'),
        ("file", 'f'),
        ("follow", 'f'),
    ];
    for (path, command) in own_commands() {
        for arg in command.get_arguments() {
            let want = letters.iter().find(|(name, _)| arg.get_long() == Some(name)).map(|(_, letter)| *letter);
            let reserved = arg.get_short().filter(|short| letters.iter().any(|(_, letter)| letter == short));
            assert_eq!(reserved, want, "{path}: {}", arg.get_id());
        }
    }
}

#[test]
fn each_word_has_one_meaning_and_no_alias() {
    for (path, command) in own_commands() {
        assert_eq!(command.get_all_aliases().count(), 0, "{path}");
        assert!(command.get_arguments().all(|arg| arg.get_all_aliases().is_none()), "{path}");
        let word = command.get_name();
        assert!(!["list", "remove", "delete"].contains(&word), "{path}: use ls or rm");
        let is_reserved = ["adopt", "history", "recover", "restore", "settings"].contains(&word);
        assert!(!is_reserved || path == word || path == "preview settings", "{path}");
    }
}
