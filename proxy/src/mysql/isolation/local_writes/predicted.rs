//! What a lone UPDATE gives to unique columns and foreign keys, asked before it together with its rows.
//!
//! So the coordinator can be asked at once. That it came so is proved in the message of the COMMIT, which is not run else.

use super::{
    commit::COMMIT,
    entries::changed,
    write_set::{WriteEntry, WriteSet, described},
};
use crate::{
    isolation::locks::Locks,
    mysql::{End, QueryResult, Session, diagnostics::PendingDiagnostics},
    txn::ClientError,
    wire::mysql::reply::OkPacket,
};
use atone_undo_log::mysql::capture;
use bytes::Bytes;

/// What the proof fails with, "value is out of range".
const PREDICTION_FAILED: u16 = 1690;

/// What is expected.
pub struct Prediction {
    /// What must be free if it comes so.
    locks: Locks,
    /// Statements of which one fails if it does not.
    proof: Vec<String>,
}

/// What is expected of the only thing written. None: nothing, or the proof would be longer than `most`.
pub fn prediction(entries: &[WriteEntry], most: usize) -> Option<Prediction> {
    let [WriteEntry::Rows { entry, rows, foreseen, again: true, .. }] = entries else { return None };
    let table = described(entry).filter(|_| !rows.is_empty() && foreseen.len() == rows.len())?;
    let now: Vec<_> =
        foreseen.iter().map(|row| capture::decode(table, row.clone())).collect::<Option<_>>()?;
    let proof = capture::proof(table, foreseen)?;
    let length: usize = proof.iter().map(|statement| statement.len() + 2).sum();
    (length + 1024 <= most).then(|| Prediction { locks: changed(&entry.name, rows, &now), proof })
}

impl Session {
    /// Commits an UPDATE that stood alone; what the client is told of it then.
    pub async fn commit_as_predicted(
        &mut self,
        prediction: Prediction,
        local_writes: &WriteSet,
        reply: (&OkPacket, &Bytes),
        mut left: PendingDiagnostics,
    ) -> Result<Result<Vec<u8>, Vec<u8>>, End> {
        let Prediction { locks, proof } = prediction;
        let mut expected = WriteSet::default();
        expected.add(vec![WriteEntry::Keys(locks)]);
        if let Err(failure) = self.check(&expected).await? {
            self.roll_back_local().await?;
            return Ok(Err(failure.payload()));
        }
        let text = format!("{}; {COMMIT}", proof.join("; "));
        let mut results = left.run_together(&mut self.server, &text).await?;
        let last = results.pop();
        if results.len() == proof.len() {
            return self.committed(last, Some(reply), left).await;
        }
        match last {
            Some(QueryResult::Error(error)) if error.code == PREDICTION_FAILED => {
                self.check_and_commit(local_writes, Some(reply), left).await
            }
            // Of a deadlock, say: then the local transaction is over already, and another COMMIT would succeed.
            Some(QueryResult::Error(error)) => {
                self.roll_back_local().await?;

                Ok(Err(ClientError::database(error.code, &error.message()).payload()))
            }
            _ => Err(End::Done),
        }
    }
}
