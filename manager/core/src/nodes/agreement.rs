//! Decides from the managers' hashes whose state is in doubt. It changes no manager's state or role.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::agreement::{DifferenceKind, StateDifference, StateHash, StateReport};
use skep_model::reboot::MaintenancePhase;
use skep_model::{Cluster, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::nodes::reboots;

/// The answers of the managers for one log index. Managers are identified by their Raft IDs.
#[derive(Debug)]
pub struct Comparison {
    pub index: u64,
    pub voters: BTreeSet<u64>,
    /// The reports of the voters that have answered.
    pub reports: BTreeMap<u64, StateReport>,
}

/// Returns whether the managers should compare their state.
#[must_use]
pub fn should_compare(tables: &Tables, voters: &BTreeSet<u64>) -> bool {
    // Two builds can have the same version number, but different fields.
    let is_upgrading = reboots::series(tables).iter().any(|(_, reboot)| {
        reboot.is_upgrade() && !matches!(reboot.phase, MaintenancePhase::Done | MaintenancePhase::Skipped)
    });
    // The last manager that remains is a majority, which ends any doubt.
    let has_doubts = tables.cluster().is_some_and(|cluster| !cluster.state_differences.is_empty());
    !is_upgrading && (voters.len() > 1 || has_doubts)
}

/// Stores the differences that `comparison` shows. The transaction is empty if it shows nothing new.
#[must_use]
pub fn plan(tables: &Tables, comparison: &Comparison, now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new(now);
    let Some(cluster) = tables.cluster() else { return transaction };
    let state_differences = comparison.differences(&cluster.state_differences);
    if state_differences != cluster.state_differences {
        transaction.update(Cluster { state_differences, ..Cluster::clone(cluster) });
    }
    transaction
}

impl Comparison {
    /// Returns the differences after this comparison. `known` has those from before.
    fn differences(&self, known: &BTreeMap<u64, StateDifference>) -> BTreeMap<u64, StateDifference> {
        let mut differences = BTreeMap::new();
        for &manager in &self.voters {
            let before = known.get(&manager).copied();
            match (self.judge(manager, known), before) {
                (None, _) => {}
                // Keep the first index, so that a lasting difference causes no further writes.
                (Some(kind), Some(before)) if kind == before.kind => _ = differences.insert(manager, before),
                (Some(kind), _) => _ = differences.insert(manager, StateDifference { kind, index: self.index }),
            }
        }
        differences
    }

    fn judge(&self, manager: u64, known: &BTreeMap<u64, StateDifference>) -> Option<DifferenceKind> {
        let before = known.get(&manager).map(|difference| difference.kind);
        let own = match self.reports.get(&manager) {
            // Silence neither raises nor ends a doubt.
            None => return before,
            Some(StateReport::Damaged) => return Some(DifferenceKind::Damaged),
            Some(StateReport::Hash(own)) => own,
        };
        let others: Vec<_> = self.hashes().filter(|(_, hash)| hash.version == own.version && *hash != own).collect();

        // A manager that is known to be wrong casts no doubt on others, even while their majority does not answer.
        let is_wrong = |id: u64| known.get(&id).is_some_and(|difference| difference.kind != DifferenceKind::NoMajority);
        if self.has_majority(own) {
            None
        } else if others.iter().any(|(_, hash)| self.has_majority(hash)) {
            Some(DifferenceKind::Outvoted)
        } else if !is_wrong(manager) && others.iter().any(|&(other, _)| !is_wrong(other)) {
            Some(DifferenceKind::NoMajority)
        } else {
            before
        }
    }

    fn hashes(&self) -> impl Iterator<Item = (u64, &StateHash)> {
        self.reports.iter().filter_map(|(&manager, report)| match report {
            StateReport::Hash(hash) => Some((manager, hash)),
            StateReport::Damaged => None,
        })
    }

    fn has_majority(&self, hash: &StateHash) -> bool {
        self.hashes().filter(|&(_, other)| other == hash).count() > self.voters.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use skep_model::node::testing;
    use skep_model::reboot::NodeMaintenance;
    use skep_model::{Node, OperationId, fixtures};

    use super::*;

    /// Returns a comparison with one manager for each character. A letter is a state, and a capital letter is one of
    /// another version. `!` is a damaged database, and `-` a manager that does not answer.
    fn comparison(index: u64, answers: &str) -> Comparison {
        let mut comparison = Comparison { index, voters: BTreeSet::new(), reports: BTreeMap::new() };
        for (manager, answer) in (1..).zip(answers.bytes()) {
            comparison.voters.insert(manager);
            let version = if answer.is_ascii_uppercase() { "2" } else { "1" };
            let report = match answer {
                b'-' => continue,
                b'!' => StateReport::Damaged,
                _ => StateReport::Hash(StateHash { version: version.to_owned(), sha256: [answer; 32] }),
            };
            comparison.reports.insert(manager, report);
        }
        comparison
    }

    fn new_cluster() -> Tables {
        let mut tables = Tables::default();
        let mut transaction = Transaction::new(Timestamp::NEVER);
        transaction.create(fixtures::cluster());
        tables.apply_to_copy(transaction).unwrap();
        tables
    }

    /// Checks the result of some comparisons in a row: `o` is outvoted, `?` has no majority, and `!` is damaged.
    #[track_caller]
    fn check(rounds: &[&str], expected: &str) {
        let mut tables = new_cluster();
        for answers in rounds {
            tables.apply_to_copy(plan(&tables, &comparison(tables.index, answers), Timestamp::NEVER)).unwrap();
        }
        let differences = &tables.cluster().unwrap().state_differences;
        let letter = |manager| match differences.get(&manager).map(|difference| difference.kind) {
            None => '.',
            Some(DifferenceKind::Outvoted) => 'o',
            Some(DifferenceKind::NoMajority) => '?',
            Some(DifferenceKind::Damaged) => '!',
        };
        let found: String = (1..).take(expected.len()).map(letter).collect();
        assert_eq!(found, expected, "{rounds:?}");
    }

    #[test]
    fn only_a_majority_of_all_managers_outvotes_one() {
        check(&["aaa"], "...");
        check(&["baa"], "o..");
        check(&["aabca"], "..oo.");
        check(&["ab"], "??");
        check(&["abc"], "???");
        check(&["ab-"], "??.");
        check(&["aab--"], "???..");
        check(&["a!"], ".!");
    }

    #[test]
    fn silent_managers_and_other_versions_raise_no_doubt() {
        check(&["a--"], "...");
        check(&["aaB"], "...");
        check(&["aB"], "..");
        check(&["AAbb-"], ".....");
    }

    #[test]
    fn doubt_lasts_until_the_manager_agrees_with_a_majority_or_leaves() {
        check(&["aab", "aa-"], "..o");
        check(&["aab", "a-b"], "..o");
        check(&["aab", "aaB"], "..o");
        check(&["ab-", "aba"], ".o.");
        check(&["aa!", "aaa"], "...");
        check(&["aab", "aa"], "...");
        check(&["baa", "b"], "...");
    }

    #[test]
    fn managers_are_not_compared_until_an_upgrade_has_ended() {
        for (phase, expected) in
            [(MaintenancePhase::Running, false), (MaintenancePhase::Failed, false), (MaintenancePhase::Done, true)]
        {
            let reboot = NodeMaintenance {
                batch: OperationId::from_u128(1),
                position: 0,
                kind: skep_model::reboot::MaintenanceKind::Upgrade { digest: "digest".to_owned() },
                broken: BTreeSet::new(),
                phase,
                since: Timestamp::NEVER,
                message: String::new(),
                boot: None,
                blocker: None,
                had_proxy_problem: false,
            };
            let mut transaction = Transaction::new(Timestamp::NEVER);
            transaction.create(Node { maintenance: Some(Box::new(reboot)), ..testing::node(1) });
            let mut tables = new_cluster();
            tables.apply_to_copy(transaction).unwrap();
            assert_eq!(should_compare(&tables, &[1, 2, 3].into()), expected, "{phase:?}");
        }
    }

    #[test]
    fn comparison_without_news_writes_nothing() {
        let mut tables = new_cluster();
        assert!(plan(&tables, &comparison(1, "aaa"), Timestamp::NEVER).is_empty());
        tables.apply_to_copy(plan(&tables, &comparison(1, "aab"), Timestamp::NEVER)).unwrap();
        assert!(plan(&tables, &comparison(2, "ccd"), Timestamp::NEVER).is_empty());
    }
}
