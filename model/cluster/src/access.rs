//! Who owns an object, and which images and registries an owner may use.

pub mod owned_image;
pub mod owner;
pub mod registry_login;
