//! What a write reads at `read_committed`: the source of `INSERT … SELECT`, joined tables and subqueries.
//!
//! The write first waits for the undecided changes to those rows, while it has no row locks. Branches may commit until it
//! has taken its snapshot, so the rows are checked again after it, as those of a read are.

use super::{
    read_committed::{READING, Reads, RowsRead, SETTING, has_snapshot_per_statement, uncheckable},
    read_kind::gives_rows,
    tables_read::{TOUCHED, Touched},
};
use crate::{
    isolation::{lock_wait, read_committed, read_set::ReadSet},
    postgres::{
        Connection, End, Transaction,
        missed_rows::queries::text,
        prepared::Prepared,
        reserve::{
            keys, reported, reserve,
            side_query::{self, Place, Stop},
            snapshot,
        },
    },
    txn::ClientError,
    wire::postgres::Bind,
};
use atone_protocol::UndoMark;
use atone_undo_log::postgres::{Class, Counted, conditions};

/// A write whose sources must be checked once it has run.
pub struct Sources {
    /// The undo mark from before its snapshot.
    since: Option<UndoMark>,
}

/// Waits for the writers of the rows that a write will read. `None`: there is nothing to check, or the client has an error.
pub async fn await_sources(
    conn: &mut Connection,
    txn: &mut Transaction,
    reads: &Reads,
    statement: (&Prepared, &Bind),
) -> Result<Option<Sources>, End> {
    let is_write = matches!(statement.0.class(), Class::Write(_) | Class::Counted(Counted::Plain));
    let runs = !(conn.state.skipping || conn.state.failed() || conn.state.ended.is_some());
    if !reads.enabled || !is_write || !runs || gives_rows(statement.0) {
        return Ok(None);
    }
    let waited = Box::pin(wait(conn, txn, reads, statement)).await;
    reported(conn, txn, waited).await
}

async fn wait(
    conn: &mut Connection,
    txn: &mut Transaction,
    reads: &Reads,
    (statement, bind): (&Prepared, &Bind),
) -> Result<Option<Sources>, Stop> {
    let conditions = conditions(&statement.text, statement.standard_strings());
    let places: Vec<_> =
        conditions.iter().flat_map(|all| all.uses()).filter(|place| place.is_only_read()).collect();
    if conditions.is_some() && places.is_empty() {
        return Ok(None);
    }
    let place = Place::of(conn, txn);
    let settings = side_query::run(conn, txn, place, READING, &[], 1).await?;
    let setting = |at| text(settings.first()?, at);
    if !read_committed::read(SETTING, setting(0)).map_err(|why| ClientError::invalid_value(&why))? {
        return Ok(None);
    }
    conn.settings.lock_wait = lock_wait::read("atone.lock_wait", setting(1)).map_err(ClientError::misuse)?;
    // A later wait for its own rows would leave the mark older than the undos in that time.
    if !Box::pin(reserve(conn, txn, statement, bind, 0)).await? {
        return Ok(None);
    }
    let mut uses = Vec::new();
    for one in places {
        uses.extend(keys::table(conn, txn, one.text()).await?.map(|entry| (one, entry)));
    }
    let rows = ReadSet::of(uses);
    let statement = (place != Place::Implicit).then_some((statement, bind));
    let mut check =
        RowsRead { rows: &rows, statement, place, since: conn.resource.marks.known(), holds_rows: false };
    // A check that reports an earlier undo has not waited for anybody.
    for _ in 0..2 {
        if rows.reach().is_nothing() {
            break;
        }
        let Some(mark) = check.await_writers(conn, txn).await? else { break };
        check.since = Some(mark);
    }
    let since = conn.resource.marks.known();
    let is_fresh = setting(2).is_some_and(has_snapshot_per_statement) || snapshot::renew(conn, txn).await?;
    Ok(Some(Sources { since: reads.mark_of_snapshot(since, is_fresh) }))
}

impl Sources {
    /// Fails the local transaction unless all that the write has read is decided. The write has run.
    pub async fn check(
        self,
        conn: &mut Connection,
        txn: &mut Transaction,
        statement: (&Prepared, &Bind),
    ) -> Result<(), End> {
        let checked = async {
            let place = Place::after_statement(conn);
            let touched = side_query::run(conn, txn, place, TOUCHED, &[], 0).await?;
            if conn.state.skipping {
                return Ok(());
            }
            let touched = Touched::read(&touched)
                .ok_or_else(|| uncheckable("a write whose table locks cannot be read"))?;
            let rows = touched.read_set(conn, Some(statement.0)).await;
            let check = RowsRead {
                rows: &rows,
                statement: Some(statement),
                place,
                since: self.since,
                holds_rows: true,
            };
            match !rows.reach().is_nothing() && check.await_writers(conn, txn).await?.is_some() {
                true => Err(ClientError::undone(SETTING, false).into()),
                false => Ok(()),
            }
        };
        let checked = Box::pin(checked).await;
        reported(conn, txn, checked).await
    }
}
