//! `skep user …` and `skep audit-log`

use std::time::{Duration, SystemTime};

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use serde::Serialize;
use skep_api_types::team::{AuditEntry, AuditLog, Credential, User};
use skep_model::Timestamp;
use skep_model::user::{Role, UserSpec};

use crate::client::{Client, escape};
use crate::commands::logs::to_timestamp;
use crate::commands::selection::ApplicationArg;
use crate::commands::values::lifetime;
use crate::output::{CollectedErrors, OutputArg, escape_controls, natural_key, print_line, print_note, print_warning};

const USERS_PATH: &str = "/skep/v1/users";

#[derive(clap::Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user, and print the token for the dashboard, the CLI and CI
    Add {
        /// A viewer only looks, a deployer changes some applications, and an admin is root on all nodes
        #[arg(long, value_parser = PossibleValuesParser::new(["viewer", "deployer", "admin"]).try_map(parse_role))]
        role: Role,
        /// Application that a deployer may change (repeatable)
        #[arg(short, long, value_name = "NAME")]
        project_name: Vec<String>,
        /// Environment of these applications, such as staging
        #[arg(long = "env", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        environment: Option<String>,
        /// Let a deployer change only the previews of these applications
        #[arg(long)]
        previews_only: bool,
        /// Lifetime of the token, such as 90d or 12h [default: unlimited]
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires: Option<Duration>,
        /// Name of the user
        name: String,
    },
    /// List users
    Ls {
        #[command(flatten)]
        format: OutputArg,
    },
    /// Remove users, which ends their tokens, sessions and terminals at once
    Rm {
        /// Names of the users
        #[arg(required = true)]
        names: Vec<String>,
    },
}

fn parse_role(name: String) -> Result<Role, serde_json::Error> {
    serde_json::from_value(name.into())
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct UserRow {
    name: String,
    role: Role,
    applications: String,
    created: String,
    expires: String,
}

pub(crate) async fn run(client: &Client, command: UserCommand) -> anyhow::Result<()> {
    let now = Timestamp::from_system(SystemTime::now());
    match command {
        UserCommand::Add { role, project_name, environment, previews_only, expires, name } => {
            anyhow::ensure!(environment.is_none() || !project_name.is_empty(), "--env needs -p NAME");
            let select = |project| ApplicationArg { project_name: Some(project), env: environment.clone() }.name();
            let spec = UserSpec {
                name,
                role,
                applications: project_name.into_iter().map(select).collect::<anyhow::Result<_>>()?,
                expires: expires.map(|time| now.plus(time)),
                previews_only,
            };
            let Credential { token } = client.post_json(USERS_PATH, &spec).await?;
            for app in crate::commands::app::list(client).await.unwrap_or_default() {
                if app.is_trusted && app.deployers.contains(&spec.name) {
                    let reason = app.reason.unwrap_or_else(|| "an admin has asked for that".to_owned());
                    print_warning(format!("{} can only look at {}, which is trusted: {reason}", spec.name, app.name));
                    print_note(format!(
                        "If it only mounts files of its project read-only, run 'skep up' again, and then \
                         'skep app update -p {} --confine'.",
                        app.name
                    ));
                }
            }
            print_note(format!(
                "This is the token of {}. It is not shown again. Set it as SKEP_TOKEN, or enter it on the dashboard.",
                spec.name
            ));
            print_line(&token)
        }
        UserCommand::Ls { format } => {
            let row = |User { spec, created_at }| UserRow {
                expires: match spec.expires {
                    _ if spec.has_expired(now) => "expired".to_owned(),
                    time => time.map_or_else(|| "never".to_owned(), |time| format.time(time)),
                },
                name: spec.name,
                role: spec.role,
                applications: Vec::from_iter(spec.applications).join(", ")
                    + if spec.previews_only { " (previews)" } else { "" },
                created: format.time(created_at),
            };
            let mut users: Vec<User> = client.get(USERS_PATH).await?;
            users.sort_by_cached_key(|user| natural_key(&user.spec.name));
            let columns = [
                ("Name", "NAME"),
                ("Role", "ROLE"),
                ("Applications", "APPLICATIONS"),
                ("Created", "CREATED"),
                ("Expires", "EXPIRES"),
            ];
            format.print_list(&columns, users, row)
        }
        UserCommand::Rm { names } => {
            let mut errors = CollectedErrors::default();
            for name in names {
                let removed = client.delete(&format!("{USERS_PATH}/{}", escape(&name))).await;
                errors.record(removed.and_then(|()| print_line(&name)));
            }
            errors.finish()
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct AuditLogArgs {
    /// Number of entries to show, at most 10000
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    tail: usize,
    /// Only show entries since a time: RFC 3339, Unix time, or relative such as 24h
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    since: String,
    /// Only show entries before a time
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    until: String,
    /// Only show the entries of this user
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    user: String,
    #[command(flatten)]
    format: OutputArg,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct AuditRow {
    time: String,
    user: String,
    origin: String,
    node: String,
    result: &'static str,
    action: String,
    changes: String,
}

pub(crate) async fn print_audit_log(client: &Client, args: AuditLogArgs) -> anyhow::Result<()> {
    let [since, until] = [&args.since, &args.until].map(|time| escape(&to_timestamp(time)));
    let query = format!("count={}&since={since}&until={until}&user={}", args.tail, escape(&args.user));
    let AuditLog { entries, missing_nodes, has_earlier } = client.get(&format!("/skep/v1/audit-log?{query}")).await?;
    let first_time = entries.first().map(|entry| entry.time).filter(|_| has_earlier);
    let row = |entry: AuditEntry| AuditRow {
        time: args.format.time(entry.time),
        result: entry.result(),
        user: escape_controls(&entry.user),
        origin: escape_controls(&entry.origin),
        node: escape_controls(&entry.node),
        action: escape_controls(&entry.action),
        changes: escape_controls(&entry.changes),
    };
    let columns = [
        ("Time", "TIME"),
        ("User", "USER"),
        ("Origin", "FROM"),
        ("Node", "NODE"),
        ("Result", "RESULT"),
        ("Action", "ACTION"),
        ("Changes", "CHANGES"),
    ];
    args.format.print_list(&columns, entries, row)?;
    if let Some(time) = first_time {
        print_note(format!("There are earlier entries: add --until {time}"));
    }
    for node in missing_nodes {
        print_warning(format!("node {} does not answer: its entries are missing", escape_controls(&node)));
    }
    Ok(())
}
