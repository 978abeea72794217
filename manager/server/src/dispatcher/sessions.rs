//! Gives each node one session. A host that is connected and answers keeps the session against other hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::NodeId;
use skep_model::node_key::{KeyId, NodeHost};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

/// One connection of a host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) node: NodeId,
    /// A random number that identifies the session.
    pub(super) number: u64,
    pub(super) host: NodeHost,
}

/// The answer to a host that asks for the session of a node.
#[derive(Debug)]
pub(super) enum Claim {
    /// The token is cancelled when another session replaces this one.
    Granted(CancellationToken),
    /// Another host has the session, but may be gone. That is normal after a power cut or a change of address.
    Undecided,
    /// Another host has the session, and has answered since the first claim.
    Refused,
}

/// The open sessions of a leader.
#[derive(Default)]
pub(super) struct Sessions {
    holders: BTreeMap<NodeId, Holder>,
    /// The newest connection of each key that has not sent its first message yet.
    opening: BTreeMap<KeyId, DropGuard>,
}

struct Holder {
    session: Session,
    heard_at: Instant,
    /// The time at which another host first asked for the session.
    challenged_at: Option<Instant>,
    _end: DropGuard,
}

impl Sessions {
    /// Records a new connection. The token is cancelled by the next connection with this key, so that a node cannot use up
    /// the leader's memory with unfinished messages.
    pub(super) fn begin_opening(&mut self, key: KeyId) -> CancellationToken {
        let replaced = CancellationToken::new();
        self.opening.insert(key, replaced.clone().drop_guard());
        replaced
    }

    pub(super) fn end_opening(&mut self, key: KeyId, replaced: &CancellationToken) {
        if !replaced.is_cancelled() {
            self.opening.remove(&key);
        }
    }

    /// Makes `session` the session of its node, unless another host has sent a message within `silence_max`.
    pub(super) fn claim(&mut self, session: Session, silence_max: Duration, now: Instant) -> Claim {
        if let Some(holder) = self.holders.get_mut(&session.node)
            && holder.session.host != session.host
            && now.duration_since(holder.heard_at) < silence_max
        {
            let challenged_at = *holder.challenged_at.get_or_insert(now);
            return if holder.heard_at > challenged_at { Claim::Refused } else { Claim::Undecided };
        }
        let replaced = CancellationToken::new();
        let holder = Holder { session, heard_at: now, challenged_at: None, _end: replaced.clone().drop_guard() };
        self.holders.insert(session.node, holder);
        Claim::Granted(replaced)
    }

    pub(super) fn record_message(&mut self, session: Session, now: Instant) {
        if let Some(holder) = self.holder_of(session) {
            holder.heard_at = now;
        }
    }

    pub(super) fn end(&mut self, session: Session) {
        if self.holder_of(session).is_some() {
            self.holders.remove(&session.node);
        }
    }

    fn holder_of(&mut self, session: Session) -> Option<&mut Holder> {
        self.holders.get_mut(&session.node).filter(|holder| holder.session.number == session.number)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SILENCE_MAX: Duration = Duration::from_secs(3);

    fn session(number: u64, host: u8) -> Session {
        Session { node: NodeId::from_u128(1), number, host: NodeHost { addr: [10, 0, 0, host].into(), boot: None } }
    }

    #[test]
    fn host_keeps_its_session_only_while_it_answers() {
        let start = Instant::now();
        let mut sessions = Sessions::default();
        let Claim::Granted(replaced) = sessions.claim(session(1, 1), SILENCE_MAX, start) else { panic!() };
        assert_matches!(sessions.claim(session(2, 2), SILENCE_MAX, start), Claim::Undecided);

        sessions.record_message(session(1, 1), start + SECOND);
        assert_matches!(sessions.claim(session(3, 2), SILENCE_MAX, start + SILENCE_MAX), Claim::Refused);
        assert!(!replaced.is_cancelled());

        assert_matches!(sessions.claim(session(4, 2), SILENCE_MAX, start + SECOND + SILENCE_MAX), Claim::Granted(_));
        assert!(replaced.is_cancelled());
    }

    #[test]
    fn same_host_and_host_after_a_closed_connection_do_not_wait() {
        let now = Instant::now();
        let mut sessions = Sessions::default();
        sessions.claim(session(1, 1), SILENCE_MAX, now);
        let Claim::Granted(replaced) = sessions.claim(session(2, 1), SILENCE_MAX, now) else { panic!() };
        sessions.end(session(1, 1));
        assert!(!replaced.is_cancelled());

        sessions.end(session(2, 1));
        assert_matches!(sessions.claim(session(3, 2), SILENCE_MAX, now), Claim::Granted(_));
    }
}
