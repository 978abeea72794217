//! Sends the merged log of a service as server-sent events, each with a list of lines in JSON.

use std::convert::Infallible;

use axum::Extension;
use axum::extract::{Path, Query};
use axum::response::sse::{Event, KeepAlive, Sse};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use skep_api_types::commands::TaskLogLine;
use skep_model::escape;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::api::Failure;
use crate::visitor::Visitor;

/// The number of past lines that are shown, and the number that are searched.
const SHOWN_LINES: usize = 300;
const SEARCHED_LINES: usize = 50_000;
const BATCH_LEN_MAX: usize = 500;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct LogQuery {
    /// Text that each line must contain, in upper or lower case.
    search: String,
    /// The ID of a task. Empty for all tasks.
    task: String,
}

pub(crate) async fn follow(
    Extension(visitor): Extension<Visitor>,
    Path(name): Path<String>,
    Query(query): Query<LogQuery>,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, Failure> {
    let search = query.search.to_lowercase();
    let name = escape(&name);
    let task = escape(&query.task);
    let tail = if search.is_empty() { SHOWN_LINES } else { SEARCHED_LINES };
    let response = visitor
        .get(&format!("/skep/v1/logs?services={name}&task={task}&tail={tail}&stdout=1&stderr=1&follow=1"))
        .await?;
    let bytes = StreamReader::new(response.into_body().into_data_stream().map_err(std::io::Error::other));
    let select = move |json: &str| {
        let line = serde_json::from_str::<TaskLogLine>(json).ok()?;
        (line.is_warning || line.text.to_lowercase().contains(&search)).then_some(line)
    };
    let lines = FramedRead::new(bytes, LinesCodec::new());
    let lines = lines.filter_map(move |json| std::future::ready(json.ok().and_then(|json| select(&json))));
    let events =
        lines.ready_chunks(BATCH_LEN_MAX).map(|lines| Ok(Event::default().json_data(lines).unwrap_or_default()));
    // The first event makes proxies pass the headers on.
    let events = futures::stream::iter([Ok(Event::default().data("[]"))]).chain(events);
    Ok(Sse::new(events.take_until(visitor.departure())).keep_alive(KeepAlive::default()))
}
