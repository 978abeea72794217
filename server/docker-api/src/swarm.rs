//! Endpoints for the swarm: inspect, init, join, leave, update and unlock.

use std::net::Ipv4Addr;
use std::time::Duration;

use axum::Json;
use serde::Deserialize;
use skep_api_types::swarm::{JoinTokens, Swarm, SwarmSpec, UnlockKey};
use skep_api_types::{Version, swarm as api};
use skep_http::json::{JsonBody, parse};
use skep_http::query::{Query, parse_flag};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_membership::{InitRequest, JoinRequest};
use skep_model::node::TlsInfo;
use skep_model::{Cluster, ClusterSpec, SecretBytes};
use skep_pki::IssuerInfo;

pub(super) use skep_http::query::is_on;

/// Converts the cluster for a client, without its join tokens.
pub(super) fn describe(cluster: &Cluster) -> Swarm {
    let issuer = IssuerInfo::from_pem(&cluster.signing_root().certificate_pem).ok();
    let (cert_issuer_subject, cert_issuer_public_key) =
        issuer.map(|issuer| (issuer.subject, issuer.public_key)).unwrap_or_default();
    Swarm {
        id: cluster.id.to_string(),
        version: Version { index: cluster.meta.version },
        created_at: cluster.meta.created_at,
        updated_at: cluster.meta.updated_at,
        spec: SwarmSpec::from(&cluster.spec),
        tls_info: TlsInfo {
            expires: None,
            key: None,
            trust_root: cluster.root_ca.certificate_pem.clone(),
            cert_issuer_subject,
            cert_issuer_public_key,
        },
        root_rotation_in_progress: cluster.next_root.is_some(),
        data_path_port: cluster.data_path_port,
        default_addr_pool: cluster.default_addr_pool.clone(),
        subnet_size: cluster.subnet_size,
        join_tokens: None,
        lost_volumes: cluster.lost_volumes.clone(),
        cluster_version: cluster.version,
    }
}

pub(super) async fn inspect(state: State) -> Result<Json<Swarm>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let cluster = tables.cluster().ok_or_else(|| ApiError::not_found("the cluster is not initialized yet"))?;
    let tokens = &cluster.join_tokens;
    let join_tokens = Some(JoinTokens { worker: text(&tokens.worker), manager: text(&tokens.manager) });
    Ok(Json(Swarm { join_tokens, ..describe(cluster) }))
}

fn text(secret: &SecretBytes) -> String {
    String::from_utf8_lossy(secret.expose()).into_owned()
}

fn reject_unsupported_settings(spec: &SwarmSpec) -> Result<(), ApiError> {
    if spec.ca_config.external_cas.is_empty() {
        return Ok(());
    }
    Err(ApiError::unsupported(
        "an external CA is not supported: to use your own root certificate, set it with 'swarm ca --rotate --ca-cert --ca-key'",
    ))
}

pub(super) async fn init(state: State, caller: Caller, body: JsonBody) -> Result<Json<String>, ApiError> {
    let mut body: api::InitRequest = parse(&body)?;
    reject_unsupported_settings(&body.spec)?;
    body.spec.encryption_config.auto_lock_managers |= body.auto_lock_managers;
    check_pools(&body.default_addr_pool, body.subnet_size)?;
    // A new swarm first generates its own root certificate, then rotates to the certificate in the
    // request.
    let has_custom_root = !body.spec.ca_config.signing_ca_cert.is_empty();
    let mut spec = body.spec.clone().applied_to(ClusterSpec::default());
    spec.ca.signing_ca_cert.clear();
    let request = InitRequest {
        listen: body.listen_addr,
        advertise: advertised(&state, body.advertise_addr),
        availability: body.availability.parse().map_err(ApiError::bad_request)?,
        spec,
        pools: body.default_addr_pool,
        subnet_size: body.subnet_size,
        data_path_addr: body.data_path_addr,
        data_path_port: body.data_path_port,
    };
    let is_new = !body.force_new_cluster;
    let node_id = if is_new { state.swarm.init(request).await? } else { state.swarm.recover(request).await? };
    if has_custom_root || !is_new {
        let applied = apply_spec(&state, &caller, body.spec).await;
        if applied.is_err() && is_new {
            // Return the original error rather than one from the cleanup.
            let _ = state.swarm.leave(true).await;
        }
        applied?;
    }
    Ok(Json(node_id))
}

/// Applies the settings in the request to an existing swarm. Settings missing from the request stay
/// unchanged.
async fn apply_spec(state: &State, caller: &Caller, requested: SwarmSpec) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let cluster = tables.cluster().ok_or_else(|| ApiError::internal("the cluster has no settings"))?;
    let root_key = requested.ca_config.root_key();
    let spec = requested.completed_by(&SwarmSpec::from(&cluster.spec)).applied_to(cluster.spec.clone());
    if spec == cluster.spec {
        return Ok(());
    }
    let command = Command::UpdateCluster {
        version: cluster.meta.version,
        root_key,
        spec,
        rotate_worker_token: false,
        rotate_manager_token: false,
        rotate_unlock_key: false,
    };
    manager.execute(caller.principal(), command).await?;
    // With a single node, the rotation of the root certificate completes quickly. Wait for it, as
    // the join tokens contain the root's digest.
    let rotated = async {
        let mut applied = manager.store().applied();
        while manager.stale_view().cluster().is_some_and(|cluster| cluster.next_root.is_some()) {
            if applied.changed().await.is_err() {
                return;
            }
        }
    };
    // Ignore a timeout: an unreachable node can delay the CA rotation, and `swarm ca` shows the
    // progress.
    let _ = tokio::time::timeout(CA_ROTATION_TIMEOUT, rotated).await;
    Ok(())
}

/// Maximum time that an init request waits for the cluster to switch to a new root certificate.
/// After this time, the request succeeds and the rotation continues in the background.
const CA_ROTATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the advertise address from the request, or else from the daemon's configuration.
pub fn advertised(state: &State, requested: String) -> String {
    if requested.is_empty() { state.config.advertise_addr.clone() } else { requested }
}

fn check_pools(pools: &[String], size: u8) -> Result<(), ApiError> {
    for pool in pools {
        let parsed = pool.split_once('/').and_then(|(addr, prefix)| {
            Some((addr.parse::<Ipv4Addr>().ok()?, prefix.parse::<u8>().ok().filter(|&prefix| prefix <= 32)?))
        });
        match parsed {
            None => {
                return Err(ApiError::bad_request(format!(
                    "invalid address pool {pool:?}: expected a subnet such as 10.0.0.0/8"
                )));
            }
            Some((_, prefix)) if size != 0 && !(prefix..=29).contains(&size) => {
                return Err(ApiError::bad_request(format!(
                    "invalid subnet size {size} for address pool {pool}: must be from the pool's prefix length to 29"
                )));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

pub(super) async fn join(state: State, body: JsonBody) -> Result<(), ApiError> {
    let body: api::JoinRequest = parse(&body)?;
    let request = JoinRequest {
        listen: body.listen_addr,
        advertise: advertised(&state, body.advertise_addr),
        data_path_addr: body.data_path_addr,
        availability: body.availability,
        token: body.join_token,
        managers: body.remote_addrs,
    };
    Ok(state.swarm.join(request).await?)
}

#[derive(Deserialize)]
pub(super) struct LeaveQuery {
    #[serde(default)]
    force: String,
}

pub(super) async fn leave(state: State, Query(query): Query<LeaveQuery>) -> Result<(), ApiError> {
    Ok(state.swarm.leave(is_on(&query.force)).await?)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct UpdateQuery {
    version: u64,
    #[serde(default)]
    rotate_worker_token: String,
    #[serde(default)]
    rotate_manager_token: String,
    #[serde(default)]
    rotate_manager_unlock_key: String,
}

pub(super) async fn update(
    state: State,
    caller: Caller,
    Query(query): Query<UpdateQuery>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let requested: SwarmSpec = parse(&body)?;
    reject_unsupported_settings(&requested)?;
    let root_key = requested.ca_config.root_key();
    let command = Command::UpdateCluster {
        version: query.version,
        spec: requested.applied_to(ClusterSpec::default()),
        rotate_worker_token: parse_flag("rotateWorkerToken", &query.rotate_worker_token)?,
        rotate_manager_token: parse_flag("rotateManagerToken", &query.rotate_manager_token)?,
        rotate_unlock_key: parse_flag("rotateManagerUnlockKey", &query.rotate_manager_unlock_key)?,
        root_key,
    };
    state.swarm.manager().await?.execute(caller.principal(), command).await?;
    Ok(())
}

pub(super) async fn unlock_key(state: State) -> Result<Json<UnlockKey>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    Ok(Json(UnlockKey { unlock_key: tables.cluster().map(|cluster| text(&cluster.unlock_key)).unwrap_or_default() }))
}

pub(super) async fn unlock(state: State, body: JsonBody) -> Result<(), ApiError> {
    Ok(state.swarm.unlock(&parse::<UnlockKey>(&body)?.unlock_key).await?)
}
