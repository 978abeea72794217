//! `skep report`: writes what a bug report needs into one file.
//!
//! The file has the output of commands that show no settings of services. It lacks the errors of tasks and the texts of
//! problems, which quote commands and health checks. The values of variables and the credentials in URLs are removed as well.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use skep_api_types::service::Service;
use tokio::process::Command;

use crate::client::Client;
use crate::output::print_prose;

const COMMANDS: [&str; 13] = [
    "version",
    "info",
    "why --format '{{range .Problems}}{{json .Key}}{{println}}{{end}}'",
    "check",
    "node ls",
    "node inspect self",
    "service ls",
    "route ls",
    "dns ls",
    "network ls",
    "network diagnose",
    "volume ls",
    "system df",
];
const TASKS: &str = "service ps --format '{{.Name}} {{.Image}} {{.Node}} {{.DesiredState}} {{.CurrentState}}'";
/// The modules that log the errors of containers and tasks.
const QUOTING_MODULES: [&str; 4] = ["skep_engine::", "skep_worker::", "skep_git::", "skep_manager_core::"];
const JOURNAL: [&str; 6] = ["--unit", "skep", "--lines", "2000", "--no-pager", "--output=short-iso"];
/// A daemon that hangs is a reason for a report.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Shorter values of variables stay, because they are mostly words such as `true`.
const SECRET_LEN_MIN: usize = 6;
const REMOVED: &str = "[removed]";

#[derive(clap::Args)]
pub(crate) struct ReportArgs {
    /// File to create
    #[arg(short, long, value_name = "FILE", default_value = "skep-report.txt")]
    output: PathBuf,
}

pub(crate) async fn run(client: &Client, args: ReportArgs) -> anyhow::Result<()> {
    let path = args.output.display();
    let created = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&args.output);
    let mut file = created.with_context(|| format!("cannot create {path}, but --output can name another file"))?;
    let services = tokio::time::timeout(TIMEOUT, client.get::<Vec<Service>>("/services")).await;
    let services = services.ok().and_then(Result::ok).unwrap_or_default();

    // The options before the command's name select the daemon.
    let mut options: Vec<OsString> = std::env::args_os().skip(1).collect();
    options.truncate(options.iter().position(|word| word == "report").unwrap_or(0));
    let program = std::env::current_exe()?;
    let tasks = services.iter().fold(TASKS.to_owned(), |line, service| format!("{line} {}", service.id));
    let mut commands = Vec::new();
    for line in COMMANDS.into_iter().chain((!services.is_empty()).then_some(tasks.as_str())) {
        let mut command = Command::new(&program);
        command.args(&options).args(shlex::split(line).unwrap_or_default());
        commands.push((format!("skep {line}"), command));
    }
    if client.socket().is_some() {
        let mut command = Command::new("journalctl");
        command.args(JOURNAL);
        commands.push((format!("journalctl {}", JOURNAL.join(" ")), command));
    }

    let sections =
        futures::future::join_all(commands.into_iter().map(|(title, command)| section(title, command))).await;
    file.write_all(redact(&sections.join("\n"), secrets(&services)).as_bytes())?;
    print_prose(&format!(
        "Wrote {path}. It leaves out secrets, the settings of services and the errors of tasks, but it names your nodes, addresses, \
         domains and images. Read it before you share it."
    ))
}

async fn section(title: String, mut command: Command) -> String {
    let running = command.env("NO_COLOR", "1").stdin(Stdio::null()).kill_on_drop(true).output();
    let text = match tokio::time::timeout(TIMEOUT, running).await {
        Ok(Ok(output)) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        Ok(Err(error)) => format!("cannot run the command: {error}\n"),
        Err(_) => format!("the command did not end within {TIMEOUT:?}\n"),
    };
    format!("$ {title}\n{text}")
}

/// Returns the values of the services' variables. Those that are part of a service's name or image are no secrets.
fn secrets(services: &[Service]) -> Vec<&str> {
    let specs = || services.iter().map(|service| &service.spec);
    let variables = specs().flat_map(|spec| &spec.task_template.container.env);
    let is_name = |value: &str| {
        specs().any(|spec| spec.name.contains(value) || spec.task_template.container.image.contains(value))
    };
    let values = variables.filter_map(|variable| Some(variable.split_once('=')?.1));
    values.filter(|value| value.len() >= SECRET_LEN_MIN && !is_name(value)).collect()
}

/// Removes the fields from a line of the daemon's log if they may quote a container.
fn without_quotes(line: &str) -> String {
    match line.split_once('=') {
        Some((start, _)) if QUOTING_MODULES.iter().any(|module| start.contains(module)) => {
            format!("{start}={REMOVED}\n")
        }
        Some(_) | None => line.to_owned(),
    }
}

fn redact(text: &str, mut secrets: Vec<&str>) -> String {
    // One secret may contain another.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    let text =
        secrets.iter().fold(String::from_iter(text.split_inclusive('\n').map(without_quotes)), |text, secret| {
            text.replace(secret, REMOVED)
        });

    let mut parts = text.split("://");
    let mut redacted = parts.next().unwrap_or_default().to_owned();
    for rest in parts {
        let authority = rest.split(|c: char| c == '/' || c.is_whitespace()).next().unwrap_or_default();
        redacted += "://";
        redacted += &authority.rfind('@').map_or_else(|| rest.to_owned(), |at| format!("{REMOVED}{}", &rest[at..]));
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_credentials_in_urls_are_removed() {
        let text = "no hunter22, hunter2 at postgres://shop:p@ss@db/shop or https://example.com/a@b";
        let expected = "no [removed], [removed] at postgres://[removed]@db/shop or https://example.com/a@b";
        assert_eq!(redact(text, vec!["hunter2", "hunter22"]), expected);
        assert_eq!(
            redact("WARN skep_worker::runner: failed error=\"bad key\"\n", vec![]),
            "WARN skep_worker::runner: failed error=[removed]\n"
        );
    }
}
