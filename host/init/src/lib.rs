//! Embeds a small static program: the init process of containers with `--init`, and the HTTP server
//! of the built-in image. Its source is `tiny/main.rs`.

/// The content of the program's executable file.
pub const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/tiny"));
