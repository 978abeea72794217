//! Presents the problems of one outage as one problem.
//!
//! Only recorded links count: the node of a task or a copy, the service of a route or a failed release, and `depends_on`.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::ServiceId;
use skep_model::application::ReleaseState;
use skep_model::list::shortened;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_tables::Tables;

use super::services::task_counts;
use crate::queries::releases::release;

/// The longest chain of causes that is followed. Services can depend on each other in a cycle.
const CHAIN_LEN_MAX: usize = 16;

/// Moves each problem that follows from another one into the evidence of the first cause.
pub fn merge(tables: &Tables, problems: &mut Vec<Problem>) {
    let causes = Causes::new(tables, problems);
    let mut effects: BTreeMap<usize, Vec<Problem>> = BTreeMap::new();
    let mut is_effect = vec![false; problems.len()];
    for (index, problem) in problems.iter().enumerate() {
        let chain = std::iter::successors(causes.of(problem), |&cause| causes.of(&problems[cause]));
        let root = chain.take(CHAIN_LEN_MAX).last().filter(|&last| causes.of(&problems[last]).is_none());
        if let Some(root) = root {
            effects.entry(root).or_default().push(problem.clone());
            is_effect[index] = true;
        }
    }

    for (root, effects) in effects {
        absorb(&mut problems[root], effects);
    }
    let mut is_effect = is_effect.into_iter();
    problems.retain(|_| is_effect.next() == Some(false));
}

/// Returns the problems in `all` that have caused `effects`, unless `effects` already has them.
#[must_use]
pub fn causes_of(tables: &Tables, all: &[Problem], effects: &[Problem]) -> Vec<Problem> {
    let causes = Causes::new(tables, all);
    let mut found = BTreeSet::new();
    for effect in effects {
        found.extend(std::iter::successors(causes.of(effect), |&cause| causes.of(&all[cause])).take(CHAIN_LEN_MAX));
    }
    found.into_iter().map(|index| &all[index]).filter(|cause| !effects.contains(cause)).cloned().collect()
}

/// The positions of the problems that can cause others.
struct Causes<'a> {
    tables: &'a Tables,
    problems: &'a [Problem],
    /// By the name of the node.
    lost_nodes: BTreeMap<String, usize>,
    failing_services: BTreeMap<ServiceId, usize>,
}

impl<'a> Causes<'a> {
    fn new(tables: &'a Tables, problems: &'a [Problem]) -> Self {
        let mut causes = Self { tables, problems, lost_nodes: BTreeMap::new(), failing_services: BTreeMap::new() };
        for (index, problem) in problems.iter().enumerate() {
            match (&problem.key.subject, &problem.key.kind) {
                (ProblemSubject::Node(_), ProblemKind::Down) => causes.lost_nodes.insert(problem.node.clone(), index),
                (&ProblemSubject::Service(id), ProblemKind::Tasks) => causes.failing_services.insert(id, index),
                _ => None,
            };
        }
        causes
    }

    /// Returns the position of the problem from which `problem` follows.
    fn of(&self, problem: &Problem) -> Option<usize> {
        let lost_node = || self.lost_nodes.get(&problem.node).copied();
        match (&problem.key.subject, &problem.key.kind) {
            (ProblemSubject::Volume(_), ProblemKind::Copy(_)) => lost_node(),
            (&ProblemSubject::Service(id), ProblemKind::Tasks) => lost_node().or_else(|| self.missing_dependency(id)),
            (&ProblemSubject::Service(id), ProblemKind::Update | ProblemKind::RouteErrors(_) | ProblemKind::Ports) => {
                self.failing_services.get(&id).copied().or_else(lost_node).or_else(|| self.missing_dependency(id))
            }
            (&ProblemSubject::Application(id), &ProblemKind::Rollback(number)) => {
                let application = self.tables.applications.get(id).filter(|found| found.current == number)?;
                let ReleaseState::Failed(failure) = &release(self.tables, application, number)?.state else {
                    return None;
                };
                let service = self.tables.service_of(application.owner(), failure.service.as_ref()?)?;
                self.failing_services.get(&service.id).copied()
            }
            _ => None,
        }
    }

    /// Returns the problem of a declared dependency that runs no task, or whose only task keeps failing.
    fn missing_dependency(&self, id: ServiceId) -> Option<usize> {
        let service = self.tables.services.get(id)?;
        service.spec.depends_on.iter().find_map(|dependency| {
            let other = self.tables.service_of(service.owner, &dependency.service)?;
            let index = *self.failing_services.get(&other.id)?;
            let running = task_counts(self.tables, other).running;
            (running == 0 || running == 1 && !self.problems[index].task.is_empty()).then_some(index)
        })
    }
}

fn absorb(root: &mut Problem, effects: Vec<Problem>) {
    let own_explanation = format!("skep why {}", root.node);
    let mut lines = Vec::new();
    let mut details = Vec::new();
    for effect in effects {
        lines.push(format!("also, {effect}"));
        // Keep their evidence: it explains how to recover the data or the earlier release.
        if matches!(effect.key.kind, ProblemKind::Copy(_) | ProblemKind::Rollback(_)) {
            details.extend(effect.evidence);
        }
        let has_own_remedy = effect.key.subject == root.key.subject
            || matches!(effect.key.kind, ProblemKind::Copy(_) | ProblemKind::Rollback(_))
            || matches!(effect.key.kind, ProblemKind::Tasks | ProblemKind::Update) && effect.task.is_empty()
            || !effect.node.is_empty();
        for step in effect.remedy.steps.into_iter().filter(|_| has_own_remedy) {
            let is_known = root.remedy.steps.iter().any(|known| known.commands == step.commands);
            if !step.commands.is_empty() && !is_known && !step.commands.contains(&own_explanation) {
                root.remedy.steps.push(step);
            }
        }
        root.way_back = root.way_back.take().or(effect.way_back);
        root.services.extend(effect.services);
    }

    root.evidence.extend(shortened(lines.into_iter()));
    details.retain(|line| !root.evidence.contains(line));
    root.evidence.append(&mut details);
    root.services.sort();
    root.services.dedup();
}
