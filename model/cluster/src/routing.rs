//! How clients reach a service: published ports, routes, their certificates and DNS records.

pub(super) mod address_range;
pub mod certificate;
pub mod dns;
pub mod port;
pub mod route;
pub mod target;
