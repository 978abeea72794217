//! `skep alert …`

use std::io::{BufRead as _, Read as _};

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use serde::Serialize;
use skep_api_types::monitoring::{Receiver, ReceiverRequest};
use skep_model::SecretBytes;
use skep_model::alert::AlertFormat;
use skep_model::units::describe_duration;

use crate::client::{Client, escape};
use crate::commands::values::nanos;
use crate::output::{CollectedErrors, OutputArg, escape_controls, natural_key, print_line, print_prose};

const ALERTS_PATH: &str = "/skep/v1/alerts";
const URL_LEN_MAX: u64 = 8192;

#[derive(clap::Subcommand)]
pub(crate) enum AlertCommand {
    /// Send a message to a webhook or by e-mail when a problem begins, and when it ends
    Add(AddArgs),
    /// List the receivers of alerts
    Ls {
        #[command(flatten)]
        format: OutputArg,
    },
    /// Remove receivers of alerts
    Rm {
        /// Names of the receivers
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Send a test message
    Test {
        /// Names of the receivers [default: all]
        names: Vec<String>,
    },
}

#[derive(clap::Args)]
pub(crate) struct AddArgs {
    /// Name of the receiver [default: its type]
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Format of the messages [default: chosen by the URL, or else json]
    #[arg(long = "type", value_name = "TYPE", value_parser = PossibleValuesParser::new(["json", "slack", "discord", "ntfy"]).try_map(parse_format))]
    format: Option<AlertFormat>,
    /// Recipient of e-mails (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    to: Vec<String>,
    /// Sender of e-mails [default: the first recipient]
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    from: String,
    /// How long a problem must last before it is reported [default: 1m]
    #[arg(long, value_name = "TIME")]
    delay: Option<String>,
    /// Send no alerts, but request the URL at this interval, so that its owner notices a dead cluster
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "1m", conflicts_with_all = ["format", "delay", "to"])]
    heartbeat: Option<String>,
    /// URL of a webhook, smtp://USER:PASSWORD@HOST or smtps://…; or - to read it from standard input
    url: String,
}

fn parse_format(name: String) -> Result<AlertFormat, serde_json::Error> {
    serde_json::from_value(name.into())
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReceiverRow {
    name: String,
    #[serde(rename = "Type")]
    format: AlertFormat,
    target: String,
    delay: String,
    open: usize,
    error: String,
}

pub(crate) async fn run(client: &Client, command: AlertCommand) -> anyhow::Result<()> {
    let mut errors = CollectedErrors::default();
    match command {
        AlertCommand::Add(args) => add(client, args).await?,
        AlertCommand::Ls { format } => list(client, format).await?,
        AlertCommand::Rm { names } => {
            for name in names {
                let removed = client.delete(&format!("{ALERTS_PATH}/{}", escape(&name))).await;
                errors.record(removed.and_then(|()| print_line(&name)));
            }
        }
        AlertCommand::Test { mut names } => {
            if names.is_empty() {
                names = client.get::<Vec<Receiver>>(ALERTS_PATH).await?.into_iter().map(|it| it.name).collect();
            }
            anyhow::ensure!(!names.is_empty(), "there is no receiver of alerts: add one with 'skep alert add URL'");
            for name in names {
                let sent = client.post(&format!("{ALERTS_PATH}/{}/test", escape(&name))).await;
                errors.record(sent.and_then(|()| print_line(&format!("Sent a test message to {name}."))));
            }
        }
    }
    errors.finish()
}

async fn add(client: &Client, args: AddArgs) -> anyhow::Result<()> {
    let AddArgs { name, format, to, from, delay, heartbeat, mut url } = args;
    if url == "-" {
        url.clear();
        let len = std::io::stdin().lock().take(URL_LEN_MAX + 1).read_line(&mut url)?;
        anyhow::ensure!(len as u64 <= URL_LEN_MAX, "the URL is too long: it can have at most {URL_LEN_MAX} bytes");
    }
    let format = heartbeat.as_ref().map(|_| AlertFormat::Heartbeat).or(format);
    let url = SecretBytes::new(url.trim().into());
    let delay = nanos(heartbeat.or(delay).as_ref())?;
    let added: Receiver =
        client.post_json(ALERTS_PATH, &ReceiverRequest { name, format, url, from, to, delay }).await?;
    let name = &added.name;
    let target = &added.target;
    let delay = describe_duration(added.delay.duration());
    let effect = match added.format {
        AlertFormat::Heartbeat => format!("{target} gets a request every {delay}"),
        _ => format!("{target} is told of each problem that lasts {delay}"),
    };
    print_prose(&format!("Added {name}: {effect}. Try it with 'skep alert test {name}'."))
}

async fn list(client: &Client, format: OutputArg) -> anyhow::Result<()> {
    let row = |Receiver { name, format, target, delay, open, error }| ReceiverRow {
        name,
        format,
        target,
        delay: describe_duration(delay.duration()),
        open,
        error: escape_controls(&error),
    };
    let mut receivers: Vec<Receiver> = client.get(ALERTS_PATH).await?;
    receivers.sort_by_cached_key(|receiver| natural_key(&receiver.name));
    let columns = [
        ("Name", "NAME"),
        ("Type", "TYPE"),
        ("Target", "TARGET"),
        ("Delay", "DELAY"),
        ("Open", "OPEN ALERTS"),
        ("Error", "ERROR"),
    ];
    format.print_list(&columns, receivers, row)
}
