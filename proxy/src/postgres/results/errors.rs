//! Decides what the client sees of a server error. The proxy's own queries and its extra columns raise errors that would only confuse.

use crate::postgres::{
    link::{Link, RunResult},
    transaction::{Transaction, disproved, says_uncounted},
};
use crate::{txn::ClientError, wire::postgres::Fault};

/// undefined_column
const UNDEFINED_COLUMN: &str = "42703";

/// undefined_function
const UNDEFINED_FUNCTION: &str = "42883";

/// feature_not_supported
const NOT_SUPPORTED: &str = "0A000";

/// Without the counters, capture cannot be proven complete.
pub const UNCOUNTED: &str = "a session whose track_counts is off";

/// Puts the right error into the reply, and starts skipping. `in_rewritten`: a rewritten statement has not completed.
pub fn explain_error(link: &mut Link, txn: &mut Transaction, ran: &RunResult, in_rewritten: bool) {
    let Some((error, is_forwarded)) = &ran.error else { return };
    let fault = Fault::read(error.body());
    // The plan of a shared statement is outdated, or the statement is gone.
    if [NOT_SUPPORTED, "26000", "42"].iter().any(|state| fault.state.starts_with(state)) {
        link.statements.stop_sharing();
    }
    if *is_forwarded {
        if let Some(what) = uncapturable(&fault).filter(|_| in_rewritten && txn.binding.is_bound()) {
            link.reply.bytes.truncate(link.reply.bytes.len().saturating_sub(error.frame.len()));
            return link.refuse(&ClientError::unprotected(what));
        }
        return link.recovery.failed();
    }
    // The failed query has made the server skip the client's COMMIT.
    link.recovery.commit_refused();
    if ["57", "XX", "40P01"].iter().any(|state| fault.state.starts_with(state)) {
        // A cancel, deadlock, shutdown or internal server error is the client's to see.
        return link.fail(&error.frame);
    }
    if ran.writes.is_empty() && txn.targets.confirmation_failed() {
        return;
    }
    let disproof = disproved(&fault.message).map(ClientError::written_by_read);
    match disproof.or_else(|| says_uncounted(&fault.message).then(|| ClientError::unprotected(UNCOUNTED))) {
        Some(failure) => {
            link.reply.bytes.truncate(ran.last_complete.unwrap_or(usize::MAX));
            link.refuse(&failure);
        }
        None => {
            let what = format!("an internal query of the proxy failed: {} ({})", fault.message, fault.state);
            link.statements.own.forget_all();
            link.refuse(&ClientError::internal(&what));
        }
    }
}

/// The construct that has made the server reject the extra columns.
fn uncapturable(fault: &Fault) -> Option<String> {
    let says = |words: &str| fault.message.contains(words);
    Some(match fault.state.as_str() {
        UNDEFINED_COLUMN if says("tableoid") => {
            "a write to, or a read FOR UPDATE of, something other than a table (a view, most likely)".into()
        }
        NOT_SUPPORTED if says("RETURNING on relation") => {
            "a write to a table or view whose rules rewrite statements".into()
        }
        UNDEFINED_FUNCTION if says("no binary output function") => {
            format!("a write to a table with a column that cannot be captured ({})", fault.message)
        }
        _ => return None,
    })
}
