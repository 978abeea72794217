//! Prints the progress and the totals, and stores the durations and the skipped tests in `target/test`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use skep_chaos_tests::repository;
use skep_test_support::SKIPPED;

use crate::test::Outcome;

/// A test that takes this long gets a line of progress. So does any test, if there was no line for this long.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How many tests the summary names for each reason to skip.
const SKIPPED_NAMES_MAX: usize = 3;
/// How many lines of each panic the summary repeats, and their length in characters.
const PANIC_LINES_MAX: usize = 12;
const PANIC_LINE_LEN_MAX: usize = 400;

pub(crate) struct Report {
    total: usize,
    outcomes: Vec<Outcome>,
    start: Instant,
    last_line: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Passed,
    /// The whole test was skipped, or a part of it.
    Skipped,
    Failed,
}

impl Report {
    pub(crate) fn new(total: usize) -> Self {
        Self { total, outcomes: Vec::new(), start: Instant::now(), last_line: Instant::now() }
    }

    pub(crate) fn add(&mut self, outcome: Outcome) {
        if outcome.has_failed || outcome.duration.max(self.last_line.elapsed()) >= PROGRESS_INTERVAL {
            let word = match verdict(&outcome) {
                Verdict::Passed => "ok",
                Verdict::Skipped => "skipped",
                Verdict::Failed => "FAILED",
            };
            let seconds = outcome.duration.as_secs_f64();
            println!("[{:4}/{}] {word:7} {seconds:5.1} s  {}", self.outcomes.len() + 1, self.total, outcome.name);
            self.last_line = Instant::now();
        }
        if outcome.has_failed {
            println!("{}\n", outcome.output);
        }
        self.outcomes.push(outcome);
    }

    /// Prints what was skipped and what has failed, and last the totals.
    pub(crate) fn finish(mut self) -> anyhow::Result<ExitCode> {
        self.outcomes.sort_by(|a, b| a.name.cmp(&b.name));
        self.store_durations()?;
        self.list_skipped()?;
        for outcome in self.outcomes.iter().filter(|outcome| outcome.has_failed) {
            println!("\nFailed, with its whole output above: {}", outcome.name);
            let panic = outcome.output.lines().skip_while(|line| !line.contains("panicked at"));
            for line in panic.take_while(|&line| line != "stack backtrace:").take(PANIC_LINES_MAX) {
                println!("    {line:.PANIC_LINE_LEN_MAX$}");
            }
        }

        let count = |wanted| self.outcomes.iter().filter(|outcome| verdict(outcome) == wanted).count();
        let [passed, failed, skipped] = [Verdict::Passed, Verdict::Failed, Verdict::Skipped].map(count);
        let seconds = self.start.elapsed().as_secs();
        println!("\n{passed} passed, {failed} failed, {skipped} skipped, in {} min {} s", seconds / 60, seconds % 60);
        Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn store_durations(&self) -> anyhow::Result<()> {
        let mut text = String::new();
        for outcome in &self.outcomes {
            writeln!(text, "{:.1}\t{}", outcome.duration.as_secs_f64(), outcome.name)?;
        }
        store("durations.txt", &text)
    }

    fn list_skipped(&self) -> anyhow::Result<()> {
        let mut by_reason: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        let mut text = String::new();
        for outcome in &self.outcomes {
            for reason in reasons_to_skip(outcome) {
                by_reason.entry(reason).or_default().insert(&outcome.name);
                writeln!(text, "{reason}\t{}", outcome.name)?;
            }
        }
        for (reason, names) in by_reason {
            println!("\nSkipped, wholly or in part, because {reason}");
            names.iter().take(SKIPPED_NAMES_MAX).for_each(|name| println!("    {name}"));
            if names.len() > SKIPPED_NAMES_MAX {
                println!("    and {} more: see target/test/skipped.txt", names.len() - SKIPPED_NAMES_MAX);
            }
        }
        store("skipped.txt", &text)
    }
}

fn verdict(outcome: &Outcome) -> Verdict {
    if outcome.has_failed {
        Verdict::Failed
    } else if reasons_to_skip(outcome).next().is_some() {
        Verdict::Skipped
    } else {
        Verdict::Passed
    }
}

fn reasons_to_skip(outcome: &Outcome) -> impl Iterator<Item = &str> {
    outcome.output.lines().filter_map(|line| Some(line.split_once(SKIPPED)?.1))
}

fn store(name: &str, text: &str) -> anyhow::Result<()> {
    let path = repository().join("target/test").join(name);
    // The file of an earlier run may belong to root, or may not exist.
    drop(fs::remove_file(&path));
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the durations in `chaos-tests/durations.txt`, by the name of the test.
pub(crate) fn recorded_durations() -> anyhow::Result<BTreeMap<String, Duration>> {
    let text = fs::read_to_string(repository().join("chaos-tests/durations.txt"))?;
    let mut durations = BTreeMap::new();
    for (seconds, name) in text.lines().filter_map(|line| line.split_once('\t')) {
        durations.insert(name.to_owned(), Duration::try_from_secs_f64(seconds.parse()?)?);
    }
    Ok(durations)
}
