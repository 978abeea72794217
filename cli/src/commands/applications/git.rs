//! `skep git …`: lets the cluster deploy the commits of a repository.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use hyper::Method;
use serde::Serialize;
use skep_api_types::application::AccessRequest;
use skep_api_types::commands::TaskLogLine;
use skep_api_types::git::{AddRequest, Added, Branch, BranchState, Repository, RetryRequest};
use skep_api_types::preview::Settings;
use skep_model::SecretBytes;
use skep_model::git::GitSpec;

use crate::client::{Client, escape};
use crate::commands::selection::ApplicationArg;
use crate::converge::release::application_path;
use crate::local_files::read_text;
use crate::output::{OutputArg, escape_controls, print_line, print_note, print_prose, print_warning};
use crate::progress::for_each_object;
use crate::watcher::Watcher;

const GIT_PATH: &str = "/skep/v1/git";
/// The leader gives up on a server after 30 s, and may have to end another check first.
const CHECK_TIMEOUT: Duration = Duration::from_secs(70);

#[derive(clap::Subcommand)]
pub(crate) enum GitCommand {
    /// Deploy each commit of a branch, and print the deploy key. Repeat it to change the settings
    Add(Box<AddArgs>),
    /// List the repositories with their last check, and the state of each branch
    Ls {
        #[command(flatten)]
        format: OutputArg,
    },
    /// Show the log of the last build and deployment of a branch
    Logs {
        #[command(flatten)]
        branch: BranchArgs,
        /// Wait for the end of the deployment, and fail if it fails
        #[arg(short, long)]
        follow: bool,
    },
    /// Look for new commits now
    Check(ApplicationArg),
    /// Deploy the latest commit of a branch again
    Retry {
        #[command(flatten)]
        branch: BranchArgs,
        /// Accept a risk that the log of this commit has named, such as lost-value:SMTP_HOST (repeatable)
        #[arg(long, value_name = "RISK", conflicts_with = "branch")]
        accept: Vec<skep_model::risk::RiskId>,
        /// Pull the latest image for each tag, and build on the latest base images
        #[arg(long, conflicts_with_all = ["branch", "accept"])]
        refresh: bool,
    },
    /// Stop deploying the main branch. Previews are still deployed
    Pause(ApplicationArg),
    /// Deploy new commits again, after a pause or a rollback
    Resume(ApplicationArg),
    /// Forget a repository and its keys. The application keeps running, and its previews expire
    Rm(ApplicationArg),
}

#[derive(clap::Args)]
#[command(mut_arg("project_name", |name| name.help("Name of the application [default: that of the repository]")))]
pub(crate) struct AddArgs {
    /// Address of the repository: git@HOST:PATH, ssh://USER@HOST:PORT/PATH or https://HOST/PATH
    url: String,
    #[command(flatten)]
    application: ApplicationArg,
    /// Branch whose commits become releases
    #[arg(long, default_value = "main")]
    branch: String,
    /// Give each branch that matches a preview, such as 'feature/*' (repeatable)
    #[arg(long, value_name = "PATTERN")]
    previews: Vec<String>,
    /// Start new previews on the backups that 'skep preview settings' allows
    #[arg(long, requires = "previews")]
    preview_data: bool,
    /// Let the application use a domain that it has not had yet (repeatable)
    #[arg(long, value_name = "HOST")]
    domain: Vec<String>,
    /// Directory of the project in the repository
    #[arg(long, value_name = "PATH")]
    directory: Option<String>,
    /// Compose file in that directory (repeatable) [default: compose.yaml]
    #[arg(short, long, value_name = "FILE")]
    file: Vec<String>,
    /// File with a token or USER:PASSWORD for HTTPS, or - for standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// File with the certificate of a private CA for HTTPS
    #[arg(long, value_name = "FILE")]
    ca_file: Option<String>,
    /// Replace the deploy key and the secret of the webhook
    #[arg(long)]
    new_keys: bool,
    /// Accept the SSH key that the server has now
    #[arg(long)]
    new_host_key: bool,
    /// Do not ask before another branch or other files replace the present ones
    #[arg(short, long)]
    yes: bool,
}

#[derive(clap::Args)]
pub(crate) struct BranchArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Branch of a preview [default: the main branch]
    #[arg(long)]
    branch: Option<String>,
}

pub(crate) async fn run(client: &Client, command: GitCommand) -> anyhow::Result<()> {
    match command {
        GitCommand::Add(args) => add(client, *args).await,
        GitCommand::Ls { format } => print_table(&list(client).await?, format),
        GitCommand::Logs { branch, follow } => logs(client, &branch, follow).await,
        GitCommand::Check(application) => {
            let name = choose(client, &application).await?;
            client.post(&path(&name, "/check")).await?;
            print_table(&[require_readable(await_check(client, &name).await?)?], OutputArg::default())
        }
        GitCommand::Retry { branch: BranchArgs { application, branch }, accept, refresh } => {
            let name = choose(client, &application).await?;
            client
                .update(&path(&name, "/retry"), &RetryRequest { branch, accept: accept.into_iter().collect(), refresh })
                .await?;
            print_prose("The cluster deploys the commit again. 'skep git logs -f' shows the progress.")
        }
        GitCommand::Pause(application) => {
            let name = choose(client, &application).await?;
            client.post(&path(&name, "/pause")).await?;
            print_prose(&format!("Pushes are not deployed to {name} until you run 'skep git resume -p {name}'."))
        }
        GitCommand::Resume(application) => {
            let name = choose(client, &application).await?;
            client.post(&path(&name, "/resume")).await?;
            print_prose(&format!(
                "New commits are deployed to {name} again. One that was already deployed needs 'skep git retry'."
            ))
        }
        GitCommand::Rm(application) => {
            let name = application.name()?;
            client.delete(&path(&name, "")).await?;
            print_prose(&format!("Pushes are no longer deployed to {name}. Remove its deploy key from the server."))
        }
    }
}

fn path(application: &str, operation: &str) -> String {
    format!("{GIT_PATH}/{}{operation}", escape(application))
}

/// Returns the repositories that the caller may see: those of one application, or of all.
pub(crate) async fn visible(client: &Client, application: Option<&str>) -> anyhow::Result<Vec<Repository>> {
    let mut repositories: Vec<Repository> = client.list_if_allowed(GIT_PATH).await?;
    repositories.retain(|repository| application.is_none_or(|name| repository.application == name));
    Ok(repositories)
}

async fn list(client: &Client) -> anyhow::Result<Vec<Repository>> {
    client.get(GIT_PATH).await
}

/// Returns the application that the user means. Outside of a project, that may be the only one with a repository.
async fn choose(client: &Client, application: &ApplicationArg) -> anyhow::Result<String> {
    if let Some(name) = application.find()? {
        return Ok(name);
    }
    match &list(client).await?[..] {
        [only] => Ok(only.application.clone()),
        _ => application.name(),
    }
}

async fn fetch(client: &Client, application: &str) -> anyhow::Result<Repository> {
    let all: Vec<Repository> = client.find(GIT_PATH).await?.unwrap_or_default();
    let found = all.into_iter().find(|repository| repository.application.eq_ignore_ascii_case(application));
    found.with_context(|| format!("application {application} has no repository: see 'skep git ls'"))
}

async fn await_check(client: &Client, application: &str) -> anyhow::Result<Repository> {
    let deadline = Instant::now() + CHECK_TIMEOUT;
    Watcher::new("skep git ls")
        .poll(async |_| {
            let repository = fetch(client, application).await?;
            if !repository.is_checking {
                return Ok(Some(repository));
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "the leader has not checked the repository yet: see 'skep git ls'"
            );
            Ok(None)
        })
        .await
}

fn require_readable(repository: Repository) -> anyhow::Result<Repository> {
    match &repository.check_error {
        Some(error) => anyhow::bail!("cannot read {}: {}", repository.spec.url, escape_controls(error)),
        None => Ok(repository),
    }
}

async fn add(client: &Client, args: AddArgs) -> anyhow::Result<()> {
    let spec = GitSpec {
        url: args.url,
        branch: args.branch,
        previews: args.previews,
        previews_get_data: args.preview_data,
        directory: args.directory.unwrap_or_default(),
        files: args.file,
        environment: args.application.env.clone().unwrap_or_default(),
    };
    spec.validate().map_err(anyhow::Error::msg)?;
    let project = args.application.project_name.map_or_else(|| default_name(&spec), Ok)?;
    let name = ApplicationArg { project_name: Some(project), env: args.application.env }.name()?;
    crate::commands::selection::check_name(&name)?;
    if let Some(before) = list(client).await?.iter().find(|it| it.application.eq_ignore_ascii_case(&name)) {
        confirm_change(&name, &before.spec, &spec, args.yes)?;
    }
    let is_new = !client.exists(&application_path(&name)).await?;

    let request = AddRequest {
        token: args.token_file.as_deref().map(read_text).transpose()?.map(|text| SecretBytes::new(text.trim().into())),
        ca: args.ca_file.as_deref().map(read_text).transpose()?,
        new_keys: args.new_keys,
        new_host_key: args.new_host_key,
        spec,
    };
    let Added { deploy_key, webhook_url, webhook_secret } = client.post_json(&path(&name, ""), &request).await?;
    if !args.domain.is_empty() {
        let access = AccessRequest { add_domains: args.domain, ..AccessRequest::default() };
        client.update(&format!("{}/access", application_path(&name)), &access).await?;
    }

    let spec = &request.spec;
    let kind = if is_new { "the new application" } else { "application" };
    print_prose(&format!("Each commit of branch {} becomes a release of {kind} {name}.", spec.branch))?;
    if !deploy_key.is_empty() {
        print_line(&format!("\nAdd this deploy key to the repository, without write access:\n\n{deploy_key}"))?;
    }
    print_line("\nThe cluster looks for commits every minute. With a webhook for pushes, it does so at once:\n")?;
    match webhook_url.as_str() {
        "" => print_line("URL:     none yet: run 'skep dashboard --route HOST', and repeat this command")?,
        url => print_line(&format!("URL:     {url}"))?,
    }
    print_line(&format!("Secret:  {webhook_secret}\n"))?;

    let settings: Settings = client.get(&format!("/skep/v1/previews/{}/settings", escape(&name))).await?;
    if !spec.previews.is_empty() && settings.domain.is_empty() {
        print_warning(format!("previews wait for a domain: run 'skep preview settings -p {name} --domain DOMAIN'"));
    }
    print_first_check(await_check(client, &name).await?)
}

/// Returns the name of the repository. Fails if the project in this directory has another name.
fn default_name(spec: &GitSpec) -> anyhow::Result<String> {
    let last = spec.url.trim_end_matches('/').rsplit(['/', ':']).next().unwrap_or_default();
    let base = last.trim_end_matches(".git").to_lowercase().replace('.', "-");
    if let Some(local) = crate::names::current_application().filter(|local| *local != base) {
        anyhow::bail!(
            "the repository is called {base}, but the project here {local}: name the application with -p NAME"
        );
    }
    Ok(base)
}

/// Asks before the application gets other code, or loses previews.
fn confirm_change(name: &str, before: &GitSpec, after: &GitSpec, is_confirmed: bool) -> anyhow::Result<()> {
    let source = |spec: &GitSpec| format!("branch {} of {}", spec.branch, spec.url);
    let files = |spec: &GitSpec| (spec.directory.clone(), spec.files.clone(), spec.environment.clone());
    let mut changes = Vec::new();
    if source(before) != source(after) {
        changes.push(format!(
            "Application {name} follows {}. It would run {} at once, on the same data. For a second application, add \
             --env NAME.",
            source(before),
            source(after)
        ));
    }
    if files(before) != files(after) {
        changes.push(format!("Application {name} would be deployed from other Compose files at once."));
    }
    for pattern in before.previews.iter().filter(|pattern| !after.previews.contains(pattern)) {
        changes.push(format!("Without --previews '{pattern}', the previews of those branches end, with their data."));
    }
    crate::confirmation::confirm(is_confirmed || changes.is_empty(), &changes.join("\n"))
}

fn print_first_check(repository: Repository) -> anyhow::Result<()> {
    let name = &repository.application;
    if !repository.host_key.is_empty() {
        print_line(&format!("The server has the SSH key {}. No other key is accepted.", repository.host_key))?;
    }
    // Without its deploy key, the server has to refuse.
    match &repository.check_error {
        None => print_prose(&format!("The repository can be read. 'skep git logs -f -p {name}' shows the deployment.")),
        Some(error) => print_prose(&format!(
            "The repository cannot be read yet: {}. 'skep git check -p {name}' tries again.",
            escape_controls(error)
        )),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct BranchRow {
    application: String,
    branch: String,
    commit: String,
    subject: String,
    state: &'static str,
    since: String,
    checked: String,
    details: String,
}

fn rows(repository: &Repository, format: &OutputArg) -> Vec<BranchRow> {
    let unread = [Branch {
        name: repository.spec.branch.clone(),
        application: repository.application.clone(),
        ..Branch::default()
    }];
    let branches = if repository.branches.is_empty() { &unread[..] } else { &repository.branches };
    let row = |branch: &Branch| {
        let (state, details) = match &repository.check_error {
            Some(error) if branch.name == repository.spec.branch => ("unreadable", error),
            Some(_) | None => (branch.state.as_str(), &branch.detail),
        };
        BranchRow {
            application: repository.application.clone(),
            branch: escape_controls(&branch.name),
            commit: branch.commit.clone(),
            subject: escape_controls(&branch.subject),
            state,
            since: format.time(branch.since),
            checked: repository.checked_at.map_or_else(|| "never".to_owned(), |time| format.time(time)),
            details: escape_controls(details.lines().next().unwrap_or_default()),
        }
    };
    branches.iter().map(row).collect()
}

fn print_table(repositories: &[Repository], format: OutputArg) -> anyhow::Result<()> {
    if format.is_json() {
        return repositories.iter().try_for_each(|repository| format.print(repository));
    }
    let columns = [
        ("Application", "APPLICATION"),
        ("Branch", "BRANCH"),
        ("Commit", "COMMIT"),
        ("State", "STATE"),
        ("Checked", "CHECKED"),
        ("Details", "DETAILS"),
    ];
    format
        .list()
        .print(&columns, &repositories.iter().flat_map(|repository| rows(repository, &format)).collect::<Vec<_>>())
}

/// Prints the main branch of each repository, for `skep status`.
pub(crate) async fn print_summary(client: &Client, application: Option<&str>) -> anyhow::Result<()> {
    let mut repositories = visible(client, application).await?;
    if repositories.is_empty() {
        return Ok(());
    }
    for Repository { spec, branches, .. } in &mut repositories {
        branches.retain(|branch| {
            branch.name == spec.branch || !matches!(branch.state, BranchState::Deployed | BranchState::Expired)
        });
    }
    print_line("")?;
    print_table(&repositories, OutputArg::default())
}

async fn logs(client: &Client, args: &BranchArgs, follows: bool) -> anyhow::Result<()> {
    let name = choose(client, &args.application).await?;
    // The run whose lines were printed, and their number.
    let mut printed = (String::new(), 0);
    Watcher::new("skep git ls")
        .run(async |display| {
            let mut repository = fetch(client, &name).await?;
            if repository.branches.is_empty() || follows && repository.check_error.is_some() {
                if repository.is_checking {
                    return Ok(None);
                }
                repository = require_readable(repository)?;
            }
            let wanted = args.branch.as_ref().unwrap_or(&repository.spec.branch);
            let branch = repository.branches.iter().find(|branch| branch.name == *wanted);
            let branch =
                branch.with_context(|| format!("the cluster does not follow a branch {wanted}: see 'skep git ls'"))?;

            // A branch that waits still has the run of its previous commit.
            let is_outdated = follows && branch.state == BranchState::Waiting;
            if !branch.run.is_empty() && !is_outdated {
                display.remove_stale_rows();
                let skipped = if printed.0 == branch.run { printed.1 } else { 0 };
                printed = (branch.run.clone(), print_log(client, &name, &branch.run, skipped).await?);
            }
            let detail = escape_controls(branch.detail.lines().next().unwrap_or_default());
            match branch.state {
                BranchState::Deploying if follows => {}
                BranchState::Waiting if follows && detail.is_empty() => {}
                BranchState::Waiting if follows => {
                    display.show(wanted, &format!("commit {} waits: {detail}", branch.commit))
                }
                BranchState::Failed | BranchState::Paused if follows => {
                    anyhow::bail!("commit {} does not run: {detail}", branch.commit)
                }
                _ if branch.run.is_empty() => {
                    print_note(format!("Commit {} has no log yet. {detail}", branch.commit));
                    return Ok(Some(()));
                }
                _ => return Ok(Some(())),
            }
            Ok(None)
        })
        .await
}

/// Prints the lines of a run after the first `skipped` ones, and returns the number of all lines.
async fn print_log(client: &Client, application: &str, run: &str, skipped: usize) -> anyhow::Result<usize> {
    let path = format!("/skep/v1/logs?git=1&application={}&task={}", escape(application), escape(run));
    let mut count = 0;
    for_each_object(client.send(Method::GET, &path).await?, |line: TaskLogLine| {
        let text = escape_controls(&console::strip_ansi_codes(line.text.trim_end()));
        if line.is_warning {
            print_warning(text.trim_start_matches("warning: "));
            return Ok(());
        }
        count += 1;
        if count > skipped { print_line(&text) } else { Ok(()) }
    })
    .await?;
    Ok(count.max(skipped))
}
