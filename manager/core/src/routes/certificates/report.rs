//! Describes the certificate of a route to users.

use std::time::Duration;

use skep_model::Timestamp;
use skep_model::route::{Route, RouteSecret, is_private_name};
use skep_pki::server_certificate::{self, Validity};
use skep_tables::Tables;

use super::schedule::{blocked_until, in_words};
use crate::routes;

/// A user's own certificate is a problem for this long before its end, or for the last third of its
/// lifetime if that is shorter.
const EXPIRY_WARNING: Duration = Duration::from_secs(21 * 24 * 3600);

/// Whether a route can be served over HTTPS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateState {
    /// The route only uses plain HTTP.
    NotNeeded,
    /// There is no usable certificate yet, and no attempt has failed.
    Pending,
    Valid,
    /// There is no usable certificate, and the last attempt has failed.
    Failed,
}

/// The origin of a route's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateSource {
    Acme,
    ClusterCa,
    Secret,
}

/// The state of a route's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateStatus {
    pub state: CertificateState,
    pub source: CertificateSource,
    pub not_after: Option<Timestamp>,
    /// Why the last attempt failed and when the next is due, or that an own certificate ends soon. May
    /// be set while the certificate is valid.
    pub problem: String,
}

/// Returns the state of the certificate with which `route` is served.
#[must_use]
pub fn status(tables: &Tables, route: &Route, now: Timestamp) -> CertificateStatus {
    let source = if is_private_name(&route.host) { CertificateSource::ClusterCa } else { CertificateSource::Acme };
    let without = |state| CertificateStatus { state, source, not_after: None, problem: String::new() };
    if route.http_only {
        return without(CertificateState::NotNeeded);
    }
    let neighbours = routes::all(tables).map(|(_, other)| other).filter(|other| other.host == route.host);
    if let Some(secret) = std::iter::once(route).chain(neighbours).find_map(|route| route.certificate.as_ref()) {
        return status_of_secret(tables, secret, now);
    }
    let Some(certificate) = tables.certificates.by_name(&route.host) else { return without(CertificateState::Pending) };
    let not_after = certificate.issued.as_ref().map(|issued| issued.not_after);
    let is_valid = not_after.is_some_and(|end| now < end);
    let Some(failure) = &certificate.failure else {
        let state = if is_valid { CertificateState::Valid } else { CertificateState::Pending };
        return CertificateStatus { not_after, ..without(state) };
    };
    let next = match blocked_until(certificate, now) {
        Some(time) => format!("next attempt in {}", in_words(time.since(now))),
        None => "trying again now".to_owned(),
    };
    let (state, problem) = match is_valid {
        true => (CertificateState::Valid, format!("cannot renew the certificate: {} ({next})", failure.reason)),
        false => (CertificateState::Failed, format!("{} ({next})", failure.reason)),
    };
    CertificateStatus { state, source, not_after, problem }
}

fn status_of_secret(tables: &Tables, secret: &RouteSecret, now: Timestamp) -> CertificateStatus {
    let stored = secret.id.and_then(|id| tables.secrets.get(id));
    let validity = stored.and_then(|stored| server_certificate::validity(stored.spec.data.expose()).ok());
    let name = &secret.name;
    let (state, problem) = match validity {
        None => (CertificateState::Failed, format!("secret {name} contains no certificate")),
        Some(Validity { not_after, .. }) if not_after <= now => {
            (CertificateState::Failed, format!("the certificate in secret {name} has expired: replace it"))
        }
        Some(Validity { not_before, .. }) if now < not_before => {
            (CertificateState::Failed, format!("the certificate in secret {name} is not valid yet"))
        }
        Some(Validity { not_before, not_after })
            if not_after.since(now) < EXPIRY_WARNING.min(not_after.since(not_before) / 3) =>
        {
            let remaining = in_words(not_after.since(now));
            (CertificateState::Valid, format!("the certificate in secret {name} expires in {remaining}: replace it"))
        }
        Some(_) => (CertificateState::Valid, String::new()),
    };
    let not_after = validity.map(|validity| validity.not_after);
    CertificateStatus { state, source: CertificateSource::Secret, not_after, problem }
}

/// Returns the root certificate of the cluster's CA for private names, once a route has such a name.
#[must_use]
pub fn root_pem(tables: &Tables) -> Option<String> {
    Some(tables.route_settings.iter().next()?.private_ca.as_ref()?.certificate_pem.clone())
}
