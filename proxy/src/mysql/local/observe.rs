//! Brings the session's state up to date before a local statement is routed.

use crate::{
    mysql::{
        link::{End, Link},
        plan::{executed_text, note_prepared},
        statement::{Body, Inspection, Statement, inspection, is_read, may_lock},
        transaction::Transaction,
    },
    wire::mysql::{
        command,
        scan::{self, Effect},
    },
};
use atone_undo_log::mysql::sql::SqlMode;

/// Follows what the statement may do to the session, and finds out whether an earlier error has ended the transaction.
/// Returns the lexer mode for its route. A plain read causes no query.
pub async fn observe_local(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<SqlMode, End> {
    let Statement { text, command, .. } = statement;
    note_effect(link, statement);
    if !link.resource.checks_writes {
        if command.code() == command::STMT_BULK_EXECUTE {
            link.statements.note_types(&command.payload, link.server.has_attributes());
        }
        link.state.unchecked_statement_sent(text);
        return Ok(link.settings.mode());
    }
    let depth = inspection(text, !tx.writes.is_clear() || link.state.tables_locked());
    let matters = || depth != Inspection::None || may_lock(text);
    let names_view = || is_read(text) && link.mysql.catalog.had_writing_views();
    if !command.is_query() && (text.is_empty() || !matters() && !names_view()) {
        return Ok(link.settings.mode());
    }
    link.state.checked_statement_sent(text);
    if link.state.unverified_error().is_some()
        && matters()
        && let Some(code) = link.state.error_handled()
    {
        tx.forget_if_ended(link, code).await?;
    }
    if link.state.autocommits() {
        tx.writes.clear();
    }
    note_prepared(link, text).await?;
    if depth == Inspection::Full { link.mode_of(text).await } else { Ok(link.settings.mode()) }
}

/// Records what a statement may do to the session's settings.
fn note_effect(link: &mut Link, Statement { text, command, body, .. }: &Statement) {
    let executed = executed_text(link, text).filter(|_| command.is_query());
    let is_quiet = executed.is_some_and(|executed| scan::effect(executed) == Effect::None);
    let text = matches!(body, Body::Text).then_some(&text[..]);
    if let Some((text, effect)) = text.filter(|_| !is_quiet).map(|text| (text, scan::effect(text)))
        && effect != Effect::None
    {
        // The parameters follow the statement id.
        let values = command.payload.get(5..).filter(|_| !command.is_query()).unwrap_or_default();
        link.settings.note_effect(effect, Some(&[text, values].concat()));
    }
    link.settings.note_unchecked(text, || link.mysql.catalog.had_writing_views());
}
