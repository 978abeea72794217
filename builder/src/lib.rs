//! Builds images from Dockerfiles: runs their instructions with the container engine, and stores
//! the resulting layers.

mod builder;
mod cache;
mod context;
mod copying;
mod download;
mod git;
mod mounting;
mod plan;
mod platforms;
pub mod remote;
mod running;
mod stage;
mod stages;
mod temp_files;

#[cfg(test)]
mod fuzz;

pub use builder::{
    BuildError, BuildOptions, BuildOutput, BuildSession, Client as BuildClient, NamedContext, SessionFuture,
    Step as BuildStep,
};
pub use cache::{Steps as BuildSteps, store_cache};
pub use context::{ignored_patterns, unpack_context};
pub use download::download;
pub use git::GitSource;
pub use plan::{build, check_dockerfile};
pub use platforms::{build_for, join_variants};
