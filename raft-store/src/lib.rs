#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]

mod disk;
mod reserve;
mod seal;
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

mod pacemaker;
pub mod peers;
mod rpc;
mod store;

pub use activity::ActivityCounts;
pub use config::{OpenError, StoreConfig, TransactionCheck};
pub use disk::{Disk, KeyRange, PART_LEN, Syncing, Table as DiskTable};
pub use leadership::Leadership;
pub use loading::DataLoss;
pub use peers::{PeerError, Peers, RpcKind, WrongRecipient};
pub use raft_types::RaftId;
pub use rpc::SnapshotHeader;
pub use seal::{DataKey, DataKeyError};
pub use skep_tables::{Action, Change, Commit, Indexed, Key, Table, Tables, Transaction, TransactionError};
pub use state_hash::HashError;
pub use store::{AddMemberError, ProposeError, Store, UpdateError};

/// Runs blocking or slow work on a separate thread.
///
/// In a single-threaded runtime, runs the work on the current thread instead. Simulations use such
/// a runtime, so that each run with the same seed has the same result.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> std::io::Result<T> + Send + 'static) -> std::io::Result<T> {
    if tokio::runtime::Handle::current().runtime_flavor() == tokio::runtime::RuntimeFlavor::CurrentThread {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_cancelled() => Err(std::io::Error::other("the daemon is stopping")),
        // The work panicked, as sled does if its files are damaged. The panic message is already in
        // the daemon's log output.
        Err(_) => Err(std::io::Error::new(std::io::ErrorKind::InvalidData, "cannot read the database")),
    }
}

/// Runs a long computation on this thread, after moving the thread's other tasks to another one. They
/// include Raft's heartbeats, so delaying them could cause an election.
pub fn compute<T>(work: impl FnOnce() -> T) -> T {
    let flavor = tokio::runtime::Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if flavor.is_ok_and(|flavor| flavor == tokio::runtime::RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}
