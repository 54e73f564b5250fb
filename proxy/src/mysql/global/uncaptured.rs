//! Writes in an XA branch that are relayed without capture. The tables that they may reach are checked for global locks
//! before the branch is prepared.
//!
//! In an XA transaction the server refuses whatever would commit, so a procedure needs no fence.

use super::{GlobalState, commit::commit_branch, prepared_rows, write::stop_write};
use crate::{
    mysql::{
        Command, Connection, Diagnostics, End,
        autocommit::{COMMIT, ended_outside, outside},
        capture::{
            images::read_inserts,
            write_error::{WriteError, failure},
        },
        diagnostics::NO_ROWS,
        isolation::reach::reach_by,
        relay::relay_but_end,
        sql_prepare::stays_within,
        xa::start_xa,
    },
    resource::Resource,
    txn::{Branch, ClientError, CommitError, ErrorKind},
    wire::mysql::{reply::OkPacket, scan::first_word},
};
use atone_undo_log::mysql::{
    analyze::{TableName, sole_target},
    sql::{SqlMode, tokens},
};
use bytes::Bytes;

const NOT_XA: &str = "the statement needs an XA branch, but this local transaction cannot become one: it is read-only, or \
    it has written, locked or protected rows without the xid. Give the xid with its first statement";

/// Whether a statement that capture has refused with this error runs in an XA branch instead.
pub fn runs_uncaptured(resource: &Resource, refusal: &ClientError) -> bool {
    resource.backend.mode().may_prepare()
        && matches!(refusal.kind(), ErrorKind::Unsupported | ErrorKind::TransactionTooLarge)
}

/// Runs a statement in an XA branch. In autocommit, phase one follows at once.
pub async fn run_uncaptured(
    conn: &mut Connection,
    global: &mut GlobalState,
    text: &Bytes,
    command: Command,
) -> Result<(), End> {
    let (settings, autocommit) = (conn.settings().await?, conn.state.autocommits());
    if let Some(TableName { schema, name }) = target(text, settings.mode)
        && let Some(schema) = schema.as_ref().or(settings.schema.as_ref())
    {
        match conn.frontend.mysql.table(schema, &name).await {
            Ok(Some(entry)) if entry.non_transactional => {
                let why = entry.protectable().err().unwrap_or_default();
                return conn.fail(&ClientError::table(&entry.name, &why)).await;
            }
            Ok(_) => {}
            Err(error) => return conn.fail(&failure(error.into())).await,
        }
    }
    if let Err(failure) = start_xa(conn, global, false).await? {
        return conn.fail(&failure).await;
    }
    if conn.server.xa.is_none() {
        return conn.fail(&ClientError::misuse(NOT_XA)).await;
    }
    global.show_statement(text, settings.mode);
    match Box::pin(prepared_rows::lock_ahead(conn, global.binding.xid(), text, &command, &settings)).await {
        Ok(()) => {}
        Err(WriteError::End(end)) => return Err(end),
        Err(WriteError::StatementError(stopped)) => {
            return stop_write(conn, global, stopped, autocommit).await;
        }
    }
    let reach = reach_by(conn, &settings, text, &command).await;
    if !stays_within(conn, text) {
        conn.settings.note_effect(crate::wire::mysql::scan::effect(text), Some(text));
    }
    conn.settings.note_unchecked(Some(text), || conn.frontend.mysql.catalog.had_writing_views());
    let mut branch = global.branch.take().unwrap_or_else(|| Branch::new(crate::ids::branch()));
    // It counts even if it fails: a procedure may have written before its error.
    branch.xa.get_or_insert_default().reach(&reach);
    // It may change the rows that were inserted earlier. If some are not found, phase one checks their table.
    if let Err(CommitError::Database(error)) = read_inserts(&mut conn.server, &mut branch, None).await {
        global.branch = Some(branch);
        return global.report_server_error(conn, error, false).await;
    }
    if autocommit {
        return run_and_prepare(conn, global, branch, command).await;
    }
    global.branch = Some(branch);
    global.relay(conn, command).await.map(drop)
}

/// The end of the reply waits for phase one.
async fn run_and_prepare(
    conn: &mut Connection,
    global: &mut GlobalState,
    branch: Branch,
    command: Command,
) -> Result<(), End> {
    let (relayed, end) = relay_but_end(&mut conn.client, &mut conn.server, &command, true).await?;
    let (failed, deprecate_eof) = (relayed.outcome.error.is_some(), conn.server.deprecates_eof());
    conn.note_counts(&command, failed);
    let ok = OkPacket::read(&end.payload).filter(|_| end.payload.first() == Some(&0));
    let (rows, warned) = ok.map_or((NO_ROWS, true), |ok| (ok.affected.cast_signed(), ok.warnings > 0));
    let diagnostics = Diagnostics::keep(&mut conn.server, rows, warned).await?.outside(deprecate_eof);
    let mut lost = false;
    if failed {
        global.roll_back(conn).await?;
    } else {
        let prepared = commit_branch(conn, &mut global.binding, branch, COMMIT).await?;
        conn.state.status = outside(conn.state.status);
        match prepared {
            Ok(reply) => lost = reply.is_none(),
            Err((failure, lost)) => {
                conn.send_last_packet(&failure.payload(), end.sequence).await?;
                return if lost { Err(End::Done) } else { Ok(()) };
            }
        }
    }
    conn.diagnostics.saved = Some(diagnostics);
    conn.send_last_packet(&ended_outside(&end.payload, failed, deprecate_eof), end.sequence).await?;
    if lost { Err(End::Done) } else { Ok(()) }
}

/// The table of a LOAD, or of a write that names only one.
fn target(text: &[u8], mode: SqlMode) -> Option<TableName> {
    if !first_word(text).eq_ignore_ascii_case(b"LOAD") {
        return sole_target(text, mode);
    }
    let all = tokens(text, mode).ok()?;
    let into = all.windows(2).find(|pair| pair[0].is_word(text, "INTO") && pair[1].is_word(text, "TABLE"))?;
    sole_target(&[b"INSERT ", &text[into[1].end..]].concat(), mode)
}
