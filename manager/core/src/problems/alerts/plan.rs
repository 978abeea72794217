//! Decides which problems have lasted, or have been gone, long enough for a message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_model::AlertReceiver;
use skep_model::alert::{AlertFormat, OpenAlert};
use skep_model::problem::{Problem, ProblemKey, ProblemKind, ProblemSubject};

use crate::problems::Undecided;

/// A problem that comes back within this time counts as having lasted.
const GAP_MAX: Duration = Duration::from_secs(10);
/// Maximum number of open alerts of one receiver. Further problems wait until others have ended.
const OPEN_MAX: usize = 1000;
/// Maximum number of characters that the store keeps of an alert's title.
const TITLE_LEN_MAX: usize = 300;

/// The content of one message to a receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    pub begun: Vec<Problem>,
    /// The problems that have ended, by their keys.
    pub ended: BTreeMap<ProblemKey, OpenAlert>,
    /// See [`AlertReceiver::events`].
    pub events: Vec<Problem>,
}

impl Message {
    pub fn is_empty(&self) -> bool {
        self.begun.is_empty() && self.ended.is_empty() && self.events.is_empty()
    }

    /// Updates the open alerts of a receiver that has got this message.
    pub fn apply(&self, open: &mut BTreeMap<ProblemKey, OpenAlert>) {
        open.retain(|key, _| !self.ended.contains_key(key));
        for Problem { key, title, node, .. } in &self.begun {
            open.insert(key.clone(), OpenAlert { title: format!("{title:.TITLE_LEN_MAX$}"), node: node.clone() });
        }
    }
}

/// The problems that one manager has seen.
#[derive(Debug)]
pub struct Observations {
    start: Instant,
    now: Instant,
    current: Vec<Problem>,
    /// The times at which each problem was first and last seen.
    seen: BTreeMap<ProblemKey, (Instant, Instant)>,
    /// The problems that do not end at the moment, even if they are not seen.
    pub undecided: Undecided,
}

impl Observations {
    pub fn new(now: Instant) -> Self {
        Self { start: now, now, current: Vec::new(), seen: BTreeMap::new(), undecided: Undecided::default() }
    }

    pub fn update(&mut self, problems: Vec<Problem>, now: Instant) {
        for problem in &problems {
            let (first, last) = self.seen.entry(problem.key.clone()).or_insert((now, now));
            if *last < self.now && now - *last > GAP_MAX {
                *first = now;
            }
            *last = now;
        }
        self.seen.retain(|_, (_, last)| now - *last <= *super::DELAYS.end());
        self.now = now;
        self.current = problems;
    }

    /// Returns the next message for a receiver of the cluster's alerts, if one is due.
    pub fn message_for(&self, receiver: &AlertReceiver) -> Option<Message> {
        if receiver.spec.format == AlertFormat::Heartbeat {
            return Some(Message::default());
        }
        let mut message = self.message(&receiver.open, receiver.spec.delay.duration());
        let own_key = ProblemKey::new(ProblemSubject::AlertReceiver(receiver.id), ProblemKind::Delivery);
        message.begun.retain(|problem| problem.key != own_key);
        message.events.clone_from(&receiver.events);
        if let Some(error) = &receiver.error {
            let title = format!("alerts did not reach this receiver: {error}");
            message.ended.insert(own_key, OpenAlert { title, node: String::new() });
        }
        Some(message).filter(|message| !message.is_empty())
    }

    /// Returns the changes that have lasted for `delay`. Each takes along the more recent changes with
    /// the same node, so that a node and its services cause one message.
    pub fn message(&self, open: &BTreeMap<ProblemKey, OpenAlert>, delay: Duration) -> Message {
        let new = || self.current.iter().filter(|problem| !open.contains_key(&problem.key));
        let age = |problem: &Problem| self.now - self.seen[&problem.key].0;
        let is_any_due = new().any(|problem| age(problem) >= delay);
        let new = new().map(|problem| match problem.key.subject {
            // A fault of a node may be the cause of any other problem, even if it was found later.
            ProblemSubject::Node(_) if is_any_due => (problem, problem.node.as_str(), delay),
            _ => (problem, problem.node.as_str(), age(problem)),
        });
        let begun = due(new.collect(), delay).take(OPEN_MAX.saturating_sub(open.len())).cloned().collect();
        let current: BTreeSet<&ProblemKey> = self.current.iter().map(|problem| &problem.key).collect();
        let gone = open.iter().filter(|(key, _)| !current.contains(key) && !self.undecided.contains(key));
        // A failed commit is not resolved by another one that fails.
        let gone = gone.filter(|(key, _)| !current.iter().any(|other| are_of_same_branch(key, other)));
        let gone = gone.map(|(key, alert)| {
            let last_seen = self.seen.get(key).map_or(self.start, |&(_, last)| last);
            ((key, alert), alert.node.as_str(), self.now - last_seen)
        });
        // A problem that has just vanished may come back, even if other problems of its node have ended.
        let gone = gone.filter(|(.., age)| *age >= GAP_MAX.max(delay / 2));
        Message {
            begun,
            ended: due(gone.collect(), delay).map(|(key, alert)| (key.clone(), alert.clone())).collect(),
            events: Vec::new(),
        }
    }
}

fn are_of_same_branch(a: &ProblemKey, b: &ProblemKey) -> bool {
    match (&a.kind, &b.kind) {
        (ProblemKind::GitCommit(_, first), ProblemKind::GitCommit(_, second)) => {
            a.subject == b.subject && first == second
        }
        _ => false,
    }
}

/// Selects from changes, each with its node and its age.
fn due<T>(changes: Vec<(T, &str, Duration)>, delay: Duration) -> impl Iterator<Item = T> {
    let nodes: BTreeSet<&str> = changes.iter().filter(|(.., age)| *age >= delay).map(|&(_, node, _)| node).collect();
    let is_due = move |(_, node, age): &(T, &str, Duration)| *age >= delay || !node.is_empty() && nodes.contains(node);
    changes.into_iter().filter(is_due).map(|(change, ..)| change)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row has a time in seconds, the problems as `KEY[@NODE]`, and the expected message. A row
    /// with `!` first changes the leader, and `?KEY` is undecided. `BRANCH#COMMIT` is a failed commit.
    #[track_caller]
    fn check(rows: &[(u64, &str, &str)]) {
        let start = Instant::now();
        let (mut observations, mut open) = (Observations::new(start), BTreeMap::new());
        for &(seconds, problems, expected) in rows {
            let now = start + Duration::from_secs(seconds);
            if problems.starts_with('!') {
                observations = Observations::new(now);
            }
            let words = problems.trim_start_matches('!').split_whitespace();
            let (undecided, problems): (Vec<_>, Vec<_>) = words.partition(|word| word.starts_with('?'));
            observations.undecided =
                Undecided(undecided.iter().map(|word| (ProblemSubject::Host(word[1..].to_owned()), None)).collect());
            let problems = problems.into_iter().map(|text| {
                let (key, node) = text.split_once('@').unwrap_or((text, ""));
                let subject = match key {
                    "node" => ProblemSubject::Node(skep_model::NodeId::from_u128(1)),
                    _ => ProblemSubject::Host(key.into()),
                };
                let (subject, kind) = match key.split_once('#') {
                    Some((branch, commit)) => {
                        (ProblemSubject::Cluster, ProblemKind::GitCommit(commit.into(), branch.into()))
                    }
                    None => (subject, ProblemKind::Other),
                };
                Problem { node: node.into(), ..Problem::new(key).about(subject, kind, key) }
            });
            observations.update(problems.collect(), now);
            let message = observations.message(&open, Duration::from_secs(60));
            message.apply(&mut open);
            let begun = message.begun.iter().map(|problem| format!("+{}", problem.cause));
            let words: Vec<String> =
                begun.chain(message.ended.values().map(|alert| format!("-{}", alert.title))).collect();
            assert_eq!(words.join(" "), expected, "at {seconds} s");
        }
    }

    #[test]
    fn lasting_problem_causes_one_message_at_its_beginning_and_one_at_its_end() {
        check(&[
            (0, "a", ""),
            (59, "a", ""),
            (60, "a", "+a"),
            (70, "", ""),
            (80, "a", ""),
            (139, "", ""),
            (140, "", "-a"),
            (300, "", ""),
        ]);
    }

    #[test]
    fn short_problems_cause_no_message_unless_they_keep_coming_back() {
        check(&[(0, "a", ""), (30, "", ""), (60, "a", ""), (90, "", ""), (200, "", "")]);
        check(&[(0, "a", ""), (55, "a", ""), (58, "", ""), (61, "a", "+a")]);
    }

    #[test]
    fn failed_commit_is_not_resolved_while_the_next_one_fails() {
        check(&[
            (0, "main#1", ""),
            (60, "main#1", "+main#1"),
            (70, "main#2", ""),
            (130, "main#2", "+main#2"),
            (190, "", "-main#1 -main#2"),
        ]);
    }

    #[test]
    fn new_leader_neither_repeats_nor_forgets_a_message() {
        check(&[(0, "a", ""), (60, "a", "+a"), (70, "!a", ""), (200, "a", ""), (210, "!", ""), (270, "", "-a")]);
    }

    #[test]
    fn problem_does_not_end_while_it_is_undecided_or_together_with_its_node() {
        check(&[(0, "a", ""), (60, "a", "+a"), (70, "?a", ""), (500, "?a", ""), (510, "a", ""), (570, "", "-a")]);
        let both = "down@n1 web@n1";
        check(&[(0, both, ""), (60, both, "+down +web"), (115, "web@n1", ""), (120, "", "-down"), (125, "web@n1", "")]);
    }

    #[test]
    fn first_message_names_a_fault_of_a_node_that_was_found_after_its_effects() {
        check(&[(0, "backup", ""), (20, "node@n1 backup other", ""), (60, "node@n1 backup other", "+node +backup")]);
    }

    #[test]
    fn node_and_its_services_share_their_messages() {
        let all = "down@n1 web@n1 db@n1 other";
        check(&[
            (0, "down@n1", ""),
            (13, all, ""),
            (60, all, "+down +web +db"),
            (65, "web@n1 db@n1", ""),
            (120, "", "-db -down -web"),
        ]);
    }
}
