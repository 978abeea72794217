//! Sends log entries to a follower over one stream, without waiting for each reply.

use std::collections::VecDeque;
use std::time::Duration;

use futures::channel::mpsc;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use skep_model::encoding;
use skep_model::node::RaftMember;
use tokio::time::{Instant, sleep_until};

use crate::log::MESSAGE_LEN;
use crate::messages::{AppendReply, decode_reply, transfer_time, unreachable};
use crate::peers::{Frames, PeerError, Peers};
use crate::raft_types::TypeConfig;

/// How long a new commit index waits for the next entries, which would carry it anyway.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// Maximum number of unanswered requests. Meanwhile, further entries gather in one message.
const UNANSWERED_MAX: usize = 3;

type Request = AppendEntriesRequest<TypeConfig>;
pub(crate) type Reply = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

struct Pipeline {
    addr: String,
    timeout: Duration,
    requests: BoxStream<'static, Request>,
    has_more_requests: bool,
    sender: mpsc::UnboundedSender<Vec<u8>>,
    replies: Frames,
    /// A request without entries, and the time at which it is sent unless another one has replaced it.
    delayed: Option<(Request, Instant)>,
    /// The lengths of the unanswered requests, and the start of the wait for the next reply.
    unanswered: VecDeque<usize>,
    waiting_since: Instant,
}

/// Sends `requests` to a follower, and returns its replies. They end at the first error, or after `timeout` of silence.
pub(crate) async fn open(
    peers: &dyn Peers,
    to: &RaftMember,
    requests: impl Stream<Item = Request> + Send + 'static,
    timeout: Duration,
) -> Result<Frames<Reply>, RPCError<TypeConfig>> {
    let (sender, frames) = mpsc::unbounded();
    let pipeline = Pipeline {
        addr: to.addr.clone(),
        timeout,
        requests: requests.boxed(),
        has_more_requests: true,
        sender,
        replies: peers.replicate(to, frames.boxed(), timeout).await.map_err(unreachable)?,
        delayed: None,
        unanswered: VecDeque::new(),
        waiting_since: Instant::now(),
    };
    let replies = futures::stream::unfold(Some(Box::new(pipeline)), |pipeline| async {
        let mut pipeline = pipeline?;
        let reply = pipeline.next_reply().await?;
        let rest = matches!(reply, Ok(Ok(_))).then_some(pipeline);
        Some((reply, rest))
    });
    Ok(replies.boxed())
}

impl Pipeline {
    async fn next_reply(&mut self) -> Option<Reply> {
        while self.has_more_requests || !self.unanswered.is_empty() {
            // Heartbeats use the same connection, and must not wait behind much more than one large message.
            let len = self.unanswered.iter().sum();
            let has_room = self.unanswered.len() < UNANSWERED_MAX && len < MESSAGE_LEN / 8;
            let deadline = self.waiting_since + self.timeout + transfer_time(len);
            let delayed_until = self.delayed.as_ref().map(|(_, until)| *until);
            tokio::select! {
                biased;
                reply = self.replies.next() => {
                    let Some(reply) = reply else { return Some(self.failure("the stream of log entries has ended")) };
                    self.unanswered.pop_front();
                    self.waiting_since = Instant::now();
                    return Some(decode_reply::<AppendReply>(&self.addr, &reply).map(Into::into));
                }
                request = self.requests.next(), if has_room && self.has_more_requests => match request {
                    Some(request) if request.entries.is_empty() => {
                        self.delayed = Some((request, delayed_until.unwrap_or_else(|| Instant::now() + COMMIT_DELAY)));
                    }
                    Some(request) => {
                        self.delayed = None;
                        self.send(&request);
                    }
                    None => {
                        self.has_more_requests = false;
                        self.send_delayed();
                    }
                },
                () = sleep_until(delayed_until.unwrap_or(deadline)), if has_room && delayed_until.is_some() => self.send_delayed(),
                () = sleep_until(deadline), if !self.unanswered.is_empty() => return Some(self.failure("no answer to log entries")),
            }
        }
        None
    }

    fn send_delayed(&mut self) {
        if let Some((request, _)) = self.delayed.take() {
            self.send(&request);
        }
    }

    fn send(&mut self, request: &Request) {
        let frame = encoding::encode_serde(request);
        if self.unanswered.is_empty() {
            self.waiting_since = Instant::now();
        }
        self.unanswered.push_back(frame.len());
        // Ignore a send error: if the connection is gone, the replies end, too.
        drop(self.sender.unbounded_send(frame));
    }

    fn failure(&self, reason: &str) -> Reply {
        Err(unreachable(PeerError { addr: self.addr.clone(), reason: reason.to_owned() }))
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::testing::log_id;

    use super::*;
    use crate::peers::RpcKind;
    use crate::raft_types::{Entry, Vote};

    /// A follower that notes the number of entries and the commit index of each request, and answers the first ones.
    struct Follower {
        seen: mpsc::UnboundedSender<(usize, u64)>,
        answers: usize,
    }

    #[async_trait::async_trait]
    impl Peers for Follower {
        async fn call(&self, _: &RaftMember, _: RpcKind, _: Vec<u8>, _: Duration) -> Result<Vec<u8>, PeerError> {
            unreachable!("a pipeline makes no single calls")
        }

        async fn replicate(&self, _: &RaftMember, requests: Frames, _: Duration) -> Result<Frames, PeerError> {
            let (seen, answers) = (self.seen.clone(), self.answers);
            let replies = requests.enumerate().filter_map(move |(number, frame)| {
                let request: Request = encoding::decode_serde(&frame).unwrap();
                seen.unbounded_send((request.entries.len(), request.leader_commit.unwrap().index)).unwrap();
                let reply = encoding::encode_serde(&Ok::<_, String>(AppendReply::Accepted(None)));
                std::future::ready((number < answers).then_some(reply))
            });
            Ok(replies.boxed())
        }

        async fn send_snapshot(
            &self,
            _: &RaftMember,
            _: Vec<u8>,
            _: Vec<bytes::Bytes>,
            _: Duration,
        ) -> Result<Vec<u8>, PeerError> {
            unreachable!("a pipeline sends no snapshots")
        }
    }

    /// Sends requests with these numbers of entries and commit indexes, and then no more. Returns what the follower
    /// gets, and which replies are successful.
    async fn exchange(requests: Vec<(usize, u64)>, answers: usize) -> (Vec<(usize, u64)>, Vec<bool>) {
        let id = |index| log_id::<TypeConfig>(1, 1, index);
        let requests = futures::stream::iter(requests).map(move |(count, committed)| Request {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: vec![Entry { log_id: id(0), payload: EntryPayload::Blank }; count],
            leader_commit: Some(id(committed)),
        });
        let (seen, received) = mpsc::unbounded();
        let to = RaftMember { raft_id: 2, addr: "follower".into() };
        let requests = requests.chain(futures::stream::pending());
        let replies = open(&Follower { seen, answers }, &to, requests, Duration::from_secs(1)).await.unwrap();
        let replies = replies.take_until(tokio::time::sleep(Duration::from_secs(60))).map(|reply| reply.is_ok());
        let replies = replies.collect().await;
        (received.collect().await, replies)
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_travels_with_the_next_entries_or_else_alone() {
        let exchanged = exchange(vec![(1, 0), (0, 1), (2, 1), (0, 2), (0, 3)], usize::MAX).await;
        assert_eq!(exchanged, (vec![(1, 0), (2, 1), (0, 3)], vec![true; 3]));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_follower_gets_few_requests_and_then_an_error() {
        let (received, replies) = exchange(vec![(1, 0); 20], 1).await;
        assert_eq!((received.len(), replies), (1 + UNANSWERED_MAX, vec![true, false]));
    }
}
