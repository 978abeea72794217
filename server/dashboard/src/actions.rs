//! The changes that a visitor can make, and the data that pages fetch on demand.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, Query, RawQuery};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Form};
use serde::Deserialize;
use skep_api_types::application::{Changes, RollbackRequest, RolloutOptions, ServiceAction, ServiceChange};
use skep_api_types::service::{Service, UpdateResponse};
use skep_model::risk::{Risk, RiskState};
use skep_model::{ServiceMode, escape};

use crate::api::{Failure, html, read};
use crate::visitor::Visitor;

type Answer = Result<Response, Failure>;

/// The notice that the cluster has accepted a change. The page itself shows how the change ends.
#[derive(Template)]
#[template(
    ext = "html",
    source = r#"<p class="notice {% if warnings.is_empty() %}busy{% else %}warn{% endif %}">{{ text }}
        {%- for warning in warnings %}<br><span class="sentence">{{ warning }}</span>{% endfor %}</p>"#
)]
struct Accepted {
    text: String,
    warnings: Vec<String>,
}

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
    let result = format!(
        "Release {release} is returning {name} to {}release {to}.",
        if code_only { "the code of " } else { "" }
    );
    html(&Accepted { text: [vec![result], notes].concat().join(" "), warnings })
}

#[derive(Deserialize)]
pub(crate) struct Scale {
    replicas: u64,
    /// The number that the page has shown.
    from: Option<u64>,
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
    if form.from.is_some_and(|shown| shown != *replicas) && form.replicas != *replicas {
        let message = format!("{name} was scaled to {replicas} in the meantime, so nothing was changed");
        return Err(Failure::new(StatusCode::CONFLICT, message));
    }
    *replicas = form.replicas;
    let warnings = update(&visitor, &service).await?;
    html(&Accepted { text: format!("{name} should now have {} replicas.", form.replicas), warnings })
}

pub(crate) async fn restart(Extension(visitor): Extension<Visitor>, Path(name): Path<String>) -> Answer {
    let mut service: Service = read(visitor.get(&format!("/services/{}", escape(&name))).await?).await?;
    if service.stopped {
        visitor.post(&format!("/skep/v1/services/{}/start", service.id), &()).await?;
        return html(&Accepted { text: format!("The start of {name} was requested."), warnings: Vec::new() });
    }
    Arc::make_mut(&mut service.spec.task_template).force_update += 1;
    let warnings = update(&visitor, &service).await?;
    html(&Accepted { text: format!("The restart of {name} was requested."), warnings })
}

/// Stores the spec of a service, and returns the warnings.
async fn update(visitor: &Visitor, service: &Service) -> Result<Vec<String>, Failure> {
    let path = format!("/services/{}/update?version={}&keepImage=1", service.id, service.version.index);
    Ok(read::<UpdateResponse>(visitor.post(&path, &service.spec).await?).await?.warnings)
}
