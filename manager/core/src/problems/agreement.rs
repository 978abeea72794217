//! The problems of managers whose state differs from that of the others.

use skep_model::Node;
use skep_model::agreement::{DifferenceKind, StateDifference};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_tables::{Key, Tables};

use crate::nodes::node::command_argument;

pub(super) fn find(tables: &Tables) -> Vec<Problem> {
    let Some(cluster) = tables.cluster() else { return Vec::new() };
    let mut managers: Vec<_> = tables.nodes.find(Key::Manager).collect();
    managers.sort_by_key(|node| &node.description.hostname);

    let mut problems = Vec::new();
    let mut undecided = Vec::new();
    for node in managers {
        // A node that is promoted again has a new Raft ID, so the difference ends with its demotion.
        let difference = node.raft.as_ref().and_then(|member| cluster.state_differences.get(&member.raft_id));
        let Some(&StateDifference { kind, index }) = difference else { continue };
        let name = node.display_name();
        let (title, cause) = match kind {
            DifferenceKind::Outvoted => (
                format!("manager {name} disagrees with the others"),
                format!("at log index {index}, its copy of the cluster's state differed from that of the majority"),
            ),
            DifferenceKind::Damaged => (
                format!("the database of manager {name} is damaged"),
                format!("at log index {index}, it was unreadable or differed from the state that the manager uses"),
            ),
            DifferenceKind::NoMajority => {
                undecided.push(name);
                continue;
            }
        };
        problems.push(of_odd_manager(tables, node, title, cause));
    }
    if undecided.len() > 1 {
        problems.push(without_majority(&undecided));
    }
    problems
}

fn of_odd_manager(tables: &Tables, node: &Node, title: String, cause: String) -> Problem {
    let name = node.display_name();
    let argument = command_argument(tables, node);
    // Only the node knows that it has deleted its state. If it is promoted before that, it returns with the same state.
    let remedy = Remedy::run("On another manager, demote it", format!("skep node demote {argument}"))
        .and(Remedy::run(format!("Wait until {name} itself says that it is a worker"), "skep status"))
        .and(Remedy::run("Then give it a new copy of the state", format!("skep node promote {argument}")));
    let problem = Problem::new(cause).about(ProblemSubject::Node(node.id), ProblemKind::Disagreement, title);
    Problem { node: name, remedy, ..problem }
}

fn without_majority(names: &[String]) -> Problem {
    let cause = format!(
        "the copies of the cluster's state on {} differ, and Skep cannot tell which is right, because none has a majority",
        names.join(", ")
    );
    let remedy = Remedy::say("Start any manager that is down")
        .and(
            Remedy::run("If none is, compare the managers, and choose one", "skep service ls")
                .then("skep secret ls")
                .then("skep config ls"),
        )
        .and(Remedy::run("On that one, demote the others", "skep node demote NODE"))
        .and(Remedy::run("Wait until each of them says that it is a worker", "skep status"))
        .and(Remedy::run("Then promote them again", "skep node promote NODE"));
    Problem::new(cause)
        .about(ProblemSubject::Cluster, ProblemKind::Disagreement, "the managers disagree")
        .with_remedy(remedy)
}

#[cfg(test)]
mod tests {
    use skep_model::node::{RaftMember, testing};
    use skep_model::{Cluster, Timestamp, fixtures};
    use skep_tables::Transaction;

    use super::*;
    use crate::problems::tests::checked_text;

    /// Returns the problems of the managers n1 to n3, whose Raft IDs are 1 to 3.
    fn problems(differences: &[(u64, DifferenceKind)]) -> Vec<String> {
        let mut transaction = Transaction::new(Timestamp::NEVER);
        let differences = differences.iter().map(|&(manager, kind)| (manager, StateDifference { kind, index: 7 }));
        transaction.create(Cluster { state_differences: differences.collect(), ..fixtures::cluster() });
        for raft_id in 1..=3 {
            let raft = Some(RaftMember { raft_id, addr: String::new() });
            transaction.create(Node { raft, ..testing::node(raft_id.into()) });
        }
        let mut tables = Tables::default();
        tables.apply_to_copy(transaction).unwrap();
        find(&tables).iter().map(checked_text).collect()
    }

    #[test]
    fn odd_manager_is_named_with_the_commands_that_replace_its_state() {
        for kind in [DifferenceKind::Outvoted, DifferenceKind::Damaged] {
            let [problem] = &problems(&[(2, kind)])[..] else { panic!("there should be one problem") };
            assert!(problem.contains("manager n2") && problem.contains("'skep node demote n2'"), "{problem}");
        }
    }

    #[test]
    fn managers_without_a_majority_share_one_problem() {
        let found = problems(&[(1, DifferenceKind::NoMajority), (3, DifferenceKind::NoMajority)]);
        assert!(found.len() == 1 && found[0].contains("on n1, n3 differ, and Skep cannot tell"), "{found:?}");
    }

    #[test]
    fn problem_ends_when_the_other_side_is_no_manager_any_more() {
        assert!(problems(&[(4, DifferenceKind::Outvoted)]).is_empty());
        assert!(problems(&[(1, DifferenceKind::NoMajority), (4, DifferenceKind::NoMajority)]).is_empty());
    }
}
