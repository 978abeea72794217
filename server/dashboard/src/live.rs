//! Sends a page again whenever it changes.

use std::sync::Arc;

use axum::Extension;
use axum::extract::Query;
use axum::extract::ws::WebSocketUpgrade;
use axum::response::Response;
use serde::Deserialize;

use crate::api::Failure;
use crate::push::push;
use crate::site_map::Page;
use crate::snapshot::INTERVAL_MIN;
use crate::visitor::Visitor;
use crate::{Shared, State};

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
    async fn next(&mut self) -> Result<String, Failure> {
        loop {
            let snapshot = self.shared.snapshot().await?;
            let html = snapshot
                .render(&self.page, self.visitor.may_change(&snapshot.tables, self.page.owner(&snapshot.tables)))?;
            if std::mem::replace(&mut self.sent, html.clone()) != html {
                return Ok(html.to_string());
            }
            tokio::time::sleep(INTERVAL_MIN).await;
        }
    }
}

pub(crate) async fn follow(
    state: State,
    Extension(visitor): Extension<Visitor>,
    Query(query): Query<LiveQuery>,
    upgrade: WebSocketUpgrade,
) -> Response {
    let page = Page::at(&query.page);
    let follower = Follower { shared: state.0, visitor: visitor.clone(), page, sent: Arc::default() };
    let pages =
        futures::stream::unfold(follower, |mut follower| async { Some((follower.next().await.ok()?, follower)) });
    push(upgrade, &visitor, pages)
}
