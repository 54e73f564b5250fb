//! Checks for the rows that a write did not change, which neither RETURNING nor the row counters show.
//!
//! A statement is noted when it is queued. It is checked after it has run, before the client has its result.

pub mod prepared_rows;
mod queries;
mod skipped_inserts;

use super::{End, Session, pipeline::Completion, prepared::Prepared};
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
pub async fn note(session: &mut Session, statement: &Arc<Prepared>, bind: &Bind) {
    let matches_rows = match statement.class() {
        _ if session.state.skipping || session.state.failed() || !session.captures() => return,
        Class::Write(write) => write.verb != Verb::Insert,
        Class::Counted(_) => false,
        _ => return,
    };
    let may_prepare = session.binding.is_bound() && session.resource.backend.mode().may_prepare();
    if may_prepare {
        session.writes.marks.note_statement(statement.class());
    }
    let check = if matches_rows && may_prepare {
        Check::PreparedRows(bind.clone())
    } else if !matches_rows && !statement.skipping_inserts().is_empty() {
        Check::SkippedInserts(bind.clone(), Box::pin(skipped_inserts::mark(session, statement)).await)
    } else {
        return;
    };
    if let Some(position) = session.pipeline.last_statement() {
        session.writes.to_check.push(Pending { statement: statement.clone(), position, check });
    }
}

/// Checks statements that have run. An error replaces the first failing statement's completion, and all that follows.
pub async fn check(
    session: &mut Session,
    pending: Vec<Pending>,
    completions: &[Completion],
) -> Result<(), End> {
    for Pending { statement, position, check } in pending {
        let Some(completion) = completions.get(position) else { continue };
        let checked = match check {
            Check::SkippedInserts(bind, mark) => {
                skipped_inserts::check(session, &statement, &bind, completion.rows, mark).await
            }
            Check::PreparedRows(bind) => {
                prepared_rows::check(session, &statement, &bind, completion.rows).await
            }
        };
        let (response, server_skips) = match checked {
            Ok(()) => continue,
            Err(Failure::Lost(error)) => return Err(error.into()),
            Err(Failure::Refused(error)) => (error.response(), false),
            Err(Failure::Server { response, synced }) => (response, !synced),
        };
        session.reply.bytes.truncate(completion.offset);
        session.reply.bytes.extend(response);
        session.state.skipping = true;
        return if server_skips { Ok(()) } else { session.fail_locally().await };
    }
    Ok(())
}
