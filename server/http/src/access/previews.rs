//! Keeps a deployer that only has previews from seeing other applications. The code of any branch may hold its token.

use serde::Deserialize;
use skep_manager_core::access::is_visible;
use skep_model::{Owner, User};
use skep_raft_store::Tables;

use super::Call;
use super::redaction::Redaction;
use crate::query::Query;
use crate::{ApiError, lookup, names};

#[derive(Default, Deserialize)]
#[serde(default)]
struct SubjectQuery {
    subject: String,
    application: String,
}

/// Checks a call that a viewer may make. Returns the change of its response, if that differs from a viewer's.
pub(super) fn check(tables: &Tables, user: &User, call: &Call) -> Result<Option<Redaction>, ApiError> {
    let subject = call.param();
    let application = |name: &str| tables.applications.by_name(name).map(|found| found.owner());
    let is_original = tables.applications.by_name(subject).is_some_and(|found| user.applications.contains(&found.id));
    let owner = match call.route.trim_start_matches("/skep/v1") {
        "/_ping" | "/version" | "/info" | "/nodes" | "/nodes/{id}" | "/client" | "/connection" | "/routes/ca" => {
            return Ok(None);
        }
        // The usual redactions leave out the objects of others.
        "/services" | "/services/{id}" | "/tasks" | "/tasks/{id}" | "/networks" | "/networks/{id}" => return Ok(None),
        // The handlers only know the services and operations that the caller sees.
        "/logs" | "/operations" => return Ok(None),
        "/previews" => return Ok(Some(Redaction::Previews)),
        "/routes" => return Ok(Some(Redaction::Routes)),
        "/resolve" => return Ok(Some(Redaction::Resolution)),
        "/previews/{name}/settings" if is_original => return Ok(None),
        "/applications/{name}" if is_original => return Ok(Some(Redaction::ValueFiles)),
        "/applications/{name}" | "/applications/{name}/diff" => application(subject),
        "/services/{id}/logs" | "/services/{id}/runs" => Some(lookup::find_service(tables, subject)?.owner),
        "/tasks/{id}/logs" => subject.parse().ok().and_then(|id| tables.tasks.get(id)).map(|task| task.owner),
        "/problems" => {
            let Query(query): Query<SubjectQuery> = Query::from_uri(&call.head.uri)?;
            let name = names::split_replica(&query.subject).0;
            // The name can be that of an application and of a service at once.
            let owners = application(name)
                .into_iter()
                .chain(names::find(tables, &query.application, name).map(|found| found.owner));
            owners.filter(|_| !name.is_empty()).min_by_key(|&owner| is_visible(tables, user, owner))
        }
        _ => None,
    };
    if is_visible(tables, user, owner.unwrap_or(Owner::Cluster)) {
        return Ok(None);
    }
    Err(ApiError::forbidden(format!("{} may only see previews", user.spec.name)))
}
