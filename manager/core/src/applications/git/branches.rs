//! Keeps the branches of a source equal to those of its repository.

use std::collections::BTreeMap;

use skep_model::GitSource;
use skep_model::git::GitBranch;
use skep_model::preview::{name_for, unique_name_for};

use super::{CheckResult, runs, target};
use crate::applications::previews;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// Maximum number of branches that a source follows. Further ones are ignored until others are deleted.
const BRANCHES_MAX: usize = 200;

pub(super) fn record_check(
    draft: &mut Draft<'_>,
    source: &mut GitSource,
    result: CheckResult,
) -> Result<(), ControlError> {
    if result.spec_version != source.meta.spec_version {
        return Ok(());
    }
    let main = &source.spec.branch;
    let missing = (!result.heads.contains_key(main)).then(|| format!("it has no branch {main}"));
    source.check.at = draft.now();
    source.check.answered = result.requested;
    source.check.error = result.error.or(missing);
    if let Some(key) = result.known_hosts.filter(|_| source.credentials.known_hosts.is_empty()) {
        source.credentials.known_hosts = key;
    }
    // A repository that cannot be read must not end any preview.
    if source.check.error.is_none() { follow(draft, source, &result.heads) } else { Ok(()) }
}

/// Updates the branches to these heads, and removes the previews of the others.
pub(super) fn follow(
    draft: &mut Draft<'_>,
    source: &mut GitSource,
    heads: &BTreeMap<String, String>,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let before = source.clone();
    let spec = &before.spec;

    for (name, branch) in &before.branches {
        let has_same_role = branch.preview.is_none() == (*name == spec.branch);
        if heads.contains_key(name) && spec.follows(name) && has_same_role {
            continue;
        }
        source.branches.remove(name);
        if let Some(preview) = target(tables, &before, branch).filter(|_| branch.preview.is_some()) {
            previews::start_removal(draft, preview)?;
        }
    }

    for (name, head) in heads.iter().filter(|(name, _)| spec.follows(name)) {
        let is_main = *name == spec.branch;
        if !source.branches.contains_key(name) && (is_main || source.branches.len() < BRANCHES_MAX) {
            let preview = (!is_main).then(|| preview_name(draft, source, name));
            source.branches.insert(name.clone(), GitBranch { preview, ..GitBranch::default() });
        }
        if let Some(branch) = source.branches.get_mut(name).filter(|branch| branch.head != *head) {
            branch.head.clone_from(head);
            branch.moved_at = draft.now();
            runs::withdraw_build(tables, &before, branch);
        }
    }
    Ok(())
}

/// Returns a name for the preview of a branch that neither another branch nor a user has taken.
fn preview_name(draft: &Draft<'_>, source: &GitSource, branch: &str) -> String {
    let tables = draft.tables();
    let original = tables.applications.get(source.application).map_or("", |application| &application.name);
    let name = name_for(original, branch);
    let is_taken = previews::find(tables, source.application, &name).is_some()
        || source.branches.values().any(|other| other.preview.as_ref() == Some(&name));
    if is_taken { unique_name_for(original, branch) } else { name }
}
