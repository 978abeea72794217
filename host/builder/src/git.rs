//! Fetches git repositories, for use as a build context or with ADD.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

/// The time limit of each git command.
const GIT_TIMEOUT: Duration = Duration::from_secs(600);
/// The allowed protocols. `file` is missing because it would give access to this host's files.
const GIT_PROTOCOLS: &str = "git:http:https:ssh";

/// The length of the shortest abbreviated commit hash.
const HASH_LEN_MIN: usize = 7;

/// The credentials that git may use, apart from those in the URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GitCredentials {
    /// The SSH keys and git configuration of the daemon's user. For URLs that the API client chose.
    Host,
    /// For URLs in a Dockerfile or in `.gitmodules`, which may be untrusted.
    None,
}

/// A directory at one commit of a repository, written as `URL[#REFERENCE[:DIRECTORY]]` or
/// `URL?branch=NAME&subdir=DIRECTORY`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GitSource {
    url: String,
    /// A branch, tag or commit. If empty, the default branch.
    reference: String,
    directory: String,
    /// The expected hash of the commit, or its beginning. Empty to accept any commit.
    commit: String,
    keep_git_dir: bool,
    has_submodules: bool,
}

impl GitSource {
    /// Parses the URL of a git repository. Returns `None` for other URLs and for paths.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, String> {
        let (address, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (url, query) = address.split_once('?').unwrap_or((address, ""));
        let over_http = (url.starts_with("http://") || url.starts_with("https://")) && url.ends_with(".git");
        let by_scheme = ["git://", "git@", "ssh://"].iter().any(|start| url.starts_with(start));
        if !over_http && !by_scheme {
            return Ok(None);
        }
        let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
        let mut source = Self {
            url: url.to_owned(),
            reference: reference.to_owned(),
            directory: directory.to_owned(),
            commit: String::new(),
            keep_git_dir: false,
            has_submodules: true,
        };
        query.split('&').filter(|option| !option.is_empty()).try_for_each(|option| source.set(option))?;
        if source.reference.is_empty() {
            source.reference.clone_from(&source.commit);
        }
        Ok(Some(source))
    }

    /// Applies an option of the URL's query.
    fn set(&mut self, option: &str) -> Result<(), String> {
        let (name, value) = option.split_once('=').unwrap_or((option, "true"));
        let invalid = format!("invalid option {option:?} in the URL of the git repository {}", self.url);
        let full = |kind: &str| format!("{kind}{}", value.trim_prefix(kind));
        let (field, value) = match name {
            "ref" => (&mut self.reference, value.to_owned()),
            "tag" => (&mut self.reference, full("refs/tags/")),
            "branch" => (&mut self.reference, full("refs/heads/")),
            "subdir" => (&mut self.directory, value.to_owned()),
            "commit" | "checksum" => (&mut self.commit, value.to_owned()),
            "keep-git-dir" => {
                self.keep_git_dir = value.parse().map_err(|_| invalid)?;
                return Ok(());
            }
            "submodules" => {
                self.has_submodules = value.parse().map_err(|_| invalid)?;
                return Ok(());
            }
            _ => return Err(invalid),
        };
        if !field.is_empty() && *field != value {
            return Err(format!("{invalid}: it conflicts with {field:?}"));
        }
        *field = value;
        Ok(())
    }

    /// Sets the expected hash of the commit, or its beginning.
    pub(super) fn with_expected_commit(self, commit: String) -> Self {
        Self { commit, ..self }
    }

    /// Fetches the commit with its submodules into the empty directory `into`. Returns the path of
    /// the directory that the URL selects, by default the root of the repository.
    ///
    /// Deletes the `.git` directory, unless `keep_git_dir` is true or the URL contains
    /// `keep-git-dir=true`.
    pub(crate) async fn fetch(
        &self,
        into: &Path,
        keep_git_dir: bool,
        credentials: GitCredentials,
    ) -> Result<PathBuf, String> {
        let reference = if self.reference.is_empty() { "HEAD" } else { &self.reference };
        if reference.starts_with('-') {
            return Err(format!("invalid git reference {reference:?}"));
        }
        if !self.commit.is_empty() && !is_commit(&self.commit) {
            return Err(format!("invalid checksum {:?}: expected hex commit hash", self.commit));
        }
        git(into, &["init", "--quiet"], credentials).await?;
        let fetched = match git(into, &["fetch", "--quiet", "--depth=1", "--", &self.url, reference], credentials).await
        {
            Ok(_) => "FETCH_HEAD",
            // Many servers do not allow clients to fetch a commit by its hash. Fetch all branches
            // and tags instead.
            Err(_) if is_commit(reference) => {
                let all = "+refs/heads/*:refs/remotes/origin/*";
                git(into, &["fetch", "--quiet", "--tags", "--", &self.url, all], credentials).await?;
                reference
            }
            // Servers without the smart HTTP protocol can only send the complete history.
            Err(error) if error.contains("does not support shallow") => {
                git(into, &["fetch", "--quiet", "--", &self.url, reference], credentials).await?;
                "FETCH_HEAD"
            }
            Err(error) => return Err(error),
        };
        git(into, &["checkout", "--quiet", fetched], credentials).await?;
        let head = git(into, &["rev-parse", "HEAD"], credentials).await?;
        if !head.starts_with(&self.commit.to_ascii_lowercase()) {
            return Err(format!(
                "expected checksum to match {}, but {reference} of {} is commit {}",
                self.commit,
                self.url,
                head.trim()
            ));
        }
        if self.has_submodules && into.join(".gitmodules").exists() {
            git(into, &["submodule", "--quiet", "update", "--init", "--recursive", "--depth=1"], GitCredentials::None)
                .await?;
        }
        let invalid = |reason: &str| format!("directory {:?} of {}: {reason}", self.directory, self.url);
        let top = into.canonicalize();
        let root = into.join(self.directory.trim_start_matches('/')).canonicalize();
        let top = top.map_err(|e| invalid(&e.to_string()))?;
        let root = root.map_err(|e| invalid(&e.to_string()))?;
        if !root.starts_with(&top) || !root.is_dir() {
            return Err(invalid("not a directory of the repository"));
        }
        if !keep_git_dir && !self.keep_git_dir {
            skep_host_files::removal::remove_tree(into.join(".git")).map_err(|error| invalid(&error.to_string()))?;
        }
        Ok(root)
    }
}

/// Returns whether a text can be the hash of a commit, or its beginning.
fn is_commit(text: &str) -> bool {
    text.len() >= HASH_LEN_MIN && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Runs git without prompts and hooks, and without access to this host's repositories. Returns its
/// output.
async fn git(dir: &Path, args: &[&str], credentials: GitCredentials) -> Result<String, String> {
    let mut command = Command::new("git");
    command.args(["-c", "core.hooksPath=/dev/null", "-c", "core.fsmonitor=false", "-C"]).arg(dir).args(args);
    command.env("GIT_TERMINAL_PROMPT", "0").env("GIT_ALLOW_PROTOCOL", GIT_PROTOCOLS);
    if credentials == GitCredentials::None {
        // Without a home directory and system configuration, there are no credential helpers and no
        // `.netrc`. ssh ignores `HOME`, and needs its own options.
        command.env("HOME", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1").env("GIT_CONFIG_GLOBAL", "/dev/null");
        command.env("GIT_SSH_COMMAND", "ssh -F /dev/null -o BatchMode=yes -o IdentityFile=none -o IdentityAgent=none");
    }
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = match tokio::time::timeout(GIT_TIMEOUT, command.output()).await {
        Err(_) => return Err(format!("git {} took longer than {GIT_TIMEOUT:?}", args[0])),
        Ok(Err(error)) => return Err(format!("cannot run git on the daemon's host: {error}: install git")),
        Ok(Ok(output)) => output,
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("git {} failed: {}", args[0], stderr.trim())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn git_urls_are_distinguished_from_other_urls() {
        let parse =
            |text: &str| GitSource::parse(text).unwrap().map(|source| (source.url, source.reference, source.directory));
        let parts =
            |url: &str, reference: &str, dir: &str| Some((url.to_owned(), reference.to_owned(), dir.to_owned()));
        assert_eq!(parse("https://host/a.git#v1:sub/dir"), parts("https://host/a.git", "v1", "sub/dir"));
        assert_eq!(parse("git://host/a#:sub"), parts("git://host/a", "", "sub"));
        assert_eq!(parse("git@host:a/b"), parts("git@host:a/b", "", ""));
        for other in ["https://host/a.tar.gz", "https://host/Dockerfile", "file:///srv/a.git", "-u.git", "/srv/a.git"] {
            assert_eq!(parse(other), None, "{other}");
        }
        assert_eq!(parse("https://host/a.git?tag=v1&subdir=sub"), parts("https://host/a.git", "refs/tags/v1", "sub"));
        assert_eq!(parse("ssh://host/a?commit=abcdef0"), parts("ssh://host/a", "abcdef0", ""));
    }

    #[test]
    fn invalid_options_of_git_urls_are_refused() {
        for query in ["depth=1", "tag=v1#main", "branch=a&tag=b", "submodules=maybe"] {
            let refused = GitSource::parse(&format!("https://host/a.git?{query}")).unwrap_err();
            assert!(refused.contains("invalid option"), "{query}: {refused}");
        }
    }
}
