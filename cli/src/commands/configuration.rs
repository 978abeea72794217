//! Commands that create a cluster, and change its settings or those of the client.

pub(crate) mod context;
pub(crate) mod dns;
pub(crate) mod init;
pub(crate) mod plugin;
pub(crate) mod registry;
pub(crate) mod settings;
pub(crate) mod swarm;
