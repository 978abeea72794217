//! Derives Raft's timeouts from the measured round-trip time between managers, and from the time of a sync. Does no
//! I/O: the caller supplies the measurements and the time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::raft_types::{RaftId, Vote};

/// Longer round trips do not make the timeouts any longer, so that an overloaded manager cannot
/// delay elections without limit.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// Number of measurements that are kept for each manager.
const SAMPLES: usize = 5;
/// Number of heartbeat intervals that a leader in a LAN waits for replies from a majority before it
/// stops reporting itself as the leader. By then, the others have had ample time to elect a new one.
const QUORUM_LOSS_HEARTBEATS: u32 = 60;
/// Number of syncs that may pass between two steps of an election, as one manager sees it: one of the log, its own
/// vote, and that of the other side.
const SYNCS_PER_STEP: u32 = 3;
/// The longest time for such a step. Several must fit into the lease of an exclusive task, which lasts 15 s.
const STEP_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// Each failed election doubles the timeouts, up to this many times.
const DOUBLINGS_MAX: u32 = 5;

/// The timeouts of one manager, and the observations that they depend on.
#[derive(Debug)]
pub(crate) struct Timers {
    heartbeat: Duration,
    /// The minimum election timeout if messages take no time.
    base: Duration,
    /// The latest round-trip times to each of the other managers, oldest first.
    round_trips: BTreeMap<RaftId, VecDeque<Duration>>,
    /// When this manager last received or answered a message of a leader.
    leader_heard_at: Option<Instant>,
    /// Number of the leader's messages that this manager has not answered yet.
    unanswered: usize,
    sync_time: Duration,
    vote: Option<Vote>,
    /// When this manager last saw an election make progress. Its own start counts as such.
    election_at: Option<Instant>,
    /// Number of terms in a row that had no leader.
    failed_elections: u32,
}

impl Timers {
    pub(crate) const fn new(heartbeat: Duration, base: Duration) -> Self {
        Self {
            heartbeat,
            base,
            round_trips: BTreeMap::new(),
            leader_heard_at: None,
            unanswered: 0,
            sync_time: Duration::ZERO,
            vote: None,
            election_at: None,
            failed_elections: 0,
        }
    }

    pub(crate) const fn set_sync_time(&mut self, sync_time: Duration) {
        self.sync_time = sync_time;
    }

    /// Records this manager's current vote. Returns whether it is new.
    pub(crate) fn record_vote(&mut self, vote: Vote, now: Instant) -> bool {
        if self.vote >= Some(vote) {
            return false;
        }
        let before = self.vote.replace(vote);
        if vote.is_committed() {
            self.failed_elections = 0;
        } else if before.is_some_and(|before| !before.is_committed() && before.leader_id().term < vote.leader_id().term)
        {
            self.failed_elections = DOUBLINGS_MAX.min(self.failed_elections + 1);
        }
        self.record_election(now);
        true
    }

    /// Records that an election is under way, for example because the leader has chosen a successor.
    pub(crate) const fn record_election(&mut self, now: Instant) {
        self.election_at = Some(now);
    }

    /// Returns the time until which this manager waits for the next step of the current election. Until then, it neither
    /// starts another one nor agrees to one: on slow disks, each would undo the one before.
    pub(crate) fn election_end(&self) -> Option<Instant> {
        let timeout = (self.election_timeout() + SYNCS_PER_STEP * self.sync_time) * (1 << self.failed_elections);
        self.election_at.map(|at| at + timeout.min(STEP_TIMEOUT_MAX).max(self.election_timeout()))
    }

    pub(crate) fn record_round_trip(&mut self, peer: RaftId, round_trip: Duration) {
        let samples = self.round_trips.entry(peer).or_default();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back(round_trip.min(ROUND_TRIP_MAX));
    }

    /// Forgets the measurements of managers that have left the Raft group.
    pub(crate) fn retain_peers(&mut self, is_member: impl Fn(RaftId) -> bool) {
        self.round_trips.retain(|&peer, _| is_member(peer));
    }

    /// Returns the round-trip time to the most distant manager. Uses the median of the latest
    /// measurements, so that a single late reply does not slow down the next failover.
    fn round_trip(&self) -> Duration {
        let median = |samples: &VecDeque<Duration>| {
            let mut sorted = Vec::from(samples.clone());
            sorted.sort_unstable();
            sorted[(sorted.len() - 1) / 2]
        };
        self.round_trips.values().map(median).max().unwrap_or_default()
    }

    pub(crate) const fn heartbeat(&self) -> Duration {
        self.heartbeat
    }

    /// Returns the minimum time between two elections that this manager starts. It covers the two
    /// round trips of an election: the pre-vote and the vote.
    pub(crate) fn election_timeout(&self) -> Duration {
        self.base + 2 * self.round_trip()
    }

    /// Returns for how long a follower counts on its leader after a message. The leader sends the
    /// next heartbeat after the reply to the previous one, so this covers one round trip and the
    /// retransmission of a lost packet.
    pub(crate) fn lease(&self) -> Duration {
        2 * self.election_timeout()
    }

    /// Returns the [`lease`](Self::lease) at the greatest distance that is supported.
    pub(crate) fn longest_lease(&self) -> Duration {
        2 * (self.base + 2 * ROUND_TRIP_MAX)
    }

    /// Returns how long a leader waits for replies from a majority before it stops reporting itself
    /// as the leader.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        self.heartbeat * QUORUM_LOSS_HEARTBEATS
            + 4 * self.round_trip()
            + STEP_TIMEOUT_MAX.min(SYNCS_PER_STEP * self.sync_time)
    }

    /// Records that a message of a leader has arrived. The lease lasts at least until
    /// [`record_answer`](Self::record_answer): while this manager writes to a slow disk, it is the
    /// leader that waits.
    pub(crate) const fn record_leader_message(&mut self, now: Instant) {
        self.leader_heard_at = Some(now);
        self.unanswered += 1;
    }

    pub(crate) const fn record_answer(&mut self, now: Instant) {
        self.leader_heard_at = Some(now);
        self.unanswered -= 1;
    }

    pub(crate) const fn leader_heard_at(&self) -> Option<Instant> {
        self.leader_heard_at
    }

    /// Returns the time until which this manager votes for no other leader. `None` if it has not
    /// heard from a leader yet.
    pub(crate) fn lease_end(&self, now: Instant) -> Option<Instant> {
        let heard_at = if self.unanswered > 0 { Some(now) } else { self.leader_heard_at };
        heard_at.map(|at| at + self.lease())
    }

    /// Returns when this manager should start an election. `tried_at` is the time of its last
    /// attempt. `jitter` is a random number from 0 to 1, which keeps managers from starting at
    /// the same time.
    pub(crate) fn election_due(&self, now: Instant, tried_at: Instant, jitter: f64) -> Instant {
        let timeout = self.election_timeout();
        let earliest = self.lease_end(now).map_or(tried_at, |end| end.max(tried_at)) + timeout;
        let spread = (timeout * (1 << self.failed_elections)).min(STEP_TIMEOUT_MAX / 4).max(timeout);
        self.election_end().map_or(earliest, |end| end.max(earliest)) + spread.mul_f64(jitter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn election_timeout_follows_the_most_distant_manager() {
        for (near, far, expected) in [
            (&[][..], &[][..], 100),
            (&[0], &[300], 700),
            (&[0, 0, 900, 0, 0], &[], 100),
            (&[], &[300, 300, 300, 300, 300, 0, 0, 0], 100),
            (&[], &[60_000], 2100),
        ] {
            let mut timers = Timers::new(millis(50), millis(100));
            near.iter().for_each(|&sample| timers.record_round_trip(1, millis(sample)));
            far.iter().for_each(|&sample| timers.record_round_trip(2, millis(sample)));
            assert_eq!(timers.election_timeout(), millis(expected), "{near:?} {far:?}");
            assert!(timers.lease() <= timers.longest_lease());
            timers.retain_peers(|peer| peer == 1);
            assert_eq!(timers.election_timeout(), millis(100));
        }
    }

    #[test]
    fn election_gets_more_time_on_a_slow_disk_and_after_each_failure() {
        let (mut timers, now) = (Timers::new(millis(50), millis(100)), Instant::now());
        timers.set_sync_time(millis(300));
        let mut wait_after = |vote| {
            timers.record_vote(vote, now);
            timers.election_due(now, now, 0.0) - now
        };
        assert_eq!(wait_after(Vote::new_committed(1, 1)), millis(1000));
        assert_eq!(wait_after(Vote::new(2, 1)), millis(1000));
        assert_eq!(wait_after(Vote::new(2, 2)), millis(1000), "this is still the same election");
        assert_eq!([3, 4, 5].map(|term| wait_after(Vote::new(term, 1))), [2000, 4000, 4000].map(millis));
        assert_eq!(wait_after(Vote::new_committed(5, 1)), millis(1000));

        // The loss of a leader is noticed as quickly as with a fast disk.
        let later = now + millis(5000);
        timers.record_leader_message(later);
        timers.record_answer(later);
        assert_eq!(timers.election_due(later, now, 0.0), later + millis(300));
    }

    #[test]
    fn follower_with_a_slow_disk_keeps_its_leader() {
        let (mut timers, start) = (Timers::new(millis(50), millis(100)), Instant::now());
        timers.record_leader_message(start);
        let later = start + millis(2000);
        assert!(timers.election_due(later, start, 0.0) > later);
        timers.record_answer(later);
        assert_eq!(timers.election_due(later + millis(999), start, 1.0), later + millis(400));
    }
}
