//! Keeps logs after their writers have gone, and searches them.
//!
//! A log is a directory of *segments*. Each segment has up to 4 MiB of lines from one [`Writer`], which
//! may be another process. There is no index: the name of a file has its times, and a search reads the files.
//!
//! ```text
//! open/FIRST-WRITER-NUMBER@LOG        a segment that is still written, or waits to be packed
//! LOG/FIRST-WRITER-NUMBER-LAST.zst    a packed segment; `zstd -dc` prints its lines
//! LOG/FIRST-REASON-LAST.gap           an empty file that stands for missing lines
//! ```
//!
//! The modules, in reading order:
//!
//! - `names` and `segment` define the files, and `files` lists them.
//! - `writer` appends to open segments, `packing` compresses them, and `retention` deletes them.
//! - `query` says which lines are wanted, `filter` finds them in a text, and `scan` in many segments.
//! - `search` sends them in order of time, and `follower` adds new ones.
//! - `handover` moves all files to another archive.
//!
//! All functions block.

mod files;
mod filter;
mod follower;
mod handover;
mod names;
mod packing;
mod query;
mod retention;
mod scan;
mod search;
mod segment;
#[cfg(test)]
mod tests;
mod writer;

pub use files::Archive;
pub use filter::without_colours;
pub use handover::{export, import};
pub use names::{FormerNode, Gap, GapReason, LogKind, LogName, Millis};
pub use packing::{Packing, pack};
pub use query::{Author, CONTEXT_MAX, Line, Period, Query, Reply, Selection};
pub use retention::{Limits, enforce};
pub use search::{Search, decode_reply};
pub use segment::Source;
pub use writer::{Destination, LINE_LEN_MAX, Writer};
