//! Sends an alert or a heartbeat over HTTP.

use std::time::Duration;

use reqwest::header::RETRY_AFTER;
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use skep_manager::alerts::SendError;
use skep_manager_core::problems::alerts::Message;
use skep_model::alert::AlertFormat;
use skep_model::with_causes;

use super::text::Text;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The longest pause between two parts of a message. Discord takes five messages in two seconds, and Slack one per second.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The number of characters that are kept of a server's error.
const REASON_LEN_MAX: usize = 200;

pub(super) async fn send(
    format: AlertFormat,
    url: &Url,
    text: &Text,
    cluster: &str,
    message: &Message,
) -> Result<(), SendError> {
    // Building a client reads hundreds of root certificates.
    let building = tokio::task::spawn_blocking(|| skep_http_client::builder().timeout(TIMEOUT).build());
    let client = building.await.map_err(|error| error.to_string())?.map_err(unreachable)?;
    let post = || client.post(url.clone());
    let requests = match format {
        AlertFormat::Heartbeat => vec![client.get(url.clone())],
        AlertFormat::Json | AlertFormat::Email => vec![post().json(&text.json(cluster, message))],
        AlertFormat::Slack => text.slack().iter().map(|part| post().json(part)).collect(),
        AlertFormat::Discord => text.discord().iter().map(|part| post().json(part)).collect(),
        AlertFormat::Ntfy => {
            let is_good = message.begun.is_empty() && message.events.is_empty();
            let (priority, tags) = if is_good { ("3", "white_check_mark") } else { ("4", "warning") };
            let query = [("title", &*text.title), ("priority", priority), ("tags", tags)];
            text.ntfy().into_iter().map(|part| post().query(&query).body(part)).collect()
        }
    };
    for request in requests {
        let response = send_at_allowed_rate(request).await.map_err(unreachable)?;
        if !response.status().is_success() {
            return Err(refusal(response, url).await);
        }
    }
    Ok(())
}

fn unreachable(error: reqwest::Error) -> SendError {
    with_causes(&error.without_url()).into()
}

/// Sends a request, and repeats it once if the server asks for a short pause.
async fn send_at_allowed_rate(request: RequestBuilder) -> reqwest::Result<Response> {
    let again = request.try_clone();
    let response = request.send().await?;
    let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let pause = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    match pause.zip(again) {
        Some((pause, again)) if response.status() == StatusCode::TOO_MANY_REQUESTS && pause <= PAUSE_MAX => {
            tokio::time::sleep(pause).await;
            again.send().await
        }
        _ => Ok(response),
    }
}

/// Returns the status with the server's own message. Leaves out any part of the URL, which is a credential.
async fn refusal(mut response: Response, url: &Url) -> SendError {
    let status = response.status();
    let start = response.chunk().await.ok().flatten().unwrap_or_default();
    let mut body = String::from_utf8_lossy(&start).replace(char::is_control, " ");
    let rest = [url.path(), url.query().unwrap_or_default(), url.username(), url.password().unwrap_or_default()];
    for word in rest.iter().flat_map(|part| part.split(['/', '&', '='])).filter(|word| word.len() > 3) {
        body = body.replace(word, "…");
    }

    let own_message = match body.trim() {
        page if page.is_empty() || page.starts_with('<') => String::new(),
        text => format!(": {text:.REASON_LEN_MAX$}"),
    };
    let may_pass = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(&status);
    SendError {
        reason: format!("the receiver answers with status {status}{own_message}"),
        is_permanent: status.is_redirection() || status.is_client_error() && !may_pass,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::extract::{Json, Path, State};
    use axum::response::IntoResponse as _;
    use parking_lot::Mutex;
    use skep_model::problem::Problem;

    use super::*;

    /// The contents that a server has accepted. `None` stands for a request that had to wait.
    type Channel = Arc<Mutex<Vec<Option<String>>>>;

    /// Follows <https://discord.com/developers/docs/resources/webhook>, with a pause after two messages.
    async fn discord(
        State(channel): State<Channel>,
        Path(token): Path<String>,
        Json(body): Json<serde_json::Value>,
    ) -> axum::response::Response {
        let mut channel = channel.lock();
        let content = body["content"].as_str().unwrap();
        if token != "valid" {
            return (StatusCode::NOT_FOUND, format!(r#"{{"message": "Unknown Webhook {token}"}}"#)).into_response();
        } else if content.chars().count() > 2000 {
            return StatusCode::BAD_REQUEST.into_response();
        } else if channel.len() % 3 == 2 {
            channel.push(None);
            return (StatusCode::TOO_MANY_REQUESTS, [(RETRY_AFTER, "0.01")]).into_response();
        }
        channel.push(Some(content.to_owned()));
        StatusCode::NO_CONTENT.into_response()
    }

    #[tokio::test]
    async fn discord_gets_all_of_a_long_message_and_its_refusal_is_passed_on() {
        let channel = Channel::default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let site = format!("http://{}", listener.local_addr().unwrap());
        let router = axum::Router::new().route("/{token}", axum::routing::post(discord)).with_state(channel.clone());
        tokio::spawn(axum::serve(listener, router).into_future());
        let begun = (0..8).map(|number| Problem::new(format!("{} end{number}", "ä".repeat(300)))).collect();
        let message = Message { begun, ..Message::default() };
        let text = Text::new("shop", &message);
        let send_with = async |token| {
            send(AlertFormat::Discord, &format!("{site}/{token}").parse().unwrap(), &text, "shop", &message).await
        };

        send_with("valid").await.unwrap();
        let received = String::from_iter(channel.lock().iter().flatten().cloned());
        assert!((0..8).all(|number| received.contains(&format!("end{number}"))), "{received}");

        let error = send_with("deleted").await.unwrap_err();
        assert!(error.is_permanent && error.reason.contains("Unknown Webhook") && !error.reason.contains("deleted"));
    }
}
