//! Lists the branches of a repository and checks commits out, with the program `git` in a sandbox.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use skep_host_files::removal::remove_tree;
use skep_http::DaemonState;
use skep_model::git::{CommitFacts, is_commit};
use skep_model::{GitSource, SecretBytes};
use skep_process::sandbox::HOME;

use super::workspace::{self, Workspace};

const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of commits that are fetched, to tell a forced push from an ordinary one.
const DEPTH: usize = 50;
/// Branches with longer names are ignored.
const BRANCH_LEN_MAX: usize = 200;
const MESSAGE_LEN_MAX: usize = 400;
const KNOWN_HOSTS: &str = "home/.ssh/known_hosts";

/// Accepts the key of a server at the first connection only.
const SSH_CONFIG: &str = "BatchMode yes\nConnectTimeout 15\nServerAliveInterval 15\nIdentitiesOnly yes\n\
    IdentityFile ~/.ssh/deploy_key\nStrictHostKeyChecking accept-new\nUpdateHostKeys no\nCheckHostIP no\nLogLevel ERROR\n";

/// Prints the login when `git` asks for it.
const CREDENTIAL_HELPER: &str =
    r#"!f() { printf 'username=%s\npassword=%s\n' "$SKEP_GIT_USER" "$SKEP_GIT_PASSWORD"; }; f"#;

/// The reason why a commit was not checked out.
pub(super) enum CheckoutError {
    /// Another attempt may succeed.
    Server(String),
    Commit(String),
}

/// A workspace with the keys of a source.
pub(super) struct Repository<'a> {
    source: &'a GitSource,
    pub(super) workspace: Workspace,
}

impl<'a> Repository<'a> {
    pub(super) fn new(state: &DaemonState, source: &'a GitSource) -> Result<Self, String> {
        let credentials = &source.credentials;
        let prepare = || {
            let workspace = Workspace::new(state)?;
            workspace.write("home/.ssh/config", SSH_CONFIG.as_bytes())?;
            workspace.write("home/.ssh/deploy_key", credentials.private_key.expose())?;
            workspace.write(KNOWN_HOSTS, credentials.known_hosts.as_bytes())?;
            workspace.write("home/ca.pem", credentials.ca.as_bytes()).map(|()| workspace)
        };
        Ok(Self { source, workspace: prepare().map_err(no_workspace)? })
    }

    /// Runs `git`, and returns its output, or one line about its failure.
    async fn git(&self, args: &[&str]) -> Result<String, String> {
        let server = self.server();
        let credentials = &self.source.credentials;
        let mut settings = vec![("core.hooksPath".to_owned(), "/dev/null".to_owned())];
        // For the author of a log entry, git would look up the name of the host.
        settings.push(("core.logAllRefUpdates".to_owned(), "false".to_owned()));
        settings.push(("user.email".to_owned(), "sandbox".to_owned()));
        // With the address in their names, these settings apply neither to a submodule nor to a redirect elsewhere.
        if !credentials.login.is_empty() {
            settings.push((format!("credential.{server}.helper"), CREDENTIAL_HELPER.to_owned()));
        }
        if !credentials.ca.is_empty() {
            settings.push((format!("http.{server}.sslCAInfo"), format!("{HOME}/ca.pem")));
        }

        // Other accounts can read the arguments of a process, but not its variables.
        let mut command = self.workspace.program("git");
        command.args(args).env("GIT_CONFIG_COUNT", settings.len().to_string());
        for (index, (key, value)) in settings.iter().enumerate() {
            command.env(format!("GIT_CONFIG_KEY_{index}"), key).env(format!("GIT_CONFIG_VALUE_{index}"), value);
        }
        let login = String::from_utf8_lossy(credentials.login.expose());
        let (user, password) = login.split_once(':').unwrap_or((&login, ""));
        command.env("SKEP_GIT_USER", user).env("SKEP_GIT_PASSWORD", password);
        command.env("GIT_TERMINAL_PROMPT", "0").env("GIT_ALLOW_PROTOCOL", "https:ssh");

        let output = workspace::run(&mut command, |_| {}).await.map_err(|error| format!("cannot run git: {error}"))?;
        if output.has_succeeded { Ok(output.stdout) } else { Err(summary(&output.stderr)) }
    }

    /// Returns the start of the repository's address, such as `https://git.example.com/`.
    fn server(&self) -> String {
        self.source.spec.url.split_inclusive('/').take(3).collect()
    }

    /// Returns the latest commit of each branch that the source follows. Those of pull requests are not branches.
    pub(super) async fn heads(&self) -> Result<BTreeMap<String, String>, String> {
        let spec = &self.source.spec;
        let args = ["ls-remote", "--heads", "--", &spec.url];
        let listing = tokio::time::timeout(LIST_TIMEOUT, self.git(&args)).await;
        let listing = listing.map_err(|_| format!("the server has not answered within {LIST_TIMEOUT:?}"))??;
        let heads = parse_heads(&listing).filter(|(name, _)| spec.follows(name));
        Ok(heads.map(|(name, commit)| (name.to_owned(), commit.to_owned())).collect())
    }

    /// Returns the key of the server, if this was the first connection to it.
    pub(super) fn new_host_key(&self) -> Option<String> {
        let path = self.workspace.path(KNOWN_HOSTS);
        let is_new = self.source.credentials.known_hosts.is_empty() && !path.is_symlink();
        fs::read_to_string(path).ok().filter(|text| is_new && !text.is_empty())
    }

    /// Fetches the submodules. Only the main branch may choose their addresses: a preview's branch could otherwise make
    /// this manager connect to a private address, or read another repository with the token.
    async fn check_out_submodules(&self, branch: &str) -> Result<(), CheckoutError> {
        let spec = &self.source.spec;
        let mut update = vec!["submodule", "--quiet", "update", "--init", "--depth=1", "--recursive"];
        if branch != spec.branch {
            let main = format!("refs/heads/{}", spec.branch);
            self.git(&["fetch", "--quiet", "--no-tags", "--no-recurse-submodules", "--depth=1", "origin", &main])
                .await
                .map_err(CheckoutError::Server)?;
            if self.git(&["diff-tree", "--quiet", "FETCH_HEAD", "HEAD", "--", ".gitmodules"]).await.is_err() {
                return Err(CheckoutError::Commit(format!(
                    "cannot get its submodules: a preview only gets them if .gitmodules is the same as in {}",
                    spec.branch
                )));
            }

            // Another commit of a submodule can have another `.gitmodules`.
            let diff = ["diff-tree", "-r", "--quiet", "FETCH_HEAD", "HEAD"];
            let paths = self.git(&["config", "--file", ".gitmodules", "--get-regexp", r"^submodule\..*\.path$"]).await;
            let paths = paths.unwrap_or_default();
            let paths = Vec::from_iter(paths.lines().filter_map(|line| Some(line.split_once(".path ")?.1)));
            if self.git(&[&diff[..], &["--ignore-submodules=none", "--"], &paths].concat()).await.is_err() {
                update.pop();
            }
        }

        self.git(&update).await.map(drop).map_err(|error| {
            let message = format!("cannot get its submodules: {error}");
            if is_outage(&error) { CheckoutError::Server(message) } else { CheckoutError::Commit(message) }
        })
    }

    /// Fills the checkout with the files of a commit of `branch`, and with its submodules. `deployed` is the
    /// commit that it replaces, and may be empty.
    pub(super) async fn check_out(
        &self,
        branch: &str,
        commit: &str,
        deployed: &str,
    ) -> Result<CommitFacts, CheckoutError> {
        use CheckoutError::{Commit, Server};
        let checking_out = async {
            let format = if commit.len() == 64 { "--object-format=sha256" } else { "--object-format=sha1" };
            self.git(&["init", "--quiet", "--template=", format]).await.map_err(Server)?;
            self.git(&["remote", "add", "--", "origin", &self.source.spec.url]).await.map_err(Server)?;
            let (depth, reference) = (format!("--depth={DEPTH}"), format!("refs/heads/{branch}"));
            let fetch = ["fetch", "--quiet", "--no-tags", "--no-recurse-submodules", &depth, "origin", &reference];
            self.git(&fetch).await.map_err(Server)?;

            let moved = |_| Server("the branch no longer has this commit".to_owned());
            let history = self.git(&["rev-list", commit, "--"]).await.map_err(moved)?;
            let subject = self.git(&["log", "-1", "--format=%s", commit, "--"]).await.map_err(Commit)?;
            self.git(&["checkout", "--quiet", "--detach", commit]).await.map_err(Commit)?;

            if self.workspace.path("checkout/.gitmodules").symlink_metadata().is_ok() {
                self.check_out_submodules(branch).await?;
            }
            let is_dropped = !deployed.is_empty() && history.lines().all(|ancestor| ancestor != deployed);
            Ok(CommitFacts {
                subject: format!("{:.100}", subject.trim().replace(char::is_control, " ")),
                replaces: is_dropped.then(|| deployed.to_owned()),
            })
        };
        let facts = tokio::select! {
            facts = checking_out => facts?,
            reason = self.workspace.overflow() => return Err(Commit(reason)),
        };

        // The history would differ in each checkout, and so defeat the build cache.
        let history = self.workspace.path("checkout/.git");
        let removed = tokio::task::spawn_blocking(move || remove_tree(history)).await.map_err(std::io::Error::other);
        removed.flatten().map(|()| facts).map_err(|error| Server(no_workspace(error)))
    }
}

/// Returns a new deploy key in the formats of OpenSSH: the private key, and the line with the public one.
pub(super) async fn generate_key(state: &DaemonState, application: &str) -> Result<(SecretBytes, String), String> {
    let workspace = Workspace::new(state).map_err(no_workspace)?;
    let comment = format!("skep-{}", application.replace(|char: char| !char.is_ascii_graphic(), ""));
    let mut command = workspace.program("ssh-keygen");
    command.args(["-q", "-t", "ed25519", "-N", "", "-C", &comment, "-f", &format!("{HOME}/key")]);

    let failed = |reason: String| format!("cannot generate a deploy key: {reason}");
    let output = workspace::run(&mut command, |_| {}).await.map_err(|error| failed(error.to_string()))?;
    if !output.has_succeeded {
        return Err(failed(summary(&output.stderr)));
    }
    let read = |name: &str| fs::read_to_string(workspace.path(name)).map_err(|error| failed(error.to_string()));
    Ok((SecretBytes::new(read("home/key")?.into_bytes()), read("home/key.pub")?.trim().to_owned()))
}

/// Returns whether a message of `git` is about a server that is down. Its exit code is the same for all failures.
fn is_outage(message: &str) -> bool {
    [
        "Could not resolve",
        "Failed to connect",
        "Connection re",
        "timed out",
        "is unreachable",
        "returned error: 5",
        "returned error: 429",
    ]
    .iter()
    .any(|text| message.contains(text))
}

fn no_workspace(error: std::io::Error) -> String {
    format!("cannot use the disk of node {}: {error}", skep_engine::host_name())
}

/// Returns the names and the commits of the branches in the output of `git ls-remote`.
fn parse_heads(listing: &str) -> impl Iterator<Item = (&str, &str)> {
    let heads = listing.lines().filter_map(|line| line.split_once("\trefs/heads/"));
    // A server can send names that git itself refuses. With a colon, one would become two arguments of a fetch.
    let is_name = |name: &str| {
        (1..=BRANCH_LEN_MAX).contains(&name.len())
            && !name.contains(|char: char| char.is_control() || " :*^".contains(char))
    };
    heads.filter(move |(commit, name)| is_commit(commit) && is_name(name)).map(|(commit, name)| (name, commit))
}

/// Returns the cause in the messages of `git` or `ssh` as one line, with the remedy for the usual ones.
fn summary(stderr: &str) -> String {
    if stderr.contains("HOST IDENTIFICATION HAS CHANGED") {
        return "the server has another SSH key than before. If you have replaced it, repeat 'skep git add' with \
                the same options and --new-host-key"
            .to_owned();
    }
    let is_boilerplate = |line: &str| {
        ["Please make sure", "and the repository exists", "fatal: Could not read from remote", "hint:"]
            .iter()
            .any(|start| line.starts_with(start))
    };
    let lines = stderr.lines().map(str::trim).filter(|line| !line.is_empty() && !is_boilerplate(line));
    let lines: Vec<&str> = lines.map(|line| line.trim_start_matches("fatal: ").trim_end_matches('.')).collect();
    let text = format!("{:.MESSAGE_LEN_MAX$}", lines.join("; ").replace(char::is_control, " "));

    if stderr.contains("Permission denied (") {
        format!("{text}. The server does not accept the deploy key: 'skep git add' prints it again")
    } else if stderr.contains("could not read Username") || stderr.contains("Authentication failed") {
        "the server has refused the login: repeat 'skep git add' with a valid token in --token-file".to_owned()
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_branches_with_plain_names_are_listed() {
        let commit = "a".repeat(40);
        let names = ["heads/main", "pull/7/head", "heads/a:refs/heads/main", "heads/\x1b[2J", "heads/$(id)"];
        let listing = names.map(|name| format!("{commit}\trefs/{name}\n")).concat() + "--help\trefs/heads/next\n";
        assert_eq!(Vec::from_iter(parse_heads(&listing).map(|(name, _)| name)), ["main", "$(id)"]);
    }
}
