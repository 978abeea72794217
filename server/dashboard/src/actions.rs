//! The changes that a visitor can make, and the data that pages fetch on demand.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, Query, RawQuery};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Form};
use serde::Deserialize;
use skep_api_types::application::{Changes, RollbackRequest, RolloutOptions, ServiceAction, ServiceChange};
use skep_api_types::service::Service;
use skep_model::risk::{Risk, RiskState};
use skep_model::{ServiceMode, escape};

use crate::api::{Failure, html, read};
use crate::visitor::Visitor;

type Answer = Result<Response, Failure>;

#[derive(Template)]
#[template(ext = "html", source = r#"<p class="notice good">{{ self.0 }}</p>"#)]
struct Done(String);

#[derive(Template)]
#[template(path = "differences.html")]
struct Differences {
    services: Vec<ServiceChange>,
}

#[derive(Deserialize)]
pub(crate) struct Releases {
    #[serde(default)]
    from: u64,
    to: u64,
}

pub(crate) async fn differences(
    Extension(visitor): Extension<Visitor>,
    Path(name): Path<String>,
    Query(it): Query<Releases>,
) -> Answer {
    let path = format!("/skep/v1/applications/{}/diff?from={}&to={}", escape(&name), it.from, it.to);
    let mut services = read::<Changes>(visitor.get(&path).await?).await?.services;
    services.retain(|service| service.action != ServiceAction::Keep);
    html(&Differences { services })
}

pub(crate) async fn metrics(Extension(visitor): Extension<Visitor>, RawQuery(query): RawQuery) -> Answer {
    visitor.get(&format!("/skep/v1/metrics?{}", query.unwrap_or_default())).await
}

pub(crate) async fn events(Extension(visitor): Extension<Visitor>, RawQuery(query): RawQuery) -> Answer {
    visitor.get(&format!("/skep/v1/history?{}", query.unwrap_or_default())).await
}

#[derive(Deserialize)]
pub(crate) struct Rollback {
    to: u64,
    #[serde(default)]
    code_only: bool,
    /// The risks that the visitor accepts, one on each line.
    #[serde(default)]
    accept: String,
}

/// The question about the risks of a rollback.
#[derive(Template)]
#[template(path = "risks.html")]
struct Risks {
    name: String,
    to: u64,
    code_only: bool,
    risks: Vec<Risk>,
    /// The value for [`Rollback::accept`]. `None` if a risk cannot be accepted.
    accept: Option<String>,
}

pub(crate) async fn roll_back(
    Extension(visitor): Extension<Visitor>,
    Path(name): Path<String>,
    Form(Rollback { to, code_only, accept }): Form<Rollback>,
) -> Answer {
    let accept = accept.lines().map(str::parse).collect::<Result<_, String>>();
    let accept = accept.map_err(|error| Failure::new(StatusCode::BAD_REQUEST, error))?;
    let request = RollbackRequest { to: Some(to), code_only, options: RolloutOptions { accept, ..Default::default() } };
    let response = visitor.post(&format!("/skep/v1/applications/{}/rollback", escape(&name)), &request).await?;
    let Changes { release, warnings, notes, risks, .. } = read(response).await?;

    if risks.iter().any(Risk::prevents_release) {
        let is_possible = risks.iter().all(|risk| risk.state != RiskState::Refused);
        let accept = is_possible.then(|| Vec::from_iter(risks.iter().map(|risk| risk.id().to_string())).join("\n"));
        return html(&Risks { name, to, code_only, risks, accept });
    }
    let result =
        format!("Release {release} returns {name} to {}release {to}.", if code_only { "the code of " } else { "" });
    html(&Done([vec![result], warnings, notes].concat().join(" ")))
}

#[derive(Deserialize)]
pub(crate) struct Scale {
    replicas: u64,
}

pub(crate) async fn scale(
    Extension(visitor): Extension<Visitor>,
    Path(name): Path<String>,
    Form(form): Form<Scale>,
) -> Answer {
    let mut service: Service = read(visitor.get(&format!("/services/{}", escape(&name))).await?).await?;
    let ServiceMode::Replicated { replicas } = &mut service.spec.mode else {
        return Err(Failure::new(StatusCode::BAD_REQUEST, "only a replicated service can be scaled"));
    };
    *replicas = form.replicas;
    update(&visitor, &service).await?;
    html(&Done(format!("{name} is scaled to {}.", form.replicas)))
}

pub(crate) async fn restart(Extension(visitor): Extension<Visitor>, Path(name): Path<String>) -> Answer {
    let mut service: Service = read(visitor.get(&format!("/services/{}", escape(&name))).await?).await?;
    if service.stopped {
        visitor.post(&format!("/skep/v1/services/{}/start", service.id), &()).await?;
    } else {
        Arc::make_mut(&mut service.spec.task_template).force_update += 1;
        update(&visitor, &service).await?;
    }
    html(&Done(format!("{name} gets new tasks.")))
}

async fn update(visitor: &Visitor, service: &Service) -> Answer {
    let path = format!("/services/{}/update?version={}&keepImage=1", service.id, service.version.index);
    visitor.post(&path, &service.spec).await
}
