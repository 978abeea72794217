//! The page of the audit log.

use askama::Template;
use axum::Extension;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Redirect, Response};
use serde::Deserialize;
use skep_api_types::team::{AuditEntry, AuditLog};
use skep_model::escape;

use super::Frame;
use super::parts::{BAD, Badge, GOOD};
use super::past::{PeriodForm, View};
use crate::api::read;
use crate::visitor::Visitor;

const PATH: &str = "/audit-log";
const ENTRIES_PER_PAGE: usize = 300;

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditPage<'a> {
    period: PeriodForm<'a>,
    log: AuditLog,
    /// The address of the page with the entries before these.
    earlier: Option<String>,
}

impl AuditPage<'_> {
    fn result(entry: &AuditEntry) -> Badge {
        Badge(if entry.result() == "done" { GOOD } else { BAD }, entry.result())
    }
}

#[derive(Deserialize)]
pub(crate) struct Paging {
    /// The exact time of the first entry on the later page.
    before: Option<String>,
}

pub(crate) async fn show(
    Extension(visitor): Extension<Visitor>,
    Query(view): Query<View>,
    Query(paging): Query<Paging>,
) -> Response {
    if let Some(view) = view.corrected() {
        return Redirect::to(&view.address(PATH)).into_response();
    }
    let until = escape(&paging.before.unwrap_or_else(|| view.until.to_string()));
    let path = format!("/skep/v1/audit-log?count={ENTRIES_PER_PAGE}&since={}&until={until}", view.since);
    let page = async {
        let log: AuditLog = read(visitor.get(&path).await?).await?;
        let first = log.entries.first().filter(|_| log.has_earlier);
        let earlier = first.map(|entry| format!("{}&before={}", view.address(PATH), escape(&entry.time.to_string())));
        Ok(AuditPage { period: PeriodForm { view: &view, path: PATH }, log, earlier }.to_string())
    };
    Frame::fixed(&visitor, "Audit log", PATH, page.await)
}
