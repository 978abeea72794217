//! An empty replacement for `chrono-tz`.
//!
//! openraft depends on it through `display-more`, which never uses it. The real crate compiles the
//! whole time zone database and needs eight more crates for that.
