//! Commands that deploy and manage applications.

pub(crate) mod adopt;
pub(crate) mod app;
pub(super) mod deployment;
pub(super) mod export;
pub(crate) mod git;
pub(crate) mod plan;
pub(crate) mod preview;
pub(crate) mod releases;
pub(super) mod report;
pub(super) mod risks;
pub(crate) mod route;
pub(crate) mod seal;
pub(crate) mod up;
