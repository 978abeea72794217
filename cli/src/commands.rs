//! The commands of the client.

// The folders sort the files by subject. They are not part of the paths.
mod applications;
mod cluster;
mod configuration;
mod data;
mod diagnosis;
mod engine;
mod images;
mod services;

pub(crate) use self::applications::{adopt, app, git, plan, preview, releases, route, seal, up};
use self::applications::{deployment, export, report, risks};
pub(crate) use self::cluster::{dashboard, node, rebalance, status, upgrade, user};
pub(crate) use self::configuration::{context, dns, init, plugin, registry, settings, swarm};
pub(crate) use self::data::{backup, recover, restore, volume};
pub(crate) use self::diagnosis::{alert, bug_report, check, history, logs, operation, why};
use self::engine::exec;
pub(crate) use self::engine::{container, files, info, network, port_forward, run, stats, system};
use self::images::digests;
pub(crate) use self::images::{build, image};
pub(crate) use self::services::{payload, service, stack};

mod command_line;
pub(crate) mod inspect;
pub(crate) mod prune;
pub(crate) mod selection;
pub(crate) mod values;
