#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]

mod disk;
mod reserve;
mod seal;
mod segment_files;
mod threads;
mod watermark;

mod activity;
mod backup;
mod config;
mod leadership;
mod loading;
mod log;
mod machine;
mod raft_types;
mod state_hash;
mod timers;

mod messages;
mod pacemaker;
pub mod peers;
mod pipeline;
mod rpc;
mod store;

pub use activity::ActivityCounts;
pub use config::{OpenError, StoreConfig, TransactionCheck};
pub use disk::{Disk, KeyRange, PART_LEN, Table as DiskTable};
pub use leadership::Leadership;
pub use loading::DataLoss;
pub use peers::{Frames, PeerError, Peers, RpcKind, WrongRecipient};
pub use raft_types::RaftId;
pub use rpc::SnapshotHeader;
pub use seal::{DataKey, DataKeyError};
pub use segment_files::{Segment, Syncing};
pub use skep_tables::{Action, Change, Commit, Indexed, Key, Table, Tables, Transaction, TransactionError};
pub use state_hash::HashError;
pub use store::{AddMemberError, ProposeError, Store, UpdateError};
pub use threads::compute;
