//! An insert that `ON CONFLICT` skipped relies on the existing row, so it waits for that row's holder.
//!
//! `DO NOTHING` takes no row lock, so the row may also be undone before the check. Undo marks reveal that. The check
//! tries three things in turn:
//! 1. The table has no holder, and no undo since the statement began.
//! 2. Each proposed row has a conflicting row, and those have no holder.
//! 3. The holders of the table commit. `DO UPDATE` locks the rows that it skips, so only the holders of locked rows count.

use super::{
    queries,
    queries::{Failure, Param, Row, text},
};
use crate::{
    backend::{Entry, Hold, Reach},
    isolation::{
        lock_check::{CheckError, LockRequest, ReadCheck},
        locks::lock_key,
        read_committed::MAX_READS,
        read_set::Writers,
    },
    postgres::{
        Connection, Transaction,
        capture::{columns::unhex, counting::note_lock_wait},
        isolation::{
            locking_reads::{lock_check, lock_error},
            targets::{may_be_plain, plain},
        },
        prepared::Prepared,
    },
    txn::{ClientError, ErrorKind},
    wire::postgres::Bind,
};
use atone_protocol::{CallError, Refusal, UndoMark, undecided::Scope};
use atone_undo_log::postgres::{ConflictQuery, SkippingInsert};
use std::{collections::BTreeSet, time::Duration};

const RESOLVE: &str = concat!(
    "SELECT c.oid, ",
    plain!(),
    ", pg_catalog.current_setting('atone.lock_wait', true) FROM pg_catalog.pg_class c \
     WHERE c.oid = pg_catalog.to_regclass($1)"
);

/// The current undo mark. With an older one, an undo from before the statement could fail it.
pub async fn mark(conn: &mut Connection, txn: &Transaction, statement: &Prepared) -> Option<UndoMark> {
    if let [insert] = statement.skipping_inserts()
        && let Ok(Some(entry)) = queries::entry(conn, txn.targets.number(&insert.table)).await
        && conn.resource.rules.excludes(&entry.name)
    {
        return None;
    }
    let nothing = ReadCheck {
        reach: &Reach::only(BTreeSet::new()),
        since: None,
        holds_rows: false,
        writers: Writers::ANY,
    };
    // A failure surfaces at the check.
    lock_check(conn, &txn.binding).read(nothing, Duration::ZERO).await.ok().flatten()
}

/// Checks a statement that reported `count` rows.
pub async fn check(
    conn: &mut Connection,
    txn: &mut Transaction,
    statement: &Prepared,
    bind: &Bind,
    count: Option<u64>,
    mark: Option<UndoMark>,
) -> Result<(), Failure> {
    for insert in
        statement.skipping_inserts().iter().filter(|insert| count.is_none() || insert.full_count != count)
    {
        let (oid, readable) = resolve(conn, txn, &insert.table).await?;
        let entry = queries::entry(conn, oid).await?;
        let Some(entry) = entry.filter(|entry| !conn.resource.rules.excludes(&entry.name)) else {
            continue;
        };
        let reach = Reach::only([entry.name.clone()].into());
        let mut check = Check { conn, txn, insert, entry: &entry, reach };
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
async fn resolve(
    conn: &mut Connection,
    txn: &Transaction,
    name: &str,
) -> Result<(Option<u32>, bool), Failure> {
    if txn.targets.get(name) == Some(true) && !txn.targets.sets_lock_wait {
        return Ok((txn.targets.number(name), may_be_plain(conn, name)));
    }
    let rows = queries::run(conn, RESOLVE, &[Param::text(name)]).await?;
    note_lock_wait(&mut conn.settings, &rows).map_err(|what| Failure::Refused(ClientError::misuse(what)))?;
    let column = |at| text(rows.first()?, at);
    Ok((column(0).and_then(|oid| oid.parse().ok()), column(1) == Some("t") && may_be_plain(conn, name)))
}

fn params(query: &ConflictQuery, statement: &Prepared, bind: &Bind) -> Vec<Param> {
    query.params.iter().map(|at| Param::of_client(statement, bind, *at)).collect()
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
    conn: &'a mut Connection,
    txn: &'a mut Transaction,
    insert: &'a SkippingInsert,
    entry: &'a Entry,
    reach: Reach,
}

impl Check<'_> {
    async fn table_state(&mut self, since: Option<UndoMark>) -> Result<TableState, Failure> {
        let read = ReadCheck { reach: &self.reach, since, holds_rows: true, writers: Writers::ANY };
        match lock_check(self.conn, &self.txn.binding).read(read, Duration::ZERO).await {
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
            let rows: BTreeSet<Row> = queries::run(self.conn, sql, params).await?.into_iter().collect();
            match checked {
                Some(_) if rows.iter().any(|row| text(row, 1).is_none()) => break,
                // These versions existed before and after a moment in which they had no holder.
                Some(checked) if checked == rows => return Ok(true),
                Some(_) | None => {}
            }
            let Some(wanted) = self.keys(&rows).await? else { break };
            let wait = self.conn.lock_wait();
            let free = lock_check(self.conn, &self.txn.binding).await_free(wanted, wait).await;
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
            (records, self.conn.resource.backend.postgres(), &self.entry.table, &self.entry.postgres.layout)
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

    /// The transactions with an undecided row in the table that another session cannot lock.
    async fn holders_of_locked_rows(&mut self) -> Writers {
        let (resource, scope) = (&self.conn.resource, Scope::Tables(vec![self.entry.name.clone()]));
        let Ok(listed) = resource.undecided.list(self.txn.binding.xid(), scope, None, 1).await else {
            return Writers::ANY;
        };
        let images = resource.undecided.images(&listed.branches).await;
        let Ok(mut hold) = Hold::begin(&resource.backend).await else { return Writers::ANY };
        let mut holders = BTreeSet::new();
        for (branch, images) in listed.branches.iter().zip(images) {
            match images.present_keys(self.entry) {
                Some(keys) if keys.is_empty() || hold.share(self.entry, &keys).await => {}
                Some(_) | None => drop(holders.insert(branch.xid)),
            }
        }
        hold.end().await;
        if holders.is_empty() { Writers::Nobody } else { Writers::Undecided(holders.into_iter().collect()) }
    }

    async fn by_table(&mut self, since: Option<UndoMark>) -> Result<(), Failure> {
        let writers = if self.insert.locks { self.holders_of_locked_rows().await } else { Writers::ANY };
        let (wait, reach) = (self.conn.lock_wait(), &self.reach);
        let mut locks = lock_check(self.conn, &self.txn.binding);
        let undone = match self.insert.locks {
            true => locks.await_holders(reach, writers, since, wait).await.map(|()| None),
            false => locks.read(ReadCheck { reach, since, holds_rows: true, writers }, wait).await,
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
        let failure = lock_error(&self.txn.binding, &error);
        if let CheckError::Call(call) = error {
            self.txn.binding.retry.note_call(&call);
        }
        Failure::Refused(failure)
    }
}
