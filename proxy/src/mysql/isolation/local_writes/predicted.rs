//! Predicts the unique and foreign-key values of an autocommit UPDATE, in the query that locks its rows.
//!
//! The lock check then needs no further read. Assertions in front of the COMMIT verify the prediction, and
//! stop the COMMIT if it was wrong.

use super::{
    commit::{check_and_commit, check_writes, reply_to_commit},
    entries::changed,
    write_set::{WriteEntry, described},
};
use crate::{
    isolation::locks::Locks,
    mysql::{Connection, End, QueryResult, autocommit::COMMIT, diagnostics::PendingDiagnostics},
    txn::ClientError,
    wire::mysql::reply::OkPacket,
};
use atone_undo_log::mysql::capture;
use bytes::Bytes;

/// "Value is out of range", which a failed assertion raises.
const PREDICTION_FAILED: u16 = 1690;

/// The predicted effect of an UPDATE.
pub struct Prediction {
    /// The locks that must be free if it is right.
    locks: Locks,
    /// Assertions, one of which fails if it is wrong.
    proof: Vec<String>,
}

/// The prediction for a transaction's only write. `None` if there is none, or its assertions exceed `most`
/// bytes.
pub fn prediction(entries: &[WriteEntry], most: usize) -> Option<Prediction> {
    let [WriteEntry::Rows { entry, rows, predicted, again: true, .. }] = entries else { return None };
    let table = described(entry).filter(|_| !rows.is_empty() && predicted.len() == rows.len())?;
    let now: Vec<_> =
        predicted.iter().map(|row| capture::decode(table, row.clone())).collect::<Option<_>>()?;
    let proof = capture::proof(table, predicted)?;
    let length: usize = proof.iter().map(|statement| statement.len() + 2).sum();
    (length + 1024 <= most).then(|| Prediction { locks: changed(&entry.name, rows, &now), proof })
}

/// Checks and commits an autocommit UPDATE. Returns the client's OK payload or ERR payload.
pub async fn commit_as_predicted(
    conn: &mut Connection,
    prediction: Prediction,
    entries: &[WriteEntry],
    reply: (&OkPacket, &Bytes),
    mut left: PendingDiagnostics,
) -> Result<Result<Vec<u8>, Vec<u8>>, End> {
    let Prediction { locks, proof } = prediction;
    if let Err(failure) = check_writes(conn, &[WriteEntry::Keys(locks)]).await? {
        conn.roll_back().await?;
        return Ok(Err(failure.payload()));
    }
    let text = format!("{}; {COMMIT}", proof.join("; "));
    let mut results = left.run_together(&mut conn.server, &text).await?;
    let last = results.pop();
    if results.len() == proof.len() {
        return reply_to_commit(conn, last, Some(reply), left).await;
    }
    match last {
        Some(QueryResult::Error(error)) if error.code == PREDICTION_FAILED => {
            check_and_commit(conn, entries, Some(reply), left).await
        }
        // After a deadlock, for example, the transaction is already gone and another COMMIT would report
        // success.
        Some(QueryResult::Error(error)) => {
            conn.roll_back().await?;

            Ok(Err(ClientError::database(error.code, &error.message()).payload()))
        }
        _ => Err(End::Done),
    }
}
