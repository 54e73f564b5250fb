//! Sends a snapshot to a follower in chunks, and puts the chunks together there.

use super::message::{PeerReply, PeerRequest, SnapshotChunk};
use super::network::Peer;
use super::{Snapshot, SnapshotMeta, TypeConfig, Vote};
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption};
use openraft::raft::SnapshotResponse;
use std::sync::{Mutex, PoisonError};

/// The bytes in one chunk.
const CHUNK: usize = 3 << 20;

/// Cuts a snapshot's file into chunks. `vote` names the sending leader and its term.
fn chunks(vote: Vote, snapshot: &Snapshot) -> impl Iterator<Item = SnapshotChunk> + Send {
    let Snapshot { meta, snapshot: bytes } = snapshot;
    let snapshot_id = format!("{}-{:08x}", meta.last_log_id.map_or(0, |id| id.index), crc32fast::hash(bytes));
    (0..bytes.len()).step_by(CHUNK).map(move |offset| {
        let end = bytes.len().min(offset + CHUNK);
        SnapshotChunk {
            vote,
            last_log_id: meta.last_log_id,
            last_membership: meta.last_membership.clone(),
            snapshot_id: snapshot_id.clone(),
            offset: offset as u64,
            data: bytes[offset..end].to_vec(),
            is_last: end == bytes.len(),
        }
    })
}

impl NetSnapshot<TypeConfig> for Peer {
    type SnapshotData = Vec<u8>;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut cancel = std::pin::pin!(cancel);
        for chunk in chunks(vote, &snapshot) {
            let reply = tokio::select! {
                biased;
                closed = &mut cancel => return Err(closed.into()),
                reply = self.ask(PeerRequest::Snapshot(chunk), option.hard_ttl()) => reply?,
            };
            let PeerReply::Snapshot(Ok(their_vote)) = reply else {
                return Err(self.unexpected_reply().into());
            };

            // The follower knows of a later term. Its vote makes openraft step down.
            if their_vote > vote {
                return Ok(SnapshotResponse::new(their_vote));
            }
        }
        Ok(SnapshotResponse::new(vote))
    }
}

/// The snapshot that a follower is receiving.
#[derive(Default)]
pub(super) struct IncomingSnapshot(Mutex<Option<Prefix>>);

/// The chunks that have arrived so far.
struct Prefix {
    leader: Vote,
    snapshot_id: String,
    bytes: Vec<u8>,
}

/// What a follower has after a chunk.
pub(super) enum Received {
    /// More chunks must follow.
    Part,
    /// The snapshot is complete.
    Whole(Snapshot),
    /// An earlier chunk is missing, as after a restart. The leader must begin again.
    Gap,
}

impl IncomingSnapshot {
    /// Adds a chunk. One at offset 0 starts a new snapshot, and drops any unfinished one.
    pub(crate) fn add(&self, chunk: SnapshotChunk) -> Received {
        let mut incoming = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if chunk.offset == 0 {
            *incoming = Some(Prefix {
                leader: chunk.vote,
                snapshot_id: chunk.snapshot_id.clone(),
                bytes: Vec::new(),
            });
        }
        let is_continued = |prefix: &mut Prefix| {
            prefix.leader == chunk.vote
                && prefix.snapshot_id == chunk.snapshot_id
                && chunk.offset <= prefix.bytes.len() as u64
        };
        let Some(mut prefix) = incoming.take_if(is_continued) else { return Received::Gap };

        // A chunk comes twice if its reply was lost.
        prefix.bytes.truncate(chunk.offset as usize);
        prefix.bytes.extend(chunk.data);
        if !chunk.is_last {
            *incoming = Some(prefix);
            return Received::Part;
        }
        let meta = SnapshotMeta { last_log_id: chunk.last_log_id, last_membership: chunk.last_membership };
        Received::Whole(Snapshot { meta, snapshot: prefix.bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_may_repeat_but_none_may_be_missing_or_foreign() {
        let bytes = [vec![1; CHUNK], vec![2; CHUNK], vec![3]].concat();
        let snapshot = Snapshot { meta: SnapshotMeta::default(), snapshot: bytes };
        let incoming = IncomingSnapshot::default();
        let add =
            |term, number| incoming.add(chunks(Vote::new_committed(term, 1), &snapshot).nth(number).unwrap());

        assert!(matches!(add(1, 1), Received::Gap));
        assert!(matches!(add(1, 0), Received::Part));
        assert!(matches!(add(1, 2), Received::Gap));
        assert!(matches!(add(2, 1), Received::Gap));
        assert!(matches!(add(1, 1), Received::Part));
        assert!(matches!(add(1, 1), Received::Part));
        assert!(matches!(add(1, 2), Received::Whole(whole) if whole.snapshot == snapshot.snapshot));
    }
}
