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

use skep_http::access::rules::{ADMIN, ANYONE, Condition, DEPLOYER, READ_ONLY, Redaction, RouteTable, VIEWER};

/// Returns all routes of the Engine API, each with the lowest role that may use it.
pub fn route_table() -> RouteTable {
    system_routes().merge(swarm_routes()).merge(container_routes()).merge(image_routes()).merge(network_routes())
}

#[rustfmt::skip]
fn system_routes() -> RouteTable {
    RouteTable::default()
        .get("/_ping", system::ping, &[ANYONE])
        .head("/_ping", system::ping, &[ANYONE])
        .get("/version", system::version, &[ANYONE])
        .get("/info", system::info, &[ANYONE.redact(Redaction::Info)])
        .get("/system/df", disk::usage, &[ADMIN])
        .post("/auth", images::auth, &[ADMIN])
        .get("/events", events::events, &[READ_ONLY])
        .get("/plugins", system::plugins, &[ADMIN])
}

#[rustfmt::skip]
fn swarm_routes() -> RouteTable {
    RouteTable::default()
        .get("/swarm", swarm::inspect, &[ADMIN])
        .post("/swarm/init", swarm::init, &[ADMIN])
        .post("/swarm/join", swarm::join, &[ADMIN])
        .post("/swarm/leave", swarm::leave, &[ADMIN])
        .post("/swarm/update", swarm::update, &[ADMIN])
        .get("/swarm/unlockkey", swarm::unlock_key, &[ADMIN])
        .post("/swarm/unlock", swarm::unlock, &[ADMIN])
        .get("/nodes", nodes::list, &[ANYONE.redact(Redaction::Nodes)])
        .get("/nodes/{id}", nodes::inspect, &[ANYONE.redact(Redaction::Node)])
        .delete("/nodes/{id}", nodes::remove, &[ADMIN])
        .post("/nodes/{id}/update", nodes::update, &[ADMIN])
        .get("/services", services::list, &[ANYONE.redact(Redaction::Services)])
        .post("/services/create", services::create, &[DEPLOYER.when(Condition::Command)])
        .get("/services/{id}", services::inspect, &[ANYONE.redact(Redaction::Service)])
        .delete("/services/{id}", services::remove, &[DEPLOYER.when(Condition::Command)])
        .post("/services/{id}/update", services::update, &[DEPLOYER.when(Condition::Command)])
        .get("/services/{id}/logs", services::logs, &[VIEWER.when(Condition::PlainLogs)])
        .get("/tasks", tasks::list, &[ANYONE.redact(Redaction::Tasks)])
        .get("/tasks/{id}", tasks::inspect, &[ANYONE.redact(Redaction::Task)])
        .get("/tasks/{id}/logs", tasks::logs, &[VIEWER.when(Condition::PlainLogs)])
        .get("/secrets", payloads::list_secrets, &[DEPLOYER.redact(Redaction::Payloads)])
        .post("/secrets/create", payloads::create_secret, &[DEPLOYER.when(Condition::Command)])
        .get("/secrets/{id}", payloads::inspect_secret, &[DEPLOYER.redact(Redaction::Payload)])
        .delete("/secrets/{id}", payloads::remove_secret, &[DEPLOYER.when(Condition::Command)])
        .post("/secrets/{id}/update", payloads::update_secret, &[ADMIN])
        .get("/configs", payloads::list_configs, &[DEPLOYER.redact(Redaction::Payloads)])
        .post("/configs/create", payloads::create_config, &[DEPLOYER.when(Condition::Command)])
        .get("/configs/{id}", payloads::inspect_config, &[DEPLOYER.redact(Redaction::Payload)])
        .delete("/configs/{id}", payloads::remove_config, &[DEPLOYER.when(Condition::Command)])
        .post("/configs/{id}/update", payloads::update_config, &[ADMIN])
}

#[rustfmt::skip]
fn container_routes() -> RouteTable {
    RouteTable::default()
        .get("/containers/json", containers::list, &[
            READ_ONLY.when(Condition::PlainContainers).redact(Redaction::Containers),
        ])
        .post("/containers/create", containers::create::create, &[ADMIN])
        .post("/containers/prune", containers::change::prune, &[ADMIN])
        .delete("/containers/{id}", containers::change::remove, &[ADMIN])
        .get("/containers/{id}/json", containers::inspect, &[
            READ_ONLY.when(Condition::PlainContainers).redact(Redaction::Container),
            DEPLOYER.when(Condition::OwnTask),
        ])
        .get("/containers/{id}/logs", containers::logs, &[ADMIN])
        .post("/containers/{id}/start", containers::change::start, &[ADMIN])
        .post("/containers/{id}/stop", containers::change::stop, &[ADMIN])
        .post("/containers/{id}/restart", containers::change::restart, &[ADMIN])
        .post("/containers/{id}/kill", containers::change::kill, &[DEPLOYER.when(Condition::OwnTask)])
        .post("/containers/{id}/pause", containers::change::pause, &[ADMIN])
        .post("/containers/{id}/unpause", containers::change::unpause, &[ADMIN])
        .post("/containers/{id}/rename", containers::change::rename, &[ADMIN])
        .post("/containers/{id}/update", containers::change::update, &[ADMIN])
        .post("/containers/{id}/wait", containers::attach::wait, &[DEPLOYER.when(Condition::OwnTask)])
        .post("/containers/{id}/attach", containers::attach::attach, &[DEPLOYER.when(Condition::OwnTask)])
        .delete("/containers/{owner}/{alias}", containers::change::remove_link, &[ADMIN])
        .get("/containers/{id}/attach/ws", containers::websocket::attach, &[ADMIN])
        .post("/containers/{id}/resize", containers::attach::resize, &[DEPLOYER.when(Condition::OwnTask)])
        .get("/containers/{id}/top", containers::stats::top, &[ADMIN])
        .get("/containers/{id}/stats", containers::stats::stats, &[ADMIN])
        .post("/containers/{id}/exec", exec::create, &[DEPLOYER.when(Condition::OwnTask).redact(Redaction::NewExec)])
        .get("/containers/{id}/changes", containers::files::changes, &[ADMIN])
        .get("/containers/{id}/export", containers::files::export, &[ADMIN])
        .get("/containers/{id}/archive", containers::files::get, &[DEPLOYER.when(Condition::OwnTask)])
        .head("/containers/{id}/archive", containers::files::stat, &[DEPLOYER.when(Condition::OwnTask)])
        .put("/containers/{id}/archive", containers::files::put, &[DEPLOYER.when(Condition::OwnTask)])
        .post("/exec/{id}/start", exec::start, &[DEPLOYER.when(Condition::OwnExec)])
        .get("/exec/{id}/json", exec::inspect, &[DEPLOYER.when(Condition::OwnExec)])
        .post("/exec/{id}/resize", exec::resize, &[DEPLOYER.when(Condition::OwnExec)])
        .get("/volumes", volumes::list, &[VIEWER.redact(Redaction::Volumes)])
        .post("/volumes/create", volumes::create, &[ADMIN])
        .post("/volumes/prune", volumes::prune, &[ADMIN])
        .get("/volumes/{name}", volumes::inspect, &[ADMIN])
        .put("/volumes/{name}", volumes::update, &[ADMIN])
        .delete("/volumes/{name}", volumes::remove, &[ADMIN])
}

#[rustfmt::skip]
fn image_routes() -> RouteTable {
    RouteTable::default()
        .get("/images/json", images::list, &[ADMIN])
        .post("/images/create", images::create, &[DEPLOYER.when(Condition::Pull)])
        .post("/images/load", images::load, &[DEPLOYER.when(Condition::OwnImages)])
        .get("/images/get", images::save_several, &[ADMIN])
        .post("/images/prune", images::prune, &[ADMIN])
        .get("/images/{*rest}", images::get, &[DEPLOYER.when(Condition::ImageDetails)])
        .post("/images/{*rest}", images::post, &[ADMIN])
        .delete("/images/{*rest}", images::remove, &[ADMIN])
        .post("/build", build::build, &[DEPLOYER.when(Condition::OwnImages)])
        .post("/build/prune", build::prune, &[ADMIN])
        .post("/grpc", build::buildkit::grpc, &[ADMIN])
        .post("/session", build::buildkit::session, &[ADMIN])
        .post("/commit", containers::files::commit, &[ADMIN])
        .get("/distribution/{*rest}", images::distribution, &[DEPLOYER.when(Condition::ImageDetails)])
}

#[rustfmt::skip]
fn network_routes() -> RouteTable {
    RouteTable::default()
        .get("/networks", networks::list, &[ANYONE.redact(Redaction::Networks)])
        .get("/networks/", networks::list, &[READ_ONLY.redact(Redaction::Networks)])
        .post("/networks/create", networks::create::create, &[ADMIN])
        .post("/networks/prune", networks::prune, &[ADMIN])
        .get("/networks/{id}", networks::inspect, &[ANYONE.redact(Redaction::Network)])
        .delete("/networks/{id}", networks::remove, &[ADMIN])
        .post("/networks/{id}/connect", networks::endpoints::connect, &[ADMIN])
        .post("/networks/{id}/disconnect", networks::endpoints::disconnect, &[ADMIN])
}
