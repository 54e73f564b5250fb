//! The tables that a statement may write or lock, judged by the names in it.

use super::sql_prepare::{executed_in, executed_text};
use crate::{
    backend::Reach,
    mysql::{
        link::{End, Link},
        shared::Settings,
        statement::{Statement, is_plain_read, is_write, may_lock},
    },
    wire::mysql::scan::{may_be_multi_statement, same_in_any_mode, starts_with},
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
pub async fn calls_writers(link: &mut Link, text: &[u8]) -> Result<bool, End> {
    Ok(side_effect(link, text).await? == SideEffect::Writes)
}

pub async fn side_effect(link: &mut Link, text: &[u8]) -> Result<SideEffect, End> {
    let mode = link.mode_of(text).await?;
    let Some(names) = names_in(text, mode) else { return Ok(SideEffect::Writes) };
    let by_view = names.called.is_empty();
    if by_view && (names.all.is_empty() || !link.mysql.catalog.had_writing_views()) {
        return Ok(SideEffect::Nothing);
    }
    // Reads continue while the service account is disconnected. Without a call, only a view could hide a
    // write.
    let unknown = if by_view { SideEffect::Nothing } else { SideEffect::Writes };
    let Ok(mut writers) = link.mysql.writers(&names, None, false).await else {
        return Ok(unknown);
    };
    // Functions are compared by name first, and by schema only on a match.
    let mut schema = None;
    if writers.named(&names) {
        schema = link.settings().await?.lowercase_schema();
        match link.mysql.writers(&names, schema.as_deref(), false).await {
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
pub async fn reach_of(link: &mut Link, statement: &Statement) -> Result<Reach, End> {
    let text = &statement.text;
    let settings = match link.settings.current() {
        Some(known) => known.clone(),
        None if link.state.is_tracked() && !link.state.autocommits() => {
            return Ok(reach_without_query(link, text).await);
        }
        None => link.settings().await?,
    };
    Ok(reach_by(link, &settings, statement).await)
}

/// The reach of a statement that has run, if the real settings differ from those it was `planned` with.
pub async fn reach_unless(link: &Link, planned: &Settings, statement: &Statement) -> Option<Reach> {
    match link.settings.current() {
        Some(now) if std::ptr::eq(&**now, planned) || now.fingerprint() == planned.fingerprint() => None,
        Some(now) => Some(reach_by(link, now, statement).await),
        // The settings query was killed.
        None => Some(Reach::Everything),
    }
}

pub async fn reach_by(link: &Link, settings: &Settings, statement: &Statement) -> Reach {
    let Statement { text, command, .. } = statement;
    let executes = starts_with(text, &["EXECUTE"]);
    let prepared = executed_in(link, text, settings);
    let dynamic = executes && prepared.is_none() || starts_with(text, &["BINLOG"]);
    let (text, schema) = prepared.unwrap_or((text, &settings.schema));
    let known = settings.readable(text) && link.reads_as(command, settings);
    if dynamic || !known {
        return Reach::Everything;
    }
    let reads = executes && is_plain_read(text, settings.mode) && !may_lock(text);
    if reads && !link.mysql.catalog.had_writing_views() {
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
    link.mysql.reach(&names, schema.as_deref(), only_deletes(text)).await
}

/// Like [`reach_of`] when no query may be sent, using the schema that is already known.
async fn reach_without_query(link: &Link, text: &Bytes) -> Reach {
    let text = executed_text(link, text).unwrap_or(text);
    let plain = text.is_ascii() && same_in_any_mode(text);
    let known = (is_write(text) || starts_with(text, &["SELECT"])) && plain;
    let context = link.settings.context(link.settings.epochs().context).filter(|_| known);
    let (Some(context), Some(names)) = (context, names_in(text, SqlMode::default())) else {
        return Reach::Everything;
    };
    let schema = context.schema.as_ref().map(|schema| schema.to_lowercase());
    link.mysql.reach(&names, schema.as_deref(), only_deletes(text)).await
}

/// Whether it is a single DELETE.
fn only_deletes(text: &[u8]) -> bool {
    starts_with(text, &["DELETE"]) && !may_be_multi_statement(text)
}
