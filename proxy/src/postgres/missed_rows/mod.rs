//! Checks for the rows that a write did not change, which neither RETURNING nor the row counters show.
//!
//! A statement is noted when it is queued. It is checked after it has run, before the client has its result.

pub mod prepared_rows;
mod queries;
mod skipped_inserts;

use super::{Connection, End, Transaction, prepared::Prepared, run_result::Completion};
use crate::wire::postgres::Bind;
use atone_protocol::UndoMark;
use atone_undo_log::postgres::{Class, Verb};
use queries::Failure;
use std::sync::Arc;

/// A queued statement that needs a check.
pub struct Pending {
    statement: Arc<Prepared>,
    /// Its position among the client's statements in the pipeline.
    position: usize,
    check: Check,
}

enum Check {
    /// With the statement's parameters, and the undo mark from before it ran.
    SkippedInserts(Bind, Option<UndoMark>),
    PreparedRows(Bind),
}

/// Notes the statement that was queued last.
pub async fn note(conn: &mut Connection, txn: &mut Transaction, statement: &Arc<Prepared>, bind: &Bind) {
    let matches_rows = match statement.class() {
        _ if conn.state.skipping || conn.state.failed() || !txn.captures(&conn.settings) => return,
        Class::Write(write) => write.verb != Verb::Insert,
        Class::Counted(_) => false,
        _ => return,
    };
    let may_prepare = txn.binding.is_bound() && conn.resource.backend.mode().may_prepare();
    if may_prepare {
        txn.writes.marks.note_statement(statement.class());
    }
    let check = if matches_rows && may_prepare {
        Check::PreparedRows(bind.clone())
    } else if !matches_rows && !statement.skipping_inserts().is_empty() {
        Check::SkippedInserts(bind.clone(), Box::pin(skipped_inserts::mark(conn, txn, statement)).await)
    } else {
        return;
    };
    if let Some(position) = conn.pipeline.last_statement() {
        txn.writes.to_check.push(Pending { statement: statement.clone(), position, check });
    }
}

/// Checks statements that have run. An error replaces the first failing statement's completion, and all that follows.
pub async fn check(
    conn: &mut Connection,
    txn: &mut Transaction,
    pending: Vec<Pending>,
    completions: &[Completion],
) -> Result<(), End> {
    for Pending { statement, position, check } in pending {
        let Some(completion) = completions.get(position) else { continue };
        let checked = match check {
            Check::SkippedInserts(bind, mark) => {
                skipped_inserts::check(conn, txn, &statement, &bind, completion.rows, mark).await
            }
            Check::PreparedRows(bind) => {
                prepared_rows::check(conn, txn, &statement, &bind, completion.rows).await
            }
        };
        let (response, server_skips) = match checked {
            Ok(()) => continue,
            Err(Failure::Lost(error)) => return Err(error.into()),
            Err(Failure::Refused(error)) => (error.response(), false),
            Err(Failure::Server { response, synced }) => (response, !synced),
        };
        conn.reply.bytes.truncate(completion.offset);
        conn.reply.bytes.extend(response);
        conn.state.skipping = true;
        return if server_skips { Ok(()) } else { txn.fail_locally(conn).await };
    }
    Ok(())
}
