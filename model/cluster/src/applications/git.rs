//! Git repositories whose commits the leader deploys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ids;
use crate::{ApplicationId, Extensible, Meta, SecretBytes, Timestamp, UserId};

ids! {
    /// The ID of a [`GitSource`].
    GitSourceId,
    /// The ID of a [`GitRun`], which also identifies its log.
    GitRunId,
}

/// The repository of one application.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct GitSource {
    pub id: GitSourceId,
    pub meta: Meta,
    pub application: ApplicationId,
    pub spec: GitSpec,
    pub credentials: GitCredentials,
    /// The users with whose rights the main branch and the previews are deployed. They have no token.
    pub deployer: UserId,
    pub preview_deployer: UserId,
    /// The reason why the main branch is not deployed, such as "ann has rolled it back".
    pub pause: Option<String>,
    pub check: GitCheck,
    /// The main branch, and the branches that match a pattern for previews.
    pub branches: BTreeMap<String, GitBranch>,
}

/// The settings of `skep git add`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct GitSpec {
    /// `USER@HOST:PATH`, `ssh://…` or `https://…`.
    #[serde(rename = "URL")]
    pub url: String,
    /// The main branch, whose commits become releases of the application.
    pub branch: String,
    /// The patterns of the branches that get a preview. `*` matches any text, also with slashes.
    pub previews: Vec<String>,
    /// Whether new previews start on the backups that an admin has allowed.
    pub previews_get_data: bool,
    /// The directory in which `skep up` runs. Empty for the top of the repository.
    pub directory: String,
    /// The values for `--file` and `--env`. Both may be empty.
    pub files: Vec<String>,
    pub environment: String,
}

/// The keys of a repository. Each may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct GitCredentials {
    /// The deploy key, in the formats of OpenSSH.
    pub private_key: SecretBytes,
    pub public_key: String,
    /// The key that the server had at the first connection, as in `~/.ssh/known_hosts`.
    pub known_hosts: String,
    /// `USER:PASSWORD` for HTTPS.
    pub login: SecretBytes,
    /// The certificates in PEM format that replace the system's CAs.
    pub ca: String,
    pub webhook_secret: SecretBytes,
}

/// The last time that the leader has listed the branches of a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct GitCheck {
    pub at: Timestamp,
    pub error: Option<String>,
    /// Counts the requests for an immediate check.
    pub requested: u64,
    /// The value of `requested` when the last check began.
    pub answered: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct GitBranch {
    /// The hash of its latest commit.
    pub head: String,
    /// The time at which a check has first seen `head`.
    pub moved_at: Timestamp,
    /// The name of its preview. `None` for the main branch.
    pub preview: Option<String>,
    /// The hash of the last commit that was deployed successfully. May be empty.
    pub deployed: String,
    pub run: Option<GitRun>,
    /// The hash of the commit whose risks a user has accepted.
    pub confirmed: Option<String>,
    /// The risks that the user has accepted for that commit.
    pub accepted_risks: std::collections::BTreeSet<crate::risk::RiskId>,
    /// The hash of the commit that a user wants to deploy with the latest images.
    pub refreshed: Option<String>,
    /// Present until a run has built the deployed commit on a newer base, for `x-patches`.
    #[added]
    pub rebuild: Option<Rebuild>,
}

/// The request to build some services of a commit on a newer base.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Rebuild {
    pub commit: String,
    /// See [`crate::preparation::Patch::source`].
    pub source: String,
    /// The names of the services.
    pub services: Vec<String>,
}

impl GitBranch {
    /// Returns the rebuild that the next run carries out. A new commit takes its place.
    #[must_use]
    pub fn due_rebuild(&self) -> Option<&Rebuild> {
        self.rebuild.as_ref().filter(|rebuild| rebuild.commit == self.head)
    }
}

/// One attempt to deploy a commit.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct GitRun {
    pub id: GitRunId,
    pub commit: String,
    /// Counts the attempts for this commit, from 1.
    pub attempt: u32,
    pub started_at: Timestamp,
    /// The time at which it has got its state.
    pub since: Timestamp,
    /// The number of the application's newest release at the start.
    pub base_release: u64,
    pub state: GitRunState,
    pub facts: CommitFacts,
    /// The time of the next attempt, if the run has failed through no fault of the commit.
    pub retry_at: Option<Timestamp>,
    /// Whether the branch had a preview when the run ended. A run can fail before it creates the preview.
    pub had_preview: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum GitRunState {
    Running,
    /// The commit runs as the release with this number.
    Succeeded(u64),
    /// The commit is not tried again.
    Failed(String),
    /// The cause was not in the commit. It is tried again after the next check.
    Interrupted(String),
    /// A user has asked for another attempt, or a pause has ended this one.
    Withdrawn,
}

/// The facts that a checkout has shown about a commit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct CommitFacts {
    /// The first line of its message.
    pub subject: String,
    /// The commit that was deployed before, if it is no longer part of the branch, as after a forced push.
    pub replaces: Option<String>,
}

/// Returns the first digits of a commit's hash, as releases show it.
#[must_use]
pub fn short_commit(commit: &str) -> String {
    format!("{commit:.12}")
}

/// Returns whether a text is the full hash of a commit, with SHA-1 or SHA-256.
#[must_use]
pub fn is_commit(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl GitSpec {
    #[must_use]
    pub fn uses_https(&self) -> bool {
        self.url.starts_with("https://")
    }

    /// Returns whether a branch is the main one, or gets a preview.
    #[must_use]
    pub fn follows(&self, branch: &str) -> bool {
        branch == self.branch || self.previews.iter().any(|pattern| matches(pattern, branch))
    }

    /// Fails if `git` or `ssh` could take a setting for an option, or for a file of the host.
    pub fn validate(&self) -> Result<(), String> {
        check_url(&self.url)?;
        let is_name = |text: &str| !text.is_empty() && !text.contains(|char: char| char.is_control() || char == ' ');
        if !is_name(&self.branch) || self.branch.contains(['*', ':', '^', '~', '?', '[', '\\']) {
            return Err(format!("invalid branch {:?}", self.branch));
        }
        if let Some(pattern) = self.previews.iter().find(|pattern| !is_name(pattern)) {
            return Err(format!("invalid pattern {pattern:?}: use a value such as 'feature/*'"));
        }
        if self.previews_get_data && self.previews.is_empty() {
            return Err("--preview-data needs --previews".to_owned());
        }
        match self.files.iter().chain([&self.directory]).find(|path| path.starts_with('/') || path.contains('\0')) {
            Some(path) => Err(format!("invalid path {path:?}: must be relative to the top of the repository")),
            None => Ok(()),
        }
    }
}

fn check_url(url: &str) -> Result<(), String> {
    let invalid = || {
        "invalid address of the repository: use git@HOST:PATH, ssh://USER@HOST:PORT/PATH or https://HOST/PATH"
            .to_owned()
    };
    let (authority, path) = match url.split_once("://") {
        Some(("https" | "ssh", rest)) => rest.split_once('/').ok_or_else(invalid)?,
        Some(_) => return Err(invalid()),
        None => url.split_once(':').filter(|(authority, _)| authority.contains('@')).ok_or_else(invalid)?,
    };
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    // All users of the cluster see the address.
    if user.contains(':') || url.starts_with("https://") && !user.is_empty() {
        return Err("the address must not contain a user or a token: pass them with --token-file".to_owned());
    }
    let has_only = |text: &str, others: &str| {
        !text.starts_with('-') && text.chars().all(|char| char.is_ascii_alphanumeric() || others.contains(char))
    };
    let is_plain = has_only(user, "._-") && has_only(host, ".-_:[]") && has_only(path, "._-/~+%@");
    if is_plain && !host.is_empty() && !path.is_empty() { Ok(()) } else { Err(invalid()) }
}

/// Returns whether a text matches a pattern in which `*` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_circumfix(start, end);
    inner.and_then(|inner| middle.split('*').try_fold(inner, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_servers_are_accepted() {
        for url in ["git@example.com:team/shop.git", "ssh://git@[::1]:22/~a/shop", "https://example.com:3000/a/b.git"] {
            assert_eq!(check_url(url), Ok(()), "{url}");
        }
        let hostile = "/srv/shop file:///srv/shop ext::sh@a:b -oProxyCommand=a@b:c git@-oProxyCommand:c git@a:-b \
            ssh://-a/b http://example.com/a https://token@example.com/a git@example.com:$(reboot) git@a/b:c";
        for url in hostile.split_whitespace() {
            assert!(check_url(url).is_err(), "{url}");
        }
    }

    #[test]
    fn a_star_matches_any_text() {
        for (pattern, text, expected) in [
            ("feature/*", "feature/a/b", true),
            ("feature/*", "features", false),
            ("*", "main", true),
            ("a*b*c", "a-b-c", true),
            ("a*b*c", "a-c", false),
            ("ab*ba", "aba", false),
            ("next", "next-2", false),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
        }
    }
}
