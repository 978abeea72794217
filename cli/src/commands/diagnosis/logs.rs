//! `skep logs`, and the options and output of all commands that show logs.

use std::io::{IsTerminal as _, Write as _};

use hyper::Method;
use skep_api_types::commands::TaskLogLine;
use skep_api_types::container::Container;

use crate::client::{Client, escape};
use crate::commands::selection::ApplicationArg;
use crate::commands::values::duration;
use crate::names::{Names, Target, full_name};
use crate::output::log_text::only_colours;
use crate::output::{OutputArg, print_note};
use crate::pipes::write_body;
use crate::progress::for_each_object;
use crate::streams::for_each_frame;

/// The ANSI codes of the colours of services. Red is left out, because it looks like an error.
const COLOURS: [u8; 10] = [36, 33, 32, 35, 34, 96, 93, 92, 95, 94];

#[derive(clap::Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    options: LogOptions,
    #[command(flatten)]
    filter: LineFilter,
    /// Also show this many lines of the same task before and after each match
    #[arg(short = 'C', long, value_name = "LINES")]
    context: Option<usize>,
    /// Only show the lines of this release
    #[arg(long, value_name = "NUMBER")]
    release: Option<u64>,
    #[command(flatten)]
    application: ApplicationArg,
    #[command(flatten)]
    format: OutputArg,
    /// Name or ID of a container, or names of services or replicas such as web.2 [default: all
    /// services of the application]
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

/// The options that make the nodes filter a log.
#[derive(Default, PartialEq, clap::Args)]
pub(crate) struct LineFilter {
    /// Only show the lines that match this regular expression. With (?i) in front, case is ignored
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Only show the JSON lines for which a condition is true, such as level=error or 'status>=500' (repeatable)
    #[arg(long = "where", value_name = "CONDITION")]
    conditions: Vec<String>,
}

impl LineFilter {
    pub(crate) fn query(&self) -> String {
        format!(
            "grep={}&where={}",
            escape(self.grep.as_deref().unwrap_or_default()),
            escape(&self.conditions.join("\n"))
        )
    }
}

/// Options of `skep logs` and `skep service logs`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LogOptions {
    /// Follow log output
    #[arg(short, long)]
    follow: bool,
    /// Show timestamps
    #[arg(short, long)]
    timestamps: bool,
    /// Number of lines to show from the end of the logs
    #[arg(short = 'n', long, default_value = "all")]
    tail: String,
    /// Show logs since a time: relative such as 42m or 2d, local such as '2026-05-01 23:00', RFC 3339, or Unix time
    #[arg(long, default_value = "", hide_default_value = true)]
    since: String,
    /// Show logs before a time, in the same formats
    #[arg(long, default_value = "", hide_default_value = true)]
    until: String,
    /// Show extra details provided to logs
    #[arg(long)]
    pub(crate) details: bool,
}

impl LogOptions {
    pub(crate) fn query(&self) -> String {
        format!(
            "stdout=1&stderr=1&follow={}&timestamps={}&tail={}&since={}&until={}",
            self.follow,
            self.timestamps,
            escape(&self.tail),
            escape(&to_timestamp(&self.since)),
            escape(&to_timestamp(&self.until))
        )
    }
}

/// Prints the logs of a container, or the merged logs of services.
pub(crate) async fn logs(client: &Client, args: LogsArgs) -> anyhow::Result<()> {
    let mut names = args.application.resolver(client)?;
    names.guesses = true;
    let query = format!("details={}&{}", args.options.details, args.options.query());
    let is_search = args.filter != LineFilter::default() || args.context.is_some() || args.release.is_some();
    let mut services = Vec::new();
    for name in &args.names {
        match names.resolve(name).await {
            Ok(Target::Service(service)) => services.push(full_name(&service)),
            Ok(Target::Container(name)) if client.find::<Container>(&container_path(&name)).await?.is_some() => {
                anyhow::ensure!(
                    args.names.len() == 1,
                    "{name} is not a service: the logs of containers are not merged"
                );
                anyhow::ensure!(!is_search, "{name} is a container, and only the logs of services can be searched");
                anyhow::ensure!(
                    args.format.is_for_people(),
                    "{name} is a container, and --format is only for services"
                );
                return container_logs(client, &name, &query).await;
            }
            // The logs of a service outlive it.
            unknown => {
                let path = format!("{}&tail=0", logs_path(&names, std::slice::from_ref(name)));
                if client.send(Method::GET, &path).await.is_err() {
                    unknown?;
                    return container_logs(client, name, &query).await;
                }
                services.push(name.clone());
            }
        }
    }
    anyhow::ensure!(
        !services.is_empty() || names.application.is_some(),
        "there is no Compose file here: name a container or a service, or an application with --project-name"
    );
    let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
    let path = format!(
        "{}&{query}&{}&context={}&release={}",
        logs_path(&names, &services),
        args.filter.query(),
        args.context.unwrap_or_default(),
        number(args.release)
    );
    let response = client.send(Method::GET, &path).await?;
    let has_colours = console::colors_enabled();
    let mut format = LineFormat { has_colours, has_times: args.options.timestamps, ..LineFormat::default() };
    let printed = for_each_object(response, |line: TaskLogLine| {
        if line.is_warning {
            print_note(crate::output::escape_controls(line.text.trim_end()));
            return Ok(());
        }
        if !args.format.is_for_people() {
            return args.format.print(&line);
        }
        Ok(std::io::stdout().write_all(only_colours(&format.apply(&line)).as_bytes())?)
    });
    let is_closed_pipe = |error: &std::io::Error| error.kind() == std::io::ErrorKind::BrokenPipe;
    printed.await.or_else(|error| if error.downcast_ref().is_some_and(is_closed_pipe) { Ok(()) } else { Err(error) })
}

fn logs_path(names: &Names<'_>, services: &[String]) -> String {
    format!("/skep/v1/logs?{}&services={}", names.scope(), escape(&services.join(",")))
}

fn container_path(name: &str) -> String {
    format!("/containers/{}/json", escape(name))
}

async fn container_logs(client: &Client, name: &str, query: &str) -> anyhow::Result<()> {
    let container: Container = client.get(&container_path(name)).await?;
    let path = format!("/containers/{}/logs?{query}", escape(name));
    if container.config.tty && !std::io::stdout().is_terminal() {
        // The output of a terminal is a raw stream without frames.
        return write_body(client.send(Method::GET, &path).await?, &mut std::io::stdout()).await;
    }
    print_frames(client, &path, |_| None).await
}

/// Formats the lines of merged logs: `shop_web.1@node2 | text`. The context of a match has `-` instead, as in grep.
#[derive(Default)]
struct LineFormat {
    has_colours: bool,
    has_times: bool,
    /// The services in the order of their first lines, which determines their colours.
    services: Vec<String>,
    /// The length of the longest prefix so far.
    width: usize,
}

impl LineFormat {
    fn apply(&mut self, line: &TaskLogLine) -> String {
        let replica = line.replica.map(|number| format!(".{number}")).unwrap_or_default();
        let source = format!("{}{replica}@{}", line.service, line.node);
        let is_first = self.width == 0;
        self.width = self.width.max(source.len());
        let mut prefix = format!("{source:0$} {1}", self.width, if line.is_context { '-' } else { '|' });
        if self.has_colours {
            let index = self.services.iter().position(|known| *known == line.service).unwrap_or_else(|| {
                self.services.push(line.service.clone());
                self.services.len() - 1
            });
            prefix = format!("\x1b[{}m{prefix}\x1b[0m", COLOURS[index % COLOURS.len()]);
        }
        let time = if self.has_times { format!("{} ", line.time) } else { String::new() };
        let details = if line.details.is_empty() { String::new() } else { format!("{} ", line.details) };
        let omission = if line.follows_omission && !is_first { "--\n" } else { "" };
        format!("{omission}{prefix} {time}{details}{}\n", line.text.trim_suffix('\n'))
    }
}

/// Prints log output as it arrives. `prefix` splits a log line into the prefix to print and the
/// remaining text, or returns `None` to print the line unchanged.
pub(crate) async fn print_frames(
    client: &Client,
    path: &str,
    prefix: impl Fn(&str) -> Option<(String, String)>,
) -> anyhow::Result<()> {
    for_each_frame(client, path, |text, is_error| {
        let text = prefix(&text).map_or(text, |(front, rest)| format!("{front}{rest}"));
        // A file gets the exact output, as with Docker.
        let is_terminal = if is_error { std::io::stderr().is_terminal() } else { std::io::stdout().is_terminal() };
        let text = if is_terminal { only_colours(&text) } else { text };
        if is_error {
            std::io::stderr().write_all(text.as_bytes())
        } else {
            std::io::stdout().write_all(text.as_bytes()).and_then(|()| std::io::stdout().flush())
        }
    })
    .await
}

/// Converts a duration such as `10m` or `2d12h` to the timestamp "now minus duration", and a local time to RFC 3339.
/// Returns other values unchanged.
pub(crate) fn to_timestamp(text: &str) -> String {
    if let Some(time) = parse_local_time(text) {
        return time.to_string();
    }
    let in_hours =
        text.split_once('d').and_then(|(days, rest)| Some(format!("{}h{rest}", days.parse::<f64>().ok()? * 24.0)));
    let Ok(ago) = duration(in_hours.as_deref().unwrap_or(text)) else { return text.to_owned() };
    let then = jiff::Timestamp::now().as_nanosecond() - i128::from(ago);
    let then = then.max(1);
    format!("{}.{:09}", then / 1_000_000_000, then % 1_000_000_000)
}

/// Parses `2026-05-01`, `2026-05-01 23:00`, or `23:00` for its last occurrence. A time zone may follow as commands
/// print it: UTC, or the local one.
fn parse_local_time(text: &str) -> Option<jiff::Timestamp> {
    let mut zone = jiff::tz::TimeZone::system();
    let text = match text.rsplit_once(' ') {
        Some((time, "UTC")) => {
            zone = jiff::tz::TimeZone::UTC;
            time
        }
        Some((time, name)) if !name.contains(':') => {
            return parse_local_time(time)
                .filter(|time| time.to_zoned_datetime(zone).strftime("%Z").to_string() == name);
        }
        _ if text.parse::<jiff::Timestamp>().is_ok() || !text.contains(['-', ':']) => return None,
        _ => text,
    };
    let now = jiff::Timestamp::now();
    let local = match text.parse::<jiff::civil::DateTime>() {
        Ok(local) => local,
        Err(_) => {
            let today = now.to_zoned_datetime(zone.clone()).datetime();
            let time: jiff::civil::Time = format!("{text:0>5}").parse().ok()?;
            if time <= today.time() { today.date() } else { today.date().yesterday().ok()? }.to_datetime(time)
        }
    };
    Some(local.to_zoned_datetime(zone).ok()?.timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_times_can_be_pasted() {
        let time = skep_model::Timestamp::from_nanos(1_800_000_000_000_000_000);
        for text in [crate::output::format_time(time), "2027-01-15 08:00 UTC".to_owned()] {
            assert_eq!(skep_model::Timestamp::parse(&to_timestamp(&text)), Some(time), "{text}");
        }
        for text in ["9:30", "2d12h", "2027-01-15", "1800000000", "2027-01-15T09:00:00+01:00"] {
            assert!(skep_model::Timestamp::parse(&to_timestamp(text)).is_some(), "{text}");
        }
        assert_eq!(to_timestamp("2027-01-15 08:00 XYZ"), "2027-01-15 08:00 XYZ");
    }

    #[test]
    fn each_service_keeps_its_colour() {
        let mut format = LineFormat { has_colours: true, ..LineFormat::default() };
        for (service, replica, text, want) in [
            ("web", Some(1), "a\n", "\x1b[36mweb.1@n1 |\x1b[0m a\n"),
            ("db", None, "b", "\x1b[33mdb@n1    |\x1b[0m b\n"),
            ("web", Some(2), "\n", "\x1b[36mweb.2@n1 |\x1b[0m \n"),
        ] {
            let (service, node, text) = (service.into(), "n1".into(), text.into());
            assert_eq!(format.apply(&TaskLogLine { service, replica, node, text, ..TaskLogLine::default() }), want);
        }
    }
}
