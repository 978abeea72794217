//! The reverse proxy that serves routes over HTTP and HTTPS.
//!
//! It runs as a separate, confined process, which outlives the daemon. It never reads a file or
//! talks to a manager: the daemon sends it routes, certificates and the addresses of tasks.
//!
//! The modules, in reading order:
//!
//! - The daemon's side: `client`, with `config` and `message`.
//! - The process: `process` gets the `listeners`, applies the `confinement` and runs the `server`.
//!   Its threads share the `state`, which has the current `routing`.
//! - The way of a request: `connection`, `request`, `exchange`, and `upstream`, which picks one of
//!   the `tasks`, its `targets` and a connection from its `pool`. That connection uses a `task_socket`.
//! - Decisions without I/O: `path`, `route_table`, `balancer`, `origin`, `headers`, `admission`,
//!   `client_limits`, `entity_tag`, `framing`, `response_head` and `proxy_protocol`.
//!
//! `docs/design/routes.md` explains the design.

mod activity;
mod admission;
mod balancer;
mod basic_auth;
mod client;
mod client_limits;
mod client_socket;
mod compression;
mod config;
mod confinement;
mod connection;
mod entity_tag;
mod error_page;
mod exchange;
mod framing;
#[cfg(test)]
mod fuzz;
mod headers;
mod listeners;
mod log;
mod message;
mod metrics;
mod origin;
mod path;
mod peer_process;
mod pool;
mod previews;
mod process;
mod proxy_protocol;
mod request;
mod request_body;
mod request_feed;
mod response_body;
mod response_head;
mod route_table;
mod routing;
mod sent_head;
mod server;
mod state;
mod targets;
mod task_socket;
mod task_wait;
mod tasks;
#[cfg(test)]
mod tests;
mod tickets;
mod timeout;
mod tls;
mod tunnel;
mod upstream;

pub use client::{ProxyClient, RequestLog, is_running, metrics, terminate};
pub use config::{Backends, ProxyConfig};
pub use metrics::{LATENCY_BOUNDS_MILLIS, RouteMetrics};
pub use process::proxy_main;
pub use request_feed::{RequestBatch, RequestRecord};
