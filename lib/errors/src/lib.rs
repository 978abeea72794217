//! Error messages for people: the chain of causes, untrusted text, and "did you mean".

mod cause;
mod escape;
pub mod list;
pub mod suggestion;

pub use cause::with_causes;
pub use escape::{escape, is_plain_in_shell, shell_word};
