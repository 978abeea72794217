//! The page of the audit log.

use askama::Template;
use axum::Extension;
use axum::response::Response;
use skep_api_types::team::{AuditEntry, AuditLog};

use super::Frame;
use super::parts::{BAD, Badge, GOOD, Time};
use crate::api::read;
use crate::visitor::Visitor;

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditPage {
    log: AuditLog,
}

impl AuditPage {
    fn result(entry: &AuditEntry) -> Badge {
        Badge(if entry.result() == "done" { GOOD } else { BAD }, entry.result())
    }
}

pub(crate) async fn show(Extension(visitor): Extension<Visitor>) -> Response {
    let page =
        async { Ok(AuditPage { log: read(visitor.get("/skep/v1/audit-log?count=300").await?).await? }.to_string()) };
    Frame::fixed(&visitor, "Audit log", "/audit-log", page.await)
}
