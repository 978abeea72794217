//! Tries the services on the internet that the nodes need.

use std::time::Duration;

use axum::Json;
use futures::future::{OptionFuture, join_all};
use serde::{Deserialize, Serialize};
use skep_api_types::monitoring::Finding;
use skep_http::json::{JsonBody, parse};
use skep_http::query::Query;
use skep_http::{ApiError, State};
use skep_images::credentials::{Credentials, RegistryAccess};
use skep_images::pull_error::PullError;
use skep_manager_core::access::registry_logins;
use skep_manager_core::managed_volumes::target;
use skep_manager_core::routes::{self, dns};
use skep_model::backup::Location;
use skep_model::{Owner, with_causes};

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub(crate) struct ImageQuery {
    /// The image to try, with the cluster's login for its registry.
    image: String,
}

#[derive(Default, Serialize, Deserialize)]
struct Order {
    image: String,
    /// Whether the cluster has a login for the image's registry. Managers find it in their store, and workers do not get it.
    has_login: bool,
    /// The path of the backup target, if it is on this node.
    backup_directory: Option<String>,
}

pub(crate) async fn all(
    state: State,
    Query(ImageQuery { image }): Query<ImageQuery>,
) -> Result<Json<Vec<Finding>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let has_login = registry_logins::for_image(&tables, Owner::Cluster, &image).is_some();
    let nodes = super::sorted_nodes(&tables);
    let asked = nodes.iter().map(|node| {
        let backup_directory = match target(&tables).map(|target| &target.location) {
            Some(Location::Directory { node: id, path }) if *id == node.id => Some(path.clone()),
            Some(Location::Directory { .. } | Location::S3(_)) | None => None,
        };
        let order = Order { image: image.clone(), has_login, backup_directory };
        let state = &state;
        async move { super::ask::<Vec<Finding>>(state, node, "/skep/v1/checks/services/local", &order).await }
    });

    let mut findings = Vec::new();
    for (node, result) in nodes.iter().zip(join_all(Vec::from_iter(asked)).await) {
        let found =
            result.unwrap_or_else(|problem| vec![Finding { subject: "services".into(), problem: Some(problem) }]);
        for Finding { subject, problem } in found {
            findings.push(Finding { subject: format!("{subject} from {}", node.display_name()), problem });
        }
    }
    Ok(Json(findings))
}

pub(crate) async fn local(state: State, body: JsonBody) -> Result<Json<Vec<Finding>>, ApiError> {
    let Order { image, has_login, backup_directory } = parse(&body)?;
    let tables = state.swarm.manager().await.ok().map(|manager| manager.stale_view());
    let login = tables.as_ref().and_then(|tables| registry_logins::for_image(tables, Owner::Cluster, &image));
    let lacks_login = has_login && login.is_none();
    let access = RegistryAccess::unrestricted(login.map_or(Credentials::Anonymous, |login| Credentials::Basic {
        username: login.username,
        password: login.password,
    }));
    let pull = finding(format!("{} of {image}", if lacks_login { "registry" } else { "pull" }), async {
        match state.engine.images().transfer().try_pull(&image, &access).await {
            // The refusal shows that the node reaches the registry.
            Err(PullError::NotFound { .. }) if lacks_login => Ok(()),
            result => result.map_err(|error| with_causes(&error)),
        }
    });

    // Any manager may become the leader, which uses the other services.
    let authority = OptionFuture::from(tables.as_ref().map(|tables| {
        let settings = routes::settings(tables).acme;
        finding("certificate authority".into(), async move {
            let checked = skep_manager::certificates::check_authority(&settings).await;
            checked.map_err(|error| format!("{}: {error}", settings.directory_url()))
        })
    }));
    let provider = OptionFuture::from(tables.as_ref().and_then(|tables| {
        let provider = &routes::dns_connection(tables)?.provider;
        let hosts = Vec::from_iter(dns::used_hosts(tables));
        Some(finding("DNS provider".into(), async move { skep_manager::dns::check(provider, &hosts).await.map(drop) }))
    }));
    let node = state.swarm.node().await?.id();
    let stored = tables.as_ref().and_then(|tables| target(tables)).map(|target| target.location.clone());
    let bucket = stored.filter(|location| matches!(location, Location::S3(_)));
    let backups = OptionFuture::from(backup_directory.map(|path| Location::Directory { node, path }).or(bucket).map(
        |location| {
            finding("backup target".into(), async move {
                let probed = tokio::task::spawn_blocking(move || skep_backup::probe(&location)).await;
                probed.map_err(|error| error.to_string())?.map_err(|error| error.message)
            })
        },
    ));

    let (pull, authority, provider, backups) = tokio::join!(pull, authority, provider, backups);
    Ok(Json([Some(pull), authority, provider, backups].into_iter().flatten().collect()))
}

async fn finding(subject: String, trying: impl Future<Output = Result<(), String>>) -> Finding {
    let result = tokio::time::timeout(TIMEOUT, trying).await;
    Finding { subject, problem: result.unwrap_or_else(|_| Err(format!("no answer within {TIMEOUT:?}"))).err() }
}
