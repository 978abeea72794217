//! The settings of a store, and the reasons why it cannot be opened.

use std::path::PathBuf;
use std::time::Duration;

use crate::raft_types::RaftId;
use crate::seal::DataKey;

/// A rule for all transactions. Its error is the reason for a refusal.
pub type TransactionCheck = fn(&skep_tables::Tables, &skep_tables::Transaction) -> Result<(), String>;

/// The settings for opening a store.
#[derive(Debug, Clone)]
pub struct StoreConfig {
    pub raft_id: RaftId,
    /// The directory with the log, vote and snapshots.
    pub dir: PathBuf,
    pub key: DataKey,
    pub heartbeat: Duration,
    /// Minimum election timeout in a LAN. Twice the measured round-trip time is added to it. A
    /// follower starts an election after three to four such timeouts without a heartbeat.
    pub election_timeout: Duration,
    /// Number of log entries between two snapshots.
    pub snapshot_interval: u64,
    /// Number of log entries to keep although a snapshot already includes them. They let a slow
    /// follower catch up without receiving the whole snapshot.
    pub log_entries_kept: u64,
    /// Checks each transaction against the current state before it is proposed.
    pub check: TransactionCheck,
}

/// The reason why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "the cluster's data in {dir} is damaged. If other managers run, use 'node rm' on one of them, then \
         'swarm leave --force' here, and join again. Otherwise, recover what is left with 'swarm init --force-new-cluster', \
         or restore a backup if that fails. Cause"
    )]
    Unusable {
        dir: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    #[error(
        "nothing can be recovered from {dir}: the database is missing or damaged ({cause}), and its backup cannot be read \
         ({backup}). Restore a copy of the directory, join another manager after 'swarm leave --force', or create a new cluster"
    )]
    Lost { dir: PathBuf, cause: std::io::Error, backup: std::io::Error },
    #[error("the disk of the replicated store in {dir} is full: free some space there")]
    Full {
        dir: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    #[error("the file system of the replicated store in {dir} is read-only: repair it, and mount it for writing")]
    ReadOnly { dir: PathBuf },
    #[error("the replicated store in {dir} is already open, possibly in another daemon")]
    InUse { dir: PathBuf },
    #[error("cannot start Raft: {0}")]
    Raft(String),
}
