//! `skep history`: lists what has happened, in order of time.

use skep_api_types::monitoring::History;
use skep_model::history::{EventKind, HistoryEvent};

use crate::client::{Client, escape};
use crate::commands::logs::to_timestamp;
use crate::commands::selection::ApplicationArg;
use crate::output::{
    OutputArg, Tone, escape_controls, format_time, hang, print_line, print_note, print_warning, terminal_width,
};

#[derive(clap::Args)]
#[command(mut_arg("project_name", |name| name.help("Name of an application [default: the whole cluster]")))]
pub(crate) struct HistoryArgs {
    /// Show the events since a time, such as 42m, 7d or '2026-05-01 23:00' [default: 24h, or a day before --until]
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show the events before a time
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    until: String,
    #[command(flatten)]
    format: OutputArg,
    #[command(flatten)]
    application: ApplicationArg,
    /// The argument of `docker history`.
    #[arg(hide = true)]
    image: Option<String>,
}

pub(crate) async fn run(client: &Client, args: HistoryArgs) -> anyhow::Result<()> {
    if let Some(name) = &args.image {
        anyhow::bail!("use 'skep history -p {name}' for an application, or 'skep image history {name}' for an image");
    }
    let application = args.application.given()?.unwrap_or_default();
    let until = to_timestamp(&args.until);
    let day_before =
        skep_model::Timestamp::parse(&until).map(|time| (time.as_nanos() / 1_000_000_000 - 86_400).to_string());
    let since = to_timestamp(args.since.as_deref().or(day_before.as_deref()).unwrap_or("24h"));
    let [since, until] = [since, until].map(|time| escape(&time));
    let path = format!("/skep/v1/history?application={}&since={since}&until={until}", escape(&application));
    let History { events, warnings } = client.get(&path).await?;
    if !args.format.is_for_people() {
        args.format.list().print(&[("Time", "TIME"), ("Kind", "KIND"), ("Text", "TEXT")], &events)?;
    } else if events.is_empty() {
        print_note("Nothing has happened in this time. To look further back, use --since 7d.");
    } else {
        events.iter().flat_map(lines).try_for_each(|line| print_line(&line))?;
    }
    warnings.iter().for_each(|warning| print_warning(escape_controls(warning)));
    Ok(())
}

/// Formats an event for a terminal. Its text is wrapped, because its end often has the cause.
fn lines(event: &HistoryEvent) -> Vec<String> {
    let mut text = escape_controls(&event.text);
    if event.kind == EventKind::Crash && !event.node.is_empty() && event.count == 1 {
        text += &format!(" (on {})", escape_controls(&event.node));
    }
    if event.count > 1 {
        text += &format!(" ({} times until {})", event.count, format_time(event.last_time));
    }
    let kind = event.kind.as_str();
    let head = format!("{}  {kind:<8}  ", format_time(event.time));
    let mut lines: Vec<String> = hang(&head, &text, terminal_width().unwrap_or(usize::MAX).max(70)).collect();
    if let Some(first) = lines.first_mut().filter(|_| matches!(event.kind, EventKind::Crash | EventKind::Failure)) {
        *first = first.replacen(kind, &Tone::Bad.paint(kind).to_string(), 1);
    }
    lines
}
