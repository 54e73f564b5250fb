//! Decides what the client sees of a server error. The proxy's own queries and its extra columns raise errors that would only confuse.
//!
//! A *rewritten* statement has the extra columns with which the proxy captures its rows. They include `tableoid`, the id of each
//! row's table. A `Fault` has the fields of an ErrorResponse, among them its SQLSTATE (`state`).
//!
//! After an error the server *skips* the client's messages until the next Sync, and `link.recovery` keeps track of that.
//! `link.fail` gives the client a server's error, and `link.refuse` one of the proxy.

use super::prediction::mispredicted;
use crate::{
    catalog::backend_of,
    error,
    link::{FirstError, Link, RunResult},
    transaction::{Running, Transaction, disproved, says_uncounted},
};
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::postgres::{Fault, Message};

/// The SQLSTATE `undefined_column`.
const UNDEFINED_COLUMN: &str = "42703";

/// The SQLSTATE `undefined_function`.
const UNDEFINED_FUNCTION: &str = "42883";

/// The SQLSTATE `feature_not_supported`.
const NOT_SUPPORTED: &str = "0A000";

/// The server function that rejects a prepared statement whose result type has changed.
const REVALIDATION: &str = "RevalidateCachedQuery";

/// The words for a refusal if the server keeps no row counters, its counts of changed rows. Without them, the proxy cannot prove
/// that it has captured every change.
pub(crate) const UNCOUNTED: &str = "a session whose track_counts is off";

/// Puts the right error into the reply, and starts skipping. It does nothing unless the round trip `ran` has had an error.
/// `unfinished` is the first rewritten statement that has not completed.
pub(crate) fn explain_error(
    link: &mut Link,
    txn: &mut Transaction,
    ran: &RunResult,
    unfinished: Option<&Running>,
) {
    let Some(FirstError { message: error, is_forwarded }) = &ran.error else { return };
    let fault = Fault::read(error.body());

    // A statement that the proxy keeps prepared may be outdated or gone: its result type has changed (0A000), it does not exist
    // (26000), a name or privilege fails (class 42), or the server reports an internal error (class XX). So the session stops
    // reusing such statements.
    if [NOT_SUPPORTED, "26000", "42", "XX"].iter().any(|state| fault.state.starts_with(state)) {
        link.statements.stop_sharing();
        link.statements.own.forget_reused();
    }

    if *is_forwarded {
        explain_statement_error(link, txn, ran, error, &fault, unfinished);
    } else {
        explain_own_query_error(link, txn, ran, error, &fault);
    }
}

/// Handles an error of the client's own statement, which is in the reply already. It stays there, unless the session is in a
/// global transaction and the proxy's rewriting has caused it.
fn explain_statement_error(
    link: &mut Link,
    txn: &mut Transaction,
    ran: &RunResult,
    error: &Message,
    fault: &Fault,
    unfinished: Option<&Running>,
) {
    let replacement = match unfinished.filter(|_| txn.binding.is_bound()) {
        // The proxy has reused a prepared statement of its own, whose result type DDL has changed. The client has not prepared
        // that statement, so it would not expect the server's error. It gets the proxy's error for a changed table
        // (`mispredicted`), and the cached table definitions are dropped.
        Some(running) if running.is_reused && fault.routine == REVALIDATION => {
            backend_of(&link.resource).forget_tables();
            Some(mispredicted(txn, &running.execution.statement))
        }
        Some(_) => uncapturable(fault).map(error::unprotected),
        None => None,
    };
    if let Some(replacement) = replacement {
        // The server's error is at the end of the reply.
        link.reply.bytes.truncate(link.reply.bytes.len().saturating_sub(error.frame.len()));
        return link.refuse(&replacement);
    }

    // The proxy may have kept the client's Parse from the server, and sent a Describe of its own statement instead. If that has
    // failed, the error's position must be moved to the client's text.
    if ran.fails_withheld_parse {
        link.withheld_parse_failed(error);
    }
    link.recovery.failed();
}

/// Handles an error of one of the proxy's own queries, of which the client has got nothing so far.
fn explain_own_query_error(
    link: &mut Link,
    txn: &mut Transaction,
    ran: &RunResult,
    error: &Message,
    fault: &Fault,
) {
    // The error makes the server skip the client's COMMIT too.
    link.recovery.commit_refused();
    if ["57", "XX", "40P01"].iter().any(|state| fault.state.starts_with(state)) {
        // The client must see a cancel or shutdown (class 57), an internal server error (class XX) and a deadlock (40P01).
        return link.fail(&error.frame);
    }

    // The proxy may have predicted which table a name means. The query that confirms that fails if the prediction was wrong.
    // `confirmation_failed` then marks it as wrong, and returns true. No write has run, so the client gets no error here.
    // `capture::lookup::end_prediction` recovers from the failed query, and has the write run again.
    if ran.writes.is_empty() && txn.targets.confirmation_failed() {
        return;
    }

    // Some of the proxy's queries fail on purpose: if a statement that was taken for a read has written a table, or if
    // `track_counts` is off. `disproved` reads that table's name from the message. The client's last CommandComplete is then
    // removed, so that its statement fails.
    let intended_failure = match disproved(&fault.message) {
        Some(table) => Some(error::written_by_read(table)),
        None if says_uncounted(&fault.message) => Some(error::unprotected(UNCOUNTED)),
        None => None,
    };
    match intended_failure {
        Some(failure) => {
            link.reply.bytes.truncate(ran.last_complete.unwrap_or(usize::MAX));
            link.refuse(&failure);
        }
        None => {
            let what = format!("an internal query of the proxy failed: {} ({})", fault.message, fault.state);

            // The cause is unknown, so none of the proxy's prepared statements is trusted any longer.
            link.statements.own.forget_all();
            link.refuse(&ClientError::internal(&what));
        }
    }
}

/// What the statement is, in words for a refusal, if the error shows that the server has rejected the proxy's extra columns.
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
