//! The figures of a run. Each benchmark is a process of its own, which appends them to a file.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_chaos_tests::repository;

/// The variable with the file to which a benchmark appends its figures.
pub(crate) const FILE_VARIABLE: &str = "SKEP_BENCH_RESULTS";
/// The subject of Skep's own figures. Any other subject is a baseline.
pub(crate) const SKEP: &str = "Skep";
/// The number of rounds of [`record_in_turns`].
const ROUNDS: usize = 5;

/// The name of Skep or of a peer, and a function that measures one round.
pub(crate) type Contestant<'a> = (String, Box<dyn FnMut() -> f64 + 'a>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Unit {
    Seconds,
    Bytes,
    Count,
    PercentOfCore,
    PerSecond,
    GigabitsPerSecond,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Figure {
    /// What was measured. Figures with the same text are compared.
    pub(crate) what: String,
    pub(crate) subject: String,
    pub(crate) value: f64,
    /// The lowest and the highest value, if `value` is the median of several.
    pub(crate) spread: Option<[f64; 2]>,
    pub(crate) unit: Unit,
}

impl Figure {
    /// Formats the value, followed by its spread and `remark` in brackets.
    pub(crate) fn in_detail(&self, remark: Option<&str>) -> String {
        let ends = self.spread.map(|ends| ends.map(|value| Self { value, ..self.clone() }));
        let spread = ends.map(|[lowest, highest]| format!("{lowest} to {highest}"));
        match Vec::from_iter(spread.as_deref().into_iter().chain(remark)).join("; ") {
            details if details.is_empty() => self.to_string(),
            details => format!("{self} ({details})"),
        }
    }

    /// Returns how many times better this figure is than `baseline`.
    pub(crate) fn advantage_over(&self, baseline: &Self) -> f64 {
        match self.unit {
            Unit::Seconds | Unit::Bytes | Unit::Count | Unit::PercentOfCore => baseline.value / self.value,
            Unit::PerSecond | Unit::GigabitsPerSecond => self.value / baseline.value,
        }
    }
}

impl std::fmt::Display for Figure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (value, unit) = match (self.unit, self.value) {
            (Unit::Count, value) => return write!(f, "{value:.0}"),
            (Unit::Seconds, value @ ..1e-3) => (value * 1e6, " µs"),
            (Unit::Seconds, value @ ..1.0) => (value * 1e3, " ms"),
            (Unit::Seconds, value) => (value, " s"),
            (Unit::Bytes, value @ ..1e6) => (value / 1e3, " kB"),
            (Unit::Bytes, value) => (value / 1e6, " MB"),
            (Unit::PercentOfCore, value) => (value, " % of a core"),
            (Unit::PerSecond, value @ 1e6..) => (value / 1e6, " million"),
            (Unit::PerSecond, value) => (value, ""),
            (Unit::GigabitsPerSecond, value) => (value, " Gbit/s"),
        };
        write!(f, "{}{unit}", rounded(value))
    }
}

/// Formats a number with a decimal place only if it is small.
pub(crate) fn rounded(value: f64) -> String {
    if value < 9.95 { format!("{value:.1}") } else { format!("{value:.0}") }
}

/// Prints a figure, and stores it for the tables.
pub(crate) fn record(what: &str, subject: &str, value: f64, unit: Unit) {
    record_rounds(what, subject, vec![value], unit);
}

/// Runs several rounds, and measures each contestant once per round. A slow period then affects all of them.
pub(crate) fn record_in_turns(what: &str, unit: Unit, mut contestants: Vec<Contestant<'_>>) {
    let mut values = vec![Vec::new(); contestants.len()];
    for _ in 0..ROUNDS {
        for ((_, measure), values) in contestants.iter_mut().zip(&mut values) {
            values.push(measure());
        }
    }
    for ((subject, _), values) in contestants.iter().zip(values) {
        record_rounds(what, subject, values, unit);
    }
}

/// Records the median and the spread of at least one value.
fn record_rounds(what: &str, subject: &str, mut values: Vec<f64>, unit: Unit) {
    values.sort_by(f64::total_cmp);
    let spread = (values.len() > 1).then(|| [values[0], values[values.len() - 1]]);
    let figure =
        Figure { what: what.to_owned(), subject: subject.to_owned(), value: values[values.len() / 2], spread, unit };
    println!("{:<90} {}", format!("{what}: {subject}"), figure.in_detail(None));
    if let Some(path) = std::env::var_os(FILE_VARIABLE) {
        let line = serde_json::to_string(&figure).expect("a figure is JSON");
        let file = fs::OpenOptions::new().create(true).append(true).open(path);
        file.and_then(|mut file| writeln!(file, "{line}")).expect("the file of the results is writable");
    }
}

pub(crate) fn record_time(what: &str, subject: &str, time: Duration) {
    record(what, subject, time.as_secs_f64(), Unit::Seconds);
}

pub(crate) fn record_median(what: &str, subject: &str, times: Vec<Duration>) {
    record_rounds(what, subject, times.iter().map(Duration::as_secs_f64).collect(), Unit::Seconds);
}

/// Returns the file with the figures of a benchmark that has completed.
pub(crate) fn file(benchmark: &str) -> PathBuf {
    directory().join(format!("{benchmark}.jsonl"))
}

pub(crate) fn figures(benchmark: &str) -> Vec<Figure> {
    let text = fs::read_to_string(file(benchmark)).unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).expect("a figure")).collect()
}

pub(crate) fn directory() -> PathBuf {
    repository().join("target/bench")
}
