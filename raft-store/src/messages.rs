//! The replies of other managers, and the time that a message may take.

use std::time::Duration;

use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendError, AppendResult, ConflictHint};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_model::encoding;

use crate::peers::PeerError;
use crate::raft_types::{LogId, TypeConfig, Vote};

/// Lowest bandwidth between managers that timeouts allow for, in bytes per second. This is half of
/// what TCP achieves with a round-trip time of 300 ms and 1 % packet loss.
const MIN_BANDWIDTH: u64 = 30_000;

/// A follower's reply to log entries. It mirrors openraft's [`AppendResult`], which cannot be encoded.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    /// The follower's log matches that of the leader up to this entry.
    Accepted(Option<LogId>),
    /// The follower does not have the entry `log_id`. The hint has samples of its log, with which the
    /// leader finds the last common entry.
    Conflict { log_id: LogId, hint: Option<Vec<LogId>> },
    /// The follower knows a later leader or candidate.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(last) => Self::Accepted(last),
            Err(AppendError::Conflict { log_id, hint }) => {
                Self::Conflict { log_id, hint: hint.map(|hint| hint.log_ids) }
            }
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl From<AppendReply> for AppendResult<TypeConfig> {
    fn from(reply: AppendReply) -> Self {
        match reply {
            AppendReply::Accepted(last) => Ok(last),
            AppendReply::Conflict { log_id, hint } => {
                Err(AppendError::Conflict { log_id, hint: hint.map(ConflictHint::new) })
            }
            AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        }
    }
}

/// Returns how long `len` bytes take at [`MIN_BANDWIDTH`]. Callers add this to their timeout, so
/// that a large message can still arrive over a slow connection.
pub(crate) fn transfer_time(len: usize) -> Duration {
    Duration::from_micros(u64::try_from(len).unwrap_or(u64::MAX).saturating_mul(1_000_000) / MIN_BANDWIDTH)
}

/// Decodes the reply of the manager at `addr`, which contains either a result or an error message.
pub(crate) fn decode_reply<R: DeserializeOwned>(addr: &str, reply: &[u8]) -> Result<R, RPCError<TypeConfig>> {
    let failed = |reason: String| unreachable(PeerError { addr: addr.to_owned(), reason });
    let result: Result<R, String> = encoding::decode_serde(reply).map_err(|error| failed(error.to_string()))?;
    result.map_err(failed)
}

pub(crate) fn unreachable(error: PeerError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}
