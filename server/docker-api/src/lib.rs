//! The handlers of the Docker Engine API, and the translation of its objects, which `skep-api` also uses.

#![warn(clippy::disallowed_methods)]

pub mod build;
mod containers;
mod disk;
mod events;
mod exec;
#[cfg(test)]
mod fuzz;
mod hijack;
pub mod image_scope;
pub mod images;
mod logs;
pub mod networks;
pub mod nodes;
pub mod payloads;
pub mod services;
pub mod setting_labels;
pub mod swarm;
pub mod system;
pub mod task_logs;
mod tasks;
pub mod volumes;

use std::sync::Arc;

use axum::Router;
use axum::routing::{delete, get, head, post};
use skep_http::{DaemonState, unknown};

/// Returns all routes of the Engine API.
pub fn router() -> Router<Arc<DaemonState>> {
    system_router().merge(swarm_router()).merge(containers_router()).merge(images_router()).merge(networks_router())
}

fn system_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/_ping", get(system::ping))
        .route("/_ping", head(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/system/df", get(disk::usage))
        .route("/auth", post(images::auth))
        .route("/events", get(events::events))
        .route("/plugins", get(system::plugins))
}

fn swarm_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/swarm", get(swarm::inspect))
        .route("/swarm/init", post(swarm::init))
        .route("/swarm/join", post(swarm::join))
        .route("/swarm/leave", post(swarm::leave))
        .route("/swarm/update", post(swarm::update))
        .route("/swarm/unlockkey", get(swarm::unlock_key))
        .route("/swarm/unlock", post(swarm::unlock))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect).delete(nodes::remove))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{id}", get(services::inspect).delete(services::remove))
        .route("/services/{id}/update", post(services::update))
        .route("/services/{id}/logs", get(services::logs))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::inspect))
        .route("/tasks/{id}/logs", get(tasks::logs))
        .route("/secrets", get(payloads::list_secrets))
        .route("/secrets/create", post(payloads::create_secret))
        .route("/secrets/{id}", get(payloads::inspect_secret).delete(payloads::remove_secret))
        .route("/secrets/{id}/update", post(payloads::update_secret))
        .route("/configs", get(payloads::list_configs))
        .route("/configs/create", post(payloads::create_config))
        .route("/configs/{id}", get(payloads::inspect_config).delete(payloads::remove_config))
        .route("/configs/{id}/update", post(payloads::update_config))
}

fn containers_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/containers/json", get(containers::list))
        .route("/containers/create", post(containers::create::create))
        .route("/containers/prune", post(containers::change::prune))
        .route("/containers/{id}", delete(containers::change::remove))
        .route("/containers/{id}/json", get(containers::inspect))
        .route("/containers/{id}/logs", get(containers::logs))
        .route("/containers/{id}/start", post(containers::change::start))
        .route("/containers/{id}/stop", post(containers::change::stop))
        .route("/containers/{id}/restart", post(containers::change::restart))
        .route("/containers/{id}/kill", post(containers::change::kill))
        .route("/containers/{id}/pause", post(containers::change::pause))
        .route("/containers/{id}/unpause", post(containers::change::unpause))
        .route("/containers/{id}/rename", post(containers::change::rename))
        .route("/containers/{id}/update", post(containers::change::update))
        .route("/containers/{id}/wait", post(containers::attach::wait))
        .route("/containers/{id}/attach", post(containers::attach::attach))
        .route("/containers/{owner}/{alias}", delete(containers::change::remove_link).fallback(unknown))
        .route("/containers/{id}/attach/ws", get(containers::websocket::attach))
        .route("/containers/{id}/resize", post(containers::attach::resize))
        .route("/containers/{id}/top", get(containers::stats::top))
        .route("/containers/{id}/stats", get(containers::stats::stats))
        .route("/containers/{id}/exec", post(exec::create))
        .route("/containers/{id}/changes", get(containers::files::changes))
        .route("/containers/{id}/export", get(containers::files::export))
        .route(
            "/containers/{id}/archive",
            get(containers::files::get).head(containers::files::stat).put(containers::files::put),
        )
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/json", get(exec::inspect))
        .route("/exec/{id}/resize", post(exec::resize))
        .route("/volumes", get(volumes::list))
        .route("/volumes/create", post(volumes::create))
        .route("/volumes/prune", post(volumes::prune))
        .route("/volumes/{name}", get(volumes::inspect).put(volumes::update).delete(volumes::remove))
}

fn images_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/images/json", get(images::list))
        .route("/images/create", post(images::create))
        .route("/images/load", post(images::load))
        .route("/images/get", get(images::save_several))
        .route("/images/prune", post(images::prune))
        .route("/images/{*rest}", get(images::get).post(images::post).delete(images::remove))
        .route("/build", post(build::build))
        .route("/build/prune", post(build::prune))
        .route("/grpc", post(build::buildkit::grpc))
        .route("/session", post(build::buildkit::session))
        .route("/commit", post(containers::files::commit))
        .route("/distribution/{*rest}", get(images::distribution))
}

fn networks_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/networks", get(networks::list))
        .route("/networks/", get(networks::list))
        .route("/networks/create", post(networks::create::create))
        .route("/networks/prune", post(networks::prune))
        .route("/networks/{id}", get(networks::inspect).delete(networks::remove))
        .route("/networks/{id}/connect", post(networks::endpoints::connect))
        .route("/networks/{id}/disconnect", post(networks::endpoints::disconnect))
}
