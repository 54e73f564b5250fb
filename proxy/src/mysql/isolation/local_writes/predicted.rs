//! What a lone UPDATE gives to unique columns and foreign keys, asked before it together with its rows.
//!
//! So the coordinator can be asked at once. That it came so is proved in the message of the COMMIT, which is not run else.

use super::{
    commit::COMMIT,
    entries::changed,
    write_set::{Mark, Touched, described},
};
use crate::{
    isolation::locks::Locks,
    mysql::{Answer, End, Session, diagnostics::Leavings},
    txn::ClientError,
    wire::mysql::reply::OkPacket,
};
use atone_undo_log::mysql::capture;
use bytes::Bytes;

/// What the proof fails with, "value is out of range".
const OTHERWISE: u16 = 1690;

/// What is expected.
pub struct Foresight {
    /// What must be free if it comes so.
    locks: Locks,
    /// Statements of which one fails if it does not.
    proof: Vec<String>,
}

/// What is expected of the only thing written. None: nothing, or the proof would be longer than `most`.
pub fn foresight(marks: &[Mark], most: usize) -> Option<Foresight> {
    let [Mark::Rows { entry, rows, foreseen, again: true, .. }] = marks else { return None };
    let table = described(entry).filter(|_| !rows.is_empty() && foreseen.len() == rows.len())?;
    let now: Vec<_> =
        foreseen.iter().map(|row| capture::decode(table, row.clone())).collect::<Option<_>>()?;
    let proof = capture::proof(table, foreseen)?;
    let length: usize = proof.iter().map(|statement| statement.len() + 2).sum();
    (length + 1024 <= most).then(|| Foresight { locks: changed(&entry.name, rows, &now), proof })
}

impl Session {
    /// Commits an UPDATE that stood alone; what the client is told of it then.
    pub async fn commit_as_foreseen(
        &mut self,
        foresight: Foresight,
        touched: &Touched,
        told: (&OkPacket, &Bytes),
        mut left: Leavings,
    ) -> Result<Result<Vec<u8>, Vec<u8>>, End> {
        let Foresight { locks, proof } = foresight;
        let mut expected = Touched::default();
        expected.add(vec![Mark::Keys(locks)]);
        if let Err(failure) = self.check(&expected).await? {
            self.roll_back_locally().await?;
            return Ok(Err(failure.payload()));
        }
        let text = format!("{}; {COMMIT}", proof.join("; "));
        let mut answers = left.run_together(&mut self.backside, &text).await?;
        let last = answers.pop();
        if answers.len() == proof.len() {
            return self.committed(last, Some(told), left).await;
        }
        match last {
            Some(Answer::Error(error)) if error.code == OTHERWISE => {
                self.commit_alone(touched, Some(told), left).await
            }
            // Of a deadlock, say: then the local transaction is over already, and another COMMIT would succeed.
            Some(Answer::Error(error)) => {
                self.roll_back_locally().await?;

                Ok(Err(ClientError::database(error.code, &error.message()).payload()))
            }
            _ => Err(End::Done),
        }
    }
}
