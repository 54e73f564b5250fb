//! Judges a run: nothing that was rolled back has come back, and no transaction has failed for a change that it cannot have read.

use super::executor::Outcome;

/// The words before the xid in the error of a transaction that has read an undone change.
const BEFORE_WRITER: &str = "saw a change of global transaction ";
/// The words after that xid.
const UNDONE: &str = "which has rolled back";

/// Why a commit at `read_checked` has given up its wait for a writer.
pub(crate) enum CommitError {
    Timeout,
    Cycle,
}

impl CommitError {
    pub(crate) fn of(outcome: &Outcome) -> Option<Self> {
        let message = outcome.error.as_ref().filter(|message| message.contains("The read was"))?;
        // The error of a global commit names both causes. Only an impatient transaction reaches its timeout.
        if message.contains("timeout") && (outcome.xid.is_none() || outcome.is_impatient) {
            Some(Self::Timeout)
        } else if message.contains("deadlock") {
            Some(Self::Cycle)
        } else {
            None
        }
    }
}

/// While the leader stays, every read can be checked and every decision is answered.
pub(crate) fn check_no_sign_of_an_outage(outcomes: &[Outcome]) -> Result<(), String> {
    match outcomes.iter().find(|outcome| outcome.met_outage) {
        Some(outcome) => Err(format!("transaction {} failed as if the leader had been lost", outcome.number)),
        None => Ok(()),
    }
}

/// `stored` has the column `v` of every row at the end. `counted` is how many commits the coordinator has let go on without a
/// decision that they waited for.
pub(crate) fn check_nothing_came_back(
    outcomes: &[Outcome],
    stored: &[i32],
    counted: u64,
) -> Result<(), String> {
    let undone =
        Vec::from_iter(outcomes.iter().filter(|outcome| !outcome.committed).map(|outcome| outcome.number));
    let rests_on_undone =
        |outcome: &&Outcome| outcome.committed && outcome.seen.iter().any(|seen| undone.contains(seen));
    let wrong = Vec::from_iter(outcomes.iter().filter(rests_on_undone).map(|outcome| outcome.number));
    if wrong.len() as u64 > counted {
        return Err(format!(
            "the transactions {wrong:?} committed after reading an undone change; the metric counted {counted}"
        ));
    }
    let is_stored = |number: &&i32| stored.iter().any(|value| value & (1 << **number) != 0);
    match undone.iter().find(is_stored) {
        Some(number) if wrong.is_empty() => {
            Err(format!("a row holds a value of the undone transaction {number}"))
        }
        _ => Ok(()),
    }
}

/// Returns how many transactions have failed for a read. Each must name an undone transaction that had changed a row of that read.
pub(crate) fn check_errors(outcomes: &[Outcome]) -> Result<u64, String> {
    let mut failed = 0;
    for reader in outcomes {
        let Some(message) = &reader.error else { continue };
        if !message.contains(UNDONE) {
            continue;
        }
        let (_, rest) = message.split_once(BEFORE_WRITER).expect("the error names the writer");
        let prefix = String::from_iter(rest.chars().take_while(char::is_ascii_alphanumeric));
        let is_named = |writer: &&Outcome| writer.xid.as_ref().is_some_and(|xid| xid.starts_with(&prefix));
        let explains = |writer: &Outcome| {
            let is_read = |write: &_| reader.reads.iter().any(|read| read.meets(*write, writer.number));
            !writer.committed && writer.ended_at > reader.began_at && writer.writes.iter().any(is_read)
        };
        if !outcomes.iter().filter(is_named).any(explains) {
            return Err(format!(
                "transaction {} failed for a change that it cannot have read",
                reader.number
            ));
        }
        failed += 1;
    }
    Ok(failed)
}
