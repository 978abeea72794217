//! Deploys one commit: checks it out, and runs `skep up` or `skep preview up` on it, as a deployer in a sandbox.

use std::os::fd::AsRawFd as _;
use std::os::unix::fs::chown;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use skep_api_types::application::{Report, ReportStatus};
use skep_http::access::connections::connect;
use skep_http::caller::now;
use skep_http::{Caller, DaemonState, Identity, Source};
use skep_log_archive::{Destination, LogKind, LogName, Source as LogSource, Writer};
use skep_manager_core::applications::git::target;
use skep_model::git::{CommitFacts, GitBranch, GitRun, GitRunState, short_commit};
use skep_model::preview::PreviewData;
use skep_model::units::describe_duration;
use skep_model::{GitSource, Owner};
use skep_raft_store::Tables;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use super::repository::{CheckoutError, Repository};
use super::workspace::{self, CHECKOUT, SOCKET, Workspace};

/// The longest time for the checkout, the builds and the rollout.
const RUN_TIMEOUT: Duration = Duration::from_secs(3600);
const ERROR_LEN_MAX: usize = 1500;

/// A run that the store has as running.
pub(super) struct Job<'a> {
    pub(super) state: &'a Arc<DaemonState>,
    pub(super) tables: &'a Tables,
    pub(super) source: &'a GitSource,
    pub(super) name: &'a str,
    pub(super) branch: &'a GitBranch,
    pub(super) run: &'a GitRun,
}

/// The log of a run, in this node's archive.
pub(super) struct RunLog(Writer);

impl RunLog {
    fn add(&mut self, bytes: &[u8]) {
        self.0.add(false, bytes, now().into());
        self.0.flush();
    }

    pub(super) fn line(&mut self, text: &str) {
        self.add(format!("{text}\n").as_bytes());
    }
}

impl Job<'_> {
    fn application(&self) -> &str {
        self.tables.application_name(Owner::Application(self.source.application)).unwrap_or_default()
    }

    pub(super) fn open_log(&self) -> RunLog {
        let application = self.application().to_owned();
        RunLog(Writer::new(Destination {
            dir: self.state.engine.log_archive_dir(),
            log: LogName { kind: LogKind::Git, application, service: "git".to_owned(), former_node: None },
            source: LogSource {
                task: self.run.id.to_string(),
                created: self.run.started_at.into(),
                ..LogSource::default()
            },
        }))
    }

    /// Checks the commit out and deploys it. Returns the final state of the run, and the facts about the commit.
    pub(super) async fn carry_out(&self, log: &mut RunLog) -> (GitRunState, CommitFacts) {
        let node = skep_engine::host_name();
        log.line(&format!("Fetching commit {} of branch {} on node {node}", short_commit(&self.run.commit), self.name));
        if self.run.attempt > 1 {
            log.line(&format!("This is attempt {}: the one before was interrupted.", self.run.attempt));
        }

        let mut facts = CommitFacts::default();
        let state = tokio::time::timeout(RUN_TIMEOUT, self.deploy(log, &mut facts)).await;
        let late = |_| GitRunState::Failed(format!("it has taken longer than {}", describe_duration(RUN_TIMEOUT)));
        let state = state.unwrap_or_else(late);

        log.line(&match &state {
            GitRunState::Succeeded(number) => format!("The commit runs as release {number}."),
            GitRunState::Failed(error) => {
                format!("The commit was not deployed: {}", error.lines().next().unwrap_or(""))
            }
            GitRunState::Interrupted(cause) => format!("The attempt was interrupted: {cause}"),
            GitRunState::Running | GitRunState::Withdrawn => unreachable!("only the store has these states"),
        });
        (state, facts)
    }

    async fn deploy(&self, log: &mut RunLog, facts: &mut CommitFacts) -> GitRunState {
        let repository = match Repository::new(self.state, self.source) {
            Ok(repository) => repository,
            Err(error) => return GitRunState::Interrupted(error),
        };
        let checked_out = tokio::select! {
            result = repository.check_out(self.name, &self.run.commit, &self.branch.deployed) => result,
            () = self.state.engine.budgets().await_shortage(), if self.name != self.source.spec.branch => {
                Err(CheckoutError::Commit(skep_engine::Excess::Reserve.to_string()))
            }
        };
        *facts = match checked_out {
            Ok(facts) => facts,
            Err(CheckoutError::Server(error)) => return GitRunState::Interrupted(error),
            Err(CheckoutError::Commit(error)) => return GitRunState::Failed(error),
        };
        log.line(&format!("Subject: {}", facts.subject));
        if let Some(replaced) = &facts.replaces {
            let replaced = short_commit(replaced);
            log.line(&format!("This seems to be a forced push: the recent history no longer has {replaced}."));
        }

        let workspace = &repository.workspace;
        let listener = match listen(workspace) {
            Ok(listener) => listener,
            Err(error) => return GitRunState::Interrupted(format!("cannot create a socket: {error}")),
        };
        let mut command = workspace.client(&self.source.spec.directory);
        // The socket decides about the rights. With any token, the client knows that it lacks the node's files.
        command.env("SKEP_HOST", format!("unix://{SOCKET}")).env("SKEP_TOKEN", "skep_git");
        command.env("SKEP_COMMIT", &self.run.commit).args(self.arguments(&facts.subject));
        let output = tokio::select! {
            output = workspace::run(&mut command, |bytes| log.add(bytes)) => output,
            error = self.serve(listener) => Err(error),
        };

        match output {
            Ok(output) => result(&output),
            Err(error) => GitRunState::Interrupted(format!("cannot run skep: {error}")),
        }
    }

    /// Returns the command line. Each value is joined to its option, so none can be taken for another option.
    fn arguments(&self, subject: &str) -> Vec<String> {
        let spec = &self.source.spec;
        let mut words: Vec<String> = match &self.branch.preview {
            None if self.branch.due_rebuild().is_some() => vec!["up".into(), "--no-deps".into()],
            None => vec!["up".into(), "--remove-orphans".into()],
            Some(name) => vec!["preview".into(), "up".into(), name.clone()],
        };
        words.extend([
            "--format=json".to_owned(),
            format!("--project-name={}", self.application()),
            format!("--git-commit={}", short_commit(&self.run.commit)),
            format!("--git-subject={subject}"),
        ]);
        if self.branch.confirmed.as_ref() == Some(&self.run.commit) {
            words.extend(self.branch.accepted_risks.iter().map(|risk| format!("--accept={risk}")));
        }
        if self.branch.refreshed.as_ref() == Some(&self.run.commit) || self.branch.due_rebuild().is_some() {
            words.push("--refresh".to_owned());
        }
        words.extend(spec.files.iter().map(|file| format!("--file={file}")));
        words.extend((!spec.environment.is_empty()).then(|| format!("--env={}", spec.environment)));

        let preview = target(self.tables, self.source, self.branch).and_then(|found| found.preview());
        if self.branch.preview.is_some()
            && spec.previews_get_data
            && preview.is_none_or(|it| it.data != PreviewData::Own)
        {
            let original = self.tables.applications.get(self.source.application);
            let grant = original.and_then(|original| original.preview_settings.as_ref()?.data.as_ref());
            // Without a permission, the error for the application's own data says how to get one.
            let from = grant.and_then(|grant| self.tables.application_name(Owner::Application(grant.source)));
            words.push(format!("--data-from={}", from.unwrap_or_else(|| self.application())));
        }
        if let Some(rebuild) = self.branch.due_rebuild() {
            let prefix = format!("{}_", self.application());
            words.push("--".to_owned());
            words.extend(rebuild.services.iter().map(|name| name.trim_prefix(&prefix).to_owned()));
        }
        words
    }

    /// Serves the API with the rights of the branch's deployer. Only returns on an error.
    async fn serve(&self, listener: UnixListener) -> io::Error {
        let id = if self.branch.preview.is_some() { self.source.preview_deployer } else { self.source.deployer };
        let Some(user) = self.tables.users.get(id) else { return io::Error::other("its user was removed") };
        let origin = format!("commit {}", short_commit(&self.run.commit));
        let caller = Caller { identity: Identity::User(user.clone()), source: Source::named(String::new(), origin) };

        let mut connections = JoinSet::new();
        loop {
            let mut client = match listener.accept().await {
                Ok((client, _)) => client,
                Err(error) => return error,
            };
            let mut api = connect(self.state, caller.clone());
            connections.spawn(async move { drop(tokio::io::copy_bidirectional(&mut client, &mut api).await) });
            while connections.try_join_next().is_some() {}
        }
    }
}

fn listen(workspace: &Workspace) -> io::Result<UnixListener> {
    // The full path may be too long for a socket.
    let dir = fs::File::open(workspace.path(""))?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/api.sock", dir.as_raw_fd()))?;
    chown(workspace.path("api.sock"), Some(skep_process::sandbox::ID), None).map(|()| listener)
}

/// Returns the state that follows from the output of the client.
fn result(output: &workspace::Output) -> GitRunState {
    let shorten = |error: &str| format!("{:.ERROR_LEN_MAX$}", error.replace(&format!("{CHECKOUT}/"), ""));
    match serde_json::from_str(&output.stdout) {
        Ok(Report { status: ReportStatus::Succeeded, release, .. }) => GitRunState::Succeeded(release),
        Ok(Report { is_transient: true, error, .. }) => GitRunState::Interrupted(shorten(&error.unwrap_or_default())),
        Ok(Report { error, .. }) => GitRunState::Failed(shorten(&error.unwrap_or_default())),
        Err(_) => GitRunState::Failed(shorten(output.stderr.trim().lines().last().unwrap_or_default())),
    }
}
