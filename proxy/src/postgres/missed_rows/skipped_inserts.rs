//! An insert that `ON CONFLICT` skipped relies on the existing row, so it waits for that row's holder.
//!
//! `DO NOTHING` takes no row lock, so the row may also be undone before the check. Undo marks reveal that. The check
//! tries three things in turn:
//! 1. The table has no holder, and no undo since the statement began.
//! 2. Each proposed row has a conflicting row, and those have no holder.
//! 3. All holders of the table commit.

use super::queries::{self, Failure, Param, Row, text};
use crate::{
    backend::{Entry, Reach},
    isolation::{
        lock_check::{CheckError, LockRequest, ReadCheck},
        locks::lock_key,
        read_committed::MAX_READS,
    },
    postgres::{Session, capture::columns::unhex, isolation::targets::plain, prepared::Prepared},
    txn::{ClientError, CommitError, ErrorKind},
    wire::postgres::Bind,
};
use atone_protocol::{CallError, Refusal, UndoMark};
use atone_undo_log::postgres::{ConflictQuery, SkippingInsert};
use std::{collections::BTreeSet, time::Duration};

const RESOLVE: &str = concat!(
    "SELECT c.oid, ",
    plain!(),
    ", pg_catalog.current_setting('atone.lock_wait', true) FROM pg_catalog.pg_class c \
     WHERE c.oid = pg_catalog.to_regclass($1)"
);

/// The current undo mark. With an older one, an undo from before the statement could fail it.
pub async fn mark(session: &mut Session, statement: &Prepared) -> Option<UndoMark> {
    if let [insert] = statement.skipping_inserts()
        && let Ok(Some(entry)) = queries::entry(session, session.targets.number(&insert.table)).await
        && session.resource.rules.excludes(&entry.name)
    {
        return None;
    }
    let nothing = ReadCheck { reach: &Reach::only(BTreeSet::new()), since: None, holds_rows: false };
    // A failure surfaces at the check.
    session.lock_check().read(nothing, Duration::ZERO).await.ok().flatten()
}

/// Checks a statement that reported `count` rows.
pub async fn check(
    session: &mut Session,
    statement: &Prepared,
    bind: &Bind,
    count: Option<u64>,
    mark: Option<UndoMark>,
) -> Result<(), Failure> {
    for insert in
        statement.skipping_inserts().iter().filter(|insert| count.is_none() || insert.full_count != count)
    {
        let (oid, readable) = resolve(session, &insert.table).await?;
        let entry = queries::entry(session, oid).await?;
        let Some(entry) = entry.filter(|entry| !session.resource.rules.excludes(&entry.name)) else {
            continue;
        };
        let reach = Reach::only([entry.name.clone()].into());
        let mut check = Check { session, insert, entry: &entry, reach };
        let state = check.table_state(mark).await?;
        if state == TableState::Free {
            continue;
        }
        let table = entry.table.as_ref().ok().filter(|_| readable && statement.is_utf8());
        if let Some(query) = table.and_then(|table| insert.conflict_query(&statement.text, table))
            && check.by_row(&query.sql, &params(&query, statement, bind), mark).await?
        {
            continue;
        }
        check.by_table(mark).await?;
    }
    Ok(())
}

/// The table's OID, and whether the client can read its rows in UTF-8.
async fn resolve(session: &mut Session, name: &str) -> Result<(Option<u32>, bool), Failure> {
    if session.targets.get(name) == Some(true) && !session.targets.sets_lock_wait {
        return Ok((session.targets.number(name), session.may_be_plain(name)));
    }
    let rows = queries::run(session, RESOLVE, &[Param::text(name)]).await?;
    session.note_lock_wait(&rows).map_err(|what| Failure::Refused(ClientError::misuse(what)))?;
    let column = |at| text(rows.first()?, at);
    Ok((column(0).and_then(|oid| oid.parse().ok()), column(1) == Some("t") && session.may_be_plain(name)))
}

fn params(query: &ConflictQuery, statement: &Prepared, bind: &Bind) -> Vec<Param> {
    let param = |at: &usize| Param {
        kind: statement.types.get(*at).copied().unwrap_or(0),
        format: bind.formats.get(*at).or(bind.formats.first()).copied().unwrap_or(0),
        value: bind.values.get(*at).cloned().flatten(),
    };
    query.params.iter().map(param).collect()
}

#[derive(PartialEq)]
enum TableState {
    Free,
    /// It has holders, but nothing was undone.
    Held,
    /// Rows may have been undone. With the current mark.
    Undone(UndoMark),
}

/// The check of one insert.
struct Check<'a> {
    session: &'a mut Session,
    insert: &'a SkippingInsert,
    entry: &'a Entry,
    reach: Reach,
}

impl Check<'_> {
    async fn table_state(&mut self, since: Option<UndoMark>) -> Result<TableState, Failure> {
        let read = ReadCheck { reach: &self.reach, since, holds_rows: true };
        match self.session.lock_check().read(read, Duration::ZERO).await {
            Ok(again) => Ok(again.map_or(TableState::Free, TableState::Undone)),
            Err(CheckError::Call(error))
                if matches!(*error, CallError::Refused(Refusal::Conflict { .. })) =>
            {
                Ok(TableState::Held)
            }
            Err(error) => Err(self.refusal(error)),
        }
    }

    /// Returns false if the conflicting rows cannot be found, or cannot be shown to have outlasted an undo.
    async fn by_row(
        &mut self,
        sql: &str,
        params: &[Param],
        mut mark: Option<UndoMark>,
    ) -> Result<bool, Failure> {
        let mut checked = None;
        for _ in 0..MAX_READS {
            let rows: BTreeSet<Row> = queries::run(self.session, sql, params).await?.into_iter().collect();
            match checked {
                Some(_) if rows.iter().any(|row| text(row, 1).is_none()) => break,
                // These versions existed before and after a moment in which they had no holder.
                Some(checked) if checked == rows => return Ok(true),
                Some(_) | None => {}
            }
            let Some(wanted) = self.keys(&rows).await? else { break };
            let wait = self.session.lock_wait();
            let free = self.session.lock_check().await_free(wanted, wait).await;
            free.map_err(|error| self.refusal(error))?;
            if self.insert.locks {
                return Ok(true);
            }
            let TableState::Undone(now) = self.table_state(mark).await? else { return Ok(true) };
            (mark, checked) = (Some(now), Some(rows));
        }
        Ok(false)
    }

    /// The lock keys of the conflicting rows. `None` if a proposed row has none.
    async fn keys(&self, rows: &BTreeSet<Row>) -> Result<Option<LockRequest>, Failure> {
        let records: Option<Vec<Vec<u8>>> = rows.iter().map(|row| unhex(text(row, 0)?)).collect();
        let (Some(records), Some(backend), Ok(table), Some(layout)) =
            (records, self.session.resource.backend.postgres(), &self.entry.table, &self.entry.layout)
        else {
            return Ok(None);
        };
        let folds = backend.folds(self.entry, &Vec::from_iter(records.iter().map(Vec::as_slice))).await?;
        let mut wanted = LockRequest::default();
        for record in &records {
            let Some(row) = layout.decode(table, record, &folds) else { return Ok(None) };
            wanted.locks.shared.insert(lock_key(&self.entry.name, &row.key));
        }
        Ok(Some(wanted))
    }

    async fn by_table(&mut self, since: Option<UndoMark>) -> Result<(), Failure> {
        let (wait, reach) = (self.session.lock_wait(), &self.reach);
        let mut locks = self.session.lock_check();
        let undone = match self.insert.locks {
            true => locks.await_holders(reach, since, wait).await.map(|()| None),
            false => locks.read(ReadCheck { reach, since, holds_rows: true }, wait).await,
        };
        if undone.map_err(|error| self.refusal(error))?.is_none() {
            return Ok(());
        }
        let message = format!(
            "the insert into {} may have been skipped because of a row that was undone meanwhile; retry the transaction",
            self.entry.name
        );
        Err(Failure::Refused(ClientError::new(ErrorKind::Retry, message)))
    }

    /// The client's error. An autocommit write may run again instead, if the holder is rolling back.
    fn refusal(&mut self, error: CheckError) -> Failure {
        let failure = self.session.lock_error(&error);
        if let CheckError::Call(call) = error {
            self.session.binding.retry.note(&CommitError::Call(call));
        }
        Failure::Refused(failure)
    }
}
