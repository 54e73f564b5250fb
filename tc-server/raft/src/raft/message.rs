//! Messages between the nodes of a cluster, encoded as a version byte and postcard. The order of fields and
//! variants must not change.
//!
//! Raft's requests and replies have types of their own here, because the types of the library openraft change between its
//! releases. `peers` transports them, and `Node::answer` and `cluster` handle them.
//!
//! A `Vote` is a term with the node that was voted for in it. A leader sends its own to prove its term. A `LogId` names a log
//! entry by its term and index.

use super::identity::ClusterId;
use super::{LogEntry, LogId, Membership, Vote};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The format version. A later release must keep writing this one until all nodes are upgraded.
pub(crate) const VERSION: u8 = 1;
/// The most bytes that an encoded heartbeat can have.
const MAX_HEARTBEAT: usize = 64;

/// An addressed request. The address lets a wiped node, or another node at the same network address, reject
/// it.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerMessage {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender's node id.
    pub from: u64,
    /// The recipient's node id.
    pub to: u64,
    /// The request.
    pub request: PeerRequest,
}

/// A request from one node to another.
#[derive(Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Raft's AppendEntries. Without entries it is a heartbeat.
    Append(AppendRequest),
    /// Raft's RequestVote.
    Vote(VoteRequest),
    /// A chunk of Raft's InstallSnapshot.
    Snapshot(SnapshotChunk),
    /// Asks a node to describe itself. `cluster`, `from` and `to` are ignored.
    Describe,
    /// Tells a node that belongs to no cluster yet to become node `to` of `cluster`.
    Join,
    /// Tells a node that it was removed.
    Leave,
    /// No node sends this. It keeps the numbers of the later variants.
    Unused,
    /// The last committed index that each node has acknowledged, by node id. The leader sends it to all others. A node that later
    /// starts with a shorter log than it has acknowledged has lost data, as by a restore from an old backup.
    Acknowledged(BTreeMap<u64, u64>),
    /// A client's request to the HTTP API.
    Api(ApiRequest),
    /// A request that concerns the clients of Seata, another transaction manager whose protocol the coordinator serves. Such a
    /// client may be connected to any node. The node's module `seata` encodes the request.
    Seata(Vec<u8>),
    /// The leader with this vote is alive. See `heartbeats`.
    Heartbeat(Vote),
    /// The leader names its successor, and ends its followers' leases. During a *lease*, a follower refuses other candidates.
    Transfer(TransferRequest),
    /// The RequestVote of such a successor, with the vote of the leader that has named it.
    TransferVote(VoteRequest, Vote),
    /// Asks whether the node would grant this vote. Nothing changes on it.
    PreVote(VoteRequest),
}

/// Raft's AppendEntries.
#[derive(Debug, Serialize, Deserialize)]
pub struct AppendRequest {
    /// The leader's vote.
    pub vote: Vote,
    /// The entry before `entries`.
    pub prev_log_id: Option<LogId>,
    /// The entries to store.
    pub entries: Vec<LogEntry>,
    /// The last committed entry.
    pub leader_commit: Option<LogId>,
}

/// The reply to an [`AppendRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub enum AppendReply {
    /// All entries are durable.
    Success,
    /// No node sends this. It keeps the numbers of the later variants.
    Unused,
    /// The follower lacks the previous entry.
    Conflict,
    /// The follower knows of this later election.
    HigherVote(Vote),
}

/// Raft's RequestVote.
#[derive(Debug, Serialize, Deserialize)]
pub struct VoteRequest {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
}

/// The reply to a [`VoteRequest`], with the voter's own vote and last entry.
#[derive(Debug, Serialize, Deserialize)]
pub struct VoteReply {
    pub vote: Vote,
    pub vote_granted: bool,
    pub last_log_id: Option<LogId>,
}

/// A leadership transfer.
#[derive(Debug, Serialize, Deserialize)]
pub struct TransferRequest {
    pub leader: Vote,
    pub successor: u64,
    /// The successor starts its election once it has this entry.
    pub last_log_id: Option<LogId>,
}

/// Why a successor starts no election.
#[derive(Debug, Serialize, Deserialize)]
pub enum TransferRejection {
    /// It knows of a later election.
    VoteChanged { expected: Vote, actual: Vote },
    /// It has not flushed the leader's last entry in time.
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

/// A part of a snapshot's file: the bytes `data`, which begin at `offset`. `vote` is the leader's. `last_log_id` and
/// `last_membership` describe the whole snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotChunk {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
    pub last_membership: Membership,
    /// Tells the snapshots of one leader apart.
    pub snapshot_id: String,
    pub offset: u64,
    pub data: Vec<u8>,
    pub is_last: bool,
}

/// The error type of the replies to Raft. It has no value, because a failure is a [`PeerReply::Refused`]. The `Result` around those
/// replies is part of their encoding.
#[derive(Debug, Serialize, Deserialize)]
pub enum NoError {}

/// A request to the HTTP API that a node passes on.
#[derive(Serialize, Deserialize)]
pub struct ApiRequest {
    /// The HTTP method.
    pub method: String,
    /// The path and query string.
    pub target: String,
    /// The client's `Authorization` header.
    pub authorization: Option<Vec<u8>>,
    /// The client's address.
    pub client: std::net::SocketAddr,
    /// The JSON body.
    pub body: Vec<u8>,
}

/// Shows only the method and the target, because `authorization` holds the client's secret token.
impl std::fmt::Debug for ApiRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.method, self.target)
    }
}

/// The response to an [`ApiRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ApiResponse {
    /// The HTTP status.
    pub status: u16,
    /// The JSON body.
    pub body: Vec<u8>,
}

/// The reply to a [`PeerRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub enum PeerReply {
    /// To `Append`.
    Append(Result<AppendReply, NoError>),
    /// To `Vote` and `PreVote`.
    Vote(Result<VoteReply, NoError>),
    /// To `Snapshot`: the follower's vote.
    Snapshot(Result<Vote, NoError>),
    /// To `Describe`.
    Node(Description),
    /// The request succeeded.
    Done,
    /// The request was refused for this reason, and nothing was done.
    Refused(String),
    /// To `Api`.
    Api(ApiResponse),
    /// To `Seata`.
    Seata(Vec<u8>),
    /// To `Transfer`, in place of `Done`.
    TransferRejected(TransferRejection),
}

/// A node as it describes itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// Its cluster id and node id; `None` while it waits to join.
    pub member_of: Option<(ClusterId, u64)>,
    /// Its HTTP address.
    pub http: String,
    /// Its software version.
    pub release: String,
    /// The last entry it has applied.
    pub applied: u64,
    /// Its copy of the indexes in `PeerRequest::Acknowledged`.
    pub reached: BTreeMap<u64, u64>,
}

/// Why a peer message cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// It has another format version.
    #[error("the peer uses peer protocol version {0}, this node {VERSION}: upgrade one release at a time")]
    Version(u8),
    /// It is malformed.
    #[error("malformed peer message")]
    Damaged,
}

/// Encodes a request or reply.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    // Only a type of unknown length can fail, and these messages have none. An empty result would fail to
    // decode.
    postcard::to_extend(message, vec![VERSION]).unwrap_or_default()
}

/// Decodes a request or reply. Never panics.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match bytes.split_first() {
        Some((&VERSION, body)) => postcard::from_bytes(body).map_err(|_| DecodeError::Damaged),
        Some((other, _)) => Err(DecodeError::Version(*other)),
        None => Err(DecodeError::Damaged),
    }
}

/// Whether an encoded request is a heartbeat. It takes no longer for a large request.
pub fn is_heartbeat(bytes: &[u8]) -> bool {
    bytes.len() <= MAX_HEARTBEAT
        && matches!(decode(bytes), Ok(PeerMessage { request: PeerRequest::Heartbeat(_), .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_round_trips_and_another_version_is_reported() {
        let reached = BTreeMap::from([(1, 70), (2, 71)]);
        let message = PeerMessage {
            cluster: ClusterId::random(),
            from: 1,
            to: 2,
            request: PeerRequest::Acknowledged(reached.clone()),
        };
        let mut bytes = encode(&message);
        let read: PeerMessage = decode(&bytes).unwrap();
        assert!(read.cluster == message.cluster && (read.from, read.to) == (1, 2));
        assert!(matches!(read.request, PeerRequest::Acknowledged(decoded) if decoded == reached));
        bytes[0] = 9;
        assert_eq!(decode::<PeerMessage>(&bytes).unwrap_err(), DecodeError::Version(9));
        assert_eq!(decode::<PeerMessage>(&[]).unwrap_err(), DecodeError::Damaged);
        assert_eq!(decode::<PeerMessage>(&[VERSION, 1]).unwrap_err(), DecodeError::Damaged);
    }

    #[test]
    fn the_longest_heartbeat_is_recognized() {
        let cluster = ClusterId::try_from("f".repeat(16)).unwrap();
        let message = |request| encode(&PeerMessage { cluster, from: u64::MAX, to: u64::MAX, request });
        let vote = Vote::new_committed(u64::MAX, u64::MAX);
        assert!(is_heartbeat(&message(PeerRequest::Heartbeat(vote))));
        assert!(!is_heartbeat(&message(PeerRequest::Leave)));
    }

    /// During a rolling upgrade, nodes of two releases exchange these bytes.
    #[test]
    fn the_encoding_is_stable() {
        let cluster = ClusterId::try_from("0000000000000abc".to_owned()).unwrap();
        let message = |request| encode(&PeerMessage { cluster, from: 1, to: 2, request });
        let node = Description {
            member_of: Some((cluster, 3)),
            http: "http://a:1".into(),
            release: "0.1.0".into(),
            applied: 300,
            reached: BTreeMap::from([(1, 7)]),
        };
        let vote = || VoteRequest { vote: Vote::new(5, 1), last_log_id: None };
        let leader = Vote::new_committed(5, 1);
        let id = |index| crate::raft::log_id(4, 2, index);
        let members = openraft::Membership::from(BTreeMap::from([(1, openraft::BasicNode::new("a:1"))]));
        let entry = LogEntry { log_id: id(8), payload: openraft::EntryPayload::Membership(members.clone()) };
        let append = AppendRequest {
            vote: leader,
            prev_log_id: Some(id(7)),
            entries: vec![entry],
            leader_commit: Some(id(6)),
        };
        let chunk = SnapshotChunk {
            vote: leader,
            last_log_id: Some(id(9)),
            last_membership: Membership::new(Some(id(8)), members),
            snapshot_id: "id".into(),
            offset: 300,
            data: vec![1, 2],
            is_last: true,
        };
        let bytes = [
            message(PeerRequest::Vote(vote())),
            message(PeerRequest::Describe),
            message(PeerRequest::Join),
            message(PeerRequest::Leave),
            message(PeerRequest::Unused),
            message(PeerRequest::Acknowledged(BTreeMap::from([(1, 70)]))),
            encode(&PeerReply::Node(node)),
            encode(&PeerReply::Done),
            encode(&PeerReply::Refused("why".into())),
            message(PeerRequest::Heartbeat(leader)),
            encode(&PeerRequest::Append(append)),
            encode(&PeerRequest::Snapshot(chunk)),
            encode(&PeerReply::Append(Ok(AppendReply::Success))),
            encode(&PeerReply::Append(Ok(AppendReply::Conflict))),
            encode(&PeerReply::Append(Ok(AppendReply::HigherVote(leader)))),
            encode(&PeerReply::Vote(Ok(VoteReply {
                vote: leader,
                vote_granted: false,
                last_log_id: Some(id(7)),
            }))),
            encode(&PeerReply::Snapshot(Ok(leader))),
        ];
        let hex = |bytes: &Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let decoded: Vec<String> = bytes.iter().map(hex).collect();
        assert_eq!(decoded, include_str!("../../tests/golden/letters.txt").lines().collect::<Vec<_>>());
    }
}
