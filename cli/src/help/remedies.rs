//! Checks the remedies in the source of the whole workspace: each step is short, and the command line accepts its commands.

use std::fs;
use std::path::{Path, PathBuf};

use clap::CommandFactory as _;
use regex::Regex;

use crate::Cli;

/// The length of the longest text of a step, in characters.
const TEXT_LEN_MAX: usize = 110;

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.ends_with("tests") || path.ends_with("tests.rs") {
            continue;
        }
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// Returns the first group of each match of `pattern` in the crates that create remedies.
fn find_all(pattern: &str) -> Vec<String> {
    let mut files = Vec::new();
    for dir in ["manager", "model", "server"] {
        sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(dir), &mut files);
    }
    let pattern = Regex::new(pattern).unwrap();
    let mut found = Vec::new();
    for source in files.iter().map(|file| fs::read_to_string(file).unwrap()).filter(|source| source.contains("Remedy"))
    {
        found.extend(pattern.captures_iter(&source).map(|groups| groups[1].to_owned()));
    }
    assert!(found.len() > 60, "only found {found:?}");
    found
}

/// Returns the words of a command with an example for each placeholder, such as `{name}` or `NODE`.
fn with_examples(command: &str) -> Vec<String> {
    let command = Regex::new(r"\{\w*\}").unwrap().replace_all(command, "1");
    let example = |word| match word {
        "PROVIDER" => "cloudflare",
        "ADDRESS" => "192.0.2.1",
        other => other,
    };
    let addresses = command.replace("trust 1 1", "trust 1 ADDRESS");
    addresses.split(' ').map(|word| example(word).to_owned()).collect()
}

#[test]
fn command_line_accepts_each_command_of_a_remedy() {
    let mut errors = Vec::new();
    for command in find_all(r#""(skep [^"]*)""#) {
        if let Err(error) = Cli::command().try_get_matches_from(with_examples(&command)) {
            errors.push(format!("{command}\n{error}"));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn each_step_is_one_short_sentence_without_a_hidden_command() {
    for text in find_all(r#"Remedy::(?:say|run)\(\s*(?:format!\(\s*)?"([^"]*)""#) {
        assert!(text.chars().count() <= TEXT_LEN_MAX, "{text}");
        assert!(!text.contains(". ") && !text.ends_with('.') && !text.contains("'skep "), "{text}");
    }
}
