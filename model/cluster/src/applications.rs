//! Applications, their releases and previews, and where their code comes from.

pub mod application;
pub mod build_settings;
pub mod git;
pub mod image_check;
pub mod preview;
pub mod project;
pub mod risk;
