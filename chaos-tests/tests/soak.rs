//! Tests that `scripts/soak` records its steps, and continues after an interruption. The steps are fakes.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// Replaces `scripts/soak-steps`. A step logs its name, and then runs the commands in the variable of that name.
const STEPS: &str = r#"#!/bin/bash
[ $# != 0 ] || exec printf '%s\n' 'quick one' 'quick two' 'slow three'
printf '%s ' "$2" >>ran
eval "${!2:-}"
"#;

const PREPARE: &str = r#"
    chmod +x scripts/soak-steps
    cp "$REPO/scripts/soak" "$REPO/scripts/soak-table.awk" scripts
    mkdir docs
    head -n 1 "$REPO/docs/soak.csv" >docs/soak.csv
    cp "$REPO/docs/guarantees.md" docs
    echo ran >.gitignore
    git init -q
"#;
const COMMIT: &str = "git add -A; git -c user.name=Ann -c user.email=ann@shop.test commit -qm change";

struct Repository(TempDir);

impl Repository {
    /// Returns `None` if this machine has no `git`.
    fn new() -> Option<Self> {
        if !skep_test_support::has_program("git") {
            return None;
        }
        let repository = Self(tempfile::tempdir().unwrap());
        fs::create_dir(repository.0.path().join("scripts")).unwrap();
        fs::write(repository.0.path().join("scripts/soak-steps"), STEPS).unwrap();
        repository.shell(PREPARE);
        repository.shell(COMMIT);
        Some(repository)
    }

    #[track_caller]
    fn shell(&self, commands: &str) -> String {
        let mut shell = Command::new("sh");
        shell.args(["-ec", commands]).current_dir(self.0.path());
        // Neither the user's settings of Git nor those of a real `make soak` apply.
        shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        let output = shell.env("REPO", Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()).output().unwrap();
        assert!(output.status.success(), "{commands}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Runs a command, and returns the steps that it has started and its exit code.
    #[track_caller]
    fn soak(&self, command: &str) -> String {
        self.shell(&format!(": >ran; status=0; {command} >&2 || status=$?; echo \"$(cat ran)=> $status\""))
    }

    fn table_row(&self, part: &str) -> String {
        self.shell(&format!("grep '^| .{part}. |' docs/guarantees.md"))
    }
}

#[test]
fn interrupted_run_continues_with_the_interrupted_step() {
    let Some(repository) = Repository::new() else { return };
    assert_eq!(repository.soak("two='kill $PPID' scripts/soak"), "one two => 130");
    assert!(repository.table_row("quick").contains("| 1 of 2 passed |"));
    assert!(repository.table_row("slow").contains("not run"));

    assert_eq!(repository.soak("scripts/soak"), "two three => 0");
    assert_eq!(repository.soak("scripts/soak"), "=> 0");
    assert_eq!(repository.soak("FORCE=1 scripts/soak slow"), "three => 0");
}

#[test]
fn failed_and_skipped_steps_run_again() {
    let Some(repository) = Repository::new() else { return };
    assert_eq!(repository.soak("one=false two='exit 77' scripts/soak"), "one two three => 1");
    assert!(repository.table_row("quick").contains("0 of 2 passed; **failed**: one; skipped: two"));

    assert_eq!(repository.soak("scripts/soak"), "one two => 0");
    assert!(repository.table_row("quick").contains("| 2 of 2 passed |"));
}

#[test]
fn results_count_until_a_commit_changes_the_code() {
    let Some(repository) = Repository::new() else { return };
    let first = repository.shell("git rev-parse --short=8 HEAD");
    repository.soak("scripts/soak");
    repository.shell(&format!("echo text >README.md; {COMMIT}"));
    assert_eq!(repository.soak("scripts/soak"), "=> 0");

    let second = repository.shell(&format!("echo code >main.rs; {COMMIT}; git rev-parse --short=8 HEAD"));
    assert_eq!(repository.soak("scripts/soak slow"), "three => 0");
    assert!(repository.table_row("quick").contains(&first));
    assert!(repository.table_row("slow").contains(&second));
}

#[test]
fn uncommitted_code_is_tested_but_not_recorded() {
    let Some(repository) = Repository::new() else { return };
    assert_eq!(repository.soak("one='touch new.rs' scripts/soak"), "one two three => 0");
    assert_eq!(repository.soak("one='rm new.rs' scripts/soak"), "one two three => 0");
    assert_eq!(repository.shell("git status --porcelain"), "");
}
