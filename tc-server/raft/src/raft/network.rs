//! Implements the network traits of the `openraft` library, through which this node sends requests to another node.
//!
//! This file has the requests of elections and of leadership transfers. `replication` sends log entries, and `snapshot_transfer`
//! sends snapshots.

use super::TypeConfig;
use super::identity::Identity;
use super::message::{PeerMessage, PeerReply, PeerRequest, TransferRejection, TransferRequest, VoteRequest};
use super::peers::{PeerError, Peers};
use openraft::BasicNode;
use openraft::errors::{RPCError, Unreachable};
use openraft::network::{Backoff, NetBackoff, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    self, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteResponse,
};
use std::sync::Arc;
use std::time::Duration;

/// The pause before an unreachable node is tried again. It is short, so that a node catches up quickly after a brief outage.
const BACKOFF: Duration = Duration::from_millis(150);

/// Why a request has no usable reply.
pub(super) type NoReply = Unreachable<TypeConfig>;

/// Makes a `Peer` for each node that openraft wants to reach.
pub(super) struct Network {
    /// The ids of this node and of its cluster.
    pub identity: Identity,
    pub peers: Arc<Peers>,
}

/// One other node.
pub(super) struct Peer {
    /// The ids of this node, the sender, and of its cluster.
    identity: Identity,
    /// The id of the other node.
    node: u64,
    pub peers: Arc<Peers>,
    pub address: String,
}

impl Peer {
    pub(crate) fn message(&self, request: PeerRequest) -> PeerMessage {
        PeerMessage { cluster: self.identity.cluster, from: self.identity.node, to: self.node, request }
    }

    pub(crate) async fn ask(&self, request: PeerRequest, limit: Duration) -> Result<PeerReply, NoReply> {
        self.check_reachable(self.peers.ask(&self.address, &self.message(request), limit).await)
    }

    /// Logs a change of the node's reachability, and converts a failure to openraft's error.
    pub(crate) fn check_reachable<T>(&self, reply: Result<T, PeerError>) -> Result<T, NoReply> {
        self.peers.log_reachability(self.node, &self.address, reply.as_ref().err().map(ToString::to_string));
        reply.map_err(|error| Unreachable::new(&error))
    }

    /// Extracts the answer to a vote or pre-vote request from a reply.
    fn vote_in(&self, reply: PeerReply) -> Result<VoteResponse<TypeConfig>, NoReply> {
        let PeerReply::Vote(Ok(reply)) = reply else { return Err(self.unexpected_reply()) };
        Ok(VoteResponse::new(reply.vote, reply.last_log_id, reply.vote_granted))
    }

    pub(crate) fn unexpected_reply(&self) -> NoReply {
        Unreachable::from_string(format!("unexpected reply from node {}", self.node))
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, node: u64, at: &BasicNode) -> Peer {
        Peer { identity: self.identity, node, peers: Arc::clone(&self.peers), address: at.addr.clone() }
    }
}

impl NetBackoff<TypeConfig> for Peer {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

impl NetVote<TypeConfig> for Peer {
    async fn vote(
        &mut self,
        rpc: raft::VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let candidate = VoteRequest { vote: rpc.vote, last_log_id: rpc.last_log_id };
        let request = match rpc.leadership_transfer_from {
            Some(leader) => PeerRequest::TransferVote(candidate, leader),
            None => PeerRequest::Vote(candidate),
        };
        Ok(self.vote_in(self.ask(request, option.hard_ttl()).await?)?)
    }

    async fn pre_vote(
        &mut self,
        rpc: raft::VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let candidate = VoteRequest { vote: rpc.vote, last_log_id: rpc.last_log_id };
        Ok(self.vote_in(self.ask(PeerRequest::PreVote(candidate), option.hard_ttl()).await?)?)
    }
}

impl NetTransferLeader<TypeConfig> for Peer {
    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let transfer = TransferRequest {
            leader: *rpc.from_leader(),
            successor: *rpc.to_node_id(),
            last_log_id: rpc.last_log_id().copied(),
        };
        match self.ask(PeerRequest::Transfer(transfer), option.hard_ttl()).await? {
            PeerReply::Done => Ok(Ok(())),
            PeerReply::TransferRejected(TransferRejection::VoteChanged { expected, actual }) => {
                Ok(Err(TransferLeaderError::VoteChanged { expected, actual }))
            }
            PeerReply::TransferRejected(TransferRejection::LogNotFlushed { expected, actual }) => {
                Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual }))
            }
            _ => Err(self.unexpected_reply().into()),
        }
    }
}
