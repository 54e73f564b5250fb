//! Judges a run: no read has shown a change that was rolled back, and no such change has come back.

use super::executor::Outcome;

/// While the leader stays, every read can be checked and every decision is answered.
pub(crate) fn check_no_sign_of_an_outage(outcomes: &[Outcome]) -> Result<(), String> {
    match outcomes.iter().find(|outcome| outcome.met_outage) {
        Some(outcome) => Err(format!("transaction {} failed as if the leader had been lost", outcome.number)),
        None => Ok(()),
    }
}

/// `stored` has the column `v` of every row at the end.
pub(crate) fn check_nothing_came_back(outcomes: &[Outcome], stored: &[i32]) -> Result<(), String> {
    for undone in outcomes.iter().filter(|outcome| !outcome.committed).map(|outcome| outcome.number) {
        if let Some(reader) = outcomes.iter().find(|reader| reader.seen.contains(&undone)) {
            return Err(format!("transaction {} has read an undone change of {undone}", reader.number));
        } else if stored.iter().any(|value| value & (1 << undone) != 0) {
            return Err(format!("a row holds a value of the undone transaction {undone}"));
        }
    }
    Ok(())
}
