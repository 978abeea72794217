//! Predicts what the loss of a node would do, for `skep plan --lose` and `skep status`.
//!
//! The real orchestrator and scheduler run on a copy of the state in which the node is lost. So the prediction for tasks
//! cannot differ from their rules.

mod data;
mod domains;
mod services;
#[cfg(test)]
mod tests;

use skep_model::list::shortened;
use skep_model::remedy::Remedy;
use skep_model::survival::{Consequence, Effect, Topic};
use skep_model::{Node, NodeState, Timestamp};
use skep_tables::Tables;

use crate::nodes::quorum::Quorum;
use crate::services::forecast;

/// The largest cluster for which [`summary`] tries each node. Each try plans all services several times.
const SUMMARY_NODES_MAX: usize = 12;
const SUMMARY_TASKS_MAX: usize = 1000;

/// A cluster before and after the loss of a node.
struct Loss<'a> {
    before: &'a Tables,
    after: Tables,
    node: &'a Node,
    keeps_quorum: bool,
    now: Timestamp,
}

/// Returns the consequences if a node were lost for good now, by topic, and the worst first.
#[must_use]
pub fn forecast(tables: &Tables, quorum: &Quorum, node: &Node, now: Timestamp) -> Vec<Consequence> {
    // A manager whose disk hangs may answer, but cannot vote.
    let quorum = &mut Quorum {
        leader: quorum.leader,
        voters: quorum.voters.clone(),
        reachable: quorum.reachable.clone(),
        ..Quorum::default()
    };
    let broken = tables
        .nodes
        .iter()
        .filter(|manager| manager.description.conditions.values().any(|condition| condition.blocks_data_root()));
    for member in broken.filter_map(|manager| manager.raft.as_ref()) {
        quorum.reachable.remove(&member.raft_id);
    }

    let after = forecast::after_loss(tables, node, now);
    let loss = Loss { before: tables, after, node, keeps_quorum: quorum.survives_loss_of(node), now };
    let mut consequences = vec![of_quorum(&loss, quorum)];
    consequences.extend(services::consequences(&loss));
    consequences.extend(data::consequences(&loss));
    consequences.extend(domains::consequences(&loss));
    consequences.sort_by_cached_key(|consequence| {
        (consequence.topic, std::cmp::Reverse(consequence.effect), consequence.subject.clone())
    });
    consequences
}

fn consequence(topic: Topic, subject: &str, effect: Effect, text: String, remedy: Remedy) -> Consequence {
    Consequence { topic, subject: subject.to_owned(), effect, text, remedy }
}

fn of_quorum(loss: &Loss<'_>, quorum: &Quorum) -> Consequence {
    let left = format!("{} of {} managers would be left", quorum.answering_without(loss.node), quorum.voters.len());
    if loss.keeps_quorum {
        return consequence(Topic::Quorum, "", Effect::Survives, left, Remedy::default());
    }
    let remedy = if quorum.can_spare_a_manager() {
        Remedy::say("Bring back or replace the managers that are down")
    } else if loss.before.nodes.len() < 3 {
        Remedy::run("Make it three nodes", "skep node add USER@HOST")
    } else {
        Remedy::run("Make it three managers", "skep node promote NODE")
    };
    consequence(Topic::Quorum, "", Effect::Fails, format!("{left}, so nothing would be replaced or changed"), remedy)
}

/// Returns one sentence that says whether the cluster survives the loss of any node. Returns `None` for a single node,
/// and for a cluster that is too large to try them all.
#[must_use]
pub fn summary(tables: &Tables, quorum: &Quorum, now: Timestamp) -> Option<String> {
    let is_small = tables.nodes.len() <= SUMMARY_NODES_MAX && tables.tasks.len() <= SUMMARY_TASKS_MAX;
    if tables.nodes.len() < 2 || !is_small {
        return None;
    }
    let mut fatal = Vec::new();
    let mut unknown = None;
    for node in tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready) {
        let consequences = forecast(tables, quorum, node, now);
        if consequences.iter().any(|consequence| consequence.effect == Effect::Fails) {
            fatal.push(node.display_name());
        } else if consequences
            .iter()
            .any(|consequence| consequence.effect == Effect::Unknown && consequence.topic == Topic::Domain)
        {
            unknown = unknown.into_iter().chain([node.display_name()]).min();
        }
    }
    let fatal = shortened(fatal.into_iter());
    let away = shortened(services::away(tables));
    if fatal.is_empty() && !away.is_empty() {
        return Some(format!(
            "Does not run now: {}. The rest would survive the loss of any one node.",
            away.join(", ")
        ));
    }
    Some(match (fatal.first(), unknown) {
        (Some(first), _) => {
            format!("Would not survive the loss of {}: see 'skep plan --lose {first}'.", fatal.join(" or "))
        }
        (None, Some(name)) => {
            format!(
                "The services would survive the loss of any one node. For the domains, see 'skep plan --lose {name}'."
            )
        }
        (None, None) => "Would survive the loss of any one node.".to_owned(),
    })
}
