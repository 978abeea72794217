//! Images: local storage, and transfer from and to registries and other nodes.
//!
//! `docs/design/containers.md` explains the design.

pub mod archive;
pub mod attestation;
mod attributes;
pub mod builtin;
mod chunks;
pub mod credentials;
pub mod digest;
mod download;
mod entries;
mod incoming;
pub mod keyed_mutex;
pub mod layer;
pub mod layer_store;
pub mod manifest;
mod manifest_fetch;
pub mod mount_points;
pub mod oci;
mod partial;
pub mod pull;
pub mod pull_error;
pub mod push;
mod recipient;
pub mod redirects;
mod registry;
pub mod sharing;
pub mod store;
pub mod unpack;
pub mod variant;

#[cfg(test)]
mod fuzz;

pub use entries::OPAQUE;
pub use recipient::Recipient;
pub use skep_image_spec::name::{
    TagError, familiar, name_with_digest, normalize, normalize_new_tag, package_url, repository, repository_path,
    short_id, with_default_tag,
};
pub use skep_image_spec::platform::{self, Platform, architecture};
pub use skep_image_spec::signal;
