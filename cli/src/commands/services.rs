//! Commands for Swarm's services, stacks, secrets and configs.

pub(crate) mod payload;
pub(crate) mod service;
pub(crate) mod stack;
