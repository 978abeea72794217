//! Finds out which nodes an upgrade has reached, so that a rollback only changes those.
//!
//! The binaries of one version differ between CPU architectures, so their digests alone cannot tell. Before an upgrade
//! changes anything, it therefore records on each node which binary it replaces with which.

use std::collections::BTreeSet;

use anyhow::ensure;
use skep_model::reboot::{INSTALLED, PREVIOUS};

use crate::remote::RootShell;

/// The file with the digests of the old and the new binary of the last upgrade.
const RECORD: &str = "/usr/local/lib/skep/upgrade";
/// The word in place of the digest of a missing file.
const MISSING: &str = "none";

/// The digests of a node's binaries.
#[derive(Debug)]
pub(super) struct History {
    current: Option<String>,
    pub(super) previous: Option<String>,
    /// The binary that the last upgrade meant to replace.
    old: Option<String>,
    /// The binary that the last upgrade meant to install.
    new: Option<String>,
}

/// The version of a binary, which is the same for all CPU architectures where an upgrade has recorded it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Version<'a> {
    Old,
    New,
    Other(&'a str),
    Missing,
}

impl History {
    pub(super) fn read(shell: &RootShell) -> anyhow::Result<Self> {
        let script = format!(
            "for file in {INSTALLED} {PREVIOUS}; do sha256sum 2>/dev/null <$file || echo {MISSING}; done; \
             cat {RECORD} 2>/dev/null || true"
        );
        Ok(Self::parse(&shell.run(&script, None)?))
    }

    fn parse(output: &str) -> Self {
        let mut words = output.split_whitespace().filter(|&word| word != "-");
        let mut next = || words.next().filter(|&word| word != MISSING).map(str::to_owned);
        Self { current: next(), previous: next(), old: next(), new: next() }
    }

    /// Records on a node that an upgrade is going to install the binary with the digest `new`.
    pub(super) fn record(shell: &RootShell, new: &str) -> anyhow::Result<()> {
        let history = Self::read(shell)?;
        let old = if history.current.as_deref() == Some(new) { history.previous } else { history.current };
        let old = shlex::try_quote(old.as_deref().unwrap_or(MISSING))?;
        shell.run(&format!("mkdir -p /usr/local/lib/skep && echo {old} {new} >{RECORD}"), None).map(drop)
    }

    pub(super) const fn has_previous(&self) -> bool {
        self.previous.is_some()
    }
}

/// Returns for each node whether a rollback changes it. Nodes that an interrupted upgrade did not reach stay as they are.
pub(super) fn needs_rollback<'a>(nodes: &'a [History]) -> anyhow::Result<Vec<bool>> {
    let version = |digest: &'a Option<String>| match digest {
        None => Version::Missing,
        Some(_) if nodes.iter().any(|node| node.new == *digest) => Version::New,
        Some(_) if nodes.iter().any(|node| node.old == *digest) => Version::Old,
        Some(digest) => Version::Other(digest),
    };
    let running: BTreeSet<Version<'_>> = nodes.iter().map(|node| version(&node.current)).collect();
    let is_untouched =
        |node: &'a History| version(&node.current) == Version::Old && version(&node.previous) != Version::New;
    ensure!(
        running.len() > 1 || !nodes.iter().any(is_untouched),
        "all nodes run the version from before the last upgrade, so there is nothing to roll back"
    );
    let is_ahead = |node: &'a History| match (version(&node.current), version(&node.previous)) {
        // An earlier rollback has already changed this node.
        (Version::Old, Version::New) => false,
        (current, previous) => current != previous && running.contains(&previous),
    };
    let selected: Vec<bool> = nodes.iter().map(|node| running.len() == 1 || is_ahead(node)).collect();
    ensure!(selected.contains(&true), "the nodes run different versions: use --program to install the same one on all");
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node has its current and its previous binary, and the record. The letter is the CPU architecture.
    #[track_caller]
    fn check(nodes: &[&str], want: Option<&[bool]>) {
        let nodes: Vec<History> = nodes.iter().copied().map(History::parse).collect();
        assert_eq!(needs_rollback(&nodes).ok().as_deref(), want);
    }

    #[test]
    fn rollback_changes_the_nodes_that_the_upgrade_has_reached() {
        // Binaries that were installed by hand.
        check(&["x2 - x1 -", "x2 - x1 -"], Some(&[true, true]));
        check(&["x2 - x1 -", "x1 - none"], Some(&[true, false]));
        check(&["a2 a1", "x2 x1"], None);
        // A complete upgrade, an interrupted one, and an interrupted rollback.
        check(&["a2 a1 a1 a2", "x2 x1 x1 x2"], Some(&[true, true]));
        check(&["a2 a1 a1 a2", "x1 x0 x1 x2"], Some(&[true, false]));
        check(&["a1 a2 a1 a2", "x2 x1 x1 x2"], Some(&[false, true]));
        // A second rollback returns to the newer version.
        check(&["a1 a2 a1 a2", "x1 x2 x1 x2"], Some(&[true, true]));
        // An interrupted upgrade whose only node has gone back already.
        check(&["x1 x2 x1 x2", "x1 x0 x1 x2"], None);
        // One node got a later version by hand.
        check(&["a2 a1 a1 a2", "x3 x2 x1 x2"], Some(&[false, true]));
    }

    #[test]
    fn upgrade_that_has_changed_nothing_is_not_rolled_back_to_an_even_older_version() {
        assert!(needs_rollback(&[History::parse("b - a - b c"), History::parse("b - a - b c")]).is_err());
    }
}
