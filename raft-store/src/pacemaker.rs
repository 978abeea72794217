//! Sends heartbeats, starts elections, and measures the distance to the other managers.
//!
//! The timers of openraft cannot change while it runs, and they are also the time limits of its
//! calls. They are therefore turned off, and this module uses [`Timers`] instead. See
//! `docs/design/store.md`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use parking_lot::{Mutex, MutexGuard};
use skep_model::encoding;
use skep_model::node::RaftMember;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};

use crate::activity::Activity;
use crate::machine::Raft;
use crate::peers::{Peers, RpcKind};
use crate::raft_types::{TypeConfig, Vote};
use crate::timers::Timers;

/// Interval between two measurements of the round-trip time to a manager.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// The timers of a store, shared by its tasks.
#[derive(Clone, Debug)]
pub(crate) struct SharedTimers(Arc<Mutex<Timers>>);

impl SharedTimers {
    pub(crate) fn new(timers: Timers) -> Self {
        Self(Arc::new(Mutex::new(timers)))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Timers> {
        self.0.lock()
    }
}

/// The task that drives a Raft node. It ends when Raft stops, or when this value is dropped.
pub(crate) struct Pacemaker(JoinHandle<()>);

impl Pacemaker {
    pub(crate) fn start(raft: Raft, peers: Arc<dyn Peers>, timers: SharedTimers, activity: Arc<Activity>) -> Self {
        Self(tokio::spawn(async move {
            tokio::select! {
                _ = send_heartbeats_or_elect(&raft, &timers, &activity) => {}
                () = measure_round_trips(&raft, &*peers, &timers) => {}
            }
        }))
    }

    pub(crate) fn stop(&self) {
        self.0.abort();
    }
}

impl Drop for Pacemaker {
    fn drop(&mut self) {
        self.stop();
    }
}

async fn send_heartbeats_or_elect(
    raft: &Raft,
    timers: &SharedTimers,
    activity: &Activity,
) -> Result<(), Fatal<TypeConfig>> {
    let heartbeat = timers.lock().heartbeat();
    let mut tried_at = Instant::now();
    let mut jitter = rand::random();
    loop {
        // This waits while Raft writes a vote, so a slow disk does not cause one election after
        // another.
        let (vote, is_leader) =
            raft.with_raft_state(|state| (*state.vote_ref(), state.server_state.is_leader())).await?;
        let now = Instant::now();
        let due = {
            let mut timers = timers.lock();
            timers.set_sync_time(activity.sync_time());
            if timers.record_vote(vote, now) {
                jitter = rand::random();
            }
            timers.election_due(now, tried_at, jitter)
        };
        let mut next = now + heartbeat;
        if is_leader {
            raft.trigger().heartbeat().await?;
        } else if now < due {
            next = next.min(due);
        } else {
            tried_at = now;
            jitter = rand::random();
            end_lease(raft, vote).await?;
            raft.trigger().elect(true).await?;
        }
        tokio::time::sleep_until(next).await;
    }
}

/// Ends openraft's own lease for the leader `vote`, during which it takes part in no election.
///
/// The only way to do so is to announce that the leader hands over to another manager. Which one
/// does not matter, and nothing is sent.
pub(crate) async fn end_lease(raft: &Raft, vote: Vote) -> Result<(), Fatal<TypeConfig>> {
    let other = raft.node_id().wrapping_add(1);
    raft.handle_transfer_leader(TransferLeaderRequest::new(vote, other, None)).await.map(drop)
}

/// Pings all other managers. This also keeps a connection to each of them open for the next
/// election.
async fn measure_round_trips(raft: &Raft, peers: &dyn Peers, timers: &SharedTimers) {
    // The ping is a pre-vote for term 0. It changes nothing, and does not wait for a disk.
    let body = encoding::encode_serde(&VoteRequest::<TypeConfig>::new(Vote::new(0, 0), None));
    let timeout = timers.lock().longest_lease();
    let ping = async |member: RaftMember| {
        let start = Instant::now();
        let reply = peers.call(&member, RpcKind::PreVote, body.clone(), timeout).await;
        (member.raft_id, reply.ok().map(|_| start.elapsed()))
    };
    let mut pings = FuturesUnordered::new();
    let mut pinged = BTreeSet::new();
    let mut interval = tokio::time::interval(PING_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = interval.tick() => {
                let members = raft.metrics().borrow_watched().membership_config.clone();
                timers.lock().retain_peers(|peer| members.membership().get_node(&peer).is_some());
                for (&raft_id, node) in members.membership().nodes().filter(|(id, _)| *id != raft.node_id()) {
                    if pinged.insert(raft_id) {
                        pings.push(ping(RaftMember { raft_id, addr: node.addr.clone() }));
                    }
                }
            }
            Some((peer, round_trip)) = pings.next() => {
                pinged.remove(&peer);
                if let Some(round_trip) = round_trip {
                    timers.lock().record_round_trip(peer, round_trip);
                }
            }
        }
    }
}
