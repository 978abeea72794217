//! The routes and published ports through which clients reach an application.

use std::path::Path;

use skep_encoding::Extensible;

use crate::ServiceSpec;
use crate::port::PortConfig;
use crate::route::Route;

/// The routes and the published ports of some services, each after the name of its service.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct EntryPoints {
    pub routes: Vec<(String, Route)>,
    pub ports: Vec<(String, PortConfig)>,
}

impl EntryPoints {
    /// Returns the entry points in `specs`.
    pub fn of(specs: impl IntoIterator<Item = impl std::borrow::Borrow<ServiceSpec>>) -> Self {
        let mut all = Self::default();
        for spec in specs {
            let spec = spec.borrow();
            all.routes.extend(spec.routes.iter().map(|route| (spec.name.clone(), route.clone())));
            all.ports.extend(spec.ports().map(|port| (spec.name.clone(), port.clone())));
        }
        all
    }

    /// Returns the route that gets the requests for the address of `wanted`, with its service.
    #[must_use]
    pub fn serving(&self, wanted: &Route) -> Option<(&str, &Route)> {
        let has_path = |route: &Route| {
            Path::new(&wanted.path).starts_with(&route.path)
                || (route.plain_prefix && wanted.path.starts_with(&route.path))
        };
        let routes = self.routes.iter().map(|(service, route)| (service.as_str(), route));
        routes
            .filter(|(_, route)| crate::owner::domain_covers(&route.host, &wanted.host) && has_path(route))
            .max_by_key(|(_, route)| (route.host == wanted.host, route.path.len()))
    }

    /// Like [`Self::serving`], but returns `None` if that route is a redirect.
    #[must_use]
    pub fn serving_pages(&self, wanted: &Route) -> Option<(&str, &Route)> {
        self.serving(wanted).filter(|(_, route)| route.redirect.is_empty())
    }

    /// Returns the ports that have the published number of `wanted`, with their services.
    pub fn with_number(&self, wanted: &PortConfig) -> impl Iterator<Item = (&str, &PortConfig)> {
        let ports = self.ports.iter().map(|(service, port)| (service.as_str(), port));
        ports.filter(|(_, port)| port.has_number_of(wanted))
    }
}
