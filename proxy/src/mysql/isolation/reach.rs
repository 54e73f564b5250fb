//! The tables that a statement may write or lock, judged by the names in it.

use crate::{
    backend::Reach,
    mysql::{
        Command, Connection, End, Settings,
        sql_prepare::{executed_in, executed_text},
        statement::{kind, parts::may_be_multi_statement, read_kind::may_lock},
    },
    wire::mysql::scan::first_word,
};
use atone_undo_log::mysql::{
    analyze::{names_in, objects_in},
    sql::SqlMode,
};
use bytes::Bytes;

/// What a read may do through the functions and views that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SideEffect {
    Nothing,
    Locks,
    Writes,
}

/// Whether a read calls something that may write.
pub async fn calls_writers(conn: &mut Connection, text: &[u8]) -> Result<bool, End> {
    Ok(side_effect(conn, text).await? == SideEffect::Writes)
}

pub async fn side_effect(conn: &mut Connection, text: &[u8]) -> Result<SideEffect, End> {
    let mode = conn.mode_of(text).await?;
    let Some(names) = names_in(text, mode) else { return Ok(SideEffect::Writes) };
    let by_view = names.called.is_empty();
    if by_view && (names.all.is_empty() || !conn.frontend.mysql.catalog.had_writing_views()) {
        return Ok(SideEffect::Nothing);
    }
    // Reads continue while the service account is disconnected. Without a call, only a view could hide a
    // write.
    let unknown = if by_view { SideEffect::Nothing } else { SideEffect::Writes };
    let Ok(mut writers) = conn.frontend.mysql.writers(&names, None, false).await else {
        return Ok(unknown);
    };
    // Functions are compared by name first, and by schema only on a match.
    let mut schema = None;
    if writers.named(&names) {
        schema = conn.settings().await?.schema.as_ref().map(|s| s.to_lowercase());
        match conn.frontend.mysql.writers(&names, schema.as_deref(), false).await {
            Ok(now) => writers = now,
            Err(_) => return Ok(unknown),
        }
    }
    Ok(match writers.mentioned(&names, schema.as_deref()) {
        Some(_) => SideEffect::Writes,
        None if writers.locking(&names, schema.as_deref()).is_some() => SideEffect::Locks,
        None => SideEffect::Nothing,
    })
}

/// The tables that a statement may write.
pub async fn reach_of(conn: &mut Connection, text: &Bytes, command: &Command) -> Result<Reach, End> {
    let settings = match &conn.settings.current {
        Some(known) => known.clone(),
        None if conn.state.tracked && !conn.state.autocommits() => {
            return Ok(reach_without_query(conn, text).await);
        }
        None => conn.settings().await?,
    };
    Ok(reach_by(conn, &settings, text, command).await)
}

/// The reach of a statement that has run, if the real settings differ from those it was `planned` with.
pub async fn reach_unless(
    conn: &Connection,
    planned: &Settings,
    text: &Bytes,
    command: &Command,
) -> Option<Reach> {
    match &conn.settings.current {
        Some(now) if std::ptr::eq(&**now, planned) || now.fingerprint() == planned.fingerprint() => None,
        Some(now) => Some(reach_by(conn, now, text, command).await),
        // The settings query was killed.
        None => Some(Reach::Everything),
    }
}

pub async fn reach_by(conn: &Connection, settings: &Settings, text: &Bytes, command: &Command) -> Reach {
    let is_query = command.code() == crate::wire::mysql::command::QUERY;
    let word = first_word(text);
    let executes = word.eq_ignore_ascii_case(b"EXECUTE");
    let prepared = executed_in(conn, text, settings);
    let dynamic = executes && prepared.is_none() || word.eq_ignore_ascii_case(b"BINLOG");
    let (text, schema) = prepared.unwrap_or((text, &settings.schema));
    let known = settings.readable(text) && (is_query || conn.reads_as_prepared(&command.payload, settings));
    if dynamic || !known {
        return Reach::Everything;
    }
    let reads = executes && kind::only_reads(text, settings.mode) && !may_lock(text);
    if reads && !conn.frontend.mysql.catalog.had_writing_views() {
        return Reach::only([].into());
    }
    // In Oracle mode a function is called without parentheses.
    let names = if settings.unreadable.is_none() {
        objects_in(text, settings.mode)
    } else {
        names_in(text, settings.mode)
    };
    let names = names.filter(|names| settings.is_utf8() || names.all.iter().all(|n| n.is_ascii()));
    let Some(names) = names else { return Reach::Everything };
    let schema = schema.as_ref().map(|schema| schema.to_lowercase());
    conn.frontend.mysql.reach(&names, schema.as_deref(), only_deletes(text)).await
}

/// Like [`reach_of`] when no query may be sent, using the schema that is already known.
async fn reach_without_query(conn: &Connection, text: &Bytes) -> Reach {
    let text = executed_text(conn, text).unwrap_or(text);
    let plain = text.is_ascii() && !text.iter().any(|b| matches!(b, b'"' | b'\\'));
    let verbs = [&b"INSERT"[..], b"UPDATE", b"DELETE", b"REPLACE", b"SELECT"];
    let known = verbs.iter().any(|verb| first_word(text).eq_ignore_ascii_case(verb)) && plain;
    let context = conn.settings.context(conn.settings.epochs().context).filter(|_| known);
    let (Some(context), Some(names)) = (context, names_in(text, SqlMode::default())) else {
        return Reach::Everything;
    };
    let schema = context.schema.as_ref().map(|schema| schema.to_lowercase());
    conn.frontend.mysql.reach(&names, schema.as_deref(), only_deletes(text)).await
}

/// Whether it is a single DELETE.
fn only_deletes(text: &[u8]) -> bool {
    first_word(text).eq_ignore_ascii_case(b"DELETE") && !may_be_multi_statement(text)
}
