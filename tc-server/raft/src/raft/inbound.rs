//! Answers the Raft requests of other nodes.
//!
//! In openraft's terms, a *vote* is a term together with that term's leader. A *transfer* hands the leadership to a chosen
//! successor.

use super::message::{AppendRequest, PeerReply, PeerRequest, SnapshotChunk, TransferRejection};
use super::node::Node;
use super::replication::append_reply;
use super::snapshot_transfer::Received;
use atone_protocol::dyn_future;
use futures_util::stream::{BoxStream, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderError, TransferLeaderRequest};
use std::fmt::Display;
use std::sync::Arc;

fn refused(why: impl Display) -> PeerReply {
    PeerReply::Refused(why.to_string())
}

impl Node {
    /// Handles a Raft request from another node.
    #[dyn_future]
    pub async fn answer(&self, request: PeerRequest) -> PeerReply {
        match request {
            PeerRequest::Append(request) => {
                self.observe_append(&request);
                append_reply(self.raft.append_entries(request.into()).await)
            }
            PeerRequest::Vote(candidate) => self.answer_vote(candidate, None).await,
            PeerRequest::TransferVote(candidate, leader) => self.answer_vote(candidate, Some(leader)).await,
            PeerRequest::PreVote(candidate) => self.answer_pre_vote(candidate).await,
            PeerRequest::Snapshot(chunk) => self.answer_chunk(chunk).await,
            PeerRequest::Heartbeat(vote) => self.answer_heartbeat(vote),
            PeerRequest::Transfer(transfer) => {
                let request =
                    TransferLeaderRequest::new(transfer.leader, transfer.successor, transfer.last_log_id);
                // The leader watches for the next term. If this node cannot take over, an ordinary election follows.
                match self.raft.handle_transfer_leader(request).await {
                    Ok(Ok(())) => PeerReply::Done,
                    Ok(Err(TransferLeaderError::VoteChanged { expected, actual })) => {
                        PeerReply::TransferRejected(TransferRejection::VoteChanged { expected, actual })
                    }
                    Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual })) => {
                        PeerReply::TransferRejected(TransferRejection::LogNotFlushed { expected, actual })
                    }
                    Err(stopped) => refused(stopped),
                }
            }
            PeerRequest::Describe
            | PeerRequest::Join
            | PeerRequest::Leave
            | PeerRequest::Unused
            | PeerRequest::Acknowledged(_)
            | PeerRequest::Seata(_)
            | PeerRequest::Api(_) => refused("not a Raft request"),
        }
    }

    /// Handles AppendEntries requests in order, each without waiting for the flush of the previous one. The replies end after the
    /// first that is no success.
    pub fn answer_appends(
        self: &Arc<Self>,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, PeerReply> {
        let node = Arc::clone(self);
        let requests = requests.inspect(move |request| node.observe_append(request));
        self.raft.stream_append(requests.map(Into::into)).map(append_reply).boxed()
    }

    /// Resets the election timer, and notes the first commit index that this node learns from a current leader. The node has
    /// caught up once it has applied that entry.
    fn observe_append(&self, request: &AppendRequest) {
        if self.observe_leader(request.vote)
            && let Some(committed) = request.leader_commit
        {
            self.first_commit.get_or_init(|| committed.index);
        }
    }

    /// Stores one chunk of a snapshot, and installs the snapshot after its last chunk.
    async fn answer_chunk(&self, chunk: SnapshotChunk) -> PeerReply {
        let leader = chunk.vote;
        let own_vote = self.metrics().borrow_watched().vote;

        // The sender's term has ended. The vote in the reply tells it so.
        if leader < own_vote {
            return PeerReply::Snapshot(Ok(own_vote));
        }
        self.observe_leader(leader);
        match self.incoming_snapshot.add(chunk) {
            Received::Part => PeerReply::Snapshot(Ok(own_vote)),
            Received::Gap => refused("an earlier chunk of the snapshot is missing"),
            Received::Whole(snapshot) => {
                let installed = self.raft.install_full_snapshot(leader, snapshot).await;
                installed.map_or_else(refused, |reply| PeerReply::Snapshot(Ok(reply.vote)))
            }
        }
    }
}
