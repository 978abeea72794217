//! Tests of the whole proxy. In their texts, `|` is the end of a line.

mod fixture;
mod lifecycle;
mod options;
mod protocols;
