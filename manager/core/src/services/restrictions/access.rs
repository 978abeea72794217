//! The terms in which routes and ports are compared.

use std::fmt;

use skep_model::route::{AddressRange, Route};

/// What a rollback does with the routes and ports that were removed since the earlier version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removals {
    /// They stay removed. The team may rely on that once a release has succeeded.
    Keep,
    /// They return, apart from the public port of a database. A deployment with the wrong file must not leave a site offline.
    Undo,
}

/// An effect of a rollback on who has access. It prints as a sentence. Routes are given by their address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessNote {
    LoginKept(String),
    AddressesKept(String),
    RouteStaysRemoved(String),
    PortStaysRestricted { service: String, port: u16 },
    PortStaysClosed { service: String, port: u16 },
    RouteRestored(String),
    PortRestored { service: String, port: u16 },
    SecretRestored { service: String, secret: String },
}

impl AccessNote {
    /// Returns whether the result differs from the earlier version in this point.
    #[must_use]
    pub const fn is_restriction(&self) -> bool {
        !matches!(self, Self::RouteRestored(_) | Self::PortRestored { .. } | Self::SecretRestored { .. })
    }
}

impl fmt::Display for AccessNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LoginKept(route) => write!(f, "The route {route} keeps its current login."),
            Self::AddressesKept(route) => write!(f, "The route {route} keeps its current list of allowed addresses."),
            Self::RouteStaysRemoved(route) => write!(f, "The route {route} stays removed."),
            Self::PortStaysRestricted { service, port } => {
                write!(f, "Port {port} of service {service} keeps its current restriction.")
            }
            Self::PortStaysClosed { service, port } => write!(f, "Port {port} of service {service} stays closed."),
            Self::RouteRestored(route) => write!(f, "The route {route} is served again."),
            Self::PortRestored { service, port } => write!(f, "Port {port} of service {service} is open again."),
            Self::SecretRestored { service, secret } => {
                write!(f, "Service {service} has the earlier value of secret {secret} again.")
            }
        }
    }
}

/// Returns whether the list `present` allows each address that `earlier` allows. An empty list allows all.
pub(super) fn covers(present: &[AddressRange], earlier: &[AddressRange]) -> bool {
    let is_covered = |old: &AddressRange| present.iter().any(|range| range.covers(old));
    present.is_empty() || (!earlier.is_empty() && earlier.iter().all(is_covered))
}

/// Returns whether a route has a login or a list of allowed addresses.
pub(super) fn is_protected(route: &Route) -> bool {
    route.basic_auth.is_some() || route.forward_auth.is_some() || !route.allow.is_empty()
}
