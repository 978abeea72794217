//! Sends a page again whenever it changes, as server-sent events.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::Query;
use axum::response::sse::{Event, Sse};
use futures::{Stream, StreamExt as _};
use serde::Deserialize;

use crate::api::Failure;
use crate::site_map::Page;
use crate::snapshot::INTERVAL_MIN;
use crate::visitor::Visitor;
use crate::{Shared, State};

/// The interval of the event `alive`. Without it, the page says that it is stale.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
pub(crate) struct LiveQuery {
    /// The path of the page.
    page: String,
}

struct Follower {
    shared: Arc<Shared>,
    visitor: Visitor,
    page: Page,
    sent: Arc<str>,
}

impl Follower {
    async fn next(&mut self) -> Result<Event, Failure> {
        let start = Instant::now();
        while start.elapsed() < HEARTBEAT_INTERVAL {
            let snapshot = self.shared.snapshot().await?;
            let html = snapshot
                .render(&self.page, self.visitor.may_change(&snapshot.tables, self.page.owner(&snapshot.tables)))?;
            if std::mem::replace(&mut self.sent, html.clone()) != html {
                return Ok(Event::default().data(html.replace('\r', "")));
            }
            tokio::time::sleep(INTERVAL_MIN).await;
        }
        Ok(Event::default().event("alive"))
    }
}

pub(crate) async fn follow(
    state: State,
    Extension(visitor): Extension<Visitor>,
    Query(query): Query<LiveQuery>,
) -> Sse<impl Stream<Item = Result<Event, !>>> {
    let departure = visitor.departure();
    let follower = Follower { shared: state.0, visitor, page: Page::at(&query.page), sent: Arc::default() };
    let events = futures::stream::unfold(follower, |mut it| async { Some((Ok(it.next().await.ok()?), it)) });
    Sse::new(events.take_until(departure))
}
