//! The first page: problems, applications and nodes.

use std::collections::BTreeMap;

use askama::Template;
use skep_model::NodeState;

use super::application::release_state;
use super::nodes::NodeTable;
use super::parts::{Badge, Problems, Prose, ServiceTable, Time};
use crate::snapshot::Snapshot;

#[derive(Template)]
#[template(path = "overview.html")]
pub(super) struct Overview<'a> {
    problems: Problems,
    summary: String,
    /// Names the volumes without a backup.
    backup_note: Option<String>,
    groups: Vec<Group<'a>>,
    nodes: NodeTable,
}

/// The services of one application, or those of none.
struct Group<'a> {
    application: Option<&'a str>,
    /// The number, the state and the time of the current release.
    release: Option<(u64, Badge, Time)>,
    services: ServiceTable,
}

impl<'a> Overview<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> Self {
        let tables = &snapshot.tables;
        let mut by_application: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for service in tables.services.iter().filter(|service| !service.removed && service.one_off.is_none()) {
            let application = tables.application_name(service.owner);
            by_application.entry((application.is_none(), application)).or_default().push(service);
        }
        let services: usize = by_application.values().map(Vec::len).sum();
        let group = |((_, application), services): ((_, Option<&'a str>), Vec<_>)| {
            let stored = application.and_then(|name| tables.applications.by_name(name));
            let release = stored.and_then(|it| skep_manager_core::applications::release(tables, it, it.current));
            let release = release.map(|it| (it.number, release_state(&it.state), Time(Some(it.meta.created_at))));
            Group { application, release, services: ServiceTable::new(snapshot, services) }
        };
        let ready = tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready).count();
        let plural = |count: usize| if count == 1 { "" } else { "s" };
        let nodes = tables.nodes.len();
        Self {
            problems: Problems::new(snapshot.problems.iter().cloned()),
            summary: format!("{services} service{} on {ready} of {nodes} node{}", plural(services), plural(nodes)),
            backup_note: skep_manager_core::managed_volumes::backup_note(tables).map(|note| note + "."),
            groups: by_application.into_iter().map(group).collect(),
            nodes: NodeTable::new(snapshot),
        }
    }
}
