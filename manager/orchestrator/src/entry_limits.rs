//! Limits on the size of one Raft log entry. Larger changes are split into several entries.

/// Maximum number of actions in one log entry.
pub const ACTIONS_PER_ENTRY_MAX: usize = 2000;
/// Maximum length of one log entry in bytes, unless it has only one action.
pub const ENTRY_LEN_MAX: usize = 4 << 20;
