//! Endpoints that stop, start and run services.

pub(crate) mod from_files;
pub(crate) mod one_off;
pub(crate) mod state;
