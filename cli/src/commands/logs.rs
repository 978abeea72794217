//! Options and output of the commands that show logs.

use std::io::Write as _;

use http_body_util::BodyExt as _;
use hyper::Method;

use crate::client::{Client, escape};
use crate::commands::values::duration;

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
    /// Show logs since timestamp: RFC 3339, Unix time, or relative such as 42m
    #[arg(long, default_value = "", hide_default_value = true)]
    since: String,
    /// Show logs before a timestamp: RFC 3339, Unix time, or relative such as 42m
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

/// Prints log output as it arrives. `prefix` splits a log line into the prefix to print and the
/// remaining text, or returns `None` to print the line unchanged.
pub(crate) async fn print_frames(
    client: &Client,
    path: &str,
    prefix: impl Fn(&str) -> Option<(String, String)>,
) -> anyhow::Result<()> {
    for_each_frame(client, path, |text, is_error| {
        let text = prefix(&text).map_or(text, |(front, rest)| format!("{front}{rest}"));
        if is_error {
            std::io::stderr().write_all(text.as_bytes())
        } else {
            std::io::stdout().write_all(text.as_bytes()).and_then(|()| std::io::stdout().flush())
        }
    })
    .await
}

/// Calls `handle` with each chunk of log output and a flag that is true for standard error. Returns
/// when the log ends or `handle` fails.
pub(crate) async fn for_each_frame(
    client: &Client,
    path: &str,
    mut handle: impl FnMut(String, bool) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    let response = client.send(Method::GET, path).await?;
    let raw = response.headers().get("content-type").is_some_and(|kind| kind == "application/vnd.docker.raw-stream");
    let mut body = response.into_body();
    let mut buffer: Vec<u8> = Vec::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { continue };
        buffer.extend_from_slice(&data);
        while let Some(piece) = if raw { first_line(&buffer) } else { first_frame(&buffer) } {
            let text = String::from_utf8_lossy(&buffer[piece.clone()]).into_owned();
            if handle(text, !raw && buffer[0] == 2).is_err() {
                return Ok(());
            }
            buffer.drain(..piece.end);
        }
    }
    Ok(())
}

/// Converts a duration such as `10m` to the timestamp "now minus duration". Returns other values
/// unchanged.
pub(crate) fn to_timestamp(text: &str) -> String {
    let Ok(ago) = duration(text) else { return text.to_owned() };
    let then = jiff::Timestamp::now().as_nanosecond() - i128::from(ago);
    format!("{}.{:09}", then / 1_000_000_000, then % 1_000_000_000)
}

/// Returns the payload range of the first frame of a multiplexed log stream, if it is complete.
fn first_frame(buffer: &[u8]) -> Option<std::ops::Range<usize>> {
    let (header, rest) = buffer.split_first_chunk::<8>()?;
    let [.., a, b, c, d] = *header;
    let len = usize::try_from(u32::from_be_bytes([a, b, c, d])).ok()?;
    (rest.len() >= len).then_some(8..8 + len)
}

/// Returns the range of the first complete line.
fn first_line(buffer: &[u8]) -> Option<std::ops::Range<usize>> {
    Some(0..buffer.iter().position(|&byte| byte == b'\n')? + 1)
}
