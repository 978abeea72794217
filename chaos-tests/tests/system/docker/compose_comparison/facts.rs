//! Compares the observations of containers, and decides whether `skep up` has named a difference.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The messages of `skep up` that name a difference: its kind, the start of its item, and the parts of one line of the
/// output. `SERVICE` stands for the service that observes the difference.
const MESSAGES: &[(&str, &str, &[&str])] = &[
    ("write access", "/mnt/app.conf", &["service SERVICE gets a read-only copy of", "app.conf"]),
    ("owner and mode", "/mnt/html", &["services.SERVICE.volumes", "/mnt/html is a copy", "belong to root"]),
    ("owner and mode", "/mnt/data", &["services.SERVICE.volumes", "/mnt/data is a copy", "belong to root"]),
    ("owner and mode", "/mnt/settings", &["services.SERVICE.configs", "belongs to root and has mode 0444"]),
    ("owner and mode", "/run/secrets", &["services.SERVICE.secrets", "belongs to root and has mode 0444"]),
    ("owner and mode", "/mnt/scratch", &["services.SERVICE.tmpfs", "has mode 1777"]),
];

/// The kinds of facts that say whether something is `kept`. Skep may keep more than Docker: no program relies on
/// getting a new host name, and versions of Compose disagree on whether an update restarts dependent services.
const KEPT_KINDS: [&str; 3] = ["host name", "running process", "file outside of volumes"];
/// The kinds of facts that are only compared if both sides have them. A missing file is a difference of the kind
/// `file`, and a process that keeps running gets no signal.
const DETAIL_KINDS: [&str; 3] = ["owner and mode", "file time", "stop signal"];

/// A step of the test. The containers report their facts after each step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Step {
    FirstUp,
    Restart,
    SecondUp,
    Down,
}

/// A container of a project, by a name that is the same for both engines.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Replica {
    pub(super) service: String,
    pub(super) number: u32,
}

/// The thing that a fact is about, such as the `variable` `HOME` in the first replica of `web`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subject {
    pub(super) kind: String,
    replica: Replica,
    item: String,
}

/// The values that the containers of a project have observed after a step.
pub(super) type Facts = BTreeMap<Subject, String>;

pub(super) struct Difference {
    pub(super) subject: Subject,
    step: Step,
    description: String,
}

impl Replica {
    pub(super) fn subject(&self, kind: &str, item: &str) -> Subject {
        Subject { kind: kind.to_owned(), replica: self.clone(), item: item.to_owned() }
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.service, self.number)
    }
}

pub(super) fn differences(step: Step, docker: &Facts, skep: &Facts) -> Vec<Difference> {
    let mut found = Vec::new();
    for subject in docker.keys().chain(skep.keys()).collect::<BTreeSet<_>>() {
        let expected = docker.get(subject).map(String::as_str);
        let observed = skep.get(subject).map(String::as_str);
        let is_compared = match subject.kind.as_str() {
            kind if KEPT_KINDS.contains(&kind) => expected == Some("kept"),
            kind if DETAIL_KINDS.contains(&kind) => expected.is_some() && observed.is_some(),
            // A tmpfs lasts as long as the process.
            "file" if subject.item.starts_with("/mnt/scratch/") => {
                kept_running(docker, &subject.replica) == kept_running(skep, &subject.replica)
            }
            _ => true,
        };
        if is_compared && expected != observed {
            let [expected, observed] = [expected, observed].map(|value| value.unwrap_or("missing"));
            let description = format!("{} {}: Docker {expected:?}, Skep {observed:?}", subject.replica, subject.item);
            found.push(Difference { subject: subject.clone(), step, description });
        }
    }
    found
}

fn kept_running(facts: &Facts, replica: &Replica) -> bool {
    facts.iter().any(|(about, value)| about.kind == "running process" && about.replica == *replica && value == "kept")
}

impl Difference {
    /// Returns the entry for a step that one of the engines did not complete.
    pub(super) fn failure(step: Step, error: &anyhow::Error) -> Self {
        Self { subject: Replica::default().subject("failure", ""), step, description: format!("{error:#}") }
    }

    pub(super) fn is_named_in(&self, output: &str) -> bool {
        let Subject { kind, replica, item } = &self.subject;
        let has_part = |line: &str, part: &str| line.contains(&part.replace("SERVICE", &replica.service));
        let mut messages = MESSAGES.iter().filter(|(named, start, _)| named == kind && item.starts_with(start));
        messages.any(|(_, _, parts)| output.lines().any(|line| parts.iter().all(|part| has_part(line, part))))
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.step, self.description)
    }
}
