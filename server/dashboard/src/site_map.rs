//! The pages that exist, and their paths.

use skep_raft_store::Tables;
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Page {
    Overview,
    Application(String),
    Service(String),
    Nodes,
    /// The node with this ID.
    Node(String),
    Volumes,
    Routes,
    Jobs,
    Unknown,
}

impl Page {
    pub(crate) fn at(path: &str) -> Self {
        match path.split('/').skip(1).collect::<Vec<_>>()[..] {
            [""] => Self::Overview,
            ["applications", name] => Self::Application(name.to_owned()),
            ["services", name] => Self::Service(name.to_owned()),
            ["nodes"] => Self::Nodes,
            ["nodes", id] => Self::Node(id.to_owned()),
            ["volumes"] => Self::Volumes,
            ["routes"] => Self::Routes,
            ["jobs"] => Self::Jobs,
            _ => Self::Unknown,
        }
    }

    /// Returns the owner whose objects the actions of this page change.
    pub(crate) fn owner(&self, tables: &Tables) -> Option<skep_model::Owner> {
        match self {
            Self::Application(name) => Some(tables.applications.by_name(name)?.owner()),
            Self::Service(name) => Some(tables.services.by_name(name)?.owner),
            _ => None,
        }
    }
}
