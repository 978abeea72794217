//! The syntax of Dockerfiles and `.dockerignore`, and the instructions that only change the
//! configuration of an image.
//!
//! This crate opens no files and runs nothing. `skep-builder` carries out the other instructions.

pub mod ignore;
pub mod instruction;
pub mod parse;
pub mod sources;
mod text;
pub mod words;
