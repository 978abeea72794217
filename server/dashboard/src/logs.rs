//! Sends the merged log of a service as messages, each with a list of lines in JSON.

use axum::Extension;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{Path, Query};
use axum::response::Response;
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use skep_api_types::commands::TaskLogLine;
use skep_model::escape;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::api::Failure;
use crate::push::push;
use crate::visitor::Visitor;

/// The number of past lines that are shown.
const SHOWN_LINES: usize = 300;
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
    upgrade: WebSocketUpgrade,
) -> Result<Response, Failure> {
    let grep = if query.search.is_empty() { String::new() } else { format!("(?i){}", regex::escape(&query.search)) };
    let [name, task, grep] = [name, query.task, grep].map(|text| escape(&text));
    let response = visitor
        .get(&format!("/skep/v1/logs?services={name}&task={task}&grep={grep}&tail={SHOWN_LINES}&follow=1"))
        .await?;
    let bytes = StreamReader::new(response.into_body().into_data_stream().map_err(std::io::Error::other));
    let select = |json: &str| serde_json::from_str::<TaskLogLine>(json).ok();
    let lines = FramedRead::new(bytes, LinesCodec::new());
    let lines = lines.filter_map(move |json| std::future::ready(json.ok().and_then(|json| select(&json))));
    let batches = lines.ready_chunks(BATCH_LEN_MAX).map(|lines| serde_json::to_string(&lines).unwrap_or_default());
    Ok(push(upgrade, &visitor, batches))
}
