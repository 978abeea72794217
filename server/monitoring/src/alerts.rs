//! Sends alerts to webhooks and mail servers.

mod mail;
mod text;
mod webhook;

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use reqwest::Url;
use skep_api_types::monitoring::ReceiverRequest;
use skep_loops::Loop;
use skep_manager::Manager;
use skep_manager::alerts::{self, AlertSender, SendError, SendResult};
use skep_manager_core::problems::alerts::Message;
use skep_model::SecretBytes;
use skep_model::alert::{AlertFormat, ReceiverSpec};
use skep_model::units::Nanos;

/// The time for all parts of a message, and for all of its recipients.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const DELAY_DEFAULT: Nanos = Nanos::from_secs(60);

/// Checks a request and fills in its defaults, except for the name.
pub fn receiver_spec(request: ReceiverRequest) -> Result<ReceiverSpec, String> {
    let ReceiverRequest { name, format, url: secret, mut from, to, delay } = request;
    let url = parse_url(&secret)?;
    let host = url.host_str().unwrap_or_default();
    let is_mail = url.scheme().starts_with("smtp");
    let format = format.unwrap_or_else(|| match host {
        _ if is_mail => AlertFormat::Email,
        "hooks.slack.com" => AlertFormat::Slack,
        "discord.com" | "discordapp.com" => AlertFormat::Discord,
        _ if host.starts_with("ntfy.") => AlertFormat::Ntfy,
        _ => AlertFormat::Json,
    });
    if is_mail != (format == AlertFormat::Email) || is_mail == to.is_empty() || !is_mail && !from.is_empty() {
        return Err("e-mail needs both an smtp:// or smtps:// URL and --to, and webhooks take neither".to_owned());
    }
    if let Some(first) = to.first() {
        from = if from.is_empty() { first.clone() } else { from };
        to.iter().chain([&from]).try_for_each(|address| mail::mailbox(address).map(drop))?;
        mail::server(url, &from)?;
    }
    Ok(ReceiverSpec { name, format, url: secret, from, to, delay: delay.unwrap_or(DELAY_DEFAULT) })
}

/// Returns the recipients of e-mails, or the host of a webhook. The rest of its URL is a credential.
#[must_use]
pub fn describe_target(spec: &ReceiverSpec) -> String {
    let host = || parse_url(&spec.url).ok()?.host_str().map(str::to_owned);
    if spec.to.is_empty() { host().unwrap_or_default() } else { spec.to.join(", ") }
}

fn parse_url(secret: &SecretBytes) -> Result<Url, String> {
    let url = Url::parse(String::from_utf8_lossy(secret.expose()).trim()).ok();
    let is_valid = |url: &Url| url.has_host() && matches!(url.scheme(), "http" | "https" | "smtp" | "smtps");
    url.filter(is_valid).ok_or_else(|| "invalid URL: must start with https://, http://, smtps:// or smtp://".to_owned())
}

/// Sends the messages of one manager.
#[derive(Debug)]
pub struct Sender(pub Manager);

impl AlertSender for Sender {
    fn send<'a>(&'a self, receiver: &'a ReceiverSpec, message: &'a Message) -> BoxFuture<'a, SendResult> {
        let tables = self.0.stale_view();
        let name =
            tables.cluster().map(|cluster| cluster.spec.name.clone()).filter(|name| !matches!(&**name, "" | "default"));
        let cluster = name.or_else(|| Some(tables.nodes.get(self.0.node())?.display_name())).unwrap_or_default();
        async move { in_time(send(receiver, &cluster, message)).await }.boxed()
    }

    fn log_in<'a>(&'a self, receiver: &'a ReceiverSpec) -> BoxFuture<'a, Result<(), SendError>> {
        in_time(async move {
            if receiver.format != AlertFormat::Email {
                return Ok(());
            }
            let server = mail::server(parse_url(&receiver.url)?, &receiver.from)?;
            tokio::task::spawn_blocking(move || mail::log_in(&server)).await.map_err(|error| error.to_string())?
        })
        .boxed()
    }
}

/// Limits the time of an exchange with a receiver, and the length of its error.
async fn in_time<T>(exchange: impl Future<Output = Result<T, SendError>>) -> Result<T, SendError> {
    let result = tokio::time::timeout(SEND_TIMEOUT, exchange).await;
    let result = result.unwrap_or_else(|_| Err("the receiver does not answer".to_owned().into()));
    result.map_err(|error| SendError { reason: format!("{:.300}", error.reason), ..error })
}

pub async fn send(receiver: &ReceiverSpec, cluster: &str, message: &Message) -> SendResult {
    let url = parse_url(&receiver.url)?;
    let text = text::Text::new(cluster, message);
    if receiver.format == AlertFormat::Email {
        let receiver = receiver.clone();
        let sending = tokio::task::spawn_blocking(move || mail::send(&receiver, url, text, mail::RETRY_DELAYS));
        return sending.await.map_err(|error| error.to_string())?;
    }
    webhook::send(receiver.format, &url, &text, cluster, message).await.map(|()| Vec::new())
}

/// Sends the alerts of a manager. Never returns.
pub async fn run(manager: Manager, own: &mut alerts::OwnAlerts, rounds: Loop) {
    alerts::watch(&manager, &Sender(manager.clone()), own, rounds).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_follows_from_the_url_and_mistakes_are_refused() {
        for (url, to, expected) in [
            ("https://hooks.slack.com/services/secret", "", Some(AlertFormat::Slack)),
            ("https://discord.com/api/webhooks/secret", "", Some(AlertFormat::Discord)),
            ("https://ntfy.sh/secret", "", Some(AlertFormat::Ntfy)),
            ("http://user:secret@example.com/", "", Some(AlertFormat::Json)),
            ("smtp://user:secret@example.com?tls=off", "ops@example.com", Some(AlertFormat::Email)),
            ("smtp://example.com?tls=off", "", None),
            ("smtp://example.com?tls=maybe", "ops@example.com", None),
            ("smtp://example.com?tls=off", "ops", None),
            ("https://example.com", "ops@example.com", None),
            ("example.com/secret", "", None),
        ] {
            let (url, to) = (SecretBytes::new(url.into()), to.split_whitespace().map(str::to_owned).collect());
            let spec = receiver_spec(ReceiverRequest { url, to, ..ReceiverRequest::default() });
            assert_eq!(spec.as_ref().ok().map(|spec| spec.format), expected, "{spec:?}");
            assert!(!spec.map_or_else(|error| error, |spec| describe_target(&spec)).contains("secret"));
        }
    }
}
