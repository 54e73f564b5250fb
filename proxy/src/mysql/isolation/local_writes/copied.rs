//! `INSERT … SELECT … LOCK IN SHARE MODE` in autocommit, with which online schema change tools copy a table in chunks.
//! In its source it waits only for the rows that it has read.

use crate::{
    backend::{Entry, Reach},
    isolation::{lock_check::LockRequest, locks::lock_key},
    mysql::{
        Command, Connection, End, QueryResult,
        capture::write::Execution,
        isolation::{
            locking_reads::{ReadContext, analyze_read, only_locks},
            reach::{SideEffect, reach_by, side_effect},
        },
        statement::parts::may_be_multi_statement,
    },
    wire::{mysql::params::Param, text::mentions},
};
use atone_undo_log::{
    mysql::{
        capture,
        sql::{SqlMode, tokens},
    },
    table::Table,
};
use bytes::Bytes;
use std::{ops::Range, sync::Arc};

#[derive(Debug)]
pub struct Copied {
    pub target: Reach,
    pub source: Arc<Entry>,
    keyed: Table,
    /// Reads the keys of the source's rows, which the statement has locked.
    pub query: String,
}

impl Copied {
    /// Adds the result of the query. Rows that cannot be identified make it the whole table.
    pub fn add_rows(&self, wanted: &mut LockRequest, result: Option<QueryResult>) {
        let key = |row| Some(lock_key(&self.source.name, &capture::decode(&self.keyed, row)?.key));
        match result {
            Some(QueryResult::Rows(rows)) => match rows.into_iter().map(key).collect::<Option<Vec<_>>>() {
                Some(keys) => wanted.locks.shared.extend(keys),
                None => wanted.tables.whole(&self.source),
            },
            _ => wanted.tables.whole(&self.source),
        }
    }
}

/// The SELECT with which an INSERT or REPLACE ends, if that ends with a clause for shared locks.
fn final_select(sql: &[u8], mode: SqlMode) -> Option<Range<usize>> {
    let all = tokens(sql, mode).ok()?;
    let (select, last) = (
        all.iter().find(|token| token.is_word(sql, "SELECT"))?,
        all.iter().rfind(|token| !matches!(token.text(sql), b")" | b";"))?,
    );
    let inserts = all[0].is_word(sql, "INSERT") || all[0].is_word(sql, "REPLACE");
    let is_plain = !all.iter().any(|token| token.conditional || token.is_word(sql, "DUPLICATE"));
    (inserts && is_plain && (last.is_word(sql, "MODE") || last.is_word(sql, "SHARE")))
        .then_some(select.start..last.end)
}

/// `None` if it is another statement.
pub async fn plan_copy(
    conn: &mut Connection,
    text: &Bytes,
    command: &Command,
    params: Option<&[Param]>,
) -> Result<Option<Copied>, End> {
    let is_alone = conn.state.autocommits() && !may_be_multi_statement(text);
    let Some(params) = params.filter(|_| is_alone && mentions(text, b"SHARE")) else { return Ok(None) };
    let settings = conn.settings().await?;
    let Some(span) = final_select(text, settings.mode) else {
        return Ok(None);
    };
    let select = text.slice(span.clone());
    if !only_locks(conn, &select, command, &settings)
        || side_effect(conn, &select).await? != SideEffect::Nothing
    {
        return Ok(None);
    }
    let (reader, execution) =
        (ReadContext { xid: None, has_written: false }, Execution::Prepared(params.to_vec()));
    let execution = if params.is_empty() { Execution::Text } else { execution };
    let Ok(Some(read)) = analyze_read(conn, reader, &select, command, Some(&execution), &settings).await?
    else {
        return Ok(None);
    };
    let (Ok([(source, keyed)]), Some(query)) = (read.tables.as_deref(), read.keys(&[])) else {
        return Ok(None);
    };
    if !read.locking.single || read.locking.exclusive || read.locking.varies() {
        return Ok(None);
    }
    let insert = [&text[..span.start], b" SELECT 0 ", &text[span.end..]].concat().into();
    let target = reach_by(conn, &settings, &insert, command).await;
    Ok(Some(Copied { target, source: source.clone(), keyed: keyed.clone(), query }))
}
