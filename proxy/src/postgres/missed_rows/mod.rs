//! Checks for the rows that a write did not change, which neither RETURNING nor the row counters show.
//!
//! A statement is noted when it is queued. It is checked after it has run, before the client has its result.

mod hidden_rows;
mod indirect_reads;
pub mod prepared_rows;
pub mod queries;
mod skipped_inserts;

use super::{Connection, End, Transaction, prepared::Prepared, run_result::Completion};
use crate::{isolation::unreserved::Unreserved, wire::postgres::Bind};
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
    IndirectReads,
    HiddenRows(Bind, Box<Unreserved>),
}

/// Notes the statement that was queued last.
pub async fn note(conn: &mut Connection, txn: &mut Transaction, statement: &Arc<Prepared>, bind: &Bind) {
    if let Some((unreserved, position)) = txn.writes.unreserved.take().zip(conn.pipeline.last_statement())
        && !conn.state.skipping
    {
        let check = Check::HiddenRows(bind.clone(), unreserved);
        txn.writes.to_check.push(Pending { statement: statement.clone(), position, check });
    }
    let matches_rows = match statement.class() {
        _ if conn.state.skipping || conn.state.failed() || !txn.captures(&conn.settings) => return,
        Class::Write(write) => write.verb != Verb::Insert,
        Class::Counted(_) => may_change_existing_rows(&statement.text),
        _ => return,
    };
    let may_prepare = txn.binding.is_bound() && conn.resource.backend.mode().may_prepare();
    if may_prepare {
        txn.writes.marks.note_statement(statement.class());
    }
    let mut checks = Vec::from_iter((matches_rows && may_prepare).then(|| Check::PreparedRows(bind.clone())));
    checks.extend(may_prepare.then_some(Check::IndirectReads));
    let may_insert = !matches_rows || matches!(statement.class(), Class::Counted(_));
    if may_insert && !statement.skipping_inserts().is_empty() {
        checks.push(Check::SkippedInserts(
            bind.clone(),
            Box::pin(skipped_inserts::mark(conn, txn, statement)).await,
        ));
    }
    if let Some(position) = conn.pipeline.last_statement() {
        txn.writes.to_check.extend(checks.into_iter().map(|check| Pending {
            statement: statement.clone(),
            position,
            check,
        }));
    }
}

/// A test by keywords, with false positives, for a statement whose tables are not known.
fn may_change_existing_rows(sql: &str) -> bool {
    // BEGIN opens the body of a DO.
    const VERBS: [&str; 6] = ["UPDATE", "DELETE", "MERGE", "CALL", "EXECUTE", "BEGIN"];
    sql.split(|c: char| !c.is_alphanumeric() && c != '_')
        .any(|word| VERBS.iter().any(|verb| word.eq_ignore_ascii_case(verb)))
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
            Check::HiddenRows(bind, unreserved) => {
                hidden_rows::check(conn, txn, (&statement, &bind), &unreserved).await
            }
            Check::IndirectReads => indirect_reads::check(conn, txn, &statement).await,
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
