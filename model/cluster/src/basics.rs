//! What objects of all kinds are made of: IDs, names, versions and references.

pub mod id;
pub mod meta;
pub mod name;
pub(super) mod object_key;
pub mod remedy;
pub mod spec_error;
pub mod version;
