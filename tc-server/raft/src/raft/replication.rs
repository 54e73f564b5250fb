//! Pipelined replication: the leader sends entries to a follower without waiting for the replies to earlier ones.
//!
//! openraft, the Raft library, hands over a stream of AppendEntries requests. For a heartbeat, or a probe for the end of the
//! follower's log, that stream has only one request. So the first request is an ordinary call, and a second one opens a gRPC
//! stream.
//!
//! The follower must handle the requests in order. Otherwise it could report that it lacks an entry which it has already
//! acknowledged, and the leader would conclude that it has lost its log.
//!
//! A request without entries is a heartbeat or a probe if it is the first. Later it is a *notice*, which only tells the follower
//! that more entries are committed.

use super::elections::LEASE;
use super::message::{AppendReply, AppendRequest, PeerReply, PeerRequest, encode};
use super::network::{NoReply, Peer};
use super::peers::{PeerError, TIMED_OUT, read_reply};
use super::{LogId, TypeConfig};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use openraft::errors::RPCError;
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use std::collections::VecDeque;
use std::fmt::Display;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;

/// The maximum of unanswered requests on a stream.
const WINDOW: usize = 32;
/// The timeout of a request, from the reply to the previous one. Each full MiB of entries adds as much again, because sending a
/// large request again would only slow down a follower that is still busy with it.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the notice of a commit waits for entries that can carry it. No client waits for a follower to apply an entry.
const NOTICE_DELAY: Duration = Duration::from_millis(10);

type Request = AppendEntriesRequest<TypeConfig>;
/// The follower's answer as openraft wants it: the last entry that it now has, or a conflict or a later vote.
type Outcome = AppendResult<TypeConfig>;

impl From<AppendRequest> for Request {
    fn from(AppendRequest { vote, prev_log_id, entries, leader_commit }: AppendRequest) -> Self {
        Self { vote, prev_log_id, entries, leader_commit }
    }
}

/// A follower's reply, for what its Raft has returned.
pub(super) fn append_reply(result: Result<Outcome, impl Display>) -> PeerReply {
    PeerReply::Append(Ok(match result {
        Ok(Ok(_)) => AppendReply::Success,
        Ok(Err(AppendError::Conflict { .. })) => AppendReply::Conflict,
        Ok(Err(AppendError::HigherVote(vote))) => AppendReply::HigherVote(vote),
        Err(stopped) => return PeerReply::Refused(stopped.to_string()),
    }))
}

/// A request that has no reply yet.
struct Sent {
    /// The entry before the request's entries.
    previous: Option<LogId>,
    /// The last entry that the follower has once it has stored the request.
    last: Option<LogId>,
    timeout: Duration,
}

/// The leader's side of one stream of requests.
struct Pipeline<'p> {
    peer: &'p Peer,
    /// The requests that openraft wants sent.
    input: stream::Fuse<BoxStream<'static, Request>>,
    /// Takes encoded requests to the transport. Its capacity is the maximum of unanswered requests: 1 for the first call, and
    /// `WINDOW` on the stream.
    requests: mpsc::Sender<Vec<u8>>,
    replies: BoxStream<'p, Result<Vec<u8>, String>>,
    requests_sent: u64,
    /// The timeout of a first request without entries. openraft sends no further heartbeat until the last has ended.
    heartbeat_timeout: Duration,
    in_flight: VecDeque<Sent>,
    /// When the oldest request of `in_flight` became the oldest. Its timeout counts from then.
    waiting_since: Instant,
    /// A request that only announces a commit, and when it is due. Any later request replaces it.
    notice: Option<(Request, Instant)>,
}

impl<'p> Pipeline<'p> {
    fn new(peer: &'p Peer, input: BoxStream<'static, Request>, option: &RPCOption) -> Self {
        let (requests, queued) = mpsc::channel(1);
        let replies = ReceiverStream::new(queued).then(|body| peer.peers.transport.ask(&peer.address, body));
        Self {
            peer,
            input: input.fuse(),
            requests,
            replies: replies.boxed(),
            requests_sent: 0,
            // A probe for the end of the log looks like a heartbeat. With openraft's 150 ms, a slow follower would never get
            // entries. So the limit is at least `LEASE`, the time after a leader's message in which a follower refuses other
            // candidates.
            heartbeat_timeout: option.soft_ttl().max(LEASE),
            in_flight: VecDeque::new(),
            waiting_since: Instant::now(),
            notice: None,
        }
    }

    /// Sends requests until a reply arrives. `None`: the input has ended, and all of it is answered.
    async fn next_outcome(&mut self) -> Result<Option<Outcome>, NoReply> {
        while !(self.input.is_done() && self.in_flight.is_empty() && self.notice.is_none()) {
            let has_room = self.in_flight.len() < self.requests.max_capacity();
            let deadline = self.in_flight.front().map(|sent| self.waiting_since + sent.timeout);
            let notice_due = self.notice.as_ref().map(|(_, due)| *due);
            tokio::select! {
                biased;
                answer = self.replies.next() => {
                    let answer = answer.unwrap_or_else(|| Err("the node has closed the stream".to_owned()));
                    return self.receive(answer).map(Some);
                }
                request = self.input.next(), if has_room && !self.input.is_done() => match request {
                    // After the first request, one without entries only announces a commit. It waits for entries that carry it.
                    Some(notice) if notice.entries.is_empty() && self.requests_sent > 0 => {
                        self.notice = Some((notice, notice_due.unwrap_or(Instant::now() + NOTICE_DELAY)));
                    }
                    Some(request) => {
                        self.notice = None;
                        self.send(request).await?;
                    }
                    None => {}
                },
                () = reach(notice_due) => {
                    // The window has room: it had when the notice came, and nothing has been sent since.
                    if let Some((notice, _)) = self.notice.take() {
                        self.send(notice).await?;
                    }
                }
                () = reach(deadline) => return self.receive(Err(TIMED_OUT.to_owned())).map(Some),
            }
        }
        Ok(None)
    }

    /// Sends a request. The second one opens the stream.
    async fn send(&mut self, request: Request) -> Result<(), NoReply> {
        if self.requests_sent == 1 {
            self.open_stream().await?;
        }
        let last = request.last_log_id();
        let is_heartbeat = self.requests_sent == 0 && request.entries.is_empty();
        let Request { vote, prev_log_id, entries, leader_commit } = request;
        let request = PeerRequest::Append(AppendRequest { vote, prev_log_id, entries, leader_commit });
        let body = encode(&self.peer.message(request));

        if self.in_flight.is_empty() {
            self.waiting_since = Instant::now();
        }
        let timeout = if is_heartbeat {
            self.heartbeat_timeout
        } else {
            APPEND_TIMEOUT * (1 + (body.len() >> 20) as u32)
        };
        self.in_flight.push_back(Sent { previous: prev_log_id, last, timeout });
        self.requests_sent += 1;
        self.requests.try_send(body).map_err(|closed| NoReply::new(&closed))
    }

    /// Changes from single calls to a stream. No request may be in flight. That holds for the second request, because until then
    /// `requests` has room for only one.
    async fn open_stream(&mut self) -> Result<(), NoReply> {
        let address = &self.peer.address;
        let (requests, queued) = mpsc::channel(WINDOW);
        let opened = timeout(APPEND_TIMEOUT, self.peer.peers.transport.replicate(address, queued))
            .await
            .unwrap_or_else(|_| Err(TIMED_OUT.to_owned()))
            .map_err(|why| PeerError::Unreachable { address: address.clone(), why });
        self.replies = self.peer.check_reachable(opened)?;
        self.requests = requests;
        Ok(())
    }

    /// Matches a reply with the oldest request. `check_reachable` logs a change of the follower's reachability, and turns a
    /// failure into openraft's error.
    fn receive(&mut self, answer: Result<Vec<u8>, String>) -> Result<Outcome, NoReply> {
        let reply = self.peer.check_reachable(read_reply(&self.peer.address, answer))?;
        let (PeerReply::Append(Ok(reply)), Some(sent)) = (reply, self.in_flight.pop_front()) else {
            return Err(self.peer.unexpected_reply());
        };
        self.waiting_since = Instant::now();
        match (reply, sent.previous) {
            (AppendReply::Success, _) => Ok(Ok(sent.last)),
            (AppendReply::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (AppendReply::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            // A conflict means that the follower lacks the previous entry, so a request without one cannot have a conflict. No
            // node sends `Unused`.
            (AppendReply::Conflict, None) | (AppendReply::Unused, _) => Err(self.peer.unexpected_reply()),
        }
    }
}

/// Waits until a time, or forever without one.
async fn reach(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

impl NetStreamAppend<TypeConfig> for Peer {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<Outcome, RPCError<TypeConfig>>>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = Request> + Send + Unpin + 'static,
    {
        let outcomes =
            stream::unfold(Some(Pipeline::new(self, input.boxed(), &option)), |pipeline| async move {
                let mut pipeline = pipeline?;
                let outcome = pipeline.next_outcome().await.transpose()?;
                // The requests after a failed one cannot succeed.
                let goes_on = matches!(outcome, Ok(Ok(_)));
                Some((outcome.map_err(RPCError::from), goes_on.then_some(pipeline)))
            });
        Box::pin(std::future::ready(Ok(outcomes.boxed())))
    }
}
