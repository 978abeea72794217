//! The syntax of Dockerfiles, and the instructions that only change the configuration of an image.

pub mod instruction;
pub mod parse;
pub mod words;
