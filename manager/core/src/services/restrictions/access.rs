//! The inputs and the results of the comparison between an earlier version and the present one.

use std::fmt;

use skep_model::route::AddressRange;
use skep_model::{ServiceMode, ServiceSpec};
use skep_tables::Tables;

/// How much of the present access rules a rollback keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// The present logins and address lists stay, and so does the removal of routes and ports.
    KeepClosed,
    /// The present logins and address lists stay. Removed routes and ports return, but not the public port of a database.
    Reopen,
    /// Like `Reopen`, for an update that never succeeded. Such an update may come from the wrong Compose file, so its logins
    /// and address lists only stay if they add no user and no address.
    UndoFailure,
}

/// The current services, whose restrictions a rollback keeps.
#[derive(Debug)]
pub struct Present<'a> {
    pub tables: &'a Tables,
    pub services: Vec<&'a ServiceSpec>,
    /// The services of the successful releases since the earlier version, newest first. They have the last restrictions of
    /// the routes and ports that no longer exist.
    pub history: Vec<Vec<&'a ServiceSpec>>,
    pub policy: Policy,
}

impl<'a> Present<'a> {
    #[must_use]
    pub const fn new(tables: &'a Tables, services: Vec<&'a ServiceSpec>, policy: Policy) -> Self {
        Self { tables, services, history: Vec::new(), policy }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.policy != Policy::UndoFailure
    }

    pub(super) fn service(&self, name: &str) -> Option<&'a ServiceSpec> {
        self.services.iter().copied().find(|spec| spec.name == name)
    }

    /// Returns the addresses that both lists allow. Without common addresses, returns `new` if its update has
    /// succeeded, and otherwise `old`.
    pub(super) fn common_addresses(&self, old: &[AddressRange], new: &[AddressRange]) -> Vec<AddressRange> {
        if covers(new, old) {
            return old.to_vec();
        }
        let mut common = Vec::from_iter(new.iter().copied().filter(|&range| covers(old, &[range])));
        common.extend(old.iter().filter(|&&range| covers(new, &[range]) && !new.contains(&range)));
        if !common.is_empty() {
            return common;
        }
        if self.has_succeeded() { new.to_vec() } else { old.to_vec() }
    }
}

#[must_use]
pub const fn is_scaled_to_zero(spec: &ServiceSpec) -> bool {
    matches!(spec.mode, ServiceMode::Replicated { replicas: 0 })
}

/// Returns whether the list `all` allows each address that `some` allows. An empty list allows every address.
pub(super) fn covers(all: &[AddressRange], some: &[AddressRange]) -> bool {
    let is_covered = |inner: &AddressRange| all.iter().any(|range| range.covers(inner));
    all.is_empty() || (!some.is_empty() && some.iter().all(is_covered))
}

/// A way in which clients reach a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryPoint {
    /// Has the address of the route.
    Route(String),
    Port {
        service: String,
        port: u16,
    },
    /// Has the name of a service on the host's network.
    HostService(String),
    /// Has the name of a service that was scaled to 0 replicas.
    ScaledService(String),
}

impl fmt::Display for EntryPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route(address) => write!(f, "route {address}"),
            Self::Port { service, port } => write!(f, "port {port} of service {service}"),
            Self::HostService(name) => write!(f, "service {name} on the host's network"),
            Self::ScaledService(name) => write!(f, "service {name} (scaled to 0)"),
        }
    }
}

/// An effect of a rollback on who has access. It prints as a sentence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessNote {
    /// Has the address of the route.
    LoginKept(String),
    AddressesKept(EntryPoint),
    StaysClosed(EntryPoint),
    DatabaseStaysClosed(EntryPoint),
    /// The rollback removes an address that has worked.
    Lost(EntryPoint),
    Reopened(EntryPoint),
    /// Has the address of a reopened route without a login or a list of addresses.
    ReopenedToAll(String),
    /// Has the address of the route.
    LoginRestored(String),
    AddressesRestored(EntryPoint),
    /// The rollback locks out clients that the later version has admitted.
    ProtectionRestored(EntryPoint),
    /// Has the address of the route.
    HttpsRemoved(String),
    /// Has the name of a service that runs now, and has no replicas in the earlier version.
    ScaledToZero(String),
    /// The failed release has added this service to check the logins of a route, and the service does not work.
    LoginServiceRemoved {
        route: String,
        service: String,
    },
    HostNetworkRestored {
        service: String,
    },
    SecretRestored {
        service: String,
        secret: String,
    },
}

impl AccessNote {
    /// Returns whether the result is stricter than the earlier version in this point.
    #[must_use]
    pub const fn is_restriction(&self) -> bool {
        matches!(
            self,
            Self::LoginKept(_) | Self::AddressesKept(_) | Self::StaysClosed(_) | Self::DatabaseStaysClosed(_)
        )
    }

    /// Returns the note for a rollback that restores the earlier access instead.
    #[must_use]
    pub fn without_restriction(&self) -> Self {
        match self.clone() {
            Self::LoginKept(route) => Self::LoginRestored(route),
            Self::AddressesKept(entry) => Self::AddressesRestored(entry),
            Self::StaysClosed(entry) | Self::DatabaseStaysClosed(entry) => Self::Reopened(entry),
            other => other,
        }
    }
}

impl fmt::Display for AccessNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LoginKept(route) => write!(f, "The route {route} keeps its newer login."),
            Self::AddressesKept(entry) => write!(f, "The {entry} keeps its newer restriction of addresses."),
            Self::StaysClosed(EntryPoint::ScaledService(name)) => write!(f, "Service {name} stays at 0 replicas."),
            Self::Reopened(EntryPoint::ScaledService(name)) => {
                write!(f, "Service {name} had 0 replicas, and runs again.")
            }
            Self::StaysClosed(entry) | Self::DatabaseStaysClosed(entry) => write!(f, "The {entry} stays closed."),
            Self::Lost(entry) => write!(f, "The {entry} is no longer served."),
            Self::Reopened(entry @ EntryPoint::Route(_)) => write!(f, "The {entry} is served again."),
            Self::ReopenedToAll(route) => write!(f, "The route {route} is served again, to everybody."),
            Self::Reopened(entry) => write!(f, "The {entry} is open again."),
            Self::LoginRestored(route) => write!(f, "The route {route} has the login of the restored version again."),
            Self::LoginServiceRemoved { route, service } => {
                write!(f, "The route {route} no longer has the login of service {service}.")
            }
            Self::AddressesRestored(entry) => write!(f, "The {entry} is open to its earlier addresses again."),
            Self::ProtectionRestored(entry) => {
                write!(f, "The {entry} has its earlier login or address restriction again.")
            }
            Self::HttpsRemoved(route) => write!(f, "The route {route} is served without HTTPS again."),
            Self::ScaledToZero(service) => write!(f, "Service {service} has 0 replicas again, so it does not run."),
            Self::HostNetworkRestored { service } => {
                write!(f, "Service {service} uses the host's network again, where all of its ports are open.")
            }
            Self::SecretRestored { service, secret } => {
                write!(f, "Service {service} has the earlier value of secret {secret} again.")
            }
        }
    }
}
