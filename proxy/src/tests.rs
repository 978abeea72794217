//! Tests of the whole proxy. In their texts, `|` is the end of a line.

mod fixture;
mod handshakes;
mod lifecycle;
mod limits;
mod options;
mod protocols;
mod tolerance;
