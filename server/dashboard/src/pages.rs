//! The pages. Each has a part that changes with the cluster, and some have tools below it.
//!
//! That part shows nothing that a viewer may not see: no variables, commands, labels or options.

mod application;
pub(crate) mod audit;
mod lists;
mod nodes;
mod overview;
pub(crate) mod parts;
pub(crate) mod past;
mod service;

use std::sync::Arc;

use askama::Template;
use axum::Extension;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use skep_model::user::Role;
use skep_raft_store::Tables;

use crate::State;
use crate::api::{Failure, html};
use crate::site_map::Page;
use crate::snapshot::{Snapshot, lock};
use crate::visitor::Visitor;

/// The paths and the names of the sections in the navigation. The last is only for admins.
const SECTIONS: [(&str, &str); 8] = [
    ("/", "Overview"),
    ("/nodes", "Nodes"),
    ("/volumes", "Volumes"),
    ("/routes", "Routes"),
    ("/jobs", "Jobs"),
    ("/logs", "Logs"),
    ("/history", "History"),
    ("/audit-log", "Audit log"),
];

#[derive(Template)]
#[template(path = "missing.html")]
struct Missing;

impl Page {
    /// Returns the part that changes with the cluster.
    pub(crate) fn render(&self, snapshot: &Snapshot, may_change: bool) -> askama::Result<String> {
        let html = match self {
            Self::Overview => Some(overview::Overview::new(snapshot).render()),
            Self::Application(name) => {
                application::ApplicationPage::new(snapshot, name, may_change).map(|it| it.render())
            }
            Self::Service(name) => service::ServicePage::new(snapshot, name, may_change).map(|it| it.render()),
            Self::Nodes => Some(nodes::NodeList::new(snapshot).render()),
            Self::Node(id) => nodes::NodePage::new(snapshot, id).map(|it| it.render()),
            Self::Volumes => Some(lists::VolumeList::new(snapshot).render()),
            Self::Routes => Some(lists::RouteList::new(snapshot).render()),
            Self::Jobs => Some(lists::JobList::new(snapshot).render()),
            Self::Unknown => None,
        };
        Content { is_stale: snapshot.is_stale, html: html.unwrap_or_else(|| Missing.render())? }.render()
    }

    /// Returns the forms, charts and logs, which stay in place while the cluster changes.
    fn tools(&self, tables: &Tables, may_change: bool) -> Option<String> {
        match self {
            Self::Application(name) => {
                Some(application::Tools::new(tables, tables.applications.by_name(name)?).to_string())
            }
            Self::Service(name) => {
                Some(service::Tools::new(tables, tables.services.by_name(name)?, may_change).to_string())
            }
            Self::Node(id) => {
                let node = tables.nodes.get(id.parse().ok()?)?;
                Some(
                    parts::Charts::new("node", vec![parts::Charted::new(node.id.to_string(), tables, None)])
                        .to_string(),
                )
            }
            Self::Routes => lists::route_charts(tables).map(|charts| charts.to_string()),
            _ => None,
        }
    }

    /// Returns the title, and the path of the section.
    fn place(&self) -> (&str, &'static str) {
        match self {
            Self::Overview | Self::Unknown => ("Overview", "/"),
            Self::Application(name) | Self::Service(name) => (name, "/"),
            Self::Nodes | Self::Node(_) => ("Nodes", "/nodes"),
            Self::Volumes => ("Volumes", "/volumes"),
            Self::Routes => ("Routes", "/routes"),
            Self::Jobs => ("Jobs", "/jobs"),
        }
    }
}

#[derive(Template)]
#[template(path = "content.html")]
struct Content {
    is_stale: bool,
    html: String,
}

/// A whole page, with the navigation.
#[derive(Template)]
#[template(path = "frame.html")]
pub(crate) struct Frame<'a> {
    title: &'a str,
    section: &'a str,
    sections: &'a [(&'a str, &'a str)],
    user: String,
    role: &'a str,
    /// The path of the page, if its content is sent again after each change.
    live: Option<&'a str>,
    content: &'a str,
    tools: String,
}

impl<'a> Frame<'a> {
    fn new(visitor: &Visitor, title: &'a str, section: &'a str, content: &'a str) -> Self {
        let role = visitor.caller.role();
        let sections = &SECTIONS[..SECTIONS.len() - usize::from(role != Role::Admin)];
        Self {
            title,
            section,
            sections,
            user: visitor.caller.name(),
            role: role.as_str(),
            live: None,
            content,
            tools: String::new(),
        }
    }

    /// Returns a page whose content does not follow the cluster.
    pub(crate) fn fixed(visitor: &Visitor, title: &str, section: &str, content: Result<String, Failure>) -> Response {
        let (status, content) =
            content.map_or_else(|failure| (failure.status, failure.to_string()), |html| (StatusCode::OK, html));
        (status, html(&Frame::new(visitor, title, section, &content))).into_response()
    }
}

pub(crate) async fn show(state: State, Extension(visitor): Extension<Visitor>, uri: Uri) -> Result<Response, Failure> {
    let page = Page::at(uri.path());
    let snapshot = state.snapshot().await?;
    let may_change = visitor.may_change(&snapshot.tables, page.owner(&snapshot.tables));
    let (content, (title, section)) = (snapshot.render(&page, may_change)?, page.place());
    let tools = page.tools(&snapshot.tables, may_change).unwrap_or_default();
    let frame = Frame { live: Some(uri.path()), tools, ..Frame::new(&visitor, title, section, &content) };
    Ok((if page == Page::Unknown { StatusCode::NOT_FOUND } else { StatusCode::OK }, html(&frame)?).into_response())
}

impl Snapshot {
    /// Returns the part of a page that changes with the cluster.
    pub(crate) fn render(&self, page: &Page, may_change: bool) -> Result<Arc<str>, Failure> {
        let mut pages = lock(&self.pages);
        let key = (page.clone(), may_change);
        if let Some(html) = pages.get(&key) {
            return Ok(html.clone());
        }
        let html: Arc<str> = page.render(self, may_change).map_err(Failure::internal)?.into();
        pages.insert(key, html.clone());
        Ok(html)
    }
}
