//! Writes in an XA branch that are relayed without capture. The tables that they may reach are checked for global locks
//! before the branch is prepared.
//!
//! In an XA transaction the server refuses whatever would commit, so a procedure needs no fence.

use super::{commit::commit_relayed, failure::stop_write, prepared_rows::lock_ahead, xa::start_xa};
use crate::{
    mysql::{
        capture::read_inserts,
        link::{Diagnostics, End, Link, NO_ROWS},
        plan::{no_plan_error, reach_by, stays_within},
        statement::Statement,
        transaction::Transaction,
    },
    resource::Resource,
    txn::{ClientError, CommitError, ErrorKind},
    wire::mysql::{
        reply::OkPacket,
        scan::{effect, starts_with},
    },
};
use atone_undo_log::mysql::{
    analyze::{TableName, sole_target},
    sql::{SqlMode, tokens},
};

const NOT_XA: &str = "the statement needs an XA branch, but this local transaction cannot become one: it is read-only, or \
    it has written, locked or protected rows without the xid. Give the xid with its first statement";

/// Whether a statement that capture has refused with this error runs in an XA branch instead.
pub fn runs_uncaptured(resource: &Resource, refusal: &ClientError) -> bool {
    resource.backend.mode().may_prepare()
        && matches!(refusal.kind(), ErrorKind::Unsupported | ErrorKind::TransactionTooLarge)
}

/// Like [`run_uncaptured`], for a statement for which the branch has not been opened yet.
pub async fn run_in_xa(link: &mut Link, tx: &mut Transaction, statement: &Statement) -> Result<(), End> {
    tx.open_branch(link);
    Box::pin(run_uncaptured(link, tx, statement)).await
}

/// Runs a statement in an XA branch. In autocommit, phase one follows at once.
pub async fn run_uncaptured(link: &mut Link, tx: &mut Transaction, statement: &Statement) -> Result<(), End> {
    let Statement { text, command, .. } = statement;
    let (settings, autocommit) = (link.settings().await?, link.state.autocommits());
    if let Some(TableName { schema, name }) = target(text, settings.mode)
        && let Some(schema) = schema.as_ref().or(settings.schema.as_ref())
    {
        match link.mysql.table(schema, &name).await {
            Ok(Some(entry)) if entry.non_transactional => {
                let why = entry.protectable().err().unwrap_or_default();
                return link.fail(&ClientError::table(&entry.name, &why)).await;
            }
            Ok(_) => {}
            Err(error) => return link.fail(&no_plan_error(error.into())).await,
        }
    }
    match start_xa(link, tx, false).await {
        Ok(()) if link.server.xa().is_some() => {}
        Ok(()) => return link.fail(&ClientError::misuse(NOT_XA)).await,
        Err(stop) => return link.stop(stop).await,
    }
    tx.show_statement(text, settings.mode);
    if let Err(stopped) = Box::pin(lock_ahead(link, tx.xid(), statement, &settings)).await {
        return stop_write(link, tx, stopped, autocommit).await.map(drop);
    }
    let reach = reach_by(link, &settings, statement).await;
    if !stays_within(link, text) {
        link.settings.note_effect(effect(text), Some(text));
    }
    link.settings.note_unchecked(Some(text), || link.mysql.catalog.had_writing_views());
    let mut branch = tx.take_branch();
    // It counts even if it fails: a procedure may have written before its error.
    branch.xa.get_or_insert_default().reach(&reach);
    // It may change the rows that were inserted earlier. If some are not found, phase one checks their table.
    if let Err(CommitError::Database(error)) = read_inserts(&mut link.server, &mut branch, None).await {
        tx.branch = Some(branch);
        return tx.report_server_error(link, error, false).await;
    }
    if !autocommit {
        tx.branch = Some(branch);
        return tx.relay(link, command).await.map(drop);
    }
    let (relayed, end) = link.relay_but_end(command, true).await?;
    link.note_counts(command, relayed.failed());
    let ok = OkPacket::read(&end.payload).filter(|_| end.payload.first() == Some(&0));
    let (rows, warned) = ok.map_or((NO_ROWS, true), |ok| (ok.affected.cast_signed(), ok.warnings > 0));
    let diagnostics = Diagnostics::keep(&mut link.server, rows, warned).await?;
    commit_relayed(link, tx, Some(branch), diagnostics, (&relayed, None, end)).await
}

/// The table of a LOAD, or of a write that names only one.
fn target(text: &[u8], mode: SqlMode) -> Option<TableName> {
    if !starts_with(text, &["LOAD"]) {
        return sole_target(text, mode);
    }
    let all = tokens(text, mode).ok()?;
    let into = all.windows(2).find(|pair| pair[0].is_word(text, "INTO") && pair[1].is_word(text, "TABLE"))?;
    sole_target(&[b"INSERT ", &text[into[1].end..]].concat(), mode)
}
