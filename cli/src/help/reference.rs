//! Generates the pages in `docs/reference/commands` from the help, for `make docs`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use clap::CommandFactory as _;

use super::{Extent, MAIN_GROUPS, OTHER_GROUPS, with_help};
use crate::Cli;

const NOTICE: &str = "<!-- Generated from --help by: make docs -->\n\n";
const INTRODUCTION: &str = "# Commands

All commands follow [a few rules](../command-rules.md).

`skep COMMAND --help` shows the same texts in a terminal. There, lists leave out their least important columns if the
window is too narrow. With `--no-trunc`, and in a pipe or a file, they keep all columns.

After `skep setup`, the Tab key completes commands and options, and the names of applications, services, nodes and
volumes. On other machines, see [`skep completion`](setup.md#skep-completion).

| group | commands |
| --- | --- |
";

fn help_of(command: &clap::Command) -> String {
    command.clone().render_long_help().to_string().lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

fn link(file: &str, name: &str) -> String {
    format!("[`{name}`]({file}#{})", name.replace(' ', "-"))
}

/// Appends the help of `command` and its subcommands to the page in `file`. `seen` has a link for each earlier text.
fn describe(command: &clap::Command, file: &str, page: &mut String, seen: &mut BTreeMap<String, String>) {
    let name = command.get_bin_name().unwrap();
    let short_help = command.clone().render_help().to_string();
    let help: String = short_help.lines().map(|line| format!("{}\n", line.trim_end())).collect();
    let (text, examples) = help.split_once("\nExample").unwrap();
    let (_, text) = text.split_once("\n\n").unwrap();
    let about = command.get_long_about().or_else(|| command.get_about()).unwrap().to_string().replace('<', "&lt;");
    writeln!(page, "\n{} {name}\n", "#".repeat(name.split(' ').count())).unwrap();

    let identity = format!("{about}{}", text.replace(name, ""));
    if let Some(same) = seen.get(&identity) {
        return writeln!(page, "The same as {same}.").unwrap();
    }
    seen.insert(identity, link(file, name));
    writeln!(page, "{}.\n", about.replace("\n\n", ".\n\n").replace("..\n", ".\n").trim_end_matches('.')).unwrap();
    let children = command.get_subcommands().filter(|child| !child.is_hide_set() && child.get_name() != "help");
    let children: Vec<&clap::Command> = children.collect();
    if children.is_empty() {
        let examples: Vec<&str> = examples.lines().skip(1).map(str::trim_start).collect();
        writeln!(page, "```sh\n{}\n```\n", examples.join("\n")).unwrap();
    }
    writeln!(page, "```text\n{text}```").unwrap();
    children.into_iter().for_each(|child| describe(child, file, page, seen));
}

fn write_page(path: &Path, text: &str) {
    if std::env::var_os("SKEP_UPDATE_DOCS").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

#[test]
fn reference_has_the_help_of_all_commands() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let mut skep = with_help(Cli::command(), Extent::All).bin_name("skep").term_width(100);
    skep.build();

    let mut index = format!("{NOTICE}{INTRODUCTION}");
    let mut navigation = String::new();
    let mut seen = BTreeMap::new();
    for (title, names) in MAIN_GROUPS.iter().chain(&OTHER_GROUPS) {
        let file = format!("{}.md", title.to_lowercase());
        let mut page = format!("{NOTICE}# {title} commands\n");
        let mut links = Vec::new();
        for name in names.split(' ') {
            describe(skep.find_subcommand(name).unwrap(), &file, &mut page, &mut seen);
            links.push(format!("[{name}]({file}#skep-{name})"));
        }
        write_page(&docs.join("reference/commands").join(&file), &page);
        writeln!(index, "| [{title}]({file}) | {} |", links.join(", ")).unwrap();
        writeln!(navigation, "  - [{title}](reference/commands/{file})").unwrap();
    }
    let help = help_of(&skep);
    let (_, options) = help.split_once("\nOptions:\n").unwrap();
    writeln!(index, "\n## Global options\n\nThese come before the command.\n\n```text\n{options}```").unwrap();
    write_page(&docs.join("reference/commands/README.md"), &index);

    let summary = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    assert!(summary.contains(&navigation), "SUMMARY.md must list these pages:\n{navigation}");
}
